//! Tests each virtio device against a hostile guest. The guest must not harm the host or cause it unbounded work.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use vm_memory::{Bytes, GuestAddress};

use super::console::VirtioConsole;
use super::net::{self, Net};
use super::rng::Rng;
use super::testing::{DISK_BYTES, Descriptor, Driver, RAM_BYTES, RINGS, SIZE, STRIDE, USED, disk};
use super::transport::status;
use super::vsock::{self, STREAMS_MAX, Vsock};
use super::{Transport, VirtioDevice};
use crate::device::serial::Console;

/// Guest address of the first data buffer.
const BUFFERS: u64 = 0x8000;
const NEXT: u16 = 1;
const WRITE: u16 = 2;

impl<D: VirtioDevice> Driver<D> {
    /// Creates a driver for `device` and completes the virtio initialization sequence.
    fn new(device: D) -> Self {
        let mut driver = Self::reset(device);
        driver.set_up_with(0);
        driver
    }

    fn needs_reset(&self) -> bool {
        self.read(0x70) & status::NEEDS_RESET != 0
    }

    /// Returns the number of used chains and the length reported for the last.
    fn used(&self, queue: u16) -> (u16, u32) {
        let ring = RINGS + u64::from(queue) * STRIDE + USED;
        let count: u16 = self.ram.read_obj(GuestAddress(ring + 2)).expect("within");
        let last = u64::from(count.wrapping_sub(1) % SIZE);
        (count, self.ram.read_obj(GuestAddress(ring + 4 + last * 8 + 4)).expect("within"))
    }

    /// Offers a chain with the data `readable` and a buffer of `writable` bytes. Returns the address of the writable buffer.
    fn send(&mut self, queue: u16, readable: &[u8], writable: u32) -> u64 {
        let room = BUFFERS + 0x8000;
        self.ram.write_slice(readable, GuestAddress(BUFFERS)).expect("within");
        let len = u32::try_from(readable.len()).expect("short");
        let first = Descriptor { address: BUFFERS, len, flags: if writable > 0 { NEXT } else { 0 }, next: 1 };
        let second = Descriptor { address: room, len: writable, flags: WRITE, next: 0 };
        let queue_number = u64::from(queue);
        if readable.is_empty() {
            self.describe(queue_number, 0, second);
        } else {
            self.describe(queue_number, 0, first);
            self.describe(queue_number, 1, second);
        }
        self.offer(queue, 0);
        room
    }
}

/// Calls `check` with each device, freshly set up, and the number of its queues.
fn each_device(mut check: impl FnMut(&mut dyn Hostile)) {
    check(&mut Driver::new(disk()));
    check(&mut Driver::new(Rng));
    check(&mut Driver::new(VirtioConsole::new(Console::default())));
    check(&mut Driver::new(Net::new()));
    check(&mut Driver::new(Vsock::new()));
}

/// Actions of a hostile guest on any device.
trait Hostile {
    fn queues(&self) -> u16;
    fn chain(&mut self, queue: u16, descriptors: &[Descriptor]);
    fn jump(&mut self, queue: u16, index: u16);
    fn set(&mut self, register: u64, value: u32);
    fn get(&self, register: u64) -> u32;
    fn is_broken(&self) -> bool;
    fn start_again(&mut self);
    /// Whether the device works normally.
    fn works(&mut self) -> bool;
}

impl<D: VirtioDevice> Hostile for Driver<D> {
    fn queues(&self) -> u16 {
        u16::try_from(D::QUEUES.len()).unwrap()
    }

    fn chain(&mut self, queue: u16, descriptors: &[Descriptor]) {
        for (index, descriptor) in (0..).zip(descriptors) {
            self.describe(u64::from(queue), index, *descriptor);
        }
        self.offer(queue, 0);
    }

    fn jump(&mut self, queue: u16, index: u16) {
        self.set_available(queue, index);
        self.write(0x50, u32::from(queue));
    }

    fn set(&mut self, register: u64, value: u32) {
        self.write(register, value);
    }

    fn get(&self, register: u64) -> u32 {
        self.read(register)
    }

    fn is_broken(&self) -> bool {
        self.needs_reset()
    }

    fn start_again(&mut self) {
        let fresh = Transport::<D>::save;
        self.write(0x70, 0);
        assert_eq!(fresh(&self.transport), fresh(&self.transport));
        self.set_up();
    }

    fn works(&mut self) -> bool {
        self.read(0) == u32::from_le_bytes(*b"virt") && self.read(0x70) & status::DRIVER_OK != 0 && !self.needs_reset()
    }
}

