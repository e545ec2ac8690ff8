//! The blobs of one tenant: its packs, the index of their records, and the claims that protect blobs from the collector.
//!
//! Locks are taken in the order `syncing`, `writers`, `index`. No file operation happens under `index`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::ErrorKind::{NotFound, UnexpectedEof};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use rustix::io::Errno;
use types::{Digest, HashPage};

use crate::StoreError;
use crate::directory::{Directory, OpenFile, TEMPORARY};
use crate::pack::{self, Key, Location, PACK_LEN};
use crate::record::{self, Record};

/// The blobs of one tenant.
#[derive(Debug)]
pub(crate) struct Blobs {
    directory: Directory,
    pub(crate) index: Mutex<Index>,
    writers: Mutex<Writers>,
    syncing: Mutex<()>,
    /// Size of the packs of all tenants in bytes.
    total_bytes: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    pub(crate) locations: HashMap<Key, Location>,
    /// Records that the disk failed to read. They count as absent, so that they are replaced from other copies. Until then they
    /// are kept, and tried again by each read.
    pub(crate) unreadable: HashMap<Key, Location>,
    pub(crate) packs: BTreeMap<u32, Pack>,
    /// Hash pages of which every extent is known to be present. Whoever removes a blob must remove the pages that
    /// may list it.
    pub(crate) complete_pages: HashSet<Key>,
    /// The claims of each live hold.
    pub(crate) claims: HashMap<u64, Claims>,
    /// While a collection runs: the blobs that were claimed since it began.
    pub(crate) newly_claimed: Option<HashSet<Key>>,
    /// Number of failed syncs, each of which removed the blobs that it should have made durable.
    pub(crate) failed_syncs: u64,
    /// Number of corrupt or unreadable records that were found since the store was opened.
    pub(crate) corrupt_records: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Pack {
    pub(crate) len: u64,
    /// Whether the pack is synced and takes no further records.
    pub(crate) is_sealed: bool,
    /// Time of the last read or write. `None` if the pack has not been used since the store was opened.
    pub(crate) used: Option<Instant>,
}

/// The blobs that one hold protects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Claims {
    /// An image, with all blobs that it refers to.
    pub(crate) image: Option<Digest>,
    /// The extents that these pages list.
    pub(crate) pages: HashMap<Key, Arc<HashPage>>,
    pub(crate) blobs: HashSet<Key>,
}

#[derive(Debug, Default)]
struct Writers {
    /// The packs that are not sealed yet. Only the last one may still take records.
    open: Vec<Writer>,
    next_pack: u32,
}

#[derive(Debug)]
struct Writer {
    pack: u32,
    file: Arc<OpenFile>,
    len: u32,
    synced_len: u32,
    is_closed: bool,
    records: Vec<(Key, Location)>,
}

impl Index {
    /// Returns the position of a blob's record, even if that was unreadable.
    pub(crate) fn location(&self, key: Key) -> Option<Location> {
        self.locations.get(&key).or_else(|| self.unreadable.get(&key)).copied()
    }

    /// Removes the blobs for which `is_kept` returns false.
    pub(crate) fn retain(&mut self, mut is_kept: impl FnMut(&Key, &Location) -> bool) {
        self.locations.retain(|key, location| is_kept(key, location));
        self.complete_pages.clear();
    }
}

impl Blobs {
    /// Loads the index of the packs in `directory`, and deletes the leftovers of interrupted operations.
    pub(crate) fn open(directory: Directory, total_bytes: Arc<AtomicU64>) -> Result<Self, StoreError> {
        let files = directory.list()?;
        let mut packs: Vec<u32> = files.iter().filter_map(|file| pack::number_of(file)).collect();
        packs.sort_unstable();
        let is_orphan = |file: &str| pack::number_of_index(file).is_some_and(|pack| packs.binary_search(&pack).is_err());
        for file in files.iter().filter(|file| file.ends_with(TEMPORARY) || is_orphan(file)) {
            directory.remove(file)?;
        }
        let mut index = Index::default();
        // In ascending order, so that a repaired blob replaces its corrupt predecessor.
        for pack in &packs {
            let (len, records) = pack::load(&directory, *pack)?;
            index.locations.extend(records);
            index.packs.insert(*pack, Pack { len, is_sealed: true, used: None });
        }
        directory.sync()?;
        total_bytes.fetch_add(index.packs.values().map(|pack| pack.len).sum(), Ordering::Relaxed);
        let writers = Writers { open: Vec::new(), next_pack: packs.last().map_or(0, |last| last.saturating_add(1)) };
        Ok(Self { directory, index: Mutex::new(index), writers: Mutex::new(writers), syncing: Mutex::new(()), total_bytes })
    }

