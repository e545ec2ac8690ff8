//! The agents of simulated guests. Each connection has a thread, because the node also talks to agents in blocking calls.

use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};

use agent::protocol::{Exit, FrameError, FromAgent, Phase, REVISION, ToAgent, VERSION, receive, send};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};

/// The output of every program.
pub(crate) const OUTPUT: &str = "done\n";

/// The open connections of a host's agents.
#[derive(Default)]
pub(crate) struct Agents(Mutex<Vec<Weak<Connection>>>);

struct Connection {
    stream: UnixStream,
    /// Held from reading a request until its response has been sent.
    busy: Mutex<()>,
}

impl Agents {
    pub(crate) fn connect(&self) -> UnixStream {
        let (ours, stream) = UnixStream::pair().unwrap();
        let connection = Arc::new(Connection { stream, busy: Mutex::default() });
        self.0.lock().push(Arc::downgrade(&connection));
        std::thread::spawn(move || connection.serve());
        ours
    }

    /// Waits until every request has its response, so that agents take no virtual time.
    pub(crate) fn wait_until_idle(&self) {
        self.0.lock().retain(|connection| {
            let Some(connection) = connection.upgrade() else { return false };
            while Arc::strong_count(&connection) > 1 && !connection.is_idle() {
                std::thread::yield_now();
            }
            true
        });
    }
}

impl Connection {
    fn is_idle(&self) -> bool {
        let _busy = self.busy.lock();
        rustix::io::ioctl_fionread(&self.stream).unwrap() == 0
    }

    fn serve(&self) -> Result<(), FrameError> {
        let mut stream = &self.stream;
        let mut version = VERSION;
        loop {
            _ = poll(&mut [PollFd::new(stream, PollFlags::IN)], None);
            let _busy = self.busy.lock();
            let response = match receive(&mut stream)? {
                ToAgent::Hello { .. } => {
                    FromAgent::Hello { version: std::mem::replace(&mut version, REVISION), phase: Phase::Running }
                }
                ToAgent::Identity(_) => FromAgent::Ready(Vec::new()),
                ToAgent::Exec(_) => {
                    send(&mut stream, &FromAgent::Stdout(OUTPUT.into()))?;
                    FromAgent::Exited(Exit::Status(0))
                }
                _ => FromAgent::Done,
            };
            send(&mut stream, &response)?;
        }
    }
}
