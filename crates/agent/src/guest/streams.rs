//! Helpers for the non-blocking pipes and terminals of programs.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::termios::Winsize;

use super::{console, log};
use crate::protocol::PIECE;

/// A started program and the agent's non-blocking ends of its streams.
pub(super) struct Program {
    pub(super) pid: i32,
    /// A pidfd that becomes readable when the program exits.
    pub(super) end: OwnedFd,
    /// The program's standard input or terminal.
    pub(super) input: Option<File>,
    /// Read ends of the program's stdout and stderr. If the program has a terminal, both streams arrive on the terminal.
    pub(super) outputs: [Option<File>; 2],
    pub(super) terminal: Option<OwnedFd>,
}

pub(super) fn resize(terminal: impl AsFd, rows: u16, columns: u16) -> io::Result<()> {
    let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    Ok(rustix::termios::tcsetwinsize(terminal, size)?)
}

/// Polls `fds` until one is ready or `until` passes. Returns `false` if `poll` failed, in which case `revents` must be ignored.
pub(super) fn wait_for(fds: &mut [PollFd<'_>], until: Option<Instant>) -> bool {
    loop {
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let left = left.map(|left| Timespec {
            tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: i64::from(left.subsec_nanos()),
        });
        match poll(fds, left.as_ref()) {
            Ok(_) => return true,
            Err(Errno::INTR) => {}
            Err(error) => {
                log(&format!("polling a program's streams failed: {error}"));
                std::thread::sleep(Duration::from_millis(100));
                return false;
            }
        }
    }
}

/// Forwards `outputs` to the console until all writers have closed them. Closing the read ends instead would kill
/// background processes with SIGPIPE.
pub(super) fn forward_to_console(mut outputs: Vec<File>) {
    let mut buffer = vec![0; PIECE];
    while !outputs.is_empty() {
        wait_for(&mut outputs.iter().map(|output| PollFd::new(output, PollFlags::IN)).collect::<Vec<_>>(), None);
        outputs.retain_mut(|output| match output.read(&mut buffer) {
            Ok(0) => false,
            Ok(count) => {
                console::forward(&buffer[..count]);
                true
            }
            Err(error) => should_retry(&error),
        });
    }
}

/// Returns whether an I/O call should be retried once the file descriptor is ready.
pub(super) fn should_retry(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
