//! Explains why a draining node is not drained yet, and what is lost when a node is removed.

use std::collections::BTreeMap;

use api::Caller;
use control::State;
use control::state::{ImageKey, Life};
use node::registry::MachineState;
use parking_lot::Mutex;
use types::{FullName, MachineId, NodeId};

use super::Operations;

/// Maximum number of causes that are listed.
const CAUSES_MAX: usize = 20;

/// The error of the last attempt to move each machine off this node while it is draining.
pub(super) type FailedMoves = Mutex<BTreeMap<MachineId, String>>;

impl Operations {
    /// Returns what this node's drain waits for, as far as the caller may see it. Empty if the node is not draining.
    pub(super) fn drain_waits_for(&self, caller: &Caller) -> Vec<String> {
        let Ok(member) = self.member() else { return Vec::new() };
        let state = member.consensus.stale();
        if !state.nodes.get(&member.node()).is_some_and(|node| node.is_draining) {
            return Vec::new();
        }
        let mut causes = Vec::new();
        let mut temporary = 0_usize;
        for machine in self.host().service().machines().all() {
            if !matches!(machine.state, MachineState::Running) || !caller.sees(&machine.tenant) {
                continue;
            }
            let id = machine.forked.id;
            if machine.is_task || machine.is_temporary() {
                temporary += 1;
            } else if let Some(volume) = machine.volumes.iter().find(|mount| mount.is_persistent()) {
                causes.push(format!("machine {id} cannot move, because it writes to volume {}; kill it", volume.name));
            } else if let Some(error) = self.shared.failed_moves.lock().get(&id) {
                causes.push(format!("machine {id} cannot move: {error}"));
            }
        }
        if temporary > 0 {
            causes.push(format!("machines of jobs, builds, diffs and merges do not move; {temporary} must still end"));
        }
        causes.extend(only_copies(&state, member.node(), caller));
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
    let is_last = |copies: Vec<NodeId>| copies.contains(&node) && !copies.iter().any(stays);
    let mut data = Vec::new();
    for (id, paused) in &state.paused {
        if caller.sees(&paused.image.tenant) && is_last(state.copies_of(paused)) {
            data.push(format!("paused machine {id}"));
        }
    }
    for (key, version) in &state.volumes.versions {
        if caller.sees(&key.tenant) && is_last(version.copies.iter().copied().collect()) {
            let volume = state.volumes.named.iter().find(|(_, volume)| volume.id == version.volume);
            data.push(match volume {
                Some(((tenant, name), _)) => {
                    format!("a version of volume {}", FullName { tenant: tenant.clone(), name: name.clone() })
                }
                None => "a removed volume that is still mounted".to_owned(),
            });
        }
    }
    for ((tenant, name), digest) in &state.templates {
        let image = state.images.get(&ImageKey { tenant: tenant.clone(), digest: *digest });
        if caller.sees(tenant) && image.is_some_and(|image| is_last(image.settled().collect())) {
            data.push(format!("template {}", FullName { tenant: tenant.clone(), name: name.clone() }));
        }
    }
    data.dedup();
    let has_destination = state.nodes.values().any(control::state::Node::is_open);
    let why =
        if has_destination { "has not been copied to another node yet" } else { "cannot be copied: no other node is open" };
    let mut causes: Vec<String> = data.into_iter().map(|what| format!("{what} {why}")).collect();
    for job in state.jobs_with_last_output_on(node, stays) {
        if caller.sees(&state.jobs[&job].spec.image.tenant) {
            causes.push(format!(
                "job {job} has outputs that no remaining node has, and outputs are not copied; save them, then run `farfork job rm`"
            ));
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
