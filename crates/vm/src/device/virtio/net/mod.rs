//! A network card (virtio 1.2, section 5.1): passes frames between the guest and a link that the node hands over, which is a tap
//! device or a socket to the router. Without one the link is down. A child has its own link or none, and does not inherit frames
//! in transit.
//!
//! Only the control thread reads and writes the link; a few frames are queued between it and the rings. When a queue is
//! full, frames wait in the ring or in the link.

pub(crate) mod coalesce;
pub(crate) mod flows;
pub(crate) mod link;

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use virtio_queue::{Queue, QueueOwnedT, QueueT};
use vm_memory::{Bytes, GuestAddress};

use super::throttle::Throttle;
use super::{BadQueue, Transport, VirtioDevice, each_chain, reader, used_len, writer};
use crate::device::BadDeviceState;
use crate::sys::guest_memory::Ram;
use coalesce::{Packet, Segment};
use flows::Flows;
use link::{Framing, Link};

pub(crate) const RECEIVE: u16 = 0;
pub(crate) const TRANSMIT: u16 = 1;
/// Maximum frame size: 64 KiB, more than a tap without offloads delivers, plus the virtio header.
const FRAME_MAX: usize = (64 << 10) + HEADER;
/// Minimum frame size: the virtio header, two MAC addresses and the EtherType.
const FRAME_MIN: usize = HEADER + 14;
/// Size of the virtio header, which precedes each frame in the guest's buffers but not on the link.
pub(crate) const HEADER: usize = 12;
/// Maximum number of queued frames in each direction.
const WAITING_MAX: usize = 64;
/// No more frames are read from the link while this many bytes are queued for the guest.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// Ethernet types that are not sent to the host: IPv6, and the VLAN tags that could wrap it. The host filters guests by their IPv4
/// addresses, and `disable_ipv6` of a tap is undone by any later write to `net.ipv6.conf.all.disable_ipv6`.
const BLOCKED_TYPES: [u16; 3] = [0x86DD, 0x8100, 0x88A8];

const F_GUEST_CSUM: u64 = 1 << 1;
const F_MAC: u64 = 1 << 5;
const F_GUEST_TSO4: u64 = 1 << 7;
const F_MRG_RXBUF: u64 = 1 << 15;
const F_STATUS: u64 = 1 << 16;
/// The receive offloads, which are used only if the driver accepts all of them.
pub(super) const OFFLOADS: u64 = F_GUEST_CSUM | F_GUEST_TSO4 | F_MRG_RXBUF;

/// The network card.
#[derive(Debug)]
pub(crate) struct Net {
    link: Option<Link>,
    mac: [u8; 6],
    has_offloads: bool,
    to_guest: VecDeque<Packet>,
    to_host: VecDeque<Vec<u8>>,
    receive_throttle: Throttle,
    transmit_throttle: Throttle,
    /// Whether frames were left in the transmit queue, because of the rate limit or because too many wait for the link.
    has_deferred: bool,
    /// When a frame last passed the link.
    last_frame: Option<Instant>,
    pub(crate) flows: Flows,
}

impl Net {
    /// Creates a card whose link is down.
    pub(crate) fn new() -> Self {
        // A locally administered MAC address. All machines can share it, because each has its own network.
        let mac = [0x02, b'f', b'a', b'r', b'f', b'k'];
        let (to_guest, to_host, receive_throttle, transmit_throttle) = Default::default();
        Self {
            link: None,
            mac,
            has_offloads: false,
            to_guest,
            to_host,
            receive_throttle,
            transmit_throttle,
            has_deferred: false,
            last_frame: None,
            flows: Flows::default(),
        }
    }

    /// Limits the rate of each direction.
    pub(crate) fn set_throttle(&mut self, throttle: Throttle) {
        (self.receive_throttle, self.transmit_throttle) = (throttle, throttle);
    }

