//! The warm main process: a program that finishes its startup before the machine is sealed, and serves requests in its
//! children. docs/guide/templates.md describes the protocol; `deploy/guest/runtime` implements it.
//!
//! Its standard input is a socket. A message is a length (u32, little-endian) followed by that many bytes, JSON by convention.
//! Its standard output and error are pipes, which are forwarded to the client of a streaming request, or else to the console.

use std::fs::{self, File};
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use vsock::VsockStream;

use super::freezer::Freezer;
use super::log;
use super::oom::OomLog;
use super::reaper::{Reaper, pid_of};
use super::streams::wait_for;
use crate::protocol::{Exit, FromAgent, Identity, MAIN_IS_PASSIVE, MAIN_MESSAGE_MAX, PIECE, ToAgent, receive, send};

/// Time that the main process gets to run its fork hooks in a child of a template.
const FORKED_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to wait for the main process's fork hooks in a branch of a running machine. It can be short, because later requests
/// wait for the hooks anyway.
const BRANCHED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for the exit status after the socket has closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which a queued request checks whether the running one has finished.
const QUEUE_INTERVAL: Duration = Duration::from_millis(10);
/// File in which the agent writes the new machine ID if the main process is busy when the machine is forked. The agent then
/// sends [`FORK_SIGNAL`], which tells the main process to read the file.
const FORK_FILE: &str = "/dev/.farfork-forked";
/// Signal that announces a fork. Processes without a handler ignore SIGURG, so it is safe to send.
const FORK_SIGNAL: Signal = Signal::URG;

/// The warm main process.
pub(super) struct MainProcess {
    group: Pid,
    /// Becomes readable when the process exits.
    pidfd: OwnedFd,
    reaper: Arc<Reaper>,
    oom: Arc<OomLog>,
    /// Connection to the main process. The lock is held for a whole request, so requests run one at a time.
    channel: Mutex<Channel>,
    output: Arc<Output>,
    /// A `forked` message that has to be sent before any further request.
    pending_fork: Mutex<Option<String>>,
    /// Whether the process has said that it does nothing until its first request, and has not had one yet.
    is_passive: AtomicBool,
    /// Whether the client of the running request is gone, so that the next client may interrupt it.
    is_orphaned: AtomicBool,
    /// Text that describes how the main process exited. Set when the exit is first noticed.
    exit: OnceLock<String>,
}

struct Channel {
    socket: UnixStream,
    /// Whether the response to a `forked` message is still to be read.
    is_fork_unanswered: bool,
    /// The reason that reseeding failed in a branch, kept until a client has been warned.
    fork_failure: Option<String>,
}

/// The pipes of standard output and standard error.
struct Output {
    pipes: [PipeReader; 2],
    console: File,
    /// Lock that a thread holds while it reads the pipes. A streaming request holds the lock until the request ends.
    reading: Mutex<()>,
}

/// The client of a streaming request; `None` once it is gone, or if the request does not stream.
type Client<'a> = Option<&'a mut VsockStream>;

impl MainProcess {
    /// Starts the main process and waits for its first message, which signals that it is ready.
    pub(super) fn start(reaper: &Arc<Reaper>, oom: &Arc<OomLog>, mut command: Command, console: File) -> io::Result<Self> {
        let (socket, its_socket) = UnixStream::pair()?;
        let ((stdout, its_stdout), (stderr, its_stderr)) = (io::pipe()?, io::pipe()?);
        command.stdin(Stdio::from(OwnedFd::from(its_socket))).stdout(its_stdout).stderr(its_stderr);
        // A shell may remain the parent of the actual program, so signals go to the whole process group.
        let (child, pidfd) = reaper.spawn(command.process_group(0))?;
        // Drop `command` to close the agent's copies of the process's stream ends. Otherwise there would be no EOF when it
        // exits.
        drop(command);
        let output = Arc::new(Output { pipes: [stdout, stderr], console, reading: Mutex::default() });
        for pipe in &output.pipes {
            rustix::io::ioctl_fionbio(pipe, true)?;
            // Make the pipe writable by all users, because non-root subprocesses reopen it through /dev/stdout.
            rustix::fs::fchmod(pipe, rustix::fs::Mode::from_raw_mode(0o622))?;
        }
        let to_console = Arc::clone(&output);
        std::thread::Builder::new().stack_size(64 << 10).spawn(move || to_console.copy_to_console())?;
        let main = Self {
            group: Pid::from_raw(pid_of(&child)).ok_or(Errno::SRCH)?,
            pidfd,
            reaper: Arc::clone(reaper),
            oom: Arc::clone(oom),
            channel: Mutex::new(Channel { socket, is_fork_unanswered: false, fork_failure: None }),
            output,
            pending_fork: Mutex::default(),
            is_passive: AtomicBool::new(false),
            is_orphaned: AtomicBool::new(false),
            exit: OnceLock::new(),
        };
        let ready = main.channel.lock().receive();
        match ready {
            Ok(message) => Ok(Self { is_passive: AtomicBool::new(says_passive(&message)), ..main }),
            Err(error) => {
                let error = main.explain(error);
                // Copy the process's remaining output to the console now, because the node reads the console after this error.
                main.output.flush(&mut None);
                Err(io::Error::other(format!("{error} before it was ready")))
            }
        }
    }

