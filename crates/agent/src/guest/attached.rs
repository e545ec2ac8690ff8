//! A program that a session has started, and its streams: one thread serves all of them, and waits for none alone.
//!
//! ```text
//! host ── Stdin, StdinEnd ──▶ pending ──▶ input    program
//!      ◀──────────────────── unsent ◀──── outputs
//! ```
//!
//! As long as the host has not taken what is unsent, no more is read from the program, which waits by itself then.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::SendFlags;
use rustix::process::{Pid, Signal, kill_process_group};
use vsock::VsockStream;

use super::say;
use super::streams::{Program, discard, resize, should_retry};
use crate::protocol::{FrameError, FromAgent, PIECE, ToAgent, encode, receive};

/// For how long after a program's end to pass on what its descendants write, and how many bytes of it.
const LAST_WORDS: Duration = Duration::from_millis(200);
const DRAINED_MAX: usize = 1 << 20;
/// The most input that waits for a program to read it. Until it is less, no more is read from the host.
const PENDING_MAX: usize = 64 << 10;

/// A program and its streams.
pub(super) struct Attached {
    pub(super) pid: i32,
    /// Becomes readable when the program ends.
    end: OwnedFd,
    /// Until when others than the program are heard, once it has ended.
    heard_until: Option<Instant>,
    /// Its standard input, or its terminal.
    input: Option<File>,
    /// Input from the host that the program has not read yet.
    pending: VecDeque<u8>,
    /// Whether the host sends no more input.
    is_input_over: bool,
    /// Standard output and standard error; a terminal is both.
    outputs: [Option<File>; 2],
    /// How many bytes of each the program itself had written, and nobody read, when it ended.
    owed: [usize; 2],
    /// The rest of a frame with output that the host has not taken yet.
    unsent: Vec<u8>,
    terminal: Option<OwnedFd>,
}

/// What has become ready during a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Host,
    HostTakes,
    End,
    Input,
    Output(usize),
}

impl Attached {
    pub(super) fn new(program: Program) -> Self {
        let Program { pid, end, input, outputs, terminal } = program;
        let (pending, unsent) = (VecDeque::new(), Vec::new());
        Self { pid, end, heard_until: None, input, pending, is_input_over: false, outputs, owed: [0; 2], unsent, terminal }
    }

    /// Passes output to the host, and input to the program, until the program has ended. If the host is lost the program runs
    /// on; its output is then read and dropped, so that it does not block.
    pub(super) fn converse(&mut self, stream: &mut VsockStream) -> Result<(), FrameError> {
        let mut lost: Option<FrameError> = None;
        // What the program has written is passed on whole, but not all that a descendant may go on to write.
        let mut left_to_drain = DRAINED_MAX;
        loop {
            // Nothing is read while the host takes nothing.
            let has_listened = self.unsent.is_empty();
            let ready = self.wait(stream.as_fd(), lost.is_none());
            for source in &ready {
                let said = match source {
                    Source::End => {
                        self.note_end();
                        Ok(())
                    }
                    Source::Output(number) => self.pass_output(*number, stream, lost.is_none()).map(|others| {
                        left_to_drain = left_to_drain.saturating_sub(others);
                    }),
                    Source::Input => {
                        self.pass_input();
                        Ok(())
                    }
                    Source::HostTakes => self.send_unsent(stream),
                    Source::Host if lost.is_none() => receive(stream).map(|message| self.take(message)),
                    Source::Host => Ok(()),
                };
                if let Err(error) = said {
                    self.lose_host(stream);
                    lost.get_or_insert(error);
                }
            }
            let Some(until) = &mut self.heard_until else { continue };
            let has_heard = ready.iter().any(|source| matches!(source, Source::Output(_)));
            // The time of the others begins when what the program itself has written is through.
            if !has_listened || has_heard && self.owed != [0; 2] {
                *until = Instant::now() + LAST_WORDS;
            }
            let is_over = self.outputs.iter().all(Option::is_none) || !has_heard && Instant::now() >= *until;
            let is_enough = left_to_drain == 0 && self.owed == [0; 2];
            if self.unsent.is_empty() && (is_over || is_enough) {
                return lost.map_or(Ok(()), Err);
            }
        }
    }

    /// Keeps the outputs open for the processes that the program has left running.
    pub(super) fn leave_running(self) {
        let outputs: Vec<File> = self.outputs.into_iter().flatten().collect();
        if !outputs.is_empty()
            && let Err(error) = std::thread::Builder::new().stack_size(64 << 10).spawn(move || discard(outputs))
        {
            say(&format!("no thread for the output of background processes: {error}"));
        }
    }