    /// Returns the time until deferred frames may be sent, if there are any and the link takes frames.
    pub(crate) fn deferred(&self) -> Option<Duration> {
        let is_blocked = self.link.as_ref().is_some_and(Link::is_full);
        (self.has_deferred && !is_blocked).then(|| self.transmit_throttle.delay())
    }

    /// Returns the time until received frames may be queued, unless only an event of the link or the guest can bring any.
    pub(crate) fn receive_delay(&self) -> Option<Duration> {
        let delay = self.receive_throttle.delay();
        let has_frames = self.has_room() && self.link.as_ref().is_some_and(Link::has_unread_frames);
        (has_frames || !delay.is_zero()).then_some(delay)
    }

    /// Connects the card to a link, in place of any other.
    pub(crate) fn plug(&mut self, descriptor: OwnedFd, framing: Framing) {
        self.to_guest.clear();
        self.to_host.clear();
        self.link = Some(Link::new(descriptor, framing));
    }

    pub(crate) fn is_plugged(&self) -> bool {
        self.link.is_some()
    }

    /// Whether no frame is queued, and none has passed the link since this time.
    pub(crate) fn is_quiet(&self, since: Instant) -> bool {
        let has_unread_frames = self.link.as_ref().is_some_and(Link::has_unread_frames);
        let has_frames = self.has_frames() || !self.to_host.is_empty() || self.has_deferred || has_unread_frames;
        !has_frames && self.last_frame.is_none_or(|at| at < since)
    }

    /// Returns the link's descriptor and the events to poll it for, if there are any.
    pub(crate) fn interest(&self, is_receiving: bool) -> Option<(Arc<OwnedFd>, PollFlags)> {
        let link = self.link.as_ref()?;
        let mut events = PollFlags::empty();
        events.set(PollFlags::IN, is_receiving && self.has_room() && self.receive_throttle.is_open());
        events.set(PollFlags::OUT, link.is_full());
        (!events.is_empty()).then(|| (link.descriptor(), events))
    }

    fn has_room(&self) -> bool {
        self.to_guest.len() < WAITING_MAX && self.to_guest.iter().map(Packet::len).sum::<usize>() < WAITING_BYTES_MAX
    }

    /// Moves frames between the link and the queues. Called by the control thread. Returns `false` if the link was removed.
    pub(crate) fn serve_link(&mut self) -> bool {
        let Some(mut link) = self.link.take() else {
            self.to_host.clear();
            return true;
        };

        self.to_host.retain(|frame| !is_blocked(frame));
        let sent = link.send(self.to_host.make_contiguous());
        for frame in self.to_host.drain(..sent) {
            self.flows.count(&frame, true);
        }

        let mut has_received = false;
        while self.has_room() && self.receive_throttle.is_open() {
            match link.receive() {
                Ok(Some(frame)) => self.enqueue(frame),
                Ok(None) => break,
                Err(link::Removed) => return false,
            }
            has_received = true;
        }

        if sent > 0 || has_received {
            self.last_frame = Some(Instant::now());
        }
        self.link = Some(link);
        true
    }

    pub(super) fn enqueue(&mut self, frame: &[u8]) {
        self.receive_throttle.charge(frame.len());
        self.flows.count(frame, false);
        let segment = if self.has_offloads { Segment::parse(frame) } else { None };
        if !segment.zip(self.to_guest.back_mut()).is_some_and(|(segment, last)| last.append(frame, segment)) {
            self.to_guest.push_back(Packet::new(frame, segment));
        }
    }

