//! Finds the running nodes of a local cluster and stops them.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use types::Name;

use super::error::UpError;
use super::process::{ends_by, send};
use super::state::{Directory, Node, State};

/// How long a node may take to end by itself: it lets requests in flight end for 10 s.
const ENDS_WITHIN: Duration = Duration::from_secs(20);
/// How long a killed process may take to end.
const DIES_WITHIN: Duration = Duration::from_secs(5);

/// The nodes that were stopped.
#[derive(Debug, Default)]
pub(super) struct Stopped {
    /// All that ran.
    pub(super) names: Vec<Name>,
    /// Those of them that did not end by themselves.
    pub(super) killed: Vec<Name>,
}

impl Node {
    /// A pidfd of its process, if that runs.
    fn handle(&self) -> Result<Option<OwnedFd>, UpError> {
        let Some(process) = &self.process else { return Ok(None) };
        process.handle().map_err(|error| UpError::io(format!("/proc/{}", process.pid), error))
    }

    pub(super) fn runs(&self) -> Result<bool, UpError> {
        Ok(self.handle()?.is_some())
    }
}

impl State {
    /// How many of its nodes run.
    pub(super) fn running(&self) -> Result<usize, UpError> {
        let runs: Result<Vec<bool>, UpError> = self.nodes.iter().map(Node::runs).collect();
        Ok(runs?.into_iter().filter(|runs| *runs).count())
    }

    /// Stops the nodes with these indices, which are asked first and then killed. With the last one the namespaces are removed.
    pub(super) fn stop(&mut self, directory: &Directory, which: impl Fn(usize) -> bool) -> Result<Stopped, UpError> {
        let mut stopped = Stopped::default();
        let mut ending = Vec::new();
        for (_, node) in self.nodes.iter().enumerate().filter(|(index, _)| which(*index)) {
            if let Some(handle) = node.handle()? {
                send(&handle, Signal::TERM);
                stopped.names.push(node.name.clone());
                ending.push((node, handle));
            }
        }
        let deadline = Instant::now() + ENDS_WITHIN;
        for (node, handle) in &ending {
            if !ends_by(handle, deadline) {
                send(handle, Signal::KILL);
                stopped.killed.push(node.name.clone());
            }
        }
        let deadline = Instant::now() + DIES_WITHIN;
        for (node, handle) in &ending {
            if !ends_by(handle, deadline) {
                let pid = node.process.as_ref().map_or(0, |process| process.pid);
                return Err(UpError::Immortal { name: node.name.to_string(), pid });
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
