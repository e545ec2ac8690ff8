//! Background tasks that last as long as the node.

use std::time::Duration;

const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs the task that `start` returns, and starts it again whenever it panics. Must be called within a Tokio runtime.
pub(crate) fn supervise<S, F>(name: &'static str, subject: &S, start: impl Fn(S) -> F + Send + 'static)
where
    S: Clone + Send + 'static,
    F: Future<Output = ()> + Send + 'static,
{
    let subject = subject.clone();
    tokio::spawn(async move {
        loop {
            let task = tokio::spawn(start(subject.clone()));
            let Some(error) = task.await.err().filter(tokio::task::JoinError::is_panic) else { return };
            tracing::error!(task = name, %error, remedy = "report this bug", "a background task has panicked; restarting it");
            tokio::time::sleep(RESTART_DELAY).await;
        }
    });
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