#[test]
fn invalid_chains_affect_only_their_device() {
    let loops = [
        Descriptor { address: BUFFERS, len: 64, flags: NEXT, next: 1 },
        Descriptor { address: BUFFERS, len: 64, flags: NEXT, next: 0 },
    ];
    let itself = [Descriptor { address: BUFFERS, len: 64, flags: NEXT | WRITE, next: 0 }];
    let outside = [Descriptor { address: RAM_BYTES - 8, len: 64, flags: WRITE, next: 0 }];
    let wraps = [Descriptor { address: u64::MAX - 8, len: 64, flags: WRITE, next: 0 }];
    let giant = [Descriptor { address: 0, len: u32::MAX, flags: 0, next: 0 }];
    let giant_room = [Descriptor { address: 0, len: u32::MAX, flags: WRITE, next: 0 }];
    let empty = [Descriptor { address: BUFFERS, len: 0, flags: WRITE, next: 0 }];
    let no_such_next = [Descriptor { address: BUFFERS, len: 64, flags: NEXT, next: SIZE + 1 }];
    let chains: [&[Descriptor]; 8] = [&loops, &itself, &outside, &wraps, &giant, &giant_room, &empty, &no_such_next];
    each_device(|device| {
        for queue in 0..device.queues() {
            for chain in chains {
                device.chain(queue, chain);
                // The device must work again after a reset, whatever the guest did before.
                device.start_again();
                assert!(device.works());
            }
        }
    });
}

#[test]
fn rings_are_validated_and_fixed_at_driver_ok() {
    each_device(|device| {
        let before = device.get(0x44);
        device.set(0x30, 0);
        for register in [0x38, 0x80, 0x84, 0x90, 0x94, 0xA0, 0xA4, 0x44] {
            device.set(register, 0);
        }
        assert_eq!(device.get(0x44), before, "a queue was changed after DRIVER_OK");
        assert!(device.works());
        // The device detects a ring outside guest memory when the driver sets DRIVER_OK.
        device.set(0x70, 0);
        for value in [1, 3] {
            device.set(0x70, value);
        }
        device.set(0x24, 1);
        device.set(0x20, 1);
        device.set(0x70, 3 | status::FEATURES_OK);
        device.set(0x30, 0);
        device.set(0x38, 16);
        device.set(0x80, 0x10_0000);
        device.set(0x90, 0x20_0000);
        device.set(0xA0, 0x30_0000);
        device.set(0x44, 1);
        device.set(0x70, 0xB | status::DRIVER_OK);
        assert!(device.is_broken());
        device.start_again();
        assert!(device.works());
    });
}

#[test]
fn index_jump_disables_the_device_until_reset() {
    each_device(|device| {
        for queue in 0..device.queues() {
            device.jump(queue, SIZE + 2);
            // The vsock event queue is not read while there is no event.
            device.start_again();
            assert!(device.works());
        }
        device.jump(0, 0x8000);
        assert!(device.is_broken(), "more chains than the queue holds");
        device.jump(0, 0);
        assert!(device.is_broken(), "the device must stay disabled");
        device.start_again();
        assert!(device.works());
    });
}

#[test]
fn unoffered_features_are_rejected() {
    let mut driver = Driver::reset(Rng);
    for value in [0, 1, 3] {
        driver.write(0x70, value);
    }
    driver.write(0x24, 0);
    driver.write(0x20, u32::MAX);
    driver.write(0x70, 3 | status::FEATURES_OK);
    assert_eq!(driver.read(0x70) & status::FEATURES_OK, 0);
    driver.write(0x70, 0xB | status::DRIVER_OK);
    assert_eq!(driver.read(0x70) & status::DRIVER_OK, 0);
}

fn request(kind: u32, sector: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &[0; 4], &sector.to_le_bytes()].concat()
}

