//! The router's event loop. It has one thread, and gives each link that has work a short turn, so that a flooding guest gets no
//! more time than any other.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::{Shutdown, sockopt};

use crate::frames::{BATCH_BYTES_MAX, Output};
use crate::link::FIRST_SERIAL;
use crate::protocol::{FlowId, LinkId, Refusal, ToRouter};
use crate::{Router, Socket, channel};

/// Interval between ticks, while any link has timers.
const TICK: Duration = Duration::from_millis(200);
/// The clock of a link runs this many times slower while its guest is behind with reading. The link loses nothing, so a
/// retransmission to a stopped or rate-limited guest would only add to the backlog.
const BACKLOG_SLOWDOWN: u32 = 16;
/// Maximum number of events, or of the node's messages, that are handled between two rounds of turns.
const EVENTS_MAX: usize = 256;
/// Maximum number of batches that are read from a card in one turn, and that are built for it. They share the system calls on the
/// flows' sockets.
const CARD_BATCHES_MAX: usize = 4;
/// Maximum number of frames that are read from a tap in one turn.
const TAP_FRAMES_MAX: usize = 40;

const READ_EVENTS: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);

/// The serial numbers that stand for a link's own descriptors in an event.
const CARD: u32 = 0;
const TAP: u32 = FIRST_SERIAL - 1;

/// Serves the node at the other end of `control`, until that closes it.
///
/// # Errors
/// If the node sends a malformed message, or epoll fails.
pub fn serve(control: BorrowedFd<'_>, seed: u64) -> io::Result<()> {
    let mut process = Process {
        control,
        may_read_control: true,
        epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        router: Router::new(seed),
        ports: BTreeMap::new(),
        buffer: vec![0; BATCH_BYTES_MAX.max(channel::MESSAGE_BYTES_MAX)],
        next_tick: None,
    };
    // No flow has this ID, so its events do nothing but end the wait.
    process.watch(control, FlowId { link: LinkId(u32::MAX), serial: u32::MAX })?;

    let is_closed =
        |kind| matches!(kind, io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
    match process.run() {
        Err(error) if is_closed(error.kind()) => Ok(()),
        outcome => outcome,
    }
}

struct Process<'a> {
    control: BorrowedFd<'a>,
    may_read_control: bool,
    epoll: OwnedFd,
    router: Router<HostSocket>,
    ports: BTreeMap<LinkId, Port>,
    buffer: Vec<u8>,
    next_tick: Option<Instant>,
}

/// The descriptors of a link. Each flag says that an event has arrived since the last call that would have blocked.
struct Port {
    card: OwnedFd,
    tap: Option<OwnedFd>,
    may_read_card: bool,
    may_write_card: bool,
    may_read_tap: bool,
    is_watching_writes: bool,
}

