//! One TCP connection in a tunnel, and its relay to a local socket.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::net::{Shutdown, sockopt};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::{Event, Tunnel, violation};
use crate::protocol::PIECE;

/// Bounds of the number of bytes that a connection may have in flight in one direction. Each begins with the minimum.
const WINDOW_MIN: usize = 8 << 10;
const WINDOW_MAX: usize = 1 << 20;
/// Number of bytes that the windows of a tunnel's connections share, so that many connections fit into a small guest.
const WINDOWS_BYTES: usize = 4 << 20;

/// One end of a connection in a tunnel. Dropping it closes the connection.
pub struct Channel {
    pub(super) tunnel: Arc<Tunnel>,
    pub(super) id: u64,
    pub(super) flow: watch::Sender<Flow>,
}

/// The state of a connection.
pub(super) struct Flow {
    is_open: bool,
    /// Bytes that have arrived and are not delivered yet.
    received: Vec<u8>,
    /// Number of bytes that the other side may still send.
    granted: usize,
    /// Number of bytes that this side may still send.
    credit: usize,
    /// Whether the other side has sent all its data.
    has_ended: bool,
    /// Whether the other side has closed the connection, or the tunnel has ended.
    is_closed: bool,
}

impl Flow {
    pub(super) fn new(is_closed: bool) -> Self {
        Self { is_open: false, received: Vec::new(), granted: WINDOW_MIN, credit: WINDOW_MIN, has_ended: false, is_closed }
    }

    /// Applies an event from the other side, which is not trusted.
    pub(super) fn apply(&mut self, event: Event) -> io::Result<()> {
        match event {
            Event::Open(_) => return Err(violation("the connection is open already")),
            Event::Opened => self.is_open = true,
            Event::Data(bytes) => {
                self.granted = self.granted.checked_sub(bytes.len()).ok_or_else(|| violation("more data than was granted"))?;
                self.received.extend(bytes);
            }
            Event::Credit(bytes) => self.credit = self.credit.saturating_add(bytes as usize),
            Event::End => self.has_ended = true,
            Event::Close => self.close(),
        }
        Ok(())
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }
}

impl Channel {
    /// Tells the host that the server has accepted the connection.
    pub fn confirm(&self) {
        self.tunnel.queue(self.id, Event::Opened, None);
    }

    /// Returns the next bytes, or `None` after the other side's last.
    ///
    /// # Errors
    /// `ConnectionReset`, after all bytes that have arrived, if the connection was closed without an orderly end.
    pub async fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        self.wait_for(|flow| !flow.received.is_empty() || flow.has_ended || flow.is_closed).await;
        self.grant().await;

