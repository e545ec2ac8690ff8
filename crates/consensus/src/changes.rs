//! Wakes the loops that act on the cluster's state.

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::{LogIdOf, WatchReceiverOf};

use super::{Member, Types};

/// The last applied entry, and the leader.
type Version = (Option<LogIdOf<Types>>, Option<Member>);

/// A subscription to changes of the state and of the leader. It also remembers a change that occurs while nobody waits.
pub struct Changes {
    metrics: WatchReceiverOf<Types, RaftMetrics<Types>>,
    seen: Version,
}

impl Changes {
    pub(crate) fn new(metrics: WatchReceiverOf<Types, RaftMetrics<Types>>) -> Self {
        let seen = version(&metrics.borrow_watched());
        Self { metrics, seen }
    }

    /// Waits until something has changed since this last returned, or else since the subscription began. It may be cancelled.
    pub async fn next(&mut self) {
        loop {
            let current = version(&self.metrics.borrow_watched());
            if current != self.seen {
                self.seen = current;
                return;
            }

            if self.metrics.changed().await.is_err() {
                // Raft has stopped, so nothing will change.
                std::future::pending::<()>().await;
            }
        }
    }
}

fn version(metrics: &RaftMetrics<Types>) -> Version {
    (metrics.last_applied, metrics.current_leader)
}