    /// Waits for something to do, after the program's end no longer than others are heard.
    fn wait(&self, stream: std::os::fd::BorrowedFd<'_>, has_host: bool) -> Vec<Source> {
        let mut sources = Vec::with_capacity(5);
        let mut fds = Vec::with_capacity(5);
        if has_host && self.pending.len() < PENDING_MAX {
            sources.push(Source::Host);
            fds.push(PollFd::from_borrowed_fd(stream, PollFlags::IN));
        }
        if !self.unsent.is_empty() {
            sources.push(Source::HostTakes);
            fds.push(PollFd::from_borrowed_fd(stream, PollFlags::OUT));
        }
        if let Some(input) = self.input.as_ref().filter(|_| !self.pending.is_empty() && self.heard_until.is_none()) {
            sources.push(Source::Input);
            fds.push(PollFd::new(input, PollFlags::OUT));
        }
        if self.heard_until.is_none() {
            sources.push(Source::End);
            fds.push(PollFd::new(&self.end, PollFlags::IN));
        }
        for (number, output) in self.outputs.iter().enumerate() {
            if let Some(output) = output.as_ref().filter(|_| self.unsent.is_empty()) {
                sources.push(Source::Output(number));
                fds.push(PollFd::new(output, PollFlags::IN));
            }
        }
        // A host may take as long as it likes.
        let until = self.heard_until.filter(|_| self.unsent.is_empty());
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let left = left.map(|left| Timespec { tv_sec: 0, tv_nsec: left.subsec_nanos().into() });
        while let Err(error) = poll(&mut fds, left.as_ref()) {
            if error != Errno::INTR {
                say(&format!("waiting for a program: {error}"));
                break;
            }
        }
        sources.into_iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty()).map(|(source, _)| source).collect()
    }

    fn note_end(&mut self) {
        self.heard_until = Some(Instant::now() + LAST_WORDS);
        let unread = |output: &Option<File>| {
            let bytes = output.as_ref().and_then(|output| rustix::io::ioctl_fionread(output).ok());
            usize::try_from(bytes.unwrap_or(0)).unwrap_or(usize::MAX)
        };
        self.owed = [unread(&self.outputs[0]), unread(&self.outputs[1])];
    }

    /// Passes on what can be read from one output. Returns how many bytes of that others than the program have written, which
    /// shows after its end.
    fn pass_output(&mut self, number: usize, stream: &VsockStream, has_host: bool) -> Result<usize, FrameError> {
        // Another output may have filled the frame in this turn.
        let Some(output) = self.outputs[number].as_mut().filter(|_| self.unsent.is_empty()) else { return Ok(0) };
        let mut buffer = vec![0; PIECE];
        let count = match output.read(&mut buffer) {
            Err(error) if should_retry(&error) => return Ok(0),
            // EIO: the last program has left the terminal.
            Ok(0) | Err(_) => {
                (self.outputs[number], self.owed[number]) = (None, 0);
                return Ok(0);
            }
            Ok(count) => count,
        };
        let own = count.min(self.owed[number]);
        self.owed[number] -= own;
        let others = if self.heard_until.is_some() { count - own } else { 0 };
        if has_host {
            buffer.truncate(count);
            let said = if number == 0 { FromAgent::Stdout(buffer) } else { FromAgent::Stderr(buffer) };
            self.unsent = encode(&said)?;
            self.send_unsent(stream)?;
        }
        Ok(others)
    }

    /// Sends as much as the host takes without waiting for it.
    fn send_unsent(&mut self, stream: &VsockStream) -> Result<(), FrameError> {
        match rustix::net::send(stream, &self.unsent, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(count) => drop(self.unsent.drain(..count)),
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(error) => return Err(FrameError::Io(error.into())),
        }
        Ok(())
    }

    fn pass_input(&mut self) {
        let Some(input) = &mut self.input else { return self.pending.clear() };
        match input.write(self.pending.as_slices().0) {
            Ok(count) => drop(self.pending.drain(..count)),
            Err(error) if should_retry(&error) => {}
            // A program that does not read its input any more is no failure.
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

    fn take(&mut self, message: ToAgent) {
        match message {
            ToAgent::Stdin(bytes) if self.input.is_some() && !self.is_input_over => self.pending.extend(bytes),
            ToAgent::StdinEnd if self.terminal.is_none() => {
                self.is_input_over = true;
                if self.pending.is_empty() {
                    self.input = None;
                }
            }
            // Who goes on to write is told as by any closed pipe, or by a terminal that is hung up.
            ToAgent::DataEnd => {
                (self.outputs, self.owed) = ([None, None], [0; 2]);
                if self.terminal.take().is_some() {
                    self.close_input();
                }
            }
            ToAgent::Resize { rows, columns } => {
                if let Some(Err(error)) = self.terminal.as_ref().map(|terminal| resize(terminal, rows, columns)) {
                    say(&format!("resizing a terminal: {error}"));
                }
            }
            ToAgent::Signal(number) => {
                let (group, signal) = (Pid::from_raw(self.pid), Signal::from_named_raw(number));
                if let (Some(group), Some(signal)) = (group, signal) {
                    // ESRCH: it has just ended.
                    kill_process_group(group, signal).unwrap_or_default();
                }
            }
            _ => {}
        }
    }

    /// The host is gone: closes the program's input and the stream. A terminal is kept, since closing it would end its program.
    fn lose_host(&mut self, stream: &VsockStream) {
        self.unsent.clear();
        if self.terminal.is_none() {
            self.close_input();
        }
        // It may be gone already.
        stream.shutdown(Shutdown::Both).unwrap_or_default();
    }
}
