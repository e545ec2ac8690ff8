//! Finds the running nodes of a local cluster and stops them.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use types::Name;

use super::error::UpError;
use super::flags;
use super::process::{send, wait_for_exit};
use super::state::{Directory, Node, State};

/// Time that a node gets to exit after SIGTERM. It may need 10 s for requests in flight, 30 s for its guests to flush their
/// volumes, and 10 s to publish those. The time for `--on-stop preserve` is added to this.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a node gets to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes that were stopped.
#[derive(Debug, Default)]
pub(super) struct Stopped {
    /// All nodes that were running.
    pub(super) names: Vec<Name>,
    /// Nodes that did not exit after SIGTERM and were killed.
    pub(super) killed: Vec<Name>,
}

impl Node {
    /// Opens a pidfd for the node's process, if it is running.
    fn handle(&self) -> Result<Option<OwnedFd>, UpError> {
        let Some(process) = &self.process else { return Ok(None) };
        process.handle().map_err(|error| UpError::io(format!("/proc/{}", process.pid), error))
    }

    pub(super) fn runs(&self) -> Result<bool, UpError> {
        Ok(self.handle()?.is_some())
    }

    /// Returns the time in which this running node saves its machines at a stop. `None` if it kills them.
    pub(super) fn preserve_timeout(&self) -> Option<Duration> {
        let process = procfs::process::Process::new(self.process.as_ref()?.pid).ok()?;
        flags::preserve_timeout(&process.cmdline().ok()?)
    }
}

impl State {
    /// Returns the number of running nodes.
    pub(super) fn running(&self) -> Result<usize, UpError> {
        let runs: Result<Vec<bool>, UpError> = self.nodes.iter().map(Node::runs).collect();
        Ok(runs?.into_iter().filter(|runs| *runs).count())
    }

    /// Stops the nodes whose index matches `which`, with SIGTERM and then SIGKILL. Removes the namespaces once no node is
    /// running.
    pub(super) fn stop(&mut self, directory: &Directory, which: impl Fn(usize) -> bool) -> Result<Stopped, UpError> {
        let mut stopped = Stopped::default();
        let mut ending = Vec::new();
        let mut preserve_timeout = Duration::ZERO;
        for (_, node) in self.nodes.iter().enumerate().filter(|(index, _)| which(*index)) {
            if let Some(handle) = node.handle()? {
                preserve_timeout = preserve_timeout.max(node.preserve_timeout().unwrap_or_default());
                send(&handle, Signal::TERM);
                stopped.names.push(node.name.clone());
                ending.push((node, handle));
            }
        }

        let deadline = Instant::now() + preserve_timeout + SHUTDOWN_TIMEOUT;
        for (node, handle) in &ending {
            if !wait_for_exit(handle, deadline) {
                send(handle, Signal::KILL);
                stopped.killed.push(node.name.clone());
            }
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        for (node, handle) in &ending {
            if !wait_for_exit(handle, deadline) {
                let pid = node.process.as_ref().map_or(0, |process| process.pid);
                return Err(UpError::Unkillable { name: node.name.to_string(), pid });
            }
        }
        drop(ending);
        for (_, node) in self.nodes.iter_mut().enumerate().filter(|(index, _)| which(*index)) {
            node.process = None;
        }
        if self.running()? == 0
            && let Some(namespaces) = &self.namespaces
        {
            namespaces.remove(self.nodes.iter().map(|node| &node.name))?;
            self.namespaces = None;
        }
        directory.write(self)?;
        Ok(stopped)
    }
}
