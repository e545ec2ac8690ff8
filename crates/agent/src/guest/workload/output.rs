//! The log of the workload's output, and the sessions that wait for it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd};
use vsock::VsockStream;

use super::super::log;
use super::super::streams::wait_for;
use super::spill::Spill;
use super::{Workload, unix_ns};
use crate::protocol::workload::{Output, Report};
use crate::protocol::{FrameError, FromAgent, send};

/// The log has at most this many bytes in memory, and at most this fraction of the guest's RAM. Older entries are on the disk.
const BYTES_MAX: u64 = 16 << 20;
const RAM_SHARE: u64 = 32;
/// Memory that an entry takes in addition to its bytes.
const ENTRY_BYTES: u64 = 64;
/// Memory of the entries that are moved to the disk at once.
const BATCH_BYTES: u64 = 256 << 10;

#[derive(Default)]
pub(super) struct Log {
    entries: VecDeque<Output>,
    /// Number of the first entry in memory.
    first: u64,
    /// The entries before it.
    spill: Option<Spill>,
    bytes: u64,
    bytes_max: Option<u64>,
    /// The waiting sessions, by their eventfd.
    readers: BTreeMap<i32, Waiting>,
}

struct Waiting {
    wakeup: Arc<OwnedFd>,
    /// The next entry of a session that must not miss one.
    held: Option<u64>,
}

impl Log {
    pub(super) fn wake_readers(&self) {
        for reader in self.readers.values() {
            // The write fails only if the reader has been woken very often already.
            let _ = rustix::io::write(&reader.wakeup, &1_u64.to_ne_bytes());
        }
    }

    pub(super) fn has_readers(&self) -> bool {
        !self.readers.is_empty()
    }

    pub(super) fn has_lossless_reader(&self) -> bool {
        self.readers.values().any(|reader| reader.held.is_some())
    }

    pub(super) fn forget_readers(&mut self) {
        self.readers.clear();
    }

    /// Removes the log from the disk.
    pub(super) fn erase(&mut self) -> io::Result<()> {
        self.spill.take().map_or(Ok(()), Spill::erase)
    }

    fn oldest(&self) -> u64 {
        self.spill.as_ref().and_then(Spill::first).unwrap_or(self.first)
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn is_full(&mut self) -> bool {
        let bytes_max = self.bytes_max.get_or_insert_with(|| {
            let system = rustix::system::sysinfo();
            BYTES_MAX.min(system.totalram * u64::from(system.mem_unit) / RAM_SHARE)
        });
        self.bytes > *bytes_max
    }

    fn is_held_before(&self, number: u64) -> bool {
        self.readers.values().any(|reader| reader.held.is_some_and(|held| held < number))
    }

    /// Returns the number of entries in the next batch for the disk.
    fn batch_len(&self) -> usize {
        let mut bytes = 0;
        for (index, entry) in self.entries.iter().enumerate() {
            bytes += size_in_memory(entry);
            if bytes >= BATCH_BYTES {
                return index + 1;
            }
        }
        self.entries.len()
    }

    /// Moves the first entries in memory to the disk. If that fails, they and all older ones are lost, which readers notice.
    fn move_to_disk(&mut self, count: usize) {
        let batch: Vec<Output> = self.entries.drain(..count).collect();
        let first = self.first;
        self.first += count as u64;
        self.bytes -= batch.iter().map(size_in_memory).sum::<u64>();

        if self.spill.is_none() {
            match Spill::create() {
                Ok(spill) => self.spill = Some(spill),
                Err(error) => log(&format!("cannot create a file for the container's log: {error}")),
            }
        }
        if let Some(spill) = &mut self.spill
            && let Err(error) = spill.push(first, &batch)
        {
            log(&format!("cannot write the container's log to the disk: {error}"));
        }
    }

    /// Returns an entry that is on the disk with those that follow it in its batch, or none if they cannot be read.
    fn load(&mut self, number: u64) -> VecDeque<Output> {
        let Some(spill) = &mut self.spill else { return VecDeque::new() };
        let entries = spill.read(number).unwrap_or_default();
        if entries.is_empty() {
            spill.forget_all();
        }
        entries
    }
}

fn size_in_memory(entry: &Output) -> u64 {
    ENTRY_BYTES + entry.bytes.len() as u64
}

/// Adds an entry. Blocks while the memory is full and a lossless reader needs its first entries, since the disk may be full too.
pub(super) fn append(workload: &Workload, is_stderr: bool, bytes: &[u8]) {
    let mut state = workload.state.lock();
    while state.log.is_full() {
        // Only this thread adds and removes entries.
        let count = state.log.batch_len();
        let end = state.log.first + count as u64;
        workload.changed.wait_while(&mut state, |state| !state.is_killed && state.log.is_held_before(end));
        state.log.move_to_disk(count);
    }

    state.log.entries.push_back(Output { is_stderr, unix_ns: unix_ns(), bytes: bytes.to_vec() });
    state.log.bytes += ENTRY_BYTES + bytes.len() as u64;
    state.log.wake_readers();
}

/// A session that is woken by changes of the workload.
pub(super) struct Reader<'a> {
    workload: &'a Workload,
    wakeup: Arc<OwnedFd>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(workload: &'a Workload) -> io::Result<Self> {
        let wakeup = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        workload.state.lock().log.readers.insert(wakeup.as_raw_fd(), Waiting { wakeup: Arc::clone(&wakeup), held: None });
        Ok(Self { workload, wakeup })
    }

