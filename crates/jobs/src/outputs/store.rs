//! A node's database for jobs: outputs of its own tasks, copies of other nodes' outputs, and payloads. Writes are on disk when
//! the call returns.
//!
//! A damaged file is renamed and replaced by an empty one. Its contents are also on another node, or the tasks run again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use consensus::disk::{DiskError, catch_panic, decoded, encoded, from_redb, is_corruption};
use control::state::{Job, JobId};
use parking_lot::{Mutex, RwLock};
use redb::{Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};
use thiserror::Error;
use types::{Digest, Epoch, NodeId};
use uuid::Uuid;

use super::record::{Attempt, OutputsResponse, Record};

/// Outputs by job, task, epoch and node.
const OUTPUTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("outputs");
/// Payloads by digest.
const PAYLOADS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("payloads");
/// The stamp of each job's outputs and of each payload, by job ID or digest. Earlier releases did not write them.
const STAMPS: TableDefinition<'_, &[u8], &str> = TableDefinition::new("stamps");
/// Size of each job's records in bytes. Earlier releases did not write it.
const SIZES: TableDefinition<'_, &[u8], u64> = TableDefinition::new("sizes");
const FILE: &str = "jobs.redb";
/// Size of redb's cache.
const CACHE_BYTES: usize = 16 << 20;
/// Disk space that is left free for other uses. A node that cannot write its Raft log drops out of its cluster.
const RESERVE_BYTES: u64 = 64 << 20;
/// Retention of a payload that no job refers to. A payload is stored before its job is submitted.
const UNKNOWN_RETENTION: Duration = Duration::from_mins(10);
/// How long the payload of a removed job is kept: a job with the same payload may be about to be submitted.
const RELEASED_RETENTION: Duration = Duration::from_secs(45);
const REMOVE_BATCH: usize = 2000;
/// The file is compacted once the removed bytes exceed its size divided by `COMPACT_SHARE`, or when less than
/// `COMPACT_BELOW_BYTES` of disk space is left. Compaction blocks readers and writers, so it is not done after every job.
const COMPACT_SHARE: u64 = 8;
const COMPACT_BELOW_BYTES: u64 = 512 << 20;

/// Reason why outputs or payloads cannot be stored or read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum StoreError {
    #[error("the disk of {} is full: {free} bytes are free, and {RESERVE_BYTES} are reserved for the node itself", path.display())]
    Full { path: PathBuf, free: u64 },
    #[error("cannot read or write the job outputs in {}: {cause}", path.display())]
    Io { path: PathBuf, cause: String },
}

impl StoreError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Full { .. } => "free space on that disk, or remove finished jobs: farfork job rm",
            Self::Io { .. } => "check the kernel log for I/O errors, and restart the node",
        }
    }
}

/// The outputs and payloads on a node's disk.
pub struct Store {
    directory: PathBuf,
    /// Write-locked only for compaction.
    database: RwLock<Database>,
    /// Bytes that were removed since the file was last compacted.
    removed_bytes: AtomicU64,
    /// The stamp that new outputs and payloads get. Only what has it belongs to this node's cluster.
    stamp: String,
    /// The jobs that have outputs here.
    jobs: Mutex<BTreeMap<JobId, StoredJob>>,
    /// The jobs that may have outputs of stopped tasks here that the catalog lacks, each with a version that every such write changes.
    unchecked: Mutex<BTreeMap<JobId, u64>>,
    /// Stored payloads that are not in the cluster's state, each with the time of its deletion.
    unused: Mutex<BTreeMap<Digest, Instant>>,
    /// The size of each stored payload. After a restart, [`Self::clear_payloads`] fills it.
    payload_sizes: Mutex<BTreeMap<Digest, u64>>,
}

/// A job's rows in [`STAMPS`] and [`SIZES`].
struct StoredJob {
    stamp: Option<String>,
    bytes: u64,
}

