//! The invariants of the state. Checked after each entry in debug builds.

use thiserror::Error;
use types::NodeId;

use crate::apply::REMEMBERED;
use crate::state::table::Indexes;
use crate::state::{ImageKey, JobId, Life, State, Table, Task};

/// An invariant that is violated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum Invalid {
    #[error("node {node} is allocated beyond its capacity")]
    Overfull { node: NodeId },
    #[error("node {node} is still a member after being revoked or removed")]
    Revoked { node: NodeId },
    #[error("node {node} holds image {key} but is lost or unknown")]
    HolderGone { node: NodeId, key: ImageKey },
    #[error("node {node} has an invalid entry for image {key}: {percent} % fetched, yet reading from {sources} nodes")]
    Sources { node: NodeId, key: ImageKey, percent: u8, sources: usize },
    #[error("node {node} reads image {key} from {source_node}, which has released it")]
    SourceGone { node: NodeId, key: ImageKey, source_node: NodeId },
    #[error("the sources of node {node} for image {key} form a cycle")]
    Circle { node: NodeId, key: ImageKey },
    #[error("an assignment of image {key} has an epoch that was never allocated")]
    Epoch { key: ImageKey },
    #[error("the lease of node {node} has expired, or has an epoch that was never allocated")]
    Lease { node: NodeId },
    #[error("the `stranded` or `unneeded` time of image {key} contradicts its complete copies or its templates and jobs")]
    Since { key: ImageKey },
    #[error("image {key} is still registered, although no node holds it and no template or job refers to it")]
    Orphaned { key: ImageKey },
    #[error("a template refers to unknown image {key}")]
    Dangling { key: ImageKey },
    #[error("the task ranges of job {job} are malformed")]
    Tasks { job: JobId },
    #[error("job {job} has a task on node {node}, which is gone or does not have the job's image")]
    TaskNowhere { job: JobId, node: NodeId },
    #[error("job {job} is marked as finished but has unfinished tasks, or is not marked although all have finished")]
    End { job: JobId },
    #[error("an index contradicts its table")]
    Indexes,
    #[error("a cached response has outlived its retention period")]
    Keys,
    #[error("node {node} was replaced without being revoked, or was replaced by itself")]
    Replaced { node: NodeId },
}

/// Checks all invariants.
///
/// # Errors
/// The first violated invariant.
pub fn validate(state: &State) -> Result<(), Invalid> {
    let (claims, needed) = (state.claims(), state.needed());
    for (id, node) in &state.nodes {
        if node.lease.is_some_and(|lease| lease.epoch > state.epoch || lease.until <= state.time) {
            return Err(Invalid::Lease { node: *id });
        }
        if state.revoked.contains(id) || state.removed.contains_key(id) {
            return Err(Invalid::Revoked { node: *id });
        }
        if !claims.get(id).copied().unwrap_or_default().fits(node.facts.capacity) && node.life != Life::Lost {
            return Err(Invalid::Overfull { node: *id });
        }
    }
    let is_there = |node: &NodeId| state.nodes.get(node).is_some_and(|node| node.life != Life::Lost);
    for (key, image) in &state.images {
        if image.holders.is_empty() && !needed.contains(key) {
            return Err(Invalid::Orphaned { key: key.clone() });
        }
        let is_right =
            image.stranded.is_some() == image.settled().next().is_none() && image.unneeded.is_some() != needed.contains(key);
        if !is_right {
            return Err(Invalid::Since { key: key.clone() });
        }
        for (id, holder) in &image.holders {
            if !is_there(id) {
                return Err(Invalid::HolderGone { node: *id, key: key.clone() });
            }
            let sources = holder.sources.len();
            if sources > 0 && (holder.is_settled() || !holder.is_kept()) || holder.percent > 100 {
                return Err(Invalid::Sources { node: *id, key: key.clone(), percent: holder.percent, sources });
            }
            if holder.epoch > state.epoch {
                return Err(Invalid::Epoch { key: key.clone() });
            }
            let keeps = |source: &&NodeId| image.holders.get(source).is_some_and(|source| source.is_kept());
            if let Some(source) = holder.sources.iter().find(|source| !keeps(source)) {
                return Err(Invalid::SourceGone { node: *id, key: key.clone(), source_node: *source });
            }
            // The chain of primary sources must end, either at a complete copy or at a node that has lost its sources.
            let mut at = *id;
            for step in 0..=image.holders.len() {
                let Some(next) = image.holders.get(&at).and_then(|holder| holder.sources.first()) else { break };
                if step == image.holders.len() {
                    return Err(Invalid::Circle { node: *id, key: key.clone() });
                }
                at = *next;
            }
        }
    }
    for ((tenant, _), digest) in &state.templates {
        let key = ImageKey { tenant: tenant.clone(), digest: *digest };
        if !state.images.contains_key(&key) {
            return Err(Invalid::Dangling { key });
        }
    }
    for (id, job) in &state.jobs {
        if !job.tasks.is_well_formed() || job.tasks.count() != job.spec.count {
            return Err(Invalid::Tasks { job: *id });
        }
        if job.ended.is_some() != job.tasks.are_done() {
            return Err(Invalid::End { job: *id });
        }
        for (_, task) in job.tasks.iter() {
            if let Task::Placed { node, epoch, .. } = task {
                let has_image = state.images.get(&job.spec.image).is_some_and(|image| image.holders.contains_key(&node));
                if !is_there(&node) || !has_image || epoch > state.epoch {
                    return Err(Invalid::TaskNowhere { job: *id, node });
                }
            }
        }
    }
    if let Some((node, _)) = state.replaced.iter().find(|(old, new)| !state.revoked.contains(old) || new.by == **old) {
        return Err(Invalid::Replaced { node: *node });
    }
    if state.keys.values().any(|remembered| state.time - remembered.at >= REMEMBERED) {
        return Err(Invalid::Keys);
    }
    let are_right = is_indexed(&state.images) && is_indexed(&state.templates) && is_indexed(&state.jobs);
    if are_right && state.keys.indexes.by_time.len() == state.keys.len() { Ok(()) } else { Err(Invalid::Indexes) }
}

/// Returns whether a table has the indexes that it would get from a snapshot.
fn is_indexed<K: Ord + Clone, V: Clone, I: Indexes<K, V> + PartialEq>(table: &Table<K, V, I>) -> bool {
    table.iter().map(|(key, value)| (key.clone(), value.clone())).collect::<Table<K, V, I>>().indexes == table.indexes
}
