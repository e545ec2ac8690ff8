//! User-space devices, and the bus that routes guest accesses to them. Each device has its `persist` module beside it. The
//! serial port and the doorbell use I/O ports, which a guest can reach without any setup; the rest are [`virtio`].

use std::io::Write;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::PollFlags;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub(crate) mod disks;
pub mod doorbell;
pub mod reset;
pub mod serial;
pub mod virtio;

use crate::class::{Class, Devices};
use crate::cpu::{Line, Vm};
use crate::disk::client::{Client, Connection};
use crate::sys::guest_memory::Ram;
use disks::Disks;
use doorbell::Doorbell;
use reset::Reset;
use serial::{Console, Serial};
use virtio::balloon::Balloon;
use virtio::console::VirtioConsole;
use virtio::disk::{Disk, VolumeDisk};
use virtio::mapped::MappedPages;
use virtio::net::Net;
use virtio::rng::Rng;
use virtio::throttle::Throttle;
use virtio::vsock::Vsock;
use virtio::{Transport, TransportState, VirtioDevice};

/// Address of the network card's `QueueNotify` register. The control thread serves both of its queues whenever it wakes up, so a
/// write there only has to wake that thread.
pub(crate) const NETWORK_NOTIFY: u64 = virtio::FIRST_WINDOW + 4 * virtio::WINDOW + 0x50;

/// A device on I/O ports.
pub trait Device {
    /// Name under which the device's state is saved.
    const NAME: &'static str;
    /// The state that [`save`](Device::save) returns.
    type State: Serialize + for<'de> Deserialize<'de>;

    /// The device's I/O ports.
    fn ports(&self) -> Range<u16>;
    /// Handles a guest read of `data.len()` bytes at `offset` from the device's first port.
    fn read(&mut self, offset: u16, data: &mut [u8]);
    /// Handles a guest write at `offset` from the device's first port.
    fn write(&mut self, offset: u16, data: &[u8]) -> Outcome;
    /// Returns the device's state. The guest must be paused.
    fn save(&self) -> Self::State;
    /// Restores a saved state.
    ///
    /// # Errors
    /// If the state is invalid for this device.
    fn restore(&mut self, state: Self::State) -> Result<(), BadDeviceState>;
}

/// Action for the vCPU after a write to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Continue running.
    Continue,
    /// The guest is idle; its vCPU sleeps until it is woken.
    Rest,
    /// The guest reports a CPU exception that it cannot handle.
    GuestFault,
    /// Continue running, and notify the control thread that a device has work for it.
    News,
    /// The guest reset its CPU, which stops the machine.
    Reset,
    /// The guest's kernel has halted or powered off, which stops the machine.
    Halt,
}

/// A saved state that is invalid for its device.
#[derive(Debug, Error)]
#[error("invalid saved state of device {device}: {cause}")]
pub struct BadDeviceState {
    /// Name of the device.
    pub device: String,
    /// Reason why the state is invalid.
    pub cause: String,
}

/// A device's state in an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDevice {
    /// The device's [`Device::NAME`].
    pub name: String,
    /// The device's serialized state.
    pub state: Vec<u8>,
}

/// The poll set and poll timeout of a machine's devices.
#[derive(Debug, Default)]
pub struct Interest {
    /// File descriptors, and the events to poll them for.
    pub descriptors: Vec<(Arc<OwnedFd>, PollFlags)>,
    /// The events to poll the disks' socket for, which is standard input.
    pub disk_events: Option<PollFlags>,
    /// Time until a rate limit lets deferred work continue.
    pub timeout: Option<Duration>,
}

/// The devices of one machine.
#[derive(Debug)]
pub struct Bus {
    pub(crate) serial: Serial,
    doorbell: Doorbell,
    pub(crate) virtio: Option<Virtio>,
    /// The pages whose mappings the disk and the balloon have changed.
    pub(crate) mapped: Arc<Mutex<MappedPages>>,
    /// Guest RAM, while it is mapped.
    ram: Option<Ram>,
    /// Whether the state that is restored continues a parked machine, which has lost no streams and keeps its link.
    is_continued: bool,
}

