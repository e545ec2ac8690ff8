//! Shuts the machine down for `poweroff` and `halt`, which signal PID 1 and leave the rest to it.

use std::io::{self, Read};
use std::sync::Arc;

use rustix::system::{RebootCommand, reboot};

use super::{Guest, gate, log};
use crate::sys;

/// The signals of BusyBox's `halt` and `poweroff`.
const SIGNALS: [libc::c_int; 2] = [libc::SIGUSR1, libc::SIGUSR2];

/// Starts the thread that waits for those signals.
pub(super) fn listen(guest: Arc<Guest>) -> io::Result<()> {
    let (mut requests, writer) = io::pipe()?;
    sys::notify_on_signals(&SIGNALS, writer.into())?;
    let wait = move || {
        if let Err(error) = requests.read_exact(&mut [0]).and_then(|()| shut_down(&guest)) {
            log(&format!("cannot power off: {error}"));
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop)
}

fn shut_down(guest: &Guest) -> io::Result<()> {
    log("powering off");
    if let Err(error) = gate::shut_down(guest).and_then(|()| guest.volumes.freeze()) {
        log(&format!("cannot shut down cleanly: {error}"));
    }
    // A reset ends the machine on nodes of every version.
    Ok(reboot(RebootCommand::Restart)?)
}
