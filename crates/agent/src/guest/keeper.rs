//! The thread of a program that was spawned: it feeds the program, and passes what that prints to all who are shown it.
//!
//! As long as one of them takes what the program prints, the program goes on; who falls too far behind is cut off. If all are
//! behind, the program waits. If nobody is there, what it prints is dropped.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use rustix::process::{Pid, Signal, kill_process_group};
use vsock::VsockStream;

use super::programs::{Known, Order, Programs};
use super::reaper::Reaper;
use super::say;
use super::streams::{Program, resize, should_retry, wait_for};
use crate::protocol::{FromAgent, PIECE, encode};

/// From here on somebody counts as behind.
const BEHIND: usize = 256 << 10;
/// Who has this much to read, while others go on, is cut off.
const CUT_OFF: usize = 2 << 20;
/// For how long after a program's end to pass on what its descendants write, and how many bytes of it.
const LAST_WORDS: Duration = Duration::from_millis(200);
const LAST_BYTES: usize = 1 << 20;
/// How long somebody may take to read the end.
const LAST_READ: Duration = Duration::from_secs(60);

/// See the module.
pub(super) struct Keeper {
    program: Program,
    known: Arc<Known>,
    input: VecDeque<u8>,
    is_input_over: bool,
    viewers: Vec<Viewer>,
    deadline: Option<Instant>,
    is_overdue: bool,
}

/// Somebody who is shown the program.
struct Viewer {
    stream: VsockStream,
    /// Frames that were not taken yet.
    unsent: VecDeque<u8>,
    is_gone: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Bell,
    End,
    Input,
    Output(usize),
    Viewer(usize),
}

impl Keeper {
    pub(super) fn new(program: Program, known: Arc<Known>, deadline_ms: Option<u64>) -> Self {
        let deadline = deadline_ms.and_then(|within| Instant::now().checked_add(Duration::from_millis(within)));
        let (input, viewers) = (VecDeque::new(), Vec::new());
        Self { program, known, input, is_input_over: false, viewers, deadline, is_overdue: false }
    }

    /// Serves the program until it has ended and everybody knows.
    pub(super) fn live(mut self, programs: &Programs, reaper: &Reaper) {
        self.obey(self.known.orders());
        let (mut ended, mut last_bytes) = (None, 0);
        loop {
            let until = ended.map(|at: Instant| at + LAST_WORDS).or(self.deadline);
            let ready = self.wait(ended.is_some(), ended.is_some() || self.may_read(), until);
            let mut has_heard = false;
            for source in ready {
                match source {
                    Source::Bell => self.obey(self.orders()),
                    Source::End => (ended, self.deadline, has_heard) = (Some(Instant::now()), None, true),
                    Source::Input => self.feed(),
                    Source::Output(number) => {
                        let bytes = self.pass_on(number);
                        has_heard |= bytes > 0;
                        last_bytes += if ended.is_some() { bytes } else { 0 };
                    }
                    Source::Viewer(number) => self.viewers[number].go_on(),
                }
            }
            self.viewers.retain(|viewer| !viewer.is_gone);
            self.end_if_overdue();
            let Some(since) = ended else { continue };
            let is_over = self.program.outputs.iter().all(Option::is_none);
            if is_over || since.elapsed() >= LAST_WORDS && !has_heard || last_bytes > LAST_BYTES {
                break;
            }
        }
        let exit = reaper.wait(self.program.pid);
        let end = if self.is_overdue { FromAgent::Overdue } else { FromAgent::Exited(exit) };
        // They may have come just now.
        self.obey(programs.ended(&self.known, &end));
        self.say(&end);
        self.part();
    }

    fn obey(&mut self, orders: Vec<Order>) {
        for order in orders {
            match order {
                Order::Show(stream) => {
                    let mut viewer = Viewer { stream, unsent: VecDeque::new(), is_gone: false };
                    viewer.say(&FromAgent::Started { pid: self.program.pid });
                    self.viewers.push(viewer);
                }
                Order::Input(bytes) => {
                    if self.program.input.is_some() && !self.is_input_over {
                        self.input.extend(bytes);
                    }
                    self.count_unread();
                }
                Order::InputEnd if self.program.terminal.is_none() => {
                    self.is_input_over = true;
                    self.close_input_if_over();
                }
                // Ctrl-D, which ends the input of who reads lines.
                Order::InputEnd => self.input.push_back(4),
                Order::Resize { rows, columns } => {
                    if let Some(Err(error)) = self.program.terminal.as_ref().map(|terminal| resize(terminal, rows, columns)) {
                        say(&format!("resizing a terminal: {error}"));
                    }
                }
            }
        }
    }

    /// Whether to read what the program prints: if nobody is there, or somebody keeps up.
    fn may_read(&self) -> bool {
        self.viewers.is_empty() || self.viewers.iter().any(|viewer| viewer.unsent.len() < BEHIND)
    }

