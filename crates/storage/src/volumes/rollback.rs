//! Returns a machine's writable volumes to one of its checkpoints (decision 110).
//!
//! ```text
//!  checkpoint   freeze ─▶ log: Keep ─▶ log: Checkpoint
//!  rollback     lock ─▶ check the log ─▶ fork, with the volume as `cow` ─▶ kill the old state ─▶ commit the child's content
//! ```
//!
//! The last step is a flush like any other. Until then the volume is unchanged, so a rollback that fails leaves it as it was.

use std::sync::{Arc, Weak};

use api::ErrorCode;
use api::wire::VolumeMount;
use control::catalog::names;
use control::state::{self, VolumeStep};
use membership::OperationError;
use node::settings::Record;
use node::volumes::{Content, VolumeStore};
use node::{MachineGuard, NodeError};
use types::volume::Mount;
use types::{Digest, FullName, MachineId};

use super::handover::written;
use super::local::LocalVolumes;

/// A locked volume that may return to a checkpoint.
pub struct Revert {
    name: FullName,
    path: String,
    /// The file of the machine's writer.
    file: FullName,
    /// The volume's content at the checkpoint.
    content: Arc<Content>,
    /// The machine's writer before the rollback. The lock does not end for as long as this lives.
    _lock: Option<Arc<dyn VolumeStore>>,
}

impl Revert {
    /// Returns the name of the volume.
    #[must_use]
    pub fn name(&self) -> &FullName {
        &self.name
    }
}

impl LocalVolumes {
    /// Lets the volumes that a machine writes to return to a checkpoint whose image has these mounts. Adds their versions to the
    /// checkpoint's record.
    pub async fn record_checkpoint(&self, record: &mut Record, mounts: &[Mount]) -> Result<(), OperationError> {
        for (name, own) in written(&record.terms)? {
            let Some(&Mount { digest, .. }) = mounts.iter().find(|mount| mount.path == own.path) else { continue };
            self.record_frozen(&name.tenant, &[digest]).await?;
            self.propose(&name.tenant, VolumeStep::Checkpoint { name: name.name.clone(), machine: record.id, digest }).await?;
            record.written_versions.insert(own.name.clone(), digest);
        }
        Ok(())
    }

    /// Locks the volumes that a machine wrote to at one of its checkpoints, and copies their versions of that time.
    ///
    /// # Errors
    /// Fails if another machine has one of them, or may have changed it since.
    pub async fn prepare_reverts(&self, checkpoint: &Record) -> Result<Vec<Revert>, OperationError> {
        let mut reverts = Vec::new();
        for (name, mount) in written(&checkpoint.terms)? {
            if let Some(digest) = checkpoint.written_versions.get(&mount.name) {
                reverts.push(self.prepare_revert(name, mount, checkpoint.id, *digest).await?);
            }
        }
        Ok(reverts)
    }

    async fn prepare_revert(
        &self,
        name: FullName,
        mount: &VolumeMount,
        machine: MachineId,
        digest: Digest,
    ) -> Result<Revert, OperationError> {
        let id = self.member.read().await?.volumes.get(&name).map(|volume| volume.id);
        let id = id.ok_or_else(|| refusal(&name, machine, "has been removed"))?;
        let file = names::volume_writer(&name.tenant, id, machine);
        let own = self.writers.lock().get(&file).and_then(Weak::upgrade);
        let lock = match own {
            Some(writer) => Some(writer as Arc<dyn VolumeStore>),
            None => self.open_latest(&name, mount, machine, super::Writes::Flushed).await?.store,
        };

        // This follows the lock, so that no other machine can write after the check.
        let state = self.member.read().await?;
        let writer = Some(state::Writer { node: self.member.node(), machine });
        let is_locked = state.volumes.get(&name).is_some_and(|volume| volume.id == id && volume.writer == writer);
        if !is_locked || !state.volumes.may_revert(&name, machine, digest) {
            return Err(refusal(&name, machine, "may have the writes of another machine"));
        }
        drop(state);

        let content = self.open_copy(&name, digest).await?;
        Ok(Revert { name, path: mount.path.clone(), file, content, _lock: lock })
    }

    /// Gives a volume the content that it has in a machine that has just been rolled back, and lets the machine write to it.
    ///
    /// # Errors
    /// Fails if the store cannot be written. The volume is then unchanged, and the machine has it as `cow`.
    pub async fn revert(&self, guard: &MachineGuard, revert: Revert) -> Result<(), OperationError> {
        let old = self.writers.lock().get(&revert.file).and_then(Weak::upgrade);
        let volume = self.add_writer(&revert.name, &revert.path, revert.file.clone(), &revert.content);

        let guard = guard.clone();
        let promoting = self.host.work(move |service| {
            // The worker that was killed may still be flushing to the same file.
            if let Some(old) = old {
                old.close();
            }
            service.machines().promote_volume(&guard, &volume)
        });
        promoting.await.map_err(|error: NodeError| {
            let message = format!("the machine was rolled back, but has volume {} only as cow: {error}", revert.name);
            OperationError::new(
                error.code(),
                message,
                "check that the node's store has room (farfork store), and roll back again",
            )
        })
    }
}

fn refusal(name: &FullName, machine: MachineId, why: &str) -> OperationError {
    let message = format!("cannot roll back machine {machine}: since the checkpoint, volume {name} {why}");
    let remedy = "fork the checkpoint instead, which gets a private copy of the volume: farfork fork CHECKPOINT";
    OperationError::new(ErrorCode::Refused, message, remedy)
}
