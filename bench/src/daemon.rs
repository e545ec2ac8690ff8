//! A real `farfork node` process, driven through its HTTP API on the Unix socket.

use std::ffi::OsStr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use chaos::launcher::NodeProcess;
use serde_json::Value;
use vm::probe::COMMAND_TIMEOUT;

use crate::http;

/// Returns the given farfork binary, or the one next to this program.
pub(crate) fn program(named: Option<&Path>) -> Result<PathBuf> {
    let beside_this = || -> Result<PathBuf> { Ok(std::env::current_exe()?.with_file_name("farfork")) };
    named.map_or_else(beside_this, |path| Ok(path.to_owned()))
}

/// Idle time after which a connection is reopened. The daemon closes connections that are idle for 10 s.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Timeout for responses and other waits, if a benchmark has set one with [`set_timeout`].
static TIMEOUT: OnceLock<Duration> = OnceLock::new();

/// Shortens the timeout, so that a node that hangs costs little time. Only the first call has an effect.
pub(crate) fn set_timeout(timeout: Duration) {
    TIMEOUT.get_or_init(|| timeout);
}

/// Returns the timeout for responses and other waits.
pub(crate) fn timeout() -> Duration {
    TIMEOUT.get().copied().unwrap_or(Duration::from_secs(600))
}

const SPARE_CHILDREN: &str = "FARFORK_SPARE_CHILDREN";

/// Returns a command for a node that keeps spare children, as it does by default.
pub(crate) fn with_spare_children(program: &Path) -> Command {
    let mut command = Command::new("env");
    command.args(["-u", SPARE_CHILDREN]).arg(program);
    command
}

/// Settings of all nodes. A template stays on the node that made it, and a hot image stays hot between samples. No child is forked
/// before its request. Releases without these settings ignore the variables, and a flag overrides them.
const ENVIRONMENT: [(&str, &str); 3] =
    [(SPARE_CHILDREN, "0"), ("FARFORK_TEMPLATE_COPIES", "1"), ("FARFORK_IMAGE_IDLE_TIMEOUT", "24h")];

/// Gives a command the settings of all nodes, and lets it log only errors by default.
pub(crate) fn set_environment(command: &mut Command) {
    command.envs(ENVIRONMENT).stdin(Stdio::null());
    command.env("FARFORK_LOG", std::env::var_os("FARFORK_LOG").unwrap_or_else(|| "error".into()));
}

/// A `farfork node` process, and a connection to its API socket.
pub(crate) struct Daemon {
    /// The daemon's process and data directory, if this process started it.
    own: Option<(NodeProcess, tempfile::TempDir)>,
    socket: PathBuf,
    connection: UnixStream,
    used: Instant,
}

impl Daemon {
    /// Returns the path of the API socket.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Starts a node and waits until its socket accepts connections. `command` must run farfork, possibly through a wrapper.
    pub(crate) fn start<S: AsRef<OsStr>>(command: Command, more: impl IntoIterator<Item = S>) -> Result<Self> {
        Self::start_in(tempfile::tempdir()?, command, more)
    }

    /// Like [`Self::start`], with the data directory `data` in `directory`.
    pub(crate) fn start_in<S: AsRef<OsStr>>(
        directory: tempfile::TempDir,
        mut command: Command,
        more: impl IntoIterator<Item = S>,
    ) -> Result<Self> {
        let socket = socket_in(&directory);
        set_environment(&mut command);

        let process = NodeProcess::spawn(command, &directory.path().join("data"), &socket, more);
        let mut process = process.context("build farfork, or name it with --farfork PATH")?;
        process.wait_for_socket(COMMAND_TIMEOUT)?;

        let connection = connect(&socket)?;
        Ok(Self { own: Some((process, directory)), socket, connection, used: Instant::now() })
    }

    /// Connects to a daemon that is already running.
    pub(crate) fn attach(socket: &Path) -> Result<Self> {
        let connection = connect(socket)?;
        Ok(Self { own: None, socket: socket.to_owned(), connection, used: Instant::now() })
    }

    /// Returns the daemon's directory, if this process started it.
    pub(crate) fn directory(&self) -> Option<&Path> {
        self.own.as_ref().map(|(_, directory)| directory.path())
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(self.own.as_ref().context("the daemon was not started by this process")?.0.pid())
    }

    /// Opens an additional connection to the daemon's API socket.
    pub(crate) fn connect(&self) -> Result<UnixStream> {
        connect(&self.socket)
    }

    /// Returns the persistent connection, reopening it if it has been idle too long.
    pub(crate) fn connection(&mut self) -> Result<&mut UnixStream> {
        if self.used.elapsed() > IDLE_MAX {
            self.connection = self.connect()?;
        }
        self.used = Instant::now();
        Ok(&mut self.connection)
    }

    pub(crate) fn request(&mut self, method: &str, path: &str, body: &str) -> Result<Value> {
        http::json(&http::request(self.connection()?, method, path, body)?)
    }

    /// Kills the daemon with SIGKILL, and starts `command` with the same data directory.
    pub(crate) fn restart<S: AsRef<OsStr>>(mut self, command: Command, more: impl IntoIterator<Item = S>) -> Result<Self> {
        self.kill()?;
        let (_, directory) = self.own.take().context("the daemon was not started by this process")?;
        Self::start_in(directory, command, more)
    }

    /// Kills the daemon with SIGKILL.
    pub(crate) fn kill(&mut self) -> Result<()> {
        let (process, _) = self.own.as_mut().context("the daemon was not started by this process")?;
        process.kill();
        Ok(())
    }
}

fn connect(socket: &Path) -> Result<UnixStream> {
    let connection = UnixStream::connect(socket).with_context(|| format!("connecting to the API at {}", socket.display()))?;
    connection.set_read_timeout(Some(timeout()))?;
    Ok(connection)
}

fn socket_in(directory: &tempfile::TempDir) -> PathBuf {
    directory.path().join("run/socket")
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some((process, _)) = &mut self.own {
            process.stop(COMMAND_TIMEOUT);
        }
    }
}
