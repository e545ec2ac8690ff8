//! vsock (virtio 1.2, section 5.10): byte streams from the host to ports of the guest.
//!
//! The host's end of a stream is a socket that the node hands over, already connected. The device has no path in any file
//! system, and the guest cannot open connections: requests for a port of the host are refused.
//!
//! ```text
//! socket ──read──▶ to_guest ──▶ receive queue ──▶ guest
//! socket ◀─write── to_host  ◀── transmit queue ◀── guest
//!    └── by the control thread ──┘ └── by any thread, without system calls ──┘
//! ```
//!
//! Both buffers are bounded by the credit that the two sides announce. Streams are not part of an image: a child's driver gets
//! a transport reset event, which closes the inherited streams. Listening sockets stay open.

mod packet;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use rustix::event::PollFlags;
use virtio_queue::Queue;

use super::{BadQueue, VirtioDevice, each_chain, reader, used_len, writer};
use crate::device::BadDeviceState;
use crate::sys::guest_memory::Ram;
use packet::{HEADER_LEN, Header, Op};
use stream::Stream;

pub(crate) const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
pub(crate) const EVENT: u16 = 2;
/// vsock addresses (CIDs) of the host and the guest. All guests share one CID, since each machine has its own vsock network.
const HOST_CID: u64 = 2;
const GUEST_CID: u64 = 3;
/// Maximum number of open streams. Each command that runs takes one, and all connections to ports share a few.
pub const STREAMS_MAX: usize = 512;
/// Maximum number of queued reset packets; further resets are dropped.
const REFUSALS_MAX: usize = 64;
/// First host-side port, above all well-known ports.
const FIRST_PORT: u32 = 1 << 30;
const EVENT_TRANSPORT_RESET: u32 = 0;
/// Maximum payload of a packet to the guest.
const PACKET_MAX: usize = 64 << 10;

/// The vsock device.
#[derive(Debug)]
pub(crate) struct Vsock {
    /// Open streams by host port.
    streams: BTreeMap<u32, Stream>,
    /// Streams that ended while a vCPU's thread held the device. The control thread closes their sockets, since a vCPU's thread
    /// makes no system calls.
    ended: Vec<Stream>,
    next_port: u32,
    refusals: VecDeque<Header>,
    /// Delivery state of the transport reset event.
    reset: ResetEvent,
    /// Port of the stream that was served last, for round-robin scheduling.
    last_served: u32,
    /// When a stream was last opened beside another one.
    last_overlap: Option<Instant>,
}

/// Delivery state of a child's transport reset event. While handling it the driver closes all streams, including new ones, so
/// no stream is opened until the driver returns the event's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResetEvent {
    Acknowledged,
    Pending,
    Delivered,
}

impl Vsock {
    pub(crate) fn new() -> Self {
        let (streams, ended, refusals) = (BTreeMap::new(), Vec::new(), VecDeque::new());
        Self {
            streams,
            ended,
            next_port: FIRST_PORT,
            refusals,
            reset: ResetEvent::Acknowledged,
            last_served: 0,
            last_overlap: None,
        }
    }

    /// Connects a non-blocking socket to a port of the guest. `false` if there are too many streams already.
    pub(crate) fn connect(&mut self, guest_port: u32, socket: OwnedFd) -> bool {
        if self.streams.len() >= STREAMS_MAX {
            return false;
        }
        if !self.streams.is_empty() {
            self.last_overlap = Some(Instant::now());
        }

        while self.streams.contains_key(&self.next_port) {
            self.next_port = self.next_port.wrapping_add(1).max(FIRST_PORT);
        }
        self.streams.insert(self.next_port, Stream::new(guest_port, socket));
        self.next_port = self.next_port.wrapping_add(1).max(FIRST_PORT);
        true
    }

    /// The sockets to poll, and the events to poll for.
    pub(crate) fn sockets(&self) -> impl Iterator<Item = (Arc<OwnedFd>, PollFlags)> {
        self.streams.values().filter_map(Stream::interest)
    }

    /// Moves data between sockets and buffers, without waiting. Called by the control thread.
    pub(crate) fn serve_sockets(&mut self) {
        self.close_ended();
        self.streams.values_mut().for_each(Stream::serve_socket);
        // Close the sockets of finished streams without waiting for the guest, so that the host-side peers do not block.
        self.streams.retain(|_, stream| !stream.is_forgotten());
    }

    /// Closes the sockets of finished streams, whose peers may be waiting for EOF. Called by the control thread.
    pub(crate) fn close_ended(&mut self) {
        self.ended.clear();
    }

    /// Whether the guest has no streams, and has been told all that it needs to know. Since this time it must have had only one at
    /// once, which is the node's question whether it is idle.
    pub(crate) fn is_quiet(&self, since: Instant) -> bool {
        let has_overlapped = self.last_overlap.is_some_and(|at| at >= since);
        !has_overlapped && self.streams.is_empty() && self.refusals.is_empty() && self.reset == ResetEvent::Acknowledged
    }

