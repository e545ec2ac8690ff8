//! The lock of a destination. Without it, one backup could delete data that another has just found there and skipped.
//!
//! A node writes its lock and then lists all locks, so of two nodes at least one sees the other's.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use bucket::{Bucket, BucketError};
use parking_lot::Mutex;

use crate::BackupError;

pub(crate) const DIRECTORY: &str = "locks";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// Age at which other nodes ignore a lock.
const TERM: Duration = Duration::from_mins(5);
/// Time without a renewal after which the holder gives up.
const HOLDER_TERM: Duration = Duration::from_mins(3);

/// A lock, which a thread renews and then deletes.
pub(crate) struct Lock {
    /// Time of the last renewal, by a clock that also runs while the host is suspended.
    renewed: Arc<Mutex<SystemTime>>,
    thread: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Lock {
    /// Takes the lock. The caller must not hold it already: an earlier lock of the same holder counts as abandoned.
    pub(crate) fn take(bucket: &Arc<Bucket>, holder: &str) -> Result<Self, BackupError> {
        let key = format!("{DIRECTORY}/{holder}");
        let renewed = Arc::new(Mutex::new(SystemTime::now()));
        bucket.touch_file(&key)?;
        let (stop, stopped) = mpsc::channel();
        let (of, own, last) = (Arc::clone(bucket), key.clone(), Arc::clone(&renewed));
        let renew = move || {
            while stopped.recv_timeout(RENEWAL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let began = SystemTime::now();
                // A lock that has expired is not taken again: another node may have deleted data meanwhile.
                if is_valid(&last) && of.touch_file(&own).is_ok() && is_valid(&last) {
                    *last.lock() = began;
                }
            }
            of.delete_file(&own).unwrap_or_else(|error| tracing::warn!(%error, "cannot delete the lock of a backup"));
        };
        let thread = std::thread::Builder::new().name("backup-lock".to_owned()).spawn(renew).map_err(BucketError::Threads)?;
        let lock = Self { renewed, thread: Some((stop, thread)) };
        let mut locks = bucket.list_files(DIRECTORY)?;
        // No holder has a dot in its name, unlike the files that file managers and NFS leave.
        locks.retain(|other| !other.key.contains('.'));
        // Both times are by the destination's clock.
        let now = locks.iter().find(|other| other.key == key).ok_or(BackupError::LockLost)?.modified;
        match locks.iter().find(|other| other.key != key && other.modified + TERM > now) {
            Some(other) => Err(BackupError::Locked(other.key.rsplit('/').next().unwrap_or_default().to_owned())),
            None => Ok(lock),
        }
    }

    /// Checks that no other node can have taken the lock.
    pub(crate) fn check(&self) -> Result<(), BackupError> {
        if is_valid(&self.renewed) { Ok(()) } else { Err(BackupError::LockLost) }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            thread.join().unwrap_or_default();
        }
    }
}

fn is_valid(renewed: &Mutex<SystemTime>) -> bool {
    renewed.lock().elapsed().unwrap_or_default() < HOLDER_TERM
}
