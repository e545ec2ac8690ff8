//! The root disk and the volumes of a running machine.
//!
//! ```text
//! requests   0 ─ root disk         VOLUMES_OFFSET ─ slot 0 ─ slot 1 ─ ...
//! image      root disk │ an overlay │ zeros, where one was detached │ another overlay ...
//! ```
//!
//! An overlay holds the XOR of a volume's original content and what the machine has written. So it is all zeros at first, needs
//! no index, and is branched, paused and sent to other nodes as part of the disk. The volume itself is never part of an image.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use types::volume::{Layout, MOUNTS_MAX, Mode, Mount, Position, SLOT_BYTES};
use types::{Digest, DiskSize, EXTENT_LEN, EXTENT_SIZE, ExtentIndex};

use super::cache::CacheUser;
use super::load::{Load, Loaded};
use super::protocol::{CACHED, FAILED, OK, Operation, Request, VOLUMES_OFFSET};
use super::{Base, Cache, Disk, DiskError, Drive, Space};

/// Maximum number of extents that one read requests from another node.
const READ_AHEAD: u64 = 64;

/// The place where a persistent volume's writes become durable.
pub trait Store: fmt::Debug + Send + Sync {
    /// Durably stores the extents that were written over the last base. Returns the new base.
    ///
    /// # Errors
    /// If that fails. The call may be repeated.
    fn commit(&self, disk: &Disk) -> Result<Arc<dyn Base>, DiskError>;

    /// Keeps the last base for an image that refers to it, whatever is committed later. Returns its digest, unless the store is
    /// closed.
    fn keep(&self) -> Option<Digest>;
}

/// A volume that is ready to be attached to a machine.
#[derive(Clone, Debug)]
pub struct Volume {
    /// The mount point and mode.
    pub mount: Mount,
    /// Its content.
    pub base: Arc<dyn Base>,
    /// Where writes go, if it is persistent.
    pub store: Option<Arc<dyn Store>>,
}

/// Everything that a machine's block devices read and write.
#[derive(Debug)]
pub struct Drives {
    root: Drive,
    /// Size of the root disk without the overlays, in bytes.
    root_bytes: u64,
    /// The slots that are in use, by number.
    slots: BTreeMap<usize, Slot>,
    space: Arc<Space>,
    cache: Option<CacheUser>,
}

#[derive(Debug)]
struct Slot {
    mount: Mount,
    drive: Drive,
    /// Offset of the volume's overlay on the root drive, if it has one.
    overlay: Option<u64>,
    store: Option<Arc<dyn Store>>,
}

impl Drives {
    /// Starts with a disk, and without volumes.
    #[must_use]
    pub fn new(disk: Disk, space: Arc<Space>) -> Self {
        let root_bytes = disk.size().bytes();
        Self { root: Drive::new(disk, Arc::clone(&space)), root_bytes, slots: BTreeMap::new(), space, cache: None }
    }

    /// Adds the volumes of the image that the disk is from, one for each mount of `layout`. This precedes all other calls.
    ///
    /// # Errors
    /// [`DiskError::Outside`] if the disk would be too large with the overlays of the mounts that were persistent.
    pub fn inherit(&mut self, layout: &Layout, volumes: &[Volume]) -> Result<(), DiskError> {
        self.root_bytes = self.root_bytes.saturating_sub(layout.overlay_bytes);
        for (volume, position) in volumes.iter().zip(&layout.positions) {
            let overlay = position.overlay.filter(|_| volume.mount.has_overlay).map(|offset| self.root_bytes + offset);
            self.slots.insert(position.slot.into(), Slot::new(volume, overlay, &self.space));
        }

        // New overlays come last, so that they avoid all those of the image.
        for (volume, position) in volumes.iter().zip(&layout.positions).filter(|(volume, _)| volume.mount.was_persistent()) {
            let overlay = self.allocate_overlay(volume.mount.size)?;
            self.slots.insert(position.slot.into(), Slot::new(volume, Some(overlay), &self.space));
        }
        Ok(())
    }

    /// Shares reads with other machines through the cache of the disk that these drives started with.
    pub(crate) fn use_cache(&mut self, cache: Arc<Cache>) {
        self.cache = Some(CacheUser::new(cache));
    }

    /// Stops using a disk cache, which the machine's new worker lacks.
    pub(super) fn use_no_cache(&mut self) {
        self.cache = None;
    }

