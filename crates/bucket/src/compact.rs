//! Garbage collection for a caller that has locked out all other writers. Unlike [`Bucket::collect`], it works on a full disk.
//!
//! Steps that need no space come first, and at most one new pack exists beside those that it replaces. If even that one does not
//! fit, the garbage is punched out of the old packs. Every step can be interrupted.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use store::Key;
use types::{Digest, Tenant};

use crate::collect::Victim;
use crate::index::{self, PACK_LEN};
use crate::{Bucket, BucketError, Records};

/// Unit of [`MetadataExt::blocks`], in bytes.
const BLOCK_LEN: u64 = 512;

/// A compaction of one tenant's packs.
pub struct Compaction<'a> {
    /// The bucket, to which nobody else writes.
    pub bucket: &'a Bucket,
    /// The tenant.
    pub tenant: &'a Tenant,
    /// All blobs that are still needed.
    pub live: &'a HashSet<Key>,
    /// Increased by the bytes that each step frees, even if a later one fails.
    pub freed_bytes: &'a mut u64,
}

impl Compaction<'_> {
    /// Frees the garbage, and replaces damaged packs. `check_lock` is called before each step that deletes data.
    ///
    /// # Errors
    /// If the bucket is unavailable, or `check_lock` fails. [`BucketError::Full`] if garbage remains for lack of space.
    pub fn run<E: From<BucketError>>(mut self, check_lock: &dyn Fn() -> Result<(), E>) -> Result<(), E> {
        self.bucket.refresh_leniently(self.tenant)?;
        let marked = self.bucket.check_marked_packs(self.tenant)?;
        check_lock()?;
        *self.freed_bytes += self.delete_leftovers()?;

        let objects = self.bucket.list_files(&index::directory(self.tenant))?;
        let (packs, mut unused) = self.bucket.candidates(self.tenant, &objects, Duration::ZERO);
        self.bucket.remove_from(self.tenant, &mut unused, self.live);
        self.add_healed(&mut unused);
        let (victims, garbage) = self.bucket.select(self.tenant, &packs, &unused, marked);
        self.announce(&garbage)?;

        for batch in batches(victims) {
            check_lock()?;
            match self.rewrite(&batch, &garbage) {
                Err(BucketError::Full { .. }) => {}
                outcome => {
                    outcome?;
                    continue;
                }
            }
            // Merging small packs frees nothing, so it can wait.
            for victim in batch.iter().filter(|victim| victim.is_wasteful()) {
                check_lock()?;
                self.shrink(victim, &garbage)?;
            }
        }

        check_lock()?;
        self.delete_leftovers()?;
        Ok(self.bucket.delete_finished_lists(self.tenant)?)
    }

    /// Deletes the files of packs that are incomplete or have a corrupt index. Returns their size in bytes.
    fn delete_leftovers(&self) -> Result<u64, BucketError> {
        let mut objects = self.bucket.list_files(&index::directory(self.tenant))?;
        let part = self.bucket.part(self.tenant);
        let catalog = part.catalog.read();
        // Such a pack may have the only copy of a blob, and its other file may yet be put back.
        if !self.live.iter().all(|blob| catalog.lists(*blob)) {
            return Ok(0);
        }

        objects.retain(|object| {
            let id = [".pack", ".index", index::MARK_SUFFIX].iter().find_map(|suffix| index::id_in(&object.key, suffix));
            id.is_some_and(|id| !catalog.has_pack(id))
        });
        drop(catalog);

        self.bucket.delete_all(objects.iter().map(|object| object.key.clone()).collect())?;
        Ok(objects.iter().map(|object| object.len).sum())
    }

    /// Adds the invalid records whose blobs can be read from another record.
    fn add_healed(&self, unused: &mut Records) {
        let part = self.bucket.part(self.tenant);
        let suspects = part.catalog.read().suspects.clone();
        for (location, blob) in suspects {
            let has_copy = part.catalog.read().keeps_besides(blob, location);
            if !has_copy || self.bucket.read_blob(self.tenant, blob).is_err() {
                continue;
            }

            // A record is no longer a suspect if the read has fallen back on it, and found it valid.
            let catalog = part.catalog.read();
            if catalog.suspects.contains_key(&location)
                && let Some(pack) = catalog.pack(location.pack)
            {
                unused.insert(pack.id, location.record);
            }
        }
    }

    /// Writes the garbage list if it fits. It protects the next writer from a deletion that takes effect after its timeout.
    fn announce(&self, garbage: &Records) -> Result<(), BucketError> {
        match self.bucket.write_garbage_list(self.tenant, garbage) {
            Err(BucketError::Full { .. }) => Ok(()),
            outcome => outcome,
        }
    }

    fn rewrite(&mut self, victims: &[Victim], garbage: &Records) -> Result<(), BucketError> {
        let outcome = self.bucket.rewrite(self.tenant, victims, garbage, &mut HashSet::new(), &mut || {});
        if matches!(outcome, Err(BucketError::Full { .. })) {
            // The new pack may have fitted, and only its index not.
            self.delete_leftovers()?;
        }
        *self.freed_bytes += outcome?.freed_bytes;
        Ok(())
    }

    /// Frees the garbage of one pack when space is short.
    fn shrink(&mut self, victim: &Victim, garbage: &Records) -> Result<(), BucketError> {
        let punched_bytes = self.punch(victim.id, garbage)?;
        match (self.rewrite(std::slice::from_ref(victim), garbage), punched_bytes) {
            (Err(BucketError::Full { .. }), Some(bytes)) => {
                *self.freed_bytes += bytes;
                Ok(())
            }
            (outcome, _) => outcome,
        }
    }

    /// Replaces the garbage in a pack with holes. Returns the bytes freed, or `None` if the destination does not support holes.
    fn punch(&self, id: Digest, garbage: &Records) -> Result<Option<u64>, BucketError> {
        let Some(path) = self.bucket.objects.path_of(&index::pack_key(self.tenant, id)) else { return Ok(None) };
        // The index still lists the garbage, so the mark must exist before the first hole.
        self.bucket.touch_file(&index::mark_key(self.tenant, id))?;

        let punched = punch_holes(&path, &self.garbage_ranges(id, garbage));
        if let Err(error) = &punched {
            tracing::debug!(%error, path = %path.display(), "cannot punch holes into a pack");
        }

        self.announce(garbage)?;
        Ok(punched.ok())
    }

    /// Returns the byte ranges of a pack's garbage. Neighbours are merged, since only whole blocks are freed.
    fn garbage_ranges(&self, id: Digest, garbage: &Records) -> Vec<Range<u64>> {
        let part = self.bucket.part(self.tenant);
        let catalog = part.catalog.read();
        let Some(pack) = catalog.number_of(id).and_then(|number| catalog.pack(number)) else { return Vec::new() };

        let mut ranges: Vec<Range<u64>> = Vec::new();
        for record in (0..pack.records()).filter(|record| garbage.contains(id, *record)) {
            let bytes = pack.bytes(record..record + 1);
            match ranges.last_mut() {
                Some(last) if last.end == bytes.start => last.end = bytes.end,
                _ => ranges.push(bytes),
            }
        }
        ranges
    }
}

