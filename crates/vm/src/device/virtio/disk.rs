//! A virtio block device (virtio 1.2, section 5.2). It passes each request to the node, which has the disk: see [`crate::disk`].
//! A guest has one for its root disk, and one for all volumes. Only the latter flushes: the root disk does not outlive the machine.
//!
//! Requests are asynchronous. Reads overlap, but the others are executed one at a time and in order. A machine is paused only once
//! all are complete, so no image has a request in progress.

use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::PollFlags;
use types::PAGE_SIZE;
use types::volume::{MOUNTS_MAX, SLOT_BYTES};
use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueT};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::buffers::Buffers;
use super::mapped::{MappedPages, page_runs};
use super::throttle::Throttle;
use super::{BadQueue, Transport, VirtioDevice, used_len};
use crate::device::BadDeviceState;
use crate::disk::client::Client;
use crate::disk::protocol::{CACHED, HEADER_LEN, OK, Operation, REQUEST_LEN_MAX, REQUESTS_MAX, Request, VOLUMES_OFFSET};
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
    client: Arc<Mutex<Client>>,
    /// The disk cache of the machine's image.
    cache: Option<OwnedFd>,
    pub(crate) mapped: Arc<Mutex<MappedPages>>,
    /// The requests in progress, oldest first.
    requests: Vec<Pending>,
    pub(crate) throttle: Throttle,
    /// Whether requests were left in the queue, because of the rate limit or because too many are in progress.
    has_deferred: bool,
    /// Whether the socket had no room for a request.
    is_socket_full: bool,
}

/// A request of the guest that is in progress. It is sent to the node one extent at a time.
#[derive(Debug)]
struct Pending {
    tag: u8,
    completion: Completion,
    /// The part that is still to be done.
    rest: Request,
    /// The guest's buffers for that part.
    data: Buffers,
    /// Whether it waits for a response.
    is_sent: bool,
}

/// The descriptor chain and the status address of a request, for completing it.
#[derive(Clone, Copy, Debug)]
struct Completion {
    head: u16,
    status_at: GuestAddress,
    /// Number of bytes that were read into the guest's buffers.
    written: usize,
}

impl Completion {
    fn finish(self, status: Status, queue: &mut Queue, ram: &Ram) -> Result<(), BadQueue> {
        ram.write_obj(status as u8, self.status_at).map_err(virtio_queue::Error::GuestMemory)?;
        Ok(queue.add_used(ram, self.head, used_len(self.written + 1))?)
    }
}

/// Reports the buffers of a read from the root disk to the software CPU, which may find code in them.
fn note_read(ram: &Ram, buffers: &Buffers, mut disk_offset: u64) {
    let Some(region) = ram.iter().next() else { return };
    for (at, length) in buffers.ranges() {
        region.bitmap().note_disk_read(at, length, disk_offset);
        disk_offset += length;
    }
}

impl Disk {
    pub(crate) fn new(bytes: u64, client: Arc<Mutex<Client>>) -> Self {
        Self::of_size(bytes, client)
    }

    /// Lets reads map the cache into guest memory instead of copying. That memory must be a private mapping.
    pub(crate) fn use_cache(&mut self, cache: OwnedFd) {
        self.cache = Some(cache);
    }
}

impl VolumeDisk {
    pub(crate) fn for_volumes(client: Arc<Mutex<Client>>) -> Self {
        Self::of_size(MOUNTS_MAX as u64 * SLOT_BYTES, client)
    }
}

impl<const VOLUMES: bool> Transport<Disk<VOLUMES>> {
    /// Returns the events of the node's socket that the device waits for. There are none unless a request is in progress.
    pub(crate) fn events(&self) -> PollFlags {
        match (self.serves(0) && !self.device.requests.is_empty(), self.device.is_socket_full) {
            (false, _) => PollFlags::empty(),
            (true, false) => PollFlags::IN,
            (true, true) => PollFlags::IN | PollFlags::OUT,
        }
    }

    /// Returns the time until the device has work even without such an event.
    pub(crate) fn delay(&self) -> Option<Duration> {
        self.serves(0).then(|| self.device.delay())?
    }

    /// Does the work that is due.
    pub(crate) fn serve(&mut self, ram: &Ram) {
        if !self.events().is_empty() || self.delay() == Some(Duration::ZERO) {
            self.kick(0, ram);
        }
        if !self.serves(0) {
            self.device.abandon_requests();
        }
    }
}

impl<const VOLUMES: bool> Disk<VOLUMES> {
    const TAGS: Range<u8> = if VOLUMES { REQUESTS_MAX..2 * REQUESTS_MAX } else { 0..REQUESTS_MAX };

    fn of_size(bytes: u64, client: Arc<Mutex<Client>>) -> Self {
        Self {
            bytes,
            client,
            cache: None,
            mapped: Arc::default(),
            requests: Vec::new(),
            throttle: Throttle::default(),
            has_deferred: false,
            is_socket_full: false,
        }
    }

