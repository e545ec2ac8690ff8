//! Connects the host to a port of the guest's loopback.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use vsock::VsockStream;

use super::response::failed;
use crate::protocol::{FrameError, FromAgent, send};

/// How long a port may be silent once the host has no more to say. The host may be gone, and a machine has few streams.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Has this connection be one with the port, until whoever listens there is done.
pub(super) fn dial(stream: &mut VsockStream, port: u16) -> Result<(), FrameError> {
    // Some programs listen on one of them alone.
    let there = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).or_else(|error| {
        let there = TcpStream::connect((Ipv6Addr::LOCALHOST, port));
        there.map_err(|_| error)
    });
    let there = match there {
        Ok(there) => there,
        Err(error) => return send(stream, &failed(&format!("port {port}"), &error)),
    };
    send(stream, &FromAgent::Done)?;
    there.set_nodelay(true).unwrap_or_default();
    let (mut from_there, mut to_host) = (there.try_clone()?, stream.try_clone()?);
    there.set_read_timeout(Some(SILENCE_MAX))?;
    let is_host_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let answers = move || {
            // Either side may leave whenever it likes.
            let is_silent = |error: io::Error| error.kind() == io::ErrorKind::WouldBlock;
            while io::copy(&mut from_there, &mut to_host).is_err_and(is_silent) && !is_host_done.load(Ordering::Relaxed) {}
            // The host learns of no end but that of both directions.
            to_host.shutdown(Shutdown::Both).unwrap_or_default();
        };
        let answers = std::thread::Builder::new().stack_size(128 << 10).spawn_scoped(scope, answers);
        if answers.is_ok() {
            io::copy(stream, &mut &there).unwrap_or_default();
        }
        is_host_done.store(true, Ordering::Relaxed);
        there.shutdown(Shutdown::Write).unwrap_or_default();
    });
    Err(FrameError::HandedOver)
}
