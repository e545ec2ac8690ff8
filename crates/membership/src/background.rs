//! Tasks that outlive the request that started them.

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::OperationError;

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs the task that `start` returns, and starts it again whenever it panics. Must be called within a Tokio runtime.
pub fn supervise<S, F>(name: &'static str, subject: &S, start: impl Fn(S) -> F + Send + 'static)
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let subject = subject.clone();
    supervise_boxed(name, Box::new(move || Box::pin(start(subject.clone()))));
}

/// Not generic, so that Tokio's task code is compiled only once.
fn supervise_boxed(name: &'static str, start: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>) {
    tokio::spawn(async move {
        loop {
            let task = tokio::spawn(start());
            let Some(error) = task.await.err().filter(tokio::task::JoinError::is_panic) else { return };
            tracing::error!(task = name, %error, remedy = "report this bug", "a background task has panicked; restarting it");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    });
}

/// Runs `work` in a separate Tokio task, so that it completes even if the client disconnects.
pub async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, OperationError>> + Send + 'static,
) -> Result<T, OperationError> {
    node::spawn::detached(work).await?
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn task_restarts_after_a_panic_but_not_after_its_end() {
        let starts = Arc::new(AtomicU32::new(0));
        supervise("test", &starts, |starts| async move { assert!(starts.fetch_add(1, Ordering::Relaxed) >= 2) });
        tokio::time::sleep(RESTART_DELAY * 10).await;
        assert_eq!(starts.load(Ordering::Relaxed), 3);
    }
}
