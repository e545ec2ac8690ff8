//! Runs the router's event loop in a thread, and plays its node. Its methods panic if a system call fails.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType};

use super::Guest;
use crate::frames::{self, BATCH_BYTES_MAX};
use crate::protocol::{FlowId, FromRouter, LinkId, LinkSettings, ToRouter};
use crate::{channel, process};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The node's end of a running router. Dropping it stops the router.
pub struct Node {
    /// The ID of the router's thread.
    pub thread_id: i32,
    control: OwnedFd,
    thread: Option<JoinHandle<io::Result<()>>>,
}

impl Node {
    /// Starts a router.
    #[must_use]
    pub fn start() -> Self {
        let (control, remote) = socket_pair();
        let (sender, receiver) = mpsc::channel();
        let thread = thread::spawn(move || {
            sender.send(rustix::thread::gettid().as_raw_nonzero().get()).expect("the node waits");
            process::serve(remote.as_fd(), 1)
        });
        Self { thread_id: receiver.recv().expect("the thread starts"), control, thread: Some(thread) }
    }

    /// Adds a link.
    #[must_use]
    pub fn attach(&self, id: LinkId, settings: LinkSettings) -> Card {
        let (card, remote) = socket_pair();
        channel::send(&self.control, &ToRouter::Attach(id, settings), &[remote.as_fd()]).expect("the router runs");
        Card(card)
    }

    /// Waits for the router's next message.
    #[must_use]
    pub fn receive(&self) -> FromRouter {
        channel::receive(&self.control, &mut [0; 256]).expect("the router sends a message").0
    }

    /// Waits for the next request for a socket, and connects that to `server`, whatever its destination is.
    pub fn accept(&self, server: SocketAddr) -> FlowId {
        let flow = loop {
            if let FromRouter::Open(flow, _) = self.receive() {
                break flow;
            }
        };

        let stream = TcpStream::connect(server).expect("the server listens");
        stream.set_nonblocking(true).expect("a TCP socket");
        stream.set_nodelay(true).expect("a TCP socket");
        sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).expect("a TCP socket");
        channel::send(&self.control, &ToRouter::Opened(flow), &[stream.as_fd()]).expect("the router runs");
        flow
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.control, Shutdown::Both).expect("a connected socket");
        if let Some(thread) = self.thread.take().filter(|_| !thread::panicking()) {
            thread.join().expect("the router does not panic").expect("the router exits cleanly");
        }
    }
}

/// The worker's end of a link. It blocks.
pub struct Card(pub OwnedFd);

impl Card {
    /// Sends the frames that a guest has ready.
    pub fn send(&self, guest: &mut Guest) {
        for batch in guest.transmit() {
            rustix::io::write(&self.0, &batch).expect("the router reads");
        }
    }

    /// Waits for a batch, and passes it to a guest.
    pub fn receive(&self, guest: &mut Guest) {
        let mut buffer = Vec::with_capacity(BATCH_BYTES_MAX);
        rustix::io::read(&self.0, rustix::buffer::spare_capacity(&mut buffer)).expect("the router sends a batch");
        for frame in frames::split(&buffer) {
            guest.receive(frame);
        }
    }
}

/// Returns a blocking socket, and its peer for the router.
fn socket_pair() -> (OwnedFd, OwnedFd) {
    let (local, remote) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).expect("a socket pair");
    for direction in [Timeout::Recv, Timeout::Send] {
        sockopt::set_socket_timeout(&local, direction, Some(TIMEOUT)).expect("a socket");
    }
    rustix::io::ioctl_fionbio(&remote, true).expect("a socket");
    (local, remote)
}
