//! The logs in which children list the blocks that their image's [shared code](super::code) lacks.
//!
//! A log is read when its child has ended, and from time to time before that, since a child may wait long for its work.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use x86::{BlockLog, LoggedBlock};

use super::worker::Worker;
use crate::memfd;
use crate::worker::monotonic_ns;

/// Time between two reads of the log of a running child.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Running time after which a child's log is closed, so that newer children get their turn.
const LIFETIME: Duration = Duration::from_secs(30);

/// The log of one child.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) file: File,
    writer: Weak<Worker>,
    read_bytes: AtomicU64,
    /// The time of the last read on the monotonic clock.
    read_ns: AtomicU64,
}

/// The state of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// It has been read recently, or its child has not run for long.
    Fresh,
    Due,
    /// It is to be read for the last time.
    Complete,
}

impl Log {
    pub(super) fn create(writer: &Arc<Worker>) -> io::Result<Self> {
        let file = memfd::create("farfork-block-log", BlockLog::FILE_LEN as u64)?;
        Ok(Self { file, writer: Arc::downgrade(writer), read_bytes: AtomicU64::new(0), read_ns: AtomicU64::new(0) })
    }

    /// Takes the lock of the child's worker, and may drop the worker.
    pub(super) fn progress(&self) -> Progress {
        let Some(worker) = self.writer.upgrade() else { return Progress::Complete };
        let mail = worker.mail();
        if mail.was_killed || mail.ended.is_some() {
            return Progress::Complete;
        }
        let Some(running) = mail.running else { return Progress::Fresh };

        let since = |time_ns: u64| Duration::from_nanos(monotonic_ns().saturating_sub(time_ns));
        if since(running.received_ns) >= LIFETIME {
            Progress::Complete
        } else if since(running.received_ns.max(self.read_ns.load(Ordering::Relaxed))) >= READ_INTERVAL {
            Progress::Due
        } else {
            Progress::Fresh
        }
    }

    /// Returns the entries that have been added since the last call.
    pub(super) fn read_new(&self) -> io::Result<Vec<LoggedBlock>> {
        self.read_ns.store(monotonic_ns(), Ordering::Relaxed);
        let start = self.read_bytes.load(Ordering::Relaxed);

        // The log is sparse, and written from its start.
        let end = memfd::stored_bytes(&self.file)?.min(BlockLog::FILE_LEN as u64);
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(start)).expect("limited above")];
        self.file.read_exact_at(&mut bytes, start)?;

        let blocks: Vec<LoggedBlock> = LoggedBlock::parse(&bytes).collect();
        self.read_bytes.store(start + size_of_val(&blocks[..]) as u64, Ordering::Relaxed);
        Ok(blocks)
    }
}
