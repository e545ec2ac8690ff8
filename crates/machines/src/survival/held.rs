//! A connection to an agent that holds back each reply which acknowledges a change, until the machine has been saved.
//!
//! It reads the frames in both directions, so it works for every client of the agent. Output is never held.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use agent::protocol::workload::{Report, WorkloadRequest};
use agent::protocol::{self, Failed, FromAgent, ToAgent};
use agent::sandbox::{FileOperation, ProgramAction};
use api::client::UNSAVED_ERRNO;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use membership::OperationError;
use node::peers::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const HEADER_BYTES: usize = 4;
/// Minimum room for one read from the agent.
const READ_BYTES: usize = 8 << 10;

/// The machine at the other end.
pub(super) trait Subject: Send {
    /// Records that the machine has been sent something that changes it.
    fn mark_changed(&self);

    /// Waits until the machine's present state has been saved.
    fn hold(&self) -> BoxFuture<'static, Result<(), OperationError>>;
}

/// The kind of the request that the agent is serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// No reply is held.
    Read,
    /// Every final reply is held.
    Change,
    /// The end of a program that outlives the connection is held.
    Program,
    /// The connection carries other bytes than frames.
    Raw,
}

/// Decides which replies are held.
struct Exchange {
    mode: Mode,
    /// Whether the last request that changes something has its reply. Until then, a later request does not end its mode.
    is_answered: bool,
    /// Whether the last status of the workload had it running.
    is_workload_running: bool,
}

impl Exchange {
    /// Takes note of a request. Returns whether it may change the machine.
    fn send(&mut self, request: &ToAgent) -> bool {
        match mode_of(request) {
            None => self.mode != Mode::Read,
            Some(Mode::Read) => {
                if self.is_answered {
                    self.mode = Mode::Read;
                }
                matches!(request, ToAgent::Tell { .. } | ToAgent::Control { .. })
            }
            Some(mode) => {
                let is_weaker = mode == Mode::Program && self.mode == Mode::Change && !self.is_answered;
                if !is_weaker {
                    self.mode = mode;
                }
                self.is_answered = false;
                mode != Mode::Program || !is_observation(request)
            }
        }
    }

    /// Takes note of a message of the agent. Returns whether it must be held.
    fn receive(&mut self, message: &FromAgent) -> bool {
        let is_held = match (self.mode, message) {
            (Mode::Read | Mode::Raw, _) => false,
            (_, FromAgent::Exited(_) | FromAgent::Overdue) => true,
            (Mode::Program, FromAgent::Workload(Report::Status(status))) => {
                std::mem::replace(&mut self.is_workload_running, status.is_running()) && !status.is_running()
            }
            (Mode::Program, _) => false,
            (Mode::Change, FromAgent::Workload(report)) => matches!(report, Report::Ended { .. } | Report::Status(_)),
            (Mode::Change, other) => {
                matches!(other, FromAgent::Done | FromAgent::Reply { .. } | FromAgent::File(_) | FromAgent::Started { .. })
            }
        };

        self.is_answered |= is_held || matches!(message, FromAgent::Failed(_));
        is_held
    }
}