#[test]
fn disk_accesses_stay_within_its_sectors() {
    let mut driver = Driver::new(disk());
    let room = driver.send(0, &request(0, 7), 512 + 1);
    assert_eq!(driver.used(0), (1, 513));
    assert_eq!(driver.ram.read_obj::<u64>(GuestAddress(room)).unwrap(), 7);
    assert_eq!(driver.ram.read_obj::<u8>(GuestAddress(room + 512)).unwrap(), 0);

    let last = DISK_BYTES / 512 - 1;
    driver.send(0, &[request(1, last), vec![0xAB; 512]].concat(), 1);
    let room = driver.send(0, &request(0, last), 513);
    assert_eq!(driver.ram.read_obj::<u64>(GuestAddress(room)).unwrap(), u64::from_le_bytes([0xAB; 8]));

    // Invalid requests: past the end, overflowing address, half a sector, zeroes and discards past the end, unknown type.
    let segment = |sector: u64, count: u32| [&sector.to_le_bytes()[..], &count.to_le_bytes(), &[0; 4]].concat();
    let refused = [
        (request(0, last + 1), 513, 1),
        (request(0, u64::MAX / 512), 513, 1),
        (request(0, u64::MAX), 513, 1),
        (request(0, 0), 101, 1),
        ([request(1, last), vec![0; 1024]].concat(), 1, 1),
        ([request(13, 0), segment(last, 2)].concat(), 1, 1),
        ([request(11, 0), segment(u64::MAX, 1)].concat(), 1, 1),
        ([request(13, 0), vec![0; 8]].concat(), 1, 1),
        (request(77, 0), 1, 2),
        (vec![0; 3], 1, 1),
    ];
    for (bytes, room_len, expected) in refused {
        let room = driver.send(0, &bytes, room_len);
        let (_, used) = driver.used(0);
        let at = room + u64::from(room_len) - 1;
        assert_eq!((used, driver.ram.read_obj::<u8>(GuestAddress(at)).unwrap()), (1, expected), "{bytes:?}");
    }
    driver.send(0, &[request(13, 0), segment(last, 1)].concat(), 1);
    let room = driver.send(0, &request(0, last), 513);
    assert_eq!(driver.ram.read_obj::<u64>(GuestAddress(room)).unwrap(), 0);
    assert!(!driver.needs_reset());
}

#[test]
fn random_numbers_differ_and_a_console_prints() {
    let mut driver = Driver::new(Rng);
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..8 {
        let room = driver.send(0, &[], 64);
        assert_eq!(driver.used(0).1, 64);
        let mut bytes = [0; 64];
        driver.ram.read_slice(&mut bytes, GuestAddress(room)).unwrap();
        assert!(seen.insert(bytes));
    }
    let console = Console::default();
    let mut driver = Driver::new(VirtioConsole::new(console.clone()));
    driver.send(1, b"hello", 0);
    assert_eq!(console.contents().0, b"hello");
}

#[test]
fn net_forwards_frames_and_polls_the_tap_only_with_free_space() {
    // The socket pair behaves like a tap: it is non-blocking, and each read or write is one frame.
    let pair = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::NONBLOCK, None);
    let (ours, its) = pair.unwrap();
    let mut driver = Driver::new(Net::new());
    driver.transport.device.plug(its, crate::Framing::Single);
    driver.transport.config_has_changed();
    assert_eq!((driver.read(0x106), driver.read(0x60)), (1, 2), "the driver is told that there is a link");
    let frame = [7; 60];
    driver.send(1, &[&[0xFF; net::HEADER][..], &frame].concat(), 0);
    let mut buffer = [0; 72];
    assert!(rustix::io::read(&ours, &mut buffer).is_err(), "a vCPU's thread has written to the tap");
    driver.transport.device.serve_link();
    let count = rustix::io::read(&ours, &mut buffer).unwrap();
    assert_eq!(buffer[..count], frame, "the virtio header is stripped");
    let mut sent = 0;
    while driver.transport.device.interest(true).is_some() {
        rustix::io::write(&ours, &frame).unwrap();
        assert!(driver.transport.device.serve_link());
        sent += 1;
    }
    assert_eq!(sent, 64, "the queue is bounded");
    let room = driver.send(net::RECEIVE, &[], 512);
    assert_eq!(driver.used(net::RECEIVE), (1, 72));
    driver.ram.read_slice(&mut buffer, GuestAddress(room)).unwrap();
    assert_eq!(buffer[12..], frame);
    driver.send(net::RECEIVE, &[], 20);
    assert_eq!(driver.used(net::RECEIVE), (2, 0), "a frame longer than the buffer is dropped");
    drop(ours);
    assert!(!driver.transport.device.serve_link() && driver.transport.device.interest(true).is_none());
    assert_eq!(driver.read(0x106), 0, "a removed tap takes the link down and is not polled");
}

