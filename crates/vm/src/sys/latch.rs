//! The latch: a page that the node shares with one worker, through which a fork directly wakes the thread that will run the
//! guest. A message would first have to wake a thread that is allowed to receive messages.
//!
//! The node writes and the worker reads. The node never reads the page, so a compromised worker's writes have no effect.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use rustix::thread::futex;
use types::MachineId;
use uuid::Uuid;

use crate::memfd;

const PAGE_LEN: usize = 4096;

/// Layout of the shared page.
#[repr(C)]
#[derive(Debug)]
struct Page {
    is_open: AtomicU32,
    /// The child's ID, in two halves.
    id: [AtomicU64; 2],
}

/// The node's end of the latch.
#[derive(Debug)]
pub(crate) struct Latch(MmapRaw);

impl Latch {
    /// Creates a closed latch, and the memfd from which a worker maps its end.
    pub(crate) fn new() -> io::Result<(Self, File)> {
        // The memfd can be neither shrunk nor grown, so no access to the mapping can fail.
        let memfd = memfd::create("farfork-latch", PAGE_LEN as u64)?;
        Ok((Self(map(&memfd)?), memfd))
    }

    /// Opens the latch, so that the worker starts as the machine `id`.
    pub(crate) fn open(&self, id: MachineId) {
        let page = page_of(&self.0);
        let (high, low) = id.as_uuid().as_u64_pair();
        page.id[0].store(high, Ordering::Relaxed);
        page.id[1].store(low, Ordering::Relaxed);
        page.is_open.store(1, Ordering::Release);
        // This can only fail for an address that is not mapped.
        futex::wake(&page.is_open, futex::Flags::empty(), 1).unwrap_or_default();
    }
}

/// The worker's end of the latch. It is never unmapped, since the thread that waits on it is not allowed to unmap memory.
#[derive(Debug)]
pub(crate) struct Latched(&'static Page);

impl Latched {
    pub(crate) fn over(memfd: &File) -> io::Result<Self> {
        if memfd::size(memfd)? < PAGE_LEN as u64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Ok(Self(page_of(Box::leak(Box::new(map(memfd)?)))))
    }

    /// Waits until the node opens the latch. Returns the ID that the machine gets.
    pub(crate) fn wait(&self) -> MachineId {
        while self.0.is_open.load(Ordering::Acquire) == 0 {
            // Ignore errors and check again: EAGAIN means that the latch has just opened, and EINTR that a signal arrived.
            futex::wait(&self.0.is_open, futex::Flags::empty(), 0, None).unwrap_or_default();
        }
        let [high, low] = [0, 1].map(|half: usize| self.0.id[half].load(Ordering::Relaxed));
        MachineId::from_uuid(Uuid::from_u64_pair(high, low))
    }
}

/// Maps the page read-write and pre-faults it.
fn map(memfd: &File) -> io::Result<MmapRaw> {
    MmapOptions::new().len(PAGE_LEN).populate().map_raw(memfd)
}

fn page_of(mapping: &MmapRaw) -> &Page {
    // SAFETY: `map` has mapped a whole page, which lives as long as `mapping`. Any bytes are a valid `Page`, whose fields are atomic.
    unsafe { &*mapping.as_ptr().cast() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiter_receives_the_id() {
        let (latch, memfd) = Latch::new().unwrap();
        let latched = Latched::over(&memfd).unwrap();
        let id = MachineId::from_uuid(Uuid::from_u128(0x0192_0000_0000_7000_8000_0000_0000_0001));
        let waits = std::thread::spawn(move || latched.wait());
        std::thread::sleep(std::time::Duration::from_millis(20));
        assert!(!waits.is_finished());
        latch.open(id);
        assert_eq!(waits.join().unwrap(), id);
    }

    #[test]
    fn a_file_without_a_page_is_refused() {
        Latched::over(&memfd::create("short", 100).unwrap()).unwrap_err();
    }
}
