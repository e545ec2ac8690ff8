//! Shuts the machine down for `poweroff`, `halt` and `reboot`, which signal PID 1 and leave the rest to it.

use std::io::{self, Read};
use std::sync::Arc;

use rustix::system::{RebootCommand, reboot};

use super::{Guest, gate, log};
use crate::sys;

/// The signal of BusyBox's `reboot`, and all of them with those of `halt` and `poweroff`.
const REBOOT_SIGNAL: libc::c_int = libc::SIGTERM;
const SIGNALS: [libc::c_int; 3] = [libc::SIGUSR1, libc::SIGUSR2, REBOOT_SIGNAL];

/// Starts the thread that waits for those signals.
pub(super) fn listen(guest: Arc<Guest>) -> io::Result<()> {
    let (mut requests, writer) = io::pipe()?;
    sys::notify_on_signals(&SIGNALS, writer.into())?;
    let wait = move || {
        let mut signal = [0];
        let received = requests.read_exact(&mut signal);
        if let Err(error) = received.and_then(|()| shut_down(&guest, libc::c_int::from(signal[0]) == REBOOT_SIGNAL)) {
            log(&format!("cannot shut down: {error}"));
        }
    };
    std::thread::Builder::new().spawn(wait).map(drop)
}

fn shut_down(guest: &Guest, is_reboot: bool) -> io::Result<()> {
    log(if is_reboot { "rebooting" } else { "powering off" });
    if let Err(error) = gate::shut_down(guest).and_then(|()| guest.volumes.freeze()) {
        log(&format!("cannot shut down cleanly: {error}"));
    }

    // The node tells the two apart by the kernel's last message.
    Ok(reboot(if is_reboot { RebootCommand::Restart } else { RebootCommand::Halt })?)
}
