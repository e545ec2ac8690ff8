//! Test-only requests to a worker.

use std::os::fd::OwnedFd;

use serde::{Deserialize, Serialize};

use super::Shared;
use super::protocol::FromWorker;
use crate::harness::{Crash, attempts};
use crate::machine::Machine;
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
}

/// Handles a request. Returns the worker's response, if there is one.
pub(super) fn execute(
    command: TestCommand,
    machine: &Machine,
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
    }
}