    pub(crate) fn contains(&self, digest: Digest) -> bool {
        self.index.lock().locations.contains_key(&digest.into())
    }

    pub(crate) fn is_durable(&self, digest: Digest) -> bool {
        let writers = self.writers.lock();
        let is_synced = |at: &Location| writers.open.iter().all(|open| open.pack != at.pack || at.offset < open.synced_len);
        self.index.lock().locations.get(&digest.into()).is_some_and(is_synced)
    }

    /// Reads and verifies a blob, and marks its pack as recently used. Returns `None` if the blob is absent or corrupt.
    pub(crate) fn get(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        let mut index = self.index.lock();
        if let Some(location) = index.locations.get(&digest.into()).copied() {
            index.packs.entry(location.pack).and_modify(|pack| pack.used = Some(Instant::now()));
        }
        drop(index);
        self.peek(digest)
    }

    /// Like [`Blobs::get`], but has no effect on what is evicted first.
    pub(crate) fn peek(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        let (key, mut tried) = (Key::from(digest), None);
        loop {
            let location = self.index.lock().location(key).filter(|location| tried != Some(*location));
            let Some(location) = location else { return Ok(None) };
            // After a miss, look again: the collector may have moved the record.
            if let Some((_, record)) = self.read(key, location)? {
                return Ok((record.digest == digest).then_some(record.blob));
            }
            tried = Some(location);
        }
    }

    /// Reads and verifies a record, and returns it both encoded and decoded. Removes it from the index if that fails.
    pub(crate) fn read(&self, key: Key, location: Location) -> Result<Option<(Vec<u8>, Record)>, StoreError> {
        let file = self.directory.file(&pack::pack_file(location.pack));
        let (cause, may_pass) = match file.and_then(|file| file.read_at(location.len as usize, location.offset.into())) {
            Ok(bytes) => match record::decode(&bytes) {
                Ok(record) if Key::from(record.digest) == key => {
                    let mut index = self.index.lock();
                    if index.unreadable.get(&key) == Some(&location) {
                        index.unreadable.remove(&key);
                        index.locations.entry(key).or_insert(location);
                    }
                    return Ok(Some((bytes, record)));
                }
                Ok(_) => ("the pack record holds another blob".to_owned(), false),
                Err(error) => (error.to_string(), false),
            },
            Err(StoreError::Io { source, .. }) if matches!(source.kind(), NotFound | UnexpectedEof) => {
                (source.to_string(), false)
            }
            Err(StoreError::Io { source, .. }) if Errno::from_io_error(&source) == Some(Errno::IO) => {
                (source.to_string(), true)
            }
            Err(error) => return Err(error),
        };
        self.remove_record(key, location, &cause, may_pass);
        Ok(None)
    }

    fn remove_record(&self, key: Key, location: Location, cause: &str, may_pass: bool) {
        let mut index = self.index.lock();
        if index.location(key) != Some(location) {
            return;
        }
        let is_new = index.locations.remove(&key).is_some();
        index.complete_pages.clear();
        index.corrupt_records += u64::from(is_new);
        if may_pass {
            index.unreadable.insert(key, location);
        } else {
            index.unreadable.remove(&key);
        }
        drop(index);
        if is_new {
            let pack = self.directory.path().join(pack::pack_file(location.pack));
            tracing::error!(pack = %pack.display(), offset = location.offset, cause, "found a corrupt record in the store");
        }
        if !may_pass {
            // Without its index file the pack is verified at the next start, so that no new image relies on this record.
            self.writers.lock().open.iter_mut().for_each(|writer| writer.records.retain(|(_, other)| *other != location));
            self.directory.remove(&pack::index_file(location.pack)).unwrap_or_default();
        }
    }

