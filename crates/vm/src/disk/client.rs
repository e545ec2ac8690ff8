//! The worker's side of the [disk protocol](super::protocol), which both block devices share.
//!
//! A vCPU's thread waits briefly for the responses to its own requests, which saves two thread switches on a fast disk. The
//! control thread receives all other responses, and never waits while the guest runs.

use std::fmt;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags};
use rustix::time::Timespec;

use super::protocol::{FAILED, MESSAGE_LEN_MAX, Operation, REQUESTS_MAX, Request};

/// Time after which a vCPU leaves its requests to the control thread.
const VCPU_WAIT: Duration = Duration::from_millis(1);
/// The tag of a mark. The block devices use the lower ones.
const MARK_TAG: u8 = 2 * REQUESTS_MAX;

/// The thread that uses a connection. Each may make different system calls.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Caller {
    /// The control thread, which does not block.
    #[default]
    Control,
    /// A vCPU's thread, which blocks for the socket's timeout at most, and receives only until this time.
    Vcpu(Instant),
}

/// A connection to the node. A call that would block for too long fails with `EAGAIN`.
pub(crate) trait Connection: fmt::Debug + Send {
    fn send(&mut self, request: &[u8], caller: Caller) -> Result<(), Errno>;

    /// Returns the length of the next response.
    fn receive(&mut self, response: &mut [u8], caller: Caller) -> Result<usize, Errno>;

    /// Waits for one of these events.
    fn wait(&self, events: PollFlags, timeout: Duration);
}

/// A socket that the node has created.
#[derive(Debug)]
pub(crate) struct Socket<F>(pub(crate) F);

impl Socket<BorrowedFd<'static>> {
    /// Makes a socket standard input, the only file descriptor that the seccomp filter lets a vCPU's thread read.
    pub(crate) fn install(socket: OwnedFd) -> io::Result<Self> {
        rustix::stdio::dup2_stdin(socket)?;
        Ok(Self(rustix::stdio::stdin()))
    }
}

impl<F: AsFd + fmt::Debug + Send> Connection for Socket<F> {
    fn send(&mut self, request: &[u8], caller: Caller) -> Result<(), Errno> {
        // A packet is sent whole or not at all.
        match caller {
            Caller::Vcpu(_) => rustix::io::write(&self.0, request),
            Caller::Control => {
                let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
                rustix::net::sendmsg(&self.0, &[IoSlice::new(request)], &mut SendAncillaryBuffer::default(), flags)
            }
        }
        .map(drop)
    }

    fn receive(&mut self, response: &mut [u8], caller: Caller) -> Result<usize, Errno> {
        match caller {
            Caller::Vcpu(_) => rustix::io::read(&self.0, response),
            Caller::Control => {
                let (buffers, ancillary) = (&mut [IoSliceMut::new(response)], &mut RecvAncillaryBuffer::default());
                rustix::net::recvmsg(&self.0, buffers, ancillary, RecvFlags::DONTWAIT).map(|received| received.bytes)
            }
        }
    }

    fn wait(&self, events: PollFlags, timeout: Duration) {
        // After an interruption the caller waits again.
        rustix::event::poll(&mut [PollFd::new(&self.0, events)], Timespec::try_from(timeout).ok().as_ref()).unwrap_or_default();
    }
}

/// Sends requests, and keeps each response until its device takes it. Without a connection, every request fails.
#[derive(Debug, Default)]
pub(crate) struct Client {
    connection: Option<Box<dyn Connection>>,
    caller: Caller,
    /// When the last request was sent, and whether the last response came too late for a vCPU.
    last_sent: Option<Instant>,
    is_slow: bool,
    /// The tags of the requests that have no response yet, as bits.
    awaited: u64,
    /// Those of them whose responses are dropped. Nothing is sent until they have arrived.
    ignored: u64,
    /// Responses with their tags.
    responses: Vec<(u8, Vec<u8>)>,
    /// Number of marks that were sent.
    marks: u64,
}

impl Client {
    pub(crate) fn connect(&mut self, connection: Box<dyn Connection>) {
        self.connection = Some(connection);
    }