impl Process<'_> {
    fn run(&mut self) -> io::Result<()> {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        loop {
            events.clear();
            match epoll::wait(&self.epoll, spare_capacity(&mut events), self.timeout().as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            for event in &events {
                self.note_event(event.data.u64(), event.flags);
            }

            // The node's messages come first, so that a reset overtakes the frames that a guest has sent since.
            self.read_control()?;
            self.tick_if_due();
            for _ in 0..self.router.scheduled_count() {
                let Some(id) = self.router.next_turn() else { break };
                self.contain_panic(id, |process| process.take_turn(id));
            }
            self.write_control()?;
        }
    }

    fn timeout(&self) -> Option<Timespec> {
        if self.may_read_control || self.router.scheduled_count() > 0 {
            return Some(Timespec::default());
        }
        Timespec::try_from(self.next_tick?.saturating_duration_since(Instant::now())).ok()
    }

    fn watch(&self, descriptor: impl AsFd, id: FlowId) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, descriptor, event_data(id), READ_EVENTS | EventFlags::OUT)?)
    }

    fn note_event(&mut self, data: u64, flags: EventFlags) {
        let is_readable = flags != EventFlags::OUT;
        if data == u64::MAX {
            self.may_read_control |= is_readable;
            return;
        }

        let link = LinkId(u32::try_from(data >> 32).expect("the upper half"));
        let serial = u32::try_from(data & u64::from(u32::MAX)).expect("the lower half");
        let Some(port) = self.ports.get_mut(&link) else { return };
        match serial {
            CARD => {
                port.may_read_card |= is_readable;
                port.may_write_card = true;
            }
            TAP => port.may_read_tap |= is_readable,
            _ => self.router.wake(FlowId { link, serial }),
        }
        self.router.schedule(link);
    }

    fn read_control(&mut self) -> io::Result<()> {
        for _ in 0..EVENTS_MAX {
            if !self.may_read_control {
                break;
            }
            match channel::receive(self.control, &mut self.buffer) {
                Ok((message, descriptors)) => self.handle(message, descriptors),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.may_read_control = false,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn handle(&mut self, message: ToRouter, descriptors: Vec<OwnedFd>) {
        let mut descriptors = descriptors.into_iter();
        match message {
            ToRouter::Attach(id, settings) => {
                self.router.attach(id, settings);
                if self.add_port(id, descriptors).is_err() {
                    self.router.detach(id);
                }
            }
            ToRouter::Opened(flow) => {
                let socket = descriptors.next().filter(|socket| self.watch(socket, flow).is_ok());
                let outcome = socket.map(HostSocket).ok_or(Refusal::Denied);
                self.contain_panic(flow.link, |process| process.router.opened(flow, outcome));
            }
            ToRouter::Refused(flow, refusal) => {
                self.contain_panic(flow.link, |process| process.router.opened(flow, Err(refusal)))
            }
            ToRouter::Reset(flow, key) => self.contain_panic(flow.link, |process| process.router.reset(flow, key)),
            ToRouter::SetNetworks(id, networks) => self.router.set_networks(id, networks),
        }
    }

    fn add_port(&mut self, link: LinkId, mut descriptors: impl Iterator<Item = OwnedFd>) -> io::Result<()> {
        let card = descriptors.next().ok_or(io::ErrorKind::NotFound)?;
        self.watch(&card, FlowId { link, serial: CARD })?;

        let tap = descriptors.next();
        if let Some(tap) = &tap {
            self.watch(tap, FlowId { link, serial: TAP })?;
        }

        self.ports.insert(
            link,
            Port { card, tap, may_read_card: false, may_write_card: true, may_read_tap: false, is_watching_writes: true },
        );
        Ok(())
    }

    fn write_control(&mut self) -> io::Result<()> {
        // Every new flow causes a request.
        if !self.router.requests().is_empty() {
            self.next_tick.get_or_insert_with(|| Instant::now() + TICK);
        }

        while let Some(request) = self.router.requests().front() {
            match channel::send(self.control, request, &[]) {
                Ok(()) => self.router.requests().pop_front(),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }

    fn tick_if_due(&mut self) {
        if self.next_tick.is_none_or(|at| Instant::now() < at) {
            return;
        }

        let links: Vec<LinkId> = self.router.ticking().collect();
        self.next_tick = (!links.is_empty()).then(|| Instant::now() + TICK);
        for id in links {
            let elapsed = if self.ports.get(&id).is_some_and(Port::has_backlog) { TICK / BACKLOG_SLOWDOWN } else { TICK };
            self.contain_panic(id, |process| process.router.tick(id, elapsed));
        }
    }

    /// Reads a few batches of a link, serves its flows, and writes to its guest.
    fn take_turn(&mut self, id: LinkId) {
        let Some(port) = self.ports.get_mut(&id) else { return };
        if port.read_card(id, &mut self.router, &mut self.buffer).is_err() {
            self.ports.remove(&id);
            return self.router.detach(id);
        }
        port.read_tap(id, &mut self.router, &mut self.buffer);

        for _ in 0..CARD_BATCHES_MAX {
            let Some(output) = self.router.serve(id) else { return };
            port.write_card(output);
            if !self.router.has_work(id) {
                break;
            }
        }

        port.watch_writes_if_full(id, self.epoll.as_fd());

        if port.may_read_card || port.may_read_tap && port.may_write_card || self.router.has_work(id) {
            self.router.schedule(id);
        }
    }

    /// Limits the effect of a bug that a guest can trigger to the connections of that guest.
    fn contain_panic(&mut self, id: LinkId, work: impl FnOnce(&mut Self)) {
        if catch_unwind(AssertUnwindSafe(|| work(self))).is_err() {
            self.router.recover(id);
        }
    }
}

impl Port {
    /// Routes some batches. Fails if the card has been closed.
    fn read_card(&mut self, id: LinkId, router: &mut Router<HostSocket>, buffer: &mut [u8]) -> io::Result<()> {
        let mut to_tap = |frame: &[u8]| {
            // As from a worker, the frame is dropped if the tap is full or gone.
            let _ = self.tap.as_ref().map(|tap| rustix::io::write(tap, frame));
        };
        for _ in 0..CARD_BATCHES_MAX {
            if !self.may_read_card {
                break;
            }
            match rustix::io::read(&self.card, &mut *buffer) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(len) => router.receive(id, &buffer[..len], &mut to_tap),
                Err(Errno::AGAIN) => self.may_read_card = false,
                // The worker has exited with unread batches. This error precedes the last batches that it has sent.
                Err(Errno::CONNRESET) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Writes the batches that wait, until the card is full.
    fn write_card(&mut self, output: &mut Output) {
        while let Some(batch) = output.front().filter(|_| self.may_write_card) {
            match rustix::io::write(&self.card, batch) {
                Err(Errno::AGAIN) => self.may_write_card = false,
                // If the machine has exited, the next read says so.
                Ok(_) | Err(_) => output.pop(),
            }
        }
    }

    /// Asks for events about room in the card only while it is full. Otherwise, every read by the worker would wake the router.
    fn watch_writes_if_full(&mut self, link: LinkId, epoll: BorrowedFd<'_>) {
        let is_full = !self.may_write_card;
        let events = if is_full { READ_EVENTS | EventFlags::OUT } else { READ_EVENTS };
        let data = event_data(FlowId { link, serial: CARD });
        if is_full != self.is_watching_writes && epoll::modify(epoll, &self.card, data, events).is_ok() {
            self.is_watching_writes = is_full;
        }
    }

    /// Passes on some frames. They wait in the tap while the guest is behind.
    fn read_tap(&mut self, id: LinkId, router: &mut Router<HostSocket>, buffer: &mut [u8]) {
        let Some(tap) = self.tap.as_ref().filter(|_| self.may_read_tap && self.may_write_card) else { return };
        for _ in 0..TAP_FRAMES_MAX {
            let Ok(len @ 1..) = rustix::io::read(tap, &mut *buffer) else {
                self.may_read_tap = false;
                return;
            };
            router.receive_from_tap(id, &mut buffer[..len]);
        }
    }

    /// Whether the guest is behind with reading. A Unix socket counts as writable only while three quarters of its buffer are free.
    fn has_backlog(&self) -> bool {
        rustix::event::poll(&mut [PollFd::new(&self.card, PollFlags::OUT)], Some(&Timespec::default())) == Ok(0)
    }
}

fn event_data(id: FlowId) -> EventData {
    EventData::new_u64(u64::from(id.link.0) << 32 | u64::from(id.serial))
}

/// A socket from the node. A TCP socket has a linger time of zero, so that closing it sends a reset, even if the router is killed.
struct HostSocket(OwnedFd);

impl Socket for HostSocket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(&self.0, buffer)?)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(&self.0, bytes)?)
    }

    fn finish(&mut self) {
        // These fail only if the connection has, which the next read reports.
        let _ = sockopt::set_socket_linger(&self.0, None);
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
    }
}
