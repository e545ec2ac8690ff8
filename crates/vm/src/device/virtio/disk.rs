//! A virtio block device (virtio 1.2, section 5.2). It passes each request to the node, which has the disk: see [`crate::disk`].
//! A guest has one for its root disk, and one for all volumes. Only the latter flushes: the root disk does not outlive the machine.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use types::PAGE_SIZE;
use types::volume::{MOUNTS_MAX, SLOT_BYTES};
use virtio_queue::{DescriptorChain, Queue};

use super::mapped::{MappedPages, page_runs};
use super::throttle::Throttle;
use super::{BadQueue, Reader, VirtioDevice, Writer, each_chain, reader, used_len, writer};
use crate::device::BadDeviceState;
use crate::disk::protocol::{
    CACHED, Connection, HEADER_LEN, MESSAGE_LEN_MAX, OK, Operation, REQUEST_LEN_MAX, Request, VOLUMES_OFFSET,
};
use crate::sys::guest_memory::Ram;

const SECTOR: u64 = 512;
/// Maximum size of a request in bytes, far above what guest drivers use.
const REQUEST_MAX: u64 = 64 << 20;
/// Discards are aligned to this number of sectors, the block size of ext4.
const DISCARD_ALIGNMENT: u32 = 8;
/// Maximum number of buffers in a request, excluding header and status.
const SEGMENTS_MAX: u32 = 126;

/// Bytes that each request counts for at least, so that a rate limit also bounds the number of requests.
const CHARGE_MIN: usize = 4096;

const F_SEG_MAX: u64 = 1 << 2;
const F_FLUSH: u64 = 1 << 9;
const F_DISCARD: u64 = 1 << 13;
const F_WRITE_ZEROES: u64 = 1 << 14;

const IN: u32 = 0;
const OUT: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;

/// The status byte at the end of each request.
#[derive(Clone, Copy)]
enum Status {
    Ok = 0,
    IoError = 1,
    Unsupported = 2,
}

/// The device for volumes.
pub(crate) type VolumeDisk = Disk<true>;

/// A block device: the root disk, or with `VOLUMES` the device for volumes.
#[derive(Debug)]
pub(crate) struct Disk<const VOLUMES: bool = false> {
    bytes: u64,
    node: Option<Box<dyn Connection>>,
    /// The disk cache of the machine's image.
    cache: Option<OwnedFd>,
    pub(crate) mapped: Arc<Mutex<MappedPages>>,
    /// Number of marks that were sent to the node.
    marks: u64,
    message: Vec<u8>,
    pub(crate) throttle: Throttle,
    /// Whether requests were left in the queue because of the rate limit.
    has_deferred: bool,
}

impl Disk {
    pub(crate) fn new(bytes: u64) -> Self {
        Self::of_size(bytes)
    }

    /// Lets reads map the cache into guest memory instead of copying. That memory must be a private mapping.
    pub(crate) fn use_cache(&mut self, cache: OwnedFd) {
        self.cache = Some(cache);
    }
}

impl VolumeDisk {
    pub(crate) fn for_volumes() -> Self {
        Self::of_size(MOUNTS_MAX as u64 * SLOT_BYTES)
    }
}

impl<const VOLUMES: bool> Disk<VOLUMES> {
    fn of_size(bytes: u64) -> Self {
        Self {
            bytes,
            node: None,
            cache: None,
            mapped: Arc::default(),
            marks: 0,
            message: Vec::new(),
            throttle: Throttle::default(),
            has_deferred: false,
        }
    }

    /// Returns the time until deferred requests may be served, if there are any.
    pub(crate) fn deferred(&self) -> Option<Duration> {
        self.has_deferred.then(|| self.throttle.delay())
    }

    /// Connects the device to the node. Until then every request fails.
    pub(crate) fn connect(&mut self, node: Box<dyn Connection>) {
        self.node = Some(node);
    }

    /// Tells the node to keep the disk as it is now, for an image. Returns the number of this mark.
    pub(crate) fn mark(&mut self) -> io::Result<u64> {
        let node = self.node.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        node.send(&Request { operation: Operation::Mark, len: 0, offset: 0 }.encode())?;
        self.marks += 1;
        Ok(self.marks)
    }

    /// Sends a request, with the `data_len` bytes that follow the header in `message`. Returns the response.
    fn exchange(&mut self, request: Request, data_len: usize) -> Option<&[u8]> {
        let node = self.node.as_mut()?;
        self.message[..HEADER_LEN].copy_from_slice(&request.encode());
        node.send(&self.message[..HEADER_LEN + data_len]).ok()?;
        let len = node.receive(&mut self.message).ok()?;
        Some(&self.message[..len])
    }

