//! Finds the node of a machine by asking all other nodes.

use std::time::Duration;

use api::Caller;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::StatusCode;
use tokio::time::{Instant, timeout_at};
use types::NodeId;

use crate::placing::name_of;
use crate::{ClusterError, Membership, peers};

/// Timeout for another node to report whether it has a machine.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the first match in which other nodes can report a second one. A silent node delays a request by this much.
const AMBIGUITY_TIMEOUT: Duration = Duration::from_millis(250);

impl Membership {
    /// Finds which other node has the caller's machine. Returns `None` if no node that is not lost has it.
    ///
    /// # Errors
    /// [`ClusterError::AmbiguousMachine`] if several nodes have a match, and [`ClusterError::MachineUnreachable`] if none has
    /// and a node has not responded.
    pub async fn locate(&self, machine: &str, caller: &Caller) -> Result<Option<NodeId>, ClusterError> {
        let call = &peers::machine(machine).by(caller).ignoring_response();
        let mut silent = self.others();
        let lookup = |node| async move { (node, self.call(node, call, Duration::MAX).await) };
        let mut lookups: FuturesUnordered<_> = silent.iter().copied().map(lookup).collect();
        let (mut found, mut deadline) = (Vec::new(), Instant::now() + self.timing.stretch(TIMEOUT));
        while let Ok(Some((node, response))) = timeout_at(deadline, lookups.next()).await {
            match response.map_or_else(|error| error.status(), |()| Some(StatusCode::OK)) {
                Some(StatusCode::OK | StatusCode::CONFLICT) => {
                    found.push(node);
                    deadline = deadline.min(Instant::now() + self.timing.stretch(AMBIGUITY_TIMEOUT));
                }
                Some(status) if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
                    silent.retain(|other| *other != node);
                }
                _ => {}
            }
        }
        let given = || format!("{machine:.64}");
        match (found.as_slice(), silent.first()) {
            ([], None) => Ok(None),
            ([], Some(node)) => {
                Err(ClusterError::MachineUnreachable { given: given(), node: name_of(&self.consensus.stale(), *node) })
            }
            ([node], _) => Ok(Some(*node)),
            (several, _) => Err(ClusterError::AmbiguousMachine { given: given(), count: several.len() }),
        }
    }
}
