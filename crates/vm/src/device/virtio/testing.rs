//! A virtio driver for tests and fuzzing, with rings at fixed addresses and no VM.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::PollFlags;
use rustix::io::Errno;
use types::{DiskSize, EXTENT_LEN, ExtentIndex, HashPage};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

use super::console::VirtioConsole;
use super::disk::Disk;
use super::net::Net;
use super::net::coalesce::testing::segment;
use super::rng::Rng;
use super::transport::{F_VERSION_1, status};
use super::vsock::Vsock;
use super::{Transport, VirtioDevice};
use crate::device::serial::Console;
use crate::disk::client::{Caller, Client, Connection};
use crate::disk::protocol::Request;
use crate::disk::{Base, Cache, DiskError, Drives, Settings, Space};
use crate::sys::guest_memory::Ram;

/// Size of the test guest's RAM in bytes.
pub(super) const RAM_BYTES: u64 = 1 << 20;
/// Size of the test disk.
pub(super) const DISK_BYTES: u64 = 2 << 20;
/// Layout of the rings: address of the first queue, offsets of the available and used rings, and distance between queues.
pub(super) const RINGS: u64 = 0x1000;
const AVAILABLE: u64 = 0x400;
pub(super) const USED: u64 = 0x800;
pub(super) const STRIDE: u64 = 0x1000;
/// Number of descriptors in each queue of the test driver.
pub(super) const SIZE: u16 = 64;
/// An entry of a virtqueue's descriptor table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Descriptor {
    pub(crate) address: u64,
    pub(crate) len: u32,
    pub(crate) flags: u16,
    pub(crate) next: u16,
}

/// Creates the guest RAM that the devices under test access.
pub(crate) fn ram() -> Ram {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), usize::try_from(RAM_BYTES).expect("64-bit"))]).expect("a megabyte")
}

/// Creates a test disk in which each sector starts with its own sector number. It shares its cache with another machine.
pub(crate) fn disk() -> Disk {
    let [disk, _] = siblings(Settings::default());
    disk
}

/// Creates the test disks of the children of one image.
pub(super) fn siblings<const COUNT: usize>(settings: Settings) -> [Disk; COUNT] {
    let size = DiskSize::from_bytes(DISK_BYTES).expect("a valid size");
    let (content, space) = (crate::disk::Disk::new(size, Arc::new(Numbered)), Space::new(settings));
    let cache = Arc::new(Cache::create(content.clone(), Arc::clone(&space)).expect("a temporary file"));
    [(); COUNT].map(|()| {
        let mut client = Client::default();
        let mut drives = Drives::new(content.clone(), Arc::clone(&space));
        drives.use_cache(Arc::clone(&cache));
        client.connect(Box::new(Direct { drives, responses: VecDeque::new() }));
        let mut disk = Disk::new(DISK_BYTES, Arc::new(Mutex::new(client)));
        disk.use_cache(cache.read_only().try_clone_to_owned().expect("a free descriptor"));
        disk
    })
}

/// The initial content of the test disk.
#[derive(Debug)]
pub(super) struct Numbered;

impl Base for Numbered {
    fn page(&self, _: usize) -> Result<Arc<HashPage>, DiskError> {
        Err(DiskError::Absent)
    }

    fn read(&self, extent: ExtentIndex) -> Result<Option<Vec<u8>>, DiskError> {
        let mut bytes = vec![0; EXTENT_LEN];
        for (number, sector) in (extent.byte_offset() / 512..).zip(bytes.chunks_mut(512)) {
            sector[..8].copy_from_slice(&number.to_le_bytes());
        }
        Ok(Some(bytes))
    }
}

/// Executes disk requests as the node does, without a socket.
#[derive(Debug)]
struct Direct {
    drives: Drives,
    responses: VecDeque<Vec<u8>>,
}

impl Connection for Direct {
    fn send(&mut self, message: &[u8], _: Caller) -> Result<(), Errno> {
        let (tag, request, data) = Request::decode(message).expect("the device sends valid requests");
        let mut response = Vec::new();
        self.drives.load_ahead(request);
        // The response has the error.
        self.drives.execute(request, data, &mut response).unwrap_or_default();
        response.push(tag);
        self.responses.push_back(response);
        Ok(())
    }

    fn receive(&mut self, buffer: &mut [u8], _: Caller) -> Result<usize, Errno> {
        let response = self.responses.pop_front().ok_or(Errno::AGAIN)?;
        buffer[..response.len()].copy_from_slice(&response);
        Ok(response.len())
    }

    fn wait(&self, _: PollFlags, _: Duration) {}
}

/// A minimal guest driver that operates one virtio device.
pub(crate) struct Driver<D> {
    pub(crate) ram: Ram,
    pub(crate) transport: Transport<D>,
    available: Vec<u16>,
}

impl<D: VirtioDevice> Driver<D> {
    /// Creates a driver whose device is in its power-on state.
    pub(crate) fn reset(device: D) -> Self {
        Self { ram: ram(), transport: Transport::new(device, None), available: vec![0; D::QUEUES.len()] }
    }

    pub(crate) fn set_up(&mut self) {
        self.set_up_with(D::FEATURES);
    }

