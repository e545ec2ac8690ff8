//! The agents of simulated guests. They respond when the scheduler calls them, so they take no virtual time.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use agent::protocol::{Exit, FrameError, FromAgent, Phase, REVISION, ToAgent, VERSION, receive, send};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};

/// The output of every program.
pub(crate) const OUTPUT: &str = "done\n";

/// The open connections of all agents.
#[derive(Default)]
pub(crate) struct Agents(Mutex<Vec<Connection>>);

struct Connection {
    stream: UnixStream,
    /// The version in the next greeting. The second one on a connection asks for the revision.
    version: u16,
}

impl Agents {
    pub(crate) fn connect(&self) -> UnixStream {
        let (ours, stream) = UnixStream::pair().unwrap();
        self.0.lock().push(Connection { stream, version: VERSION });
        ours
    }

    /// Responds to all requests that have arrived.
    pub(crate) fn serve(&self) {
        self.0.lock().retain_mut(|connection| connection.serve().is_ok());
    }
}

impl Connection {
    fn serve(&mut self) -> Result<(), FrameError> {
        let mut stream = &self.stream;
        while poll(&mut [PollFd::new(stream, PollFlags::IN)], Some(&Duration::ZERO.try_into().unwrap())) == Ok(1) {
            let response = match receive(&mut stream)? {
                ToAgent::Hello { .. } => {
                    FromAgent::Hello { version: std::mem::replace(&mut self.version, REVISION), phase: Phase::Running }
                }
                ToAgent::Identity(_) => FromAgent::Ready(Vec::new()),
                ToAgent::Gate(_) => FromAgent::Gated { found: Vec::new() },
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
