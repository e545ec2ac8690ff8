//! The agents of simulated guests. They respond when the scheduler calls them, so they take no virtual time.

use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent::protocol::{Exit, FrameError, FromAgent, Phase, REVISION, ToAgent, VERSION, receive, send};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};

/// The output of every program.
pub(crate) const OUTPUT: &str = "done\n";

/// The open connections of all agents.
#[derive(Default)]
pub(crate) struct Agents {
    connections: Mutex<Vec<Connection>>,
    holds_programs: AtomicBool,
}

struct Connection {
    stream: UnixStream,
    /// The version in the next greeting. The second one on a connection asks for the revision.
    version: u16,
    /// Whether a program runs until [`Agents::end_programs`].
    is_held: bool,
}

impl Agents {
    pub(crate) fn connect(&self) -> UnixStream {
        let (ours, stream) = UnixStream::pair().unwrap();
        self.connections.lock().push(Connection { stream, version: VERSION, is_held: false });
        ours
    }

    /// Responds to all requests that have arrived.
    pub(crate) fn serve(&self) {
        let holds_programs = self.holds_programs.load(Ordering::Relaxed);
        self.connections.lock().retain_mut(|connection| connection.is_held || connection.serve(holds_programs).is_ok());
    }

    /// Makes all later programs run until the next [`Self::end_programs`].
    pub(crate) fn hold_programs(&self) {
        self.holds_programs.store(true, Ordering::Relaxed);
    }

    /// Lets the running programs exit.
    pub(crate) fn end_programs(&self) {
        for connection in self.connections.lock().iter_mut().filter(|connection| connection.is_held) {
            connection.is_held = false;
            // The machine may have been killed.
            let _ = send(&mut &connection.stream, &FromAgent::Exited(Exit::Status(0)));
        }
    }
}

impl Connection {
    fn serve(&mut self, holds_programs: bool) -> Result<(), FrameError> {
        let mut stream = &self.stream;
        while poll(&mut [PollFd::new(stream, PollFlags::IN)], Some(&Duration::ZERO.try_into().unwrap())) == Ok(1) {
            let response = match receive(&mut stream)? {
                ToAgent::Hello { .. } => {
                    FromAgent::Hello { version: std::mem::replace(&mut self.version, REVISION), phase: Phase::Running }
                }
                ToAgent::Identity(_) => FromAgent::Ready(Vec::new()),
                ToAgent::Gate(_) => FromAgent::Gated { found: Vec::new() },
                ToAgent::Exec(_) if holds_programs => {
                    self.is_held = true;
                    return Ok(());
                }
                ToAgent::Exec(_) => {
                    send(&mut stream, &FromAgent::Stdout(OUTPUT.into()))?;
                    FromAgent::Exited(Exit::Status(0))
                }
                _ => FromAgent::Done,
            };
            send(&mut stream, &response)?;
        }
        Ok(())
    }
}