    /// Whether any packet is waiting to be delivered to the guest.
    pub(crate) fn has_packets(&self) -> bool {
        if self.reset != ResetEvent::Acknowledged {
            return false;
        }
        !self.refusals.is_empty() || self.streams.values().any(|stream| stream.is_over() || stream.has_packet())
    }

    fn end(&mut self, port: u32) {
        self.ended.extend(self.streams.remove(&port));
    }

    fn refuse(&mut self, packet: &Header) {
        if packet.op != Op::Reset && self.refusals.len() < REFUSALS_MAX {
            let header =
                Header { source_port: packet.destination_port, destination_port: packet.source_port, ..packet.answer() };
            self.refusals.push_back(Header { op: Op::Reset, ..header });
        }
    }

    /// Handles a packet from the guest.
    fn take(&mut self, packet: &Header, data: &mut impl Read) -> Result<(), BadQueue> {
        let is_for_us = packet.is_stream && packet.destination_cid == HOST_CID && packet.source_cid == GUEST_CID;
        let stream = self.streams.get_mut(&packet.destination_port);
        match stream.filter(|stream| is_for_us && stream.guest_port == packet.source_port) {
            None => self.refuse(packet),
            Some(stream) => {
                if !stream.take(packet, data)? {
                    self.end(packet.destination_port);
                    self.refuse(packet);
                }
            }
        }
        Ok(())
    }

    /// The next packet for the guest, with at most `room` bytes of data.
    fn next_packet(&mut self, room: usize) -> Option<(Header, Vec<u8>)> {
        if self.reset != ResetEvent::Acknowledged {
            return None;
        }
        if let Some(refusal) = self.refusals.pop_front() {
            return Some((refusal, Vec::new()));
        }
        let after = self.streams.range(self.last_served.wrapping_add(1)..).map(|(port, _)| *port);
        let ports: Vec<u32> = after.chain(self.streams.range(..=self.last_served).map(|(port, _)| *port)).collect();
        for port in ports {
            // The stream may be gone: if `last_served` is `u32::MAX`, `ports` lists each port twice, and the first visit may
            // have removed the stream.
            let Some(stream) = self.streams.get_mut(&port) else { continue };
            let next = stream.next_packet(port, room);
            if stream.is_over() && next.as_ref().is_none_or(|(header, _)| header.op == Op::Reset) {
                self.end(port);
            }
            if next.is_some() {
                self.last_served = port;
                return next;
            }
        }
        None
    }
}

impl VirtioDevice for Vsock {
    const NAME: &'static str = "virtio-vsock";
    const ID: u32 = 19;
    const QUEUES: &'static [u16] = &[128, 128, 16];
    const FEATURES: u64 = 0;

    fn config(&self) -> Vec<u8> {
        GUEST_CID.to_le_bytes().to_vec()
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        let chains = &mut queues[usize::from(queue)];
        match queue {
            TRANSMIT => each_chain(chains, ram, |chain| {
                let mut packet = reader(ram, &chain)?;
                let mut bytes = [0; HEADER_LEN];
                // Malformed packets are dropped.
                if packet.read_exact(&mut bytes).is_ok()
                    && let Some(header) = Header::decode(&bytes)
                {
                    self.take(&header, &mut packet)?;
                }
                Ok(Some(0))
            }),
            RECEIVE => each_chain(chains, ram, |chain| {
                let mut room = writer(ram, &chain)?;
                let Some(data_room) = room.available_bytes().checked_sub(HEADER_LEN) else { return Ok(Some(0)) };
                let Some((header, data)) = self.next_packet(data_room.min(PACKET_MAX)) else { return Ok(None) };
                room.write_all(&header.encode())?;
                room.write_all(&data)?;
                Ok(Some(used_len(HEADER_LEN + data.len())))
            }),
            EVENT if self.reset == ResetEvent::Delivered => {
                self.reset = ResetEvent::Acknowledged;
                Ok(false)
            }
            EVENT => each_chain(chains, ram, |chain| {
                if self.reset != ResetEvent::Pending {
                    return Ok(None);
                }
                writer(ram, &chain)?.write_all(&EVENT_TRANSPORT_RESET.to_le_bytes())?;
                self.reset = ResetEvent::Delivered;
                Ok(Some(4))
            }),
            _ => Ok(false),
        }
    }

    fn reset(&mut self) {
        self.ended.extend(std::mem::take(&mut self.streams).into_values());
        self.refusals.clear();
        self.reset = ResetEvent::Acknowledged;
    }

    /// Saves the next unused host port. A child must not reuse a port of its parent, since the child's guest driver may still
    /// hold the parent's stream on that port.
    fn save(&self) -> Vec<u8> {
        self.next_port.to_le_bytes().to_vec()
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), BadDeviceState> {
        let port = <[u8; 4]>::try_from(state).map(u32::from_le_bytes).ok().filter(|port| *port >= FIRST_PORT);
        let bad = || BadDeviceState { device: Self::NAME.to_owned(), cause: "invalid next port".to_owned() };
        self.next_port = port.ok_or_else(bad)?;
        self.reset();
        self.reset = ResetEvent::Pending;
        Ok(())
    }
}
