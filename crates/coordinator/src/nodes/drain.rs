//! Explains why a draining node is not drained yet, and what is lost when a node is removed.

use api::Caller;
use control::State;
use control::catalog::{Catalog, Kind, Object};
use control::state::{Life, Node};
use types::NodeId;

use super::Nodes;

/// Maximum number of causes that are listed.
const CAUSES_MAX: usize = 20;

impl Nodes {
    /// Returns what this node's drain waits for, as far as the caller may see it. Empty if the node is not draining.
    pub(crate) fn drain_waits_for(&self, caller: &Caller) -> Vec<String> {
        let Ok(member) = self.local.member() else { return Vec::new() };
        let state = member.consensus.stale();
        if !state.nodes.get(&member.node()).is_some_and(|node| node.is_draining) {
            return Vec::new();
        }
        let mut causes = Vec::new();
        let mut temporary = 0_usize;
        for machine in self.local.service().machines().all() {
            if !machine.is_live() || !caller.sees(&machine.tenant) {
                continue;
            }
            let id = machine.forked.id;
            if !machine.purpose.is_user() {
                temporary += 1;
            } else if let Some(error) = self.moves.drain_failure(id) {
                causes.push(format!("machine {id} cannot move: {error}"));
            }
        }
        if temporary > 0 {
            causes.push(format!("machines of jobs, builds, diffs and merges do not move; {temporary} must still end"));
        }
        if self.jobs.runner().is_ok_and(|runner| runner.has_unrecorded_outputs(&state)) {
            causes.push("the outputs of stopped tasks are still being stored".to_owned());
        }
        causes.extend(only_copies(&member.consensus.stale(), member.node(), caller));
        shorten(causes)
    }
}

/// Returns what the drain of a node that cannot be asked waits for. Empty if the node is not draining.
pub(super) fn waits_for_in_state(state: &State, node: NodeId, caller: &Caller) -> Vec<String> {
    let is_draining = state.nodes.get(&node).is_some_and(|node| node.is_draining);
    if is_draining { shorten(only_copies(state, node, caller)) } else { Vec::new() }
}

/// Returns a warning for each job that loses outputs when `node` leaves the cluster.
pub(super) fn lost_outputs(state: &State, node: NodeId) -> Vec<String> {
    let is_available = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.life != Life::Lost);
    let jobs = state.jobs_with_last_output_on(node, is_available);
    shorten(jobs.iter().map(|job| format!("job {job} had outputs on that node that no available node has")).collect())
}

/// Describes the data that `node` has, and no node that stays in the cluster.
fn only_copies(state: &State, node: NodeId, caller: &Caller) -> Vec<String> {
    let stays = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.life != Life::Lost && !node.is_draining);
    let catalog = Catalog::of(state);
    let has_destination = state.nodes.values().any(Node::is_open);
    let why =
        if has_destination { "has not been copied to another node yet" } else { "cannot be copied: no other node is open" };
    let is_last = |object: &Object| object.holders.contains(&node) && !object.holders.iter().any(stays);
    let images = catalog.objects().into_iter().filter(|object| object.kind != Kind::Outputs && caller.sees(&object.tenant));
    let mut causes: Vec<String> = images.filter(is_last).map(|object| format!("{object} {why}")).collect();
    causes.dedup();
    for id in state.jobs_with_last_output_on(node, stays) {
        let job = &state.jobs[&id];
        let why = if has_destination { "they have not been copied yet" } else { "no other node is open" };
        if caller.sees(&job.spec.image.tenant) {
            causes.push(format!("job {id} has outputs that no remaining node has: {why}"));
        }
    }
    causes
}

fn shorten(mut causes: Vec<String>) -> Vec<String> {
    if causes.len() > CAUSES_MAX {
        let more = causes.len() - CAUSES_MAX;
        causes.truncate(CAUSES_MAX);
        causes.push(format!("and {more} more"));
    }
    causes
}
