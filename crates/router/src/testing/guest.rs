//! A guest that makes TCP connections with smoltcp.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{self, Checksum, DeviceCapabilities, Medium};
use smoltcp::socket::tcp;
use smoltcp::time::Instant;
use smoltcp::wire::{HardwareAddress, IpCidr};

use super::wire;
use crate::frames::{BATCH_BYTES_MAX, ETHERNET_HEADER, IPV4, MTU};
use crate::packets;
use crate::protocol::Protocol;

/// A guest with TCP connections, which are identified by their local ports. It does not verify checksums.
pub struct Guest {
    /// The guest's clock.
    pub now: Duration,
    interface: Interface,
    connections: BTreeMap<u16, (SocketSet<'static>, SocketHandle)>,
    batches: Vec<Vec<u8>>,
}

impl Guest {
    /// Creates a guest without connections.
    #[must_use]
    pub fn new(address: Ipv4Addr) -> Self {
        let mut device = Device { received: None, batches: &mut Vec::new() };
        let mut interface = Interface::new(Config::new(HardwareAddress::Ip), &mut device, Instant::ZERO);
        interface.update_ip_addrs(|addresses| addresses.push(IpCidr::new(address.into(), 0)).expect("the first address"));
        Self { now: Duration::ZERO, interface, connections: BTreeMap::new(), batches: Vec::new() }
    }

    /// Begins a connection. It replaces an earlier one from this port, without telling the peer.
    pub fn connect(&mut self, port: u16, destination: SocketAddrV4, buffer_bytes: usize) {
        let buffer = || tcp::SocketBuffer::new(vec![0; buffer_bytes]);
        let mut socket = tcp::Socket::new(buffer(), buffer());
        socket.set_ack_delay(None);
        socket.connect(self.interface.context(), destination, port).expect("the ports are not zero");

        let mut sockets = SocketSet::new(Vec::new());
        let handle = sockets.add(socket);
        self.connections.insert(port, (sockets, handle));
    }

    /// Removes a connection without telling the peer.
    pub fn forget(&mut self, port: u16) {
        self.connections.remove(&port);
    }

    /// Returns the socket of a connection, which must exist.
    pub fn socket(&mut self, port: u16) -> &mut tcp::Socket<'static> {
        let (sockets, handle) = self.connections.get_mut(&port).expect("the guest has connected from this port");
        sockets.get_mut(*handle)
    }

    /// Returns the data that a connection has received since the last call.
    pub fn read(&mut self, port: u16) -> Vec<u8> {
        let socket = self.socket(port);
        let mut data = vec![0; socket.recv_queue()];
        // This fails only if there is no data.
        let _ = socket.recv_slice(&mut data);
        data
    }

    /// Processes a frame. All but TCP segments are ignored.
    pub fn receive(&mut self, frame: &[u8]) {
        let Some(packet) = packets::parse(&frame[ETHERNET_HEADER..]) else { return };
        let Some(key) = packets::key_of(&packet).filter(|key| key.protocol == Protocol::Tcp) else { return };

        let mut none = SocketSet::new(Vec::new());
        let sockets = self.connections.get_mut(&key.destination.port()).map_or(&mut none, |(sockets, _)| sockets);
        let mut device = Device { received: Some(packet.as_ref()), batches: &mut self.batches };
        self.interface.poll_ingress_single(Instant::ZERO + self.now.into(), &mut device, sockets);
    }

    /// Returns the batches that the guest sends now.
    pub fn transmit(&mut self) -> Vec<Vec<u8>> {
        let now = Instant::ZERO + self.now.into();
        let mut device = Device { received: None, batches: &mut self.batches };
        for (sockets, _) in self.connections.values_mut() {
            while self.interface.poll_egress(now, &mut device, sockets) == PollResult::SocketStateChanged {}
        }
        std::mem::take(&mut self.batches)
    }
}

struct Device<'a> {
    received: Option<&'a [u8]>,
    batches: &'a mut Vec<Vec<u8>>,
}

struct Received<'a>(&'a [u8]);

struct Sent<'a>(&'a mut Vec<Vec<u8>>);

impl phy::Device for Device<'_> {
    type RxToken<'a>
        = Received<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Sent<'a>
    where
        Self: 'a;

    fn receive(&mut self, _now: Instant) -> Option<(Received<'_>, Sent<'_>)> {
        Some((Received(self.received.take()?), Sent(self.batches)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        Some(Sent(self.batches))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = MTU;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl phy::RxToken for Received<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, process: F) -> R {
        process(self.0)
    }
}

impl phy::TxToken for Sent<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, fill: F) -> R {
        let prefix = u16::try_from(ETHERNET_HEADER + len).expect("at most the MTU").to_le_bytes();
        if self.0.last().is_none_or(|batch| batch.len() + prefix.len() + ETHERNET_HEADER + len > BATCH_BYTES_MAX) {
            self.0.push(Vec::with_capacity(BATCH_BYTES_MAX));
        }

        let batch = self.0.last_mut().expect("a batch was added above");
        batch.extend_from_slice(&prefix);
        batch.extend_from_slice(&wire::frame(IPV4, &[]));
        let start = batch.len();
        batch.resize(start + len, 0);
        fill(&mut batch[start..])
    }
}