/// Groups packs, which are sorted by their live data, so that each group fits into one new pack. Those without any stay apart.
fn batches(victims: Vec<Victim>) -> Vec<Vec<Victim>> {
    let mut batches: Vec<Vec<Victim>> = Vec::new();
    let mut batch_len = 0;
    for victim in victims {
        let fits = victim.live_len == 0 || (batch_len > 0 && batch_len + victim.live_len <= PACK_LEN as u64);
        batch_len = if fits { batch_len + victim.live_len } else { victim.live_len };
        match batches.last_mut() {
            Some(batch) if fits => batch.push(victim),
            _ => batches.push(vec![victim]),
        }
    }
    batches
}

/// Deallocates ranges of a file, and returns the bytes freed.
fn punch_holes(path: &Path, ranges: &[Range<u64>]) -> io::Result<u64> {
    let file = File::options().write(true).open(path)?;
    let before = file.metadata()?;
    // The other name may belong to a copy of the destination, as `cp -al` makes, which still needs the data.
    if before.nlink() > 1 || path.is_symlink() {
        return Err(io::Error::other("the file has another name"));
    }

    for range in ranges {
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)?;
    }
    file.sync_all()?;
    Ok(before.blocks().saturating_sub(file.metadata()?.blocks()) * BLOCK_LEN)
}