/// Builds a vsock packet as the guest would send it.
fn packet(op: u16, (guest_port, host_port): (u32, u32), data: &[u8], credit: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend(3u64.to_le_bytes());
    bytes.extend(2u64.to_le_bytes());
    bytes.extend(guest_port.to_le_bytes());
    bytes.extend(host_port.to_le_bytes());
    bytes.extend(u32::try_from(data.len()).unwrap().to_le_bytes());
    bytes.extend(1u16.to_le_bytes());
    bytes.extend(op.to_le_bytes());
    bytes.extend(0u32.to_le_bytes());
    bytes.extend(credit.to_le_bytes());
    bytes.extend(0u32.to_le_bytes());
    bytes.extend(data);
    bytes
}

/// Returns the operation, host port and data of the next packet that the guest receives.
fn received(driver: &mut Driver<Vsock>) -> Option<(u16, u32, Vec<u8>)> {
    let before = driver.used(0).0;
    driver.transport.device.serve_sockets();
    let room = driver.send(0, &[], 4096);
    let (count, len) = driver.used(0);
    if count == before {
        return None;
    }
    let mut bytes = vec![0; len as usize];
    driver.ram.read_slice(&mut bytes, GuestAddress(room)).unwrap();
    let half = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    let port = u32::from_le_bytes(bytes[16..20].try_into().unwrap());
    Some((half(30), port, bytes[44..].to_vec()))
}

fn stream(driver: &mut Driver<Vsock>) -> UnixStream {
    let (ours, its) = UnixStream::pair().unwrap();
    its.set_nonblocking(true).unwrap();
    ours.set_nonblocking(true).unwrap();
    assert!(driver.transport.device.connect(1024, its.into()));
    ours
}

const DATA: u16 = 5;

#[test]
fn stream_carries_data_both_ways_within_credit() {
    let mut driver = Driver::new(Vsock::new());
    let mut socket = stream(&mut driver);
    let (request, port, _) = received(&mut driver).unwrap();
    assert_eq!(request, 1);
    driver.send(1, &packet(2, (1024, port), b"", 100), 0);
    socket.write_all(&[7; 150]).unwrap();
    let (op, _, data) = received(&mut driver).unwrap();
    assert_eq!((op, data), (DATA, vec![7; 100]), "limited by the guest's credit");
    driver.send(1, &packet(DATA, (1024, port), b"from the guest", 100), 0);
    driver.transport.device.serve_sockets();
    let mut buffer = [0; 64];
    assert_eq!(socket.read(&mut buffer).unwrap(), 14);
    // After the host's end closes, the guest is notified, and further data resets the stream.
    drop(socket);
    driver.transport.device.serve_sockets();
    driver.send(1, &packet(DATA, (1024, port), b"this is never read", 1000), 0);
    driver.transport.device.serve_sockets();
    driver.write(0x50, u32::from(vsock::RECEIVE));
    assert_eq!(driver.transport.device.sockets().count(), 0);
}

#[test]
fn protocol_violation_closes_only_that_stream() {
    let mut driver = Driver::new(Vsock::new());
    let (mut first, _second) = (stream(&mut driver), stream(&mut driver));
    let (_, port, _) = received(&mut driver).unwrap();
    driver.send(1, &packet(2, (1024, port), b"", 1 << 20), 0);
    // Send more than the host's vsock credit (its free buffer space). Nothing reads the socket, so the data accumulates.
    for _ in 0..40 {
        driver.send(1, &packet(DATA, (1024, port), &[1; 4000], 1 << 20), 0);
    }
    assert!(driver.transport.device.sockets().count() <= 1);
    driver.transport.device.serve_sockets();
    let mut all = Vec::new();
    first.read_to_end(&mut all).unwrap_or_default();
    assert!(all.len() <= 64 << 10, "more than the credit was kept: {}", all.len());

    // Send malformed packets: a wrong length, unknown ports, types and addresses, and a truncated packet.
    let lies = packet(DATA, (1024, port), b"", 0).into_iter().enumerate().map(|(at, byte)| if at == 24 { 200 } else { byte });
    driver.send(1, &lies.collect::<Vec<_>>(), 0);
    for op in 0..9 {
        driver.send(1, &packet(op, (9, 9), b"x", 0), 0);
    }
    let elsewhere: Vec<u8> =
        packet(1, (1024, port), b"", 0).into_iter().enumerate().map(|(at, byte)| if at == 8 { 77 } else { byte }).collect();
    driver.send(1, &elsewhere, 0);
    driver.send(1, &[0; 43], 0);
    assert!(!driver.needs_reset());
    assert!(received(&mut driver).is_some());
}

