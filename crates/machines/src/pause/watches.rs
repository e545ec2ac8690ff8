//! Keeps a paused machine recoverable while another node resumes it.
//!
//! The log forgets the paused machine before the client hears of the resume. If the resuming node fails in between, the client has
//! been told only that the machine is saved. So a node with a copy holds on to it until the resume is answered, and turns it into a
//! checkpoint if the resuming node fails first. The machine may still run behind a partition, so it is not paused again: a rollback
//! checks that it is gone.

use std::collections::HashMap;
use std::sync::Arc;

use catalog::Scope;
use control::State;
use control::state::{ImageKey, Life, Paused};
use membership::peers::TRANSFER_TIMEOUT;
use membership::{LocalNode, OperationError};
use node::settings::Record;
use parking_lot::Mutex;
use storage::files::StoredFiles;
use storage::paused::{PausedImages, entry, record_of};
use tokio::sync::oneshot;
use types::{MachineId, NodeId};

use crate::POLL_INTERVAL;
use crate::checkpoints::Checkpoints;
use crate::locator::Locator;

/// The resumes that this node watches.
#[derive(derive_new::new)]
pub(super) struct Watches {
    local: Arc<LocalNode>,
    files: Arc<StoredFiles>,
    paused: Arc<PausedImages>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    /// Dropping a sender ends its watch.
    #[new(default)]
    active: Mutex<HashMap<MachineId, oneshot::Sender<()>>>,
}

impl Watches {
    /// Holds this node's copy of a machine that `resumer` is about to resume.
    pub(super) async fn begin(self: &Arc<Self>, id: MachineId, resumer: NodeId) -> Result<(), OperationError> {
        let state = self.local.stale_state();
        let paused = entry(&state, id)?;
        let incarnation = live_incarnation(&state, resumer);
        let hold = self.files.executor()?.hold(Scope::Paused(id)).await;

        let (sender, ended) = oneshot::channel();
        let mut active = self.active.lock();
        active.retain(|_, sender| !sender.is_closed());
        active.insert(id, sender);
        drop(active);

        let this = Arc::clone(self);
        tokio::spawn(async move {
            let _hold = hold;
            let is_lost = tokio::select! {
                is_lost = this.wait_for_loss(id, resumer, incarnation) => is_lost,
                _ = ended => false,
                () = tokio::time::sleep(TRANSFER_TIMEOUT) => false,
            };

            if is_lost && let Err(error) = Box::pin(this.keep_paused(&paused)).await {
                tracing::error!(machine = %id, %error, "cannot keep the state of a machine whose resume has failed");
            }
        });
        Ok(())
    }

    /// Lets go of a machine whose resume has been answered.
    pub(super) fn end(&self, id: MachineId) {
        self.active.lock().remove(&id);
    }

    /// Waits until the resuming node has failed. Returns whether the machine is then neither paused nor known to run.
    async fn wait_for_loss(&self, id: MachineId, resumer: NodeId, incarnation: Option<u64>) -> bool {
        while live_incarnation(&self.local.stale_state(), resumer) == incarnation {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        // A node that is only suspected keeps its claim, and may yet record the resume.
        loop {
            if let Ok(member) = self.local.member()
                && let Ok(state) = member.read().await
            {
                match state.paused.get(&id) {
                    None => return !matches!(self.locator.find(id, None).await, Ok(Some(_))),
                    Some(paused) if state.taker(paused) != Some(resumer) => return false,
                    Some(_) => {}
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn keep_paused(&self, paused: &Paused) -> Result<(), OperationError> {
        self.keep(record_of(paused)?, &paused.image, None).await
    }

    /// Turns this node's copy of a machine that was paused into a checkpoint.
    pub(super) async fn keep(&self, record: Record, key: &ImageKey, message: Option<String>) -> Result<(), OperationError> {
        let id = record.id;
        let image = self.paused.load(id, key).await?;
        let kept = self.checkpoints.keep_image(record, image, message).await;
        self.paused.unload(key).await;

        tracing::warn!(machine = %id, checkpoint = %kept?, "the node that has resumed a machine has failed; its state is kept");
        Ok(())
    }
}

fn live_incarnation(state: &State, id: NodeId) -> Option<u64> {
    state.nodes.get(&id).filter(|node| node.life == Life::Up).map(|node| node.incarnation)
}
