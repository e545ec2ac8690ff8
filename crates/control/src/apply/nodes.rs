//! State transitions for nodes.

use std::time::Duration;

use types::{Digest, Epoch, Guard, Name, NodeId, Reason};

use super::incarnation::check_incarnation;
use super::{CommandResult, TOKEN_TERM, owned, protections, tasks};
use crate::command::{CommandResponse, Refusal};
use crate::state::format::WITH_CATALOG;
use crate::state::{
    CapacityLease, Cause, Hold, Holder, ImageFacts, ImageKey, Life, Node, NodeFacts, Replaced, Resources, Role, State, Token,
    Worker,
};

/// Maximum duration of a capacity lease.
const LEASE_MAX: Duration = Duration::from_secs(60 * 60);

pub(super) fn register(
    state: &mut State,
    id: NodeId,
    incarnation: u64,
    facts: &NodeFacts,
    images: &[(ImageKey, ImageFacts)],
) -> CommandResult {
    if state.revoked.contains(&id) {
        return Err(Refusal::Revoked(id));
    }
    if let Some(last) = state.removed.get(&id).filter(|last| incarnation <= **last) {
        return Err(Refusal::OldStart { node: id, given: incarnation, current: *last });
    }
    let before = state.nodes.get(&id);
    if let Some(node) = before {
        match incarnation.cmp(&node.incarnation) {
            std::cmp::Ordering::Less => {
                return Err(Refusal::OldStart { node: id, given: incarnation, current: node.incarnation });
            }
            // The node is already registered. Update only its labels, which may now list another supported CPU profile.
            std::cmp::Ordering::Equal if node.life != Life::Lost => {
                return change(state, id, |node| node.facts.labels.clone_from(&facts.labels));
            }
            std::cmp::Ordering::Equal => return Err(Refusal::GivenUp(id)),
            std::cmp::Ordering::Greater => {}
        }
    }
    check_name(state, &facts.name, id)?;
    let before = state.nodes.get(&id);
    let role = before.map_or(Role::Learner, |node| node.role);
    // A node that replaces another inherits the cordon and drain flags, unless the new node has since been removed.
    let lost = state.replaced.values().find(|lost| lost.by == id && !state.removed.contains_key(&id));
    let lost = lost.map_or((false, false), |lost| (lost.is_cordoned, lost.is_draining));
    let (is_cordoned, is_draining) = before.map_or(lost, |node| (node.is_cordoned, node.is_draining));
    clear_assignments(state, id);
    state.removed.remove(&id);
    let (facts, registered) = (facts.clone(), state.time);
    let node = Node {
        facts,
        life: Life::Up,
        incarnation,
        registered,
        role,
        is_cordoned,
        is_draining,
        lease: None,
        local: Resources::default(),
    };
    state.nodes.insert(id, node);
    owned::migrate(state, id);
    for (key, facts) in images {
        let epoch = state.next_epoch();
        // Do not re-add images that the cluster has removed in the meantime: the node will drop them.
        if state.images.get(key).is_some_and(|image| image.facts == *facts) {
            let holder = Holder { epoch, percent: 100, sources: Vec::new(), hold: Hold::Kept };
            state.images.change(key, |image| image.holders.insert(id, holder));
        }
    }
    Ok(CommandResponse::Done)
}

pub(super) fn check_name(state: &State, name: &Name, id: NodeId) -> Result<(), Refusal> {
    let is_taken = state.nodes.iter().any(|(other, node)| *other != id && node.facts.name == *name);
    if is_taken { Err(Refusal::NameTaken(name.clone())) } else { Ok(()) }
}

pub(super) fn add_token(state: &mut State, token: Digest, name: &Name, role: Role) -> CommandResult {
    if state.nodes.values().any(|node| node.facts.name == *name) {
        return Err(Refusal::NameTaken(name.clone()));
    }
    let until = state.time + TOKEN_TERM;
    state.tokens.entry(token).or_insert(Token { name: name.clone(), role, until, used_by: None });
    Ok(CommandResponse::Done)
}