/// Returns the mode that a request begins, or `None` if it belongs to the request before it.
fn mode_of(request: &ToAgent) -> Option<Mode> {
    Some(match request {
        ToAgent::Stdin(_)
        | ToAgent::StdinEnd
        | ToAgent::Resize { .. }
        | ToAgent::Signal(_)
        | ToAgent::Data(_)
        | ToAgent::DataEnd
        | ToAgent::Relay { .. } => return None,

        ToAgent::Tunnel | ToAgent::Dial { .. } => Mode::Raw,
        ToAgent::Spawn(_) | ToAgent::Show(_) | ToAgent::Replay(_) => Mode::Program,

        ToAgent::Tell { what: ProgramAction::Signal(_), .. } => Mode::Change,

        // A merge is saved when it is recorded, and input for a program with that program's end.
        ToAgent::Hello { .. }
        | ToAgent::Get { .. }
        | ToAgent::GetSparse { .. }
        | ToAgent::GetLinked { .. }
        | ToAgent::Programs
        | ToAgent::OomKills
        | ToAgent::Status { .. }
        | ToAgent::QuietTime
        | ToAgent::DropCaches
        | ToAgent::HoldVolumes
        | ToAgent::InspectFile(_)
        | ToAgent::Compare(_)
        | ToAgent::NameSession(_)
        | ToAgent::Control { .. }
        | ToAgent::Tell { .. } => Mode::Read,

        ToAgent::File(order) => match order.operation {
            FileOperation::Describe
            | FileOperation::List { .. }
            | FileOperation::Read
            | FileOperation::Watch { .. }
            | FileOperation::Stat { .. } => Mode::Read,
            _ => Mode::Change,
        },
        ToAgent::Workload(request) => match request {
            WorkloadRequest::Read { .. }
            | WorkloadRequest::Drain
            | WorkloadRequest::Processes
            | WorkloadRequest::Usage
            | WorkloadRequest::Fingerprint { .. } => Mode::Read,
            WorkloadRequest::Watch | WorkloadRequest::Spawn(_) | WorkloadRequest::SpawnPrivileged(_) => Mode::Program,
            _ => Mode::Change,
        },
        _ => Mode::Change,
    })
}

fn is_observation(request: &ToAgent) -> bool {
    matches!(request, ToAgent::Show(_) | ToAgent::Replay(_) | ToAgent::Workload(WorkloadRequest::Watch))
}

/// The beginning of a buffer.
enum Next {
    Frame(BytesMut),
    /// At least this many bytes are missing.
    Incomplete(usize),
    Invalid,
}

/// Takes a frame, with its header, from the beginning of a buffer.
fn next_frame(buffer: &mut BytesMut) -> Next {
    let Some(header) = buffer.first_chunk() else { return Next::Incomplete(HEADER_BYTES) };
    match protocol::body_len(*header).map(|len| HEADER_BYTES + len) {
        Ok(len) if len <= buffer.len() => Next::Frame(buffer.split_to(len)),
        Ok(len) => Next::Incomplete(len - buffer.len()),
        Err(_) => Next::Invalid,
    }
}

/// A connection to an agent.
pub(super) struct Held {
    agent: Box<dyn Stream>,
    subject: Box<dyn Subject>,
    exchange: Exchange,
    /// The beginning of a request that has been sent in part.
    sent: BytesMut,
    /// Bytes from the agent that have not been examined.
    received: BytesMut,
    /// A reply, and the save that it waits for.
    waiting: Option<(Bytes, BoxFuture<'static, Result<(), OperationError>>)>,
    /// Bytes that the client may read.
    released: Bytes,
    /// Whether a save has failed. The client then gets that error, and nothing after it.
    has_failed: bool,
}

impl Held {
    pub(super) fn new(agent: Box<dyn Stream>, subject: Box<dyn Subject>) -> Self {
        Self {
            agent,
            subject,
            exchange: Exchange { mode: Mode::Read, is_answered: true, is_workload_running: false },
            sent: BytesMut::new(),
            received: BytesMut::new(),
            waiting: None,
            released: Bytes::new(),
            has_failed: false,
        }
    }

    fn note_sent(&mut self, bytes: &[u8]) {
        let mut is_change = self.exchange.mode == Mode::Raw;
        if !is_change {
            self.sent.extend_from_slice(bytes);
        }

        while self.exchange.mode != Mode::Raw {
            match next_frame(&mut self.sent) {
                Next::Frame(frame) => {
                    // A later agent may know more requests.
                    let request = protocol::decode(&frame[HEADER_BYTES..]).unwrap_or(ToAgent::Long { bytes: 0 });
                    is_change |= self.exchange.send(&request);
                }
                Next::Incomplete(_) => break,
                Next::Invalid => self.exchange.mode = Mode::Raw,
            }
        }

        if is_change {
            self.subject.mark_changed();
        }
    }

