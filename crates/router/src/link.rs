//! The flows from one guest to the outside, and the limits on them.
//!
//! ```text
//!  first packet ──▶ Opening ── Opened ──▶ Stream or Datagrams ──▶ closed
//!                      └────── Refused ─────────────────────────▶ closed
//! ```
//!
//! A SYN is answered only once the node has connected, so a refused connection never looks accepted.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use smoltcp::wire::{Icmpv4DstUnreachable, Ipv4Packet, TcpPacket};

use crate::dns::{self, Query};
use crate::fragments::Fragments;
use crate::frames::{IPV4, MTU, Output};
use crate::packets::{self, IP_HEADER, TCP_HEADER};
use crate::protocol::{Exit, FlowId, FlowKey, FromRouter, LinkId, LinkSettings, Protocol, Refusal};
use crate::tcp::{Connection, Context, Progress, Socket, Stack};

/// Maximum number of a guest's TCP connections. Further ones are refused.
const STREAMS_MAX: usize = 2048;
/// Maximum number of a guest's other flows. A further one replaces the least recently used.
const DATAGRAM_FLOWS_MAX: usize = 512;
/// Maximum number of a guest's flows, each of which has one descriptor.
pub const FLOWS_MAX: usize = STREAMS_MAX + DATAGRAM_FLOWS_MAX;
/// Maximum number of new flows of a guest between two ticks. The first packets of further ones are dropped.
const OPENS_PER_TICK: usize = 1024;
/// No flow is opened while this many messages wait for the node.
const REQUESTS_MAX: usize = 1 << 16;
/// Maximum memory for a guest's packets that wait for their sockets, in bytes. No flow is opened while it is used up.
const HELD_BYTES_MAX: usize = 2 << 20;
/// Time after which a flow of datagrams is closed if it is not used.
const DATAGRAM_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of flows that are served in one turn, and of datagrams that are read from one of them.
const TURN_MAX: usize = 64;

const SEGMENT_BYTES: usize = MTU - IP_HEADER - TCP_HEADER;
/// The buffer size of a new connection, while the buffers of the guest's others add up to less than the limit. Buffers hold whole
/// segments, which the worker can merge.
const BUFFER_SIZES: [BufferSize; 3] = [
    BufferSize { below_total_bytes: 4 << 20, bytes: 176 * SEGMENT_BYTES },
    BufferSize { below_total_bytes: 12 << 20, bytes: 44 * SEGMENT_BYTES },
    BufferSize { below_total_bytes: usize::MAX, bytes: 6 * SEGMENT_BYTES },
];

/// The lowest serial number of a flow. The event loop uses those below for the link's own descriptors.
pub(crate) const FIRST_SERIAL: u32 = 2;

struct BufferSize {
    below_total_bytes: usize,
    bytes: usize,
}

/// The state that all links share.
pub(crate) struct Shared {
    pub(crate) stack: Stack,
    /// The messages that wait for the node.
    pub(crate) requests: VecDeque<FromRouter>,
    /// Room for the largest datagram.
    pub(crate) buffer: Vec<u8>,
}

pub(crate) struct Link<S> {
    id: LinkId,
    pub(crate) settings: LinkSettings,
    pub(crate) output: Output,
    pub(crate) fragments: Fragments,
    /// Whether the link waits for its turn.
    pub(crate) is_scheduled: bool,
    flows: BTreeMap<u32, Flow<S>>,
    serials: BTreeMap<FlowKey, u32>,
    next_serial: u32,
    /// The flows that have work to do, in the order of their turns.
    ready: VecDeque<u32>,
    now: Duration,
    next_fragment_id: u16,
    usage: Usage,
}

/// The amounts that a link's limits apply to.
#[derive(Default)]
struct Usage {
    streams: usize,
    buffer_bytes: usize,
    held_bytes: usize,
    opens_since_tick: usize,
}

