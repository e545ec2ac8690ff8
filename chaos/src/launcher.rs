//! Starts `farfork` nodes for tests, benchmarks and chaos runs.
//!
//! A [`NodeProcess`] is one node that its caller starts and stops. A [`LocalCluster`] leaves that to `farfork up`. Callers pass the
//! [`Command`] that runs the program, so they choose the build, the environment and the network namespace.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use thiserror::Error;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The ports that [`free_address`] returns. Linux gives only higher ones to sockets that ask for any port.
const PORTS: Range<u16> = 10_000..17_000;
/// One abstract socket for each port that [`free_address`] has returned.
static RESERVATIONS: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());

/// Reason why a node could not be started.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum LaunchError {
    #[error("cannot run {command}: {source}")]
    Io { command: String, source: io::Error },
    #[error("{command} has exited with {status}")]
    Exited { command: String, status: ExitStatus },
    #[error("{command} was not ready after {timeout:?}")]
    Timeout { command: String, timeout: Duration },
}

/// A `farfork node` process. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    socket: PathBuf,
    /// The command line, for error messages.
    command: String,
}

impl NodeProcess {
    /// Adds `node`, its paths and `flags` to a command that runs `farfork`, and starts it. The node is not ready yet.
    ///
    /// # Errors
    /// If the program cannot be run.
    pub fn spawn<S: AsRef<OsStr>>(
        mut command: Command,
        data: &Path,
        socket: &Path,
        flags: impl IntoIterator<Item = S>,
    ) -> Result<Self, LaunchError> {
        // A node that is only being cleaned up must not spend time on saving. The caller's flags and variables take precedence.
        if command.get_envs().all(|(name, _)| name != "FARFORK_ON_STOP") {
            command.env("FARFORK_ON_STOP", "kill");
        }
        command.arg("node").arg("--data").arg(data).arg("--socket").arg(socket).args(flags).stdout(Stdio::null());

        let child = command.spawn().map_err(|source| io_error(&command, source))?;
        Ok(Self { child, socket: socket.to_owned(), command: describe(&command) })
    }

    /// Waits until the node's socket accepts connections.
    ///
    /// # Errors
    /// If the node exits first, or on timeout.
    pub fn wait_for_socket(&mut self, timeout: Duration) -> Result<(), LaunchError> {
        let socket = self.socket.clone();
        self.wait_until(timeout, || UnixStream::connect(&socket).is_ok())
    }

