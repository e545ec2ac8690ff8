//! Conversations with the agent of a sandbox that runs on this node.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use agent::protocol::{Exec, FromAgent, ToAgent};
use agent::sandbox::{Entry, FileVerb, VARIABLES};
use axum::http::StatusCode;
use coordinator::operations::guest::{self, Agent, file_request};
use node::guest::words::GuestError;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use types::MachineId;

use crate::sandbox::Sandbox;
use crate::{Gateway, Refusal};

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

pub(crate) type Doors = Mutex<HashMap<MachineId, Arc<Door>>>;

/// What is kept of a sandbox between requests.
pub(crate) struct Door {
    lasting: Arc<Semaphore>,
    visits: Arc<Semaphore>,
    brief: Arc<Semaphore>,
    /// Set once its agent is known to be new enough.
    checked: OnceCell<()>,
    pub(crate) watchers: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Line>>>>,
    /// When it was measured last, in milliseconds since 1970, and its CPU time then.
    measured: Mutex<(u64, Duration)>,
}

/// A conversation, and its share of the machine's streams.
pub(crate) struct Line(pub(crate) Agent, pub(crate) OwnedSemaphorePermit);

impl Deref for Line {
    type Target = Agent;

    fn deref(&self) -> &Agent {
        &self.0
    }
}

impl DerefMut for Line {
    fn deref_mut(&mut self) -> &mut Agent {
        &mut self.0
    }
}

/// A sandbox that runs on this node.
pub(crate) struct Inside {
    gateway: Arc<Gateway>,
    pub(crate) sandbox: Sandbox,
    pub(crate) door: Arc<Door>,
}

impl Inside {
    pub(crate) fn of(gateway: &Arc<Gateway>, sandbox: Sandbox) -> Self {
        let open = || {
            tokio::spawn(forget_when_gone(gateway.clone(), sandbox.record.id));
            Arc::new(Door {
                lasting: Arc::new(Semaphore::new(LASTING_MAX)),
                visits: Arc::new(Semaphore::new(VISITS_MAX)),
                brief: Arc::new(Semaphore::new(BRIEF_MAX)),
                checked: OnceCell::new(),
                watchers: Mutex::default(),
                measured: Mutex::new((sandbox.record.created_unix_ms, Duration::ZERO)),
            })
        };
        let door = Arc::clone(gateway.doors.lock().entry(sandbox.record.id).or_insert_with(open));
        Self { gateway: gateway.clone(), sandbox, door }
    }

    /// A conversation that its client may keep open.
    pub(crate) async fn lasting(&self) -> Result<Line, Refusal> {
        self.line(&self.door.lasting).await
    }

    /// A conversation that waits for nobody but the agent.
    pub(crate) async fn brief(&self) -> Result<Line, Refusal> {
        self.line(&self.door.brief).await
    }

    /// The right to use one of the lasting ones for a port, which anybody may visit.
    pub(crate) async fn visit(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        share(&self.door.visits).await
    }

    async fn line(&self, of: &Arc<Semaphore>) -> Result<Line, Refusal> {
        let share = share(of).await?;
        let stream = self.gateway.operations.agent(self.sandbox.node.ok_or_else(Refusal::gone)?, self.sandbox.record.id).await;
        let gone = |refusal: Refusal| if refusal.status == StatusCode::NOT_FOUND { Refusal::gone() } else { refusal };
        let mut guest = Agent::greet(stream.map_err(|error| gone(error.into()))?).await?;
        self.door.checked.get_or_try_init(|| check_revision(&mut guest)).await?;
        Ok(Line(guest, share))
    }

    /// Runs a program to its end, which has to be a success, and returns what it has printed.
    pub(crate) async fn output(&self, program: Exec) -> Result<String, Refusal> {
        let mut line = self.brief().await?;
        guest::output_of(&mut line, program).await.map_err(|error| match error {
            guest::AgentError::Program { .. } => Refusal::from(error).about("in the sandbox"),
            other => other.into(),
        })
    }

    /// How busy its processor was since this was asked last.
    pub(crate) fn busy_percent(&self, now_ms: u64, cpu: Duration) -> f64 {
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
pub(crate) async fn in_time<T>(work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let late = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "the sandbox does not answer");
    tokio::time::timeout(STREAM_WITHIN * 2, work).await.map_err(late)?
}

async fn forget_when_gone(gateway: Arc<Gateway>, id: MachineId) {
    while gateway.operations.is_running_locally(id) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    gateway.doors.lock().remove(&id);
}

pub(crate) async fn check_revision(guest: &mut Agent) -> Result<(), GuestError> {
    guest::check_revision(guest, "cannot serve E2B's SDKs").await
}

/// Sends a request, and returns its first answer.
pub(crate) async fn ask(guest: &mut Agent, request: &ToAgent) -> Result<FromAgent, Refusal> {
    Ok(guest::round_trip(guest, request).await?)
}

pub(crate) fn nonsense() -> Refusal {
    GuestError::Nonsense.into()
}

/// Sends an order to write a file, and its content.
pub(crate) async fn write(guest: &mut Agent, order: &ToAgent, content: impl AsyncRead + Unpin) -> Result<Entry, Refusal> {
    Ok(guest::write_file(guest, order, content).await?)
}

/// The variables of a sandbox. They are kept in the guest, so that forks, snapshots and pauses have them, and the cluster does not.
pub(crate) async fn variables(guest: &mut Agent) -> Result<BTreeMap<String, String>, Refusal> {
    match ask(guest, &file_request("0", VARIABLES, FileVerb::Read)).await {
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

pub(crate) async fn add_variables(guest: &mut Agent, more: BTreeMap<String, String>) -> Result<(), Refusal> {
    let mut all = variables(guest).await?;
    all.extend(more);
    check_variables(&all)?;
    let text: String = all.iter().flat_map(|(name, value)| [name.as_str(), "=", value.as_str(), "\0"]).collect();
    write(guest, &file_request("0", VARIABLES, FileVerb::Write { attributes: Vec::new() }), text.as_bytes()).await.map(drop)
}

pub(crate) fn check_variables(variables: &BTreeMap<String, String>) -> Result<(), Refusal> {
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