/// The virtio devices of a Linux guest.
#[derive(Debug)]
pub(crate) struct Virtio {
    pub(crate) console: Transport<VirtioConsole>,
    pub(crate) vsock: Transport<Vsock>,
    rng: Transport<Rng>,
    disks: Disks,
    pub(crate) net: Option<Transport<Net>>,
    balloon: Option<Transport<Balloon>>,
}

impl Virtio {
    /// Creates a class's virtio devices, in the order of their MMIO register windows. Returns `None` if the class has none.
    fn of(class: Class, vm: &Arc<Vm>, output: &Console, mapped: &Arc<Mutex<MappedPages>>) -> Option<Self> {
        let Devices::Linux { disk, network, balloon, volumes } = class.devices() else { return None };
        let line = |window: usize| Some(Line { vm: Arc::clone(vm), number: virtio::INTERRUPTS[window] });
        let client: Arc<Mutex<Client>> = Arc::default();
        let mut disk = disk.map(|size| Disk::new(size.bytes(), Arc::clone(&client)));
        if let Some(disk) = &mut disk {
            disk.mapped = Arc::clone(mapped);
        }

        Some(Self {
            console: Transport::new(VirtioConsole::new(output.clone()), line(0)),
            vsock: Transport::new(Vsock::new(), line(1)),
            rng: Transport::new(Rng, line(2)),
            disks: Disks {
                root: disk.map(|disk| Transport::new(disk, line(3))),
                volumes: volumes.then(|| Transport::new(Disk::for_volumes(Arc::clone(&client)), line(6))),
                client,
            },
            net: network.then(|| Transport::new(Net::new(), line(4))),
            balloon: balloon.then(|| Transport::new(Balloon { mapped: Arc::clone(mapped) }, line(5))),
        })
    }
}

impl Bus {
    pub(crate) fn new(class: Class, vm: &Arc<Vm>, output: &Console) -> Self {
        let line = Line { vm: Arc::clone(vm), number: serial::INTERRUPT };
        let serial = Serial::new(Some(line), output.clone());
        let mapped = Arc::default();
        Self {
            serial,
            doorbell: Doorbell,
            virtio: Virtio::of(class, vm, output, &mapped),
            mapped,
            ram: None,
            is_continued: false,
        }
    }

    /// Attaches the machine's memory to the devices, or detaches it before it is unmapped.
    pub(crate) fn set_memory(&mut self, ram: Option<Ram>) {
        self.ram = ram;
    }

    /// Returns the block device, if the machine has one.
    pub(crate) fn disk(&mut self) -> Option<&mut Disk> {
        Some(&mut self.virtio.as_mut()?.disks.root.as_mut()?.device)
    }

    /// Connects the block devices to the node.
    pub(crate) fn connect_disks(&mut self, node: Box<dyn Connection>) {
        if let Some(virtio) = &self.virtio {
            virtio.disks.client.lock().connect(node);
        }
    }

    /// Handles the last notifications of a paused guest, and completes its disk requests. Returns `false` after the timeout.
    pub(crate) fn drain(&mut self, timeout: Duration) -> bool {
        let (Some(virtio), Some(ram)) = (&mut self.virtio, &self.ram) else { return true };
        virtio.net.iter_mut().filter(|net| net.device.is_plugged()).for_each(|net| net.kick(virtio::net::TRANSMIT, ram));
        virtio.disks.drain(ram, timeout)
    }

    /// Tells the node to keep the drained disk as it is now, for an image. Returns the number of this mark, or 0 without a disk.
    pub(crate) fn mark_disk(&mut self) -> std::io::Result<u64> {
        self.virtio
            .as_ref()
            .filter(|virtio| virtio.disks.root.is_some())
            .map_or(Ok(0), |virtio| virtio.disks.client.lock().mark())
    }

    /// Handles an MMIO read. Addresses without a device read as all ones.
    pub(crate) fn read_memory(&self, at: u64, data: &mut [u8]) {
        let Some((window, offset)) = window_of(at) else { return data.fill(0xFF) };
        match (window, &self.virtio) {
            (0, Some(virtio)) => virtio.console.read(offset, data),
            (1, Some(virtio)) => virtio.vsock.read(offset, data),
            (2, Some(virtio)) => virtio.rng.read(offset, data),
            (3, Some(Virtio { disks: Disks { root: Some(disk), .. }, .. })) => disk.read(offset, data),
            (4, Some(Virtio { net: Some(net), .. })) => net.read(offset, data),
            (5, Some(Virtio { balloon: Some(balloon), .. })) => balloon.read(offset, data),
            (6, Some(Virtio { disks: Disks { volumes: Some(volumes), .. }, .. })) => volumes.read(offset, data),
            _ => data.fill(0xFF),
        }
    }