pub(super) fn use_token(state: &mut State, token: Digest, (id, proven): (NodeId, Digest), name: &Name) -> CommandResult {
    check_new(state, id)?;
    if state.pools.workers.contains_key(&id) {
        return Err(Refusal::NodeExists(id));
    }

    // The name of a used token is taken too, but the token is the cause to report.
    let name_check = check_name(state, name, id);
    let token = state.tokens.get_mut(&token).filter(|token| token.used_by.is_none_or(|by| by == (id, proven)));
    let token = token.ok_or(Refusal::BadToken)?;
    name_check?;

    if token.name != *name {
        return Err(Refusal::OtherName(token.name.clone()));
    }
    token.used_by = Some((id, proven));
    Ok(CommandResponse::Admitted(token.role))
}

/// Checks that a node ID is not in use. IDs can collide because each node generates its own ID.
pub(super) fn check_new(state: &State, id: NodeId) -> Result<(), Refusal> {
    if state.revoked.contains(&id) {
        return Err(Refusal::Revoked(id));
    }
    let is_promised = state.replaced.values().any(|lost| lost.by == id);
    if is_promised || state.nodes.contains_key(&id) || state.removed.contains_key(&id) {
        return Err(Refusal::NodeExists(id));
    }
    Ok(())
}

pub(super) fn heard(state: &mut State, id: NodeId, incarnation: u64) -> CommandResult {
    let node = check_incarnation(state, id, incarnation)?;
    node.life = Life::Up;
    Ok(CommandResponse::Done)
}

pub(super) fn suspect(state: &mut State, id: NodeId, incarnation: u64) -> CommandResult {
    let node = check_incarnation(state, id, incarnation)?;
    node.life = Life::Suspect;
    Ok(CommandResponse::Done)
}

pub(super) fn give_up(state: &mut State, id: NodeId, incarnation: u64) -> CommandResult {
    let node = check_incarnation(state, id, incarnation)?;
    // Declare the node lost only if it is still suspect. Otherwise a heartbeat arrived after the leader proposed this command.
    if node.life == Life::Suspect {
        node.life = Life::Lost;
        clear_assignments(state, id);
        owned::lose_all(state, id, Cause::Silence);
    }
    Ok(CommandResponse::Done)
}

pub(super) fn change(state: &mut State, id: NodeId, change: impl FnOnce(&mut Node)) -> CommandResult {
    change(state.nodes.get_mut(&id).ok_or(Refusal::UnknownNode(id))?);
    Ok(CommandResponse::Done)
}

pub(super) fn revoke(state: &mut State, id: NodeId) -> CommandResult {
    // Record the revocation even if the node is unknown, because the node may be about to join.
    state.revoked.insert(id);
    clear_assignments(state, id);
    owned::lose_all(state, id, Cause::Departure);
    state.nodes.remove(&id);
    protections::lose_standby(state, id);
    state.pools.workers.remove(&id);
    // Start a new epoch, so that all read permissions of the revoked node belong to earlier epochs.
    state.next_epoch();
    Ok(CommandResponse::Done)
}

/// Checks whether node `old`, which has lost its log, may rejoin as `new`, and returns its role. `proven` is the digest of the
/// key that the node authenticated with. Repeating an accepted request succeeds.
///
/// # Errors
/// [`Refusal`] if `old` is unknown, revoked, already replaced by another node or the only voter, or if `new` is not available.
pub fn check_replace(state: &State, old: NodeId, (new, proven): (NodeId, Digest)) -> Result<Role, Refusal> {
    if let Some(lost) = state.replaced.get(&old) {
        if (lost.by, lost.proven) != (new, proven) {
            return Err(Refusal::Replaced { node: old, by: lost.by });
        }
        return match (state.revoked.contains(&new), state.removed.contains_key(&new)) {
            (true, _) => Err(Refusal::Revoked(new)),
            (_, true) => Err(Refusal::UnknownNode(new)),
            _ => Ok(lost.role),
        };
    }
    if state.revoked.contains(&old) {
        return Err(Refusal::Revoked(old));
    }
    let node = state.nodes.get(&old).ok_or(Refusal::UnknownNode(old))?;
    check_new(state, new)?;
    // The new ID must also not belong to a node that has used a join token but has not registered yet.
    if state.has_admitted(new) {
        return Err(Refusal::NodeExists(new));
    }
    let is_other_voter = |(id, node): (&NodeId, &Node)| *id != old && node.role == Role::Voter;
    if node.role == Role::Voter && !state.nodes.iter().any(is_other_voter) {
        return Err(Refusal::LastVoter(old));
    }
    Ok(node.role)
}