    /// Appends an encoded record. With `is_indexed`, readers use it at once. It is durable after [`Blobs::sync`].
    pub(crate) fn append(self: &Arc<Self>, key: Key, record: &[u8], is_indexed: bool) -> Result<Location, StoreError> {
        let mut writers = self.writers.lock();
        // Another thread may have stored the blob meanwhile. Its copy may be synced already, so it must not be replaced.
        if let Some(location) = self.index.lock().locations.get(&key).filter(|_| is_indexed) {
            return Ok(*location);
        }
        if writers.open.last().is_none_or(|writer| writer.is_closed) {
            let pack = writers.next_pack;
            let file = Arc::new(self.directory.create(&pack::pack_file(pack))?);
            writers.next_pack += 1;
            writers.open.push(Writer { pack, file, len: 0, synced_len: 0, is_closed: false, records: Vec::new() });
            self.index.lock().packs.insert(pack, Pack { len: 0, is_sealed: false, used: None });
        }
        let writer = writers.open.last_mut().expect("created above");
        let len = u32::try_from(record.len()).expect("at most RECORD_LEN_MAX");
        // After a partial write, the next record overwrites the fragment.
        writer.file.write_at(record, writer.len.into())?;
        let location = Location { pack: writer.pack, offset: writer.len, len };
        writer.len += len;
        writer.records.push((key, location));
        writer.is_closed = writer.len >= PACK_LEN;
        self.total_bytes.fetch_add(len.into(), Ordering::Relaxed);
        let mut index = self.index.lock();
        index.packs.insert(writer.pack, Pack { len: writer.len.into(), is_sealed: false, used: Some(Instant::now()) });
        if is_indexed {
            index.locations.insert(key, location);
        }
        if writer.is_closed {
            self.sync_in_background();
        }
        Ok(location)
    }

    /// Seals full packs without delaying the writer, which may be serving a page fault.
    fn sync_in_background(self: &Arc<Self>) {
        let blobs = Arc::clone(self);
        let sync = move || blobs.sync().unwrap_or_else(|error| tracing::warn!(%error, "cannot sync a full pack"));
        // Without a thread, the next call of `sync` seals the pack.
        drop(std::thread::Builder::new().name("store-sync".to_owned()).spawn(sync));
    }

    /// Closes the pack that takes new records, and seals it.
    pub(crate) fn seal(&self) -> Result<(), StoreError> {
        self.writers.lock().open.iter_mut().for_each(|writer| writer.is_closed = true);
        self.sync()
    }

    /// Makes all records durable that were appended before the call, and seals the closed packs.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        let _one_at_a_time = self.syncing.lock();
        let state = |writer: &Writer| (writer.pack, Arc::clone(&writer.file), writer.len, writer.synced_len, writer.is_closed);
        let open: Vec<_> = self.writers.lock().open.iter().map(state).collect();
        for (pack, file, len, synced_len, is_closed) in open {
            let sync_entry = || if synced_len == 0 { self.directory.sync() } else { Ok(()) };
            let synced = if len > synced_len { file.sync().and_then(|()| sync_entry()) } else { Ok(()) };
            let mut writers = self.writers.lock();
            let position = writers.open.iter().position(|writer| writer.pack == pack).expect("only `sync` removes writers");
            if let Err(error) = synced {
                self.discard_unsynced(&writers.open.remove(position));
                return Err(error);
            }
            writers.open[position].synced_len = len;
            if is_closed {
                let writer = writers.open.remove(position);
                drop(writers);
                pack::write_index(&self.directory, pack, len.into(), &writer.records);
                self.index.lock().packs.entry(pack).and_modify(|pack| pack.is_sealed = true);
            }
        }
        Ok(())
    }

    /// Forgets the records of a pack whose sync failed. The kernel may have dropped them, and a second sync would not say so.
    fn discard_unsynced(&self, writer: &Writer) {
        let mut index = self.index.lock();
        index.retain(|_, location| location.pack != writer.pack || location.offset < writer.synced_len);
        index.packs.entry(writer.pack).and_modify(|pack| pack.is_sealed = true);
        index.failed_syncs += 1;
        drop(index);
        writer.file.truncate(writer.synced_len.into()).unwrap_or_else(|error| tracing::warn!(%error, "cannot truncate a pack"));
    }

    /// Deletes a sealed pack to which the index no longer refers.
    pub(crate) fn delete_pack(&self, pack: u32) -> Result<(), StoreError> {
        self.directory.remove(&pack::index_file(pack))?;
        self.directory.remove(&pack::pack_file(pack))?;
        let len = self.index.lock().packs.remove(&pack).map_or(0, |pack| pack.len);
        self.total_bytes.fetch_sub(len, Ordering::Relaxed);
        Ok(())
    }
}