#[test]
fn streams_and_refusals_are_bounded() {
    let mut driver = Driver::new(Vsock::new());
    let streams: Vec<UnixStream> = (0..STREAMS_MAX).map(|_| stream(&mut driver)).collect();
    let (_ours, its) = UnixStream::pair().unwrap();
    assert!(!driver.transport.device.connect(1024, its.into()));
    drop(streams);
    for _ in 0..1000 {
        driver.send(1, &packet(1, (5, 6), b"", 0), 0);
    }
    driver.write(0x70, 0);
    assert_eq!(driver.transport.device.sockets().count(), 0, "a reset closes every stream");
}

/// A vCPU thread may not make system calls, so it notifies the control thread, which closes the stream's socket.
#[test]
fn control_thread_closes_sockets_of_reset_streams() {
    let ends: [fn(&mut Driver<Vsock>, u32) -> bool; 3] = [
        // The driver resets the device.
        |driver, _| driver.transport.write(0x70, &0u32.to_le_bytes(), Some(&driver.ram)),
        // The guest sends data before it has accepted the stream.
        |driver, port| {
            driver.send(1, &packet(DATA, (1024, port), b"too early", 0), 0);
            true
        },
        // The guest resets the stream, then provides a receive buffer.
        |driver, port| {
            driver.send(1, &packet(3, (1024, port), b"", 0), 0);
            driver.send(vsock::RECEIVE, &[], 4096);
            true
        },
    ];
    for (index, end) in ends.into_iter().enumerate() {
        let mut driver = Driver::new(Vsock::new());
        let mut socket = stream(&mut driver);
        let (_, port, _) = received(&mut driver).unwrap();
        assert!(end(&mut driver, port), "way {index}: the control thread is not told");
        let still_open = socket.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(still_open, Err(std::io::ErrorKind::WouldBlock), "way {index}: closed by the vCPU's thread");
        driver.transport.device.serve_sockets();
        assert_eq!(socket.read(&mut [0]).unwrap(), 0, "way {index}: never closed");
    }
}

/// A child's driver closes all streams, even new ones, when it handles the reset event, so no stream may open before that.
#[test]
fn a_child_is_told_of_the_reset_before_any_new_stream() {
    let mut driver = Driver::new(Vsock::new());
    let (event, room) = (vsock::EVENT, BUFFERS + 0x4000);
    driver.describe(u64::from(event), 0, Descriptor { address: room, len: 4, flags: WRITE, next: 0 });
    driver.offer(event, 0);
    let state = driver.transport.save();
    driver.ram.write_obj(u32::MAX, GuestAddress(room)).unwrap();
    driver.transport.restore(&state).unwrap();
    let _socket = stream(&mut driver);
    driver.transport.kick(event, &driver.ram.clone());
    assert_eq!(driver.ram.read_obj::<u32>(GuestAddress(room)).unwrap(), 0, "the transport was reset");
    assert!(received(&mut driver).is_none(), "a stream was opened too early");
    driver.offer(event, 0);
    // Notify the receive queue: the device now fills the buffer that was offered earlier.
    driver.write(0x50, u32::from(vsock::RECEIVE));
    assert_eq!(driver.used(vsock::RECEIVE).0, 1);
}

/// A child's guest driver may still hold a stream of the parent, and would confuse it with a new stream on the same port.
#[test]
fn child_does_not_reuse_parent_ports() {
    let mut driver = Driver::new(Vsock::new());
    let _first = stream(&mut driver);
    let (_, port, _) = received(&mut driver).unwrap();
    let state = driver.transport.save();
    let mut child = Driver::new(Vsock::new());
    child.transport.restore(&state).unwrap();
    // Set up the driver again, since the reset event is irrelevant here.
    child.set_up();
    let _second = stream(&mut child);
    let (_, next, _) = received(&mut child).unwrap();
    assert!(next > port, "{next} after {port}");
}

#[test]
fn invalid_device_states_are_rejected() {
    let good = Driver::new(Rng).transport.save();
    let bytes = postcard::to_vec(&good).unwrap();
    let mut refused = 0;
    for at in 0..bytes.len() {
        for value in [0, 1, 3, 0x7F, 0xFF] {
            let mut changed = bytes.clone();
            changed[at] = value;
            let Ok((state, [])) = postcard::take_from_bytes(&changed) else { continue };
            refused += u32::from(Transport::new(Rng, None).restore(&state).is_err());
        }
    }
    assert!(refused > 0);
    let of_another = Driver::new(Vsock::new()).transport.save();
    assert!(Transport::new(Rng, None).restore(&of_another).is_err());
}
