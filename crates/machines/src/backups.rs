//! Saves running machines for a backup, which holds each as a checkpoint.
//!
//! The checkpoint must neither become the target of the machine's next rollback, nor displace one of its own checkpoints. So the
//! machine's history does not get it, and while the backup copies the image, the log lists that under no real machine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::rules::BACKUP_MESSAGE;
use api::wire::{Event, EventKind, History};
use control::catalog::names;
use control::state::Checkpoint;
use membership::forward::lost_others;
use membership::peers::MachineRequest;
use membership::{LocalNode, OperationError};
use node::history;
use node::settings::Record;
use storage::templates::Templates;
use storage::volumes::Volumes;
use types::{MachineId, NodeId, Secret, Tenant};
use uuid::Uuid;

use crate::broadcast::{MovesFrom, broadcast};
use crate::checkpoints::{Checkpoints, encode};
use crate::history::{Histories, HistoryRequest, history_in};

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
    /// The machine at that instant.
    pub record: Record,
    /// The history and the record, as the log has them for a checkpoint.
    pub encoded: Secret,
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
    volumes: Arc<Volumes>,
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

    /// Saves a machine of `node` as the image of a checkpoint. Returns `None` for a temporary machine, such as that of a build.
    ///
    /// # Errors
    /// Fails if the machine does not run there or cannot be saved, or without a quorum.
    pub async fn stage(&self, id: MachineId, node: NodeId, checkpoint: Uuid) -> Result<Option<Staged>, OperationError> {
        let saved = if node == self.local.id() {
            self.stage_here(id, checkpoint).await?
        } else {
            self.histories.send_history_request(node, &HistoryRequest::StageForBackup(id, checkpoint)).await?
        };
        let Some(mut record) = saved else { return Ok(None) };

        let message = Some(BACKUP_MESSAGE.to_owned());
        let event = Event { id: checkpoint, message, ..history::event(EventKind::Checkpoint, id, None) };
        let history = history::with_event(&history_in(&record), event);
        record.history = None;
        Ok(Some(Staged { encoded: encode(&history, Some(&record), false), record }))
    }

    /// Like [`Self::stage`], for a machine of this node. The record has its history.
    pub(crate) async fn stage_here(&self, id: MachineId, checkpoint: Uuid) -> Result<Option<Record>, OperationError> {
        let _guard = self.histories.locator().lock_here(id).await?;
        let machine = self.local.machine(id)?;
        if !machine.purpose.is_user() {
            return Ok(None);
        }
        self.local.until_settled(machine.image).await?;

        let mut record = machine.record();
        let name = names::checkpoint(&record.tenant, checkpoint);
        let named = name.clone();
        let saving = self.templates.make_image(&name, move |service| {
            let history = service.machines().history_of(&machine);
            service.admit_snapshot(id)?;
            Ok((history, service.snapshot(id, &named)?.image.facts.volumes))
        });
        let (history, mounts) = saving.await?;
        self.volumes.local_volumes()?.record_checkpoint(&mut record, &mounts).await?;

        // An image without a record would expire before a slow destination has it.
        let owner = Some(MachineId::from_uuid(checkpoint));
        self.checkpoints.add_checkpoint(checkpoint, name.tenant, owner, NO_HISTORY.to_owned().into()).await?;
        record.history = Some(history);
        Ok(Some(record))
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
