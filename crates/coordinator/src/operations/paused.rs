//! Shared by all operations on paused machines: per-machine locks, this node's files, and the steps that go into the Raft log.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use control::State;
use control::command::{Command, Refusal};
use control::state::{ImageKey, Life, PauseStep, Paused};
use node::service::pause::file_of;
use node::stay::Record;
use node::{NodeError, Service};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, Semaphore};
use types::{FullName, MachineId, NodeId};
use uuid::Uuid;

use super::{OperationError, Operations};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::raft::ConsensusError;

/// How long it may take to get a machine to a disk, or from there.
pub(super) const MOVED_WITHIN: Duration = Duration::from_secs(300);
/// How long it is tried to have the cluster agree to a step.
const AGREED_WITHIN: Duration = Duration::from_secs(15);
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How many machines a node pauses at a time. The others run on until it is their turn.
const AT_ONCE: usize = 4;

/// What this node is doing about paused machines.
pub(super) struct Pauses {
    turns: Mutex<HashMap<MachineId, Weak<tokio::sync::Mutex<()>>>>,
    pub(super) slots: Semaphore,
    /// Its files of paused machines, and from when on each is deleted if the cluster does not count on it.
    files: Mutex<BTreeMap<FullName, Instant>>,
}

impl Default for Pauses {
    fn default() -> Self {
        Self { turns: Mutex::default(), slots: Semaphore::new(AT_ONCE), files: Mutex::default() }
    }
}

impl Operations {
    /// Tells the cluster that a machine which this node has taken does not run here. If that fails, `copies` tries again.
    pub(super) async fn give_back(&self, id: MachineId, image: &ImageKey) {
        if let Err(error) = self.step(id, image, PauseStep::GiveBack).await {
            tracing::warn!(machine = %id, %error, "nobody can resume it yet");
        }
        self.note_file(id, image, Duration::ZERO);
    }

    /// For what must be done: in the queue that refuses nothing, unless the node stops.
    pub(super) async fn always<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Service) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        self.host().work(move |service| Ok(work(service))).await
    }

    pub(super) async fn load(&self, id: MachineId, image: &ImageKey) -> Result<types::ImageId, NodeError> {
        let file = file_of(id, image);
        self.host().act(move |service| Ok(service.images().load(&file)?.image.facts.id)).await
    }

    pub(super) async fn unload(&self, image: &ImageKey) {
        let image = image.clone();
        self.always(move |service| service.unload(&image)).await.unwrap_or_default();
    }

    /// Has the cluster agree to a step, also across an election. After an error it may have all the same.
    pub(super) async fn step(&self, machine: MachineId, image: &ImageKey, step: PauseStep) -> Result<(), ClusterError> {
        let late = ClusterError::NoAnswer { node: self.member()?.node(), detail: "no majority has answered it".to_owned() };
        tokio::time::timeout(AGREED_WITHIN * 2, self.surely(machine, image, step)).await.map_err(|_| late)?
    }

    /// The same, but after an error it has not: once a try may have reached the log, it is repeated until it is answered.
    pub(super) async fn surely(&self, machine: MachineId, image: &ImageKey, step: PauseStep) -> Result<(), ClusterError> {
        let (member, began, once) = (self.member()?, Instant::now(), Uuid::now_v7());
        let command = Command::Pause { machine, image: image.clone(), node: member.node(), step };
        let mut is_unknown = false;
        loop {
            let answer = member.propose(Some(once), command.clone()).await;
            let Err(ClusterError::Consensus(error)) = &answer else { return answer.map(drop) };
            is_unknown |= matches!(error, ConsensusError::Unknown { .. });
            if !is_unknown && began.elapsed() > AGREED_WITHIN {
                return answer.map(drop);
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Notes a file that stays for so long, and after that while the cluster counts on it.
    pub(super) fn note_file(&self, id: MachineId, image: &ImageKey, at_least: Duration) {
        self.files().insert(file_of(id, image), Instant::now() + at_least);
    }

    pub(super) fn files(&self) -> MutexGuard<'_, BTreeMap<FullName, Instant>> {
        self.shared.pauses.files.lock()
    }

    pub(super) async fn until_silent(&self, node: NodeId) -> ClusterError {
        let is_up = |member: &Arc<Membership>| member.consensus.stale().nodes.get(&node).is_some_and(|of| of.life == Life::Up);
        while self.member().is_ok_and(is_up) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        ClusterError::NoAnswer { node, detail: "it is not heard any more".to_owned() }
    }

    /// Waits until nobody else on this node pauses, resumes or copies a machine.
    pub(super) async fn turn(&self, id: MachineId) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.shared.pauses.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(id, Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}

pub(super) fn entry(state: &State, id: MachineId) -> Result<Arc<Paused>, ClusterError> {
    Ok(Arc::clone(state.paused.get(&id).ok_or(Refusal::NotPaused(id))?))
}

pub(super) fn record_of(paused: &Paused) -> Result<Record, OperationError> {
    let newer = |_| OperationError::Invalid("a machine was paused by a newer farfork than this node's".to_owned());
    serde_json::from_str(paused.record.expose()).map_err(newer)
}