    /// Waits until `is_ready` returns true.
    ///
    /// # Errors
    /// If the node exits first, or on timeout.
    pub fn wait_until(&mut self, timeout: Duration, mut is_ready: impl FnMut() -> bool) -> Result<(), LaunchError> {
        let deadline = Instant::now() + timeout;
        loop {
            // Ask for the status first: a node may become ready and exit between the two checks.
            let status = self.wait_for_exit(Duration::ZERO);
            if is_ready() {
                return Ok(());
            }

            if let Some(status) = status {
                return Err(LaunchError::Exited { command: self.command.clone(), status });
            }
            if Instant::now() > deadline {
                return Err(LaunchError::Timeout { command: self.command.clone(), timeout });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the exit status, or `None` if the node still runs after `timeout`.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            let status = self.child.try_wait().ok().flatten();
            if status.is_some() || Instant::now() >= deadline {
                return status;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGTERM, on which the node stops its machines and removes its cgroups. Kills it if that takes longer than `timeout`.
    pub fn stop(&mut self, timeout: Duration) {
        // The PID of a process that has been waited for may belong to another one.
        if self.wait_for_exit(Duration::ZERO).is_none() && kill_process(Pid::from_child(&self.child), Signal::TERM).is_ok() {
            self.wait_for_exit(timeout);
        }
        self.kill();
    }

    /// Kills the node as a crash would, and waits for its end. Does nothing if it has ended.
    pub fn kill(&mut self) {
        if self.child.kill().is_ok() {
            self.child.wait().map(drop).unwrap_or_default();
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Makes `data` the directory of a new cluster's first node. `command` must run `farfork`.
///
/// # Errors
/// If `farfork cluster init` fails.
pub fn init_cluster(mut command: Command, data: &Path, name: &str, address: &str) -> Result<(), LaunchError> {
    command.args(["cluster", "init", "--name", name, "--advertise", address, "--data"]).arg(data);
    run(command, "")
}

/// Makes `data` the directory of a member of the cluster that has issued `token`. `command` must run `farfork`.
///
/// # Errors
/// If `farfork cluster join` fails.
pub fn join_cluster(mut command: Command, data: &Path, token: &str) -> Result<(), LaunchError> {
    // All users of a host can see arguments, so the token goes to the standard input.
    command.args(["cluster", "join", "-", "--data"]).arg(data).stdin(Stdio::piped());
    run(command, &format!("{token}\n"))
}

/// The directory of a cluster that `farfork up` starts.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    /// The value of `--data`.
    pub directory: PathBuf,
    /// The file in which `up` records its context, so that the user's own contexts stay as they are.
    pub config: PathBuf,
}

impl LocalCluster {
    /// Returns a command for this cluster. `arguments` begin with `up` or `down`.
    #[must_use]
    pub fn command(&self, program: &Path, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).arg("--data").arg(&self.directory);
        command.env("FARFORK_CONFIG", &self.config).stdin(Stdio::null());
        command
    }
}

/// Returns a loopback address whose UDP and TCP ports are free, for a program that will bind it later.
///
/// A port that the kernel chooses could be given to any other socket in the meantime. Until this process exits, no other call in
/// its network namespace returns the same port.
///
/// # Errors
/// If no port is free.
pub fn free_address() -> io::Result<SocketAddr> {
    // A random order avoids the ports of nodes that an earlier process has left behind on other loopback addresses.
    for port in PORTS.map(|_| fastrand::u16(PORTS)) {
        let name = unix::SocketAddr::from_abstract_name(format!("farfork-launcher-port-{port}"))?;
        let Ok(reservation) = UnixDatagram::bind_addr(&name) else { continue };

        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok() {
            RESERVATIONS.lock().push(reservation);
            return Ok(address);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Runs a command to its end. It gets `input` if its standard input is a pipe.
fn run(mut command: Command, input: &str) -> Result<(), LaunchError> {
    let spawned = command.stdout(Stdio::null()).spawn();
    let mut child = spawned.map_err(|source| io_error(&command, source))?;
    if let Some(mut stdin) = child.stdin.take() {
        // The exit status tells why a program has not read its input.
        stdin.write_all(input.as_bytes()).unwrap_or_default();
    }

    let status = child.wait().map_err(|source| io_error(&command, source))?;
    if status.success() { Ok(()) } else { Err(LaunchError::Exited { command: describe(&command), status }) }
}

fn io_error(command: &Command, source: io::Error) -> LaunchError {
    LaunchError::Io { command: describe(command), source }
}

/// Returns the command line without the environment, which may hold secrets.
fn describe(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    format!("`{}`", words.join(" "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn spawn(script: &str) -> NodeProcess {
        let mut command = Command::new("sh");
        command.args(["-c", script]).env("SECRET", "hunter2");
        NodeProcess::spawn(command, Path::new("data"), Path::new("/nonexistent/socket"), ["--flag"]).unwrap()
    }

    #[test]
    fn failed_start_names_the_command_and_the_cause() {
        for (script, timeout, cause) in [("exit 4", TIMEOUT, "exit status: 4"), ("exec sleep 60", Duration::ZERO, "not ready")]
        {
            let message = spawn(script).wait_for_socket(timeout).unwrap_err().to_string();
            assert!(message.contains("node --data data --socket /nonexistent/socket --flag"), "{message}");
            assert!(message.contains(cause) && !message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn dropped_node_is_gone() {
        let node = spawn("exec sleep 60");
        let process = PathBuf::from(format!("/proc/{}", node.pid()));
        assert!(process.exists());

        drop(node);
        assert!(!process.exists());
    }

    #[test]
    fn free_addresses_are_distinct_and_not_ephemeral() {
        let ports: BTreeSet<u16> = (0..50).map(|_| free_address().unwrap().port()).collect();
        assert_eq!(ports.len(), 50);
        assert!(ports.iter().all(|port| *port < 32_768), "{ports:?}");
    }
}