    /// Attaches a volume, and returns its slot.
    ///
    /// # Errors
    /// [`DiskError::Outside`] if all slots are taken, or the disk with the volume's overlay would be too large.
    pub fn attach(&mut self, volume: &Volume) -> Result<usize, DiskError> {
        let number = (0..MOUNTS_MAX).find(|number| !self.slots.contains_key(number)).ok_or(DiskError::Outside)?;
        let overlay = volume.mount.has_overlay.then(|| self.allocate_overlay(volume.mount.size)).transpose()?;
        self.slots.insert(number, Slot::new(volume, overlay, &self.space));
        Ok(number)
    }

    /// Commits the volume with this mount point, if there is one, and frees its slot and its overlay.
    ///
    /// # Errors
    /// If the commit fails. The volume then stays attached.
    pub fn detach(&mut self, path: &str) -> Result<(), DiskError> {
        let Some((&number, slot)) = self.slots.iter_mut().find(|(_, slot)| slot.mount.path == path) else { return Ok(()) };
        slot.commit()?;
        if let Some(overlay) = slot.overlay_range() {
            self.root.clear(&overlay)?;
        }
        self.slots.remove(&number);
        Ok(())
    }

    /// Replaces a mount that was persistent in the image with a persistent volume that has the same content. That content is
    /// committed, with everything that the machine has written since its fork. The guest notices no change.
    ///
    /// # Errors
    /// [`DiskError::Outside`] if there is no such mount; others if the commit fails. The mount then stays as it is.
    pub fn promote(&mut self, volume: &Volume) -> Result<(), DiskError> {
        let is_same = |slot: &Slot| slot.mount.path == volume.mount.path && slot.mount.digest == volume.mount.digest;
        let slot = self.slots.values_mut().find(|slot| is_same(slot)).ok_or(DiskError::Outside)?;
        let overlay = slot.overlay_range().ok_or(DiskError::Outside)?;
        let store = volume.store.as_ref().ok_or(DiskError::ReadOnly)?;

        // The overlay is newer than the image, so the root drive's base has none of it.
        let changed = self.root.disk().written_extents().map(|extent| extent.byte_offset());
        let changed: Vec<u64> = changed.filter(|offset| overlay.contains(offset)).collect();
        let mut promoted = Slot::new(volume, None, &self.space);
        let mut bytes = vec![0; EXTENT_LEN];
        for offset in changed {
            self.root.read(offset, &mut bytes)?;
            promoted.xor_original(offset - overlay.start, &mut bytes)?;
            promoted.drive.write(offset - overlay.start, &bytes)?;
        }

        let base = store.commit(promoted.drive.disk())?;
        promoted.drive.rebase(base);
        *slot = promoted;
        self.root.clear(&overlay)
    }

    /// Returns the offset of the first gap between the overlays that has this size. Extends the disk if necessary.
    fn allocate_overlay(&mut self, size: DiskSize) -> Result<u64, DiskError> {
        let mut used: Vec<Range<u64>> = self.slots.values().filter_map(Slot::overlay_range).collect();
        used.sort_by_key(|range| range.start);

        let mut start = self.root_bytes;
        for range in used {
            if range.start >= start + size.bytes() {
                break;
            }
            start = start.max(range.end);
        }

        let end = start + size.bytes();
        if end > self.root.disk().size().bytes() {
            self.root.extend(DiskSize::from_bytes(end).map_err(|_| DiskError::Outside)?);
        }
        Ok(start)
    }

    /// Returns the disk and the volumes, as an image records them. A persistent volume is committed, and recorded as a
    /// copy-on-write mount of that version, so that no child of the image can change it. It stays persistent only if the commit
    /// fails.
    #[must_use]
    pub fn snapshot(&mut self) -> (Disk, Layout) {
        let disk = self.root.disk().clone();
        let mut layout = Layout { overlay_bytes: disk.size().bytes() - self.root_bytes, ..Layout::default() };
        for (number, slot) in &mut self.slots {
            let overlay = slot.overlay.map(|offset| offset - self.root_bytes);
            layout.positions.push(Position { slot: u8::try_from(*number).expect("there are 8 slots"), overlay });
            layout.mounts.push(slot.snapshot());
        }
        (disk, layout)
    }

    /// Returns the root disk. It has zeros in place of the overlays.
    pub(crate) fn root_disk(&self) -> Result<Disk, DiskError> {
        let mut copy = Drive::new(self.root.disk().clone(), Arc::clone(&self.space));
        for overlay in self.slots.values().filter_map(Slot::overlay_range) {
            copy.clear(&overlay)?;
        }
        Ok(copy.disk().clone())
    }