    /// Handles an MMIO write. Returns [`Outcome::News`] if the control thread has work to do.
    pub(crate) fn write_memory(&mut self, at: u64, data: &[u8]) -> Outcome {
        let Some((window, offset)) = window_of(at) else { return Outcome::Continue };
        let ram = self.ram.as_ref();
        let is_news = match (window, &mut self.virtio) {
            (0, Some(virtio)) => virtio.console.write(offset, data, ram),
            // The control thread must forward the guest's data to the host's sockets.
            (1, Some(virtio)) => virtio.vsock.write(offset, data, ram),
            (2, Some(virtio)) => {
                virtio.rng.write(offset, data, ram);
                false
            }
            (3, Some(virtio)) => {
                virtio.disks.on_vcpu(|disks| disks.root.as_mut().is_some_and(|root| root.write(offset, data, ram)))
            }
            (4, Some(Virtio { net: Some(net), .. })) => net.write(offset, data, ram),
            (5, Some(Virtio { balloon: Some(balloon), .. })) => {
                balloon.write(offset, data, ram);
                false
            }
            (6, Some(virtio)) => {
                virtio.disks.on_vcpu(|disks| disks.volumes.as_mut().is_some_and(|volumes| volumes.write(offset, data, ram)))
            }
            _ => false,
        };
        if is_news { Outcome::News } else { Outcome::Continue }
    }

    /// Connects a non-blocking socket to a vsock port of the guest, or closes it if that is not possible.
    pub(crate) fn connect(&mut self, port: u32, socket: OwnedFd) {
        if let Some(virtio) = &mut self.virtio {
            virtio.vsock.device.connect(port, socket);
        }
    }

    /// Connects the network card to a link. Without a card the link is closed.
    pub(crate) fn plug(&mut self, link: OwnedFd, framing: crate::Framing) {
        if let Some(net) = self.virtio.as_mut().and_then(|virtio| virtio.net.as_mut()) {
            net.plug(link, framing, self.ram.as_ref());
        }
    }

    pub(crate) fn is_plugged(&self) -> bool {
        self.virtio.iter().flat_map(|virtio| &virtio.net).any(|net| net.device.is_plugged())
    }

    /// Whether the saved state of the devices is all that they have, and no frame has passed since this time.
    pub(crate) fn is_quiet(&self, since: Instant) -> bool {
        let is_quiet =
            |virtio: &Virtio| virtio.vsock.device.is_quiet(since) && virtio.net.iter().all(|net| net.device.is_quiet(since));
        self.virtio.iter().all(is_quiet)
    }

    /// Prepares the restore of a parked machine's state. The guest is not told about the link, which it had before.
    pub(crate) fn continue_with(&mut self, link: Option<OwnedFd>, flows: &[virtio::net::flows::Flow]) {
        self.is_continued = true;
        let Some(net) = self.virtio.as_mut().and_then(|virtio| virtio.net.as_mut()) else { return };

        net.device.flows = flows.iter().copied().collect();
        if let Some(link) = link {
            net.device.plug(link, crate::Framing::Batched);
        }
    }

    /// Returns the outbound traffic of the network card, by destination.
    pub(crate) fn flows(&self) -> Vec<virtio::net::flows::Flow> {
        self.virtio.iter().flat_map(|virtio| &virtio.net).flat_map(|net| net.device.flows.all()).collect()
    }

    /// Limits the bytes per second of each block device, and of each direction of the network card.
    pub(crate) fn limit_rates(&mut self, disk_rate: Option<NonZeroU64>, network_rate: Option<NonZeroU64>) {
        let Some(Virtio { disks: Disks { root: disk, volumes, .. }, net, .. }) = &mut self.virtio else { return };
        volumes.iter_mut().for_each(|volumes| volumes.device.throttle = Throttle::new(disk_rate));
        disk.iter_mut().for_each(|disk| disk.device.throttle = Throttle::new(disk_rate));
        net.iter_mut().for_each(|net| net.device.set_throttle(Throttle::new(network_rate)));
    }