    /// Writes the next packet into the guest's buffers. Returns `false` if there is none, or the guest has to add buffers first.
    fn deliver(&mut self, queue: &mut Queue, ram: &Ram) -> Result<bool, BadQueue> {
        let Some(len) = self.to_guest.front().map(Packet::len) else { return Ok(false) };
        let buffers_max = if self.has_offloads { queue.size() } else { 1 };
        let (start, mut buffers, mut room) = (queue.next_avail(), Vec::new(), 0);
        while room < len && buffers.len() < usize::from(buffers_max) {
            let Some(chain) = queue.iter(ram)?.next() else {
                queue.set_next_avail(start);
                return Ok(false);
            };
            let buffer = writer(ram, &chain)?;
            room += buffer.available_bytes();
            buffers.push((chain.head_index(), buffer));
        }
        let count = u16::try_from(buffers.len()).expect("at most the queue's size");
        let packet = self.to_guest.pop_front().expect("it was there above").into_bytes(count);
        // A packet that can never fit is dropped.
        let mut rest = if room < len { &[] } else { &packet[..] };
        for (index, (head, mut buffer)) in (1..).zip(buffers) {
            let (piece, later) = rest.split_at(rest.len().min(buffer.available_bytes()));
            buffer.write_all(piece)?;
            rest = later;
            // The guest must see all buffers of a packet at once.
            if index < count {
                add_used_unpublished(queue, ram, head, used_len(piece.len()))?;
            } else {
                queue.add_used(ram, head, used_len(piece.len()))?;
            }
        }
        Ok(true)
    }

    fn transmit(&mut self, queue: &mut Queue, ram: &Ram) -> Result<bool, BadQueue> {
        self.has_deferred = false;
        each_chain(queue, ram, |chain| {
            if !self.transmit_throttle.is_open() || self.to_host.len() >= WAITING_MAX {
                self.has_deferred = true;
                return Ok(None);
            }
            let mut sent = reader(ram, &chain)?;
            let len = sent.available_bytes();
            if (FRAME_MIN..=FRAME_MAX).contains(&len) {
                // Skip the virtio header, which carries nothing of use because the device offers no transmit offloads.
                sent.read_exact(&mut [0; HEADER])?;
                let mut frame = vec![0; len - HEADER];
                sent.read_exact(&mut frame)?;
                self.transmit_throttle.charge(frame.len());
                self.to_host.push_back(frame);
            }
            Ok(Some(0))
        })
    }

    /// Whether received frames are queued for delivery to the guest.
    pub(crate) fn has_frames(&self) -> bool {
        !self.to_guest.is_empty()
    }
}

impl Transport<Net> {
    /// Connects the card to a link, and tells the driver. Frames that it sent while the link was down are dropped.
    pub(crate) fn plug(&mut self, descriptor: OwnedFd, framing: Framing, ram: Option<&Ram>) {
        for ram in std::iter::repeat_n(ram, usize::from(Net::QUEUES[usize::from(TRANSMIT)]) / WAITING_MAX).flatten() {
            self.device.to_host.clear();
            self.kick(TRANSMIT, ram);
        }
        self.device.plug(descriptor, framing);
        self.config_has_changed();
    }
}

impl VirtioDevice for Net {
    const NAME: &'static str = "virtio-net";
    const ID: u32 = 1;
    const QUEUES: &'static [u16] = &[256, 256];
    const FEATURES: u64 = F_MAC | F_STATUS | OFFLOADS;
    // In the format of a saved state, these features are part of the device's own state.
    const UNSAVED_FEATURES: u64 = OFFLOADS;

    fn negotiated(&mut self, features: u64) {
        self.has_offloads = features & OFFLOADS == OFFLOADS;
    }

    fn config(&self) -> Vec<u8> {
        let mut config = self.mac.to_vec();
        config.extend(u16::from(self.is_plugged()).to_le_bytes());
        config
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        let chains = &mut queues[usize::from(queue)];
        match queue {
            RECEIVE => {
                // Report an invalid ring even if there is nothing to deliver.
                chains.iter(ram)?;
                let mut is_any_used = false;
                while self.deliver(chains, ram)? {
                    is_any_used = true;
                }
                Ok(is_any_used)
            }
            TRANSMIT => self.transmit(chains, ram),
            _ => Ok(false),
        }
    }

    fn reset(&mut self) {
        (self.has_offloads, self.has_deferred) = (false, false);
        self.to_guest.clear();
        self.to_host.clear();
    }

