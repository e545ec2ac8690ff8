//! `farfork docker`.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::Args;
use docker::{Server, Settings, Size};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};

use super::error::CliError;
use super::output::{print, printable};
use super::{Context, size};

/// Variables that would lead Docker's clients to another engine, or make them use TLS.
const UNSET: [&str; 4] = ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"];
/// Variables that select the classic builder, and make Testcontainers use published ports. Its reaper, Ryuk, would have to mount
/// the socket, so the server removes its containers instead.
const SET: [(&str, &str); 4] = [
    ("DOCKER_BUILDKIT", "0"),
    ("TESTCONTAINERS_RYUK_DISABLED", "true"),
    ("TESTCONTAINERS_CONNECTION_MODE", "docker_host"),
    ("TESTCONTAINERS_HOST_OVERRIDE", "127.0.0.1"),
];

/// Serve Docker's API, so that each container of an unchanged tool is a machine
///
/// Containers and images are kept in the cluster, and outlive this command. Only you can open the socket. With a command, the
/// exit code is that command's, or 125 if farfork itself failed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork docker -- docker run --rm alpine uname -a
  farfork docker --ram 4GiB -- python run_evaluation.py
  farfork docker --listen ~/docker.sock        # prints the variables to export")]
pub struct Arguments {
    /// Serve at this Unix socket; without a command, until interrupted
    #[arg(long, value_name = "PATH", required_unless_present = "command")]
    listen: Option<PathBuf>,
    /// RAM of containers that have no memory limit
    #[arg(long, value_name = "SIZE", value_parser = size::parse, default_value = "1GiB")]
    ram: u64,
    /// Virtual CPUs of containers that have no CPU limit
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=32))]
    vcpus: u64,
    /// Accept writable bind mounts: copy them in when a container starts, and its changed files back after each exec and when it exits
    #[arg(long)]
    copy_binds: bool,
    /// With --copy-binds, also delete the files that a container has deleted, unless they have changed on this host
    #[arg(long, requires = "copy_binds")]
    copy_deletions: bool,
    /// Command to run with `DOCKER_HOST` set
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let Arguments { listen, ram, vcpus, copy_binds, copy_deletions, command } = arguments;
    let warn = |text: &str| stderr_line!("warning: {}", printable(text));
    let settings =
        Settings { size: Size { memory_bytes: ram, vcpus }, copies_binds: copy_binds, copies_deletions: copy_deletions, warn };
    let server = Server::connect(context.client.clone(), settings).await?;
    let directory = listen
        .is_none()
        .then(|| tempfile::Builder::new().prefix("farfork-").tempdir())
        .transpose()
        .map_err(CliError::Runtime)?;
    let socket = listen.or_else(|| Some(directory.as_ref()?.path().join("docker.sock"))).unwrap_or_default();
    let socket = std::path::absolute(socket).map_err(CliError::Runtime)?;
    let listener = bind(&socket)?;
    let mut variables = vec![("DOCKER_HOST", format!("unix://{}", socket.display()))];
    variables.extend(SET.map(|(name, value)| (name, value.to_owned())));
    let outcome = tokio::select! {
        never = server.serve(listener) => match never {},
        outcome = supervise(&command, &variables) => outcome,
    };
    fs::remove_file(&socket).unwrap_or_default();
    tokio::select! {
        () = server.close() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    outcome
}

/// Listens at a path, in place of the socket of a process that was killed.
fn bind(socket: &Path) -> Result<UnixListener, CliError> {
    let is_socket = socket.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
    if is_socket
        && std::os::unix::net::UnixStream::connect(socket).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        fs::remove_file(socket).unwrap_or_default();
    }
    let bound = UnixListener::bind(socket)
        .and_then(|listener| fs::set_permissions(socket, Permissions::from_mode(0o600)).map(|()| listener));
    bound.map_err(|error| CliError::Usage {
        message: format!("cannot listen at {}: {error}", socket.display()),
        remedy: "give --listen a short path that does not exist, in a directory that you can write to".to_owned(),
    })
}

/// Runs the command until it exits. Without one, prints the variables and waits for a signal.
async fn supervise(command: &[OsString], variables: &[(&str, String)]) -> Result<ExitCode, CliError> {
    let stream = |kind| signal(kind).map_err(CliError::Runtime);
    let (mut interrupts, mut terminations, mut hangups) =
        (stream(SignalKind::interrupt())?, stream(SignalKind::terminate())?, stream(SignalKind::hangup())?);
    let mut next_signal = async || {
        tokio::select! {
            _ = interrupts.recv() => Signal::INT,
            _ = terminations.recv() => Signal::TERM,
            _ = hangups.recv() => Signal::HUP,
        }
    };
    let Some((program, arguments)) = command.split_first() else {
        super::forward::raise_file_limit();
        let quoted = |value: &str| shlex::try_quote(value).map_or_else(|_| value.to_owned(), Into::into);
        let lines: Vec<String> = variables.iter().map(|(name, value)| format!("export {name}={}\n", quoted(value))).collect();
        print(lines.concat().as_bytes())?;
        next_signal().await;
        return Ok(ExitCode::SUCCESS);
    };
    let mut child = Command::new(program);
    UNSET.iter().fold(&mut child, Command::env_remove).args(arguments).envs(variables.iter().cloned());
    let mut child = match child.spawn() {
        Ok(child) => child,
        Err(error) => {
            stderr_line!("{}", printable(&format!("error: cannot run {}: {error}", program.display())));
            return Ok(ExitCode::from(if error.kind() == ErrorKind::NotFound { 127 } else { 126 }));
        }
    };
    super::forward::raise_file_limit();
    let pid = Pid::from_child(&child);
    let mut exit = tokio::task::spawn_blocking(move || child.wait());
    let status = loop {
        tokio::select! {
            status = &mut exit => break status.map_err(std::io::Error::other).flatten().map_err(CliError::Runtime)?,
            // The socket stays open while the command cleans up. A terminal sends Ctrl-C to the command too.
            signal = next_signal() => if signal != Signal::INT || !is_in_foreground() {
                kill_process(pid, signal).unwrap_or_default();
            },
        }
    };
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)))
}

fn is_in_foreground() -> bool {
    fs::File::open("/dev/tty").is_ok_and(|terminal| rustix::termios::tcgetpgrp(terminal) == Ok(rustix::process::getpgrp()))
}
