//! Building a template: a machine is booted, warmed up, sealed in its agent's gate, and frozen.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use agent::protocol::{Exec, Exit, FromAgent, GateRules, OfImage, REVISION_LONG, REVISION_STREAMING, ToAgent};
pub use api::wire::Stage;
use types::MemorySize;

use super::network::Link;
use super::talk::{Talk, TalkError, nonsense};
use super::{guest_error, identity, last_lines};
use crate::engine::{EngineError, ErrorKind};
use api::wire::ModelChoice;

/// What a template is built from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildOrder {
    /// `vmlinux` or `bzImage`.
    pub kernel: PathBuf,
    /// The initial RAM disk with the agent.
    pub initrd: PathBuf,
    /// An ext4 file system, which is copied to the start of the disk.
    pub rootfs: PathBuf,
    /// Size of its RAM.
    pub memory: MemorySize,
    /// Number of virtual CPUs.
    pub vcpus: u8,
    /// The CPU model that the guest sees.
    pub cpu_model: ModelChoice,
    /// Size of the disk; `None`: as large as the file system.
    pub disk: Option<MemorySize>,
    /// Whether its network card is connected while it is warmed up.
    pub network: bool,
    /// Added to the kernel's command line.
    pub kernel_arguments: String,
    /// How it is warmed up.
    pub warm: WarmUp,
    /// What the guest may contain when it is sealed.
    pub rules: GateRules,
    /// How long each stage in the guest may take.
    pub deadline: Duration,
}

/// How a template is warmed up. Commands are for the guest's shell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WarmUp {
    /// What the image of the root file system says of its programs, if it is known.
    pub of_image: Option<OfImage>,
    /// A command that is run to its end, or, with `ready`, left running.
    pub command: Option<String>,
    /// A program that is left running, without a shell.
    pub program: Option<Exec>,
    /// A command that is tried until it succeeds.
    pub ready: Option<String>,
    /// The main process, which answers requests in children.
    pub main: Option<String>,
}

/// How long a stage took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageTime {
    /// The stage.
    pub stage: Stage,
    /// How long it took.
    pub took: Duration,
}

/// How often an agent that does not listen yet is tried again.
const BOOT_ROUND: Duration = Duration::from_millis(250);
/// How often a template is asked whether it is ready.
const READY_ROUND: Duration = Duration::from_secs(1);
/// How long the readiness check goes on after the server has failed, in case the server's script left something running.
const READY_GRACE: Duration = Duration::from_secs(5);
/// How long the agent may take to greet: far more than it does, far less than booting.
const GREETING: Duration = Duration::from_secs(20);
/// How much output of a warm-up that failed stands in the error.
const OUTPUT_TAIL: usize = 2048;

/// A machine that is being made into a template, as the engine provides it.
pub trait Parent {
    /// A stream to the agent's port.
    ///
    /// # Errors
    /// [`EngineError`] if the machine has ended.
    fn connect(&self) -> Result<UnixStream, EngineError>;
    /// Returns an error that says how the machine ended, if it has.
    ///
    /// # Errors
    /// [`EngineError`] if it has.
    fn check(&self, step: &str) -> Result<(), EngineError>;
    /// Its console output.
    fn console(&self) -> Vec<u8>;
}

/// Waits until the agent answers.
///
/// # Errors
/// [`EngineError`] if the machine ends, or does not get there in time.
pub fn wait_for_agent(parent: &dyn Parent, deadline: Duration) -> Result<(), EngineError> {
    let started = Instant::now();
    loop {
        parent.check("booting")?;
        match Talk::begin(connect(parent, "booting")?, GREETING) {
            Ok(_) => return Ok(()),
            Err(error @ TalkError::OtherVersion { .. }) => return Err(guest_error("booting", &error, &parent.console())),
            Err(_) if started.elapsed() < deadline => std::thread::sleep(BOOT_ROUND),
            Err(_) => {
                parent.check("booting")?;
                let error = TalkError::Late { deadline };
                return Err(guest_error("booting", &error, &parent.console()));
            }
        }
    }
}

/// Connects to the agent. If the machine has ended meanwhile, the error says so, with its console output.
fn connect(parent: &dyn Parent, step: &str) -> Result<UnixStream, EngineError> {
    parent.connect().or_else(|error| {
        parent.check(step)?;
        Err(error)
    })
}

/// Gives the machine's network card an address.
///
/// # Errors
/// [`EngineError`].
pub fn set_address(parent: &dyn Parent, link: Link, deadline: Duration) -> Result<(), EngineError> {
    let address = ToAgent::Address(identity::address(link));
    talk(parent, "setting its address", deadline, |talk| talk.ask_done(&address))
}

