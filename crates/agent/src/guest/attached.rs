//! Relays the streams of a program that is attached to a session. One thread polls all streams and never blocks on any of them.
//!
//! ```text
//! host ── Stdin, StdinEnd ──▶ pending ──▶ input    program
//!      ◀──────────────────── unsent ◀──── outputs
//! ```
//!
//! While there is unsent output, nothing more is read from the program, which applies backpressure to it.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{PipeReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::SendFlags;
use rustix::process::{Pid, Signal, kill_process_group};
use vsock::VsockStream;

use super::streams::{Program, forward_to_console, resize, should_retry};
use super::{console, log};
use crate::protocol::{FrameError, FromAgent, PIECE, ToAgent, encode, receive};

/// Time and byte limits for forwarding output of a program's descendants after the program has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const DRAINED_MAX: usize = 1 << 20;
/// Maximum bytes of input buffered for the program. At this limit, the agent stops reading from the host.
const PENDING_MAX: usize = 64 << 10;

/// A program and its streams.
pub(super) struct Attached {
    pub(super) pid: i32,
    /// A pidfd that becomes readable when the program exits.
    end: OwnedFd,
    /// Time at which to stop forwarding the output of the program's descendants. `None` until the program has exited.
    drain_until: Option<Instant>,
    /// The program's standard input or terminal.
    input: Option<File>,
    /// Input from the host that the program has not read yet.
    pending: VecDeque<u8>,
    /// Whether the host has closed the input.
    is_input_over: bool,
    /// Read ends of the program's stdout and stderr. If the program has a terminal, both streams arrive on the terminal.
    outputs: [Option<File>; 2],
    /// For stdout and stderr, the number of unread bytes that were written before the program exited. These bytes are forwarded
    /// regardless of the limits on descendants' output.
    owed: [usize; 2],
    /// The part of an output frame that has not been sent yet.
    unsent: Vec<u8>,
    terminal: Option<OwnedFd>,
}

/// An event that `poll` reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Host,
    HostWritable,
    Control,
    End,
    Input,
    Output(usize),
}

impl Attached {
    pub(super) fn new(program: Program) -> Self {
        let Program { pid, end, input, outputs, terminal } = program;
        let (pending, unsent) = (VecDeque::new(), Vec::new());
        Self { pid, end, drain_until: None, input, pending, is_input_over: false, outputs, owed: [0; 2], unsent, terminal }
    }

    /// Forwards output to the host and input to the program until the program exits. If the host disconnects, the program keeps
    /// running and its output goes to the console. `controls` has the messages from other sessions.
    pub(super) fn relay(&mut self, stream: &mut VsockStream, controls: Option<&PipeReader>) -> Result<(), FrameError> {
        let mut lost: Option<FrameError> = None;
        // Limit the bytes that descendants may still write after the program exits. The program's own output has no limit.
        let mut left_to_drain = DRAINED_MAX;
        loop {
            // The program's stdout and stderr are read only while no earlier output is waiting to be sent to the host.
            let was_reading = self.unsent.is_empty();
            let ready = self.wait(stream.as_fd(), controls, lost.is_none());
            for source in &ready {
                let result = match source {
                    Source::End => {
                        self.on_exit();
                        Ok(())
                    }
                    Source::Output(number) => self.forward_output(*number, stream, lost.is_none()).map(|others| {
                        left_to_drain = left_to_drain.saturating_sub(others);
                    }),
                    Source::Input => {
                        self.forward_input();
                        Ok(())
                    }
                    Source::HostWritable => self.send_unsent(stream),
                    Source::Host if lost.is_none() => receive(stream).map(|message| self.handle_message(message)),
                    Source::Host => Ok(()),
                    Source::Control => match controls {
                        Some(mut pipe) => receive(&mut pipe).map(|message| self.handle_message(message)),
                        None => Ok(()),
                    },
                };
                if let Err(error) = result {
                    self.lose_host(stream);
                    lost.get_or_insert(error);
                }
            }
            let Some(until) = &mut self.drain_until else { continue };
            let has_output = ready.iter().any(|source| matches!(source, Source::Output(_)));
            // The drain timeout starts only once the program's own output has been forwarded.
            if !was_reading || has_output && self.owed != [0; 2] {
                *until = Instant::now() + DRAIN_TIMEOUT;
            }
            let is_over = self.outputs.iter().all(Option::is_none) || !has_output && Instant::now() >= *until;
            let is_enough = left_to_drain == 0 && self.owed == [0; 2];
            if self.unsent.is_empty() && (is_over || is_enough) {
                return lost.map_or(Ok(()), Err);
            }
        }
    }

    /// Forwards the further output of processes that the program has left running to the console, on a background thread.
    pub(super) fn leave_running(self) {
        let outputs: Vec<File> = self.outputs.into_iter().flatten().collect();
        if !outputs.is_empty()
            && let Err(error) = std::thread::Builder::new().stack_size(64 << 10).spawn(move || forward_to_console(outputs))
        {
            log(&format!("cannot start a thread to forward the output of background processes: {error}"));
        }
    }

