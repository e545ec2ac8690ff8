//! The images of paused machines: their steps in the Raft log, and the copies that a pause or a resume waits for. Copies that
//! are lost later are replaced by the catalog.

use std::sync::Arc;
use std::time::Duration;

use consensus::ConsensusError;
use control::State;
use control::catalog::names;
use control::command::{Command, Refusal};
use control::state::{ImageKey, PauseStep, Paused};
use membership::peers::{Call, MachineRequest};
use membership::{ClusterError, LocalNode, OperationError};
use node::NodeError;
use node::settings::Record;
use tokio::time::Instant;
use types::{MachineId, NodeId};

/// Timeout for committing a pause or resume step to the Raft log, including retries.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of nodes that are tried for a machine, one after the other.
pub const CANDIDATES_MAX: usize = 3;
const DECIDED_ATTEMPTS: u32 = 5;
const DECIDED_TIMEOUT: Duration = Duration::from_secs(5);
const DECIDED_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A step of a paused machine, with its ID and its image.
pub type MachineStep = (MachineId, ImageKey, PauseStep);

/// Records, loads and copies the images of paused machines.
#[derive(derive_new::new)]
pub struct PausedImages {
    local: Arc<LocalNode>,
}

impl PausedImages {
    /// Releases this node's claim on a paused machine that it meant to resume but does not run. If that fails,
    /// [`Self::release_abandoned`] retries.
    pub async fn release(&self, id: MachineId, image: &ImageKey) {
        self.release_all(vec![(id, image.clone())]).await;
    }

    /// Like [`Self::release`], for the machines of a group, if there are any.
    pub async fn release_all(&self, machines: Vec<(MachineId, ImageKey)>) {
        let Some(id) = machines.first().map(|(id, _)| *id) else { return };
        let steps = machines.into_iter().map(|(id, image)| (id, image, PauseStep::GiveBack)).collect();
        if let Err(error) = self.commit_steps(steps).await {
            tracing::warn!(
                machine = %id,
                %error,
                "cannot release a paused machine, which cannot be resumed until then; will retry"
            );
        }
    }

    /// Releases the claims that a failed pause or resume has left on this node, until the runtime shuts down.
    pub async fn release_abandoned(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        let own = |state: &State| -> Vec<(MachineId, ImageKey)> {
            let taken = state.paused.iter().filter(|(_, paused)| state.taker(paused) == Some(member.node()));
            taken.map(|(id, paused)| (*id, paused.image.clone())).collect()
        };
        loop {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            let taken = own(&member.consensus.stale());
            for claim in taken {
                let _guard = self.local.lock_machine(claim.0).await;
                if member.read().await.is_ok_and(|state| own(&state).contains(&claim)) {
                    self.release(claim.0, &claim.1).await;
                }
            }
        }
    }

    /// Loads a paused machine's image from the store.
    pub async fn load(&self, id: MachineId, image: &ImageKey) -> Result<types::ImageId, NodeError> {
        let file = names::paused(id, image);
        self.local.host().run_mutating(move |service| Ok(service.images().load(&file)?.image.facts.id)).await
    }

    /// Frees a paused machine's image, unless a machine uses it.
    pub async fn unload(&self, image: &ImageKey) {
        let image = image.clone();
        self.local.run_unlimited(move |service| service.unload(&image)).await.unwrap_or_default();
    }

    /// Commits a pause or resume step to the Raft log, retrying across leader elections. The step may have been committed even
    /// if this returns an error.
    pub async fn commit_step(&self, machine: MachineId, image: &ImageKey, step: PauseStep) -> Result<(), ClusterError> {
        self.commit_steps(vec![(machine, image.clone(), step)]).await
    }

    /// Like [`Self::commit_step`], for the machines of a group. All steps are applied, or none.
    pub async fn commit_steps(&self, steps: Vec<MachineStep>) -> Result<(), ClusterError> {
        let timed_out =
            ClusterError::NoAnswer { node: self.local.member()?.node(), detail: "timed out waiting for a quorum".to_owned() };
        tokio::time::timeout(COMMIT_TIMEOUT * 2, self.commit_steps_definitely(steps)).await.map_err(|_| timed_out)?
    }

    /// Like [`Self::commit_step`], but an error guarantees that the step was not committed. Once an attempt may have reached
    /// the log, it is retried until there is a response.
    pub async fn commit_step_definitely(
        &self,
        machine: MachineId,
        image: &ImageKey,
        step: PauseStep,
    ) -> Result<(), ClusterError> {
        self.commit_steps_definitely(vec![(machine, image.clone(), step)]).await
    }

