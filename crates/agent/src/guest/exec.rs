//! Runs programs: [attached](super::attached) to a session, detached, or as the warm main process.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::{OFlags, Uid};
use rustix::pty::OpenptFlags;
use vsock::VsockStream;

use super::attached::Attached;
use super::controls::Inbox;
use super::isolation::Isolation;
use super::main_process::MainProcess;
use super::reaper::pid_of;
use super::response::{failed, refused, respond};
use super::streams::{Program, resize};
use super::users::{User, user};
use super::{Guest, console, lookup, variables};
use crate::protocol::{Exec, FrameError, FromAgent, ImageDefaults, MAIN_MESSAGE_MAX, PIECE, receive_pieces, send};
use crate::sys;

/// Runs a program for a session.
pub(super) fn run(
    guest: &Guest,
    stream: &mut VsockStream,
    inbox: Option<&Inbox<'_>>,
    program: &Exec,
) -> Result<(), FrameError> {
    match start(guest, program, &Isolation::default()) {
        Ok(Running::Detached(pid)) => send(stream, &FromAgent::Started { pid }),
        Ok(Running::Attached(program)) => {
            let mut attached = Attached::new(program);
            let ended = attached.relay(stream, inbox.map(|inbox| &inbox.pipe));
            let exit = guest.reaper.wait(attached.pid);
            attached.leave_running();
            ended.and_then(|()| send(stream, &FromAgent::Exited(exit)))
        }
        Err(error) => send(stream, &failed(&format!("starting {}", name_of(program)), &error)),
    }
}

/// Returns the name of a program, for messages.
pub(super) fn name_of(program: &Exec) -> &str {
    program.arguments.first().map_or("the program", String::as_str)
}

/// Runs a program with the container image's user and working directory as defaults.
pub(super) fn run_as_image(
    guest: &Guest,
    stream: &mut VsockStream,
    inbox: Option<&Inbox<'_>>,
    program: Exec,
) -> Result<(), FrameError> {
    let Some(ImageDefaults { directory, user }) = guest.of_image() else {
        return send(stream, &refused(crate::protocol::NO_IMAGE_DEFAULTS));
    };
    let (directory, user) = (program.directory.clone().or(directory), program.user.clone().or(user));
    run(guest, stream, inbox, &Exec { directory, user, ..program })
}

/// Starts the warm main process.
pub(super) fn start_main(guest: &Guest, program: &Exec) -> io::Result<()> {
    let exists = || io::Error::other("a main process is already running");
    if guest.main.get().is_some() {
        return Err(exists());
    }
    let user = program.user.as_deref().map(user).transpose()?;
    let command = command(guest, program, user.as_ref(), None, &Isolation::default())?;
    let main = MainProcess::start(&guest.reaper, &guest.oom, command, console::open()?)?;
    guest.main.set(main).map_err(|_| exists())
}

/// Forwards a request to the main process and its response to the host. If `is_streaming`, also forwards its output.
pub(super) fn forward_to_main(
    guest: &Guest,
    stream: &mut VsockStream,
    bytes: u32,
    is_streaming: bool,
) -> Result<(), FrameError> {
    let len = usize::try_from(bytes).unwrap_or(usize::MAX);
    if len > MAIN_MESSAGE_MAX {
        return send(
            stream,
            &refused(&format!("the request is too large: {len} bytes, at most {MAIN_MESSAGE_MAX} are allowed")),
        );
    }
    let request = receive_pieces(stream, len)?;
    let result = match guest.main.get() {
        None => Err(io::Error::other("the machine has no warm main process")),
        Some(main) => main.request(&request, is_streaming.then_some(&mut *stream)),
    };
    match result {
        Err(error) => respond(stream, Err(error)),
        Ok(reply) => {
            send(stream, &FromAgent::Reply { bytes: u32::try_from(reply.len()).expect("at most 1 MiB") })?;
            reply.chunks(PIECE).try_for_each(|piece| send(stream, &FromAgent::Data(piece.to_vec())))
        }
    }
}

