//! Connections from the host to TCP ports of a guest. Published ports, `farfork forward`, Docker's ports and E2B's gateway all use
//! them.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, oneshot};

use super::old_agents::{self, DIALS_MAX};
use super::{Guest, GuestError};
use crate::protocol::{Failed, PIECE, ToAgent};
use crate::tunnel::{Channel, Destination, Reach, Tunnel};

/// Linux errno for "connection refused".
const ECONNREFUSED: i32 = 111;
/// Length of a listener's queue. It is Linux's default for `net.core.somaxconn`.
const BACKLOG: u32 = 4096;
/// Delay after `accept` has failed, which it does for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(50);
/// Minimum lifetime of a tunnel, so that a series of short connections shares one.
const TUNNEL_LIFETIME_MIN: Duration = Duration::from_secs(5);

/// Accepted connections may use half of the process's file descriptors. Further ones wait, so that its other work continues.
static DESCRIPTORS: LazyLock<Semaphore> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    Semaphore::new(limit.map_or(Semaphore::MAX_PERMITS, |limit| (limit / 2).min(Semaphore::MAX_PERMITS)))
});

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

type Connecting<E> = Pin<Box<dyn Future<Output = Result<Box<dyn Stream>, E>> + Send>>;

/// The ports of one machine. Connections share a [`Tunnel`], which exists only while it is needed.
pub struct Ports<E> {
    connect: Box<dyn Fn() -> Connecting<E> + Send + Sync>,
    reach: Reach,
    tunnel: Mutex<Weak<Tunnel>>,
    dials: Arc<Semaphore>,
}

enum Connection {
    Tunneled(Channel),
    /// A stream of its own, to an agent that has no tunnels.
    Dialed(Box<dyn Stream>, OwnedSemaphorePermit),
}

/// Listens at an address, with room for a burst of connections. Must be called within a Tokio runtime.
///
/// # Errors
/// If the address is in use or not permitted.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl<E: From<GuestError> + Send + 'static> Ports<E> {
    /// `connect` opens a stream to the machine's agent.
    pub fn new<F, S>(reach: Reach, connect: impl Fn() -> F + Send + Sync + 'static) -> Arc<Self>
    where
        F: Future<Output = Result<S, E>> + Send + 'static,
        S: Stream + 'static,
    {
        let boxed = move || -> Connecting<E> {
            let connecting = connect();
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Stream>) })
        };
        Arc::new(Self { connect: Box::new(boxed), reach, tunnel: Mutex::default(), dials: Arc::new(Semaphore::new(DIALS_MAX)) })
    }

    /// Relays each connection of a listener to a port. Never returns; connections that are open outlive this future. `report` gets
    /// the reason whenever a client is reset because the port cannot be reached.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, port: u16, report: fn(E)) {
        loop {
            let Ok((client, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_DELAY).await;
                continue;
            };

            let descriptor = DESCRIPTORS.acquire().await;
            let this = Arc::clone(&self);
            tokio::spawn(async move {
                let _descriptor = descriptor;
                if let Err(error) = this.relay(client, port).await {
                    report(error);
                }
            });
        }
    }

    /// Connects to a port. A read fails if the connection was reset.
    ///
    /// # Errors
    /// [`GuestError::Failed`] if nothing listens on the port; other errors if the agent cannot be reached.
    pub async fn connect(&self, port: u16) -> Result<impl Stream + use<E>, E> {
        Ok(match self.open(port).await? {
            Connection::Tunneled(channel) => {
                PortStream::pumped(move |pipe, is_complete, dropped| pump(channel, pipe, is_complete, dropped))
            }
            Connection::Dialed(mut stream, permit) => PortStream::pumped(move |mut pipe, is_complete, _| async move {
                let _permit = permit;
                // Such an agent does not tell a reset from an orderly end.
                is_complete.store(true, Ordering::Release);
                let _ = tokio::io::copy_bidirectional(&mut pipe, &mut stream).await;
            }),
        })
    }

    async fn relay(&self, mut client: TcpStream, port: u16) -> Result<(), E> {
        let connection = self.open(port).await.inspect_err(|_| _ = client.set_zero_linger())?;

        // Either side may reset the connection at any time, which only the other needs to know.
        let _ = match connection {
            Connection::Tunneled(channel) => channel.relay(client).await,
            Connection::Dialed(mut stream, _permit) => {
                let _ = client.set_nodelay(true);
                tokio::io::copy_bidirectional(&mut client, &mut stream).await.map(drop)
            }
        };
        Ok(())
    }

    async fn open(&self, port: u16) -> Result<Connection, E> {
        // A tunnel may have ended just now, in a pause or a move. The second attempt gets a new one.
        for _ in 0..2 {
            let permit = Arc::clone(&self.dials).acquire_owned().await.expect("the semaphore is never closed");
            let mut current = self.tunnel.lock().await;

            let tunnel = match current.upgrade().filter(|tunnel| !tunnel.is_closed()) {
                Some(tunnel) => tunnel,
                None => {
                    let mut agent = Guest::pipelined((self.connect)().await?).await?;
                    if !agent.capabilities().await?.tunnel {
                        drop(current);
                        return Ok(Connection::Dialed(old_agents::dial(agent, port).await?, permit));
                    }
                    start_tunnel(agent).await?
                }
            };
            *current = Arc::downgrade(&tunnel);
            drop((current, permit));

            match tunnel.open(Destination { port, reach: self.reach }).await {
                Some(channel) => return Ok(Connection::Tunneled(channel)),
                None if tunnel.is_closed() => {}
                None => {
                    let refusal = Failed { message: format!("port {port}: Connection refused"), errno: ECONNREFUSED };
                    return Err(GuestError::Failed(refusal).into());
                }
            }
        }
        Err(GuestError::Gone.into())
    }
}

