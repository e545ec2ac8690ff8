//! Conversations with the agent of a sandbox that runs on this node.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use ::node::guest::words::{self, GuestError};
use ::node::peers::Stream;
use ::node::registry::MachineState;
use agent::protocol::{Exec, Exit, FromAgent, PIECE, REVISION_SPAWN, ToAgent};
use agent::sandbox::{Entry, FileOrder, FileVerb, VARIABLES};
use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use types::MachineId;

use super::Refusal;
use super::processes::in_words;
use super::sandbox::Sandbox;
use crate::App;

/// Of a machine's 64 streams: for what may stay open, and for the rest, so that programs can always be ended.
const LASTING_MAX: usize = 44;
const VISITS_MAX: usize = 32;
const BRIEF_MAX: usize = 8;
/// How long a request waits for a stream.
const STREAM_WITHIN: Duration = Duration::from_secs(30);
/// How soon it is noticed that a sandbox has left.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The most bytes of a sandbox's variables, and of what a program prints for the gateway itself.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// How much of a failed program's output an error quotes.
pub(super) const TAIL_BYTES: usize = 1000;

pub(super) type Guest = words::Guest<Box<dyn Stream>>;
pub(super) type Doors = Mutex<HashMap<MachineId, Arc<Door>>>;

/// What is kept of a sandbox between requests.
pub(super) struct Door {
    lasting: Arc<Semaphore>,
    visits: Arc<Semaphore>,
    brief: Arc<Semaphore>,
    /// Set once its agent is known to be new enough.
    checked: OnceCell<()>,
    pub(super) watchers: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Line>>>>,
    /// When it was measured last, in milliseconds since 1970, and its CPU time then.
    measured: Mutex<(u64, Duration)>,
}

/// A conversation, and its share of the machine's streams.
pub(super) struct Line(pub(super) Guest, pub(super) OwnedSemaphorePermit);

impl Deref for Line {
    type Target = Guest;

    fn deref(&self) -> &Guest {
        &self.0
    }
}

impl DerefMut for Line {
    fn deref_mut(&mut self) -> &mut Guest {
        &mut self.0
    }
}

/// A sandbox that runs on this node.
pub(super) struct Inside {
    app: App,
    pub(super) sandbox: Sandbox,
    pub(super) door: Arc<Door>,
}

impl Inside {
    pub(super) fn of(app: &App, sandbox: Sandbox) -> Self {
        let open = || {
            tokio::spawn(forget_when_gone(app.clone(), sandbox.record.id));
            Arc::new(Door {
                lasting: Arc::new(Semaphore::new(LASTING_MAX)),
                visits: Arc::new(Semaphore::new(VISITS_MAX)),
                brief: Arc::new(Semaphore::new(BRIEF_MAX)),
                checked: OnceCell::new(),
                watchers: Mutex::default(),
                measured: Mutex::new((sandbox.record.created_unix_ms, Duration::ZERO)),
            })
        };
        let door = Arc::clone(app.gateway().doors.lock().entry(sandbox.record.id).or_insert_with(open));
        Self { app: app.clone(), sandbox, door }
    }

    /// A conversation that its client may keep open.
    pub(super) async fn lasting(&self) -> Result<Line, Refusal> {
        self.line(&self.door.lasting).await
    }

    /// A conversation that waits for nobody but the agent.
    pub(super) async fn brief(&self) -> Result<Line, Refusal> {
        self.line(&self.door.brief).await
    }

    /// The right to use one of the lasting ones for a port, which anybody may visit.
    pub(super) async fn visit(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        share(&self.door.visits).await
    }

    async fn line(&self, of: &Arc<Semaphore>) -> Result<Line, Refusal> {
        let share = share(of).await?;
        let stream = self.app.operations().agent(self.sandbox.node.ok_or_else(Refusal::gone)?, self.sandbox.record.id).await;
        let gone = |refusal: Refusal| if refusal.status == StatusCode::NOT_FOUND { Refusal::gone() } else { refusal };
        let mut guest = Guest::greet(stream.map_err(|error| gone(error.into()))?).await?;
        self.door.checked.get_or_try_init(|| check_revision(&mut guest)).await?;
        Ok(Line(guest, share))
    }

    /// Runs a program to its end, which has to be a success, and returns what it has printed.
    pub(super) async fn output(&self, program: Exec) -> Result<String, Refusal> {
        let (mut line, mut said) = (self.brief().await?, Vec::new());
        line.run(program, false).await?;
        loop {
            match line.hears.hear().await? {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) if said.len() < TEXT_BYTES_MAX => said.extend(bytes),
                FromAgent::Exited(Exit::Status(0)) => return Ok(String::from_utf8_lossy(&said).into_owned()),
                FromAgent::Stdout(_) | FromAgent::Stderr(_) => {}
                FromAgent::Exited(exit) => return Err(failed(exit, &said).about("in the sandbox")),
                _ => return Err(nonsense()),
            }
        }
    }

    /// How busy its processor was since this was asked last.
    pub(super) fn busy_percent(&self, now_ms: u64, cpu: Duration) -> f64 {
        let (then_ms, before) = std::mem::replace(&mut *self.door.measured.lock(), (now_ms, cpu));
        let passed = Duration::from_millis(now_ms.saturating_sub(then_ms).max(1));
        (cpu.saturating_sub(before).div_duration_f64(passed) * 100.0).min(100.0)
    }
}

