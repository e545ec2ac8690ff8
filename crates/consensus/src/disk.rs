//! Durable storage in one redb file. A transaction's writes are on disk when it returns.
//!
//! redb keeps the file consistent across crashes, but it trusts what it reads, and may panic on a file that was corrupted
//! externally. Such a panic is caught here, and every later call reports the corruption. Each record has a checksum over its
//! key and its bytes, which detects both changed and misplaced data.

use std::any::Any;
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::Once;

use parking_lot::Mutex;
use redb::{Database, ReadableDatabase, ReadableTable, StorageBackend, Table, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::backend::backend;

/// Log entries by index.
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
/// Table of everything other than log entries, such as the vote, keyed by record name.
const RECORDS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("records");
/// Size of redb's cache. It is small because the log is read once at startup, and then mostly written.
const CACHE_BYTES: usize = 8 << 20;
const CHECKSUM_BYTES: usize = 16;
/// The name of the record that holds the [`Inventory`].
const INVENTORY: &str = "inventory";

/// List of the entries and records that the file should contain. Needed because checksums detect corrupt data, but not missing
/// data.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Inventory {
    /// Indexes of the first and the last entry.
    entries: Option<(u64, u64)>,
    /// Names of the records.
    records: Vec<String>,
}

/// Reason why the log file cannot be used.
#[derive(Clone, Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum DiskError {
    #[error("cannot open the Raft log {}: {cause}", path.display())]
    Open { path: PathBuf, cause: String },
    #[error("the Raft log {} is in use by another process", path.display())]
    InUse { path: PathBuf },
    #[error("the log is damaged: {what}")]
    Damaged { what: String },
    #[error("cannot read or write the Raft log: {0}")]
    Io(String),
}

impl DiskError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Open { .. } => "check the file's permissions, and that its file system is mounted",
            Self::InUse { .. } => "stop the other node that uses this data directory",
            Self::Damaged { .. } => {
                "stop the node and run `farfork cluster repair --from-peers`, which rejoins the cluster under a new ID"
            }
            Self::Io(_) => "free space on the file system, check the kernel log for I/O errors, and restart the node",
        }
    }
}

impl From<DiskError> for io::Error {
    fn from(error: DiskError) -> Self {
        Self::other(error)
    }
}

/// Handle to the log file. Clones share the file.
#[derive(Clone)]
pub struct Disk {
    open: Arc<Mutex<Open>>,
    executor: Executor,
}

/// Selects the thread on which disk I/O runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executor {
    /// On a thread for blocking work, so that no async task waits for the disk.
    Thread,
    /// On the calling thread. For simulations, where nothing may run outside of virtual time.
    Caller,
}

enum Open {
    Good(Closing),
    /// The database has failed with this error, and is not read or written again.
    Bad(DiskError),
}

/// Closes the database on drop. Closing writes to the file, so it may be the first operation that hits corrupt data.
struct Closing(Option<Database>);

impl Drop for Closing {
    fn drop(&mut self) {
        let database = self.0.take();
        if let Err(error) = catch_panic(move || drop(database)) {
            tracing::error!(%error, "cannot close the Raft log");
        }
    }
}

/// A write transaction.
pub struct Writing<'a> {
    entries: Table<'a, u64, &'static [u8]>,
    records: Table<'a, &'static str, &'static [u8]>,
}

