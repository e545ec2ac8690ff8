//! Carries all TCP connections to a guest's ports over one connection to its agent, so that they cannot use up the machine's
//! streams. The host and the agent run the same code.
//!
//! ```text
//! host                  agent
//! Open         ──▶                     the agent connects to the port
//!              ◀──      Opened         or Close, if that fails
//! Data, Credit ◀─▶      Data, Credit
//! End          ◀─▶      End            half-close: this side sends no more
//! Close        ◀─▶      Close          this side has forgotten the connection; without an earlier End, that is a reset
//! ```
//!
//! A side sends only as many bytes as the other has granted. So frames are always read at once, and a connection whose reader has
//! stopped holds up no other. The end of the tunnel closes all its connections.

mod channel;
#[cfg(all(test, feature = "client"))]
mod tests;

use std::collections::HashMap;
use std::io;
use std::mem::DropGuard;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

pub use channel::Channel;
use channel::Flow;

use crate::protocol::{FRAME_MAX, body_len, decode, encode};

/// Maximum number of frames that wait to be written. `End`, `Close` and `Opened` do not count, since each is sent only once.
const QUEUED_MAX: usize = 8;

/// A message in a tunnel. The host numbers the connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frame {
    /// The connection.
    pub id: u64,
    /// The event on that connection.
    pub event: Event,
}

/// The content of a [`Frame`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// Asks the agent to connect to a port.
    Open(Destination),
    /// The agent has connected.
    Opened,
    /// Bytes of the connection.
    Data(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The receiver of this frame may send this many more bytes.
    Credit(u32),
    /// The sender has no more data.
    End,
    /// The sender neither reads nor writes any more.
    Close,
}

/// A server in the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// Its TCP port.
    pub port: u16,
    /// The addresses at which it may listen.
    pub reach: Reach,
}

/// The servers that a connection may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// Those at any address of the guest.
    All,
    /// Only those that another host could reach. They do not see the client at 127.0.0.1, which many servers trust.
    External,
}

/// One end of a tunnel. The host's end shuts down when it has been dropped, and all its channels too.
pub struct Tunnel {
    outgoing: mpsc::UnboundedSender<Queued>,
    slots: Arc<Semaphore>,
    table: Arc<Mutex<Table>>,
}

/// A frame that waits to be written.
struct Queued {
    frame: Frame,
    _slot: Option<OwnedSemaphorePermit>,
}

/// The connections of a tunnel.
#[derive(Default)]
struct Table {
    flows: HashMap<u64, watch::Sender<Flow>>,
    last_id: u64,
    is_closed: bool,
}

impl Tunnel {
    /// Starts the host's end of a tunnel. Must be called within a Tokio runtime.
    pub fn start(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Arc<Self> {
        let (tunnel, queue) = Self::new();
        let table = Arc::clone(&tunnel.table);
        let refuse = |_, _| Err(violation("a guest cannot open connections"));

        tokio::spawn(async move { run(stream, &table, queue, refuse).await });
        tunnel
    }

    /// Runs the guest's end of a tunnel until the stream ends. Calls `on_open` for each new connection.
    ///
    /// # Errors
    /// Always returns the error that has ended the stream.
    pub async fn serve(stream: impl AsyncRead + AsyncWrite, mut on_open: impl FnMut(Channel, Destination)) -> io::Result<()> {
        let (tunnel, queue) = Self::new();
        let accept = |id, destination| {
            on_open(tunnel.add(id), destination);
            Ok(())
        };

        run(stream, &tunnel.table, queue, accept).await
    }

    /// Connects to a server in the guest. Returns `None` if it refuses, or if the tunnel [is closed](Self::is_closed).
    pub async fn open(self: &Arc<Self>, destination: Destination) -> Option<Channel> {
        let slot = self.slot().await;
        let id = {
            let mut table = self.table.lock();
            table.last_id += 1;
            table.last_id
        };

        let channel = self.add(id);
        self.queue(id, Event::Open(destination), Some(slot));
        channel.wait_until_open().await.then_some(channel)
    }

    /// Returns whether the stream has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.table.lock().is_closed
    }

    fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<Queued>) {
        let (outgoing, queue) = mpsc::unbounded_channel();
        let slots = Arc::new(Semaphore::new(QUEUED_MAX));
        (Arc::new(Self { outgoing, slots, table: Arc::default() }), queue)
    }

    fn add(self: &Arc<Self>, id: u64) -> Channel {
        let mut table = self.table.lock();
        let flow = watch::Sender::new(Flow::new(table.is_closed));
        table.flows.insert(id, flow.clone());
        Channel { tunnel: Arc::clone(self), id, flow }
    }

    /// Waits for room in the queue of outgoing frames.
    async fn slot(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.slots).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn queue(&self, id: u64, event: Event, slot: Option<OwnedSemaphorePermit>) {
        // If the stream has ended, all channels are closed and report that themselves.
        let _ = self.outgoing.send(Queued { frame: Frame { id, event }, _slot: slot });
    }
}

/// Reads and writes frames until the other side ends the stream or the future is dropped, and then closes all connections.
async fn run(
    stream: impl AsyncRead + AsyncWrite,
    table: &Mutex<Table>,
    queue: mpsc::UnboundedReceiver<Queued>,
    on_open: impl FnMut(u64, Destination) -> io::Result<()>,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(stream);
    let _closing = DropGuard::new(table, |table| {
        let mut table = table.lock();
        table.is_closed = true;
        for flow in table.flows.values() {
            flow.send_modify(Flow::close);
        }
    });

    // Only the reader ends the tunnel: after the last write, or a failed one, the other side's last data may still arrive.
    let writing = async {
        let _ = write_frames(writer, queue).await;
        std::future::pending().await
    };
    tokio::select! {
        outcome = read_frames(reader, table, on_open) => outcome,
        outcome = writing => outcome,
    }
}

async fn read_frames(
    reader: impl AsyncRead + Unpin,
    table: &Mutex<Table>,
    mut on_open: impl FnMut(u64, Destination) -> io::Result<()>,
) -> io::Result<()> {
    let mut reader = BufReader::with_capacity(FRAME_MAX, reader);
    let mut body = Vec::new();

    loop {
        let mut header = [0; 4];
        reader.read_exact(&mut header).await?;
        body.resize(body_len(header).map_err(io::Error::other)?, 0);
        reader.read_exact(&mut body).await?;

        let Frame { id, event } = decode(&body).map_err(io::Error::other)?;
        if let Event::Open(destination) = event {
            on_open(id, destination)?;
            continue;
        }

        // The frame may have crossed this side's `Close`.
        let Some(flow) = table.lock().flows.get(&id).cloned() else { continue };
        let mut applied = Ok(());
        flow.send_modify(|flow| applied = flow.apply(event));
        applied?;
    }
}

async fn write_frames(writer: impl AsyncWrite + Unpin, mut queue: mpsc::UnboundedReceiver<Queued>) -> io::Result<()> {
    let mut writer = BufWriter::new(writer);

    while let Some(queued) = queue.recv().await {
        writer.write_all(&encode(&queued.frame).map_err(io::Error::other)?).await?;
        if queue.is_empty() {
            writer.flush().await?;
        }
    }
    writer.shutdown().await
}

fn violation(rule: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, rule)
}