    /// Says that a vCPU's thread makes the next calls. It does not wait if that is unlikely to help.
    pub(crate) fn enter_vcpu(&mut self) {
        let is_busy = self.awaited != self.ignored;
        self.caller = Caller::Vcpu(Instant::now() + if is_busy || self.is_slow { Duration::ZERO } else { VCPU_WAIT });
    }

    pub(crate) fn leave_vcpu(&mut self) {
        self.caller = Caller::Control;
    }

    /// Whether requests may be sent.
    pub(crate) fn is_open(&self) -> bool {
        self.ignored == 0
    }

    /// Sends a request with this tag. Returns `false` if the socket is full.
    pub(crate) fn send(&mut self, tag: u8, message: &[u8]) -> bool {
        match self.connection.as_mut().map_or(Err(Errno::NOTCONN), |connection| connection.send(message, self.caller)) {
            Ok(()) => (self.awaited, self.last_sent) = (self.awaited | 1 << tag, Some(Instant::now())),
            Err(Errno::AGAIN | Errno::INTR) => return false,
            Err(_) => self.responses.push((tag, vec![FAILED])),
        }
        true
    }

    /// Receives one response. Returns `false` if none has arrived.
    pub(crate) fn receive(&mut self) -> bool {
        let is_late = matches!(self.caller, Caller::Vcpu(deadline) if Instant::now() >= deadline);
        let Some(connection) = self.connection.as_mut().filter(|_| self.awaited != 0 && !is_late) else { return false };
        let mut response = vec![0; MESSAGE_LEN_MAX];
        match connection.receive(&mut response, self.caller) {
            Ok(len @ 2..) => {
                let tag = response[len - 1];
                response.truncate(len - 1);
                self.keep(tag, response);
                self.is_slow = tag != MARK_TAG && self.last_sent.is_some_and(|sent| sent.elapsed() > VCPU_WAIT);
            }
            Err(Errno::AGAIN | Errno::INTR) => return false,
            Ok(_) | Err(_) => (0..=MARK_TAG).for_each(|tag| self.keep(tag, vec![FAILED])),
        }
        true
    }

    fn keep(&mut self, tag: u8, response: Vec<u8>) {
        let bit = 1_u64.checked_shl(tag.into()).unwrap_or(0);
        if self.awaited & !self.ignored & bit != 0 {
            self.responses.push((tag, response));
        }
        (self.awaited, self.ignored) = (self.awaited & !bit, self.ignored & !bit);
    }

    pub(crate) fn has_response(&self, tags: &Range<u8>) -> bool {
        self.responses.iter().any(|(tag, _)| tags.contains(tag))
    }

    /// Returns a response with one of these tags: the tag, and the status with the data.
    pub(crate) fn take_response(&mut self, tags: &Range<u8>) -> Option<(u8, Vec<u8>)> {
        self.responses.extract_if(.., |(tag, _)| tags.contains(tag)).next()
    }

    /// Drops the responses to all requests that were sent with these tags.
    pub(crate) fn abandon(&mut self, tags: &Range<u8>) {
        self.responses.retain(|(tag, _)| !tags.contains(tag));
        self.ignored |= self.awaited & ((1 << tags.end) - (1 << tags.start));
    }

    pub(crate) fn wait(&self, events: PollFlags, timeout: Duration) {
        self.connection.iter().for_each(|connection| connection.wait(events, timeout));
    }

    /// Tells the node to keep the disk as it is now, for an image. Returns the number of this mark. No request may be in progress.
    pub(crate) fn mark(&mut self) -> io::Result<u64> {
        let connection = self.connection.as_mut().ok_or(Errno::NOTCONN)?;
        if self.awaited != 0 {
            return Err(Errno::BUSY.into());
        }
        connection.send(&Request { operation: Operation::Mark, len: 0, offset: 0 }.encode(MARK_TAG), Caller::Control)?;
        (self.awaited, self.ignored, self.marks) = (1 << MARK_TAG, 1 << MARK_TAG, self.marks + 1);
        Ok(self.marks)
    }
}