impl Disk {
    /// Creates the log file of a new member. Once the file has been created, its absence is treated as damage.
    ///
    /// # Errors
    /// Fails if the file already exists or cannot be written.
    pub fn create(path: &Path) -> Result<Self, DiskError> {
        let failed = |error: io::Error| DiskError::Open { path: path.to_owned(), cause: error.to_string() };
        if path.exists() {
            return Err(failed(io::ErrorKind::AlreadyExists.into()));
        }
        // Write a temporary file, and rename it into place once it is complete. A temporary file left by an earlier attempt was
        // never used by a member, so it is safe to overwrite.
        let new = path.with_extension("new");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&new).map_err(failed)?;
        let disk = Self::open_with(path, true, |builder| builder.create_with_backend(backend(file)))?;
        std::fs::rename(&new, path).map_err(failed)?;
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        Ok(disk)
    }

    /// Opens the existing log file of a member.
    ///
    /// # Errors
    /// Fails if the file is missing, damaged, unreadable or in use. The file is left unchanged.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        let failed = |error: io::Error| DiskError::Open { path: path.to_owned(), cause: error.to_string() };
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(DiskError::Damaged { what: format!("{} is missing", path.display()) });
            }
            opened => opened.map_err(failed)?,
        };
        if file.metadata().map_err(failed)?.len() == 0 {
            return Err(DiskError::Damaged { what: format!("{} is empty", path.display()) });
        }
        Self::open_with(path, false, |builder| builder.create_with_backend(backend(file)))
    }

    /// Opens the store on a custom backend, for tests that simulate power failures.
    ///
    /// # Errors
    /// Fails if the backend's contents are damaged or unreadable.
    pub fn open_on(backend: impl StorageBackend) -> Result<Self, DiskError> {
        Self::open_with(Path::new("(not a file)"), true, |builder| builder.create_with_backend(backend))
    }

    /// Selects the thread on which disk I/O runs.
    #[must_use]
    pub fn on(self, executor: Executor) -> Self {
        Self { executor, ..self }
    }

    /// Runs `work` on the disk's [`Executor`].
    ///
    /// # Errors
    /// Returns the error of `work`, converted to the type that openraft expects.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, DiskError> + Send + 'static,
    ) -> io::Result<T> {
        let disk = self.clone();
        Ok(match self.executor {
            Executor::Thread => tokio::task::spawn_blocking(move || work(&disk)).await.map_err(io::Error::other)??,
            Executor::Caller => work(&disk)?,
        })
    }

    fn open_with(
        path: &Path,
        may_be_new: bool,
        open: impl FnOnce(&mut redb::Builder) -> Result<Database, redb::DatabaseError>,
    ) -> Result<Self, DiskError> {
        let opened = catch_panic(|| {
            let mut database = open(Database::builder().set_cache_size(CACHE_BYTES))?;
            // After a clean shutdown redb does not verify its page checksums. Corrupt keys in a branch page would pass the scan
            // in `check`, and make later lookups miss entries.
            database.check_integrity()?;
            Ok(database)
        })?;
        let database = opened.map_err(|error| match error {
            redb::DatabaseError::DatabaseAlreadyOpen => DiskError::InUse { path: path.to_owned() },
            redb::DatabaseError::Storage(redb::StorageError::Io(error)) if !is_corruption(&error) => {
                DiskError::Open { path: path.to_owned(), cause: error.to_string() }
            }
            other => DiskError::Damaged { what: other.to_string() },
        })?;
        let disk = Self { open: Arc::new(Mutex::new(Open::Good(Closing(Some(database))))), executor: Executor::Thread };
        // Check before writing anything, so that a damaged file is left unchanged.
        disk.check(may_be_new)?;
        // An empty write transaction creates the `entries` and `records` tables.
        disk.write(|_| Ok(()))?;
        Ok(disk)
    }

    /// Reads the whole file to detect damage before anything relies on it. The inventory, which every transaction updates,
    /// reveals missing data.
    fn check(&self, may_be_new: bool) -> Result<(), DiskError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let tables = (reading.open_table(ENTRIES), reading.open_table(RECORDS));
            let (entries, records) = match tables {
                (Err(redb::TableError::TableDoesNotExist(_)), Err(redb::TableError::TableDoesNotExist(_))) if may_be_new => {
                    return Ok(());
                }
                (entries, records) => (entries.map_err(from_redb)?, records.map_err(from_redb)?),
            };
            let mut found = Inventory::default();
            for item in entries.iter().map_err(from_redb)? {
                let (index, bytes) = item.map_err(from_redb)?;
                let index = index.value();
                let (first, last) = found.entries.unwrap_or((index, index.wrapping_sub(1)));
                if last.wrapping_add(1) != index {
                    return Err(DiskError::Damaged { what: format!("entry {} is missing", last.wrapping_add(1)) });
                }
                checked(&entry_label(index), bytes.value())?;
                found.entries = Some((first, index));
            }
            let mut expected = None;
            for item in records.iter().map_err(from_redb)? {
                let (name, bytes) = item.map_err(from_redb)?;
                if name.value() == INVENTORY {
                    expected = Some(decoded::<Inventory>(INVENTORY, bytes.value())?);
                } else {
                    checked(name.value(), bytes.value())?;
                    found.records.push(name.value().to_owned());
                }
            }
            if expected.as_ref() != Some(&found) {
                return Err(DiskError::Damaged { what: format!("found {found:?}, expected {expected:?}") });
            }
            Ok(())
        })
    }

    /// Runs an atomic write transaction. On success, all of it is on disk.
    ///
    /// # Errors
    /// Fails on an I/O error, on damage, or if `write` fails.
    pub fn write<T>(&self, write: impl FnOnce(&mut Writing<'_>) -> Result<T, DiskError>) -> Result<T, DiskError> {
        self.with(|database| {
            let mut transaction = database.begin_write().map_err(from_redb)?;
            // Without two-phase commit, redb treats corrupt pages in the last transaction as an interrupted commit, and
            // silently rolls the transaction back.
            transaction.set_two_phase_commit(true);
            let written = {
                let entries = transaction.open_table(ENTRIES).map_err(from_redb)?;
                let records = transaction.open_table(RECORDS).map_err(from_redb)?;
                let mut writing = Writing { entries, records };
                let written = write(&mut writing)?;
                writing.update_inventory()?;
                written
            };
            transaction.commit().map_err(from_redb)?;
            Ok(written)
        })
    }

    /// Reads a record.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, DiskError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let records = reading.open_table(RECORDS).map_err(from_redb)?;
            let bytes = records.get(name).map_err(from_redb)?;
            bytes.map(|bytes| decoded(name, bytes.value())).transpose()
        })
    }

    /// Reads the entries `from..to`, as many as fit into `bytes_max`, but at least one.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn entries<T: DeserializeOwned>(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<T>, DiskError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let entries = reading.open_table(ENTRIES).map_err(from_redb)?;
            let (mut read, mut sum) = (Vec::new(), 0);
            for item in entries.range(from..to.max(from)).map_err(from_redb)? {
                let (index, bytes) = item.map_err(from_redb)?;
                sum += bytes.value().len();
                if sum > bytes_max && !read.is_empty() {
                    break;
                }
                read.push(decoded(&entry_label(index.value()), bytes.value())?);
            }
            Ok(read)
        })
    }

    /// Reads the last entry.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn last_entry<T: DeserializeOwned>(&self) -> Result<Option<T>, DiskError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let entries = reading.open_table(ENTRIES).map_err(from_redb)?;
            let last = entries.last().map_err(from_redb)?;
            last.map(|(index, bytes)| decoded(&entry_label(index.value()), bytes.value())).transpose()
        })
    }

    /// Runs `work` on the database. After the first error the file is not touched again.
    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let mut open = self.open.lock();
        let database = match &*open {
            Open::Good(Closing(database)) => database.as_ref().expect("the database is only taken on drop"),
            Open::Bad(error) => return Err(error.clone()),
        };
        let outcome = catch_panic(|| work(database)).and_then(|outcome| outcome);
        if let Err(error) = &outcome {
            *open = Open::Bad(error.clone());
        }
        outcome
    }
}