    /// Frees the memory that only a busy disk needs.
    pub(super) fn drop_caches(&mut self) {
        self.root.drop_cache();
        self.slots.values_mut().for_each(|slot| slot.drive.drop_cache());
    }

    /// Returns what a request would read from bases. Loading that is optional.
    pub(super) fn loads_for(&self, request: Request) -> Vec<Load> {
        if let Some((cache, extents)) = self.shared_extents(request) {
            return vec![Load::Shared(Arc::clone(cache), extents)];
        }
        let is_write = request.operation == Operation::Write;
        let needs_old = request.operation.is_read() || is_write && request.first_piece_len() < EXTENT_LEN;
        let load =
            |drive: &Drive, offset: u64, is_needed: bool| drive.load_for(offset, request.len.into()).filter(|_| is_needed);
        let Some((slot, Request { offset, .. })) = locate(request) else {
            return load(&self.root, request.offset, needs_old).into_iter().collect();
        };
        let Some(Slot { drive, overlay, .. }) = self.slots.get(&slot) else { return Vec::new() };
        let of_overlay = overlay.and_then(|overlay| load(&self.root, overlay + offset, needs_old));
        of_overlay.into_iter().chain(load(drive, offset, needs_old || is_write && overlay.is_some())).collect()
    }

    /// Keeps a loaded extent for the next request.
    pub(super) fn keep(&mut self, loaded: &Loaded) {
        self.slots.values_mut().map(|slot| &mut slot.drive).chain([&mut self.root]).for_each(|drive| drive.keep(loaded));
    }

    /// Loads for a request as the node does, but under the lock.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn load_ahead(&mut self, request: Request) {
        self.loads_for(request).into_iter().flat_map(Load::run).flatten().for_each(|loaded| self.keep(&loaded));
    }

    /// Executes a request, and replaces `response` with its response. It may be repeated after an error.
    pub(crate) fn execute(&mut self, mut request: Request, data: &[u8], response: &mut Vec<u8>) -> Result<(), DiskError> {
        response.clear();
        if request.operation == Operation::ReadShared {
            if self.shared_extents(request).is_some_and(|(cache, extents)| cache.add_all(&extents)) {
                response.push(CACHED);
                return Ok(());
            }
            request.operation = Operation::Read;
        }
        response.push(OK);
        if request.operation == Operation::Read {
            response.resize(1 + request.first_piece_len(), 0);
        }
        let executed = match (request.operation, locate(request)) {
            (Operation::Flush, _) => self.flush(),
            (_, None) => execute_on(&mut self.root, request, data, &mut response[1..]),
            (_, Some((slot, request))) => match self.slots.get_mut(&slot) {
                Some(slot) if request.offset < slot.mount.size.bytes() => {
                    slot.execute(&mut self.root, request, data, &mut response[1..])
                }
                // The guest's kernel looks for a partition table, and tools such as blkid read the end of the device.
                _ if request.operation == Operation::Read => Ok(()),
                _ => Err(DiskError::Outside),
            },
        };
        executed.inspect_err(|_| *response = vec![FAILED])
    }

    /// Returns the disk cache and a request's extents, if the request can be served from there.
    fn shared_extents(&self, request: Request) -> Option<(&Arc<Cache>, Vec<ExtentIndex>)> {
        let user = self.cache.as_ref().filter(|_| request.operation == Operation::ReadShared)?;
        let extents: Vec<_> = self.root.pieces(request.offset, request.len.into()).ok()?.map(|(extent, _)| extent).collect();
        Some((user.cache_for(self.root.disk(), &extents)?, extents))
    }

    /// Returns the root drive's base, and the ranges of its extents to fetch for a request that has found one absent. The
    /// request needs the first extent of each range.
    pub(super) fn needed_extents(&self, request: Request) -> (Arc<dyn Base>, Vec<Range<u32>>) {
        let on_overlay = |(slot, request): (usize, Request)| Some(self.slots.get(&slot)?.overlay? + request.offset);
        let (disk, offset) = (self.root.disk(), locate(request).and_then(on_overlay).unwrap_or(request.offset));
        let (first, end) = (offset / EXTENT_SIZE, offset.saturating_add(request.len.into()).div_ceil(EXTENT_SIZE));
        let index = |extent: u64| u32::try_from(extent).unwrap_or(u32::MAX).min(disk.size().extent_count());
        let ranges = match request.operation {
            Operation::Read | Operation::ReadShared => {
                std::iter::once(index(first)..index(end.min(first + READ_AHEAD))).collect()
            }
            // Only the extents at both ends can be partly written.
            _ => vec![index(first)..index(first + 1), index(end.saturating_sub(1))..index(end)],
        };
        (Arc::clone(disk.base()), ranges)
    }

    /// Commits every persistent volume that has been written. One failure does not keep the others from being committed.
    fn flush(&mut self) -> Result<(), DiskError> {
        self.slots.values_mut().map(Slot::commit).collect::<Vec<_>>().into_iter().collect()
    }
}