    /// Returns what to wait for before [`serve`](Self::serve) is called.
    pub(crate) fn interest(&self) -> Interest {
        let Some(virtio) = &self.virtio else { return Interest::default() };
        let net = |queue| virtio.net.as_ref().filter(|net| net.serves(queue)).map(|net| &net.device);
        let receive_delay = net(virtio::net::RECEIVE).and_then(Net::receive_delay);
        let link = virtio.net.as_ref().and_then(|net| net.device.interest(net.serves(virtio::net::RECEIVE)));
        Interest {
            descriptors: virtio.vsock.device.sockets().chain(link).collect(),
            disk_events: Some(virtio.disks.events()).filter(|events| !events.is_empty()),
            timeout: [receive_delay, net(virtio::net::TRANSMIT).and_then(Net::deferred), virtio.disks.delay()]
                .into_iter()
                .flatten()
                .min(),
        }
    }

    /// Moves data between the guest and the host's descriptors, as far as that is possible without waiting.
    pub(crate) fn serve(&mut self) {
        let (Some(virtio), Some(ram)) = (&mut self.virtio, &self.ram) else { return };
        virtio.console.kick(virtio::console::RECEIVE, ram);
        virtio.vsock.device.serve_sockets();
        if virtio.vsock.device.has_packets() {
            virtio.vsock.kick(virtio::vsock::RECEIVE, ram);
            virtio.vsock.device.close_ended();
        }
        virtio.disks.serve(ram);
        if let Some(net) = &mut virtio.net {
            if net.device.is_plugged() || net.device.deferred() == Some(Duration::ZERO) {
                net.kick(virtio::net::TRANSMIT, ram);
            }
            if !net.device.serve_link() {
                net.config_has_changed();
            }
            if net.device.has_frames() {
                net.kick(virtio::net::RECEIVE, ram);
            }
        }
    }

    /// Prints pending virtio driver errors, which the guest caused, to the guest's console. Each error is printed once.
    pub(crate) fn report_errors(&mut self, output: &mut Console) {
        let Some(virtio) = &mut self.virtio else { return };
        let Virtio { console, vsock, rng, disks: Disks { root: disk, volumes, .. }, net, balloon } = virtio;
        let all = [
            console.driver_error.take(),
            vsock.driver_error.take(),
            rng.driver_error.take(),
            disk.as_mut().and_then(|disk| disk.driver_error.take()),
            net.as_mut().and_then(|net| net.driver_error.take()),
            balloon.as_mut().and_then(|balloon| balloon.driver_error.take()),
            volumes.as_mut().and_then(|volumes| volumes.driver_error.take()),
        ];
        for driver_error in all.into_iter().flatten() {
            writeln!(output, "\nfarfork: device disabled until it is reset: {driver_error}").unwrap_or_default();
        }
    }

    /// Handles a port read. A port without a device reads as all ones, as on a PC.
    pub(crate) fn read(&mut self, port: u16, data: &mut [u8]) {
        if let Some(offset) = offset_in(&self.serial.ports(), port) {
            self.serial.read(offset, data);
        } else if let Some(offset) = offset_in(&self.doorbell.ports(), port) {
            self.doorbell.read(offset, data);
        } else if let Some(offset) = offset_in(&Reset.ports(), port).filter(|_| self.virtio.is_some()) {
            Reset.read(offset, data);
        } else {
            data.fill(0xFF);
        }
    }

    /// Handles a port write. A write to a port without a device is ignored, as on a PC.
    pub(crate) fn write(&mut self, port: u16, data: &[u8]) -> Outcome {
        if let Some(offset) = offset_in(&self.serial.ports(), port) {
            self.serial.write(offset, data)
        } else if let Some(offset) = offset_in(&self.doorbell.ports(), port) {
            self.doorbell.write(offset, data)
        } else if let Some(offset) = offset_in(&Reset.ports(), port).filter(|_| self.virtio.is_some()) {
            Reset.write(offset, data)
        } else {
            Outcome::Continue
        }
    }

