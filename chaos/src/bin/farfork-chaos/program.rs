//! Child processes that are killed when their handle is dropped.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

/// A running child process. Dropping it kills the process.
pub(crate) struct Running {
    handle: OwnedFd,
    output: JoinHandle<io::Result<Output>>,
}

impl Running {
    /// Spawns a command and writes `input` to its stdin.
    pub(crate) fn start(command: &mut Command, input: &str) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let name = command.get_program().to_string_lossy().into_owned();
        let child = command.spawn().with_context(|| format!("failed to run {name}"))?;
        let handle = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
        let input = input.to_owned();
        Ok(Self { handle, output: spawn_blocking(move || communicate(child, &input)) })
    }

    /// Waits for the process to exit, and returns its output and status.
    pub(crate) async fn output(mut self, limit: Duration) -> Result<Output> {
        let output = timeout(limit, &mut self.output).await;
        Ok(output.map_err(|_| anyhow!("timed out after {} s", limit.as_secs()))???)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Ignore the error, because the process may have exited already.
        pidfd_send_signal(&self.handle, Signal::KILL).unwrap_or_default();
    }
}

fn communicate(mut child: Child, input: &str) -> io::Result<Output> {
    let mut stdin = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    // A process may exit without reading all input; its exit code says whether that is a failure.
    stdin.write_all(input.as_bytes()).or_else(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Ok(()),
        _ => Err(error),
    })?;
    drop(stdin);
    child.wait_with_output()
}
