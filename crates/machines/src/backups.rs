//! Saves running machines for a backup, which holds each as a checkpoint.
//!
//! The checkpoint must neither become the target of the machine's next rollback, nor displace one of its own checkpoints. So the
//! machine's history does not get it, and while the backup copies the image, the log lists that under no real machine.
//!
//! The machines of a group are saved at one instant, as for a snapshot of the group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::rules::BACKUP_MESSAGE;
use api::wire::{Event, EventKind, History};
use control::catalog::names;
use control::state::Checkpoint;
use membership::background::run_to_completion;
use membership::forward::lost_others;
use membership::peers::{MachineRequest, Message};
use membership::{LocalNode, OperationError};
use node::history;
use node::settings::Record;
use serde::{Deserialize, Serialize};
use storage::templates::Templates;
use types::{MachineId, NodeId, Secret, Tenant};
use uuid::Uuid;

use crate::broadcast::{MovesFrom, broadcast};
use crate::checkpoints::{Checkpoints, Stored, encode};
use crate::history::{Histories, history_in};

/// Timeout for another node to list its machines.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// The history of a staged checkpoint in the log. It does not decode, so no command finds the checkpoint.
const NO_HISTORY: &str = "null";

/// The machines that run in the cluster.
#[derive(Default)]
pub struct Running {
    /// Each machine, with its node.
    pub machines: BTreeMap<MachineId, (Record, NodeId)>,
    /// The nodes that may have further machines, but have not responded.
    pub silent: Vec<(NodeId, OperationError)>,
}

/// A machine whose image is in the cluster, as that of a checkpoint, until it is [unstaged](MachineBackups::unstage).
pub struct Staged {
    /// The ID of that checkpoint.
    pub checkpoint: Uuid,
    /// The machine at that instant.
    pub record: Record,
    /// The history and the record, as the log has them for a checkpoint.
    pub encoded: Secret,
}

/// Asks a node to save some of its machines at one instant. The response has their records, with their histories.
#[derive(Debug, Serialize, Deserialize)]
pub struct StageRequest {
    /// Each machine with the ID of its checkpoint, in the order of the machines' IDs.
    checkpoints: Vec<(MachineId, Uuid)>,
}

impl Message for StageRequest {
    const PATH: &'static str = "/v1/between/backups";
    type Response = Vec<Record>;
}

/// Divides machines into those that private networks connect, directly or through one another. Returns each group with its node.
#[must_use]
pub fn groups_of(machines: BTreeMap<MachineId, (Record, NodeId)>) -> Vec<(NodeId, Vec<Record>)> {
    let mut groups: Vec<(NodeId, Vec<Record>)> = Vec::new();
    for (record, node) in machines.into_values() {
        let is_connected = |(home, members): &mut (NodeId, Vec<Record>)| {
            *home == node && members.iter().any(|member| share_network(&record, member))
        };
        let mut members: Vec<Record> = groups.extract_if(.., is_connected).flat_map(|(_, members)| members).collect();

        members.push(record);
        groups.push((node, members));
    }
    groups
}

fn share_network(one: &Record, other: &Record) -> bool {
    let has_joined = |name: &str| other.terms.networks.iter().any(|join| join.name == name);
    one.terms.networks.iter().any(|join| has_joined(&join.name)) && one.tenant == other.tenant
}

/// Returns whether a checkpoint in the log only keeps an image for a backup in progress. It expires if that was interrupted.
#[must_use]
pub fn is_staged(id: Uuid, checkpoint: &Checkpoint) -> bool {
    checkpoint.machine == Some(MachineId::from_uuid(id))
}

/// Returns whether the encoded history of a checkpoint is that of a machine that was running at a backup.
#[must_use]
pub fn is_from_backup(encoded: &Secret) -> bool {
    let history = serde_json::from_str::<History>(encoded.expose());
    history.is_ok_and(|history| history.events.last().is_some_and(|event| event.message.as_deref() == Some(BACKUP_MESSAGE)))
}

/// Lists and saves running machines for backups.
#[derive(derive_new::new)]
pub struct MachineBackups {
    local: Arc<LocalNode>,
    templates: Arc<Templates>,
    histories: Arc<Histories>,
    checkpoints: Arc<Checkpoints>,
}

impl MachineBackups {
    /// Lists the machines of all nodes, except tasks.
    ///
    /// # Errors
    /// Fails outside a cluster.
    pub async fn list_running(&self) -> Result<Running, OperationError> {
        let member = self.local.member()?;
        let mut running = Running::default();
        for (node, listed) in broadcast(member, MovesFrom::Leader, |node| self.list_on(node)).await {
            match listed {
                Ok(records) => running.machines.extend(records.into_iter().map(|record| (record.id, (record, node)))),
                Err(_) if member.has_stopped_empty(node) => {}
                Err(error) => running.silent.push((node, error)),
            }
        }

        for node in lost_others(member) {
            let error = OperationError::new(ErrorCode::Unreachable, "it is lost", "start that node again, or remove it");
            running.silent.push((node, error));
        }
        Ok(running)
    }

