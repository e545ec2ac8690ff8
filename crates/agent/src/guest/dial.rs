//! Connects the host to a port on the guest's loopback interface.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use vsock::VsockStream;

use super::response::failed;
use crate::protocol::{FrameError, FromAgent, send};

/// Time that a tunnel may stay idle after the host has finished sending. Without this limit, a tunnel whose host has
/// disconnected would stay open and count against the machine's limit on streams.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Tunnels this connection to the port until the server closes it.
pub(super) fn dial(stream: &mut VsockStream, port: u16) -> Result<(), FrameError> {
    // Some programs listen only on IPv4 or only on IPv6.
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).or_else(|error| {
        let server = TcpStream::connect((Ipv6Addr::LOCALHOST, port));
        server.map_err(|_| error)
    });
    let server = match server {
        Ok(server) => server,
        Err(error) => return send(stream, &failed(&format!("port {port}"), &error)),
    };
    send(stream, &FromAgent::Done)?;
    server.set_nodelay(true).unwrap_or_default();
    let (mut from_server, mut to_host) = (server.try_clone()?, stream.try_clone()?);
    server.set_read_timeout(Some(IDLE_TIMEOUT))?;
    let is_host_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let responses = move || {
            // Either side may close at any time, so errors just end the copy.
            let is_timeout = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
            while io::copy(&mut from_server, &mut to_host).is_err_and(is_timeout) && !is_host_done.load(Ordering::Relaxed) {}
            // The host does not see a half-close, so shut down both directions.
            to_host.shutdown(Shutdown::Both).unwrap_or_default();
        };
        let responses = std::thread::Builder::new().stack_size(128 << 10).spawn_scoped(scope, responses);
        if responses.is_ok() {
            io::copy(stream, &mut &server).unwrap_or_default();
        }
        is_host_done.store(true, Ordering::Relaxed);
        server.shutdown(Shutdown::Write).unwrap_or_default();
    });
    Err(FrameError::HandedOver)
}
