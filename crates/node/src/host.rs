//! Call queues for a node's [`Service`]. Requests from users, requests from other nodes and job tasks all reach the service
//! through these queues.
//!
//! Each kind of call has its own queue, so that a burst of one kind does not delay the others. No call waits for another node:
//! two nodes that called each other would deadlock.

use std::sync::Arc;
use std::time::Duration;

use crate::calls::Calls;
use crate::error::NodeError;
use crate::service::Service;

/// A node's service, with a queue for each kind of call.
pub struct Host {
    service: Arc<Service>,
    /// Queue for calls that change state.
    writes: Calls,
    /// Queue for read-only calls. It is separate so that a burst of forks does not delay them.
    reads: Calls,
    /// Calls for job tasks. The queue is unbounded, since placement already limits how many tasks a node gets.
    work: Calls,
}

impl Host {
    /// Creates queues that each run at most `calls_max` calls at once and hold `queued_max` more (unbounded for job tasks).
    #[must_use]
    pub fn new(service: Arc<Service>, calls_max: u32, queued_max: usize) -> Arc<Self> {
        let queue = |queued_max| Calls::new(calls_max, queued_max);
        let (writes, reads) = (queue(queued_max), queue(queued_max));
        Arc::new(Self { service, writes, reads, work: queue(usize::MAX) })
    }

    /// Queues and runs a mutating call. Once started, it runs to completion.
    ///
    /// # Errors
    /// The error from `call`, or from [`Calls::run`].
    pub async fn run_mutating<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let service = Arc::clone(&self.service);
        self.writes.run(move || call(&service)).await
    }

    /// Queues and runs a read-only call.
    ///
    /// # Errors
    /// The error from `call`, or from [`Calls::run`].
    pub async fn run_read_only<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let service = Arc::clone(&self.service);
        self.reads.run(move || call(&service)).await
    }

    /// Queues and runs a call for a job task. Once started, it runs to completion.
    ///
    /// # Errors
    /// The error from `work`, or from [`Calls::run`].
    pub async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Service) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let service = Arc::clone(&self.service);
        self.work.run(move || work(&service)).await
    }

    /// Returns the service without queueing, for calls that neither block nor fail.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Rejects new calls and waits at most `deadline` for running ones. Returns whether all have finished.
    pub async fn stop(&self, deadline: Duration) -> bool {
        let Self { writes, reads, work, .. } = self;
        let ended = tokio::join!(writes.stop(deadline), reads.stop(deadline), work.stop(deadline));
        ended == (true, true, true)
    }
}
