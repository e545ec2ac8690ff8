//! Batches of Ethernet frames. A batch is one datagram between a worker and the router, in which each frame follows its length
//! (u16, little-endian).

use std::collections::VecDeque;

use crate::addresses::{GUEST_MAC, ROUTER_MAC};

/// Maximum size of a batch in bytes.
pub const BATCH_BYTES_MAX: usize = 64 << 10;
/// Size of an Ethernet header in bytes.
pub const ETHERNET_HEADER: usize = 14;
/// Maximum size of an IP packet on a link, in bytes.
pub const MTU: usize = 1500;
pub(crate) const IPV4: [u8; 2] = [0x08, 0x00];
pub(crate) const ARP: [u8; 2] = [0x08, 0x06];

const LENGTH_BYTES: usize = 2;
/// Packets for a guest are dropped while this many bytes wait for it.
const QUEUED_BYTES_MAX: usize = 512 << 10;

/// Returns the frames of a batch. A truncated frame ends it.
pub fn split(mut batch: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, rest) = batch.split_first_chunk::<LENGTH_BYTES>()?;
        let (frame, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        batch = rest;
        Some(frame)
    })
}

/// The batches that wait for a guest. It holds no buffer while it is empty.
#[derive(Debug)]
pub struct Output {
    batches: VecDeque<Vec<u8>>,
    queued_bytes: usize,
    pub(crate) guest_mac: [u8; 6],
}

impl Output {
    pub(crate) fn new() -> Self {
        Self { batches: VecDeque::new(), queued_bytes: 0, guest_mac: GUEST_MAC }
    }

    /// Returns the oldest batch.
    #[must_use]
    pub fn front(&self) -> Option<&[u8]> {
        self.batches.front().map(Vec::as_slice)
    }

    /// Removes the oldest batch, once it has been sent.
    pub fn pop(&mut self) {
        if let Some(batch) = self.batches.pop_front() {
            self.queued_bytes -= batch.len();
        }
    }

    /// Whether a whole batch waits. Sources that can wait, such as sockets, add nothing then.
    pub(crate) fn is_full(&self) -> bool {
        self.queued_bytes + LENGTH_BYTES + ETHERNET_HEADER + MTU > BATCH_BYTES_MAX
    }

    /// Whether further frames are dropped.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.queued_bytes >= QUEUED_BYTES_MAX
    }

    /// Adds a frame as it is, unless it is too large or the queue overflows.
    pub(crate) fn push_frame(&mut self, frame: &[u8]) {
        if !self.is_overflowing() && LENGTH_BYTES + frame.len() <= BATCH_BYTES_MAX {
            self.begin_frame(frame.len()).extend_from_slice(frame);
        }
    }

    /// Adds a packet from the router's MAC address, unless it is too large or the queue overflows.
    pub(crate) fn push(&mut self, ethertype: [u8; 2], packet: &[u8]) {
        if !self.is_overflowing() && LENGTH_BYTES + ETHERNET_HEADER + packet.len() <= BATCH_BYTES_MAX {
            self.begin_packet(ethertype, packet.len()).extend_from_slice(packet);
        }
    }

    /// Adds an IP packet of at most [`MTU`] bytes, and returns it for the caller to fill.
    pub(crate) fn reserve(&mut self, len: usize) -> &mut [u8] {
        let batch = self.begin_packet(IPV4, len);
        let start = batch.len();
        batch.resize(start + len, 0);
        &mut batch[start..]
    }

    fn begin_packet(&mut self, ethertype: [u8; 2], len: usize) -> &mut Vec<u8> {
        let guest_mac = self.guest_mac;
        let batch = self.begin_frame(ETHERNET_HEADER + len);
        batch.extend_from_slice(&guest_mac);
        batch.extend_from_slice(&ROUTER_MAC);
        batch.extend_from_slice(&ethertype);
        batch
    }

    /// Returns the batch to which the caller must append `len` bytes.
    fn begin_frame(&mut self, len: usize) -> &mut Vec<u8> {
        if self.batches.back().is_none_or(|batch| batch.len() + LENGTH_BYTES + len > BATCH_BYTES_MAX) {
            self.batches.push_back(Vec::with_capacity(BATCH_BYTES_MAX));
        }
        self.queued_bytes += LENGTH_BYTES + len;

        let batch = self.batches.back_mut().expect("a batch was added above");
        batch.extend_from_slice(&u16::try_from(len).expect("the frame fits into a batch").to_le_bytes());
        batch
    }
}
