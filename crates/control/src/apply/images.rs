//! State transitions for images, templates and holders.

use std::collections::BTreeMap;

use types::{Digest, Epoch, Name, NodeId, Reason, Tenant};

use super::incarnation::check_incarnation;
use super::{CommandResult, tasks};
use crate::command::{CommandResponse, Refusal};
use crate::state::{Hold, Holder, Image, ImageFacts, ImageKey, Resources, State};

pub(super) fn add(state: &mut State, key: &ImageKey, facts: &ImageFacts, id: NodeId, incarnation: u64) -> CommandResult {
    check_incarnation(state, id, incarnation)?;
    // Allocate the epoch now, even if it goes unused: `state` is mutably borrowed below.
    let epoch = state.next_epoch();
    let (holders, now) = (BTreeMap::new(), state.time);
    let new = || Image { facts: facts.clone(), holders, stranded: None, unneeded: Some(now) };
    let mut image = state.images.get(key).cloned().unwrap_or_else(new);
    if image.facts != *facts {
        return Err(Refusal::OtherFacts(key.clone()));
    }
    match image.holders.get(&id) {
        // The node was told to release the image and may already have dropped it. If the node still has the image after seeing
        // the release order, the node reports the image again.
        Some(holder) if !holder.is_kept() => return Err(Refusal::NotHeld { node: id, key: key.clone() }),
        Some(holder) if holder.is_settled() => {}
        _ => drop(image.holders.insert(id, Holder { epoch, percent: 100, sources: Vec::new(), hold: Hold::Kept })),
    }
    state.images.insert(key.clone(), image);
    Ok(CommandResponse::Done)
}

pub(super) fn put_template(state: &mut State, tenant: &Tenant, name: &Name, digest: Digest) -> CommandResult {
    let key = ImageKey { tenant: tenant.clone(), digest };
    let image = state.images.get(&key).ok_or_else(|| Refusal::UnknownImage(key.clone()))?;
    // Treat the image as unknown if all of its holders are releasing it.
    if !image.holders.values().any(Holder::is_kept) {
        return Err(Refusal::UnknownImage(key));
    }
    state.templates.insert((tenant.clone(), name.clone()), digest);
    Ok(CommandResponse::Done)
}

pub(super) fn remove_template(state: &mut State, tenant: &Tenant, name: &Name) -> CommandResult {
    let removed = state.templates.remove(&(tenant.clone(), name.clone()));
    removed.map(|_| CommandResponse::Done).ok_or_else(|| Refusal::UnknownTemplate(name.clone()))
}

/// Assigns an image to a node, or changes the node's sources. Updates `usage` in place, so that the caller need not recompute
/// it when many nodes open an image at once.
pub(super) fn open(
    state: &mut State,
    usage: &mut BTreeMap<NodeId, Resources>,
    key: &ImageKey,
    id: NodeId,
    sources: &[NodeId],
) -> CommandResult {
    let image = state.images.get(key).ok_or_else(|| Refusal::UnknownImage(key.clone()))?;
    let node = state.nodes.get(&id).ok_or(Refusal::UnknownNode(id))?;
    let bad_sources = || Refusal::BadSources { key: key.clone() };
    let is_good = |source: &NodeId| *source != id && image.holders.get(source).is_some_and(Holder::is_kept);
    if sources.is_empty() || !sources.iter().all(is_good) {
        return Err(bad_sources());
    }
    match image.holders.get(&id) {
        Some(holder) if !holder.is_kept() => return Err(Refusal::NotHeld { node: id, key: key.clone() }),
        Some(holder) if holder.is_settled() => return Ok(CommandResponse::Done),
        Some(_) => {
            // Other nodes may be reading from this node. To rule out cycles, accept only new sources that have a complete copy,
            // since a node with a complete copy reads from no other node.
            if !sources.iter().all(|source| image.holders[source].is_settled()) {
                return Err(bad_sources());
            }
            change_holder(state, key, id, |holder| holder.sources = sources.to_vec());
        }
        None => {
            if !node.is_open() {
                return Err(Refusal::Closed(id));
            }
            if node.facts.check_runs(&image.facts.profile).is_err() {
                return Err(Refusal::ForeignCpu { node: id, key: key.clone() });
            }
            if !sources.iter().all(|source| image.reaches_full_copy(*source)) {
                return Err(bad_sources());
            }
            let data_bytes = image.facts.data_bytes;
            if data_bytes > state.free(id, usage).memory_bytes {
                return Err(Refusal::Full(id));
            }
            let taken = usage.entry(id).or_default();
            taken.memory_bytes = taken.memory_bytes.saturating_add(data_bytes);
            let epoch = state.next_epoch();
            let holder = Holder { epoch, percent: 0, sources: sources.to_vec(), hold: Hold::Kept };
            state.images.change(key, |image| image.holders.insert(id, holder));
        }
    }
    Ok(CommandResponse::Done)
}

pub(super) fn let_go(state: &mut State, key: &ImageKey, id: NodeId) -> CommandResult {
    let image = state.images.get(key).ok_or_else(|| Refusal::UnknownImage(key.clone()))?;
    let holder = image.holders.get(&id).ok_or_else(|| Refusal::NotHeld { node: id, key: key.clone() })?;
    if !holder.is_kept() {
        return Ok(CommandResponse::Done);
    }
    let readers = image.readers_of(id).count();
    if readers > 0 {
        return Err(Refusal::HasReaders { node: id, key: key.clone(), readers });
    }
    if state.jobs.running().any(|(_, job)| job.spec.image == *key && tasks::has_tasks_on(job, id)) {
        return Err(Refusal::Busy(id));
    }
    // Only copies on nodes that are up count as other copies: a node that has missed heartbeats may never come back.
    let is_last = holder.is_settled() && !state.settled_and_up(image).any(|other| other != id);
    if is_last && state.is_needed(key) {
        return Err(Refusal::LastCopy { node: id, key: key.clone() });
    }
    let epoch = state.next_epoch();
    change_holder(state, key, id, |holder| (holder.epoch, holder.hold, holder.sources) = (epoch, Hold::LetGo, Vec::new()));
    Ok(CommandResponse::Done)
}

pub(super) fn progress(state: &mut State, id: NodeId, key: &ImageKey, epoch: Epoch, percent: u8) {
    change_holder(state, key, id, |holder| {
        if holder.epoch == epoch && holder.is_kept() {
            holder.percent = holder.percent.max(percent.min(100));
            if holder.is_settled() {
                holder.sources.clear();
            }
        }
    });
}

pub(super) fn gone(state: &mut State, id: NodeId, key: &ImageKey, epoch: Epoch) {
    if state.images.get(key).and_then(|image| image.holders.get(&id)).is_none_or(|holder| holder.epoch != epoch) {
        return;
    }
    state.images.change(key, |image| image.remove_holder(id));
    // Tasks placed on this node cannot run without the image.
    state.jobs.change_running(|job| job.spec.image == *key, |job| tasks::fail_on(job, id, Reason::PageSourceLost));
}

fn change_holder(state: &mut State, key: &ImageKey, id: NodeId, change: impl FnOnce(&mut Holder)) {
    state.images.change(key, |image| image.holders.get_mut(&id).map(change));
}
