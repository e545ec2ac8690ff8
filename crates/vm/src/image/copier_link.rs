//! The node's end of a [copier's socket](crate::sys::copier).

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use rustix::time::Timespec;
use types::{ExtentIndex, MemorySize};

use crate::sys::copier::{EXTENT_COPIED, encode_request};

/// Timeout of a copy, and the time that each GiB of RAM adds to it.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_PER_GIB: Duration = Duration::from_secs(10);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to a copier, which is not trusted.
#[derive(Debug)]
pub(crate) struct CopierLink {
    socket: OwnedFd,
    lifeline: OwnedFd,
    deadline: Instant,
    /// The result of the copy, once it is known. Locked while a thread waits for a response.
    result: Mutex<Option<Result<(), Errno>>>,
}

impl CopierLink {
    /// Returns a link, and the copier's ends of its [sockets](crate::sys::copier::Sockets).
    pub(crate) fn new(memory: MemorySize) -> io::Result<(Self, [OwnedFd; 2])> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let pair = || rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None);
        let (socket, other_socket) = pair()?;
        let (lifeline, other_lifeline) = pair()?;

        let gibs = u32::try_from(memory.bytes() >> 30).expect("at most 32 GiB");
        let deadline = Instant::now() + TIMEOUT + TIMEOUT_PER_GIB * gibs;
        Ok((Self { socket, lifeline, deadline, result: Mutex::default() }, [other_socket, other_lifeline]))
    }

    /// Has the written pages of an extent copied next, and waits for that.
    pub(super) fn request(&self, region: u8, extent: ExtentIndex) -> io::Result<()> {
        let mut result = self.result.lock();
        if result.is_none() {
            // Sending fails if the copier has just finished. Its result is then in the socket.
            let _ = rustix::net::send(&self.socket, &encode_request(region, extent), SendFlags::NOSIGNAL);
            *result = self.receive();
        }
        result.unwrap_or(Ok(())).map_err(io_error)
    }

    /// Waits until all pages are copied.
    pub(super) fn wait(&self) -> io::Result<()> {
        // Wait without the lock and without reading, so that requests go on meanwhile.
        let closed = poll(&self.socket, PollFlags::HUP, self.deadline);

        let mut result = self.result.lock();
        loop {
            if let Some(result) = *result {
                return result.map_err(io_error);
            }
            *result = closed.map_or_else(|error| Some(Err(error)), |()| self.receive());
        }
    }

    /// Stops the copier if it still runs, and waits for a limited time until it has exited.
    pub(crate) fn wait_for_exit(&self) {
        // Neither error matters: the copier has exited already, or its worker is compromised.
        let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
        let _ = poll(&self.lifeline, PollFlags::HUP, Instant::now() + EXIT_TIMEOUT);
    }

    /// Receives a response. Returns the result of the whole copy, or `None` if only a requested extent has been copied.
    fn receive(&self) -> Option<Result<(), Errno>> {
        let mut bytes = [0; 4];
        loop {
            let received = poll(&self.socket, PollFlags::IN, self.deadline)
                .and_then(|()| rustix::net::recv(&self.socket, &mut bytes, RecvFlags::empty()));
            return match (received, i32::from_ne_bytes(bytes)) {
                // The copier has left a request unread. The kernel reports that once, ahead of its last response.
                (Err(Errno::CONNRESET), _) => continue,
                (Err(error), _) => Some(Err(error)),
                (Ok((4, _)), EXTENT_COPIED) => None,
                (Ok((4, _)), 0) => Some(Ok(())),
                (Ok((4, _)), errno @ 1..4096) => Some(Err(Errno::from_raw_os_error(errno))),
                (Ok(_), _) => Some(Err(Errno::PIPE)),
            };
        }
    }
}

fn poll(socket: &OwnedFd, events: PollFlags, deadline: Instant) -> Result<(), Errno> {
    let timeout = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).expect("less than an hour");
    match rustix::io::retry_on_intr(|| rustix::event::poll(&mut [PollFd::new(socket, events)], Some(&timeout)))? {
        0 => Err(Errno::TIMEDOUT),
        _ => Ok(()),
    }
}

fn io_error(errno: Errno) -> io::Error {
    if errno == Errno::PIPE {
        io::Error::new(io::ErrorKind::BrokenPipe, "the copier exited without a result")
    } else {
        errno.into()
    }
}
