//! Runs programs: for a session with their [streams](super::attached), detached, or as the warm main process.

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
use super::main_process::MainProcess;
use super::reaper::pid_of;
use super::response::{answer, failed, refused};
use super::streams::{Program, resize};
use super::users::{User, user};
use super::{Guest, lookup, variables};
use crate::protocol::{Exec, FrameError, FromAgent, MAIN_MESSAGE_MAX, OfImage, PIECE, receive_pieces, send};
use crate::sys;

/// Runs a program for a session.
pub(super) fn run(guest: &Guest, stream: &mut VsockStream, program: &Exec) -> Result<(), FrameError> {
    match start(guest, program) {
        Ok(Running::Detached(pid)) => send(stream, &FromAgent::Started { pid }),
        Ok(Running::Attached(program)) => {
            let mut attached = Attached::new(program);
            let ended = attached.converse(stream);
            let exit = guest.reaper.wait(attached.pid);
            attached.leave_running();
            ended.and_then(|()| send(stream, &FromAgent::Exited(exit)))
        }
        Err(error) => {
            let name = program.arguments.first().map_or("nothing", String::as_str);
            send(stream, &failed(&format!("starting {name}"), &error))
        }
    }
}

/// Runs a program where and as whom the image wants it, unless the program says something else.
pub(super) fn run_as_image(guest: &Guest, stream: &mut VsockStream, program: Exec) -> Result<(), FrameError> {
    let Some(OfImage { directory, user }) = guest.of_image() else {
        return send(
            stream,
            &refused("its template names no user and directory: it was not built from an image that starts a program"),
        );
    };
    let (directory, user) = (program.directory.clone().or(directory), program.user.clone().or(user));
    run(guest, stream, &Exec { directory, user, ..program })
}

/// Starts the warm main process.
pub(super) fn start_main(guest: &Guest, program: &Exec) -> io::Result<()> {
    let exists = || io::Error::other("there is a main process already");
    if guest.main.get().is_some() {
        return Err(exists());
    }
    let user = program.user.as_deref().map(user).transpose()?;
    let main = MainProcess::start(&guest.reaper, &guest.oom, command(guest, program, user.as_ref())?, console()?)?;
    guest.main.set(main).map_err(|_| exists())
}

/// Passes a request on to the main process, and its response back; if `is_streaming`, its output too.
pub(super) fn ask(guest: &Guest, stream: &mut VsockStream, bytes: u32, is_streaming: bool) -> Result<(), FrameError> {
    let len = usize::try_from(bytes).unwrap_or(usize::MAX);
    if len > MAIN_MESSAGE_MAX {
        return send(stream, &refused(&format!("a request of {len} bytes, where at most {MAIN_MESSAGE_MAX} are allowed")));
    }
    let request = receive_pieces(stream, len)?;
    let asked = match guest.main.get() {
        None => Err(io::Error::other("the machine has no warm main process")),
        Some(main) => main.request(&request, is_streaming.then_some(&mut *stream)),
    };
    match asked {
        Err(error) => answer(stream, Err(error)),
        Ok(reply) => {
            send(stream, &FromAgent::Reply { bytes: u32::try_from(reply.len()).expect("at most 1 MiB") })?;
            reply.chunks(PIECE).try_for_each(|piece| send(stream, &FromAgent::Data(piece.to_vec())))
        }
    }
}

/// OpenSSL's mask takes away XSAVE, AVX, AVX2, AVX-512 and the vector forms of AES; numpy's lists what it would choose from.
const NO_AVX: [(&str, &str); 2] = [
    ("OPENSSL_ia32cap", "~0x1c00000000000000:~0x600dc230020"),
    ("NPY_DISABLE_CPU_FEATURES", "AVX F16C FMA3 AVX2 AVX512F AVX512CD AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL"),
];

/// The directory that a program is to start in is missing.
#[derive(Debug, thiserror::Error)]
#[error("its working directory {path}: {source}")]
struct WorkingDirectory {
    path: String,
    source: io::Error,
}

enum Running {
    Attached(Program),
    Detached(i32),
}

/// Starts a program that is not detached.
pub(super) fn start_attached(guest: &Guest, program: &Exec) -> io::Result<Program> {
    match start(guest, program)? {
        Running::Attached(program) => Ok(program),
        Running::Detached(_) => Err(io::Error::other("a detached program has no streams")),
    }
}

