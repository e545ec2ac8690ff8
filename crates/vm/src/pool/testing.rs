//! Test-only requests to the pool and its workers.

use std::os::fd::{AsFd, BorrowedFd};

use super::{Jailed, Pool, PoolError};
use crate::harness::Crash;
use crate::harness::attempts::Order;
use crate::worker::protocol::ToWorker;
use crate::worker::testing::TestCommand;

impl Pool {
    /// PIDs of the idle shells.
    #[must_use]
    pub fn shell_pids(&self) -> Vec<i32> {
        let state = self.inner.lock();
        let idle = state.shelves.values().flat_map(|shelf| shelf.ready.iter().chain(shelf.seats.workers()));
        idle.filter_map(|shell| shell.mail().pid).collect()
    }
}

impl Jailed {
    /// Makes the worker crash in the given way.
    ///
    /// # Errors
    /// If the machine has already stopped.
    pub fn crash(&self, crash: Crash) -> Result<(), PoolError> {
        self.worker.send(&ToWorker::Test(TestCommand::Crash(crash)), &[])
    }

    /// Makes the worker attempt a jail escape. Returns the errno, or 0 on success.
    ///
    /// # Errors
    /// If the worker exits or times out.
    pub fn attempt(&self, order: Order, descriptors: &[BorrowedFd<'_>]) -> Result<i32, PoolError> {
        self.worker.mail().await_attempted();
        self.worker.send(&ToWorker::Test(TestCommand::Attempt(order)), descriptors)?;
        self.worker.wait(|mail| mail.attempted.take())
    }

    /// Makes the worker read a byte of its first layer while bypassing its userfaultfd, through a new mapping or a forked
    /// process. Returns the errno, or 0 on success.
    ///
    /// # Errors
    /// If the worker exits or times out.
    pub fn read_hole(&self, at: u64, is_forked: bool) -> Result<i32, PoolError> {
        let image = self.image().expect("a child");
        let layer = image.regions()[0].layers()[0].read_only().expect("a descriptor to read");
        self.worker.mail().await_attempted();
        self.worker.send(&ToWorker::Test(TestCommand::ReadHole { at, is_forked }), &[layer.as_fd()])?;
        self.worker.wait(|mail| mail.attempted.take())
    }

    /// Closes the node's descriptor of the worker's userfaultfd while the worker still runs, to simulate a premature release.
    pub fn release_host_image_early(&self) {
        self.worker.release_host_image();
    }
}
