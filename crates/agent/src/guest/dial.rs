//! Connects the host to a TCP port of the guest.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use vsock::VsockStream;

use super::Guest;
use super::etc::HOSTNAME_ADDRESS;
use super::response::failed;
use crate::protocol::{FrameError, FromAgent, send};

/// Time that a tunnel may stay idle after the host has finished sending. Without this limit, a tunnel whose host has
/// disconnected would stay open and count against the machine's limit on streams.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Tunnels this connection to the port until the server closes it.
pub(super) fn dial(guest: &Guest, stream: &mut VsockStream, port: u16) -> Result<(), FrameError> {
    let server = match connect(guest, port) {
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

/// Connects to a server at any address of the guest. Some listen only on IPv6, on the interface, or at the hostname's address.
/// The error is that of 127.0.0.1.
fn connect(guest: &Guest, port: u16) -> io::Result<TcpStream> {
    let error = match TcpStream::connect((Ipv4Addr::LOCALHOST, port)) {
        Ok(server) => return Ok(server),
        Err(error) => error,
    };

    let mut others = vec![IpAddr::from(Ipv6Addr::LOCALHOST), HOSTNAME_ADDRESS.into()];
    others.extend(guest.address.lock().as_ref().map(|own| IpAddr::from(own.address)));
    others.into_iter().find_map(|address| TcpStream::connect((address, port)).ok()).ok_or(error)
}