    async fn list_on(&self, node: NodeId) -> Result<Vec<Record>, OperationError> {
        let locator = self.histories.locator();
        if node == self.local.id() {
            return Ok(locator.find_here(None)?.into_iter().map(|found| found.record).collect());
        }
        locator.request_other(node, MachineRequest::List(None), LIST_TIMEOUT).await
    }

    /// Saves machines of `node` at one instant, each as the image of its checkpoint. Leaves out temporary machines, such as those
    /// of builds.
    ///
    /// # Errors
    /// Fails if a machine does not run there or cannot be saved, or without a quorum. Others may then have been staged.
    pub async fn stage(&self, node: NodeId, checkpoints: &BTreeMap<MachineId, Uuid>) -> Result<Vec<Staged>, OperationError> {
        let request = StageRequest { checkpoints: checkpoints.iter().map(|(id, checkpoint)| (*id, *checkpoint)).collect() };
        let records = if node == self.local.id() {
            self.stage_here(request).await?
        } else {
            self.local.member()?.call_while_up(node, &request).await?
        };

        let mut staged = Vec::new();
        for mut record in records {
            let checkpoint = checkpoints[&record.id];
            let message = Some(BACKUP_MESSAGE.to_owned());
            let event = Event { id: checkpoint, message, ..history::event(EventKind::Checkpoint, record.id, None) };
            let history = history::with_event(&history_in(&record), event);

            record.history = None;
            staged.push(Staged { checkpoint, encoded: encode(&history, Some(&record), false), record });
        }
        Ok(staged)
    }

    /// Saves machines of this node for the backup of another.
    ///
    /// # Errors
    /// As [`Self::stage`].
    pub async fn stage_for_member(self: &Arc<Self>, request: StageRequest) -> Result<Vec<Record>, OperationError> {
        let this = Arc::clone(self);
        run_to_completion(async move { this.stage_here(request).await }).await
    }

    async fn stage_here(&self, request: StageRequest) -> Result<Vec<Record>, OperationError> {
        let mut guards = Vec::new();
        let mut ids = Vec::new();
        for (id, checkpoint) in request.checkpoints {
            let guard = self.histories.locator().lock_here(id).await?;
            let machine = self.local.machine(id)?;
            if machine.purpose.is_user() {
                // The restored checkpoint must not start a second copy.
                self.histories.locator().owners.own(&guard).await?;
                self.local.until_settled(machine.image).await?;
                guards.push(guard);
                ids.push(checkpoint);
            }
        }

        // Each entry makes room for one checkpoint, so they must not be concurrent.
        let mut records = Vec::new();
        for (stored, id) in self.checkpoints.store(&guards, &ids).await?.into_iter().zip(ids) {
            records.push(self.keep(stored, id).await?);
        }
        Ok(records)
    }

    /// Records an image, which would otherwise expire before a slow destination has it. Returns its machine's record.
    async fn keep(&self, stored: Stored, checkpoint: Uuid) -> Result<Record, OperationError> {
        let owner = MachineId::from_uuid(checkpoint);
        self.checkpoints.publish(stored.file, checkpoint, &stored.record.tenant, owner, NO_HISTORY.to_owned().into()).await?;
        Ok(stored.record)
    }

    /// Makes room for a restored checkpoint, without removing one that is kept.
    ///
    /// # Errors
    /// Fails if only kept checkpoints could make room, or without a quorum.
    pub async fn make_room(&self, id: Uuid, tenant: &Tenant, machine: Option<MachineId>) -> Result<(), OperationError> {
        self.checkpoints.make_room(id, tenant, machine).await
    }

    /// Removes what [`Self::stage`] has left in the cluster. After a failure, that expires.
    pub async fn unstage(&self, tenant: &Tenant, checkpoint: Uuid) {
        let name = names::checkpoint(tenant, checkpoint);
        if let Err(error) = self.templates.remove_if_present(&self.local.caller(), &name).await {
            tracing::warn!(%name, %error, "cannot remove the image that a backup has made of a running machine");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn machines_that_networks_connect_are_saved_together() {
        let node = NodeId::from_uuid(Uuid::nil());
        let table: [(&str, &[&str]); 6] = [
            ("default", &["front"]),
            ("default", &["back"]),
            ("default", &[]),
            ("other", &["front"]),
            ("default", &["front", "back"]),
            ("default", &[]),
        ];

        let mut machines = BTreeMap::new();
        for (number, (tenant, networks)) in (0_u128..).zip(table) {
            let id = MachineId::from_uuid(Uuid::from_u128(number));
            let joins = Vec::from_iter(networks.iter().map(|name| json!({ "name": name })));
            let record = json!({
                "id": id, "tenant": tenant, "terms": {"networks": joins}, "secret": "token", "created_unix_ms": 1,
                "memory_bytes": 1, "vcpus": 1, "is_connected": false,
            });
            machines.insert(id, (serde_json::from_value::<Record>(record).unwrap(), node));
        }

        let mut numbers = Vec::new();
        for (_, members) in groups_of(machines) {
            numbers.push(Vec::from_iter(members.iter().map(|record| record.id.as_uuid().as_u128())));
        }
        assert_eq!(numbers, [vec![2], vec![3], vec![0, 1, 4], vec![5]]);
    }
}