fn start(guest: &Guest, program: &Exec) -> io::Result<Running> {
    let user = program.user.as_deref().map(user).transpose()?;
    let mut command = command(guest, program, user.as_ref())?;
    if program.is_detached {
        let console = console()?;
        command.stdin(Stdio::null()).stdout(console.try_clone()?).stderr(console).process_group(0);
        let (child, _end) = guest.reaper.spawn(&mut command)?;
        guest.reaper.forget(pid_of(&child));
        return Ok(Running::Detached(pid_of(&child)));
    }
    // By their names, as /dev/stdout, streams are opened with the rights of the program's user, whose they are therefore.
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
        rustix::fs::fchown(&reader, owner, None)?;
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
    // With the command go the program's ends of the pipes, or they would never be at their end.
    drop(command);
    for pipe in input.iter().chain(&outputs) {
        rustix::io::ioctl_fionbio(pipe, true)?;
    }
    Ok(Running::Attached(Program { pid: pid_of(&child), end, input, outputs: outputs.map(Some), terminal: None }))
}

/// The program with its environment, directory and user.
fn command(guest: &Guest, program: &Exec, user: Option<&User>) -> io::Result<Command> {
    let (name, arguments) = program.arguments.split_first().ok_or_else(|| io::Error::other("no program was named"))?;
    // What the image says of its own user counts for that one.
    let is_images = guest.of_image().is_some_and(|image| image.user == program.user);
    let mut environment = environment(program, user, is_images);
    // Programs of a template would keep its name in every fork.
    if guest.machine.lock().is_some() {
        environment.insert(0, ("HOSTNAME".to_owned(), rustix::system::uname().nodename().to_string_lossy().into_owned()));
    }
    let directory = program.directory.as_deref().unwrap_or("/");
    if let Err(error) = std::fs::metadata(directory) {
        return Err(io::Error::new(error.kind(), WorkingDirectory { path: directory.to_owned(), source: error }));
    }
    let mut command = match user {
        None => {
            let search = environment.iter().rfind(|(name, _)| name == "PATH").map_or("", |(_, value)| value);
            lookup::program(name, search, Path::new(directory))
        }
        // What that user may run only shows once the process is that user's, so the name is not looked up here.
        Some(user) => {
            let mut command = Command::new(name);
            sys::as_user(&mut command, user.uid, user.gid, user.groups.clone());
            command
        }
    };
    command.args(arguments).env_clear().envs(environment).current_dir(directory);
    Ok(command)
}

/// The environment of a program. If a name comes more than once, the last value counts.
fn environment(program: &Exec, user: Option<&User>, is_images: bool) -> Vec<(String, String)> {
    let mut all: Vec<(String, String)> = Vec::new();
    let mut add = |name: &str, value: &str| all.push((name.to_owned(), value.to_owned()));
    variables::DEFAULTS.iter().for_each(|(name, value)| add(name, value));
    if let Ok(tunables) = std::env::var("GLIBC_TUNABLES") {
        // The kernel saves no AVX state (docs/guide/templates.md), so libraries that choose for themselves must not use it
        // either.
        add("GLIBC_TUNABLES", &tunables);
        NO_AVX.iter().for_each(|(name, value)| add(name, value));
    }
    let of_user = user.map(User::variables).unwrap_or_default();
    of_user.iter().for_each(|(name, value)| add(name, value));
    // What the image itself wants every program to have.
    variables::of_image().iter().for_each(|(name, value)| add(name, value));
    // Another user than the image's, who has an account, has a home of its own.
    if user.is_some_and(|user| user.account.is_some()) && !is_images {
        of_user.iter().for_each(|(name, value)| add(name, value));
    }
    if program.terminal.is_some() {
        add("TERM", "xterm");
    }
    variables::of_machine().iter().for_each(|(name, value)| add(name, value));
    program.environment.iter().for_each(|(name, value)| add(name, value));
    all
}

fn console() -> io::Result<File> {
    File::options().write(true).open("/dev/console")
}

/// A new terminal: the agent's end and the program's.
fn terminal(rows: u16, columns: u16) -> io::Result<(OwnedFd, OwnedFd)> {
    let ours = rustix::pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
    rustix::pty::grantpt(&ours)?;
    rustix::pty::unlockpt(&ours)?;
    let name = rustix::pty::ptsname(&ours, Vec::new())?;
    let its = rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, rustix::fs::Mode::empty())?;
    resize(&ours, rows, columns)?;
    Ok((ours, its))
}