    /// Returns the process group of the main process.
    pub(super) fn group(&self) -> Pid {
        self.group
    }

    /// Sends a request to the main process and returns its response. While waiting, forwards the process's output to `client`,
    /// if given, and the client's signals to the process.
    pub(super) fn request(&self, request: &[u8], mut client: Client<'_>) -> io::Result<Vec<u8>> {
        let mut channel = self.wait_for_turn(&mut client)?;
        // This precedes the delivery, so that a fork is either pending by then or notifies the process itself.
        let was_passive = self.is_passive.swap(false, Ordering::SeqCst);
        self.is_orphaned.store(false, Ordering::Relaxed);
        let reading = client.is_some().then(|| self.output.reading.lock());
        if reading.is_some() {
            // Send output from before this request to the console, so that the client does not receive it.
            self.output.flush(&mut None);
        }
        let response = self.deliver_fork(&mut channel, &mut client, reading.is_some()).and_then(|()| {
            // This would have failed the fork.
            if was_passive && let Some(why) = &channel.fork_failure {
                return Err(io::Error::other(format!("the code has not run: {why}")));
            }
            if let Some(stream) = &mut client
                && let Some(why) = channel.fork_failure.take()
            {
                let warning = format!("farfork: warning: this branch may share random state with its parent: {why}\n");
                send(stream, &FromAgent::Stderr(warning.into_bytes())).map_err(io::Error::other)?;
            }
            channel.send(request)?;
            self.response(&mut channel, &mut client, reading.is_some())
        });
        drop(reading);
        // If the machine was branched during the request, tell the main process to reseed now. A failure is only logged,
        // because the next request will run into it and report it.
        if let Err(error) = self.deliver_fork(&mut channel, &mut None, false) {
            log(&format!("cannot reseed the main process: {error}"));
        }
        response.map_err(|error| self.explain(error))
    }

