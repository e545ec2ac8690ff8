//! Relays one TCP connection between a guest, for which smoltcp plays the server, and a socket of the host.
//!
//! | event | result on the other side |
//! |---|---|
//! | one side stops reading | the window closes |
//! | one side closes its half | that half is closed after its data |
//! | the guest resets the connection, or its machine exits | the socket is dropped, which resets it |
//! | the socket fails | the guest gets the remaining data, and then a reset |

use std::io;
use std::time::Duration;

use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{self, Checksum, DeviceCapabilities, Medium};
use smoltcp::socket::tcp::{self, State};
use smoltcp::time::Instant;
use smoltcp::wire::{HardwareAddress, Ipv4Packet, TcpPacket};

use crate::frames::{MTU, Output};
use crate::packets::{self, IP_HEADER};
use crate::protocol::FlowKey;

/// Time for which a guest may read the remaining data of a socket that has failed.
const RESET_DELAY: Duration = Duration::from_secs(5);
/// Interval between probes of a guest that has closed its half. It may have forgotten the connection without telling anyone.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Number of duplicate acknowledgements that cause a retransmission (RFC 5681, section 3.2).
const DUPLICATE_ACKS: usize = 3;

/// A connected socket that does not block. Dropping it resets its connection, unless it has been finished.
pub trait Socket {
    /// Reads data, or one datagram.
    ///
    /// # Errors
    /// As read(2).
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize>;

    /// Writes data, or one datagram.
    ///
    /// # Errors
    /// As write(2).
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize>;

    /// Closes the sending half of a stream.
    fn finish(&mut self);
}

/// The IP layer, which all connections share. Each connection has its own socket set, because smoltcp searches a set linearly.
pub(crate) struct Stack(Interface);

impl Stack {
    pub(crate) fn new(seed: u64) -> Self {
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = seed;

        let mut wire = Wire { received: None, output: &mut Output::new(), may_wait: true };
        let mut interface = Interface::new(config, &mut wire, Instant::ZERO);
        interface.set_any_ip(true);
        Self(interface)
    }

    /// Responds with a reset to a packet that belongs to no connection.
    pub(crate) fn refuse(&mut self, packet: &[u8], output: &mut Output) {
        let mut wire = Wire { received: Some(packet), output, may_wait: true };
        self.0.poll_ingress_single(Instant::ZERO, &mut wire, &mut SocketSet::new(Vec::new()));
    }
}

/// The parts of a link that its connections use.
pub(crate) struct Context<'a> {
    pub(crate) stack: &'a mut Stack,
    pub(crate) output: &'a mut Output,
    /// The link's clock.
    pub(crate) now: Duration,
}

impl Context<'_> {
    fn instant(&self) -> Instant {
        Instant::ZERO + self.now.into()
    }
}

/// The state of a flow after its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    /// It waits for the guest, its socket or a timer.
    Waiting,
    /// It has more to send, once the output has room.
    Pending,
    Closed,
}

pub(crate) struct Connection<S> {
    socket: S,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    /// Whether the socket has had an event since a read, or a write, last blocked.
    may_read: bool,
    may_write: bool,
    has_guest_finished: bool,
    has_sent_finish: bool,
    has_read_all: bool,
    is_guest_window_closed: bool,
    /// The time at which the socket has failed.
    failed: Option<Duration>,
}

impl<S: Socket> Connection<S> {
    /// Creates a connection that waits for the guest's SYN.
    pub(crate) fn new(socket: S, key: FlowKey, buffer_bytes: usize) -> Self {
        let upload = tcp::SocketBuffer::new(vec![0; buffer_bytes]);
        let download = tcp::SocketBuffer::new(vec![0; buffer_bytes]);
        let mut guest = tcp::Socket::new(upload, download);
        // The peers delay their own data. Acknowledgements are sent once for each batch.
        guest.set_nagle_enabled(false);
        guest.set_ack_delay(None);
        // This fails for port 0. The state then stays closed, which ends the flow.
        let _ = guest.listen(key.destination.port());

        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let handle = sockets.add(guest);
        Self {
            socket,
            sockets,
            handle,
            may_read: true,
            may_write: true,
            has_guest_finished: false,
            has_sent_finish: false,
            has_read_all: false,
            is_guest_window_closed: false,
            failed: None,
        }
    }

