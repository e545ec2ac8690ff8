//! The root disk and the volumes of a running machine.
//!
//! ```text
//! requests   0 ─ root disk         VOLUMES_OFFSET ─ slot 0 ─ slot 1 ─ ...
//! image      root disk │ overlay of the first volume that has one │ of the second ...
//! ```
//!
//! An overlay holds the XOR of a volume's original content and what the machine has written. So it is all zeros at first, needs
//! no index, and is branched, paused and sent to other nodes as part of the disk. The volume itself is never part of an image.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use types::volume::{MOUNTS_MAX, Mode, Mount, SLOT_BYTES, overlay_bytes};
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

    /// Returns the digest of the last base, unless the store is closed.
    fn digest(&self) -> Option<Digest>;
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
    slots: Vec<Slot>,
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
    /// Starts with an image's disk, which includes the overlays of the image's volumes.
    #[must_use]
    pub fn new(disk: Disk, volumes: &[Volume], space: Arc<Space>) -> Self {
        let mounts: Vec<Mount> = volumes.iter().map(|volume| volume.mount.clone()).collect();
        let mut end = disk.size().bytes().saturating_sub(overlay_bytes(&mounts));
        let mut drives = Self { root: Drive::new(disk, Arc::clone(&space)), slots: Vec::new(), space, cache: None };
        for volume in volumes {
            drives.add_slot(volume, end);
            end += overlay_bytes(std::slice::from_ref(&volume.mount));
        }
        drives
    }

    /// Shares reads with other machines through the cache of the disk that these drives started with.
    pub(crate) fn use_cache(&mut self, cache: Arc<Cache>) {
        self.cache = Some(CacheUser::new(cache));
    }

    /// Attaches a volume, and returns its slot.
    ///
    /// # Errors
    /// [`DiskError::Outside`] if all slots are taken, or the disk with the volume's overlay would be too large.
    pub fn attach(&mut self, volume: &Volume) -> Result<usize, DiskError> {
        if self.slots.len() == MOUNTS_MAX {
            return Err(DiskError::Outside);
        }
        let end = self.root.disk().size().bytes();
        if volume.mount.has_overlay {
            self.root.extend(DiskSize::from_bytes(end + volume.mount.size.bytes()).map_err(|_| DiskError::Outside)?);
        }
        self.add_slot(volume, end);
        Ok(self.slots.len() - 1)
    }

    fn add_slot(&mut self, Volume { mount, base, store }: &Volume, overlay: u64) {
        let drive = Drive::new(Disk::new(mount.size, Arc::clone(base)), Arc::clone(&self.space));
        self.slots.push(Slot {
            mount: mount.clone(),
            drive,
            overlay: mount.has_overlay.then_some(overlay),
            store: store.clone(),
        });
    }

    /// Returns the disk and the volumes, as an image records them. A persistent volume is committed, and recorded as a read-only
    /// mount of that version, so that no child of the image can change it. It stays persistent only if the commit fails.
    #[must_use]
    pub fn snapshot(&mut self) -> (Disk, Vec<Mount>) {
        (self.root.disk().clone(), self.slots.iter_mut().map(Slot::snapshot).collect())
    }

    /// Frees the memory that only a busy disk needs.
    pub(super) fn drop_caches(&mut self) {
        self.root.drop_cache();
        self.slots.iter_mut().for_each(|slot| slot.drive.drop_cache());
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
        let Some(Slot { drive, overlay, .. }) = self.slots.get(slot) else { return Vec::new() };
        let of_overlay = overlay.and_then(|overlay| load(&self.root, overlay + offset, needs_old));
        of_overlay.into_iter().chain(load(drive, offset, needs_old || is_write && overlay.is_some())).collect()
    }

    /// Keeps a loaded extent for the next request.
    pub(super) fn keep(&mut self, loaded: &Loaded) {
        self.slots.iter_mut().map(|slot| &mut slot.drive).chain([&mut self.root]).for_each(|drive| drive.keep(loaded));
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
            (_, Some((slot, request))) => match self.slots.get_mut(slot) {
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
        let on_overlay = |(slot, request): (usize, Request)| Some(self.slots.get(slot)?.overlay? + request.offset);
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
        self.slots.iter_mut().map(Slot::commit).collect::<Vec<_>>().into_iter().collect()
    }
}

impl Slot {
    fn snapshot(&mut self) -> Mount {
        let committed =
            self.commit().inspect_err(|error| tracing::warn!(volume = %self.mount.name, %error, "cannot commit a volume"));
        match committed.ok().and_then(|()| self.store.as_ref()?.digest()) {
            Some(digest) => Mount { mode: Mode::ReadOnly, digest, ..self.mount.clone() },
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
