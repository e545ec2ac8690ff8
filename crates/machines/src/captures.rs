//! Freezes machines of this node at one instant, for a copy, a snapshot, a checkpoint, a backup or a save.

use std::time::Duration;

use membership::LocalNode;
use node::service::Capture;
use node::{MachineGuard, NodeError, Service};
use types::Guard;

use crate::batch;

/// Interval between the captures of members in tests without [`Guard::CommonPause`], so that their states certainly differ.
const UNGUARDED_INTERVAL: Duration = Duration::from_millis(200);

/// Captures machines, which keep running. None runs between the first capture and the last, so none has received anything that
/// another has yet to send. With `is_branch`, the children of each capture inherit its machine's history.
pub(crate) async fn at_once(local: &LocalNode, guards: &[MachineGuard], is_branch: bool) -> Result<Vec<Capture>, NodeError> {
    let (captures, failure) = while_stopped(local, guards, move |service, guard| service.capture(guard, is_branch)).await;
    let Some(error) = failure else { return Ok(captures) };

    discard(local, captures).await;
    Err(error)
}

/// Calls `capture` for each machine while none of them runs. Returns the results of the calls that succeed, and the first error.
pub(crate) async fn while_stopped<T: Send + 'static>(
    local: &LocalNode,
    guards: &[MachineGuard],
    capture: impl Fn(&Service, &MachineGuard) -> Result<T, NodeError> + Copy + Send + Sync + 'static,
) -> (Vec<T>, Option<NodeError>) {
    let to_stop = if guards.len() > 1 && Guard::CommonPause.stands() { guards } else { &[] };
    let (interruptions, mut failure) =
        batch::partition(to_stop.iter().map(|guard| local.change(guard, Service::interrupt))).await;

    let mut captures = Vec::new();
    if failure.is_none() {
        let freezes = guards.iter().zip(0..).map(|(guard, turn)| async move {
            if !Guard::CommonPause.stands() {
                tokio::time::sleep(UNGUARDED_INTERVAL * turn).await;
            }
            local.change(guard, capture).await
        });
        (captures, failure) = batch::partition(freezes).await;
    }

    // The restarts must not wait in a queue.
    let restarts = interruptions.into_iter().map(|interruption| node::spawn::blocking(move || drop(interruption)));
    let restarted = batch::complete(restarts).await;
    (captures, failure.or(restarted.err()))
}

/// Removes the images of captures.
pub(crate) async fn discard(local: &LocalNode, captures: Vec<Capture>) {
    // This fails only if the node is stopping.
    let _ = local.run_unlimited(move |service| captures.iter().for_each(|capture| service.discard_capture(capture))).await;
}