impl Store {
    /// Opens the database in this directory, or creates it.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the file cannot be opened or created.
    pub fn open(directory: &Path, stamp: String) -> Result<Self, StoreError> {
        let file = directory.join(FILE);
        let io = |cause: String| StoreError::Io { path: directory.to_owned(), cause };
        let database = match opened(&file) {
            Err(error @ DiskError::Damaged { .. }) => {
                let aside = directory.join(format!("{FILE}.damaged"));
                tracing::error!(
                    %error,
                    file = %aside.display(),
                    "the job output store is damaged: renaming it and starting an empty one"
                );
                std::fs::rename(&file, &aside).map_err(|error| io(error.to_string()))?;
                opened(&file)
            }
            opened => opened,
        };
        let database = RwLock::new(database.map_err(|error| io(error.to_string()))?);
        let (directory, removed_bytes) = (directory.to_owned(), AtomicU64::new(0));
        let store = Self {
            directory,
            database,
            removed_bytes,
            stamp,
            jobs: Mutex::default(),
            unchecked: Mutex::default(),
            unused: Mutex::default(),
            payload_sizes: Mutex::default(),
        };
        // Outputs in a damaged part of the file are as good as lost, and must not keep the node from starting.
        match store.with(stored_jobs) {
            Ok(jobs) => *store.jobs.lock() = jobs,
            Err(error) => tracing::error!(%error, remedy = error.remedy(), "cannot list the stored outputs"),
        }
        *store.unchecked.lock() = store.jobs().into_keys().map(|job| (job, 0)).collect();
        Ok(store)
    }

    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, DiskError>) -> Result<T, StoreError> {
        let database = self.database.read();
        catch_panic(|| work(&database)).and_then(|done| done).map_err(|error| self.io_error(&error))
    }

    fn io_error(&self, cause: &dyn std::fmt::Display) -> StoreError {
        StoreError::Io { path: self.directory.clone(), cause: cause.to_string() }
    }

    fn free_bytes(&self) -> Result<u64, StoreError> {
        let stat = rustix::fs::statvfs(&self.directory).map_err(|error| self.io_error(&error))?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    fn check_free_space(&self, bytes: usize) -> Result<(), StoreError> {
        let full = |free| StoreError::Full { path: self.directory.clone(), free };
        let free = self.free_bytes()?;
        if free < RESERVE_BYTES + bytes as u64 { Err(full(free)) } else { Ok(()) }
    }

    /// Stores records. An existing record is not overwritten.
    ///
    /// # Errors
    /// Fails if the disk is full, or on an I/O error. No record is stored.
    pub fn put(&self, records: &[(Attempt, Record)]) -> Result<(), StoreError> {
        self.check_free_space(records.iter().map(|(_, record)| record.bytes()).sum())?;
        self.with(|database| {
            let writing = database.begin_write().map_err(from_redb)?;
            let mut added = BTreeMap::<JobId, u64>::new();
            {
                let mut outputs = writing.open_table(OUTPUTS).map_err(from_redb)?;
                for (of, record) in records {
                    let key = key_of(of);
                    if outputs.get(&key[..]).map_err(from_redb)?.is_none() {
                        let bytes = encoded(&checksum_label(&key), record);
                        outputs.insert(&key[..], &bytes[..]).map_err(from_redb)?;
                        *added.entry(of.job).or_default() += bytes.len() as u64;
                    }
                }
            }
            added.into_iter().try_for_each(|(job, bytes)| self.record_job(&writing, job, bytes))?;
            writing.commit().map_err(from_redb)
        })?;
        for (of, _) in records.iter().filter(|(of, _)| of.epoch >= Job::STOP_EPOCH_MIN) {
            *self.unchecked.lock().entry(of.job).or_default() += 1;
        }
        Ok(())
    }

    /// Returns the jobs that may have outputs of stopped tasks here that the catalog lacks, with their versions.
    pub(crate) fn unchecked_jobs(&self) -> BTreeMap<JobId, u64> {
        self.unchecked.lock().clone()
    }

    /// Removes a job from [`Self::unchecked_jobs`], unless its version has changed.
    pub(crate) fn mark_checked(&self, job: JobId, version: u64) {
        let mut unchecked = self.unchecked.lock();
        if unchecked.get(&job) == Some(&version) {
            unchecked.remove(&job);
        }
    }

    /// Lists the stored attempts of these tasks that have this epoch.
    pub(crate) fn attempts(&self, job: JobId, tasks: &[Range<u32>], epoch: Epoch) -> Result<Vec<Attempt>, StoreError> {
        let first_key = |task: u32| key_of(&Attempt { job, task, epoch: Epoch(0), node: NodeId::from_uuid(Uuid::nil()) });
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let outputs = reading.open_table(OUTPUTS).map_err(from_redb)?;
            let mut attempts = Vec::new();
            for range in tasks {
                for item in outputs.range(&first_key(range.start)[..]..&first_key(range.end)[..]).map_err(from_redb)? {
                    attempts.extend(attempt_of(item.map_err(from_redb)?.0.value()).filter(|of| of.epoch == epoch));
                }
            }
            Ok(attempts)
        })
    }

    /// Returns the records of these attempts, with their collected files if `with_files` is set. Returns as many records as fit
    /// into `bytes_max`, but at least one if any exists.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn get(&self, tries: &[Attempt], with_files: bool, bytes_max: usize) -> Result<OutputsResponse, StoreError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let outputs = reading.open_table(OUTPUTS).map_err(from_redb)?;
            let (mut response, mut sum) = (OutputsResponse { records: Vec::new(), is_cut: false }, 0);
            for of in tries {
                let key = key_of(of);
                let Some(bytes) = outputs.get(&key[..]).map_err(from_redb)? else { continue };
                let mut record: Record = match decoded(&checksum_label(&key), bytes.value()) {
                    Ok(record) => record,
                    Err(error) => {
                        // Skipping a corrupt record is safe: the requester then reads another node's copy.
                        tracing::error!(%error, job = %of.job, task = of.task, "skipping a corrupt task output");
                        continue;
                    }
                };
                if !with_files {
                    record.files = Vec::new();
                }
                sum += record.bytes();
                if sum > bytes_max && !response.records.is_empty() {
                    response.is_cut = true;
                    break;
                }
                response.records.push((*of, record));
            }
            Ok(response)
        })
    }

    /// Stores a payload, and returns its digest.
    ///
    /// # Errors
    /// Fails if the disk is full, or on an I/O error.
    pub fn put_payload(&self, payload: &[u8]) -> Result<Digest, StoreError> {
        let digest = Digest::of(payload);
        self.check_free_space(payload.len())?;
        self.with(|database| {
            let writing = database.begin_write().map_err(from_redb)?;
            // Cancel any pending deletion of this payload. Write transactions are serialized, so a concurrent removal has
            // either deleted the payload before this write, or will see the cancellation.
            self.unused.lock().remove(&digest);
            self.put_stamp(&writing, digest.as_bytes())?;
            writing.open_table(PAYLOADS).map_err(from_redb)?.insert(&digest.as_bytes()[..], payload).map_err(from_redb)?;
            writing.commit().map_err(from_redb)
        })?;
        self.payload_sizes.lock().insert(digest, payload.len() as u64);
        Ok(digest)
    }

    /// Returns the total size of those of these payloads that are stored here.
    #[must_use]
    pub fn payload_bytes(&self, digests: &BTreeSet<Digest>) -> u64 {
        let sizes = self.payload_sizes.lock();
        digests.iter().filter_map(|digest| sizes.get(digest)).sum()
    }

    /// Returns a payload, if it is stored here and matches its digest.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn payload(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let payloads = reading.open_table(PAYLOADS).map_err(from_redb)?;
            let bytes = payloads.get(&digest.as_bytes()[..]).map_err(from_redb)?.map(|bytes| bytes.value().to_vec());
            Ok(bytes.filter(|bytes| Digest::of(bytes) == digest))
        })
    }

    /// Returns the number of a job's records in this store.
    #[cfg(test)]
    fn count(&self, job: JobId) -> Result<u64, StoreError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let outputs = reading.open_table(OUTPUTS).map_err(from_redb)?;
            let (first, last) = key_range(job);
            Ok(outputs.range(&first[..]..=&last[..]).map_err(from_redb)?.count() as u64)
        })
    }

    /// Returns the jobs that have outputs here, with their stamps.
    #[must_use]
    pub fn jobs(&self) -> BTreeMap<JobId, Option<String>> {
        self.jobs.lock().iter().map(|(job, stored)| (*job, stored.stamp.clone())).collect()
    }

    /// Returns the size in bytes of the outputs of the jobs for which `is_wanted` is true. Does not block.
    pub fn bytes_of(&self, is_wanted: impl Fn(&JobId) -> bool) -> u64 {
        self.jobs.lock().iter().filter(|(job, _)| is_wanted(job)).map(|(_, stored)| stored.bytes).sum()
    }

    /// Stamps the outputs of a job.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub fn adopt_job(&self, job: JobId) -> Result<(), StoreError> {
        self.with(|database| {
            let writing = database.begin_write().map_err(from_redb)?;
            if self.jobs.lock().contains_key(&job) {
                self.record_job(&writing, job, 0)?;
            }
            writing.commit().map_err(from_redb)
        })
    }

    /// Removes a job's outputs. Works in batches, so that other writers are not blocked for the whole removal.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub fn remove_job(&self, job: JobId) -> Result<(), StoreError> {
        while self.remove_batch(job)? == REMOVE_BATCH {}
        self.compact()
    }

    /// Records that the last job with this payload was removed, so that [`Store::clear_payloads`] removes the payload soon.
    pub fn release_payload(&self, digest: Digest, now: Instant) {
        self.unused.lock().insert(digest, now + RELEASED_RETENTION);
    }

    /// Stamps the payloads in `listed`, and removes the stamped ones that have been missing from it for longer than their retention
    /// time. Returns those.
    ///
    /// # Errors
    /// Fails if the database cannot be read or written.
    pub fn clear_payloads(&self, listed: &BTreeSet<Digest>, now: Instant) -> Result<Vec<Digest>, StoreError> {
        let (mut unstamped, mut unlisted) = (Vec::new(), BTreeSet::new());
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let stamps = reading.open_table(STAMPS).map_err(from_redb)?;
            for item in reading.open_table(PAYLOADS).map_err(from_redb)?.iter().map_err(from_redb)? {
                let (key, payload) = item.map_err(from_redb)?;
                let Ok(digest) = key.value().try_into().map(Digest::from_bytes) else { continue };
                self.payload_sizes.lock().insert(digest, payload.value().len() as u64);
                let is_owned =
                    stamps.get(&digest.as_bytes()[..]).map_err(from_redb)?.is_some_and(|of| of.value() == self.stamp);
                match (listed.contains(&digest), is_owned) {
                    (true, false) => unstamped.push(digest),
                    (false, true) => _ = unlisted.insert(digest),
                    _ => {}
                }
            }
            if unstamped.is_empty() {
                return Ok(());
            }
            let writing = database.begin_write().map_err(from_redb)?;
            unstamped.iter().try_for_each(|digest| self.put_stamp(&writing, digest.as_bytes()))?;
            writing.commit().map_err(from_redb)
        })?;
        let due: Vec<Digest> = {
            let mut unused = self.unused.lock();
            unused.retain(|digest, _| unlisted.contains(digest));
            unlisted.into_iter().filter(|digest| *unused.entry(*digest).or_insert(now + UNKNOWN_RETENTION) <= now).collect()
        };
        due.iter().try_for_each(|digest| self.remove_payload(*digest))?;
        self.compact().map(|()| due)
    }

    /// Stamps a job's outputs, and adds to their size.
    fn record_job(&self, writing: &WriteTransaction, job: JobId, added_bytes: u64) -> Result<(), DiskError> {
        // Write transactions are serialized, so the map changes in the same order as the file.
        let bytes = self.jobs.lock().get(&job).map_or(0, |stored| stored.bytes) + added_bytes;
        self.jobs.lock().insert(job, StoredJob { stamp: Some(self.stamp.clone()), bytes });
        writing.open_table(SIZES).map_err(from_redb)?.insert(&job.0.as_bytes()[..], bytes).map_err(from_redb)?;
        self.put_stamp(writing, job.0.as_bytes())
    }

    fn put_stamp(&self, writing: &WriteTransaction, key: &[u8]) -> Result<(), DiskError> {
        writing.open_table(STAMPS).map_err(from_redb)?.insert(key, self.stamp.as_str()).map(drop).map_err(from_redb)
    }

    /// Returns free pages to the file system, if enough was removed. By itself redb only shrinks a file whose end is free.
    fn compact(&self) -> Result<(), StoreError> {
        let removed_bytes = self.removed_bytes.load(Ordering::Relaxed);
        if removed_bytes == 0 {
            return Ok(());
        }
        let file_bytes = self.directory.join(FILE).metadata().map_err(|error| self.io_error(&error))?.blocks() * 512;
        if removed_bytes < file_bytes / COMPACT_SHARE && self.free_bytes()? >= COMPACT_BELOW_BYTES {
            return Ok(());
        }
        let mut database = self.database.write();
        self.removed_bytes.store(0, Ordering::Relaxed);
        let compacted =
            catch_panic(|| database.compact(redb::CompactionMode::Balanced).map_err(from_redb)).and_then(|done| done);
        compacted.map(drop).map_err(|error| self.io_error(&error))
    }

    /// Removes a payload, unless `put_payload` has stored it again since it was scheduled for deletion.
    fn remove_payload(&self, digest: Digest) -> Result<(), StoreError> {
        self.with(|database| {
            let writing = database.begin_write().map_err(from_redb)?;
            if self.unused.lock().remove(&digest).is_some() {
                self.payload_sizes.lock().remove(&digest);
                let key = &digest.as_bytes()[..];
                let mut payloads = writing.open_table(PAYLOADS).map_err(from_redb)?;
                let bytes = payloads.remove(key).map_err(from_redb)?.map_or(0, |payload| payload.value().len());
                self.removed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                writing.open_table(STAMPS).map_err(from_redb)?.remove(key).map_err(from_redb)?;
            }
            writing.commit().map_err(from_redb)
        })
    }

    /// Removes up to `REMOVE_BATCH` of a job's outputs, and returns how many.
    fn remove_batch(&self, job: JobId) -> Result<usize, StoreError> {
        self.with(|database| {
            let writing = database.begin_write().map_err(from_redb)?;
            let mut removed = 0;
            {
                let mut outputs = writing.open_table(OUTPUTS).map_err(from_redb)?;
                let (first, last) = key_range(job);
                for item in outputs.extract_if(&first[..]..=&last[..], |_, _| true).map_err(from_redb)?.take(REMOVE_BATCH) {
                    let (_, output) = item.map_err(from_redb)?;
                    self.removed_bytes.fetch_add(output.value().len() as u64, Ordering::Relaxed);
                    removed += 1;
                }
            }
            if removed < REMOVE_BATCH {
                writing.open_table(STAMPS).map_err(from_redb)?.remove(&job.0.as_bytes()[..]).map_err(from_redb)?;
                writing.open_table(SIZES).map_err(from_redb)?.remove(&job.0.as_bytes()[..]).map_err(from_redb)?;
                self.jobs.lock().remove(&job);
            }
            writing.commit().map_err(from_redb)?;
            Ok(removed)
        })
    }

    /// Whether the store has neither outputs nor payloads.
    ///
    /// # Errors
    /// Fails if the database cannot be read.
    pub fn is_empty(&self) -> Result<bool, StoreError> {
        self.with(|database| {
            let reading = database.begin_read().map_err(from_redb)?;
            let outputs = reading.open_table(OUTPUTS).map_err(from_redb)?.is_empty().map_err(from_redb)?;
            Ok(outputs && reading.open_table(PAYLOADS).map_err(from_redb)?.is_empty().map_err(from_redb)?)
        })
    }
}