    fn delay(&self) -> Option<Duration> {
        let client = self.client.lock();
        // The other device may have received what this one was waiting for.
        if client.has_response(&Self::TAGS) || client.is_open() && !self.is_socket_full && self.next_to_send().is_some() {
            return Some(Duration::ZERO);
        }
        self.free_tag().filter(|_| self.has_deferred).map(|_| self.throttle.delay())
    }

    fn free_tag(&self) -> Option<u8> {
        Self::TAGS.into_iter().find(|tag| self.requests.iter().all(|request| request.tag != *tag))
    }

    fn abandon_requests(&mut self) {
        self.client.lock().abandon(&Self::TAGS);
        self.requests.clear();
        self.is_socket_full = false;
    }

    /// Takes the guest's new requests from the queue, as far as the limits allow.
    fn accept_requests(&mut self, queue: &mut Queue, ram: &Ram) -> Result<(), BadQueue> {
        self.has_deferred = false;
        for _ in 0..queue.size() {
            let Some(chain) = queue.iter(ram)?.next() else { break };
            let Some(tag) = self.free_tag().filter(|_| self.throttle.is_open()) else {
                queue.iter(ram)?.go_to_previous_position();
                self.has_deferred = true;
                break;
            };
            self.accept(tag, chain, queue, ram)?;
        }
        Ok(())
    }

    /// Starts a request, or completes it if it does not need the node.
    fn accept(&mut self, tag: u8, chain: DescriptorChain<&Ram>, queue: &mut Queue, ram: &Ram) -> Result<(), BadQueue> {
        let head = chain.head_index();
        let (mut sent, mut room) = Buffers::of(ram, chain)?;
        self.throttle.charge((sent.len() + room.len()).max(CHARGE_MIN));
        let Some(status_at) = room.pop_last_byte() else { return Ok(queue.add_used(ram, head, 0)?) };
        let completion = Completion { head, status_at, written: 0 };
        // The header has the type and the first sector. That of a discard or of zeros is followed by a sector, a count and flags.
        let mut header = [0; 32];
        if sent.len() < 16 {
            return completion.finish(Status::IoError, queue, ram);
        }
        sent.read(ram, &mut header)?;
        sent.skip(16);
        let word = |range: Range<usize>| header[range].iter().rev().fold(0u64, |word, byte| word << 8 | u64::from(*byte));
        let clear = |operation| self.request(operation, word(16..24), word(24..28) * SECTOR).filter(|_| sent.len() == 16);
        let (request, data) = match u32::from_le_bytes([header[0], header[1], header[2], header[3]]) {
            IN => (self.request(Operation::Read, word(8..16), room.len() as u64), room),
            OUT => (self.request(Operation::Write, word(8..16), sent.len() as u64), sent),
            DISCARD => (clear(Operation::Discard), room),
            WRITE_ZEROES => (clear(Operation::WriteZeros), room),
            FLUSH if VOLUMES => (Some(Request { operation: Operation::Flush, len: 0, offset: VOLUMES_OFFSET }), room),
            FLUSH => return completion.finish(Status::Ok, queue, ram),
            GET_ID => {
                let mut id = [0; 20];
                id[..7].copy_from_slice(if VOLUMES { b"volumes" } else { b"farfork" });
                room.write(ram, &id)?;
                return Completion { written: room.len().min(id.len()), ..completion }.finish(Status::Ok, queue, ram);
            }
            _ => return completion.finish(Status::Unsupported, queue, ram),
        };
        let Some(mut rest) = request else { return completion.finish(Status::IoError, queue, ram) };
        if rest.operation == Operation::Read && !VOLUMES {
            note_read(ram, &data, rest.offset);
        }
        match rest.operation {
            Operation::Read if self.mappable_runs(&data, rest).is_some() => rest.operation = Operation::ReadShared,
            // A commit writes at least one extent.
            Operation::Flush => self.throttle.charge(types::EXTENT_LEN),
            // Zeros in an overlay cost as much as other data.
            Operation::WriteZeros if VOLUMES => self.throttle.charge(rest.len as usize),
            _ => {}
        }
        self.requests.push(Pending { tag, completion, rest, data, is_sent: false });
        Ok(())
    }

    /// Builds a request. Returns `None` if it is too large, not in whole sectors or out of bounds.
    fn request(&self, operation: Operation, sector: u64, bytes: u64) -> Option<Request> {
        let offset = sector.checked_mul(SECTOR)?;
        let bytes_max = if operation == Operation::Discard { REQUEST_LEN_MAX.into() } else { REQUEST_MAX };
        let is_valid = bytes.is_multiple_of(SECTOR) && bytes <= bytes_max && offset.checked_add(bytes)? <= self.bytes;
        let offset = if VOLUMES { offset.checked_add(VOLUMES_OFFSET)? } else { offset };
        is_valid.then_some(Request { operation, len: u32::try_from(bytes).ok()?, offset })
    }