impl Usage {
    fn may_hold(&self) -> bool {
        self.held_bytes < HELD_BYTES_MAX
    }
}

struct Flow<S> {
    key: FlowKey,
    is_ready: bool,
    last_used: Duration,
    state: State<S>,
}

enum State<S> {
    /// The node has been asked for a socket. These packets wait for it.
    Opening(Vec<Vec<u8>>),
    Stream(Box<Connection<S>>),
    Datagrams(S),
}

impl<S: Socket> Link<S> {
    pub(crate) fn new(id: LinkId, settings: LinkSettings) -> Self {
        Self {
            id,
            settings,
            output: Output::new(),
            fragments: Fragments::default(),
            is_scheduled: false,
            flows: BTreeMap::new(),
            serials: BTreeMap::new(),
            next_serial: FIRST_SERIAL,
            ready: VecDeque::new(),
            now: Duration::ZERO,
            next_fragment_id: 0,
            usage: Usage::default(),
        }
    }

    pub(crate) fn flow_count(&self) -> usize {
        self.flows.len()
    }

    /// Whether [`Self::serve`] would make progress.
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty() && !self.output.is_full()
    }

    /// Sends a whole packet from the guest to the outside.
    pub(crate) fn forward(&mut self, packet: &Ipv4Packet<&[u8]>, shared: &mut Shared) {
        let Some(key) = packets::key_of(packet) else {
            return self.send_unreachable(Icmpv4DstUnreachable::ProtoUnreachable, packet);
        };
        let segment = (key.protocol == Protocol::Tcp).then(|| TcpPacket::new_unchecked(packet.payload()));
        let is_syn = segment.as_ref().is_some_and(|segment| segment.syn() && !segment.ack());

        let Some(&serial) = self.serials.get(&key) else {
            if segment.is_some() && !is_syn {
                return shared.stack.refuse(packet.as_ref(), &mut self.output);
            }
            return self.open(key, packet, shared);
        };

        let flow = self.flows.get_mut(&serial).expect("every key has a flow");
        flow.last_used = self.now;
        match &mut flow.state {
            State::Opening(held) if segment.is_none() => hold(held, packet, &mut self.usage),
            // The guest may have given up, and chosen the same port for a new connection with another sequence number.
            State::Opening(held) if is_syn && self.usage.may_hold() => {
                self.usage.held_bytes -= held_bytes(&std::mem::take(held));
                hold(held, packet, &mut self.usage);
            }
            State::Opening(_) => {}
            // The guest has forgotten the old connection. It repeats its SYN until the rest of that has been delivered.
            State::Stream(connection) if is_syn && !connection.is_in_handshake() => {
                if !connection.is_draining() {
                    self.close(serial, shared);
                    self.open(key, packet, shared);
                }
            }
            State::Stream(connection) => {
                connection.receive(packet, &mut Context { stack: &mut shared.stack, output: &mut self.output, now: self.now });
                flow.schedule(serial, &mut self.ready);
            }
            State::Datagrams(socket) => match socket.write(packets::datagram_of(packet)) {
                // The error is that of an earlier datagram.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => self.refuse(Refusal::Refused, packet, shared),
                // Like a full queue, any other failure only loses the datagram.
                Ok(_) | Err(_) => {}
            },
        }
    }

    /// Asks the node for a socket, if the limits allow another flow.
    fn open(&mut self, key: FlowKey, packet: &Ipv4Packet<&[u8]>, shared: &mut Shared) {
        let is_stream = key.protocol == Protocol::Tcp;
        let is_served = self.settings.exit == Exit::Sockets || self.settings.is_name_stream(key);
        if !is_served || is_stream && self.usage.streams >= STREAMS_MAX {
            return self.refuse(Refusal::Denied, packet, shared);
        }
        if self.usage.opens_since_tick >= OPENS_PER_TICK || shared.requests.len() >= REQUESTS_MAX || !self.usage.may_hold() {
            return;
        }
        self.usage.opens_since_tick += 1;

        if is_stream {
            self.usage.streams += 1;
        } else if self.flows.len() - self.usage.streams >= DATAGRAM_FLOWS_MAX {
            let others = self.flows.iter().filter(|(_, flow)| flow.key.protocol != Protocol::Tcp);
            let (&oldest, _) = others.min_by_key(|(_, flow)| flow.last_used).expect("the limit is not zero");
            self.close(oldest, shared);
        }

        let serial = self.unused_serial();
        let mut held = Vec::new();
        hold(&mut held, packet, &mut self.usage);
        self.flows.insert(serial, Flow { key, is_ready: false, last_used: self.now, state: State::Opening(held) });
        self.serials.insert(key, serial);
        shared.requests.push_back(FromRouter::Open(FlowId { link: self.id, serial }, key));
    }

    fn unused_serial(&mut self) -> u32 {
        loop {
            let serial = self.next_serial;
            self.next_serial = serial.checked_add(1).unwrap_or(FIRST_SERIAL);
            if !self.flows.contains_key(&serial) {
                return serial;
            }
        }
    }

    /// Continues a flow with the node's response.
    pub(crate) fn opened(&mut self, serial: u32, outcome: Result<S, Refusal>, shared: &mut Shared) {
        let Some(flow) = self.flows.get_mut(&serial) else { return };
        let State::Opening(held) = &mut flow.state else { return };
        let held = std::mem::take(held);
        self.usage.held_bytes -= held_bytes(&held);
        let waiting = held.iter().map(|bytes| Ipv4Packet::new_unchecked(bytes.as_slice()));

        match outcome {
            Ok(socket) if flow.key.protocol == Protocol::Tcp => {
                let size = BUFFER_SIZES.iter().find(|size| self.usage.buffer_bytes < size.below_total_bytes);
                let mut connection = Connection::new(socket, flow.key, size.expect("the last size has no limit").bytes);
                self.usage.buffer_bytes += connection.buffer_bytes();

                let mut context = Context { stack: &mut shared.stack, output: &mut self.output, now: self.now };
                for packet in waiting {
                    connection.receive(&packet, &mut context);
                }
                flow.state = State::Stream(Box::new(connection));
                flow.schedule(serial, &mut self.ready);
            }
            Ok(socket) => {
                flow.state = State::Datagrams(socket);
                flow.schedule(serial, &mut self.ready);
                for packet in waiting {
                    self.forward(&packet, shared);
                }
            }
            Err(refusal) => {
                self.close(serial, shared);
                for packet in waiting {
                    self.refuse(refusal, &packet, shared);
                }
            }
        }
    }

    /// Responds to a packet as a host or a firewall would.
    fn refuse(&mut self, refusal: Refusal, packet: &Ipv4Packet<&[u8]>, shared: &mut Shared) {
        let Some(key) = packets::key_of(packet) else { return };
        match (refusal, key.protocol) {
            (Refusal::TimedOut, _) => {}
            (Refusal::Unreachable, _) => self.send_unreachable(Icmpv4DstUnreachable::HostUnreachable, packet),
            (_, Protocol::Tcp) => shared.stack.refuse(packet.as_ref(), &mut self.output),
            (Refusal::Refused, _) => self.send_unreachable(Icmpv4DstUnreachable::PortUnreachable, packet),
            // Resolvers ignore ICMP errors, and musl also the code REFUSED. They would wait for their timeout.
            (Refusal::Denied, Protocol::Udp) if key.destination.port() == dns::PORT => {
                if let Some(query) = Query::parse(packets::datagram_of(packet)) {
                    self.send_datagram(key, &query.empty_response(dns::NXDOMAIN));
                }
            }
            (Refusal::Denied, _) => self.send_unreachable(Icmpv4DstUnreachable::CommProhibited, packet),
        }
    }

    pub(crate) fn send_unreachable(&mut self, code: Icmpv4DstUnreachable, packet: &Ipv4Packet<&[u8]>) {
        packets::send_unreachable(&mut self.output, self.settings.gateway, code, packet);
    }

    /// Sends the guest a UDP datagram or the reply to a ping, from the destination of a flow.
    pub(crate) fn send_datagram(&mut self, key: FlowKey, datagram: &[u8]) {
        let packet = match key.protocol {
            Protocol::Ping => packets::echo_reply(key, self.settings.address, datagram),
            _ => packets::udp(key.destination, SocketAddrV4::new(self.settings.address, key.guest_port), datagram),
        };
        if let Some(packet) = packet {
            self.next_fragment_id = self.next_fragment_id.wrapping_add(1);
            packets::send(&mut self.output, &packet, self.next_fragment_id);
        }
    }

    /// Ends a flow. A connection that this link does not know is probed, so that the guest's response gets a reset.
    pub(crate) fn reset(&mut self, serial: u32, key: FlowKey, shared: &mut Shared) {
        match self.flows.get_mut(&serial).filter(|flow| flow.key == key).map(|flow| &mut flow.state) {
            Some(State::Stream(connection)) => {
                connection.abort(&mut Context { stack: &mut shared.stack, output: &mut self.output, now: self.now });
                self.close(serial, shared);
            }
            Some(State::Opening(_)) => self.opened(serial, Err(Refusal::Denied), shared),
            Some(State::Datagrams(_)) => self.close(serial, shared),
            None if key.protocol == Protocol::Tcp && !self.serials.contains_key(&key) => {
                self.output.push(IPV4, &packets::tcp_probe(key, self.settings.address));
            }
            None => {}
        }
    }

    /// Drops all flows without using their state, which may be inconsistent.
    pub(crate) fn drop_flows(&mut self, shared: &mut Shared) {
        let mut fresh = Self::new(self.id, self.settings.clone());
        fresh.next_serial = self.next_serial;
        fresh.output.guest_mac = self.output.guest_mac;
        fresh.is_scheduled = self.is_scheduled;
        fresh.usage.opens_since_tick = self.usage.opens_since_tick;

        for (serial, flow) in std::mem::replace(self, fresh).flows {
            self.reset(serial, flow.key, shared);
            shared.requests.push_back(FromRouter::Closed(FlowId { link: self.id, serial }));
        }
    }

    /// Writes the data that the guest has sent before its machine exited, as far as the sockets take it.
    pub(crate) fn flush_uploads(&mut self) {
        for flow in self.flows.values_mut() {
            if let State::Stream(connection) = &mut flow.state {
                connection.upload(self.now);
            }
        }
    }

    fn close(&mut self, serial: u32, shared: &mut Shared) {
        let Some(flow) = self.flows.remove(&serial) else { return };
        self.serials.remove(&flow.key);
        if flow.is_ready {
            self.ready.retain(|other| *other != serial);
        }

        self.usage.streams -= usize::from(flow.key.protocol == Protocol::Tcp);
        match &flow.state {
            State::Opening(held) => self.usage.held_bytes -= held_bytes(held),
            State::Stream(connection) => self.usage.buffer_bytes -= connection.buffer_bytes(),
            State::Datagrams(_) => {}
        }
        shared.requests.push_back(FromRouter::Closed(FlowId { link: self.id, serial }));
    }

    /// Records an event of a flow's socket.
    pub(crate) fn wake(&mut self, serial: u32) {
        let Some(flow) = self.flows.get_mut(&serial) else { return };
        if let State::Stream(connection) = &mut flow.state {
            connection.wake();
        }
        flow.schedule(serial, &mut self.ready);
    }

    /// Serves some of the flows that have work to do, until a batch is full.
    pub(crate) fn serve(&mut self, shared: &mut Shared) {
        for _ in 0..self.ready.len().min(TURN_MAX) {
            if self.output.is_full() {
                break;
            }
            let Some(serial) = self.ready.pop_front() else { break };
            let flow = self.flows.get_mut(&serial).expect("closed flows are not ready");
            flow.is_ready = false;

            let progress = match &mut flow.state {
                State::Opening(_) => Progress::Waiting,
                State::Stream(connection) => {
                    connection.serve(&mut Context { stack: &mut shared.stack, output: &mut self.output, now: self.now })
                }
                State::Datagrams(_) => self.read_datagrams(serial, shared),
            };
            match (progress, self.flows.get_mut(&serial)) {
                (Progress::Pending, Some(flow)) => flow.schedule(serial, &mut self.ready),
                (Progress::Closed, _) => self.close(serial, shared),
                _ => {}
            }
        }
    }

    fn read_datagrams(&mut self, serial: u32, shared: &mut Shared) -> Progress {
        for _ in 0..TURN_MAX {
            let Some(Flow { key, last_used, state: State::Datagrams(socket), .. }) = self.flows.get_mut(&serial) else {
                return Progress::Closed;
            };
            let key = *key;

            match socket.read(&mut shared.buffer) {
                Ok(len) => {
                    *last_used = self.now;
                    self.send_datagram(key, &shared.buffer[..len]);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Progress::Waiting,
                Err(error) => self.report_datagram_error(key, &error),
            }
            if self.output.is_full() {
                break;
            }
        }
        Progress::Pending
    }

    /// Passes on the ICMP error that a UDP socket has received.
    fn report_datagram_error(&mut self, key: FlowKey, error: &io::Error) {
        let code = match (key.protocol, error.kind()) {
            (Protocol::Udp, io::ErrorKind::ConnectionRefused) => Icmpv4DstUnreachable::PortUnreachable,
            (Protocol::Udp, io::ErrorKind::HostUnreachable) => Icmpv4DstUnreachable::CommProhibited,
            _ => return,
        };
        if let Some(sent) = packets::udp(SocketAddrV4::new(self.settings.address, key.guest_port), key.destination, &[]) {
            self.send_unreachable(code, &Ipv4Packet::new_unchecked(sent.as_slice()));
        }
    }

    /// Advances the link's clock, and handles the timers that have expired.
    pub(crate) fn tick(&mut self, elapsed: Duration, shared: &mut Shared) {
        self.now += elapsed;
        self.usage.opens_since_tick = 0;

        let mut context = Context { stack: &mut shared.stack, output: &mut self.output, now: self.now };
        let mut unused = Vec::new();
        for (serial, flow) in &mut self.flows {
            match &flow.state {
                State::Stream(connection) if connection.is_due(&mut context) => flow.schedule(*serial, &mut self.ready),
                State::Datagrams(_) if self.now >= flow.last_used + DATAGRAM_TIMEOUT => unused.push(*serial),
                _ => {}
            }
        }
        for serial in unused {
            self.close(serial, shared);
        }
    }

    /// Whether [`Self::tick`] has any effect.
    pub(crate) fn needs_ticks(&self) -> bool {
        !self.flows.is_empty() || self.usage.opens_since_tick > 0
    }
}

impl<S> Flow<S> {
    fn schedule(&mut self, serial: u32, ready: &mut VecDeque<u32>) {
        if !std::mem::replace(&mut self.is_ready, true) {
            ready.push_back(serial);
        }
    }
}

/// Keeps a packet until its flow has a socket, unless too many wait.
fn hold(held: &mut Vec<Vec<u8>>, packet: &Ipv4Packet<&[u8]>, usage: &mut Usage) {
    if usage.may_hold() {
        held.push(packet.as_ref().to_vec());
        usage.held_bytes += held_bytes(&held[held.len() - 1..]);
    }
}

fn held_bytes(held: &[Vec<u8>]) -> usize {
    held.iter().map(|packet| size_of::<Vec<u8>>() + packet.len()).sum()
}
