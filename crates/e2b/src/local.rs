//! Connections to the agent of a sandbox that runs on this node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use agent::client::GuestError;
use agent::client::ports::Ports;
use agent::protocol::{Exec, FromAgent, ToAgent};
use agent::sandbox::{Entry, FileOperation, VARIABLES};
use agent::tunnel::Reach;
use axum::http::StatusCode;
use machines::guest::{self, Agent, file_request};
use node::peers::Stream;
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use types::MachineId;
use types::NodeId;

use crate::sandbox::Sandbox;
use crate::{Gateway, Refusal};

/// Limits on a sandbox's streams to its agent, of which a machine has 512: for long-lived requests, and for short ones. Those have
/// their own limit, so that a request to kill a program always gets a stream.
const LONG_LIVED_MAX: usize = 256;
const SHORT_LIVED_MAX: usize = 8;
/// Maximum time to wait for one of the machine's agent streams to become free.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for checking whether a sandbox still runs on this node.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum total size of a sandbox's environment variables, in bytes.
const VARIABLES_BYTES_MAX: usize = 1 << 20;

pub(crate) type SandboxStates = Mutex<HashMap<MachineId, Arc<SandboxState>>>;

/// State of a sandbox that is kept between requests.
pub(crate) struct SandboxState {
    long_lived: Arc<Semaphore>,
    short_lived: Arc<Semaphore>,
    pub(crate) ports: Arc<Ports<Refusal>>,
    /// Set once the sandbox's agent is known to support the protocol revision that the gateway needs.
    checked: OnceCell<()>,
    pub(crate) watchers: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Connection>>>>,
    /// Unix time in milliseconds of the last CPU sample, and the CPU time used until then.
    measured: Mutex<(u64, Duration)>,
}

/// Connection to the agent, with the permit for one of the machine's streams.
#[derive(derive_more::Deref, derive_more::DerefMut)]
pub(crate) struct Connection {
    #[deref]
    #[deref_mut]
    pub(crate) agent: Agent,
    _permit: OwnedSemaphorePermit,
}

/// Sandbox that runs on this node.
pub(crate) struct LocalSandbox {
    gateway: Arc<Gateway>,
    pub(crate) sandbox: Sandbox,
    pub(crate) state: Arc<SandboxState>,
}

impl LocalSandbox {
    pub(crate) fn lacks_avx(&self) -> bool {
        self.gateway.services.machines.lacks_avx(self.sandbox.record.id)
    }

    pub(crate) fn of(gateway: &Arc<Gateway>, sandbox: Sandbox) -> Self {
        let open = || {
            let id = sandbox.record.id;
            let node = sandbox.node;
            let shared = Arc::clone(gateway);
            tokio::spawn(remove_state_on_exit(gateway.clone(), id));

            Arc::new(SandboxState {
                long_lived: Arc::new(Semaphore::new(LONG_LIVED_MAX)),
                ports: Ports::new(Reach::All, move || agent_stream(Arc::clone(&shared), node, id)),
                short_lived: Arc::new(Semaphore::new(SHORT_LIVED_MAX)),
                checked: OnceCell::new(),
                watchers: Mutex::default(),
                measured: Mutex::new((sandbox.record.created_unix_ms, Duration::ZERO)),
            })
        };
        let state = Arc::clone(gateway.sandbox_states.lock().entry(sandbox.record.id).or_insert_with(open));
        Self { gateway: gateway.clone(), sandbox, state }
    }

    /// Opens a connection to the agent for a request that the client may keep open indefinitely.
    pub(crate) async fn long_lived(&self) -> Result<Connection, Refusal> {
        self.connection(&self.state.long_lived).await
    }

    /// Opens a connection to the agent for a short request, whose duration does not depend on the client.
    pub(crate) async fn short_lived(&self) -> Result<Connection, Refusal> {
        self.connection(&self.state.short_lived).await
    }

    async fn connection(&self, of: &Arc<Semaphore>) -> Result<Connection, Refusal> {
        let share = share(of).await?;
        let stream = agent_stream(Arc::clone(&self.gateway), self.sandbox.node, self.sandbox.record.id).await?;
        let mut guest = Agent::handshake(stream).await?;
        self.state.checked.get_or_try_init(|| check_revision(&mut guest)).await?;
        Ok(Connection { agent: guest, _permit: share })
    }

    /// Runs a program, which must exit with status 0, and returns its output.
    pub(crate) async fn output(&self, program: Exec) -> Result<String, Refusal> {
        let mut connection = self.short_lived().await?;
        guest::output_of(&mut connection, program).await.map_err(|error| match error {
            guest::AgentError::Program { .. } => Refusal::from(error).about("in the sandbox"),
            other => other.into(),
        })
    }

