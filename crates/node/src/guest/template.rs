//! Builds a template: boots a machine, warms it up, has its agent stop all other guest processes (closing the gate), and
//! freezes it.

use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use agent::build::{IMAGE_FILE, START_FILE};
use agent::protocol::{Exec, Exit, FromAgent, GateRules, ImageDefaults, ToAgent};
pub use api::wire::Stage;
use types::profile::AVX_HINT;
use types::{MachineId, MemorySize};

use super::blocking::{AgentError, BlockingClient, unexpected};
use super::sigill::is_illegal_instruction;
use super::{guest_error, last_lines, start};
use crate::engine::{EngineError, ErrorKind};
use api::wire::ModelChoice;

/// Inputs of a template build.
#[derive(Clone, Debug)]
pub struct BuildSpec {
    /// `vmlinux` or `bzImage`.
    pub kernel: PathBuf,
    /// The initial RAM disk with the agent.
    pub initrd: PathBuf,
    /// The content of the disk.
    pub root: Root,
    /// RAM size.
    pub memory: MemorySize,
    /// Number of virtual CPUs.
    pub vcpus: u8,
    /// The CPU model that the guest sees.
    pub cpu_model: ModelChoice,
    /// Disk size; `None` uses the size of the file system.
    pub disk: Option<types::DiskSize>,
    /// Whether the network interface is connected during the warm-up.
    pub network: bool,
    /// Added to the kernel's command line.
    pub kernel_arguments: String,
    /// The warm-up steps.
    pub warm: WarmUp,
    /// Rules for which secrets and open connections the guest may still contain when it is frozen.
    pub rules: GateRules,
    /// Timeout for each stage that runs in the guest.
    pub deadline: Duration,
    /// Set by the requester to end the build early. It is checked while the build waits for the guest.
    pub is_cancelled: Arc<AtomicBool>,
}

/// The source of a new template's disk.
#[derive(Clone, Debug)]
pub enum Root {
    /// An ext4 file system, which is copied to the start of the disk.
    File(PathBuf),
    /// The disk of a machine on this node, which has ended its programs and synced the disk. The template gets its CPU model.
    Machine(MachineId),
    /// The disk that a machine has left. The disk itself says which programs are started.
    Kept(Box<DiskRoot>),
}

/// A [kept disk](crate::kept) that is about to boot.
#[derive(Clone, Debug)]
pub struct DiskRoot {
    pub(crate) disk: vm::disk::Disk,
    pub(crate) cpu: vm::class::CpuModel,
    /// The machine's allow and deny lists.
    pub(crate) egress: api::wire::Egress,
    pub(crate) starts_programs: bool,
}

/// The warm-up steps of a template. Commands run in the guest's `/bin/sh`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct WarmUp {
    /// The container image's default user and working directory, if known.
    pub of_image: Option<ImageDefaults>,
    /// A command that runs to completion, or is left running if `ready` is set.
    pub command: Option<String>,
    /// A program that is started directly, without a shell, and left running.
    pub program: Option<Exec>,
    /// A shell command that checks whether the guest is ready. It is retried until it succeeds.
    pub ready: Option<String>,
    /// A program that serves as the readiness check if `ready` is not set.
    pub health_check: Option<Exec>,
    /// The main process, which serves requests in children.
    pub main: Option<String>,
    /// The container image's command, if it could not be started. It is only recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstarted: Option<Exec>,
}

impl WarmUp {
    /// Returns the program that checks whether the guest is ready.
    pub(crate) fn readiness_check(&self) -> Option<Exec> {
        self.ready.as_ref().map(|ready| shell(ready, false)).or_else(|| self.health_check.clone())
    }
}

/// Limits of the interval between connection attempts while the agent is not listening yet.
const BOOT_POLL_INTERVAL: Range<Duration> = Duration::from_millis(5)..Duration::from_millis(250);
/// Interval between checks for cancellation during a request to the agent.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Limits of the interval between readiness checks.
const READY_POLL_INTERVAL: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(1);
/// How long readiness checks continue after a background program has failed. The program may have started a server that is
/// still running.
const READY_GRACE: Duration = Duration::from_secs(5);
/// Timeout for the handshake: far longer than a handshake takes, far shorter than a boot.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// An empty command takes seconds where KVM emulates the guest's kernel.
const EMPTY_COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Bytes of a failed warm-up's output that are included in the error.
const OUTPUT_TAIL: usize = 2048;