    /// Returns the guest's pages for a read, if the cache should be mapped there.
    fn mappable_runs(&self, data: &Buffers, read: Request) -> Option<Vec<Range<u64>>> {
        self.cache.as_ref().filter(|_| read.offset.is_multiple_of(PAGE_SIZE))?;
        page_runs(data.ranges(), read.len.into()).filter(|runs| self.mapped.lock().accepts(runs))
    }

    /// Maps the cache into the buffers of a read. After a failure, some of them may be mapped.
    fn map(&self, ram: &Ram, Pending { data, rest, .. }: &Pending) -> bool {
        let mappable = self.cache.as_ref().zip(self.mappable_runs(data, *rest));
        mappable.is_some_and(|(cache, runs)| self.mapped.lock().map(ram, &runs, cache.as_fd(), rest.offset).is_ok())
    }

    /// Returns the position of a request that may be sent now.
    fn next_to_send(&self) -> Option<usize> {
        let first_change = self.requests.iter().position(|request| !request.rest.operation.is_read());
        let is_due = |at: usize| self.requests[at].rest.operation.is_read() || Some(at) == first_change;
        (0..self.requests.len()).find(|at| !self.requests[*at].is_sent && is_due(*at))
    }

    fn send_requests(&mut self, client: &mut Client, ram: &Ram) -> Result<(), BadQueue> {
        self.is_socket_full = false;
        while let Some(at) = self.next_to_send().filter(|_| client.is_open() && !self.is_socket_full) {
            let Pending { tag, rest, data, is_sent, .. } = &mut self.requests[at];
            let message = if rest.operation == Operation::Write {
                let mut message = vec![0; HEADER_LEN + rest.first_piece_len()];
                message[..HEADER_LEN].copy_from_slice(&Request { len: used_len(rest.first_piece_len()), ..*rest }.encode(*tag));
                data.read(ram, &mut message[HEADER_LEN..])?;
                message
            } else {
                rest.encode(*tag).to_vec()
            };
            *is_sent = client.send(*tag, &message);
            self.is_socket_full = !*is_sent;
        }
        Ok(())
    }

    /// Applies the response to the request at this position. Returns the request's status if that has completed it.
    fn apply(&mut self, at: usize, response: &[u8], ram: &Ram) -> Result<Option<Status>, BadQueue> {
        let is_mapped = response == [CACHED] && self.map(ram, &self.requests[at]);
        let Pending { completion, rest, data, is_sent, .. } = &mut self.requests[at];
        let (operation, piece_len) = (rest.operation, rest.first_piece_len());
        *is_sent = false;
        if operation == Operation::ReadShared {
            rest.operation = Operation::Read;
        }
        match (operation, response) {
            (Operation::ReadShared, [CACHED]) if is_mapped => {
                completion.written = rest.len as usize;
                return Ok(Some(Status::Ok));
            }
            (Operation::ReadShared, [CACHED]) => return Ok(None),
            (Operation::Read | Operation::ReadShared, [OK, piece @ ..]) if piece.len() == piece_len => {
                data.write(ram, piece)?;
                completion.written += piece_len;
            }
            (Operation::Write, [OK]) => {}
            (Operation::Discard | Operation::WriteZeros | Operation::Flush, [OK]) => return Ok(Some(Status::Ok)),
            _ => return Ok(Some(Status::IoError)),
        }
        data.skip(piece_len);
        (rest.len, rest.offset) = (rest.len - used_len(piece_len), rest.offset + piece_len as u64);
        Ok((rest.len == 0).then_some(Status::Ok))
    }

    /// Exchanges messages with the node until that would block.
    fn exchange(&mut self, queue: &mut Queue, ram: &Ram) -> Result<(), BadQueue> {
        let client = Arc::clone(&self.client);
        let mut client = client.lock();
        while !self.requests.is_empty() {
            self.send_requests(&mut client, ram)?;
            let Some((tag, response)) = client.take_response(&Self::TAGS) else {
                if client.receive() {
                    continue;
                }
                break;
            };
            let at =
                self.requests.iter().position(|request| request.tag == tag).expect("an abandoned request gets no response");
            if let Some(status) = self.apply(at, &response, ram)? {
                self.requests.remove(at).completion.finish(status, queue, ram)?;
            }
        }
        Ok(())
    }
}

impl<const VOLUMES: bool> VirtioDevice for Disk<VOLUMES> {
    const NAME: &'static str = if VOLUMES { "virtio-volumes" } else { "virtio-disk" };
    const ID: u32 = 2;
    const QUEUES: &'static [u16] = &[128];
    const FEATURES: u64 = F_SEG_MAX | F_FLUSH | F_DISCARD | F_WRITE_ZEROES;
    // The format of a saved state does not include this feature. Discards are served whether or not it is set.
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
        let queue = &mut queues[usize::from(queue)];
        let used_before = queue.next_used();
        self.accept_requests(queue, ram)?;
        self.exchange(queue, ram)?;
        Ok(queue.next_used() != used_before)
    }

    fn reset(&mut self) {
        self.abandon_requests();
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

#[cfg(test)]
mod tests;