/// Warms the machine up.
///
/// # Errors
/// [`EngineError`].
pub fn warm_up(parent: &dyn Parent, order: &BuildOrder) -> Result<(), EngineError> {
    let WarmUp { of_image, command, program, ready, main } = &order.warm;
    if let Some(of_image) = of_image {
        // An agent of an older farfork says so itself when somebody asks for it.
        talk(parent, "describing the image", order.deadline, |talk| match talk.revision()? {
            ..REVISION_LONG => Ok(()),
            REVISION_LONG.. => talk.ask_done(&ToAgent::Image(of_image.clone())),
        })?;
    }
    let mut servers = Vec::new();
    if let Some(command) = command {
        let is_left_running = ready.is_some();
        servers.extend(run(parent, "warming up", &shell(command, is_left_running), order.deadline)?);
    }
    if let Some(program) = program {
        let program = Exec { is_detached: true, ..program.clone() };
        let not_started = |error: EngineError| EngineError {
            kind: ErrorKind::ProgramNotStarted,
            remedy: "say what is to run instead, with --warm or --main".to_owned(),
            ..error
        };
        servers.extend(run(parent, "starting the program", &program, order.deadline).map_err(not_started)?);
    }
    if let Some(main) = main {
        let program = shell(main, false);
        talk(parent, "starting the main process", order.deadline, |talk| talk.ask_done(&ToAgent::StartMain(program.clone())))?;
    }
    ready.as_ref().map_or(Ok(()), |ready| wait_until_ready(parent, ready, &servers, order.deadline))
}

/// Repeats the readiness check until it succeeds, the time is over, or one of the programs that were left running has failed.
fn wait_until_ready(parent: &dyn Parent, check: &str, servers: &[i32], deadline: Duration) -> Result<(), EngineError> {
    const STEP: &str = "waiting until it is ready";
    let (started, mut failure) = (Instant::now(), None);
    while let Err(mut error) = run(parent, STEP, &shell(check, false), deadline) {
        parent.check(STEP)?;
        if failure.is_none() {
            failure = talk(parent, STEP, deadline, |talk| first_failure(talk, servers))?.map(|exit| (exit, Instant::now()));
        }
        if started.elapsed() > deadline || failure.is_some_and(|(_, since)| since.elapsed() > READY_GRACE) {
            if let Some((exit, _)) = failure {
                error.message.push_str(&format!("\nthe program that it waits for {}", describe(exit)));
            } else {
                error.message.push_str(&format!("\nthe guest was not ready within {} s", deadline.as_secs()));
            }
            error.message.push_str(&last_lines(&parent.console()));
            return Err(error);
        }
        std::thread::sleep(READY_ROUND);
    }
    Ok(())
}

fn first_failure(talk: &mut Talk, pids: &[i32]) -> Result<Option<Exit>, TalkError> {
    if talk.revision()? >= REVISION_STREAMING {
        for pid in pids {
            match talk.exchange(&ToAgent::Status { pid: *pid })? {
                FromAgent::Exited(exit) => return Ok(Some(exit)),
                FromAgent::Done => {}
                other => return Err(nonsense(&other)),
            }
        }
    }
    Ok(None)
}

/// Seals the machine in its agent's gate.
///
/// # Errors
/// [`EngineError`] of kind [`ErrorKind::Guest`] that says what must not be sealed.
pub fn close_gate(parent: &dyn Parent, rules: GateRules, deadline: Duration) -> Result<(), EngineError> {
    let found = talk(parent, "sealing", deadline, |talk| match talk.exchange(&ToAgent::Gate(rules))? {
        FromAgent::Gated { found } => Ok(found),
        other => Err(nonsense(&other)),
    })?;
    if found.is_empty() {
        return Ok(());
    }
    let list: Vec<String> = found.iter().take(32).map(|line| line.chars().take(256).collect()).collect();
    Err(EngineError {
        kind: ErrorKind::Guest,
        message: format!("every child would have what must not be shared:\n  {}", list.join("\n  ")),
        remedy: "take it out of the image or the warm-up; or say --allow-secrets or --allow-connections".to_owned(),
    })
}

fn shell(command: &str, is_detached: bool) -> Exec {
    let arguments = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    Exec { arguments, is_detached, ..Exec::default() }
}

/// Runs a program, which has to succeed. Returns its process id if it is detached.
fn run(parent: &dyn Parent, step: &str, program: &Exec, deadline: Duration) -> Result<Option<i32>, EngineError> {
    let (mut output, mut detached) = (Vec::new(), None);
    let exit = talk(parent, step, deadline, |talk| {
        let mut said = talk.exchange(&ToAgent::Exec(program.clone()))?;
        loop {
            match said {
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
                other => return Err(nonsense(&other)),
            }
            said = talk.hear()?;
        }
    })?;
    if exit == Exit::Status(0) {
        return Ok(detached);
    }
    let how = describe(exit);
    let said = String::from_utf8_lossy(&output);
    // What is detached has no exit: this is a command of a shell.
    let command = program.arguments.last().map_or("", String::as_str);
    let message = format!("{step}: `{command}` {how}; it said:\n  {}", said.trim_end().replace('\n', "\n  "));
    Err(EngineError { kind: ErrorKind::Guest, message, remedy: "correct the command, and build again".to_owned() })
}

fn describe(exit: Exit) -> String {
    match exit {
        Exit::Status(status) => format!("ended with status {status}"),
        Exit::Signal(signal) => format!("was ended by signal {signal}"),
    }
}

/// A conversation with the agent. If it fails, the error has the console output.
fn talk<T>(
    parent: &dyn Parent,
    step: &str,
    deadline: Duration,
    converse: impl FnOnce(&mut Talk) -> Result<T, TalkError>,
) -> Result<T, EngineError> {
    let outcome = Talk::begin(connect(parent, step)?, deadline).and_then(|mut talk| converse(&mut talk));
    outcome.or_else(|error| {
        parent.check(step)?;
        Err(guest_error(step, &error, &parent.console()))
    })
}
