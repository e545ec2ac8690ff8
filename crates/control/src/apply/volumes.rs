//! State transitions for volumes. A volume has at most one writer, and a version stays while anything refers to it.

use std::collections::{BTreeMap, BTreeSet};

use types::{Digest, FullName, MachineId, Name, NodeId, Tenant};
use uuid::Uuid;

use super::CommandResult;
use crate::catalog::COPIES;
use crate::command::{CommandResponse, Refusal};
use crate::state::format::WITH_KEY_REMOVAL;
use crate::state::{
    Checkpointed, Displaced, Handover, HandoverStage, ImageKey, State, Version, Volume, VolumeStep, Volumes, Writer,
};

/// Maximum number of volumes, whose records every node keeps in memory.
const VOLUMES_MAX: usize = 10_000;

pub(super) fn step(state: &mut State, tenant: &Tenant, node: NodeId, step: &VolumeStep) -> CommandResult {
    state.nodes.get(&node).ok_or(Refusal::UnknownNode(node))?;
    let is_allowed = match step {
        VolumeStep::Relock { machine, .. } => has_taken(state, node, *machine),
        // The memory of a paused machine matches only the current version.
        VolumeStep::Commit { machine, .. } | VolumeStep::Unlock { machine, .. } => !state.paused.contains_key(machine),
        _ => true,
    };
    if !is_allowed {
        return Err(Refusal::VolumeChanged);
    }

    let Volumes { named, versions, checkpointed, displaced } = &mut state.volumes;
    let key = |digest: &Digest| ImageKey { tenant: tenant.clone(), digest: *digest };
    let of = |name: &Name| (tenant.clone(), name.clone());
    let unknown = |name: &Name| Refusal::UnknownVolume(name.clone());
    let is_locked =
        |name: &Name, writer: Writer| Refusal::VolumeLocked { name: name.clone(), machine: writer.machine, node: writer.node };
    match step {
        VolumeStep::Create { name, id, size, digest, data_bytes, token } => {
            if named.contains_key(&of(name)) {
                return Err(Refusal::VolumeExists(name.clone()));
            }
            if named.len() >= VOLUMES_MAX {
                return Err(Refusal::TooManyVolumes(VOLUMES_MAX));
            }
            let (id, token) = (*id, token.clone());
            named.insert(
                of(name),
                Volume { id, size: *size, digest: *digest, fallback: None, pending: None, writer: None, token },
            );
            add_copy(versions, key(digest), id, *data_bytes, node);
        }
        VolumeStep::Remove { name, id } => {
            let volume = named.get(&of(name)).filter(|volume| volume.id == *id).ok_or_else(|| unknown(name))?;
            volume.writer.map_or(Ok(()), |writer| Err(is_locked(name, writer)))?;
            named.remove(&of(name));
            checkpointed.retain(|other| other.volume != *id);
        }
        VolumeStep::Lock { name, machine, digest } | VolumeStep::Relock { name, machine, digest } => {
            let volume = named.get_mut(&of(name)).ok_or_else(|| unknown(name))?;
            let conflicts = |writer: &Writer| writer.machine != *machine || matches!(step, VolumeStep::Lock { .. });
            volume.writer.filter(conflicts).map_or(Ok(()), |writer| Err(is_locked(name, writer)))?;
            if volume.digest != *digest || !versions.get(&key(digest)).is_some_and(|version| version.copies.contains(&node)) {
                return Err(Refusal::VolumeChanged);
            }
            volume.writer = Some(Writer { node, machine: *machine });
            checkpointed.retain(|other| other.volume != volume.id || other.machine == *machine);
        }
        VolumeStep::Commit { name, machine, .. } | VolumeStep::Unlock { name, machine } => {
            let volume = named.get_mut(&of(name)).filter(|volume| volume.writer == Some(Writer { node, machine: *machine }));
            let volume = volume.ok_or(Refusal::VolumeChanged)?;
            if let VolumeStep::Commit { digest, data_bytes, .. } = step {
                if versions.get(&key(&volume.digest)).is_some_and(|version| version.copies.len() >= COPIES) {
                    volume.fallback = Some(volume.digest);
                } else if state.nodes.len() >= COPIES {
                    volume.pending.get_or_insert(volume.digest);
                }
                volume.digest = *digest;
                add_copy(versions, key(digest), volume.id, *data_bytes, node);
            } else {
                volume.writer = None;
            }
        }
        VolumeStep::Copied(digest) => _ = versions.get_mut(&key(digest)).ok_or(Refusal::VolumeChanged)?.copies.insert(node),
        VolumeStep::Uses(digest, true) => _ = versions.get_mut(&key(digest)).ok_or(Refusal::VolumeChanged)?.users.insert(node),
        VolumeStep::Uses(digest, false) => _ = versions.get_mut(&key(digest)).map(|version| version.users.remove(&node)),
        VolumeStep::Keep { name, digest, data_bytes } => {
            // The volume may have been removed since the freeze.
            let id = named.get(&of(name)).map_or(Uuid::nil(), |volume| volume.id);
            add_copy(versions, key(digest), id, *data_bytes, node).users.insert(node);
        }
        VolumeStep::Checkpoint { name, machine, digest } => {
            let volume = named.get(&of(name)).filter(|volume| volume.writer == Some(Writer { node, machine: *machine }));
            let volume = volume.filter(|_| versions.contains_key(&key(digest))).ok_or(Refusal::VolumeChanged)?;
            checkpointed.insert(Checkpointed { volume: volume.id, machine: *machine, version: key(digest) });
        }
        VolumeStep::Settle { volume, machine } => {
            displaced.retain(|other| (other.node, other.volume, other.machine) != (node, *volume, *machine));
        }
    }
    prune(&mut state.volumes);
    Ok(CommandResponse::Done)
}

