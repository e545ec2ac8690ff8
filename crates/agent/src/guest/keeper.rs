//! The thread that supervises a spawned program: it writes the program's input and forwards its output to all attached viewers.
//!
//! The program runs as long as one viewer keeps up; a viewer that falls too far behind is disconnected. If all viewers are
//! behind, the program blocks. With or without viewers, its latest output is kept for those that attach later.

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

use super::history::History;
use super::programs::{Order, ProgramHandle, Programs};
use super::reaper::Reaper;
use super::streams::{Program, resize, should_retry, wait_for};
use super::{console, log};
use crate::protocol::{FromAgent, PIECE, encode};

/// Number of unsent bytes at which an attached client (viewer) counts as slow. Output is not read while all viewers are slow.
const BACKLOG_SLOW_BYTES: usize = 256 << 10;
/// Number of unsent bytes at which an attached client (viewer) is disconnected.
const BACKLOG_MAX_BYTES: usize = 2 << 20;
/// Time and byte limits for forwarding output of a program's descendants after the program has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
const DRAINED_MAX: usize = 1 << 20;
/// Maximum time for viewers to read the remaining output and the exit status.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// Receives the output and the exit of the workload.
pub(super) type Log = Box<dyn Fn(&FromAgent) + Send>;

/// Supervises one spawned program.
pub(super) struct Keeper {
    program: Program,
    handle: Arc<ProgramHandle>,
    input: VecDeque<u8>,
    is_input_over: bool,
    viewers: Vec<Viewer>,
    deadline: Option<Instant>,
    is_overdue: bool,
    log: Option<Log>,
    /// Empty if `log` has the output.
    history: History,
}

/// A connection that is attached to the program's output.
struct Viewer {
    stream: VsockStream,
    /// Frames that have not been sent yet.
    unsent: VecDeque<u8>,
    is_gone: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Wakeup,
    End,
    Input,
    Output(usize),
    Viewer(usize),
}

impl Keeper {
    pub(super) fn new(program: Program, handle: Arc<ProgramHandle>, deadline_ms: Option<u64>, log: Option<Log>) -> Self {
        let deadline = deadline_ms.and_then(|timeout_ms| Instant::now().checked_add(Duration::from_millis(timeout_ms)));
        let (input, viewers) = (VecDeque::new(), Vec::new());
        Self {
            program,
            handle,
            input,
            is_input_over: false,
            viewers,
            deadline,
            is_overdue: false,
            log,
            history: History::default(),
        }
    }

    /// Relays the program's input and output until it has exited and all attached clients have been sent its exit status.
    pub(super) fn run(mut self, programs: &Programs, reaper: &Reaper) {
        self.apply(self.handle.orders());
        let (mut ended, mut last_bytes) = (None, 0);
        loop {
            let until = ended.map(|at: Instant| at + DRAIN_TIMEOUT).or(self.deadline);
            let ready = self.wait(ended.is_some(), ended.is_some() || self.may_read(), until);
            let mut has_output = false;
            for source in ready {
                match source {
                    Source::Wakeup => self.apply(self.orders()),
                    Source::End => {
                        (ended, self.deadline, has_output) = (Some(Instant::now()), None, true);
                        if self.log.is_some() {
                            super::freezer::signal_all(Signal::KILL).unwrap_or_default();
                        }
                    }
                    Source::Input => self.write_input(),
                    Source::Output(number) => {
                        let bytes = self.forward_output(number);
                        has_output |= bytes > 0;
                        last_bytes += if ended.is_some() { bytes } else { 0 };
                    }
                    Source::Viewer(number) => self.viewers[number].on_ready(),
                }
            }
            self.viewers.retain(|viewer| !viewer.is_gone);
            self.kill_if_overdue();
            let Some(since) = ended else { continue };
            let is_over = self.program.outputs.iter().all(Option::is_none);
            if is_over || since.elapsed() >= DRAIN_TIMEOUT && !has_output || last_bytes > DRAINED_MAX {
                break;
            }
        }
        let exit = reaper.wait(self.program.pid);
        let end = if self.is_overdue { FromAgent::Overdue } else { FromAgent::Exited(exit) };

        // The client of an unnamed program that is still attached has all of its output.
        if !self.handle.has_tag() && !self.viewers.is_empty() {
            self.history.shrink_to(0);
        }

        // Record the exit and apply the commands that are still queued, so that a client that has just attached gets the
        // status.
        self.apply(programs.ended(&self.handle, &end, self.history.clone()));
        self.history = History::default();
        self.broadcast(&end);
        self.finish();
    }