    /// Tells the main process to reseed its random generators. Returns the reason if that was deferred or skipped.
    pub(super) fn notify_fork(&self, identity: &Identity, freezer: Option<&Freezer>) -> io::Result<Option<String>> {
        let was_stopped = freezer.is_some();
        let seed: String = identity.seed.iter().map(|byte| format!("{byte:02x}")).collect();
        let message = format!(r#"{{"op":"forked","seed":"{seed}","machine":"{}"}}"#, identity.id.as_uuid());
        *self.pending_fork.lock() = Some(message.clone());
        if self.is_passive.load(Ordering::SeqCst) {
            return Ok(Some(MAIN_IS_PASSIVE.to_owned()));
        }

        let Some(mut channel) = self.channel.try_lock().filter(|channel| !channel.is_fork_unanswered) else {
            let new = format!("{FORK_FILE}.new");
            fs::write(&new, identity.id.as_uuid().to_string())?;
            fs::rename(new, FORK_FILE)?;
            self.signal(FORK_SIGNAL);
            return Ok(Some("the main process is busy and was signalled".to_owned()));
        };
        self.pending_fork.lock().take();
        freezer.map_or(Ok(()), |freezer| freezer.set_main(false))?;
        let outcome = channel.send(message.as_bytes()).and_then(|()| {
            let timeout = if was_stopped { FORKED_TIMEOUT } else { BRANCHED_TIMEOUT };
            let mut fds = [PollFd::new(&channel.socket, PollFlags::IN)];
            if !wait_for(&mut fds, Some(Instant::now() + timeout)) || fds[0].revents().is_empty() {
                channel.is_fork_unanswered = true;
                return Err(io::Error::other(format!("the main process did not respond within {} s", timeout.as_secs())));
            }
            channel.fork_failure = fork_failure(&channel.receive()?);
            channel.fork_failure.clone().map_or(Ok(None), |why| Err(io::Error::other(why)))
        });
        freezer.map_or(Ok(()), |freezer| freezer.set_main(true))?;
        match outcome {
            Err(error) if is_closed(&error) && !was_stopped => Ok(Some("the main process has exited".to_owned())),
            outcome => outcome.map_err(|error| self.explain(error)),
        }
    }

    /// Waits until no other request is running. A client that sends a signal or disconnects while waiting cancels its request.
    fn wait_for_turn(&self, client: &mut Client<'_>) -> io::Result<MutexGuard<'_, Channel>> {
        let Some(stream) = client else { return Ok(self.channel.lock()) };
        loop {
            if let Some(channel) = self.channel.try_lock() {
                return Ok(channel);
            }
            let mut fds = [PollFd::new(&**stream, PollFlags::IN)];
            if wait_for(&mut fds, Some(Instant::now() + QUEUE_INTERVAL)) && !fds[0].revents().is_empty() {
                if let Ok(Some(signal)) = receive_signal(stream)
                    && self.is_orphaned.load(Ordering::Relaxed)
                {
                    self.signal(signal);
                    return Err(io::Error::other(
                        "the code has not run: an earlier evaluation was still running and has been interrupted",
                    ));
                }
                return Err(io::Error::other("the code has not run: another client's evaluation is still running"));
            }
        }
    }

    /// Sends any `forked` message that is pending after a branch, and reads its response.
    fn deliver_fork(&self, channel: &mut Channel, client: &mut Client<'_>, is_reading: bool) -> io::Result<()> {
        loop {
            if !std::mem::take(&mut channel.is_fork_unanswered) {
                let Some(message) = self.pending_fork.lock().take() else { return Ok(()) };
                channel.send(message.as_bytes())?;
            }
            channel.fork_failure = fork_failure(&self.response(channel, client, is_reading)?);
        }
    }

    /// Waits for the main process's next response. If `is_reading`, meanwhile forwards the process's output to the client, and
    /// the client's signals to the process.
    fn response(&self, channel: &mut Channel, client: &mut Client<'_>, is_reading: bool) -> io::Result<Vec<u8>> {
        if !is_reading {
            return channel.receive();
        }
        let mut is_open = [true; 2];
        loop {
            let mut fds = vec![PollFd::new(&channel.socket, PollFlags::IN)];
            fds.extend(client.as_ref().map(|stream| PollFd::new(&**stream, PollFlags::IN)));
            let pipes = self.output.pipes.iter().zip(is_open).filter(|(_, is_open)| *is_open);
            fds.extend(pipes.map(|(pipe, _)| PollFd::new(pipe, PollFlags::IN)));
            wait_for(&mut fds, None);
            let (has_response, has_message) = (!fds[0].revents().is_empty(), client.is_some() && !fds[1].revents().is_empty());
            // Output written before the response is already in the pipes.
            is_open = self.output.flush(client);
            if has_response {
                return channel.receive();
            }
            match client.as_mut().filter(|_| has_message).map(|stream| receive_signal(stream)) {
                Some(Ok(Some(signal))) => self.signal(signal),
                Some(Err(_)) => *client = None,
                Some(Ok(None)) | None => {}
            }
            self.is_orphaned.store(client.is_none(), Ordering::Relaxed);
        }
    }

    fn signal(&self, signal: Signal) {
        // Do not signal after the process has exited, since its group ID may have been reused. Ignore ESRCH: the next read
        // notices the exit.
        if self.exit.get().is_none() {
            kill_process_group(self.group, signal).unwrap_or_default();
        }
    }

    /// Replaces a closed-socket error with a description of the process's exit.
    fn explain(&self, error: io::Error) -> io::Error {
        if !is_closed(&error) {
            return error;
        }
        let how = self.exit.get_or_init(|| {
            let mut fds = [PollFd::new(&self.pidfd, PollFlags::IN)];
            if !wait_for(&mut fds, Some(Instant::now() + EXIT_TIMEOUT)) || fds[0].revents().is_empty() {
                return String::new();
            }
            match (self.reaper.wait(self.group.as_raw_pid()), self.oom.kills()) {
                // If a shell runs the program, SIGKILL shows up as exit status 137.
                (Exit::Signal(9) | Exit::Status(137), names) if !names.is_empty() => {
                    format!(" (out of memory: the kernel killed {})", names.join(", "))
                }
                (Exit::Signal(signal), _) => format!(" on signal {signal}"),
                (Exit::Status(status), _) => format!(" with status {status}"),
            }
        });
        io::Error::other(format!("the main process exited{how}"))
    }
}

impl Channel {
    fn send(&mut self, message: &[u8]) -> io::Result<()> {
        let len = u32::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        self.socket.write_all(&[&len.to_le_bytes(), message].concat())
    }

    fn receive(&mut self) -> io::Result<Vec<u8>> {
        let mut header = [0; 4];
        self.socket.read_exact(&mut header)?;
        let len = usize::try_from(u32::from_le_bytes(header)).unwrap_or(usize::MAX);
        if len > MAIN_MESSAGE_MAX {
            // Discard the body, so that the stream stays aligned with the next response.
            io::copy(&mut (&self.socket).take(len as u64), &mut io::sink())?;
            return Err(io::Error::other(format!(
                "the response is too large: {len} bytes, at most {MAIN_MESSAGE_MAX} are allowed"
            )));
        }
        let mut message = vec![0; len];
        self.socket.read_exact(&mut message)?;
        Ok(message)
    }
}

impl Output {
    /// Copies the main process's output to the console whenever no streaming request is reading it. Returns when the pipes
    /// close.
    fn copy_to_console(&self) {
        let mut is_open = [true; 2];
        while is_open != [false; 2] {
            let pipes = self.pipes.iter().zip(is_open).filter(|(_, is_open)| *is_open);
            wait_for(&mut pipes.map(|(pipe, _)| PollFd::new(pipe, PollFlags::IN)).collect::<Vec<_>>(), None);
            let _reading = self.reading.lock();
            is_open = self.flush(&mut None);
        }
    }

    /// Forwards the data that is currently in the pipes. Returns which pipes still have a writer.
    fn flush(&self, client: &mut Client<'_>) -> [bool; 2] {
        let mut fds = self.pipes.each_ref().map(|pipe| PollFd::new(pipe, PollFlags::IN));
        wait_for(&mut fds, Some(Instant::now()));
        for number in (0..2).filter(|number| fds[*number].revents().contains(PollFlags::IN)) {
            let mut pipe = &self.pipes[number];
            let mut bytes = vec![0; usize::try_from(rustix::io::ioctl_fionread(pipe).unwrap_or(0)).unwrap_or(0)];
            let count = pipe.read(&mut bytes).unwrap_or(0);
            for piece in bytes[..count].chunks(PIECE) {
                let message = if number == 0 { FromAgent::Stdout } else { FromAgent::Stderr };
                if client.as_mut().is_none_or(|stream| send(stream, &message(piece.to_vec())).is_err()) {
                    *client = None;
                    // Ignore a failed write to the console, since there is nowhere else to report it.
                    (&self.console).write_all(piece).unwrap_or_default();
                }
            }
        }
        fds.map(|fd| !fd.revents().contains(PollFlags::HUP))
    }
}

/// Reads one message from the client. Returns the signal if the message is a signal, and `None` for any other message.
fn receive_signal(stream: &mut VsockStream) -> io::Result<Option<Signal>> {
    Ok(match receive(stream).map_err(io::Error::other)? {
        ToAgent::Signal(number) => Signal::from_named_raw(number),
        _ => None,
    })
}

fn fork_failure(response: &[u8]) -> Option<String> {
    let is_ok = response.starts_with(b"{\"ok\":true") || response.starts_with(b"{\"ok\": true");
    (!is_ok)
        .then(|| format!("the main process responded with {}", String::from_utf8_lossy(&response[..response.len().min(1024)])))
}

fn says_passive(ready: &[u8]) -> bool {
    String::from_utf8_lossy(ready).replace(' ', "").contains(r#""passive":true"#)
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}