impl Writing<'_> {
    /// Writes an entry.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn put_entry(&mut self, index: u64, entry: &impl Serialize) -> Result<(), DiskError> {
        let bytes = encoded(&entry_label(index), entry);
        self.entries.insert(index, &*bytes).map(drop).map_err(from_redb)
    }

    /// Removes the entries in this range.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn remove_entries(&mut self, range: impl redb::KeyRange<u64>) -> Result<(), DiskError> {
        self.entries.retain_in(range, |_, _| false).map_err(from_redb)
    }

    /// Writes a record.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn put_record(&mut self, name: &str, record: &impl Serialize) -> Result<(), DiskError> {
        let bytes = encoded(name, record);
        self.records.insert(name, &*bytes).map(drop).map_err(from_redb)
    }

    /// Updates the inventory to match the file's contents.
    fn update_inventory(&mut self) -> Result<(), DiskError> {
        let index = |found: Option<(redb::AccessGuard<'_, u64>, _)>| {
            found.map(|(index, _): (_, redb::AccessGuard<'_, &[u8]>)| index.value())
        };
        let (first, last) = (index(self.entries.first().map_err(from_redb)?), index(self.entries.last().map_err(from_redb)?));
        let mut records = Vec::new();
        for item in self.records.iter().map_err(from_redb)? {
            let (name, _) = item.map_err(from_redb)?;
            records.extend((name.value() != INVENTORY).then(|| name.value().to_owned()));
        }
        self.put_record(INVENTORY, &Inventory { entries: first.zip(last), records })
    }

    /// Reads a record, including this transaction's uncommitted writes.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is damaged.
    pub fn record<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, DiskError> {
        let bytes = self.records.get(name).map_err(from_redb)?;
        bytes.map(|bytes| decoded(name, bytes.value())).transpose()
    }
}

thread_local! {
    /// Whether this thread is inside [`catch_panic`].
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Converts panics to errors, since redb panics on some damaged files.
///
/// # Errors
/// [`DiskError::Damaged`] if `work` panics.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DiskError> {
    static INSTALL_HOOK: Once = Once::new();
    // Suppress the panic message: the error has a remedy, and redb's backtrace would only alarm the user.
    INSTALL_HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_EXPECTED.get() {
                previous_hook(panic);
            }
        }));
    });
    IS_EXPECTED.set(true);
    let done = catch_unwind(AssertUnwindSafe(work));
    IS_EXPECTED.set(false);
    done.map_err(|panic| DiskError::Damaged { what: panic_message(&*panic) })
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("redb failed an internal check: {}", text.unwrap_or("no message"))
}