    /// Like [`Self::exchange`], but returns the response's data on success.
    fn call(&mut self, request: Request, data_len: usize) -> Option<&[u8]> {
        self.exchange(request, data_len)?.strip_prefix(&[OK])
    }

    /// Serves a request. Returns how many bytes were written into `room`, and the status.
    fn serve(
        &mut self,
        chain: &DescriptorChain<&Ram>,
        request: &mut Reader<'_>,
        room: &mut Writer<'_>,
    ) -> Result<(usize, Status), BadQueue> {
        let mut header = [0; 16];
        if request.read_exact(&mut header).is_err() {
            return Ok((0, Status::IoError));
        }
        let kind = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let (_, sector) = header.split_at(8);
        let sector = sector.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        match kind {
            IN => self.read(sector, chain, room),
            OUT => Ok((0, self.write(sector, request)?)),
            FLUSH => {
                // A commit writes at least one extent.
                self.throttle.charge(if VOLUMES { types::EXTENT_LEN } else { 0 });
                let flush = Request { operation: Operation::Flush, len: 0, offset: VOLUMES_OFFSET };
                Ok((0, if !VOLUMES || self.call(flush, 0).is_some() { Status::Ok } else { Status::IoError }))
            }
            GET_ID => {
                let mut id = [0; 20];
                id[..7].copy_from_slice(if VOLUMES { b"volumes" } else { b"farfork" });
                let len = room.available_bytes().min(id.len());
                room.write_all(&id[..len])?;
                Ok((len, Status::Ok))
            }
            DISCARD => Ok((0, self.clear(Operation::Discard, request)?)),
            WRITE_ZEROES => Ok((0, self.clear(Operation::WriteZeros, request)?)),
            _ => Ok((0, Status::Unsupported)),
        }
    }

    /// Builds a request. Returns `None` if it is too large, not in whole sectors or out of bounds.
    fn request(&self, operation: Operation, sector: u64, bytes: u64) -> Option<Request> {
        let offset = sector.checked_mul(SECTOR)?;
        let bytes_max = if operation == Operation::Discard { REQUEST_LEN_MAX.into() } else { REQUEST_MAX };
        let is_valid = bytes.is_multiple_of(SECTOR) && bytes <= bytes_max && offset.checked_add(bytes)? <= self.bytes;
        let offset = if VOLUMES { offset.checked_add(VOLUMES_OFFSET)? } else { offset };
        is_valid.then_some(Request { operation, len: u32::try_from(bytes).ok()?, offset })
    }

    fn read(&mut self, sector: u64, chain: &DescriptorChain<&Ram>, room: &mut Writer<'_>) -> Result<(usize, Status), BadQueue> {
        let Some(mut rest) = self.request(Operation::Read, sector, room.available_bytes() as u64) else {
            return Ok((0, Status::IoError));
        };
        let mut mappable = self.mappable_runs(chain, rest);
        while rest.len > 0 {
            let runs = mappable.take();
            let operation = if runs.is_some() { Operation::ReadShared } else { Operation::Read };
            let response = self.exchange(Request { operation, ..rest }, 0);
            if let (Some([CACHED]), Some(runs)) = (response, runs) {
                let map = |cache: &OwnedFd| self.mapped.lock().map(chain.memory(), &runs, cache.as_fd(), rest.offset).is_ok();
                if self.cache.as_ref().is_some_and(map) {
                    return Ok((rest.len as usize, Status::Ok));
                }
                continue;
            }
            let piece = response.and_then(|response| response.strip_prefix(&[OK]));
            let Some(piece) = piece.filter(|piece| piece.len() == rest.first_piece_len()) else {
                return Ok((room.bytes_written(), Status::IoError));
            };
            room.write_all(piece)?;
            rest = after_first_piece(rest);
        }
        Ok((room.bytes_written(), Status::Ok))
    }

    /// Returns the guest's pages for a read, if the cache should be mapped there.
    fn mappable_runs(&self, chain: &DescriptorChain<&Ram>, read: Request) -> Option<Vec<Range<u64>>> {
        self.cache.as_ref().filter(|_| read.offset.is_multiple_of(PAGE_SIZE))?;
        let buffers = chain.clone().writable().map(|buffer| (buffer.addr().0, u64::from(buffer.len())));
        page_runs(buffers, read.len.into()).filter(|runs| self.mapped.lock().accepts(runs))
    }

