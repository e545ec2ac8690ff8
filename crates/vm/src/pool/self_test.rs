//! The self-test, which shows whether this host can run machines before any depend on it.

use std::sync::Arc;

use types::{MachineId, MemorySize, PageIndex};
use uuid::Uuid;

use super::{ForkOptions, Jailed, Pool, PoolError, WORKER_TIMEOUT};
use crate::class::Class;
use crate::image::Image;
use crate::probe::{self, Command};
use crate::worker::protocol::Failure;

const MEMORY_MIB: u64 = 2;
/// Number of pages that the parent writes. Its child overwrites the first of them.
const PAGES: u64 = 4;
const PARENT_EPOCH: u64 = 1;
const CHILD_EPOCH: u64 = 2;

impl Pool {
    /// Boots the probe guest, forks it, freezes the child, restores that image and verifies its memory. The pool must not be in
    /// use yet. Afterwards it has no workers and no record of the test.
    ///
    /// # Errors
    /// The error of the first step that fails.
    pub fn self_test(&self) -> Result<(), PoolError> {
        self.inner.lock().is_self_testing = true;
        let mut result = fork_freeze_and_restore(self);
        if result.is_ok() && !self.wait_for_workers(0, WORKER_TIMEOUT) {
            result = Err(PoolError::Stuck(WORKER_TIMEOUT));
        }

        let mut state = self.inner.lock();
        state.shelves.clear();
        state.is_self_testing = false;
        result
    }
}

fn fork_freeze_and_restore(pool: &Pool) -> Result<(), PoolError> {
    let memory = MemorySize::from_mib(MEMORY_MIB).expect("a valid size");
    let class = Class::new(memory, 1).expect("a valid class");
    let first = probe::first_work_page();

    let parent = pool.boot_probe(class, new_id())?;
    parent.call(0, Command::Fill { first, count: PAGES, epoch: PARENT_EPOCH })?;
    let child = fork_one(pool, &parent.freeze()?.image)?;

    // Only the freeze of a child has to find and copy dirty pages.
    child.call(0, Command::Fill { first, count: 1, epoch: CHILD_EPOCH })?;
    let branch = child.freeze()?.image;

    // An image is hashed whenever it is saved or sent to another node.
    branch.manifest().map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?;

    let restored = fork_one(pool, &branch)?;
    verify(&restored, first, 1, CHILD_EPOCH)?;
    verify(&restored, PageIndex(first.0 + 1), PAGES - 1, PARENT_EPOCH)
}

fn fork_one(pool: &Pool, image: &Arc<Image>) -> Result<Jailed, PoolError> {
    let (child, _times) = pool.fork(image, &[new_id()], ForkOptions::default()).pop().expect("a result for each ID")?;
    Ok(child)
}

fn verify(machine: &Jailed, first: PageIndex, count: u64, epoch: u64) -> Result<(), PoolError> {
    let [differing, _, compared, _] = machine.call(0, Command::Verify { first, count, epoch })?;
    if differing == 0 && compared == count {
        return Ok(());
    }

    let remedy = "run the node on a real Linux kernel: sandboxes that emulate one may not report dirty pages";
    Err(PoolError::Failed(Failure::of(&"the memory of a restored machine differs from what was frozen", remedy)))
}

fn new_id() -> MachineId {
    MachineId::from_uuid(Uuid::now_v7())
}
