//! Keeps the saved state of a machine on the node that resumes it, until the requester has heard of the resume.
//!
//! ```text
//!  write the note ─▶ resume ─▶ respond, or finish the node's start ─▶ remove the note
//! ```
//!
//! A note that a start finds belongs to a resume that a crash has interrupted. In a cluster its state becomes a checkpoint, and
//! outside one the machine is paused again.

use std::sync::Arc;
use std::time::Duration;

use membership::LocalNode;
use node::NodeError;
use storage::saved::{ResumedMachine, SavedMachine};
use storage::standby::Save;
use tokio::time::{Instant, sleep};

/// Message of the checkpoint that an interrupted resume leaves.
pub(crate) const INTERRUPTED_MESSAGE: &str = "saved before an interrupted resume";

/// Time that a response gets to reach its client, or `farfork up` to see that the node has resumed its machines.
const RESPONSE_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Keeps the state of a machine that is about to be resumed. The caller holds the machine's lock until the resume is over.
pub(crate) async fn keep_until_answered(local: &Arc<LocalNode>, resumed: ResumedMachine) {
    let id = resumed.record.id;
    let note = resumed.clone();
    // A resume is the way to free space on a full disk, so it goes ahead without the note.
    if let Err(error) = local.host().work(move |service| note.write(service.images().store())).await {
        tracing::warn!(machine = %id, %error, "cannot keep the saved state of a machine during its resume");
    }

    let local = Arc::clone(local);
    tokio::spawn(async move {
        drop(local.lock_machine(id).await);

        let mut deadline = Instant::now() + RESPONSE_DELAY;
        while Instant::now() < deadline && local.machine(id).is_ok_and(|machine| machine.is_live()) {
            if local.is_resuming() {
                deadline = Instant::now() + RESPONSE_DELAY;
            }
            sleep(POLL_INTERVAL).await;
        }
        forget_or_warn(&local, resumed).await;
    });
}

/// Ends the keeping of states at an orderly exit, so that machines which end with the node do not come back.
pub(crate) async fn forget_answered(local: &LocalNode) {
    for resumed in ResumedMachine::all(local.store()) {
        // The others are from an earlier crash, or have been saved again.
        if local.machine(resumed.record.id).is_ok() {
            forget_or_warn(local, resumed).await;
        }
    }
}

/// Removes a note. Outside a cluster, where no catalog does that, also deletes its image unless a saved machine or a save
/// has it.
pub(crate) async fn forget(local: &LocalNode, resumed: ResumedMachine) -> Result<(), NodeError> {
    let is_standalone = local.member().is_err();
    let forgetting = local.host().work(move |service| {
        let store = service.images().store();
        resumed.remove(store)?;

        let is_saved = SavedMachine::find(store, resumed.record.id).is_some_and(|saved| saved.image == resumed.image);
        if is_standalone && !is_saved && !Save::owns(store, &resumed.file()) {
            service.images().remove_outdated(&resumed.file(), resumed.image.digest)?;
        }
        Ok(())
    });
    forgetting.await
}

async fn forget_or_warn(local: &LocalNode, resumed: ResumedMachine) {
    let id = resumed.record.id;
    if let Err(error) = forget(local, resumed).await {
        tracing::warn!(machine = %id, %error, "cannot remove the saved state of a resumed machine");
    }
}
