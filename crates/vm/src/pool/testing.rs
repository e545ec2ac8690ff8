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
        self.request_for_test(TestCommand::Attempt(order), descriptors)
    }

    /// Sends a test-only request. Returns the errno, or 0 on success.
    ///
    /// # Errors
    /// If the worker exits or times out.
    pub fn request_for_test(&self, command: TestCommand, descriptors: &[BorrowedFd<'_>]) -> Result<i32, PoolError> {
        self.worker.mail().await_attempted();
        self.worker.send(&ToWorker::Test(command), descriptors)?;
        self.worker.wait(|mail| mail.attempted.take())
    }

    /// Waits until the machine's last freeze is complete, and the machine is rebased.
    pub fn wait_for_rebase(&self) {
        drop(self.last.take_turn());
    }

    /// Waits until nothing works on the machine's memory in the background, without interrupting that work.
    pub fn wait_for_background_work(&self) {
        while self.last.try_turn().is_none() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    /// Makes the worker read a byte of its first layer while bypassing its userfaultfd, through a new mapping or a forked
    /// process. Returns the errno, or 0 on success.
    ///
    /// # Errors
    /// If the worker exits or times out.
    pub fn read_hole(&self, at: u64, is_forked: bool) -> Result<i32, PoolError> {
        let image = self.image().expect("a child");
        let layer = image.regions()[0].layers()[0].read_only().expect("a descriptor to read");
        self.request_for_test(TestCommand::ReadHole { at, is_forked }, &[layer.as_fd()])
    }

    /// Closes the node's descriptor of the worker's userfaultfd while the worker still runs, to simulate a premature release.
    pub fn release_host_image_early(&self) {
        self.worker.release_host_image();
    }
}
