//! State transitions for the copies and the expiry of stored objects.

use std::sync::Arc;

use types::NodeId;

use super::CommandResult;
use crate::catalog::names;
use crate::command::{CatalogStep, CommandResponse, Refusal};
use crate::state::{State, Version};

pub(super) fn step(state: &mut State, node: NodeId, step: &CatalogStep) -> CommandResult {
    state.nodes.get(&node).ok_or(Refusal::UnknownNode(node))?;
    match step {
        CatalogStep::DropPaused(machine, image) => {
            let paused = state.paused.get(machine).filter(|paused| paused.image == *image);
            let paused = paused.ok_or(Refusal::NotPaused(*machine))?;
            if let Some(node) = state.taker(paused) {
                return Err(Refusal::Taken { machine: *machine, node });
            }
            let others: Vec<NodeId> = state.copies_of(paused).into_iter().filter(|other| *other != node).collect();
            if !others.iter().any(|other| state.nodes.contains_key(other)) {
                return Err(Refusal::LastCopy { node, key: image.clone() });
            }
            Arc::make_mut(state.paused.get_mut(machine).expect("looked up above")).copies = others;
        }
        CatalogStep::DropVersion(key) => {
            let version = state.volumes.versions.get_mut(key).ok_or(Refusal::VolumeChanged)?;
            if version.copies.iter().all(|other| *other == node) {
                return Err(Refusal::LastCopy { node, key: key.clone() });
            }
            version.copies.remove(&node);
        }
        CatalogStep::CopiedOutputs(group, tasks) => {
            // The job may have been removed during the copy.
            if state.jobs.contains_key(&group.job) {
                if state.output_count(group) != *tasks {
                    return Err(Refusal::JobRuns(group.job));
                }
                state.output_copies.entry(*group).or_default().insert(node);
            }
        }
        CatalogStep::AddVersion(key, data_bytes) => {
            let new = || Version { data_bytes: *data_bytes, ..Version::default() };
            let version = state.volumes.versions.entry(key.clone()).or_insert_with(new);
            version.copies.insert(node);
            version.users.insert(node);
        }
        CatalogStep::AddJob(id, job) => return super::jobs::add_finished(state, *id, job),
        CatalogStep::AddStoppedOutputs(id, output, tasks) => super::jobs::add_stopped_outputs(state, *id, *output, tasks),
        CatalogStep::ExpireCheckpoint(tenant, id) => {
            if !state.histories.checkpoints.contains_key(id) {
                state.templates.remove(&(tenant.clone(), names::checkpoint(tenant, *id).name));
            }
        }
    }
    Ok(CommandResponse::Done)
}
