//! Limits the number of concurrent engine calls. Calls block, so each runs on a blocking thread. Further calls wait in a queue
//! and are rejected when it is full.
//!
//! A call that has started runs to completion even if its client disconnects. A client that disconnects during a fork finds its
//! machines with `farfork ls`, and no machine ever runs unregistered.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;

use super::error::NodeError;
use super::spawn;

/// A bounded queue that limits the number of concurrent engine calls.
#[derive(Debug)]
pub struct Calls {
    permits: Arc<Semaphore>,
    at_once: u32,
    queued: AtomicUsize,
    queued_max: usize,
}

impl Calls {
    /// Creates a queue that runs `at_once` calls concurrently and lets `queued_max` more wait.
    #[must_use]
    pub fn new(at_once: u32, queued_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(at_once as usize)), at_once, queued: AtomicUsize::new(0), queued_max }
    }

    /// Queues `work` and runs it. Once started, it runs to completion.
    ///
    /// # Errors
    /// [`NodeError::Busy`] or [`NodeError::Stopping`] if `work` was not started, [`NodeError::Panicked`] if it panicked, or the
    /// error that it returns.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let queued = self.queued.fetch_add(1, Ordering::Relaxed);
        // The slot in the queue is also released if the client disconnects while it waits.
        let waiting = DropGuard::new(&self.queued, |queued| _ = queued.fetch_sub(1, Ordering::Relaxed));
        if queued >= self.queued_max {
            return Err(NodeError::Busy { queued });
        }

        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_| NodeError::Stopping)?;
        drop(waiting);

        let span = tracing::Span::current();
        let call = spawn::blocking(move || {
            let outcome = span.in_scope(work);
            drop(permit);
            outcome
        });
        call.await?
    }

    /// Rejects new calls and waits at most `deadline` for running ones. Returns whether all have finished.
    pub async fn stop(&self, deadline: Duration) -> bool {
        // Closing the semaphore rejects the queued calls. The running calls have finished once all permits have been returned.
        self.permits.close();
        let all_ended = async {
            while self.permits.available_permits() < self.at_once as usize {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(deadline, all_ended).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn full_queue_rejects_and_queued_calls_run() {
        let calls = Arc::new(Calls::new(1, 2));
        let (release, released) = mpsc::channel::<()>();
        let first = tokio::spawn({
            let calls = Arc::clone(&calls);
            async move { calls.run(move || Ok(released.recv().is_ok())).await }
        });
        while calls.permits.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let waiting: Vec<_> = (0..2)
            .map(|number| {
                let calls = Arc::clone(&calls);
                tokio::spawn(async move { calls.run(move || Ok(number)).await })
            })
            .collect();
        while calls.queued.load(Ordering::Relaxed) < 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(calls.run(|| Ok(())).await, Err(NodeError::Busy { queued: 2 }));
        assert_eq!(calls.queued.load(Ordering::Relaxed), 2, "the rejected call released its slot");
        release.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(true));
        for (number, call) in waiting.into_iter().enumerate() {
            assert_eq!(call.await.unwrap(), Ok(number));
        }
        assert!(calls.stop(Duration::from_secs(30)).await);
        assert_eq!(calls.run(|| Ok(())).await, Err(NodeError::Stopping));
    }

    #[tokio::test]
    async fn panic_returns_an_error_and_releases_the_permit() {
        let calls = Calls::new(1, 1);
        for _ in 0..3 {
            let outcome: Result<(), _> = calls.run(|| panic!("test panic")).await;
            assert_eq!(outcome, Err(NodeError::Panicked));
        }
        assert_eq!(calls.run(|| Ok(7)).await, Ok(7));
    }
}