pub(super) fn replace(state: &mut State, old: NodeId, (new, proven): (NodeId, Digest)) -> CommandResult {
    let role = check_replace(state, old, (new, proven))?;
    if let Some(&Node { is_cordoned, is_draining, .. }) = state.nodes.get(&old) {
        state.replaced.insert(old, Replaced { by: new, proven, role, is_cordoned, is_draining });
        if let Some(&worker) = state.pools.workers.get(&old) {
            state.pools.workers.insert(new, Worker { proven, ..worker });
        }
        protections::hand_over(state, old, new);

        // The node has lost its record of past votes, so its old ID must never vote again.
        revoke(state, old)?;
    }
    Ok(CommandResponse::Admitted(role))
}

pub(super) fn remove(state: &mut State, id: NodeId) -> CommandResult {
    let node = state.nodes.get(&id).ok_or(Refusal::UnknownNode(id))?;
    let has_images = state.images.count_held_by(id) > 0;
    let has_tasks = state.jobs.running().any(|(_, job)| tasks::has_tasks_on(job, id));
    let has_machines = node.local.machines > 0;
    if node.life != Life::Lost && (has_images || has_tasks || has_machines || node.lease.is_some()) {
        return Err(Refusal::Busy(id));
    }
    let last = node.incarnation;
    if let Some(&worker) = state.pools.workers.get(&id) {
        let has_expired = node.life == Life::Lost;
        state.pools.workers.insert(id, Worker { has_expired, ..worker });
    }
    owned::lose_all(state, id, Cause::Departure);
    state.nodes.remove(&id);
    protections::lose_standby(state, id);
    state.removed.insert(id, last);
    Ok(CommandResponse::Done)
}

pub(super) fn grant(state: &mut State, id: NodeId, incarnation: u64, all: Resources, lasts_ms: u64) -> CommandResult {
    let node = check_incarnation(state, id, incarnation)?;
    if !node.is_open() {
        return Err(Refusal::Closed(id));
    }
    // Subtract the node's current usage when the entry is applied, not when it is proposed: the node may have reported more
    // machines in between.
    let resources = all.less(node.local);
    let before = node.lease.take();
    let free = state.free(id, &state.usage());
    if !resources.fits(free) {
        state.nodes.get_mut(&id).expect("looked up above").lease = before;
        return Err(Refusal::Full(id));
    }
    let (epoch, until) = (state.next_epoch(), state.time + Duration::from_millis(lasts_ms).min(LEASE_MAX));
    let node = state.nodes.get_mut(&id).expect("looked up above");
    node.lease = Some(CapacityLease { epoch, resources, base: node.local, until });
    Ok(CommandResponse::Granted(epoch))
}

pub(super) fn give_back(state: &mut State, id: NodeId, epoch: Epoch) -> CommandResult {
    let node = state.nodes.get_mut(&id).ok_or(Refusal::UnknownNode(id))?;
    node.lease = node.lease.filter(|lease| lease.epoch != epoch);
    Ok(CommandResponse::Done)
}

/// Clears a node's lease and images, and retries or fails its tasks.
fn clear_assignments(state: &mut State, id: NodeId) {
    if let Some(node) = state.nodes.get_mut(&id) {
        node.lease = None;
    }
    for key in state.images.held_by(id).map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        state.images.change(&key, |image| image.remove_holder(id));
    }
    if !Guard::Replacement.stands() {
        return;
    }
    // A rolling upgrade may interrupt a task on every node.
    if state.nodes.get(&id).is_some_and(Node::is_stopping) && state.follows_rules_of(WITH_CATALOG) {
        state.jobs.change_running(|job| tasks::has_tasks_on(job, id), |job| tasks::requeue_on(job, id));
    }
    state.jobs.change_running(|job| tasks::has_tasks_on(job, id), |job| tasks::fail_on(job, id, Reason::NodeLost));
}