    /// Waits for events. After the program has exited, waits only until the drain deadline.
    fn wait(&self, stream: std::os::fd::BorrowedFd<'_>, controls: Option<&PipeReader>, has_host: bool) -> Vec<Source> {
        let mut sources = Vec::with_capacity(5);
        let mut fds = Vec::with_capacity(5);
        if has_host && self.pending.len() < PENDING_MAX {
            sources.push(Source::Host);
            fds.push(PollFd::from_borrowed_fd(stream, PollFlags::IN));
        }
        if let Some(pipe) = controls {
            sources.push(Source::Control);
            fds.push(PollFd::new(pipe, PollFlags::IN));
        }
        if !self.unsent.is_empty() {
            sources.push(Source::HostWritable);
            fds.push(PollFd::from_borrowed_fd(stream, PollFlags::OUT));
        }
        if let Some(input) = self.input.as_ref().filter(|_| !self.pending.is_empty() && self.drain_until.is_none()) {
            sources.push(Source::Input);
            fds.push(PollFd::new(input, PollFlags::OUT));
        }
        if self.drain_until.is_none() {
            sources.push(Source::End);
            fds.push(PollFd::new(&self.end, PollFlags::IN));
        }
        for (number, output) in self.outputs.iter().enumerate() {
            if let Some(output) = output.as_ref().filter(|_| self.unsent.is_empty()) {
                sources.push(Source::Output(number));
                fds.push(PollFd::new(output, PollFlags::IN));
            }
        }
        // There is no timeout while waiting for the host to accept data.
        let until = self.drain_until.filter(|_| self.unsent.is_empty());
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let left = left.map(|left| Timespec { tv_sec: 0, tv_nsec: left.subsec_nanos().into() });
        while let Err(error) = poll(&mut fds, left.as_ref()) {
            if error != Errno::INTR {
                log(&format!("polling a program's streams failed: {error}"));
                break;
            }
        }
        sources.into_iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty()).map(|(source, _)| source).collect()
    }

    fn on_exit(&mut self) {
        self.drain_until = Some(Instant::now() + DRAIN_TIMEOUT);
        let unread = |output: &Option<File>| {
            let bytes = output.as_ref().and_then(|output| rustix::io::ioctl_fionread(output).ok());
            usize::try_from(bytes.unwrap_or(0)).unwrap_or(usize::MAX)
        };
        self.owed = [unread(&self.outputs[0]), unread(&self.outputs[1])];
    }

    /// Forwards the available data from one output. Returns how many of those bytes descendants wrote after the program exited.
    fn forward_output(&mut self, number: usize, stream: &VsockStream, has_host: bool) -> Result<usize, FrameError> {
        // Skip the read if a frame is still waiting to be sent, for example one just read from the other output stream.
        let Some(output) = self.outputs[number].as_mut().filter(|_| self.unsent.is_empty()) else { return Ok(0) };
        let mut buffer = vec![0; PIECE];
        let count = match output.read(&mut buffer) {
            Err(error) if should_retry(&error) => return Ok(0),
            // EIO means that the last process has closed the terminal.
            Ok(0) | Err(_) => {
                (self.outputs[number], self.owed[number]) = (None, 0);
                return Ok(0);
            }
            Ok(count) => count,
        };
        let own = count.min(self.owed[number]);
        self.owed[number] -= own;
        let others = if self.drain_until.is_some() { count - own } else { 0 };
        if has_host {
            buffer.truncate(count);
            let message = if number == 0 { FromAgent::Stdout(buffer) } else { FromAgent::Stderr(buffer) };
            self.unsent = encode(&message)?;
            self.send_unsent(stream)?;
        } else {
            console::forward(&buffer[..count]);
        }
        Ok(others)
    }

    /// Sends as much as possible without blocking.
    fn send_unsent(&mut self, stream: &VsockStream) -> Result<(), FrameError> {
        match rustix::net::send(stream, &self.unsent, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(count) => drop(self.unsent.drain(..count)),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(FrameError::Io(error.into())),
        }
        Ok(())
    }

    fn forward_input(&mut self) {
        let Some(input) = &mut self.input else { return self.pending.clear() };
        match input.write(self.pending.as_slices().0) {
            Ok(count) => drop(self.pending.drain(..count)),
            Err(error) if should_retry(&error) => {}
            // It is not an error for a program to close its input.
            Err(_) => self.close_input(),
        }
        if self.pending.is_empty() && self.is_input_over {
            self.input = None;
        }
    }

    fn close_input(&mut self) {
        self.pending.clear();
        self.input = None;
    }

    fn handle_message(&mut self, message: ToAgent) {
        match message {
            ToAgent::Stdin(bytes) if self.input.is_some() && !self.is_input_over => self.pending.extend(bytes),
            ToAgent::StdinEnd if self.terminal.is_none() => {
                self.is_input_over = true;
                if self.pending.is_empty() {
                    self.input = None;
                }
            }
            // Close stdout and stderr. A process that still writes to them gets SIGPIPE, or SIGHUP if they are a terminal.
            ToAgent::DataEnd => {
                (self.outputs, self.owed) = ([None, None], [0; 2]);
                if self.terminal.take().is_some() {
                    self.close_input();
                }
            }
            ToAgent::Resize { rows, columns } => {
                if let Some(Err(error)) = self.terminal.as_ref().map(|terminal| resize(terminal, rows, columns)) {
                    log(&format!("cannot resize the terminal: {error}"));
                }
            }
            ToAgent::Signal(number) => {
                let (group, signal) = (Pid::from_raw(self.pid), Signal::from_named_raw(number));
                if let (Some(group), Some(signal)) = (group, signal) {
                    // ESRCH means that the program has just exited.
                    kill_process_group(group, signal).unwrap_or_default();
                }
            }
            _ => {}
        }
    }

    /// Closes the program's input and the stream after the host has disconnected. Keeps a terminal open to avoid a SIGHUP.
    fn lose_host(&mut self, stream: &VsockStream) {
        self.unsent.clear();
        if self.terminal.is_none() {
            self.close_input();
        }
        // The stream may already be closed.
        stream.shutdown(Shutdown::Both).unwrap_or_default();
    }
}
