//! Finds the node of a machine. It is asked for where it was last found or was created, then where the log has it, and only
//! then on all nodes.

use std::sync::Arc;
use std::time::Duration;

use api::{Caller, ErrorCode};
use control::State;
use control::state::{Life, Place};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::StatusCode;
use node::ShortId;
use node::machine_id::was_created_on;
use tokio::time::{Instant, timeout_at};
use types::{MachineId, NodeId};

use crate::peers::CallError;
use crate::placing::name_of;
use crate::{ClusterError, Membership, owned, peers};

/// Timeout for another node to report whether it has a machine.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the first match in which other nodes can report a second one. A silent node delays a request by this much.
const AMBIGUITY_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for the node that probably has a machine. It may be silent while the machine has moved away.
const LIKELY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a read of the log. It is short because lookups must also work without a quorum.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of remembered locations.
const LOCATIONS_MAX: usize = 100_000;

impl Membership {
    /// Returns an up-to-date state, or the local replica if there is no quorum.
    pub async fn read_or_stale(&self) -> Arc<State> {
        if self.consensus.leader().is_some()
            && let Ok(state) = self.consensus.read(self.timing.stretch(READ_TIMEOUT)).await
        {
            return state;
        }
        self.consensus.stale()
    }

    /// Returns the other node on which a machine was last found, or else the one that has created it, if that node is up.
    #[must_use]
    pub fn likely_node(&self, machine: &ShortId) -> Option<NodeId> {
        let state = self.consensus.stale();
        let is_up = |node: &NodeId| *node != self.node && state.nodes.get(node).is_some_and(|of| of.life == Life::Up);
        let last = self.locations.lock().get(&machine.last_digits()?).copied().filter(is_up);
        last.or_else(|| {
            let id = MachineId::from_uuid(machine.full()?);
            state.nodes.keys().copied().filter(|node| was_created_on(id, *node)).find(is_up)
        })
    }

    /// Remembers on which node a machine was found.
    pub fn remember_location(&self, machine: &ShortId, node: NodeId) {
        let mut locations = self.locations.lock();
        if locations.len() >= LOCATIONS_MAX {
            locations.clear();
        }
        locations.extend(machine.last_digits().map(|digits| (digits, node)));
    }

    /// Finds which other node has the caller's machine. Returns `None` if no node that is not lost has it.
    ///
    /// # Errors
    /// [`ClusterError::AmbiguousMachine`] if several nodes have a match. If none has, [`ClusterError::MachineUnrecorded`] if a
    /// node has saved the machine in a stop, and [`ClusterError::MachineUnreachable`] if a node has not responded.
    pub async fn locate(&self, machine: &str, caller: &Caller) -> Result<Option<NodeId>, ClusterError> {
        // Fewer than eight digits may well match on several nodes.
        let Some(short) = ShortId::parse(machine).ok().filter(|short| short.last_digits().is_some()) else {
            return self.locate_among(self.others(), machine, caller, TIMEOUT).await;
        };
        let likely = Vec::from_iter(self.likely_node(&short));
        let mut found = self.locate_among(likely, machine, caller, LIKELY_TIMEOUT).await.unwrap_or_default();
        if found.is_none() {
            found = self.locate_by_log(machine, &short, caller).await?;
        }
        Ok(found.inspect(|node| self.remember_location(&short, *node)))
    }

    async fn locate_by_log(&self, machine: &str, short: &ShortId, caller: &Caller) -> Result<Option<NodeId>, ClusterError> {
        let state = self.read_or_stale().await;
        let places = Vec::from_iter(owned::matching(&state, caller, short).map(|(_, listed)| listed.place));
        let has_ended =
            !places.is_empty() && places.iter().all(|place| place.end().is_some_and(|end| end.certain_since.is_some()));

        let is_on = |place: &Place, node: NodeId| place.owner().or(place.end().map(|end| end.node)) == Some(node);
        let mut listed = self.others();
        listed.retain(|node| places.iter().any(|place| is_on(place, *node)));

        // The machine may have moved since, or may not be listed.
        let found = match self.locate_among(listed, machine, caller, TIMEOUT).await {
            Ok(None) | Err(ClusterError::MachineUnrecorded { .. }) => {
                self.locate_among(self.others(), machine, caller, TIMEOUT).await
            }
            found => found,
        };
        match found {
            Err(ClusterError::MachineUnreachable { .. }) if has_ended => Ok(None),
            found => found,
        }
    }

    async fn locate_among(
        &self,
        mut silent: Vec<NodeId>,
        machine: &str,
        caller: &Caller,
        timeout: Duration,
    ) -> Result<Option<NodeId>, ClusterError> {
        let call = &peers::machine(machine).by(caller).ignoring_response();
        let lookup = |node| async move { (node, self.call(node, call, Duration::MAX).await) };
        let mut lookups: FuturesUnordered<_> = silent.iter().copied().map(lookup).collect();
        let (mut found, mut deadline) = (Vec::new(), Instant::now() + self.timing.stretch(timeout));
        let mut saved_on = None;
        while let Ok(Some((node, response))) = timeout_at(deadline, lookups.next()).await {
            // A node that responds gives this code only for a saved machine. That is no match: a move may have copied it.
            if matches!(&response, Err(CallError::Remote { error, .. }) if error.is_one_of(&[ErrorCode::Unreachable])) {
                saved_on = Some(node);
            }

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
        silent.retain(|node| !self.has_stopped_empty(*node));
        let given = || format!("{machine:.64}");
        let name = |node: NodeId| name_of(&self.consensus.stale(), node);
        match (found.as_slice(), saved_on, silent.first()) {
            ([], Some(node), _) => Err(ClusterError::MachineUnrecorded { given: given(), node: name(node) }),
            ([], None, Some(node)) => Err(ClusterError::MachineUnreachable { given: given(), node: name(*node) }),
            ([], None, None) => Ok(None),
            ([node], ..) => Ok(Some(*node)),
            (several, ..) => Err(ClusterError::AmbiguousMachine { given: given(), count: several.len() }),
        }
    }
}
