//! Monitors each node's API during a round: how long it is unavailable, and whether it serves stale reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::client::RawClient;
use api::wire::ClusterAnswer;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Host};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls each node with linearizable reads until it is dropped.
pub(crate) struct Watch {
    silences: Vec<Arc<Mutex<Silence>>>,
    seen: Arc<Seen>,
    _asking: JoinSet<()>,
}

/// Progress of the Raft log as seen by all pollers.
#[derive(Default)]
struct Seen {
    /// Highest applied index in any response.
    newest: AtomicU64,
    /// Description of the first stale read.
    stale_read: Mutex<Option<String>>,
}

struct Silence {
    /// When the node last responded.
    last: Instant,
    longest: Duration,
}

impl Watch {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let mut asking = JoinSet::new();
        let seen = Arc::new(Seen::default());
        let watch = |host: &Host| {
            let silence = Arc::new(Mutex::new(Silence { last: Instant::now(), longest: Duration::ZERO }));
            asking.spawn(poll(host.name.clone(), host.client.clone(), Arc::clone(&silence), Arc::clone(&seen)));
            silence
        };
        let silences = cluster.hosts.iter().map(watch).collect();
        Self { silences, seen, _asking: asking }
    }

    /// Returns the description of the first stale read, if there was one.
    pub(crate) fn stale_read(&self) -> Option<String> {
        self.seen.stale_read.lock().clone()
    }

    /// Returns each node's longest time without a response.
    pub(crate) fn silences(&self) -> Vec<Duration> {
        let longest = |silence: &Arc<Mutex<Silence>>| {
            let silence = silence.lock();
            silence.longest.max(silence.last.elapsed())
        };
        self.silences.iter().map(longest).collect()
    }
}

async fn poll(name: String, client: RawClient, silence: Arc<Mutex<Silence>>, seen: Arc<Seen>) {
    loop {
        let before = seen.newest.load(Ordering::SeqCst);
        let answer = timeout(REQUEST_TIMEOUT, client.get::<ClusterAnswer>("/v1/cluster")).await;
        if let Ok(Ok(answer)) = answer {
            seen.note(&name, before, answer.value.applied.unwrap_or(0));
            let mut silence = silence.lock();
            silence.longest = silence.longest.max(silence.last.elapsed());
            silence.last = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Seen {
    /// Records a response. `before` is the highest log index that any poller had seen when the request was sent.
    fn note(&self, name: &str, before: u64, applied: u64) {
        self.newest.fetch_max(applied, Ordering::SeqCst);
        if applied < before {
            let mut stale_read = self.stale_read.lock();
            stale_read.get_or_insert_with(|| {
                format!("stale read: {name} returned log entry {applied} after a client had seen entry {before}")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_reads_are_detected() {
        let seen = Seen::default();
        seen.note("a", 0, 7);
        // This read is not stale, because its request was sent before the first response arrived.
        seen.note("b", 0, 5);
        assert_eq!(seen.stale_read.lock().as_deref(), None);
        seen.note("b", 7, 6);
        seen.note("b", 7, 3);
        let stale_read = seen.stale_read.lock().clone().unwrap();
        assert!(stale_read.contains("b returned log entry 6") && stale_read.contains("entry 7"), "{stale_read}");
    }
}