    /// Examines the next frame of the agent, and reads more if there is none.
    fn poll_next_frame(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match next_frame(&mut self.received) {
            Next::Frame(frame) => {
                let is_held = self.exchange.mode != Mode::Read
                    && protocol::decode(&frame[HEADER_BYTES..]).is_ok_and(|message| self.exchange.receive(&message));
                if is_held {
                    self.waiting = Some((frame.freeze(), self.subject.hold()));
                } else {
                    self.released = frame.freeze();
                }
            }
            Next::Incomplete(missing) => {
                self.received.reserve(missing + READ_BYTES);
                if ready!(tokio_util::io::poll_read_buf(Pin::new(&mut self.agent), context, &mut self.received))? == 0 {
                    self.exchange.mode = Mode::Raw;
                }
            }
            Next::Invalid => self.exchange.mode = Mode::Raw,
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Held {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.released.is_empty() && !this.has_failed {
            if let Some((reply, save)) = &mut this.waiting {
                let outcome = ready!(save.as_mut().poll(context));
                this.has_failed = outcome.is_err();
                this.released = outcome.map_or_else(|error| failure(&error), |()| reply.clone());
                this.waiting = None;
            } else if this.exchange.mode != Mode::Raw {
                ready!(this.poll_next_frame(context))?;
            } else if this.received.is_empty() {
                return Pin::new(&mut this.agent).poll_read(context, buffer);
            } else {
                this.released = this.received.split().freeze();
            }
        }

        let len = this.released.len().min(buffer.remaining());
        buffer.put_slice(&this.released[..len]);
        this.released.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Held {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let len = ready!(Pin::new(&mut this.agent).poll_write(context, bytes))?;
        this.note_sent(&bytes[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.agent).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.agent).poll_shutdown(context)
    }
}

/// Returns the frame that replaces a reply whose save has failed.
fn failure(error: &OperationError) -> Bytes {
    let failed = Failed { message: format!("{:.2000}", error.to_string()), errno: UNSAVED_ERRNO };
    protocol::encode(&FromAgent::Failed(failed)).expect("the message is short").into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use agent::client::files::file_request;
    use agent::protocol::workload::{End, Status};
    use agent::protocol::{Exec, Exit};
    use agent::sandbox::{Entry, ProgramSelector};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::{Instant, sleep};

    use super::*;

    const SAVE_TIME: Duration = Duration::from_secs(1);
    const EXITED: FromAgent = FromAgent::Exited(Exit::Status(0));

    /// A machine whose saves take [`SAVE_TIME`].
    struct Slow {
        changes: Arc<AtomicUsize>,
        fails: bool,
    }

    impl Subject for Slow {
        fn mark_changed(&self) {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }

        fn hold(&self) -> BoxFuture<'static, Result<(), OperationError>> {
            let outcome = if self.fails { Err(OperationError::Invalid("no standby".to_owned())) } else { Ok(()) };
            Box::pin(async move {
                sleep(SAVE_TIME).await;
                outcome
            })
        }
    }

    fn connect(pipe_bytes: usize, fails: bool) -> (Held, DuplexStream, Arc<AtomicUsize>) {
        let (ours, agent) = duplex(pipe_bytes);
        let changes = Arc::<AtomicUsize>::default();
        (Held::new(Box::new(ours), Box::new(Slow { changes: Arc::clone(&changes), fails })), agent, changes)
    }

    async fn pass(from: &mut (impl AsyncWrite + Unpin), to: &mut (impl AsyncRead + Unpin), bytes: &[u8]) {
        let mut arrived = vec![0; bytes.len()];
        let (written, read) = tokio::join!(from.write_all(bytes), to.read_exact(&mut arrived));
        written.and(read).unwrap();
        assert_eq!(arrived, bytes);
    }

    fn file(operation: FileOperation) -> ToAgent {
        file_request("0", "a", operation)
    }

    fn status(is_running: bool) -> FromAgent {
        let end = (!is_running).then_some(End { run: 1, exit: Exit::Status(0), is_oom: false, finished_ns: 0 });
        FromAgent::Workload(Report::Status(Box::new(Status { run: 1, end, ..Status::default() })))
    }

    #[tokio::test(start_paused = true)]
    async fn only_replies_that_acknowledge_a_change_wait_for_a_save() {
        let exec = || ToAgent::Exec(Exec::default());
        let entry = || FromAgent::File(Entry::default());
        let tell = |what| ToAgent::Tell { which: ProgramSelector::Pid(1), what };
        let output = || FromAgent::Stdout(vec![7; 20_000]);
        let write = || file(FileOperation::Write { attributes: Vec::new() });

        // Each exchange has requests, and replies with whether they are held.
        let exchanges = [
            (vec![exec()], vec![(output(), false), (EXITED, true)]),
            (vec![file(FileOperation::List { depth: 1 })], vec![(entry(), false), (FromAgent::Done, false)]),
            (vec![write(), ToAgent::Data(vec![1; 9000]), ToAgent::DataEnd], vec![(entry(), true)]),
            (vec![ToAgent::Get { path: "a".into() }], vec![(FromAgent::Data(vec![1]), false), (FromAgent::Done, false)]),
            (vec![ToAgent::Put { path: "a".into() }, ToAgent::OomKills], vec![(FromAgent::Done, true)]),
            (vec![ToAgent::AskStreaming { bytes: 0 }], vec![(output(), false), (FromAgent::Reply { bytes: 0 }, true)]),
            (vec![tell(ProgramAction::InputEnd)], vec![(FromAgent::Done, false)]),
            (vec![tell(ProgramAction::Signal(9))], vec![(FromAgent::Done, true)]),
            (vec![file(FileOperation::Remove)], vec![(FromAgent::Done, true)]),
            (
                vec![ToAgent::Show(ProgramSelector::Pid(1))],
                vec![(FromAgent::Started { pid: 1 }, false), (FromAgent::Overdue, true)],
            ),
            (
                vec![ToAgent::Workload(WorkloadRequest::Watch)],
                vec![(status(false), false), (status(true), false), (status(false), true)],
            ),
            (vec![ToAgent::Tunnel], vec![(FromAgent::Done, false), (EXITED, false)]),
        ];

        for pipe_bytes in [1, 3, 4, 5, 100, 1 << 20] {
            let (mut client, mut agent, _) = connect(pipe_bytes, false);
            for (requests, replies) in &exchanges {
                for request in requests {
                    pass(&mut client, &mut agent, &protocol::encode(request).unwrap()).await;
                }
                for (reply, is_held) in replies {
                    let began = Instant::now();
                    pass(&mut agent, &mut client, &protocol::encode(reply).unwrap()).await;
                    assert_eq!(began.elapsed() >= SAVE_TIME, *is_held, "{:?} in pieces of {pipe_bytes}", requests[0]);
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_save_replaces_the_reply_and_ends_the_connection() {
        let (mut client, mut agent, changes) = connect(1000, true);
        pass(&mut client, &mut agent, &protocol::encode(&ToAgent::Ask { bytes: 0 }).unwrap()).await;
        assert_eq!(changes.load(Ordering::Relaxed), 1);

        for reply in [FromAgent::Reply { bytes: 1 }, FromAgent::Data(vec![1])] {
            agent.write_all(&protocol::encode(&reply).unwrap()).await.unwrap();
        }
        let mut all = Vec::new();
        client.read_to_end(&mut all).await.unwrap();

        let expected = FromAgent::Failed(Failed { message: "no standby".to_owned(), errno: UNSAVED_ERRNO });
        assert_eq!(all, protocol::encode(&expected).unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn bytes_that_are_no_frames_pass_unchanged() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..300 {
            let mut bytes = Vec::new();
            for _ in 0..rng.usize(..4) {
                bytes.extend(rng.u32(..8).to_le_bytes());
                let len = rng.usize(..8);
                bytes.extend(std::iter::repeat_with(|| rng.u8(..30)).take(len));
            }

            let (mut client, mut agent, _) = connect(1000, false);
            pass(&mut client, &mut agent, &bytes).await;
            agent.write_all(&bytes).await.unwrap();
            drop(agent);

            let mut all = Vec::new();
            client.read_to_end(&mut all).await.unwrap();
            assert_eq!(all, bytes);
        }
    }
}