async fn start_tunnel(agent: Guest<Box<dyn Stream>>) -> Result<Arc<Tunnel>, GuestError> {
    let tunnel = Tunnel::start(agent.hand_over(&ToAgent::Tunnel).await?);

    let kept = Arc::clone(&tunnel);
    tokio::spawn(async move {
        tokio::time::sleep(TUNNEL_LIFETIME_MIN).await;
        drop(kept);
    });
    Ok(tunnel)
}

/// A connection to a port, as a stream. A task moves the bytes between its pipe and the guest.
struct PortStream {
    pipe: DuplexStream,
    /// Whether the server has ended its data in order. Otherwise the end of the pipe is a reset.
    is_complete: Arc<AtomicBool>,
    /// Tells the task that the stream was dropped.
    _alive: oneshot::Sender<()>,
}

impl PortStream {
    fn pumped<F>(pump: impl FnOnce(DuplexStream, Arc<AtomicBool>, oneshot::Receiver<()>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (pipe, far) = tokio::io::duplex(PIECE);
        let (alive, dropped) = oneshot::channel();
        let is_complete = Arc::new(AtomicBool::new(false));

        tokio::spawn(pump(far, Arc::clone(&is_complete), dropped));
        Self { pipe, is_complete, _alive: alive }
    }
}

async fn pump(channel: Channel, pipe: DuplexStream, is_complete: Arc<AtomicBool>, dropped: oneshot::Receiver<()>) {
    let (mut reader, mut writer) = tokio::io::split(pipe);

    let mut delivering = pin!(async {
        while let Some(bytes) = channel.receive().await? {
            writer.write_all(&bytes).await?;
        }
        is_complete.store(true, Ordering::Release);
        writer.shutdown().await
    });
    let mut sending = pin!(async {
        let mut buffer = Vec::with_capacity(PIECE);
        while reader.read_buf(&mut buffer).await? > 0 {
            channel.send(&buffer).await?;
            buffer.clear();
        }
        channel.end();
        io::Result::Ok(())
    });

    tokio::select! {
        delivered = &mut delivering => if delivered.is_ok() {
            tokio::select! {
                _ = sending => {}
                () = channel.closed() => {}
            }
        },
        // Even a server that has stopped reading may have responded.
        _ = &mut sending => tokio::select! {
            _ = delivering => {}
            _ = dropped => {}
        },
    }
}

impl AsyncRead for PortStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(&mut self.pipe).poll_read(context, buffer))?;

        let is_end = room > 0 && buffer.remaining() == room;
        let is_reset = is_end && !self.is_complete.load(Ordering::Acquire);
        Poll::Ready(if is_reset { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for PortStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.pipe).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(context)
    }
}
