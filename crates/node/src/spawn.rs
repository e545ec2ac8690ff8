//! Runs work in Tokio tasks of its own, which complete even if their caller is cancelled.
//!
//! Tokio's task code is compiled for each type of closure or future, about 250 functions at each call site. Boxing the work and
//! its result leaves two task types for all callers.

use std::any::Any;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

use crate::error::NodeError;

type AnyResult = Box<dyn Any + Send>;

/// Runs `work` on a thread that may block.
///
/// # Errors
/// [`NodeError::Panicked`] if it panics.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, NodeError> {
    let task = spawn_blocking(Box::new(move || -> AnyResult { Box::new(work()) }));
    join(task).await.map(downcast)
}

/// Runs `work` in a new task.
///
/// # Errors
/// [`NodeError::Panicked`] if it panics.
pub async fn detached<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Result<T, NodeError> {
    let task = spawn(Box::pin(work.map(|result| -> AnyResult { Box::new(result) })));
    join(task).await.map(downcast)
}

fn spawn_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

fn spawn(work: BoxFuture<'static, AnyResult>) -> JoinHandle<AnyResult> {
    tokio::spawn(work)
}

async fn join(task: JoinHandle<AnyResult>) -> Result<AnyResult, NodeError> {
    task.await.map_err(|error| {
        // A task is cancelled only when the runtime shuts down.
        if error.is_panic() {
            tracing::error!(%error, remedy = "report this bug", "an operation has panicked");
        }
        NodeError::Panicked
    })
}

fn downcast<T: 'static>(result: AnyResult) -> T {
    *result.downcast().expect("the task has boxed a result of this type")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn results_and_panics_reach_the_caller() {
        assert_eq!(blocking(|| "done").await, Ok("done"));
        assert_eq!(detached(async { 7 }).await, Ok(7));

        assert_eq!(blocking::<()>(|| panic!("test panic")).await, Err(NodeError::Panicked));
        assert_eq!(detached::<()>(async { panic!("test panic") }).await, Err(NodeError::Panicked));
    }

    #[tokio::test]
    async fn detached_work_outlives_its_caller() {
        let (sender, receiver) = tokio::sync::oneshot::channel();

        // This polls the call once, and drops it.
        assert!(detached(async move { sender.send(()) }).now_or_never().is_none());
        assert_eq!(receiver.await, Ok(()));
    }
}
