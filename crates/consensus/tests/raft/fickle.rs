//! A simulated disk whose power can be cut.

use std::io;
use std::sync::{Arc, Mutex};

use redb::StorageBackend;

/// Sector size in bytes. A write of one sector is atomic.
const SECTOR: usize = 512;

/// A disk with a volatile write cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolatileDisk(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    /// The current contents, including unsynced writes.
    now: Vec<u8>,
    /// Contents as of the last sync.
    synced: Vec<u8>,
    /// Changes since the last sync.
    since: Vec<Change>,
    /// Number of I/O calls that remain until the simulated power failure.
    calls_left: Option<u64>,
    /// Whether syncing does nothing, which is the bug that the tests must detect.
    skips_sync: bool,
}

#[derive(Clone, Debug)]
enum Change {
    Write(u64, Vec<u8>),
    Length(u64),
}

impl Contents {
    fn call(&mut self) -> io::Result<()> {
        match &mut self.calls_left {
            None => Ok(()),
            Some(0) => Err(io::Error::other("simulated power failure")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
        }
    }
}

fn change(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Length(len) => bytes.resize(usize::try_from(*len).unwrap(), 0),
        Change::Write(at, data) => {
            let at = usize::try_from(*at).unwrap();
            if bytes.len() < at + data.len() {
                bytes.resize(at + data.len(), 0);
            }
            bytes[at..at + data.len()].copy_from_slice(data);
        }
    }
}

impl StorageBackend for VolatileDisk {
    fn len(&self) -> Result<u64, redb::BackendError> {
        Ok(self.0.lock().unwrap().now.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), redb::BackendError> {
        let mut contents = self.0.lock().unwrap();
        contents.call()?;
        let at = usize::try_from(offset).unwrap();
        let there = contents.now.get(at..at + out.len()).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(there);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), redb::BackendError> {
        let mut contents = self.0.lock().unwrap();
        contents.call()?;
        let what = Change::Length(len);
        change(&mut contents.now, &what);
        contents.since.push(what);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), redb::BackendError> {
        let mut contents = self.0.lock().unwrap();
        contents.call()?;
        if !contents.skips_sync {
            for what in std::mem::take(&mut contents.since) {
                change(&mut contents.synced, &what);
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), redb::BackendError> {
        let mut contents = self.0.lock().unwrap();
        contents.call()?;
        let what = Change::Write(offset, data.to_vec());
        change(&mut contents.now, &what);
        contents.since.push(what);
        Ok(())
    }
}

impl VolatileDisk {
    /// Returns the disk after a power failure: a random subset of the unsynced sectors is applied, in random order.
    pub(crate) fn after_power_failure(&self, rng: &mut fastrand::Rng) -> Self {
        let contents = self.0.lock().unwrap();
        let mut bytes = contents.synced.clone();
        let mut parts: Vec<Change> = Vec::new();
        for change in &contents.since {
            match change {
                Change::Length(_) => parts.push(change.clone()),
                Change::Write(at, data) => {
                    for (number, sector) in (0u64..).zip(data.chunks(SECTOR)) {
                        parts.push(Change::Write(at + number * SECTOR as u64, sector.to_vec()));
                    }
                }
            }
        }
        parts.retain(|_| rng.bool());
        rng.shuffle(&mut parts);
        parts.iter().for_each(|part| change(&mut bytes, part));
        let contents = Contents { now: bytes.clone(), synced: bytes, ..Contents::default() };
        Self(Arc::new(Mutex::new(contents)))
    }

    /// Makes every read and write fail after this many more calls.
    pub(crate) fn cut_after(&self, calls: u64) {
        self.0.lock().unwrap().calls_left = Some(calls);
    }

    /// Whether the disk has failed, or is about to.
    pub(crate) fn is_cut(&self) -> bool {
        self.0.lock().unwrap().calls_left.is_some()
    }

    /// Disables or re-enables syncing.
    pub(crate) fn skip_sync(&self, skips: bool) {
        self.0.lock().unwrap().skips_sync = skips;
    }
}
