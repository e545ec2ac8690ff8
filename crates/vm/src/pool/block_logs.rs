//! The logs in which children list the blocks that their image's [shared code](super::code) lacks.
//!
//! A log is read when its child has ended, and from time to time before that. A child may wait long for its work, so it keeps
//! its log until another needs the place.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use x86::{BlockLog, LoggedBlock};

use super::PoolError;
use super::worker::Worker;
use crate::memfd;
use crate::worker::monotonic_ns;
use crate::worker::protocol::ToWorker;

/// Time between two reads of the log of a running child. A log that has not grown for so long is quiet.
pub(super) const READ_INTERVAL: Duration = Duration::from_millis(500);

/// The log of one child.
#[derive(Debug)]
pub(super) struct Log {
    file: File,
    writer: Weak<Worker>,
    /// The number of its child among those of the image.
    child: AtomicU64,
    read_bytes: AtomicU64,
    /// On the monotonic clock: when its child was forked, or when a read last found entries.
    grown_ns: AtomicU64,
    has_ended: AtomicBool,
}

impl Log {
    /// Returns `None` if the file cannot be created, since a child also works without a log.
    pub(super) fn create(writer: &Arc<Worker>) -> Option<Arc<Self>> {
        Some(Arc::new(Self {
            file: memfd::create("farfork-block-log", BlockLog::FILE_LEN as u64).ok()?,
            writer: Arc::downgrade(writer),
            child: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            grown_ns: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
        }))
    }

    pub(super) fn send_to(&self, writer: &Worker) -> Result<(), PoolError> {
        writer.send(&ToWorker::BlockLog, &[self.file.as_fd()])
    }

    /// Notes that the writer has become a child with this number.
    pub(super) fn start(&self, child: u64) {
        self.child.store(child, Ordering::Relaxed);
        self.restart_clock();
    }

    pub(super) fn child(&self) -> u64 {
        self.child.load(Ordering::Relaxed)
    }

    fn restart_clock(&self) {
        self.grown_ns.store(monotonic_ns(), Ordering::Relaxed);
    }

    /// Ends the log if this worker, which has exited, was its writer. Returns whether it was.
    pub(super) fn note_exit(&self, worker: &Arc<Worker>) -> bool {
        let is_writer = self.writer.as_ptr() == Arc::as_ptr(worker);
        self.has_ended.fetch_or(is_writer, Ordering::Relaxed);
        is_writer
    }

    pub(super) fn has_ended(&self) -> bool {
        // The writer may have exited before the log was listed.
        self.has_ended.load(Ordering::Relaxed) || self.writer.strong_count() == 0
    }

    /// Whether it is time to read the log.
    pub(super) fn is_due(&self) -> bool {
        self.has_ended() || self.age() >= READ_INTERVAL && self.has_new_entries()
    }

    /// Returns how long the log has not grown, if it is quiet. Its child is then idle, or has the code that it needs.
    pub(super) fn quiet_time(&self) -> Option<Duration> {
        Some(self.age()).filter(|age| *age >= READ_INTERVAL && !self.is_due())
    }

    fn age(&self) -> Duration {
        Duration::from_nanos(monotonic_ns().saturating_sub(self.grown_ns.load(Ordering::Relaxed)))
    }

    fn has_new_entries(&self) -> bool {
        let mut next = [0; size_of::<LoggedBlock>()];
        // The read fails at the end of a full log.
        self.file.read_exact_at(&mut next, self.read_bytes.load(Ordering::Relaxed)).is_ok() && next != [0; _]
    }

    /// Returns the entries that have been added since the last call.
    pub(super) fn read_new(&self) -> io::Result<Vec<LoggedBlock>> {
        let start = self.read_bytes.load(Ordering::Relaxed);

        // The log is sparse, and written from its start. Even if a worker has punched holes, a log that is due must advance.
        let end = memfd::stored_bytes(&self.file)?.max(start + size_of::<LoggedBlock>() as u64).min(BlockLog::FILE_LEN as u64);
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(start)).expect("limited above")];
        self.file.read_exact_at(&mut bytes, start)?;

        let blocks: Vec<LoggedBlock> = LoggedBlock::parse(&bytes).collect();
        self.read_bytes.store(start + size_of_val(&blocks[..]) as u64, Ordering::Relaxed);
        if !blocks.is_empty() {
            self.restart_clock();
        }
        Ok(blocks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_with_holes_does_not_stay_due() {
        let log = Log {
            file: memfd::create("log", BlockLog::FILE_LEN as u64).unwrap(),
            writer: Weak::new(),
            child: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            grown_ns: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
        };
        log.file.write_all_at(&[1; 4096], 0).unwrap();
        assert_eq!(log.read_new().unwrap().len(), 512);

        memfd::punch(&log.file, 0, 4096).unwrap();
        log.file.write_all_at(&[1; 8], 4096).unwrap();
        assert!(log.has_new_entries());
        assert_eq!(log.read_new().unwrap().len(), 1);
        assert!(!log.has_new_entries());
    }
}