    fn apply(&mut self, orders: Vec<Order>) {
        for order in orders {
            match order {
                Order::Show { stream, replays } => {
                    let mut viewer = Viewer { stream, unsent: VecDeque::new(), is_gone: false };
                    viewer.enqueue(&FromAgent::Started { pid: self.program.pid });
                    if replays {
                        for message in self.history.replay() {
                            viewer.enqueue(&message);
                        }
                    }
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
                // Ctrl-D, which signals end of input on a terminal in canonical mode.
                Order::InputEnd => self.input.push_back(4),
                Order::Resize { rows, columns } => {
                    if let Some(Err(error)) = self.program.terminal.as_ref().map(|terminal| resize(terminal, rows, columns)) {
                        log(&format!("cannot resize the terminal: {error}"));
                    }
                }
            }
        }
    }

    /// Returns whether to read the program's output: there are no viewers, or at least one is keeping up.
    fn may_read(&self) -> bool {
        self.viewers.is_empty() || self.viewers.iter().any(|viewer| viewer.unsent.len() < BACKLOG_SLOW_BYTES)
    }

    fn wait(&self, has_ended: bool, may_read: bool, until: Option<Instant>) -> Vec<Source> {
        let mut sources = vec![Source::Wakeup];
        let mut fds = vec![PollFd::new(&self.handle.wakeup, PollFlags::IN)];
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

    fn kill_if_overdue(&mut self) {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            (self.deadline, self.is_overdue) = (None, true);
            // ESRCH means that the program has just exited.
            kill_process_group(Pid::from_raw(self.program.pid).expect("a PID is positive"), Signal::KILL).unwrap_or_default();
        }
    }

    /// Reads the available data from one output without blocking.
    fn read(&mut self, number: usize) -> Option<Vec<u8>> {
        let mut buffer = vec![0; PIECE];
        match self.program.outputs[number].as_mut()?.read(&mut buffer) {
            Err(error) if should_retry(&error) => return None,
            // EIO means that the last process has closed the terminal.
            Ok(0) | Err(_) => {
                self.program.outputs[number] = None;
                return None;
            }
            Ok(count) => buffer.truncate(count),
        }
        Some(buffer)
    }

    /// Forwards the available data from one output, and returns the number of bytes.
    fn forward_output(&mut self, number: usize) -> usize {
        let Some(buffer) = self.read(number) else { return 0 };
        let count = buffer.len();
        let message = match number {
            _ if self.program.terminal.is_some() => FromAgent::Terminal(buffer),
            0 => FromAgent::Stdout(buffer),
            _ => FromAgent::Stderr(buffer),
        };

        self.broadcast(&message);
        if self.log.is_none() {
            self.history.push(&message);
        }
        count
    }

    fn broadcast(&mut self, message: &FromAgent) {
        if let Some(log) = &self.log {
            log(message);
        }
        for viewer in &mut self.viewers {
            viewer.enqueue(message);
            viewer.is_gone |= viewer.unsent.len() > BACKLOG_MAX_BYTES;
        }
        self.viewers.retain(|viewer| !viewer.is_gone);
    }

    fn write_input(&mut self) {
        let Some(input) = &mut self.program.input else { return };
        match input.write(self.input.as_slices().0) {
            Ok(count) => drop(self.input.drain(..count)),
            Err(error) if should_retry(&error) => {}
            // It is not an error for a program to close its input.
            Err(_) => {
                self.input.clear();
                self.program.input = None;
            }
        }
        self.count_unread();
        self.close_input_if_over();
    }

    fn count_unread(&self) {
        self.handle.unread.store(self.input.len(), Ordering::Relaxed);
    }

    fn close_input_if_over(&mut self) {
        if self.is_input_over && self.input.is_empty() {
            self.program.input = None;
        }
    }

    /// Waits until all viewers have received the exit status. The output of leftover processes, which a closed pipe would kill,
    /// goes to the console.
    fn finish(mut self) {
        let until = Instant::now() + FLUSH_TIMEOUT;
        self.program.input = None;
        loop {
            self.viewers.retain(|viewer| !viewer.is_gone && !viewer.unsent.is_empty() && Instant::now() < until);
            if self.viewers.is_empty() && self.program.outputs.iter().all(Option::is_none) {
                return;
            }
            for source in self.wait(true, true, (!self.viewers.is_empty()).then_some(until)) {
                match source {
                    Source::Output(number) => {
                        if let Some(bytes) = self.read(number) {
                            console::forward(&bytes);
                        }
                    }
                    Source::Viewer(number) => self.viewers[number].on_ready(),
                    Source::Wakeup => drop(self.orders()),
                    Source::End | Source::Input => {}
                }
            }
        }
    }

    fn orders(&self) -> Vec<Order> {
        rustix::io::read(&self.handle.wakeup, &mut [0; 8]).unwrap_or_default();
        self.handle.orders()
    }
}

impl Viewer {
    fn poll(&self) -> PollFd<'_> {
        let wants = if self.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        PollFd::new(&self.stream, wants)
    }

    fn enqueue(&mut self, message: &FromAgent) {
        match encode(message) {
            Ok(frame) => self.unsent.extend(frame),
            Err(error) => log(&format!("cannot encode a program's output: {error}")),
        }
        self.send();
    }

    /// Sends as much as possible without blocking, and detects a closed connection.
    fn on_ready(&mut self) {
        self.send();
        match rustix::net::recv(&self.stream, &mut [0_u8; 64][..], RecvFlags::DONTWAIT) {
            // Viewers send no data, so this only checks for EOF.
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