    fn save(&self) -> Vec<u8> {
        match (self.has_offloads, self.has_deferred) {
            (false, false) => Vec::new(),
            (true, false) => vec![1],
            (has_offloads, true) => vec![has_offloads.into(), 1],
        }
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), BadDeviceState> {
        (self.has_offloads, self.has_deferred) = (state.first() == Some(&1), state.get(1) == Some(&1));
        Ok(())
    }
}

/// Adds an entry to the used ring without advancing its index. The next [`Queue::add_used`] publishes it.
fn add_used_unpublished(queue: &mut Queue, ram: &Ram, head: u16, len: u32) -> Result<(), BadQueue> {
    let offset = 4 + 8 * u64::from(queue.next_used() % queue.size());
    let at = queue.used_ring().checked_add(offset).ok_or(virtio_queue::Error::AddressOverflow)?;
    let entry = u64::from(len) << 32 | u64::from(head);
    ram.write_slice(&entry.to_le_bytes(), GuestAddress(at)).map_err(virtio_queue::Error::GuestMemory)?;
    queue.set_next_used(queue.next_used().wrapping_add(1));
    Ok(())
}

fn is_blocked(frame: &[u8]) -> bool {
    BLOCKED_TYPES.iter().any(|kind| frame.get(12..14) == Some(kind.to_be_bytes().as_slice()))
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use vm_memory::{Bytes, GuestAddress};

    use super::super::testing::{Descriptor, Driver, RINGS, USED};
    use super::coalesce::testing::segment;
    use super::{Framing, HEADER, Net, OFFLOADS, PollFlags, RECEIVE, TRANSMIT, WAITING_MAX};

    /// Offers buffers of 2000 bytes that lie one after the other from 0x10000. Returns the used ring's index.
    fn offer(driver: &mut Driver<Net>, buffers: std::ops::Range<u16>) -> u16 {
        for index in buffers {
            let address = 0x10000 + u64::from(index) * 2000;
            driver.describe(0, index.into(), Descriptor { address, len: 2000, flags: 2, next: 0 });
            driver.offer(RECEIVE, index);
        }
        driver.ram.read_obj(GuestAddress(RINGS + USED + 2)).unwrap()
    }

    fn with_three_segments(features: u64) -> Driver<Net> {
        let mut driver = Driver::reset(Net::new());
        driver.set_up_with(features);
        // The features must survive a fork.
        let state = driver.transport.save();
        driver.transport.device = Net::new();
        driver.transport.restore(&state).unwrap();
        (0..3).for_each(|index| driver.transport.device.enqueue(&segment(u32::from(index) * 1448, &[index; 1448])));
        driver
    }

    #[test]
    fn a_merged_packet_waits_until_there_are_buffers_for_all_of_it() {
        let mut driver = with_three_segments(OFFLOADS);
        assert_eq!(offer(&mut driver, 0..2), 0);
        assert_eq!(offer(&mut driver, 2..4), 3);
        let entries: [u32; 6] = driver.ram.read_obj(GuestAddress(RINGS + USED + 4)).unwrap();
        assert_eq!(entries, [0, 2000, 1, 2000, 2, 422]);
        let mut packet = [0; 4422];
        driver.ram.read_slice(&mut packet, GuestAddress(0x10000)).unwrap();
        assert_eq!(packet[10..HEADER], [3, 0]);
        assert_eq!(packet[HEADER + 66..], [[0; 1448], [1; 1448], [2; 1448]].concat());
    }

    #[test]
    fn a_driver_without_all_offloads_gets_plain_frames() {
        let mut driver = with_three_segments(OFFLOADS & !super::F_MRG_RXBUF);
        assert_eq!(offer(&mut driver, 0..2), 2);
        let header: [u8; HEADER] = driver.ram.read_obj(GuestAddress(0x10000)).unwrap();
        assert_eq!(header, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
    }

    #[test]
    fn no_interrupt_is_raised_while_the_driver_polls() {
        for (flags, interrupts) in [(0_u16, 1), (1, 0)] {
            let mut driver = with_three_segments(0);
            driver.ram.write_obj(flags, GuestAddress(RINGS + 0x400)).unwrap();
            assert_eq!((offer(&mut driver, 0..1), driver.read(0x60)), (1, interrupts));
        }
    }

    #[test]
    fn frame_stays_in_the_ring_while_the_queue_to_the_host_is_full() {
        let mut driver = with_three_segments(0);
        driver.describe(TRANSMIT.into(), 0, Descriptor { address: 0x10000, len: 100, flags: 0, next: 0 });
        (0..=WAITING_MAX).for_each(|_| driver.offer(TRANSMIT, 0));
        assert_eq!(driver.transport.device.deferred(), Some(std::time::Duration::ZERO));
        driver.transport.device.serve_link();
        driver.transport.kick(TRANSMIT, &driver.ram);
        assert_eq!((driver.transport.device.to_host.len(), driver.transport.device.deferred()), (1, None));
    }

    #[test]
    fn frame_from_before_the_link_came_up_is_not_sent() {
        let (_host, tap) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut driver = with_three_segments(0);
        driver.describe(TRANSMIT.into(), 0, Descriptor { address: 0x10000, len: 100, flags: 0, next: 0 });
        // As on KVM, where a notification only wakes the control thread.
        driver.set_available(TRANSMIT, 1);
        driver.transport.plug(tap, Framing::Single, Some(&driver.ram));
        driver.transport.kick(TRANSMIT, &driver.ram);
        assert!(driver.transport.device.to_host.is_empty());
    }

    #[test]
    fn frames_wait_without_polling_while_the_router_is_behind() {
        let (router, link) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut card = Net::new();
        card.plug(link, Framing::Batched);
        let mut queued = 0;
        while card.to_host.is_empty() {
            card.to_host.extend(vec![vec![7; 1514]; WAITING_MAX]);
            queued += WAITING_MAX;
            assert!(card.serve_link());
        }
        card.has_deferred = true;
        assert_eq!((card.deferred(), card.interest(false).map(|(_, events)| events)), (None, Some(PollFlags::OUT)));

        let mut received_bytes = 0;
        while let Ok(len) = rustix::io::read(&router, &mut vec![0; 64 << 10]) {
            received_bytes += len;
            assert!(card.serve_link());
        }
        assert_eq!(received_bytes, queued * (2 + 1514));
        assert!(card.deferred().is_some() && card.interest(false).is_none());
    }

    #[test]
    fn rest_of_a_batch_is_queued_once_there_is_room() {
        let (router, link) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut card = Net::new();
        card.plug(link, Framing::Batched);
        let truncated = [9, 0, 1];
        rustix::io::write(&router, &[&[1, 0, 7].repeat(WAITING_MAX + 1)[..], &truncated].concat()).unwrap();

        assert!(card.serve_link());
        assert_eq!((card.to_guest.len(), card.receive_delay()), (WAITING_MAX, None));
        card.to_guest.clear();
        assert_eq!(card.receive_delay(), Some(std::time::Duration::ZERO));
        assert!(card.serve_link());
        assert_eq!((card.to_guest.len(), card.receive_delay()), (1, None));
    }

    #[test]
    fn ipv6_and_vlan_frames_do_not_reach_the_host() {
        let (host, tap) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut card = Net::new();
        card.plug(tap, Framing::Single);
        for (kind, is_sent) in [(0x0800_u16, true), (0x0806, true), (0x86DD, false), (0x8100, false), (0x88A8, false)] {
            let mut frame = vec![0_u8; 60];
            frame[12..14].copy_from_slice(&kind.to_be_bytes());
            card.to_host.push_back(frame);
            assert!(card.serve_link());
            assert_eq!(rustix::io::read(&host, &mut [0_u8; 64]).is_ok(), is_sent, "type {kind:#x}");
        }
    }
}