impl Slot {
    fn new(Volume { mount, base, store }: &Volume, overlay: Option<u64>, space: &Arc<Space>) -> Self {
        Self {
            mount: Mount { has_overlay: overlay.is_some(), ..mount.clone() },
            drive: Drive::new(Disk::new(mount.size, Arc::clone(base)), Arc::clone(space)),
            overlay,
            store: store.clone(),
        }
    }

    fn overlay_range(&self) -> Option<Range<u64>> {
        self.overlay.map(|offset| offset..offset + self.mount.size.bytes())
    }

    fn snapshot(&mut self) -> Mount {
        let committed =
            self.commit().inspect_err(|error| tracing::warn!(volume = %self.mount.name, %error, "cannot commit a volume"));
        match committed.ok().and_then(|()| self.store.as_ref()?.keep()) {
            Some(digest) => Mount { mode: Mode::CopyOnWrite, digest, ..self.mount.clone() },
            None => self.mount.clone(),
        }
    }

    fn commit(&mut self) -> Result<(), DiskError> {
        let Self { drive, store, .. } = self;
        let Some(store) = store.as_ref().filter(|_| drive.disk().written_extents().next().is_some()) else { return Ok(()) };
        store.commit(drive.disk()).map(|base| drive.rebase(base))
    }

    fn execute(&mut self, root: &mut Drive, request: Request, data: &[u8], buffer: &mut [u8]) -> Result<(), DiskError> {
        let Request { operation, offset, len } = request;
        let pieces = self.drive.pieces(offset, len.into())?;
        let Some(overlay) = self.overlay else {
            if operation != Operation::Read && self.mount.mode != Mode::Persistent {
                return Err(DiskError::ReadOnly);
            }
            return match execute_on(&mut self.drive, request, data, buffer) {
                // The machine's limit applies only to what it has not committed.
                Err(DiskError::Limit { .. }) => self.commit().and_then(|()| execute_on(&mut self.drive, request, data, buffer)),
                executed => executed,
            };
        };
        match operation {
            Operation::Read => {
                root.read(overlay + offset, buffer)?;
                self.xor_original(offset, buffer)
            }
            // What was discarded may read as anything, here as the original content.
            Operation::Discard => root.discard(overlay + offset, len.into()),
            _ => {
                let (mut data, mut piece) = (data, Vec::with_capacity(EXTENT_LEN));
                for (extent, range) in pieces {
                    // A request to write zeros has no data.
                    let (own, rest) = data.split_at(range.len().min(data.len()));
                    own.clone_into(&mut piece);
                    piece.resize(range.len(), 0);
                    let at = extent.byte_offset() + range.start as u64;
                    self.xor_original(at, &mut piece)?;
                    root.write(overlay + at, &piece)?;
                    data = rest;
                }
                Ok(())
            }
        }
    }

    fn xor_original(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        let mut original = vec![0; bytes.len()];
        self.drive.read(offset, &mut original)?;
        bytes.iter_mut().zip(original).for_each(|(byte, original)| *byte ^= original);
        Ok(())
    }
}

/// Returns the slot that a request is for, and the request relative to it. `None` if it is for the root disk.
fn locate(request: Request) -> Option<(usize, Request)> {
    let offset = request.offset.checked_sub(VOLUMES_OFFSET)?;
    Some((usize::try_from(offset / SLOT_BYTES).unwrap_or(usize::MAX), Request { offset: offset % SLOT_BYTES, ..request }))
}

fn execute_on(drive: &mut Drive, request: Request, data: &[u8], buffer: &mut [u8]) -> Result<(), DiskError> {
    match request.operation {
        Operation::Read | Operation::ReadShared => drive.read(request.offset, buffer),
        Operation::Write => drive.write(request.offset, data),
        Operation::WriteZeros => drive.write_zeros(request.offset, request.len.into()),
        Operation::Discard => drive.discard(request.offset, request.len.into()),
        Operation::Mark | Operation::Flush => Ok(()),
    }
}

#[cfg(test)]
mod tests;