    pub(crate) fn buffer_bytes(&self) -> usize {
        self.guest().send_capacity()
    }

    pub(crate) fn is_in_handshake(&self) -> bool {
        self.guest().state() == State::SynReceived
    }

    /// Whether data that the guest has finished sending still waits for the socket.
    pub(crate) fn is_draining(&self) -> bool {
        self.has_guest_finished && !self.has_sent_finish
    }

    /// Records an event of the socket.
    pub(crate) fn wake(&mut self) {
        self.may_read = true;
        self.may_write = true;
    }

    /// Whether a timer has expired.
    pub(crate) fn is_due(&self, context: &mut Context<'_>) -> bool {
        let now = context.instant();
        let is_open = self.guest().is_open();
        self.failed.is_some() || is_open && context.stack.0.poll_at(now, &self.sockets).is_some_and(|at| at <= now)
    }

    /// Processes a packet from the guest, which must have this connection's key.
    pub(crate) fn receive(&mut self, packet: &Ipv4Packet<&[u8]>, context: &mut Context<'_>) {
        let segment = TcpPacket::new_unchecked(packet.payload());
        let previous = self.guest().state();
        if segment.fin() && !self.has_guest_finished {
            // This makes a probe due at once, until the segment restarts the timer.
            self.sockets.get_mut::<tcp::Socket<'_>>(self.handle).set_keep_alive(Some(KEEPALIVE.into()));
        }
        self.process(packet.as_ref(), context);

        // A guest that is short of memory closes its window and drops the data in flight. When the window opens, smoltcp has no
        // retransmission timer for that data. It ignores these duplicates if no data is in flight.
        let was_window_closed = std::mem::replace(&mut self.is_guest_window_closed, segment.window_len() == 0);
        if was_window_closed && !self.is_guest_window_closed && segment.ack() && self.guest().send_queue() > 0 {
            let duplicate = packets::duplicate_ack(packet);
            for _ in 0..DUPLICATE_ACKS {
                self.process(&duplicate, context);
            }
        }

        let state = self.guest().state();
        self.has_guest_finished |= matches!(state, State::CloseWait | State::LastAck | State::Closing | State::TimeWait);
        if state == State::TimeWait && previous != State::TimeWait {
            // Acknowledge the FIN now. A later poll could find the TIME-WAIT over, and would discard the guest's remaining data.
            self.transmit_one(context);
        }
    }

    fn process(&mut self, packet: &[u8], context: &mut Context<'_>) {
        let now = context.instant();
        let mut wire = Wire { received: Some(packet), output: context.output, may_wait: true };
        context.stack.0.poll_ingress_single(now, &mut wire, &mut self.sockets);
    }

    /// Moves data in both directions, as far as that is possible.
    pub(crate) fn serve(&mut self, context: &mut Context<'_>) -> Progress {
        self.upload(context.now);
        if !self.guest().is_active() {
            return if self.is_draining() { Progress::Waiting } else { Progress::Closed };
        }

        self.download(context.now);
        if let Some(failed) = self.failed {
            let is_delivered = self.has_read_all && self.guest().send_queue() == 0;
            if is_delivered || context.now >= failed + RESET_DELAY {
                self.abort(context);
                return Progress::Closed;
            }
        }

        if self.guest().state() == State::FinWait2 {
            // One acknowledgement is all that can be due. smoltcp would repeat it endlessly if a window probe was pending.
            self.transmit_one(context);
        } else {
            self.transmit(context);
        }
        if context.output.is_full() { Progress::Pending } else { Progress::Waiting }
    }

    /// Resets the guest's connection.
    pub(crate) fn abort(&mut self, context: &mut Context<'_>) {
        self.sockets.get_mut::<tcp::Socket<'_>>(self.handle).abort();
        self.transmit_one(context);
    }