/// Opens the database file, and creates its tables.
fn opened(file: &Path) -> Result<Database, DiskError> {
    catch_panic(|| {
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(file);
        let database = database.map_err(|error| match error {
            redb::DatabaseError::Storage(redb::StorageError::Io(error)) if !is_corruption(&error) => {
                DiskError::Io(error.to_string())
            }
            other => DiskError::Damaged { what: other.to_string() },
        })?;
        let writing = database.begin_write().map_err(from_redb)?;
        writing.open_table(OUTPUTS).map_err(from_redb)?;
        writing.open_table(PAYLOADS).map_err(from_redb)?;
        writing.open_table(STAMPS).map_err(from_redb)?;
        writing.open_table(SIZES).map_err(from_redb)?;
        writing.commit().map_err(from_redb)?;
        Ok(database)
    })?
}

/// Returns the jobs that have outputs in a database.
fn stored_jobs(database: &Database) -> Result<BTreeMap<JobId, StoredJob>, DiskError> {
    let reading = database.begin_read().map_err(from_redb)?;
    let outputs = reading.open_table(OUTPUTS).map_err(from_redb)?;
    let stamps = reading.open_table(STAMPS).map_err(from_redb)?;
    let sizes = reading.open_table(SIZES).map_err(from_redb)?;
    let mut jobs = BTreeMap::new();
    let mut from = [0u8; 16];
    // Seek from one job to the next, so that the cost is one lookup per job rather than one per output.
    while let Some(item) = outputs.range(&from[..]..).map_err(from_redb)?.next() {
        let job: [u8; 16] = item.map_err(from_redb)?.0.value()[..16].try_into().expect("the slice has 16 bytes");
        let stamp = stamps.get(&job[..]).map_err(from_redb)?.map(|stamp| stamp.value().to_owned());
        let bytes = sizes.get(&job[..]).map_err(from_redb)?.map_or(0, |bytes| bytes.value());
        jobs.insert(JobId(Uuid::from_bytes(job)), StoredJob { stamp, bytes });
        let Some(next) = u128::from_be_bytes(job).checked_add(1) else { break };
        from = next.to_be_bytes();
    }
    Ok(jobs)
}