    /// Returns the CPU usage since the previous call, in percent.
    pub(crate) fn busy_percent(&self, now_ms: u64, cpu: Duration) -> f64 {
        let (then_ms, before) = std::mem::replace(&mut *self.state.measured.lock(), (now_ms, cpu));
        let passed = Duration::from_millis(now_ms.saturating_sub(then_ms).max(1));
        (cpu.saturating_sub(before).div_duration_f64(passed) * 100.0).min(100.0)
    }
}

async fn agent_stream(gateway: Arc<Gateway>, node: Option<NodeId>, id: MachineId) -> Result<Box<dyn Stream>, Refusal> {
    let stream = gateway.services.locator.agent_for_user(node.ok_or_else(Refusal::gone)?, id).await.map_err(Refusal::from);
    stream.map_err(|refusal| if refusal.status == StatusCode::NOT_FOUND { Refusal::gone() } else { refusal })
}

async fn share(of: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refusal> {
    let share = tokio::time::timeout(STREAM_TIMEOUT, Arc::clone(of).acquire_owned()).await;
    share.ok().and_then(Result::ok).ok_or_else(|| {
        let message =
            format!("too many open streams: a sandbox allows {LONG_LIVED_MAX} commands, watchers and transfers at once");
        Refusal::new(StatusCode::TOO_MANY_REQUESTS, message)
    })
}

/// Runs `work` with a timeout. Use this for requests to a guest that are not cancelled when the client disconnects.
pub(crate) async fn with_timeout<T>(work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    let late = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "timed out waiting for the sandbox");
    tokio::time::timeout(STREAM_TIMEOUT * 2, work).await.map_err(late)?
}

async fn remove_state_on_exit(gateway: Arc<Gateway>, id: MachineId) {
    while gateway.services.machines.is_running_locally(id) {
        tokio::time::sleep(LIVENESS_INTERVAL).await;
    }
    gateway.sandbox_states.lock().remove(&id);
}

pub(crate) async fn check_revision(guest: &mut Agent) -> Result<(), GuestError> {
    guest.check_revision("cannot serve E2B's SDKs").await
}

/// Sends a request, and returns the first response.
pub(crate) async fn round_trip(guest: &mut Agent, request: &ToAgent) -> Result<FromAgent, Refusal> {
    Ok(guest.round_trip(request).await?)
}

pub(crate) fn protocol_error() -> Refusal {
    GuestError::Unexpected.into()
}

/// Sends a request to write a file, followed by the content.
pub(crate) async fn write(guest: &mut Agent, order: &ToAgent, content: impl AsyncRead + Unpin) -> Result<Entry, Refusal> {
    Ok(guest::write_file(guest, order, content).await?)
}

/// Reads the environment variables of a sandbox. They are stored in the guest, so that forks and paused machines
/// keep them, and the cluster's log never sees them.
pub(crate) async fn variables(guest: &mut Agent) -> Result<BTreeMap<String, String>, Refusal> {
    let bytes = guest::variables(guest).await?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.split('\0').filter_map(|one| one.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect())
}

pub(crate) async fn add_variables(guest: &mut Agent, more: BTreeMap<String, String>) -> Result<(), Refusal> {
    let mut all = variables(guest).await?;
    all.extend(more);
    check_variables(&all)?;
    let text: String = all.iter().flat_map(|(name, value)| [name.as_str(), "=", value.as_str(), "\0"]).collect();
    write(guest, &file_request("0", VARIABLES, FileOperation::Write { attributes: Vec::new() }), text.as_bytes())
        .await
        .map(drop)
}

pub(crate) fn check_variables(variables: &BTreeMap<String, String>) -> Result<(), Refusal> {
    /// Maximum size of one environment variable in bytes. Linux refuses to start a program with a larger variable.
    const ONE_BYTES_MAX: usize = 128 << 10;
    let mut total = 0;
    for (name, value) in variables {
        if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
            return Err(Refusal::bad(
                "invalid environment variable: its name is empty or contains =, or it contains a NUL byte",
            ));
        }
        let bytes = name.len() + value.len() + "=\0".len();
        total += bytes;
        if bytes > ONE_BYTES_MAX || total > VARIABLES_BYTES_MAX {
            return Err(Refusal::bad("environment variables are limited to 128 KiB each, and 1 MiB in total"));
        }
    }
    Ok(())
}
