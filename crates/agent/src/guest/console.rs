//! Writes output that no client receives to the console, where `farfork logs` shows it.
//!
//! A serial port is far slower than a pipe, so a thread of its own writes to it, and no program waits for that. The thread starts
//! with the first such output.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};

use parking_lot::{Condvar, Mutex};

use super::log;

/// Maximum bytes that wait for the console. A node keeps no more of a console, so it also reports a gap if this overflows.
const BACKLOG_MAX_BYTES: usize = 64 << 10;
/// Maximum bytes of one write, during which the console's other writers wait.
const WRITE_MAX_BYTES: usize = 1 << 10;

static BACKLOG: Mutex<Backlog> = Mutex::new(Backlog::new());
static HAS_GROWN: Condvar = Condvar::new();

/// The latest output that has not been written yet.
struct Backlog {
    bytes: VecDeque<u8>,
    /// Number of bytes before these that were dropped.
    dropped_bytes: usize,
    has_writer: bool,
}

/// Queues output for the console, without blocking.
pub(super) fn forward(bytes: &[u8]) {
    let mut backlog = BACKLOG.lock();
    backlog.push(bytes);
    HAS_GROWN.notify_one();

    if !backlog.has_writer {
        match start_writer() {
            Ok(()) => backlog.has_writer = true,
            Err(error) => log(&format!("cannot forward the output of background processes: {error}")),
        }
    }
}

pub(super) fn open() -> io::Result<File> {
    File::options().write(true).open("/dev/console")
}

fn start_writer() -> io::Result<()> {
    let console = open()?;
    std::thread::Builder::new().stack_size(64 << 10).spawn(move || write_backlog(console))?;
    Ok(())
}

fn write_backlog(mut console: File) {
    loop {
        let mut backlog = BACKLOG.lock();
        while backlog.bytes.is_empty() {
            HAS_GROWN.wait(&mut backlog);
        }
        let bytes = backlog.take();
        drop(backlog);

        for piece in bytes.chunks(WRITE_MAX_BYTES) {
            // Ignore a failed write to the console, since there is nowhere else to report it.
            let _ = console.write_all(piece);
        }
    }
}

impl Backlog {
    const fn new() -> Self {
        Self { bytes: VecDeque::new(), dropped_bytes: 0, has_writer: false }
    }

    fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);

        let excess = self.bytes.len().saturating_sub(BACKLOG_MAX_BYTES);
        self.bytes.drain(..excess);
        self.dropped_bytes += excess;
    }

    /// Removes the output, and returns it after a line that names any gap.
    fn take(&mut self) -> Vec<u8> {
        let mut taken = match std::mem::take(&mut self.dropped_bytes) {
            0 => Vec::new(),
            count => format!("\nfarfork-agent: {count} bytes of background output were dropped\n").into_bytes(),
        };
        taken.extend(std::mem::take(&mut self.bytes));
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_output_is_kept_and_a_gap_is_named_once() {
        let mut backlog = Backlog::new();
        let flood = "x".repeat(BACKLOG_MAX_BYTES - 3);
        for piece in ["first", flood.as_str(), "end"] {
            backlog.push(piece.as_bytes());
        }
        let expected = format!("\nfarfork-agent: 5 bytes of background output were dropped\n{flood}end");
        assert_eq!(backlog.take(), expected.into_bytes());

        backlog.push(b"more");
        assert_eq!(backlog.take(), b"more");
    }
}