    /// Writes the guest's data to the socket.
    pub(crate) fn upload(&mut self, now: Duration) {
        let guest = self.sockets.get_mut::<tcp::Socket<'_>>(self.handle);
        while guest.can_recv() && (self.may_write || self.failed.is_some()) {
            let written = guest.recv(|data| match self.failed {
                Some(_) => (data.len(), Ok(data.len())),
                None => with_len(self.socket.write(data)),
            });
            match written {
                Ok(Ok(_)) => {}
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.may_write = false,
                Ok(Err(_)) => {
                    self.failed = Some(now);
                    self.may_read = true;
                }
                Err(_) => break,
            }
        }

        if self.has_guest_finished && !self.has_sent_finish && !guest.can_recv() {
            self.has_sent_finish = true;
            self.socket.finish();
        }
    }

    /// Reads the socket's data into the buffer for the guest.
    fn download(&mut self, now: Duration) {
        let guest = self.sockets.get_mut::<tcp::Socket<'_>>(self.handle);
        while guest.can_send() && self.may_read && !self.has_read_all {
            match guest.send(|room| with_len(self.socket.read(room))) {
                Ok(Ok(0)) => self.has_read_all = true,
                Ok(Ok(_)) => {}
                Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => self.may_read = false,
                Ok(Err(_)) => {
                    self.failed.get_or_insert(now);
                    self.has_read_all = true;
                }
                Err(_) => break,
            }
        }

        // In LAST-ACK, smoltcp ignores window updates, so that state must wait until the guest has all data.
        let may_close = guest.state() != State::CloseWait || guest.send_queue() == 0;
        // A truncated stream must not look complete.
        if self.has_read_all && self.failed.is_none() && may_close {
            guest.close();
        }
    }

    /// Sends the segments that are due, until the output is full.
    fn transmit(&mut self, context: &mut Context<'_>) {
        let now = context.instant();
        let mut wire = Wire { received: None, output: context.output, may_wait: true };
        while context.stack.0.poll_egress(now, &mut wire, &mut self.sockets) == PollResult::SocketStateChanged {}
    }

    /// Sends one segment if any is due, even if the output is full.
    fn transmit_one(&mut self, context: &mut Context<'_>) {
        let now = context.instant();
        let mut wire = Wire { received: None, output: context.output, may_wait: false };
        context.stack.0.poll_egress(now, &mut wire, &mut self.sockets);
    }

    fn guest(&self) -> &tcp::Socket<'static> {
        self.sockets.get(self.handle)
    }
}

/// Pairs a result with the number of bytes that it has transferred.
fn with_len(result: io::Result<usize>) -> (usize, io::Result<usize>) {
    (*result.as_ref().unwrap_or(&0), result)
}

/// A link as smoltcp's device: at most one packet from the guest, and the queue to it.
struct Wire<'a> {
    received: Option<&'a [u8]>,
    output: &'a mut Output,
    may_wait: bool,
}

struct Received<'a>(&'a [u8]);

struct Sent<'a>(&'a mut Output);

impl phy::Device for Wire<'_> {
    type RxToken<'a>
        = Received<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = Sent<'a>
    where
        Self: 'a;

    fn receive(&mut self, _now: Instant) -> Option<(Received<'_>, Sent<'_>)> {
        Some((Received(self.received.take()?), Sent(self.output)))
    }

    fn transmit(&mut self, _now: Instant) -> Option<Sent<'_>> {
        (!self.may_wait || !self.output.is_full()).then_some(Sent(self.output))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = MTU;
        // Frames travel only through memory, so received checksums are not verified.
        capabilities.checksum.ipv4 = Checksum::Tx;
        // `Sent` fills it in, after it has changed the window.
        capabilities.checksum.tcp = Checksum::None;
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
        if self.0.is_overflowing() {
            return fill(&mut vec![0; len]);
        }

        let packet = self.0.reserve(len);
        let result = fill(packet);
        reduce_window(&mut TcpPacket::new_unchecked(&mut packet[IP_HEADER..]));
        packets::fill_tcp_checksum(packet);
        result
    }
}

/// Advertises one unit less than smoltcp accepts. Window scaling rounds down, so the window's end can move back by part of a unit.
/// smoltcp would then cut off a segment that an earlier window had allowed, and still accept its FIN.
fn reduce_window(segment: &mut TcpPacket<&mut [u8]>) {
    segment.set_window_len(segment.window_len().saturating_sub(1));
}