/// Variables that disable AVX in libraries. OpenSSL's mask clears XSAVE, AVX, AVX2, AVX-512 and vector AES; numpy takes a list.
const NO_AVX: [(&str, &str); 2] = [
    ("OPENSSL_ia32cap", "~0x1c00000000000000:~0x600dc230020"),
    ("NPY_DISABLE_CPU_FEATURES", "AVX F16C FMA3 AVX2 AVX512F AVX512CD AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL"),
];

/// Error for a program whose working directory is missing or inaccessible.
#[derive(Debug, thiserror::Error)]
#[error("cannot access working directory {path}: {source}")]
struct WorkingDirectory {
    path: String,
    source: io::Error,
}

enum Running {
    Attached(Program),
    Detached(i32),
}

/// Starts a program that is not detached.
pub(super) fn start_attached(guest: &Guest, program: &Exec, isolation: &Isolation) -> io::Result<Program> {
    let _pid_namespace = isolation.enter_pid_namespace()?;
    match start(guest, program, isolation)? {
        Running::Attached(program) => Ok(program),
        Running::Detached(_) => Err(io::Error::other("a detached program has no streams")),
    }
}

/// Starts a program whose output goes to the console, and returns its PID. `cgroup` is the `cgroup.procs` of its group.
pub(super) fn start_detached(guest: &Guest, program: &Exec, cgroup: Option<File>) -> io::Result<i32> {
    let user = program.user.as_deref().map(user).transpose()?;
    let mut command = command(guest, program, user.as_ref(), cgroup, &Isolation::default())?;
    let console = console::open()?;
    command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console).process_group(0);
    let (child, _end) = guest.reaper.spawn(&mut command)?;
    guest.reaper.forget(pid_of(&child));
    Ok(pid_of(&child))
}

fn start(guest: &Guest, program: &Exec, isolation: &Isolation) -> io::Result<Running> {
    if program.is_detached {
        return start_detached(guest, program, None).map(Running::Detached);
    }
    let user = isolation.user(program.user.as_deref())?;
    let mut command = command(guest, program, user.as_ref(), None, isolation)?;
    // Give the pipes or terminal to the program's user. Otherwise the program could not reopen them through /dev/stdout.
    let owner = user.map(|user| Uid::from_raw(user.uid));
    if let Some((rows, columns)) = program.terminal {
        let (ours, its) = terminal(rows, columns)?;
        rustix::fs::fchown(&its, owner, None)?;
        command.stdin(its.try_clone()?).stdout(its.try_clone()?).stderr(its);
        sys::with_terminal(&mut command);
        let (child, end) = guest.reaper.spawn(&mut command)?;
        let (input, output) = (File::from(ours.try_clone()?), File::from(ours.try_clone()?));
        rustix::io::ioctl_fionbio(&ours, true)?;
        let outputs = [Some(output), None];
        return Ok(Running::Attached(Program { pid: pid_of(&child), end, input: Some(input), outputs, terminal: Some(ours) }));
    }
    let pipe = || {
        let (reader, writer) = io::pipe()?;
        if owner.is_some() {
            rustix::fs::fchown(&reader, owner, None)?;
        }
        Ok::<_, io::Error>((reader, writer))
    };
    let ((output, its_output), (errors, its_errors)) = (pipe()?, pipe()?);
    command.stdout(its_output).stderr(its_errors).process_group(0);
    let input = if program.has_input {
        let (its_input, input) = pipe()?;
        command.stdin(its_input);
        Some(File::from(OwnedFd::from(input)))
    } else {
        command.stdin(Stdio::null());
        None
    };
    let (child, end) = guest.reaper.spawn(&mut command)?;
    let outputs = [output, errors].map(|pipe| File::from(OwnedFd::from(pipe)));
    // Dropping the command closes the agent's copies of the program's pipe ends. Otherwise the pipes would never reach EOF.
    drop(command);
    for pipe in input.iter().chain(&outputs) {
        rustix::io::ioctl_fionbio(pipe, true)?;
    }
    Ok(Running::Attached(Program { pid: pid_of(&child), end, input, outputs: outputs.map(Some), terminal: None }))
}