async fn share(of: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refusal> {
    let share = tokio::time::timeout(STREAM_WITHIN, Arc::clone(of).acquire_owned()).await;
    share.ok().and_then(Result::ok).ok_or_else(|| {
        let message = format!("a sandbox has at most {LASTING_MAX} open streams, {VISITS_MAX} of them to its ports");
        Refusal::new(StatusCode::TOO_MANY_REQUESTS, message)
    })
}

/// Bounds the wait for a guest, where no client's leaving would.
pub(super) async fn in_time<T>(work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let late = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the sandbox does not answer");
    tokio::time::timeout(STREAM_WITHIN * 2, work).await.map_err(late)?
}

async fn forget_when_gone(app: App, id: MachineId) {
    let machines = app.operations().host().service().machines();
    while machines.known(id).is_some_and(|machine| matches!(machine.state, MachineState::Running)) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    app.gateway().doors.lock().remove(&id);
}

pub(super) async fn check_revision(guest: &mut Guest) -> Result<(), GuestError> {
    if guest.revision().await? < REVISION_SPAWN { Err(GuestError::Older("cannot serve E2B's SDKs")) } else { Ok(()) }
}

/// A script that root runs, with arguments.
pub(super) fn shell(script: &str, arguments: &[&str]) -> Exec {
    Exec {
        arguments: ["/bin/sh", "-ec", script, "sh"].iter().chain(arguments).map(|text| (*text).to_owned()).collect(),
        ..Exec::default()
    }
}

pub(super) fn file(user: &str, path: &str, does: FileVerb) -> ToAgent {
    ToAgent::File(FileOrder { user: Some(user.to_owned()), path: path.to_owned(), does })
}

/// Sends a request, and returns its first answer.
pub(super) async fn ask(guest: &mut Guest, request: &ToAgent) -> Result<FromAgent, Refusal> {
    guest.says.say(request).await?;
    Ok(guest.hears.hear().await?)
}

/// The error of a program that has failed: its exit status and the end of its output.
pub(super) fn failed(exit: Exit, output: &[u8]) -> Refusal {
    let output = String::from_utf8_lossy(output);
    let tail = output[output.ceil_char_boundary(output.len().saturating_sub(TAIL_BYTES))..].trim();
    Refusal::bad(if tail.is_empty() { in_words(exit) } else { format!("{}: {tail}", in_words(exit)) })
}

pub(super) fn nonsense() -> Refusal {
    GuestError::Nonsense.into()
}

/// Sends an order to write a file, and its content.
pub(super) async fn write(guest: &mut Guest, order: &ToAgent, mut content: impl AsyncRead + Unpin) -> Result<Entry, Refusal> {
    guest.says.say(order).await?;
    let mut piece = vec![0; PIECE];
    while let count @ 1.. = content.read(&mut piece).await.map_err(|error| Refusal::bad(format!("the content: {error}")))? {
        guest.says.say_data(&piece[..count]).await?;
    }
    if let FromAgent::File(entry) = ask(guest, &ToAgent::DataEnd).await? { Ok(entry) } else { Err(nonsense()) }
}

/// The variables of a sandbox. They are kept in the guest, so that forks, snapshots and pauses have them, and the cluster does not.
pub(super) async fn variables(guest: &mut Guest) -> Result<BTreeMap<String, String>, Refusal> {
    match ask(guest, &file("0", VARIABLES, FileVerb::Read)).await {
        Err(refusal) if refusal.status == StatusCode::NOT_FOUND => return Ok(BTreeMap::new()),
        answer => answer?,
    };
    let mut bytes = Vec::new();
    loop {
        match guest.hears.hear().await? {
            FromAgent::Data(piece) if bytes.len() < TEXT_BYTES_MAX => bytes.extend(piece),
            FromAgent::Done => break,
            _ => return Err(nonsense()),
        }
    }
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.split('\0').filter_map(|one| one.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect())
}

pub(super) async fn add_variables(guest: &mut Guest, more: BTreeMap<String, String>) -> Result<(), Refusal> {
    let mut all = variables(guest).await?;
    all.extend(more);
    check_variables(&all)?;
    let text: String = all.iter().flat_map(|(name, value)| [name.as_str(), "=", value.as_str(), "\0"]).collect();
    write(guest, &file("0", VARIABLES, FileVerb::Write { attributes: Vec::new() }), text.as_bytes()).await.map(drop)
}

pub(super) fn check_variables(variables: &BTreeMap<String, String>) -> Result<(), Refusal> {
    /// Linux starts no program with a longer one.
    const ONE_BYTES_MAX: usize = 128 << 10;
    let mut total = 0;
    for (name, value) in variables {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(Refusal::bad("a variable has no name, one with =, or a zero byte"));
        }
        let bytes = name.len() + value.len() + "=\0".len();
        total += bytes;
        if bytes > ONE_BYTES_MAX || total > TEXT_BYTES_MAX {
            return Err(Refusal::bad("variables have at most 128 KiB each, and 1 MiB in all"));
        }
    }
    Ok(())
}