    fn wait(&self, has_ended: bool, may_read: bool, until: Option<Instant>) -> Vec<Source> {
        let mut sources = vec![Source::Bell];
        let mut fds = vec![PollFd::new(&self.known.bell, PollFlags::IN)];
        let mut listen = |source, fd| {
            sources.push(source);
            fds.push(fd);
        };
        if !has_ended {
            listen(Source::End, PollFd::new(&self.program.end, PollFlags::IN));
        }
        if let Some(input) = self.program.input.as_ref().filter(|_| !self.input.is_empty()) {
            listen(Source::Input, PollFd::new(input, PollFlags::OUT));
        }
        for (number, output) in self.program.outputs.iter().enumerate().filter(|_| may_read) {
            if let Some(output) = output {
                listen(Source::Output(number), PollFd::new(output, PollFlags::IN));
            }
        }
        for (number, viewer) in self.viewers.iter().enumerate() {
            listen(Source::Viewer(number), viewer.poll());
        }
        if wait_for(&mut fds, until) {
            sources.into_iter().zip(&fds).filter(|(_, fd)| !fd.revents().is_empty()).map(|(source, _)| source).collect()
        } else {
            Vec::new()
        }
    }

    fn end_if_overdue(&mut self) {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            (self.deadline, self.is_overdue) = (None, true);
            // ESRCH: it has just ended.
            kill_process_group(Pid::from_raw(self.program.pid).expect("it was started"), Signal::KILL).unwrap_or_default();
        }
    }

    /// What can be read from one output now.
    fn read(&mut self, number: usize) -> Option<Vec<u8>> {
        let mut buffer = vec![0; PIECE];
        match self.program.outputs[number].as_mut()?.read(&mut buffer) {
            Err(error) if should_retry(&error) => return None,
            // EIO: the last program has left the terminal.
            Ok(0) | Err(_) => {
                self.program.outputs[number] = None;
                return None;
            }
            Ok(count) => buffer.truncate(count),
        }
        Some(buffer)
    }

    /// Passes that on, and returns how many bytes it was.
    fn pass_on(&mut self, number: usize) -> usize {
        let Some(buffer) = self.read(number) else { return 0 };
        let count = buffer.len();
        self.say(&match number {
            _ if self.program.terminal.is_some() => FromAgent::Terminal(buffer),
            0 => FromAgent::Stdout(buffer),
            _ => FromAgent::Stderr(buffer),
        });
        count
    }

    fn say(&mut self, message: &FromAgent) {
        for viewer in &mut self.viewers {
            viewer.say(message);
            viewer.is_gone |= viewer.unsent.len() > CUT_OFF;
        }
        self.viewers.retain(|viewer| !viewer.is_gone);
    }

    fn feed(&mut self) {
        let Some(input) = &mut self.program.input else { return };
        match input.write(self.input.as_slices().0) {
            Ok(count) => drop(self.input.drain(..count)),
            Err(error) if should_retry(&error) => {}
            // A program that does not read its input any more is no failure.
            Err(_) => {
                self.input.clear();
                self.program.input = None;
            }
        }
        self.count_unread();
        self.close_input_if_over();
    }

    fn count_unread(&self) {
        self.known.unread.store(self.input.len(), Ordering::Relaxed);
    }

    fn close_input_if_over(&mut self) {
        if self.is_input_over && self.input.is_empty() {
            self.program.input = None;
        }
    }

    /// Waits until everybody has read the end. What the program has left running may go on printing: that is dropped, since a
    /// closed pipe would end it.
    fn part(mut self) {
        let until = Instant::now() + LAST_READ;
        self.program.input = None;
        loop {
            self.viewers.retain(|viewer| !viewer.is_gone && !viewer.unsent.is_empty() && Instant::now() < until);
            if self.viewers.is_empty() && self.program.outputs.iter().all(Option::is_none) {
                return;
            }
            for source in self.wait(true, true, (!self.viewers.is_empty()).then_some(until)) {
                match source {
                    Source::Output(number) => drop(self.read(number)),
                    Source::Viewer(number) => self.viewers[number].go_on(),
                    Source::Bell => drop(self.orders()),
                    Source::End | Source::Input => {}
                }
            }
        }
    }

    fn orders(&self) -> Vec<Order> {
        rustix::io::read(&self.known.bell, &mut [0; 8]).unwrap_or_default();
        self.known.orders()
    }
}

impl Viewer {
    fn poll(&self) -> PollFd<'_> {
        let wants = if self.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        PollFd::new(&self.stream, wants)
    }

    fn say(&mut self, message: &FromAgent) {
        match encode(message) {
            Ok(frame) => self.unsent.extend(frame),
            Err(error) => say(&format!("what a program printed: {error}")),
        }
        self.send();
    }

    /// Sends what it takes without waiting, and notices if it has left.
    fn go_on(&mut self) {
        self.send();
        match rustix::net::recv(&self.stream, &mut [0_u8; 64][..], RecvFlags::DONTWAIT) {
            // It has nothing to say.
            Ok((count, _)) => self.is_gone |= count == 0,
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(_) => self.is_gone = true,
        }
    }

    fn send(&mut self) {
        while !self.unsent.is_empty() && !self.is_gone {
            match rustix::net::send(&self.stream, self.unsent.as_slices().0, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(count) => drop(self.unsent.drain(..count)),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(_) => self.is_gone = true,
            }
        }
    }
}
