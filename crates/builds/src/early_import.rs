//! Stores the finished extents of a disk while the helper is still writing it, since the helper uses only one CPU.
//!
//! This only saves time. The boot imports the whole disk afterwards, and then finds most of its extents in the store.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{SeekFrom, seek};
use store::Hold;
use types::{Digest, EXTENT_LEN, EXTENT_SIZE};

/// Minimum pause between two scans of the file.
const SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// The pause is at least this many times as long as the scan, which is slow for a disk with many files.
const PAUSE_FACTOR: u32 = 4;

/// A running import. The extents that it has stored are protected from the garbage collector until it is dropped.
pub(crate) struct EarlyImport(Arc<Shared>);

struct Shared {
    hold: Hold,
    is_stopped: AtomicBool,
}

impl EarlyImport {
    /// Starts a thread that follows the first `len` bytes of a sparse file.
    pub(crate) fn start(disk: &File, len: u64, hold: Hold) -> io::Result<Self> {
        // Open the file again: a duplicated descriptor would share its offset with the helper, and the scans move it.
        let disk = File::open(format!("/proc/self/fd/{}", disk.as_raw_fd()))?;
        let shared = Arc::new(Shared { hold, is_stopped: AtomicBool::new(false) });
        let import = Self(Arc::clone(&shared));
        // An error only ends this thread. The import of the whole disk reports it if it occurs again.
        let follow = move || shared.follow(&disk, len).unwrap_or_else(|error| tracing::debug!(%error, "early import failed"));
        std::thread::Builder::new().name("early-import".to_owned()).spawn(follow)?;
        Ok(import)
    }

    /// Stops the thread, without waiting for it.
    pub(crate) fn stop(&self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Drop for EarlyImport {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn follow(&self, disk: &File, len: u64) -> io::Result<()> {
        let (mut seen, mut buffer) = (HashSet::new(), vec![0; EXTENT_LEN]);
        let is_running = || !self.is_stopped.load(Ordering::Relaxed);
        while is_running() {
            let started = Instant::now();
            let finished = full_extents(disk, len)?;
            let pause = SCAN_INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
            for extent in finished.into_iter().flatten().take_while(|_| is_running()).filter(|extent| seen.insert(*extent)) {
                disk.read_exact_at(&mut buffer, extent * EXTENT_SIZE)?;
                let digest = store::extent_digest(&buffer);
                if digest != Digest::ZERO_CONTENT {
                    self.hold.put(digest, &buffer).map_err(io::Error::other)?;
                }
            }
            std::thread::sleep(pause.saturating_sub(started.elapsed()));
        }
        Ok(())
    }
}

/// Returns the numbers of the extents that have no holes. They are finished, since the helper writes each block of a file once.
fn full_extents(disk: &File, len: u64) -> io::Result<Vec<Range<u64>>> {
    let (mut ranges, mut offset) = (Vec::new(), 0);
    while offset < len {
        let start = match seek(disk, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => break,
            start => start?,
        };
        offset = seek(disk, SeekFrom::Hole(start))?;
        ranges.extend(Some(start.div_ceil(EXTENT_SIZE)..offset.min(len) / EXTENT_SIZE).filter(|range| !range.is_empty()));
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use store::{Effort, Limits, Store};
    use types::Tenant;

    use super::*;

    #[test]
    fn extents_are_stored_once_they_are_full_and_freed_if_no_image_takes_them() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path(), Limits::default()).unwrap();
        let (disk, hold) = (tempfile::tempfile_in(&directory).unwrap(), store.hold(&Tenant::default()).unwrap());
        disk.set_len(8 * EXTENT_SIZE).unwrap();
        let import = EarlyImport::start(&disk, 4 * EXTENT_SIZE, store.hold(&Tenant::default()).unwrap()).unwrap();
        let write = |byte: u8, offset: u64, len: usize| disk.write_all_at(&vec![byte; len], offset).unwrap();
        let is_stored = |byte: u8| hold.contains(Digest::of(&vec![byte; EXTENT_LEN]));
        let wait = |is_done: &dyn Fn() -> bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !is_done() {
                assert!(Instant::now() < deadline);
                std::thread::sleep(SCAN_INTERVAL);
            }
        };
        write(1, 0, EXTENT_LEN / 2);
        write(3, 4 * EXTENT_SIZE, EXTENT_LEN);
        write(2, 3 * EXTENT_SIZE, EXTENT_LEN);
        wait(&|| is_stored(2));
        write(1, EXTENT_SIZE / 2, EXTENT_LEN / 2);
        wait(&|| is_stored(1));
        assert!(!is_stored(3), "it lies beyond the disk");

        import.stop();
        store.collect(None, Effort::Full).unwrap();
        assert!(is_stored(1));
        drop(import);
        wait(&|| store.collect(None, Effort::Full).is_ok() && store.used_bytes() == 0);
    }
}