/// The machine from which a template is built, as provided by the engine.
pub trait Parent {
    /// Connects to the agent's port.
    ///
    /// # Errors
    /// [`EngineError`] if the machine has exited.
    fn connect(&self) -> Result<UnixStream, EngineError>;
    /// Checks that the machine is still running.
    ///
    /// # Errors
    /// [`EngineError`] that describes how the machine exited.
    fn check(&self, step: &str) -> Result<(), EngineError>;
    /// Returns the machine's console output.
    fn console(&self) -> Vec<u8>;
    /// Returns the flag that cancels the build, if it can be cancelled.
    fn cancel_flag(&self) -> Option<&AtomicBool> {
        None
    }
    /// Returns whether the machine is known to have the CPU model x86-64-v2.
    fn lacks_avx(&self) -> bool {
        false
    }
}

/// Waits until the agent responds.
///
/// # Errors
/// [`EngineError`] if the machine exits or the agent does not respond in time.
pub fn wait_for_agent(parent: &dyn Parent, deadline: Duration) -> Result<(), EngineError> {
    let started = Instant::now();
    loop {
        parent.check("booting")?;
        match BlockingClient::handshake(connect(parent, "booting")?, HANDSHAKE_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(error @ AgentError::OtherVersion { .. }) => return Err(guest_error("booting", &error, &parent.console())),
            Err(_) if started.elapsed() < deadline => pause(started, &BOOT_POLL_INTERVAL),
            Err(_) => {
                parent.check("booting")?;
                let error = AgentError::Timeout { deadline };
                return Err(guest_error("booting", &error, &parent.console()));
            }
        }
    }
}

/// Sleeps between two polls for a twentieth of the time waited so far, so that a short wait ends promptly and a long one costs the
/// guest little.
fn pause(started: Instant, limits: &Range<Duration>) {
    std::thread::sleep((started.elapsed() / 20).clamp(limits.start, limits.end));
}

/// Connects to the agent. If the machine has exited, the error says so and includes its console output.
fn connect(parent: &dyn Parent, step: &str) -> Result<UnixStream, EngineError> {
    parent.connect().or_else(|error| {
        parent.check(step)?;
        Err(error)
    })
}

/// Assigns an address to the machine's network interface.
///
/// # Errors
/// [`EngineError`] if the agent cannot be reached or fails to set the address.
pub fn set_address(parent: &dyn Parent, link: network::Link, deadline: Duration) -> Result<(), EngineError> {
    let address = ToAgent::Address(link.interface());
    with_agent(parent, "setting the guest's address", deadline, |client| client.request_done(&address))
}

/// Records on the disk what the warm-up starts. A disk that is full or read-only does not fail the build.
pub fn record_start(parent: &dyn Parent, start: &start::Start, deadline: Duration) {
    let recorded = with_agent(parent, "recording the warm-up", deadline, |client| {
        if client.capabilities()?.builds { client.write_file(START_FILE, &start::encode(start)) } else { Ok(()) }
    });
    recorded.unwrap_or_else(|error| tracing::warn!(%error, "another size of this template will not start its programs"));
}

/// Starts what the template of a kept disk has started after its boot, or without `starts_programs` only describes its image. A
/// program that fails does not fail the boot, so that a user can repair it.
///
/// # Errors
/// [`EngineError`] if the machine exits.
pub fn start_recorded(parent: &dyn Parent, starts_programs: bool, deadline: Duration) -> Result<(), EngineError> {
    const STEP: &str = "starting the template's programs";

    let (record, script) = with_agent(parent, STEP, deadline, |client| {
        Ok((client.read_file(START_FILE)?, client.read_file(start::WARM_SCRIPT)?))
    })?;
    let mut warm = start::decode(&record).unwrap_or_default().warm;
    if !script.is_empty() {
        start::add_warm_script(&mut warm);
    }
    if !starts_programs {
        warm = WarmUp { of_image: warm.of_image, ..WarmUp::default() };
    }

    if let Err(error) = warm_up(parent, &warm, deadline) {
        tracing::warn!(%error, "a machine boots without some programs of its template");
    }
    parent.check(STEP)
}