        let mut outcome = Ok(None);
        self.flow.send_if_modified(|flow| {
            if !flow.received.is_empty() {
                outcome = Ok(Some(std::mem::take(&mut flow.received)));
            } else if !flow.has_ended {
                outcome = Err(ErrorKind::ConnectionReset.into());
            }
            false
        });
        outcome
    }

    /// Sends bytes, as fast as the other side delivers them.
    ///
    /// # Errors
    /// `BrokenPipe` if the connection is closed.
    pub async fn send(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let room = self.room().await.ok_or(ErrorKind::BrokenPipe)?;
            let (piece, rest) = bytes.split_at(room.min(bytes.len()));
            let slot = self.tunnel.slot().await;

            self.flow.send_modify(|flow| flow.credit -= piece.len());
            self.tunnel.queue(self.id, Event::Data(piece.to_vec()), Some(slot));
            bytes = rest;
        }
        Ok(())
    }

    /// Tells the other side that this one sends no more.
    pub fn end(&self) {
        self.tunnel.queue(self.id, Event::End, None);
    }

    /// Waits until the other side has closed the connection, or the tunnel has ended.
    pub async fn closed(&self) {
        self.wait_for(|flow| flow.is_closed).await;
    }

    /// Joins the connection to a socket until both directions have ended. A half-close passes as a half-close, and a reset as a
    /// reset.
    ///
    /// # Errors
    /// If either side resets the connection.
    pub async fn relay(self, socket: TcpStream) -> io::Result<()> {
        socket.set_nodelay(true)?;
        // Until the socket has all data, closing it must not look like an orderly end.
        socket.set_zero_linger()?;

        let was_reset = AtomicBool::new(false);
        let mut delivering = pin!(self.deliver_to(&socket));
        let mut sending = pin!(self.send_from(&socket, &was_reset));

        tokio::select! {
            // What has arrived is delivered before a failure to send closes the socket.
            biased;
            delivered = &mut delivering => {
                was_reset.store(delivered.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionReset), Ordering::Relaxed);

                // A socket that has failed may still have data, such as an early response. That is passed on, unless the other
                // side only writes, and so would wait forever.
                let is_stuck = |flow: &Flow| delivered.is_err() && flow.credit == 0 && flow.granted == 0;
                tokio::select! {
                    sent = sending => sent?,
                    () = self.wait_for(|flow| flow.is_closed || is_stuck(flow)) => {}
                }
                delivered
            }
            sent = &mut sending => {
                sent?;
                tokio::select! {
                    delivered = delivering => delivered,
                    _ = socket.ready(Interest::ERROR) => Err(ErrorKind::ConnectionReset.into()),
                }
            }
        }
    }

    /// Returns whether the server has accepted the connection.
    pub(super) async fn wait_until_open(&self) -> bool {
        self.wait_for(|flow| flow.is_open || flow.is_closed).await;
        self.flow.borrow().is_open
    }

    async fn deliver_to(&self, socket: &TcpStream) -> io::Result<()> {
        while let Some(bytes) = self.receive().await? {
            let mut rest = bytes.as_slice();
            while !rest.is_empty() {
                socket.writable().await?;
                match socket.try_write(rest) {
                    Ok(count) => rest = &rest[count..],
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
        }

        sockopt::set_socket_linger(socket, None)?;
        Ok(rustix::net::shutdown(socket, Shutdown::Write)?)
    }

    /// `was_reset` says that a write has reported a reset. The kernel reports it only once, and a read then finds an orderly end.
    async fn send_from(&self, socket: &TcpStream, was_reset: &AtomicBool) -> io::Result<()> {
        loop {
            // An idle connection has no buffer. On a closed one, a single byte tells data from the end.
            socket.readable().await?;
            let mut buffer = Vec::with_capacity(self.room().await.unwrap_or(1));

            match socket.try_read_buf(&mut buffer) {
                Ok(0) if was_reset.load(Ordering::Relaxed) => return Err(ErrorKind::ConnectionReset.into()),
                Ok(0) => {
                    self.end();
                    return Ok(());
                }
                Ok(_) => {
                    buffer.shrink_to_fit();
                    self.send(&buffer).await?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for credit, and returns the size of the next piece. Returns `None` if the connection is closed.
    async fn room(&self) -> Option<usize> {
        self.wait_for(|flow| flow.credit > 0 || flow.is_closed).await;
        let flow = self.flow.borrow();
        (!flow.is_closed).then_some(flow.credit.min(PIECE))
    }

    /// Fills the other side's window, once it has used half of it.
    async fn grant(&self) {
        let connections = self.tunnel.table.lock().flows.len();
        let window = (WINDOWS_BYTES / connections.max(1)).clamp(WINDOW_MIN, WINDOW_MAX);
        let bytes = {
            let flow = self.flow.borrow();
            if flow.granted > window / 2 || flow.has_ended || flow.is_closed {
                return;
            }
            window - flow.granted
        };

        let slot = self.tunnel.slot().await;
        self.flow.send_modify(|flow| flow.granted += bytes);
        self.tunnel.queue(self.id, Event::Credit(u32::try_from(bytes).expect("at most one window")), Some(slot));
    }

    async fn wait_for(&self, is_ready: impl FnMut(&Flow) -> bool) {
        self.flow.subscribe().wait_for(is_ready).await.map(drop).expect("this channel has a sender");
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.tunnel.table.lock().flows.remove(&self.id);
        self.tunnel.queue(self.id, Event::Close, None);
    }
}
