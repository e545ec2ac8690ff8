//! A TCP proxy for plain HTTP, which stands between nodes and a bucket or a registry. It counts the bytes of responses, limits
//! their rate, and can drop connections or corrupt response bodies.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};

/// Time after which a listener's thread checks whether it should stop.
const ACCEPT_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// A limited link that was idle may send for this long at full speed. This also makes up for sleeps that last too long.
const BURST: Duration = Duration::from_millis(2);
const BUFFER_LEN: usize = 64 << 10;

/// What the proxy does with traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behavior {
    /// Forwards everything.
    #[default]
    Pass,
    /// Closes each connection as soon as it carries data.
    Down,
    /// Discards all data, and leaves the connections open.
    Silent,
    /// Inverts one byte in each piece of a response body. Headers and requests stay intact.
    Corrupt,
}

/// A proxy to one server. Clones share their settings and counters.
#[derive(Clone, Debug)]
pub struct Proxy(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    upstream: SocketAddr,
    behavior: Mutex<Behavior>,
    /// The rate of responses in bits per second, and the time at which the link is free again.
    link: Mutex<Option<(u64, Instant)>>,
    response_bytes: AtomicU64,
    faults: AtomicU64,
}

/// A listener of a [`Proxy`]. Dropping it closes the listener; open connections continue.
#[derive(Debug, derive_more::Deref)]
pub struct Listening {
    #[deref]
    proxy: Proxy,
    /// The address on which it listens.
    pub address: SocketAddr,
    _alive: Arc<()>,
}

impl Proxy {
    /// Creates a proxy that has no listener yet.
    #[must_use]
    pub fn new(upstream: SocketAddr) -> Self {
        let (behavior, link) = Default::default();
        Self(Arc::new(Shared { upstream, behavior, link, response_bytes: AtomicU64::new(0), faults: AtomicU64::new(0) }))
    }

    /// Forwards the connections of a listener, which may belong to any network namespace. The server is reached from the namespace
    /// of the calling thread.
    ///
    /// # Errors
    /// If the listener cannot be made non-blocking.
    pub fn serve(&self, listener: TcpListener) -> io::Result<Listening> {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let alive = Arc::new(());
        let (proxy, watched) = (self.clone(), Arc::downgrade(&alive));
        thread::spawn(move || {
            while watched.strong_count() > 0 {
                rustix::event::poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&ACCEPT_TIMEOUT)).unwrap_or_default();
                if let Ok((client, _)) = listener.accept() {
                    let proxy = proxy.clone();
                    // After an error the connection is closed, which is all that the client needs to know.
                    thread::spawn(move || proxy.forward(&client).unwrap_or_default());
                }
            }
        });
        Ok(Listening { proxy: self.clone(), address, _alive: alive })
    }

    /// Sets the behavior, also for open connections.
    pub fn set(&self, behavior: Behavior) {
        *self.0.behavior.lock() = behavior;
    }

    /// Limits the responses of all connections together to this many bits per second, which must not be zero.
    pub fn set_rate(&self, bits_per_second: Option<u64>) {
        *self.0.link.lock() = bits_per_second.map(|rate| (rate, Instant::now()));
    }

    /// Returns the size in bytes of all responses so far, including their headers.
    #[must_use]
    pub fn response_bytes(&self) -> u64 {
        self.0.response_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that were dropped and of bytes that were corrupted.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.0.faults.load(Ordering::Relaxed)
    }

    fn forward(&self, client: &TcpStream) -> io::Result<()> {
        let server = TcpStream::connect(self.0.upstream)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let direction = |from: &TcpStream, to: &TcpStream, is_response| {
            self.copy(from, to, is_response).unwrap_or_default();
            for stream in [from, to] {
                stream.shutdown(Shutdown::Both).unwrap_or_default();
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| direction(client, &server, false));
            direction(&server, client, true);
        });
        Ok(())
    }

    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream, is_response: bool) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_LEN];
        loop {
            let len = from.read(&mut buffer)?;
            if len == 0 {
                return Ok(());
            }
            let (piece, behavior) = (&mut buffer[..len], *self.0.behavior.lock());
            if behavior == Behavior::Down {
                self.0.faults.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            if behavior == Behavior::Silent {
                // After a gap, the rest of the connection would be garbage.
                return io::copy(&mut from, &mut io::sink()).map(drop);
            }
            if is_response {
                if behavior == Behavior::Corrupt && corrupt(piece) {
                    self.0.faults.fetch_add(1, Ordering::Relaxed);
                }
                self.wait_for_link(len);
                self.0.response_bytes.fetch_add(len as u64, Ordering::Relaxed);
            }
            to.write_all(piece)?;
        }
    }

    fn wait_for_link(&self, len: usize) {
        let now = Instant::now();
        let sent = self.0.link.lock().as_mut().map(|(rate, free)| {
            *free = (*free).max(now - BURST) + Duration::from_nanos(len as u64 * 8_000_000_000 / *rate);
            *free
        });
        thread::sleep(sent.map_or(Duration::ZERO, |sent| sent.saturating_duration_since(now)));
    }
}

/// Inverts the middle byte of the body in a piece of a response. Returns whether the piece has part of a body.
fn corrupt(piece: &mut [u8]) -> bool {
    let head_len = if piece.starts_with(b"HTTP/1.") {
        piece.windows(4).position(|window| window == b"\r\n\r\n").map_or(piece.len(), |at| at + 4)
    } else {
        0
    };
    let body = &mut piece[head_len..];
    let middle = body.len() / 2;
    body.get_mut(middle).map(|byte| *byte = !*byte).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc";

    #[test]
    fn responses_are_passed_corrupted_or_dropped() {
        let (server, listener) = (TcpListener::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let (proxy, address) = (Proxy::new(server.local_addr().unwrap()), listener.local_addr().unwrap());
        let _listening = proxy.serve(listener).unwrap();
        thread::spawn(move || {
            let mut stream = server.accept().unwrap().0;
            while stream.read_exact(&mut [0]).is_ok() {
                stream.write_all(RESPONSE).unwrap();
            }
        });
        let mut client = TcpStream::connect(address).unwrap();
        let mut request = |behavior| {
            proxy.set(behavior);
            client.write_all(b"?").unwrap();
            let mut response = vec![0; RESPONSE.len()];
            client.read_exact(&mut response).map(|()| response).ok()
        };
        assert_eq!((request(Behavior::Pass).as_deref(), proxy.faults()), (Some(RESPONSE), 0));
        let corrupted = [&RESPONSE[..RESPONSE.len() - 2], &[!b'b', b'c']].concat();
        assert_eq!((request(Behavior::Corrupt), proxy.faults()), (Some(corrupted), 1));
        assert_eq!((request(Behavior::Down), proxy.faults()), (None, 2));
        assert_eq!(proxy.response_bytes(), 2 * RESPONSE.len() as u64);
    }
}