/// Returns a volume to its version in the save from which `writer` continues, and gives the lock to that writer's node.
pub(super) fn recover(state: &mut State, name: FullName, digest: Digest, writer: Writer) -> Result<(), Refusal> {
    if !state.volumes.may_recover(&name, writer.machine, digest) {
        return Err(Refusal::VolumeChanged);
    }

    let FullName { tenant, name } = name;
    let volume = state.volumes.named.get_mut(&(tenant.clone(), name.clone())).ok_or(Refusal::VolumeChanged)?;
    let earlier = volume.writer.replace(writer);
    let published = std::mem::replace(&mut volume.digest, digest);
    let id = volume.id;
    volume.pending = None;

    // A node that has left the cluster brings its writes back if it joins again.
    if let Some(Writer { node, machine }) = earlier.filter(|earlier| !has_left(state, earlier.node)) {
        let displaced = Displaced { node, machine, volume: id, name, version: ImageKey { tenant, digest }, published };
        state.volumes.displaced.insert(displaced);
    }
    prune(&mut state.volumes);
    Ok(())
}

/// Ends the locks that a machine has kept for its standby on nodes that have left the cluster.
pub(super) fn end_orphaned_locks(state: &mut State, machine: MachineId) {
    let writers = state.volumes.named.values().filter_map(|volume| volume.writer);
    let orphaned = Vec::from_iter(writers.filter(|writer| writer.machine == machine && has_left(state, writer.node)));

    for volume in state.volumes.named.values_mut() {
        volume.writer.take_if(|writer| orphaned.contains(writer));
    }
}

/// Returns whether a node has left the cluster. One that continues with another's store has not, even before it registers.
fn has_left(state: &State, node: NodeId) -> bool {
    let is_successor = state.replaced.values().any(|replaced| replaced.by == node);
    let is_expected = is_successor && !state.revoked.contains(&node) && !state.removed.contains_key(&node);

    !state.nodes.contains_key(&node) && !is_expected
}

/// Returns whether `node` is resuming a machine, or is about to start one that moves to it.
fn has_taken(state: &State, node: NodeId, machine: MachineId) -> bool {
    let is_arrival = |of: &Handover| of.machine == machine && of.to == node && of.stage == HandoverStage::Taken;
    state.paused.get(&machine).is_some_and(|paused| state.taker(paused) == Some(node))
        || state.histories.handovers.values().any(|handover| is_arrival(handover) && state.has_destination(handover))
}

/// Returns the locks that the destination of a cancelled move has taken to its source. They end if that has left the cluster.
pub(super) fn return_locks(state: &mut State, Handover { machine, from, to, .. }: Handover) {
    let source = Some(state.current_id(from)).filter(|node| state.nodes.contains_key(node));
    for volume in state.volumes.named.values_mut().filter(|volume| volume.writer == Some(Writer { node: to, machine })) {
        volume.writer = source.map(|node| Writer { node, machine });
    }
}