fn key_of(of: &Attempt) -> [u8; 44] {
    let mut key = [0; 44];
    key[..16].copy_from_slice(of.job.0.as_bytes());
    key[16..20].copy_from_slice(&of.task.to_be_bytes());
    key[20..28].copy_from_slice(&of.epoch.0.to_be_bytes());
    key[28..].copy_from_slice(of.node.as_uuid().as_bytes());
    key
}

fn attempt_of(key: &[u8]) -> Option<Attempt> {
    let (job, rest) = key.split_first_chunk()?;
    let (task, rest) = rest.split_first_chunk()?;
    let (epoch, node) = rest.split_first_chunk()?;
    Some(Attempt {
        job: JobId(Uuid::from_bytes(*job)),
        task: u32::from_be_bytes(*task),
        epoch: Epoch(u64::from_be_bytes(*epoch)),
        node: NodeId::from_uuid(Uuid::from_slice(node).ok()?),
    })
}

fn key_range(job: JobId) -> ([u8; 44], [u8; 44]) {
    let of =
        |task, epoch, node| key_of(&Attempt { job, task, epoch: Epoch(epoch), node: NodeId::from_uuid(Uuid::from_u128(node)) });
    (of(0, 0, 0), of(u32::MAX, u64::MAX, u128::MAX))
}

/// Returns a record's key as text. The record's checksum covers this text as well as the record's bytes.
fn checksum_label(key: &[u8; 44]) -> String {
    hex::encode(key)
}

#[cfg(test)]
mod tests;
