//! The invariants of the state. Checked after each entry in debug builds.

use types::NodeId;

use crate::apply::REMEMBERED;
use crate::state::table::Indexes;
use crate::state::{ImageKey, Life, Place, State, Table, Task};

/// Number of owned machines that are checked, so that debug builds can run thousands.
const MACHINES_MAX: usize = 256;

/// Checks all invariants.
///
/// # Errors
/// The first violated invariant.
pub fn validate(state: &State) -> Result<(), String> {
    let (claims, needed) = (state.claims(), state.needed());
    for (id, node) in &state.nodes {
        if node.lease.is_some_and(|lease| lease.epoch > state.epoch || lease.until <= state.time) {
            return Err(format!("the lease of node {id} has expired, or has an epoch that was never allocated"));
        }
        if state.revoked.contains(id) || state.removed.contains_key(id) {
            return Err(format!("node {id} is still a member after being revoked or removed"));
        }
        if !claims.get(id).copied().unwrap_or_default().fits(node.facts.capacity) && node.life != Life::Lost {
            return Err(format!("node {id} is allocated beyond its capacity"));
        }
    }
    let is_there = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.life != Life::Lost);
    for (key, image) in &state.images {
        if image.holders.is_empty() && !needed.contains(key) {
            return Err(format!(
                "image {key} is still registered, although no node holds it and no template or job refers to it"
            ));
        }
        let is_right =
            image.stranded.is_some() == image.settled().next().is_none() && image.unneeded.is_some() != needed.contains(key);
        if !is_right {
            return Err(format!(
                "the `stranded` or `unneeded` time of image {key} contradicts its complete copies or its templates and jobs"
            ));
        }
        for (id, holder) in &image.holders {
            if !is_there(id) {
                return Err(format!("node {id} holds image {key} but is lost or unknown"));
            }
            let sources = holder.sources.len();
            if sources > 0 && (holder.is_settled() || !holder.is_kept()) || holder.percent > 100 {
                return Err(format!(
                    "node {id} has an invalid entry for image {key}: {} % fetched, yet reading from {sources} nodes",
                    holder.percent
                ));
            }
            if holder.epoch > state.epoch {
                return Err(format!("an assignment of image {key} has an epoch that was never allocated"));
            }
            let keeps = |source: &&NodeId| image.holders.get(source).is_some_and(|source| source.is_kept());
            if let Some(source) = holder.sources.iter().find(|source| !keeps(source)) {
                return Err(format!("node {id} reads image {key} from {source}, which has released it"));
            }
            // The chain of primary sources must end, either at a complete copy or at a node that has lost its sources.
            let mut at = *id;
            for step in 0..=image.holders.len() {
                let Some(next) = image.holders.get(&at).and_then(|holder| holder.sources.first()) else { break };
                if step == image.holders.len() {
                    return Err(format!("the sources of node {id} for image {key} form a cycle"));
                }
                at = *next;
            }
        }
    }
    for ((tenant, _), digest) in &state.templates {
        let key = ImageKey { tenant: tenant.clone(), digest: *digest };
        if !state.images.contains_key(&key) {
            return Err(format!("a template refers to unknown image {key}"));
        }
    }
    for (id, job) in &state.jobs {
        if !job.tasks.is_well_formed() || job.tasks.count() != job.spec.count {
            return Err(format!("the task ranges of job {id} are malformed"));
        }
        if job.ended.is_some() != job.tasks.are_done() {
            return Err(format!(
                "job {id} is marked as finished but has unfinished tasks, or is not marked although all have finished"
            ));
        }
        for (_, task) in job.tasks.iter() {
            if let Task::Placed { node, epoch, .. } = task {
                let has_image = state.images.get(&job.spec.image).is_some_and(|image| image.holders.contains_key(&node));
                if !is_there(&node) || !has_image || epoch > state.epoch {
                    return Err(format!("job {id} has a task on node {node}, which is gone or does not have the job's image"));
                }
            }
        }
    }
    if let Some((node, _)) = state.replaced.iter().find(|(old, new)| !state.revoked.contains(old) || new.by == **old) {
        return Err(format!("node {node} was replaced without being revoked, or was replaced by itself"));
    }
    if state.keys.values().any(|remembered| state.time - remembered.at >= REMEMBERED) {
        return Err("a cached response has outlived its retention period".to_owned());
    }
    validate_owners(state)?;
    let are_right = (state.owned.len() > MACHINES_MAX || is_indexed(&state.owned))
        && is_indexed(&state.images)
        && is_indexed(&state.templates)
        && is_indexed(&state.jobs);
    if are_right && state.keys.indexes.by_time.len() == state.keys.len() {
        Ok(())
    } else {
        Err("an index contradicts its table".to_owned())
    }
}

fn validate_owners(state: &State) -> Result<(), String> {
    for (id, machine) in state.owned.iter().take(MACHINES_MAX) {
        if (machine.place == Place::Paused) != state.paused.contains_key(id) {
            return Err(format!("the owned and the paused machines disagree about machine {id}"));
        }
        if machine.place.owner().is_some_and(|owner| !state.nodes.contains_key(&owner)) && !state.is_orphaned(*id) {
            return Err(format!("machine {id} belongs to a node that is no member"));
        }

        let live_name = machine.name.as_ref().filter(|_| machine.place.end().is_none());
        if live_name.is_some_and(|name| state.owned.named(&machine.tenant, name) != Some(*id)) {
            return Err(format!("machine {id} shares its name with another"));
        }
    }

    for id in state.protections.keys().take(MACHINES_MAX) {
        if state.owned.get(id).is_none_or(|machine| machine.place.end().is_some()) {
            return Err(format!("machine {id} has a standby, but has ended or is not listed"));
        }
    }
    Ok(())
}

/// Returns whether a table has the indexes that it would get from a snapshot.
fn is_indexed<K: Ord + Clone, V: Clone, I: Indexes<K, V> + PartialEq>(table: &Table<K, V, I>) -> bool {
    table.iter().map(|(key, value)| (key.clone(), value.clone())).collect::<Table<K, V, I>>().indexes == table.indexes
}