    pub(crate) fn save(&self) -> Vec<SavedDevice> {
        let mut devices = vec![saved(&self.serial), saved(&self.doorbell)];
        if let Some(Virtio { console, vsock, rng, disks: Disks { root: disk, volumes, .. }, net, balloon }) = &self.virtio {
            devices.extend([saved_virtio(console), saved_virtio(vsock), saved_virtio(rng)]);
            devices.extend(disk.as_ref().map(saved_virtio));
            devices.extend(net.as_ref().map(saved_virtio));
            devices.extend(balloon.as_ref().map(saved_virtio));
            devices.extend(volumes.as_ref().map(saved_virtio));
        }
        devices
    }

    pub(crate) fn restore(&mut self, devices: &[SavedDevice]) -> Result<(), BadDeviceState> {
        restored(&mut self.serial, devices)?;
        restored(&mut self.doorbell, devices)?;
        let Some(Virtio { console, vsock, rng, disks: Disks { root: disk, volumes, .. }, net, balloon }) = &mut self.virtio
        else {
            return Ok(());
        };
        restored_virtio(console, devices)?;
        restored_virtio(vsock, devices)?;
        restored_virtio(rng, devices)?;
        disk.as_mut().map_or(Ok(()), |disk| restored_virtio(disk, devices))?;
        net.as_mut().map_or(Ok(()), |net| restored_virtio(net, devices))?;
        balloon.as_mut().map_or(Ok(()), |balloon| restored_virtio(balloon, devices))?;
        volumes.as_mut().map_or(Ok(()), |volumes| restored_virtio(volumes, devices))?;
        if self.is_continued {
            vsock.device.reset();
            return Ok(());
        }

        // Tell the guest that its vsock streams were reset and its network link changed. This is skipped while a pre-built VM
        // warms up, because it has no guest memory yet.
        if let Some(ram) = &self.ram {
            vsock.kick(virtio::vsock::EVENT, ram);
            net.iter_mut().for_each(Transport::config_has_changed);
        }
        Ok(())
    }
}

fn offset_in(ports: &Range<u16>, port: u16) -> Option<u16> {
    ports.contains(&port).then(|| port - ports.start)
}

fn saved<D: Device>(device: &D) -> SavedDevice {
    let state = postcard::to_vec(&device.save()).expect("device states are plain data");
    SavedDevice { name: D::NAME.to_owned(), state }
}

fn restored<D: Device>(device: &mut D, devices: &[SavedDevice]) -> Result<(), BadDeviceState> {
    device.restore(state_of(D::NAME, devices)?)
}

fn saved_virtio<D: VirtioDevice>(device: &Transport<D>) -> SavedDevice {
    let state = postcard::to_vec(&device.save()).expect("device states are plain data");
    SavedDevice { name: D::NAME.to_owned(), state }
}

fn restored_virtio<D: VirtioDevice>(device: &mut Transport<D>, devices: &[SavedDevice]) -> Result<(), BadDeviceState> {
    device.restore(&state_of::<TransportState>(D::NAME, devices)?)
}

/// Decodes the state saved under `name`.
fn state_of<S: for<'de> Deserialize<'de>>(name: &str, devices: &[SavedDevice]) -> Result<S, BadDeviceState> {
    let bad = |cause: String| BadDeviceState { device: name.to_owned(), cause };
    let saved = devices.iter().find(|saved| saved.name == name).ok_or_else(|| bad("no state was saved".to_owned()))?;
    match postcard::take_from_bytes(&saved.state) {
        Ok((state, [])) => Ok(state),
        Ok((_, rest)) => Err(bad(format!("{} trailing bytes", rest.len()))),
        Err(error) => Err(bad(error.to_string())),
    }
}

/// Returns the index of the register window that contains an address, and the offset in it.
fn window_of(at: u64) -> Option<(u64, u64)> {
    let offset = at.checked_sub(virtio::FIRST_WINDOW)?;
    Some((offset / virtio::WINDOW, offset % virtio::WINDOW))
}

/// Derives a machine's device set from its saved device states.
pub(crate) fn devices_of(saved: &[SavedDevice], disk: Option<types::DiskSize>) -> Devices {
    let has = |name: &str| saved.iter().any(|device| device.name == name);
    if has(Vsock::NAME) {
        Devices::Linux { disk, network: has(Net::NAME), balloon: has(Balloon::NAME), volumes: has(VolumeDisk::NAME) }
    } else {
        Devices::None
    }
}
