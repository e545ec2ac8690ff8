//! Helpers for all operations on paused machines: per-machine locks, and committing pause steps to the Raft log.

use crate::member::peers::TRANSFER_TIMEOUT;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use control::State;
use control::catalog::names;
use control::command::{Command, Refusal};
use control::state::{ImageKey, PauseStep, Paused};
use node::service::Transition;
use node::settings::Record;
use node::{NodeError, Service};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use types::{Digest, MachineId};
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use consensus::ConsensusError;

/// How long to keep retrying to commit a pause or resume step to the Raft log.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
const SETTLED_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of machines that a node pauses concurrently. Other machines that are due to be paused keep running until their turn.
const PAUSE_CONCURRENCY: usize = 4;

/// Name of the on-disk record with the [`Preserved`] machines.
pub(super) const PRESERVED: &str = "paused-at-shutdown";

/// Machines that a shutdown has paused, with the digests of their images. After another pause, a machine has another digest.
pub(super) type Preserved = BTreeMap<MachineId, Digest>;

/// This node's bookkeeping for paused machines.
pub(super) struct Pauses {
    locks: Mutex<HashMap<MachineId, Weak<tokio::sync::Mutex<()>>>>,
    resuming: Mutex<Vec<Weak<Record>>>,
    pub(super) slots: Semaphore,
}

impl Default for Pauses {
    fn default() -> Self {
        Self { locks: Mutex::default(), resuming: Mutex::default(), slots: Semaphore::new(PAUSE_CONCURRENCY) }
    }
}

impl Pauses {
    /// Lists a machine as being resumed by this node, until the result is dropped.
    pub(super) fn list_as_resuming(&self, record: Record) -> Arc<Record> {
        let record = Arc::new(record);
        let mut resuming = self.resuming.lock();
        resuming.retain(|other| other.strong_count() > 0);
        resuming.push(Arc::downgrade(&record));
        record
    }

    /// Returns the machines that this node is resuming. The registry has them only once they are loaded.
    pub(super) fn resuming(&self) -> Vec<Record> {
        self.resuming.lock().iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect()
    }
}

impl Operations {
    /// Cancels an operation that may have stopped its machine, and returns its error.
    pub(super) async fn cancel_with<T>(&self, transition: Transition, error: OperationError) -> Result<T, OperationError> {
        self.run_unlimited(move |_| transition.cancel()).await?;
        Err(error)
    }

    /// Releases this node's claim on a paused machine that it meant to resume but does not run. If that fails,
    /// [`Self::release_abandoned`] retries.
    pub(super) async fn release(&self, id: MachineId, image: &ImageKey) {
        if let Err(error) = self.commit_step(id, image, PauseStep::GiveBack).await {
            tracing::warn!(
                machine = %id,
                %error,
                "cannot release a paused machine, which cannot be resumed until then; will retry"
            );
        }
    }

    /// Releases the claims that a failed pause or resume has left on this node, until the runtime shuts down.
    pub(super) async fn release_abandoned(self) {
        let Ok(member) = self.member() else { return };
        let own = |state: &State| -> Vec<(MachineId, ImageKey)> {
            let taken = state.paused.iter().filter(|(_, paused)| state.taker(paused) == Some(member.node()));
            taken.map(|(id, paused)| (*id, paused.image.clone())).collect()
        };
        loop {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            let taken = own(&member.consensus.stale());
            for claim in taken {
                let _guard = self.lock_machine(claim.0).await;
                if member.read().await.is_ok_and(|state| own(&state).contains(&claim)) {
                    self.release(claim.0, &claim.1).await;
                }
            }
        }
    }

    /// Runs `work` on the engine, bypassing the limit on queued calls. Fails only if the node is stopping.
    pub(super) async fn run_unlimited<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Service) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        self.host().work(move |service| Ok(work(service))).await
    }

    /// Waits until the whole image has arrived on this node (is settled), which is required for saving it. If the transfer
    /// fails, the later attempt to save the image reports the cause.
    pub(super) async fn until_settled(&self, image: types::ImageId) -> Result<(), NodeError> {
        let began = Instant::now();
        loop {
            let here = self.host().run_read_only(move |service| Ok(service.images().residency(image))).await?;
            if here.is_none_or(|here| here.is_settled || here.failed.is_some()) || began.elapsed() > TRANSFER_TIMEOUT {
                return Ok(());
            }
            tokio::time::sleep(SETTLED_POLL_INTERVAL).await;
        }
    }

    pub(super) async fn load(&self, id: MachineId, image: &ImageKey) -> Result<types::ImageId, NodeError> {
        let file = names::paused(id, image);
        self.host().run_mutating(move |service| Ok(service.images().load(&file)?.image.facts.id)).await
    }

    pub(super) async fn unload(&self, image: &ImageKey) {
        let image = image.clone();
        self.run_unlimited(move |service| service.unload(&image)).await.unwrap_or_default();
    }

    /// Commits a pause or resume step to the Raft log, retrying across leader elections. The step may have been committed even
    /// if this returns an error.
    pub(super) async fn commit_step(&self, machine: MachineId, image: &ImageKey, step: PauseStep) -> Result<(), ClusterError> {
        let timed_out =
            ClusterError::NoAnswer { node: self.member()?.node(), detail: "timed out waiting for a quorum".to_owned() };
        tokio::time::timeout(COMMIT_TIMEOUT * 2, self.commit_step_definitely(machine, image, step))
            .await
            .map_err(|_| timed_out)?
    }

    /// Like [`Self::commit_step`], but an error guarantees that the step was not committed. Once an attempt may have reached
    /// the log, it is retried until there is a response.
    pub(super) async fn commit_step_definitely(
        &self,
        machine: MachineId,
        image: &ImageKey,
        step: PauseStep,
    ) -> Result<(), ClusterError> {
        let (member, began, once) = (self.member()?, Instant::now(), Uuid::now_v7());
        let command = Command::Pause { machine, image: image.clone(), node: member.node(), step };
        let mut is_unknown = false;
        loop {
            let answer = member.propose(Some(once), command.clone()).await;
            let Err(ClusterError::Consensus(error)) = &answer else { return answer.map(drop) };
            is_unknown |= matches!(error, ConsensusError::Unknown { .. });
            if !is_unknown && began.elapsed() > COMMIT_TIMEOUT {
                return answer.map(drop);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Locks a machine against other operations on this node. A [`Transition`] must end before its lock is released.
    pub(super) async fn lock_machine(&self, id: MachineId) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.shared.pauses.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(id, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

/// Changes the record in one transaction. After a failure, machines stay paused until a user resumes them.
pub(super) async fn update_preserved(member: &Membership, change: impl FnOnce(&mut Preserved) + Send + 'static) {
    let writing = member.disk.run(move |disk| {
        disk.write(|writing| {
            let mut preserved = writing.record(PRESERVED)?.unwrap_or_default();
            change(&mut preserved);
            writing.put_record(PRESERVED, &preserved)
        })
    });
    if let Err(error) = writing.await {
        tracing::warn!(%error, "cannot record the machines that are paused for a shutdown");
    }
}

pub(super) fn entry(state: &State, id: MachineId) -> Result<Arc<Paused>, ClusterError> {
    Ok(Arc::clone(state.paused.get(&id).ok_or(Refusal::NotPaused(id))?))
}

pub(super) fn record_of(paused: &Paused) -> Result<Record, OperationError> {
    let newer =
        |_| OperationError::Invalid("the machine was paused by a newer version of farfork than this node runs".to_owned());
    serde_json::from_str(paused.record.expose()).map_err(newer)
}