/// Builds the command with its environment, working directory, user, cgroup and mount namespace.
fn command(
    guest: &Guest,
    program: &Exec,
    user: Option<&User>,
    cgroup: Option<File>,
    isolation: &Isolation,
) -> io::Result<Command> {
    let (name, arguments) = program.arguments.split_first().ok_or_else(|| io::Error::other("no program specified"))?;
    // If the program runs as the container image's default user, the image's variables (such as `HOME`) override those derived
    // from /etc/passwd.
    let is_image_user = guest.of_image().is_some_and(|image| image.user == program.user);
    let mut environment = environment(program, user, is_image_user);
    let is_in_template = guest.machine.lock().is_none();
    guest.trust.add_variables(&mut environment);
    guest.random.hooks.add_to(&mut environment, is_in_template);
    // Set `HOSTNAME` only after a fork. A program started in a template would keep the template's hostname in every child.
    if !is_in_template {
        environment.insert(0, ("HOSTNAME".to_owned(), rustix::system::uname().nodename().to_string_lossy().into_owned()));
    }
    let directory = program.directory.as_deref().unwrap_or("/");
    if let Err(error) = isolation.metadata(Path::new(directory)) {
        return Err(io::Error::new(error.kind(), WorkingDirectory { path: directory.to_owned(), source: error }));
    }
    let mut command = match user {
        None if !isolation.has_namespaces() => {
            let search = environment.iter().rfind(|(name, _)| name == "PATH").map_or("", |(_, value)| value);
            lookup::program(name, search, Path::new(directory))
        }
        // Whether the user may execute a file can only be checked after switching to that user and namespace, so leave the
        // lookup to `execvp`.
        _ => Command::new(name),
    };

    // This needs root, so it precedes the change of user.
    isolation.enter_directory(&mut command, directory)?;
    if let Some(cgroup) = cgroup {
        sys::in_cgroup(&mut command, cgroup);
    }
    if let Some(user) = user {
        sys::as_user(&mut command, user.uid, user.gid, user.groups.clone());
    }
    command.args(arguments).env_clear().envs(environment);
    Ok(command)
}

/// Builds a program's environment. If a name occurs more than once, the last value wins.
fn environment(program: &Exec, user: Option<&User>, is_image_user: bool) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = Vec::new();
    let mut add = |name: &str, value: &str| all.push((name.to_owned(), value.to_owned()));
    variables::DEFAULTS.iter().for_each(|(name, value)| add(name, value));
    if let Ok(tunables) = std::env::var("GLIBC_TUNABLES") {
        // The kernel saves no AVX state (docs/guide/templates.md). Disable AVX in glibc and in libraries that detect CPU
        // features themselves.
        add("GLIBC_TUNABLES", &tunables);
        NO_AVX.iter().for_each(|(name, value)| add(name, value));
    }
    let of_user = user.map(User::variables).unwrap_or_default();
    of_user.iter().for_each(|(name, value)| add(name, value));
    // The container image's variables.
    variables::of_image().iter().for_each(|(name, value)| add(name, value));
    // Any other user with an account gets that account's `HOME` and related variables.
    if user.is_some_and(|user| user.account.is_some()) && !is_image_user {
        of_user.iter().for_each(|(name, value)| add(name, value));
    }
    if program.terminal.is_some() {
        add("TERM", "xterm");
    }
    variables::of_machine().iter().for_each(|(name, value)| add(name, value));
    program.environment.iter().for_each(|(name, value)| add(name, value));
    all
}

/// Opens a pseudoterminal and returns the agent's end and the program's end.
fn terminal(rows: u16, columns: u16) -> io::Result<(OwnedFd, OwnedFd)> {
    let ours = rustix::pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    rustix::pty::grantpt(&ours)?;
    rustix::pty::unlockpt(&ours)?;
    let name = rustix::pty::ptsname(&ours, Vec::new())?;
    let its = rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, rustix::fs::Mode::empty())?;
    resize(&ours, rows, columns)?;
    Ok((ours, its))
}