fn add_copy(
    versions: &mut BTreeMap<ImageKey, Version>,
    key: ImageKey,
    volume: Uuid,
    data_bytes: u64,
    node: NodeId,
) -> &mut Version {
    let version = versions.entry(key).or_insert(Version { volume, data_bytes, ..Version::default() });
    version.copies.insert(node);
    version
}

/// Returns whether a lock stays when its node leaves the cluster. A paused machine has published all its writes, so it needs only
/// a copy of them on another node.
fn outlasts_its_node(state: &State, tenant: &Tenant, volume: &Volume) -> bool {
    let Some(Writer { node, machine }) = volume.writer else { return false };
    let has_other_copy = |version: &Version| version.copies.iter().any(|copy| *copy != node);

    state.paused.contains_key(&machine)
        && state.volumes.version(tenant, volume.digest).is_some_and(has_other_copy)
        && state.follows_rules_of(WITH_KEY_REMOVAL)
}

/// Checks that no volume would lose data if `node` left the cluster.
pub(super) fn check_copies(state: &State, node: NodeId) -> Result<(), Refusal> {
    let is_alone = |version: &Version| version.copies.iter().eq([&node]);
    let needs_node = |((tenant, _), volume): &(&(Tenant, Name), &Volume)| {
        volume.writer.is_some_and(|writer| writer.node == node) && !outlasts_its_node(state, tenant, volume)
            || state.volumes.version(tenant, volume.digest).is_some_and(is_alone)
    };
    let name = state.volumes.named.iter().find(needs_node).map(|((_, name), _)| name.clone());
    let is_needed =
        name.is_some() || state.volumes.versions.values().any(|version| is_alone(version) && !version.users.is_empty());
    if is_needed { Err(Refusal::HasVolume { node, name }) } else { Ok(()) }
}

/// Passes what a node has to the ID under which it continues. Without a successor the locks of its running machines end, unless
/// they have a standby, and a volume whose current version only that node had returns to its fallback.
pub(super) fn hand_over(state: &mut State, old: NodeId, successor: Option<NodeId>) {
    let mut kept_locks = BTreeSet::new();
    for ((tenant, _), volume) in &state.volumes.named {
        let awaits_standby = volume.writer.is_some_and(|writer| state.is_orphaned(writer.machine));
        if successor.is_none() && (awaits_standby || outlasts_its_node(state, tenant, volume)) {
            kept_locks.insert(volume.id);
        }
    }

    let Volumes { named, versions, displaced, .. } = &mut state.volumes;
    for entry in Vec::from_iter(displaced.extract_if(.., |entry| entry.node == old)) {
        displaced.extend(successor.map(|node| Displaced { node, ..entry }));
    }

    for nodes in versions.values_mut().flat_map(|version| [&mut version.copies, &mut version.users]) {
        if nodes.remove(&old) {
            nodes.extend(successor);
        }
    }
    for ((tenant, _), volume) in named {
        if let Some(writer) = volume.writer.filter(|writer| writer.node == old && !kept_locks.contains(&volume.id)) {
            volume.writer = successor.map(|node| Writer { node, ..writer });
        }
        if versions.get(&ImageKey { tenant: tenant.clone(), digest: volume.digest }).is_none_or(|of| of.copies.is_empty()) {
            (volume.digest, volume.pending) = (volume.fallback.take().unwrap_or(volume.digest), None);
        }
    }
    prune(&mut state.volumes);
}

/// Advances each fallback to the newest version with enough copies, and drops the versions that nothing refers to.
fn prune(Volumes { named, versions, checkpointed, displaced }: &mut Volumes) {
    let published = displaced.iter().map(|entry| ImageKey { tenant: entry.version.tenant.clone(), digest: entry.published });
    let mut needed = BTreeSet::from_iter(published);
    for ((tenant, _), volume) in named {
        let key = |digest: Digest| ImageKey { tenant: tenant.clone(), digest };
        let copies = |digest: Digest| versions.get(&key(digest)).map_or(0, |version| version.copies.len());
        volume.fallback = volume.pending.take_if(|pending| copies(*pending) >= COPIES).or(volume.fallback);
        volume.pending.take_if(|pending| copies(*pending) == 0);
        if copies(volume.digest) >= COPIES {
            (volume.fallback, volume.pending) = (None, None);
        }
        needed.extend([volume.digest].into_iter().chain(volume.fallback).chain(volume.pending).map(key));
    }
    versions.retain(|key, version| needed.contains(key) || !version.users.is_empty());
    checkpointed.retain(|checkpointed| versions.contains_key(&checkpointed.version));
}