/// Runs the build's warm-up steps in the guest.
///
/// # Errors
/// [`EngineError`] if a command fails or the guest is not ready in time.
pub fn warm_up(parent: &dyn Parent, warm: &WarmUp, deadline: Duration) -> Result<(), EngineError> {
    let WarmUp { of_image, command, program, ready, main, .. } = warm;
    if let Some(of_image) = of_image {
        // Older agents cannot store the container image's default user and working directory, so they are left out. A later
        // request that needs these defaults reports an error.
        with_agent(parent, "describing the image", deadline, |client| {
            let has = client.capabilities()?;
            if has.image_defaults {
                client.request_done(&ToAgent::Image(of_image.clone()))?;
            }
            if has.commands {
                let volumes = image_volumes(client)?;
                client.request_done(&ToAgent::ImageVolumes(volumes))?;
            }
            Ok(())
        })?;
    }
    let mut servers = Vec::new();
    if let Some(command) = command {
        let is_left_running = ready.is_some();
        servers.extend(run(parent, "warming up", &shell(command, is_left_running), deadline)?);
    }
    if let Some(program) = program {
        let program = Exec { is_detached: true, ..program.clone() };
        let not_started = |error: EngineError| EngineError {
            kind: ErrorKind::ProgramNotStarted,
            remedy: "specify another command with --warm or --main".to_owned(),
            ..error
        };
        servers.extend(run(parent, "starting the program", &program, deadline).map_err(not_started)?);
    }
    if let Some(main) = main {
        let program = shell(main, false);
        with_agent(parent, "starting the main process", deadline, |client| {
            client.request_done(&ToAgent::StartMain(program.clone()))
        })?;
    }
    warm.readiness_check().map_or(Ok(()), |check| wait_until_ready(parent, &check, &servers, deadline))
}

/// Returns the paths that a guest's container image declares as volumes.
pub(crate) fn image_volumes(client: &mut BlockingClient) -> Result<Vec<String>, AgentError> {
    let record: serde_json::Value = serde_json::from_slice(&client.read_file(IMAGE_FILE)?).unwrap_or_default();
    Ok(record["config"]["Volumes"].as_object().map(|volumes| volumes.keys().cloned().collect()).unwrap_or_default())
}

/// Repeats the readiness check until it succeeds, the deadline passes, or a program that was left running fails.
pub(crate) fn wait_until_ready(
    parent: &dyn Parent,
    check: &Exec,
    servers: &[i32],
    deadline: Duration,
) -> Result<(), EngineError> {
    const STEP: &str = "waiting for readiness";
    let (started, mut failure) = (Instant::now(), None);
    while let Err(mut error) = run(parent, STEP, check, deadline) {
        parent.check(STEP)?;
        if failure.is_none() {
            failure =
                with_agent(parent, STEP, deadline, |client| first_failure(client, servers))?.map(|exit| (exit, Instant::now()));
        }
        if started.elapsed() > deadline || failure.is_some_and(|(_, since)| since.elapsed() > READY_GRACE) {
            if let Some((exit, _)) = failure {
                error.message.push_str(&format!("\nthe background program {}", describe(exit)));
                error.remedy = remedy_for(parent, exit).to_owned();
            } else {
                error.message.push_str(&format!("\nthe guest was not ready within {} s", deadline.as_secs()));
            }
            error.message.push_str(&last_lines(&parent.console()));
            return Err(error);
        }
        pause(started, &READY_POLL_INTERVAL);
    }
    Ok(())
}

fn first_failure(client: &mut BlockingClient, pids: &[i32]) -> Result<Option<Exit>, AgentError> {
    if client.capabilities()?.streaming {
        for pid in pids {
            match client.exchange(&ToAgent::Status { pid: *pid })? {
                FromAgent::Exited(exit) => return Ok(Some(exit)),
                FromAgent::Done => {}
                other => return Err(unexpected(&other)),
            }
        }
    }
    Ok(None)
}

/// Runs an empty shell command, which warms up what a child's first command needs. An image need not have a shell, so a failure is
/// no error.
pub fn run_empty_command(parent: &dyn Parent) {
    if let Err(error) = run(parent, "running an empty command", &shell(":", false), EMPTY_COMMAND_TIMEOUT) {
        tracing::debug!(%error, "the first command in a child will be slower");
    }
}

/// Has the main process evaluate nothing, which runs its fork hooks and the code that every evaluation needs.
///
/// # Errors
/// [`EngineError`] of kind [`ErrorKind::Guest`] if the process has exited, or a hook fails.
pub fn run_empty_evaluation(parent: &dyn Parent) -> Result<(), EngineError> {
    const STEP: &str = "trying the main process in the first child";
    const REQUEST: &[u8] = br#"{"op":"eval","code":"0"}"#;

    let response = with_agent(parent, STEP, EMPTY_COMMAND_TIMEOUT, |client| {
        let bytes = u32::try_from(REQUEST.len()).expect("a short request");
        client.send_all(&[ToAgent::Ask { bytes }, ToAgent::Data(REQUEST.to_vec())])?;
        Ok(client.next_message())
    });
    match response {
        Ok(Err(error @ AgentError::Failed(_))) => Err(guest_error(STEP, &error, &parent.console())),
        // The template's own programs may have ended the child, or keep it busy.
        _ => Ok(()),
    }
}

