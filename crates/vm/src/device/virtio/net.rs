//! A network card (virtio 1.2, section 5.1): passes frames between the guest and a tap device that the node hands over. Without
//! a tap the link is down. A child has its own tap or none, and does not inherit frames in transit.
//!
//! Only the control thread reads and writes the tap; a few frames are queued between it and the rings. Frames are dropped when
//! a queue is full.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::Errno;
use virtio_queue::Queue;

use super::{BadQueue, VirtioDevice, each_chain, reader, used_len, writer};
use crate::device::BadDeviceState;
use crate::sys::guest_memory::Ram;

pub(crate) const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;
/// Maximum frame size: 64 KiB, more than a tap without offloads delivers, plus the virtio header.
const FRAME_MAX: usize = (64 << 10) + HEADER;
/// Minimum frame size: the virtio header, two MAC addresses and the EtherType.
const FRAME_MIN: usize = HEADER + 14;
/// Size of the virtio header, which precedes each frame in the guest's buffers but not on the tap.
pub(crate) const HEADER: usize = 12;
/// Maximum number of queued frames in each direction.
const WAITING_MAX: usize = 64;
/// Ethernet types that are not sent to the host: IPv6, and the VLAN tags that could wrap it. The host filters guests by their IPv4
/// addresses, and `disable_ipv6` of a tap is undone by any later write to `net.ipv6.conf.all.disable_ipv6`.
const BLOCKED_TYPES: [u16; 3] = [0x86DD, 0x8100, 0x88A8];

const F_MAC: u64 = 1 << 5;
const F_STATUS: u64 = 1 << 16;

/// The network card.
#[derive(Debug)]
pub(crate) struct Net {
    /// The tap device, in non-blocking mode. Each read or write is one frame.
    tap: Option<Arc<OwnedFd>>,
    mac: [u8; 6],
    to_guest: VecDeque<Vec<u8>>,
    to_host: VecDeque<Vec<u8>>,
}

impl Net {
    /// Creates a card whose link is down.
    pub(crate) fn new() -> Self {
        // A locally administered MAC address. All machines can share it, because each has its own network.
        let mac = [0x02, b'f', b'a', b'r', b'f', b'k'];
        Self { tap: None, mac, to_guest: VecDeque::new(), to_host: VecDeque::new() }
    }

    /// Connects the card to a tap device.
    pub(crate) fn plug(&mut self, tap: OwnedFd) {
        self.reset();
        self.tap = Some(Arc::new(tap));
    }

    /// Returns the tap descriptor to poll for reading. `None` if there is no tap or no room to queue another frame.
    pub(crate) fn interest(&self) -> Option<Arc<OwnedFd>> {
        self.tap.clone().filter(|_| self.to_guest.len() < WAITING_MAX)
    }

    /// Moves frames between the tap and the queues. Called by the control thread. Returns `false` if the tap device was
    /// removed.
    pub(crate) fn serve_tap(&mut self) -> bool {
        let Some(tap) = &self.tap else {
            self.to_host.clear();
            return true;
        };
        for frame in self.to_host.drain(..).filter(|frame| !is_blocked(frame)) {
            // The frame is dropped if the tap is full or gone.
            rustix::io::write(tap, &frame).unwrap_or_default();
        }
        let mut buffer = Vec::new();
        while self.to_guest.len() < WAITING_MAX {
            buffer.resize(FRAME_MAX, 0);
            match rustix::io::read(tap, &mut buffer[HEADER..]) {
                Ok(len) if len > 0 => self.to_guest.push_back([&[0; HEADER][..], &buffer[HEADER..HEADER + len]].concat()),
                Err(Errno::AGAIN | Errno::INTR) => break,
                Ok(_) | Err(_) => {
                    self.tap = None;
                    return false;
                }
            }
        }
        true
    }

    /// Whether received frames are queued for delivery to the guest.
    pub(crate) fn has_frames(&self) -> bool {
        !self.to_guest.is_empty()
    }
}

impl VirtioDevice for Net {
    const NAME: &'static str = "virtio-net";
    const ID: u32 = 1;
    const QUEUES: &'static [u16] = &[256, 256];
    const FEATURES: u64 = F_MAC | F_STATUS;

    fn config(&self) -> Vec<u8> {
        let mut config = self.mac.to_vec();
        config.extend(u16::from(self.tap.is_some()).to_le_bytes());
        config
    }

    fn notified(&mut self, queue: u16, queues: &mut [Queue], ram: &Ram) -> Result<bool, BadQueue> {
        let chains = &mut queues[usize::from(queue)];
        match queue {
            RECEIVE => each_chain(chains, ram, |chain| {
                let Some(mut frame) = self.to_guest.pop_front() else { return Ok(None) };
                let mut room = writer(ram, &chain)?;
                if room.available_bytes() < frame.len() {
                    return Ok(Some(0));
                }
                // Set the header's `num_buffers` field: the frame fits in one buffer.
                frame[10..HEADER].copy_from_slice(&1u16.to_le_bytes());
                room.write_all(&frame)?;
                Ok(Some(used_len(frame.len())))
            }),
            TRANSMIT => each_chain(chains, ram, |chain| {
                let mut sent = reader(ram, &chain)?;
                let len = sent.available_bytes();
                if (FRAME_MIN..=FRAME_MAX).contains(&len) && self.to_host.len() < WAITING_MAX {
                    // Skip the virtio header, which carries nothing of use because the device offers no offloads.
                    sent.read_exact(&mut [0; HEADER])?;
                    let mut frame = vec![0; len - HEADER];
                    sent.read_exact(&mut frame)?;
                    self.to_host.push_back(frame);
                }
                Ok(Some(0))
            }),
            _ => Ok(false),
        }
    }

    fn reset(&mut self) {
        self.to_guest.clear();
        self.to_host.clear();
    }

    fn save(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BadDeviceState> {
        Ok(())
    }
}

fn is_blocked(frame: &[u8]) -> bool {
    BLOCKED_TYPES.iter().any(|kind| frame.get(12..14) == Some(kind.to_be_bytes().as_slice()))
}

#[cfg(test)]
mod tests {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::Net;

    #[test]
    fn ipv6_and_vlan_frames_do_not_reach_the_host() {
        let (host, tap) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None).unwrap();
        let mut card = Net::new();
        card.plug(tap);
        for (kind, is_sent) in [(0x0800_u16, true), (0x0806, true), (0x86DD, false), (0x8100, false), (0x88A8, false)] {
            let mut frame = vec![0_u8; 60];
            frame[12..14].copy_from_slice(&kind.to_be_bytes());
            card.to_host.push_back(frame);
            assert!(card.serve_tap());
            assert_eq!(rustix::io::read(&host, &mut [0_u8; 64]).is_ok(), is_sent, "type {kind:#x}");
        }
    }
}