    fn write(&mut self, sector: u64, data: &mut Reader<'_>) -> Result<Status, BadQueue> {
        let Some(mut rest) = self.request(Operation::Write, sector, data.available_bytes() as u64) else {
            return Ok(Status::IoError);
        };
        while rest.len > 0 {
            let len = rest.first_piece_len();
            data.read_exact(&mut self.message[HEADER_LEN..HEADER_LEN + len])?;
            if self.call(Request { len: used_len(len), ..rest }, len).is_none() {
                return Ok(Status::IoError);
            }
            rest = after_first_piece(rest);
        }
        Ok(Status::Ok)
    }

    /// Handles `DISCARD` and `WRITE_ZEROES`. The request has one 16-byte segment: sector, sector count, flags.
    fn clear(&mut self, operation: Operation, segments: &mut Reader<'_>) -> Result<Status, BadQueue> {
        let mut segment = [0; 16];
        if segments.available_bytes() != segment.len() {
            return Ok(Status::IoError);
        }
        segments.read_exact(&mut segment)?;
        let word = |range: Range<usize>| segment[range].iter().rev().fold(0u64, |word, byte| word << 8 | u64::from(*byte));
        let request = self.request(operation, word(0..8), word(8..12) * SECTOR);
        if let Some(request) = request.filter(|_| VOLUMES && operation == Operation::WriteZeros) {
            // Zeros in an overlay cost as much as other data.
            self.throttle.charge(request.len as usize);
        }
        Ok(if request.and_then(|request| self.call(request, 0)).is_some() { Status::Ok } else { Status::IoError })
    }
}

/// Returns the part of a request that lies behind its first extent.
fn after_first_piece(request: Request) -> Request {
    let done = used_len(request.first_piece_len());
    Request { len: request.len - done, offset: request.offset + u64::from(done), ..request }
}

impl<const VOLUMES: bool> VirtioDevice for Disk<VOLUMES> {
    const NAME: &'static str = if VOLUMES { "virtio-volumes" } else { "virtio-disk" };
    const ID: u32 = 2;
    const QUEUES: &'static [u16] = &[128];
    const FEATURES: u64 = F_SEG_MAX | F_FLUSH | F_DISCARD | F_WRITE_ZEROES;
    // Earlier releases refuse a state with this feature. Without it they run the image, and answer its discards as unsupported.
    const UNSAVED_FEATURES: u64 = F_DISCARD;

    fn config(&self) -> Vec<u8> {
        let mut config = vec![0; 60];
        config[..8].copy_from_slice(&(self.bytes / SECTOR).to_le_bytes());
        config[12..16].copy_from_slice(&SEGMENTS_MAX.to_le_bytes());
        // Maximum sectors, maximum segments and alignment of a discard request.
        config[36..40].copy_from_slice(&(REQUEST_LEN_MAX / 512).to_le_bytes());
        config[40..44].copy_from_slice(&1u32.to_le_bytes());
        config[44..48].copy_from_slice(&DISCARD_ALIGNMENT.to_le_bytes());
        // Maximum sectors and segments of a write-zeroes request. Unmapping is not offered.
        let sectors = u32::try_from(REQUEST_MAX / SECTOR).unwrap_or(u32::MAX);
        config[48..52].copy_from_slice(&sectors.to_le_bytes());
        config[52..56].copy_from_slice(&1u32.to_le_bytes());
        config
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        self.message.resize(MESSAGE_LEN_MAX, 0);
        self.has_deferred = false;
        let used = each_chain(&mut queues[usize::from(queue)], ram, |chain| {
            if !self.throttle.is_open() {
                self.has_deferred = true;
                return Ok(None);
            }
            let mut request = reader(ram, &chain)?;
            let mut room = writer(ram, &chain)?;
            self.throttle.charge((request.available_bytes() + room.available_bytes()).max(CHARGE_MIN));
            // The status goes in the last writable byte.
            let Some(data_len) = room.available_bytes().checked_sub(1) else { return Ok(Some(0)) };
            let mut status_byte = room.split_at(data_len)?;
            let (written, status) = self.serve(&chain, &mut request, &mut room)?;
            status_byte.write_all(&[status as u8])?;
            Ok(Some(used_len(written + 1)))
        });
        // Free the copy buffer, so that a machine with an idle disk does not hold it.
        self.message = Vec::new();
        used
    }

    fn reset(&mut self) {
        self.has_deferred = false;
    }

    fn save(&self) -> Vec<u8> {
        if self.has_deferred { vec![1] } else { Vec::new() }
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), BadDeviceState> {
        self.has_deferred = state.first() == Some(&1);
        Ok(())
    }
}