/// Closes the gate: the agent stops all other guest processes, so that the machine can be frozen as a template.
///
/// # Errors
/// [`EngineError`] of kind [`ErrorKind::Guest`] that lists the secrets and connections which prevent sealing.
pub fn close_gate(parent: &dyn Parent, rules: GateRules, deadline: Duration) -> Result<(), EngineError> {
    let found = with_agent(parent, "sealing", deadline, |client| match client.exchange(&ToAgent::Gate(rules))? {
        FromAgent::Gated { found } => Ok(found),
        other => Err(unexpected(&other)),
    })?;
    if found.is_empty() {
        return Ok(());
    }
    let list: Vec<String> = found.iter().take(32).map(|line| line.chars().take(256).collect()).collect();
    Err(EngineError {
        kind: ErrorKind::Guest,
        message: format!("the guest contains secrets or connections that every child would share:\n  {}", list.join("\n  ")),
        remedy: "remove the listed items from the image or warm-up, or pass --allow-secrets or --allow-connections".to_owned(),
    })
}

fn shell(command: &str, is_detached: bool) -> Exec {
    let arguments = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    Exec { arguments, is_detached, ..Exec::default() }
}

/// Runs a program and fails unless it succeeds. A detached one becomes a command of the template, and its PID is returned.
fn run(parent: &dyn Parent, step: &str, program: &Exec, deadline: Duration) -> Result<Option<i32>, EngineError> {
    let (mut output, mut detached) = (Vec::new(), None);
    let exit = with_agent(parent, step, deadline, |client| {
        let is_command = program.is_detached && client.capabilities()?.commands;
        let request = if is_command { ToAgent::StartCommand(program.clone()) } else { ToAgent::Exec(program.clone()) };
        let mut message = client.exchange(&request)?;
        loop {
            match message {
                FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) => {
                    output.extend(bytes);
                    let excess = output.len().saturating_sub(OUTPUT_TAIL);
                    output.drain(..excess);
                }
                FromAgent::Exited(exit) => return Ok(exit),
                FromAgent::Started { pid } => {
                    detached = Some(pid);
                    return Ok(Exit::Status(0));
                }
                other => return Err(unexpected(&other)),
            }
            message = client.next_message()?;
        }
    })?;
    if exit == Exit::Status(0) {
        return Ok(detached);
    }
    let how = describe(exit);
    let output = String::from_utf8_lossy(&output);
    let command = match &program.arguments[..] {
        [_shell, flag, command] if flag == "-c" => command.clone(),
        arguments => arguments.join(" "),
    };
    let message = format!("{step}: `{command}` {how}; output:\n  {}", output.trim_end().replace('\n', "\n  "));
    Err(EngineError { kind: ErrorKind::Guest, message, remedy: remedy_for(parent, exit).to_owned() })
}

fn remedy_for(parent: &dyn Parent, exit: Exit) -> &'static str {
    if is_illegal_instruction(exit) && parent.lacks_avx() { AVX_HINT } else { "fix the command and build again" }
}

fn describe(exit: Exit) -> String {
    match exit {
        Exit::Status(status) => format!("exited with status {status}"),
        Exit::Signal(signal) => format!("was killed by signal {signal}"),
    }
}

/// Connects to the agent and runs `action`. An error includes the console output.
fn with_agent<T>(
    parent: &dyn Parent,
    step: &str,
    deadline: Duration,
    action: impl FnOnce(&mut BlockingClient) -> Result<T, AgentError>,
) -> Result<T, EngineError> {
    let stream = connect(parent, step)?;
    let outcome = std::thread::scope(|scope| {
        let (_running, ended) = mpsc::channel::<()>();
        if let Some((is_cancelled, stream)) = parent.cancel_flag().zip(stream.try_clone().ok()) {
            scope.spawn(move || {
                while ended.recv_timeout(CANCEL_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if is_cancelled.load(Ordering::Relaxed) {
                        // This ends the blocked read.
                        return stream.shutdown(Shutdown::Both).unwrap_or_default();
                    }
                }
            });
        }
        BlockingClient::handshake(stream, deadline).and_then(|mut client| action(&mut client))
    });
    outcome.or_else(|error| {
        parent.check(step)?;
        Err(guest_error(step, &error, &parent.console()))
    })
}
