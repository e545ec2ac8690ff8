//! Finds the bases of diffs and merges that machines refer to. The log lists no running machines, so every node is asked.

use std::collections::BTreeSet;
use std::time::Duration;

use api::wire::History;
use control::State;
use control::catalog::names;
use futures_util::future::join_all;
use membership::peers::{Call, CallError, Message};
use membership::{ClusterError, LocalNode, Membership};
use node::history::bases;
use serde::{Deserialize, Serialize};
use types::NodeId;
use uuid::Uuid;

use crate::paused::record_of;
use crate::saved::SavedMachine;
use crate::standby::Save;

/// Timeout for the response of each node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Number of times that the nodes are asked. A machine that moves between two responses is missed by one round.
const ROUNDS: usize = 2;

/// Asks a node which of these bases its machines refer to.
#[derive(Debug, Serialize, Deserialize)]
pub struct ReferencesRequest(BTreeSet<Uuid>);

impl Message for ReferencesRequest {
    const PATH: &'static str = "/v1/between/references";
    type Response = BTreeSet<Uuid>;
}

impl ReferencesRequest {
    pub(crate) fn respond(&self, local: &LocalNode) -> BTreeSet<Uuid> {
        let mut machines = local.service().machines().all();
        machines.retain(|machine| machine.exit.is_none() && machine.purpose.is_user());
        let of_running = machines.iter().flat_map(|machine| bases(&machine.tenant, &machine.history));

        // A stop saves a machine before it ends it, so the saved machines are listed second.
        let saved = SavedMachine::unrecorded(local);
        let protected = Save::records(local);
        let records = saved.iter().map(|saved| &saved.record).chain(&protected);
        let of_saved = records.flat_map(|record| record.history.iter().flat_map(|history| bases(&record.tenant, history)));

        of_running.chain(of_saved).filter(|id| self.0.contains(id)).collect()
    }
}

/// The result of a search for references.
pub(crate) struct Search {
    /// The bases to which no reference was found.
    pub(crate) unused: BTreeSet<Uuid>,
    /// The nodes that have not responded, and whose machines may therefore refer to any of them.
    pub(crate) failures: Vec<(NodeId, CallError)>,
}

/// Searches running, saved and paused machines and checkpoints for references to these bases.
pub(crate) async fn search(local: &LocalNode, candidates: BTreeSet<Uuid>) -> Result<Search, ClusterError> {
    let mut search = Search { unused: candidates, failures: Vec::new() };
    for _ in 0..ROUNDS {
        let request = ReferencesRequest(search.unused.clone());
        search.unused = &search.unused - &request.respond(local);
        let Some(member) = local.member().ok().filter(|_| !search.unused.is_empty()) else { break };
        let (before, call) = (member.read().await?, &Call::of(&request));
        let timeout = member.timing.stretch(TIMEOUT);
        let others = before.nodes.keys().copied().filter(|node| *node != member.node());
        let ask = |node| async move {
            tokio::select! {
                response = member.call(node, call, timeout) => (node, response),
                down = member.until_down(node) => (node, Err(down.into())),
            }
        };
        for (node, response) in join_all(others.map(ask)).await {
            match response {
                Ok(found) => search.unused = &search.unused - &found,
                Err(error) => search.failures.push((node, error)),
            }
        }
        // A machine that was paused or resumed meanwhile is listed by the read before the requests or by the one after.
        for state in [before, member.read().await?] {
            remove_listed(&state, &mut search.unused);
        }
        if !search.failures.is_empty() {
            break;
        }
    }
    Ok(search)
}

/// Removes the bases that paused machines and checkpoints refer to. A record that cannot be read may refer to any.
fn remove_listed(state: &State, unused: &mut BTreeSet<Uuid>) {
    let paused = state.paused.values().map(|paused| (&paused.image.tenant, record_of(paused).ok().map(|of| of.history)));

    // A checkpoint's image is in the log before its record. A record without one was rewritten while the checkpoint was removed.
    let records = state.histories.checkpoints.iter().filter(|(_, of)| !of.is_base());
    let usable = records.filter(|(id, of)| Membership::template(state, &names::checkpoint(&of.tenant, **id)).is_some());
    let checkpoints = usable.map(|(_, of)| (&of.tenant, serde_json::from_str::<Option<History>>(of.history.expose()).ok()));

    for (tenant, history) in paused.chain(checkpoints) {
        match history {
            _ if unused.is_empty() => return,
            Some(Some(history)) => bases(tenant, &history).iter().for_each(|id| _ = unused.remove(id)),
            // Earlier releases paused machines without a history.
            Some(None) => {}
            None => unused.clear(),
        }
    }
}
