//! Test-only requests to a worker.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};

use serde::{Deserialize, Serialize};
use types::{GuestAddress, PAGE_SIZE};

use super::Shared;
use super::protocol::FromWorker;
use crate::harness::{Crash, attempts};
use crate::machine::Machine;
use crate::planted::Bug;
use crate::sys::attempts::memory;

/// A test-only request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TestCommand {
    /// Attempt a jail escape.
    Attempt(attempts::Order),
    /// Map the attached file privately and read a byte.
    ReadHole {
        /// Offset of the byte.
        at: u64,
        /// Whether to read the byte in a forked process, from the worker's mapping of the first region, instead of from the
        /// file.
        is_forked: bool,
    },
    /// Crash in the given way.
    Crash(Crash),
    /// Free these pages, as the balloon does.
    Free(Range<u64>),
    /// Map the attached file over these pages, as a read from the disk cache does. Seccomp must be off.
    MapFile(Range<u64>),
    /// Write all RAM to the attached file during the next freeze.
    FullCopy,
    /// Make a failpoint fail once.
    Fail(String),
    /// Plant a bug.
    Plant(Bug),
}

/// Handles a request. Returns the worker's response, if there is one.
pub(super) fn execute(
    command: TestCommand,
    machine: &mut Machine,
    shared: &Shared,
    descriptors: Vec<OwnedFd>,
) -> Option<FromWorker> {
    match command {
        TestCommand::Attempt(order) => Some(FromWorker::Attempted(attempts::attempt(order, machine, descriptors))),
        TestCommand::ReadHole { at, is_forked } => {
            let slot = &machine.memory().slots()[0].1;
            let read = if is_forked { memory::fork_and_read(slot, at) } else { memory::read_hole(&descriptors, at) };
            Some(FromWorker::Attempted(read.err().unwrap_or(0)))
        }
        TestCommand::Crash(Crash::Lie) => Some(FromWorker::Done),
        TestCommand::Crash(Crash::Garbage) => {
            shared.channel.send_bytes(b"not ours", &[]).unwrap_or_default();
            None
        }
        TestCommand::Crash(crash) => crash.happen(),
        TestCommand::Free(pages) => {
            let at = GuestAddress(pages.start * PAGE_SIZE);
            attempted(machine.mapped.lock().free(&machine.memory().for_devices(), at, (pages.end - pages.start) * PAGE_SIZE))
        }
        TestCommand::MapFile(pages) => {
            attempted(machine.mapped.lock().map(&machine.memory().for_devices(), &[pages], descriptors[0].as_fd(), 0))
        }
        TestCommand::FullCopy => {
            machine.full_copy = descriptors.into_iter().next().map(Into::into);
            attempted(Ok(()))
        }
        TestCommand::Fail(name) => {
            std::mem::forget(crate::failpoint::arm(name.leak(), 0, libc::ENOMEM));
            attempted(Ok(()))
        }
        TestCommand::Plant(bug) => {
            bug.plant();
            attempted(Ok(()))
        }
    }
}

fn attempted(result: std::io::Result<()>) -> Option<FromWorker> {
    Some(FromWorker::Attempted(result.err().map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO))))
}