    /// Like [`Self::commit_step_definitely`], for the machines of a group. All steps are applied, or none.
    pub async fn commit_steps_definitely(&self, steps: Vec<MachineStep>) -> Result<(), ClusterError> {
        let member = self.local.member()?;
        let began = Instant::now();
        let once = member.consensus.new_key();
        let command = Command::of_pause_steps(member.node(), steps);
        let mut is_unknown = false;
        loop {
            let answer = member.propose(Some(once.id()), command.clone()).await;
            let Err(ClusterError::Consensus(error)) = &answer else { return answer.map(drop) };
            is_unknown |= matches!(error, ConsensusError::Unknown { .. });
            if !is_unknown && began.elapsed() > COMMIT_TIMEOUT {
                return answer.map(drop);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Copies an image that is registered on this node to the first node in `to` that can save it. `None` if `to` is empty.
    pub async fn copy(&self, id: MachineId, image: &ImageKey, to: Vec<NodeId>) -> Result<Option<NodeId>, OperationError> {
        let mut outcome = Ok(None);
        for node in to.into_iter().take(CANDIDATES_MAX) {
            self.local.member()?.lend(node, image.clone());
            outcome =
                self.local.member()?.call_while_up(node, &MachineRequest::Keep(id, image.clone())).await.map(|_| Some(node));
            if outcome.is_ok() {
                break;
            }
        }
        Ok(outcome?)
    }

    /// Copies the file of a paused machine from this node to one of the nodes in `to`.
    pub async fn replicate(&self, id: MachineId, to: Vec<NodeId>) -> Result<(), OperationError> {
        let _guard = self.local.lock_machine(id).await;
        let paused = entry(&*self.local.member()?.read().await?, id)?;
        self.load(id, &paused.image).await?;
        let copied = self.copy(id, &paused.image, to).await;
        self.unload(&paused.image).await;
        let Some(node) = copied? else { return Ok(()) };
        let committed = self.commit_step(id, &paused.image, PauseStep::Copied(node)).await;
        if matches!(committed, Ok(()) | Err(ClusterError::Refused(_))) {
            self.send_decided(id, &paused.image, node);
        }
        Ok(committed?)
    }

    /// Tells a node that it may delete its copy as soon as the cluster's state does not list the machine. Without this message the
    /// node keeps the file for several minutes.
    pub fn send_decided(&self, id: MachineId, image: &ImageKey, node: NodeId) {
        let Ok(member) = self.local.member().cloned() else { return };
        let call = Call::of(&MachineRequest::Decided(id, image.clone()));
        tokio::spawn(async move {
            // Retry on failure: if the request is lost, the other node keeps an obsolete file for minutes.
            for _ in 0..DECIDED_ATTEMPTS {
                if member.call(node, &call, DECIDED_TIMEOUT).await.is_ok() {
                    return;
                }
                tokio::time::sleep(DECIDED_RETRY_DELAY).await;
            }
        });
    }
}

/// Returns the record of a paused machine in the log.
pub fn entry(state: &State, id: MachineId) -> Result<Arc<Paused>, ClusterError> {
    Ok(Arc::clone(state.paused.get(&id).ok_or(Refusal::NotPaused(id))?))
}

/// Decodes the settings and the history of a paused machine.
pub fn record_of(paused: &Paused) -> Result<Record, OperationError> {
    let newer = |_| {
        let message = "the machine was paused by a newer version of farfork than this node runs";
        OperationError::new(api::ErrorCode::BadRequest, message, "upgrade this node")
    };
    serde_json::from_str(paused.record.expose()).map_err(newer)
}

/// Returns a paused machine and those that were paused as one group with it, in the order of their IDs.
pub fn group_of(state: &State, id: MachineId) -> Result<Vec<(Record, Arc<Paused>)>, OperationError> {
    let paused = entry(state, id)?;
    let record = record_of(&paused)?;
    let Some(group) = record.paused_with else { return Ok(vec![(record, paused)]) };

    // Only the records that contain the value are parsed.
    let text = group.to_string();
    let mut members = Vec::new();
    for other in state.paused.values() {
        if other.image.tenant == paused.image.tenant && other.record.expose().contains(&text) {
            members.push((record_of(other)?, Arc::clone(other)));
        }
    }
    members.retain(|(other, _)| other.paused_with == Some(group));
    Ok(members)
}