    /// Sets the device up, and accepts these of its features.
    pub(crate) fn set_up_with(&mut self, features: u64) {
        self.available.fill(0);
        for value in [0, 1, 1 | status::DRIVER] {
            self.write(0x70, value);
        }
        for (half, value) in (0u32..).zip([features, F_VERSION_1 >> 32]) {
            self.write(0x24, half);
            self.write(0x20, u32::try_from(value).expect("half a word"));
        }
        self.write(0x70, 3 | status::FEATURES_OK);
        for (number, queue) in (0u32..).zip(0..D::QUEUES.len() as u64) {
            let at = RINGS + queue * STRIDE;
            let word = |address: u64| u32::try_from(address).expect("within a megabyte");
            self.write(0x30, number);
            self.write(0x38, u32::from(SIZE));
            for (register, address) in [(0x80, at), (0x90, at + AVAILABLE), (0xA0, at + USED)] {
                self.write(register, word(address));
                self.write(register + 4, 0);
            }
            self.write(0x44, 1);
        }
        self.write(0x70, 0xB | status::DRIVER_OK);
    }

    pub(crate) fn write(&mut self, offset: u64, value: u32) {
        self.transport.write(offset, &value.to_le_bytes(), Some(&self.ram));
    }

    pub(crate) fn read(&self, offset: u64) -> u32 {
        let mut bytes = [0; 4];
        self.transport.read(offset, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    /// Writes a descriptor of a queue.
    pub(crate) fn describe(&self, queue: u64, index: u64, descriptor: Descriptor) {
        let at = GuestAddress(RINGS + queue * STRIDE + index * 16);
        let Descriptor { address, len, flags, next } = descriptor;
        let word = u128::from(address) | u128::from(len) << 64 | u128::from(flags) << 96 | u128::from(next) << 112;
        self.ram.write_slice(&word.to_le_bytes(), at).expect("within");
    }

    /// Puts a chain's head into the available ring, and tells the device.
    pub(crate) fn offer(&mut self, queue: u16, head: u16) {
        let ring = RINGS + u64::from(queue) * STRIDE + AVAILABLE;
        let count = &mut self.available[usize::from(queue)];
        self.ram.write_obj(head, GuestAddress(ring + 4 + u64::from(*count % SIZE) * 2)).expect("within");
        *count = count.wrapping_add(1);
        self.set_available(queue, self.available[usize::from(queue)]);
        self.write(0x50, u32::from(queue));
    }

    /// Sets the available ring's index, which need not be valid.
    pub(crate) fn set_available(&self, queue: u16, index: u16) {
        let ring = RINGS + u64::from(queue) * STRIDE + AVAILABLE;
        self.ram.write_obj(index, GuestAddress(ring + 2)).expect("within");
    }
}

/// For fuzzing: interprets `bytes` as guest actions on a device. For any input the device must stay within its memory, do
/// bounded work, and survive save and restore.
pub(crate) fn play(bytes: &[u8]) {
    let Some((kind, script)) = bytes.split_first() else { return };
    match kind % 5 {
        0 => play_on(disk(), script, |_, _| {}),
        1 => play_on(Rng, script, |_, _| {}),
        2 => play_on(VirtioConsole::new(Console::default()), script, |_, _| {}),
        3 => play_on(Net::new(), script, |driver, value| {
            let data = vec![0; usize::from(value) * 8];
            (0..3).for_each(|index| driver.transport.device.enqueue(&segment(index * u32::from(value) * 8, &data)));
            driver.transport.kick(super::net::RECEIVE, &driver.ram);
        }),
        _ => {
            let mut ours = None;
            play_on(Vsock::new(), script, move |driver: &mut Driver<Vsock>, value| match value % 3 {
                0 => {
                    let Ok((socket, its)) = UnixStream::pair() else { return };
                    its.set_nonblocking(true).unwrap_or_default();
                    socket.set_nonblocking(true).unwrap_or_default();
                    driver.transport.device.connect(1024, its.into());
                    ours = Some(socket);
                }
                1 => {
                    if let Some(mut socket) = ours.as_ref() {
                        socket.write(&[0; 3000]).unwrap_or_default();
                    }
                }
                _ => {
                    driver.transport.device.serve_sockets();
                    driver.transport.kick(super::vsock::RECEIVE, &driver.ram);
                    if let Some(mut socket) = ours.as_ref() {
                        socket.read(&mut [0; 4096]).unwrap_or_default();
                    }
                }
            });
        }
    }
}

fn play_on<D: VirtioDevice>(device: D, script: &[u8], mut outside: impl FnMut(&mut Driver<D>, u8)) {
    let mut driver = Driver::reset(device);
    let mut rest = script;
    while let Some(([what, a, b, c, d, e, f, g], after)) = rest.split_first_chunk::<8>() {
        rest = after;
        let (near, value) = (u16::from_le_bytes([*a, *b]), u32::from_le_bytes([*c, *d, *e, *f]));
        match what % 8 {
            0 => driver.set_up(),
            1 => driver.write(u64::from(near) & 0xFFC, value),
            // Write a word to low guest memory, which holds the rings and the first buffers.
            2 => driver.ram.write_obj(value, GuestAddress(u64::from(near) & !3)).unwrap_or_default(),
            3 => driver.write(0x50, u32::from(*a % 4)),
            4 => {
                let flags = u16::from(*d) & 7;
                let descriptor =
                    Descriptor { address: u64::from(near) << 4, len: value & 0x1_FFFF, flags, next: u16::from(*g) };
                driver.describe(u64::from(*g % 3), u64::from(*f % 16), descriptor);
            }
            5 => driver.offer(u16::from(*a) % u16::try_from(D::QUEUES.len()).expect("few"), u16::from(*b)),
            6 => {
                let state = driver.transport.save();
                if driver.transport.restore(&state).is_ok() {
                    assert_eq!(driver.transport.save(), state);
                }
            }
            _ => outside(&mut driver, *a),
        }
        driver.read(u64::from(near));
    }
}