/// Converts an error of redb, and tells a failing disk from a damaged file.
pub fn from_redb(error: impl Into<redb::Error>) -> DiskError {
    match error.into() {
        redb::Error::Io(error) if !is_corruption(&error) => DiskError::Io(error.to_string()),
        redb::Error::PreviousIo => DiskError::Io("an earlier write failed".to_owned()),
        other => DiskError::Damaged { what: other.to_string() },
    }
}

/// Whether an I/O error means a truncated or corrupt file rather than a failing disk.
#[must_use]
pub fn is_corruption(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData)
}

fn entry_label(index: u64) -> String {
    format!("entry {index}")
}

/// Encodes a record with a checksum that also covers `label`.
///
/// # Panics
/// If postcard cannot encode the value.
pub fn encoded(label: &str, value: &impl Serialize) -> Vec<u8> {
    let body = postcard::to_vec(value).expect("postcard can encode stored records");
    [&checksum(label, &body)[..], &body].concat()
}

/// Decodes what [`encoded`] has returned for the same label.
///
/// # Errors
/// [`DiskError::Damaged`] if the checksum or the encoding is wrong.
pub fn decoded<T: DeserializeOwned>(label: &str, bytes: &[u8]) -> Result<T, DiskError> {
    let body = checked(label, bytes)?;
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(DiskError::Damaged { what: format!("{label} has trailing bytes") }),
        Err(error) => Err(DiskError::Damaged { what: format!("cannot decode {label} ({error})") }),
    }
}

fn checked<'a>(label: &str, bytes: &'a [u8]) -> Result<&'a [u8], DiskError> {
    match bytes.split_at_checked(CHECKSUM_BYTES) {
        Some((stored, body)) if stored == checksum(label, body) => Ok(body),
        _ => Err(DiskError::Damaged { what: format!("checksum mismatch in {label}") }),
    }
}

fn checksum(label: &str, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&(label.len() as u64).to_le_bytes()).update(label.as_bytes()).update(body);
    let mut sum = [0; CHECKSUM_BYTES];
    sum.copy_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_BYTES]);
    sum
}