    /// Waits for a change. The host sends nothing meanwhile, so a readable stream has been closed.
    pub(super) fn wait(&self, stream: &VsockStream) -> Result<(), FrameError> {
        let mut fds = [PollFd::new(&self.wakeup, PollFlags::IN), PollFd::new(stream, PollFlags::IN)];
        if wait_for(&mut fds, None) && !fds[1].revents().is_empty() {
            return Err(FrameError::Gone);
        }

        // The counter is empty if `poll` has failed.
        let _ = rustix::io::read(&self.wakeup, &mut [0; 8]);
        Ok(())
    }

    /// Sends the log, as described at [`WorkloadRequest::Read`](crate::protocol::workload::WorkloadRequest::Read).
    pub(super) fn read(
        &self,
        stream: &mut VsockStream,
        from: Option<u64>,
        until_run: u64,
        is_lossless: bool,
    ) -> Result<(), FrameError> {
        let mut next = None;
        let mut end = None;
        // The entries from `next` on that have been read from the disk.
        let mut loaded = VecDeque::new();
        loop {
            let mut state = self.workload.state.lock();
            if state.status.has_ended(until_run) {
                end.get_or_insert(state.log.next());
            }
            let at = next.or(from).unwrap_or(u64::MAX).clamp(state.log.oldest(), state.log.next());
            if is_lossless {
                self.hold(&mut state.log, at);
            }

            if next != Some(at) {
                loaded.clear();
            }
            if at < state.log.first && loaded.is_empty() {
                loaded = state.log.load(at);
                if loaded.is_empty() {
                    continue;
                }
            }
            let entry = match at.checked_sub(state.log.first) {
                Some(index) => usize::try_from(index).ok().and_then(|index| state.log.entries.get(index)).cloned(),
                None => loaded.pop_front(),
            };
            drop(state);

            if next.replace(at) != Some(at) {
                send(stream, &FromAgent::Workload(Report::Position(at)))?;
            }
            match entry {
                _ if end.is_some_and(|end| at >= end) => break,
                Some(entry) => {
                    send(stream, &FromAgent::Workload(Report::Output(entry)))?;
                    next = Some(at + 1);
                }
                None => self.wait(stream)?,
            }
        }
        send(stream, &FromAgent::Done)?;

        // What was sent would be lost with the machine, so the reader counts until the host has disconnected.
        loop {
            self.wait(stream)?;
        }
    }

    /// Keeps the entries from `next` on in the log.
    fn hold(&self, log: &mut Log, next: u64) {
        log.readers.entry(self.wakeup.as_raw_fd()).and_modify(|reader| reader.held = Some(next));
        self.workload.changed.notify_all();
    }
}

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        self.workload.state.lock().log.readers.remove(&self.wakeup.as_raw_fd());
        self.workload.changed.notify_all();
    }
}
