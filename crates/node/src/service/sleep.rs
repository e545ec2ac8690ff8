//! The node's steps for machines that are paused while they are idle.

use std::sync::Arc;

use types::{MachineId, NodeId};

use super::machines::Machines;
use crate::error::NodeError;
use crate::published::Published;
use crate::registry::MachineGuard;
use crate::settings::{MachineSettings, Record};
use crate::uses::Use;

impl Machines {
    /// Keeps a machine awake until the result is dropped. Returns `None` if it never sleeps, or is not on this node.
    #[must_use]
    pub fn begin_use(&self, id: MachineId) -> Option<Use> {
        self.registry.inspect(id, |machine| machine.terms.idle_ms.map(|_| machine.uses.begin()))?
    }

    /// Marks the next pause of a machine as a sleep on this node, or with `None` as a user's pause.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running.
    pub fn set_asleep_on(&self, guard: &MachineGuard, node: Option<NodeId>) -> Result<(), NodeError> {
        self.registry.change(guard, |machine| machine.asleep_on = node)
    }

    /// Opens the ports of a machine that has fallen asleep before this process started.
    ///
    /// # Errors
    /// [`NodeError`] if a port is in use.
    pub fn open_ports_of(&self, record: Record) -> Result<Arc<[Published]>, NodeError> {
        let id = record.id;
        self.open_ports(id, &MachineSettings::for_resume(record)?.ports)
    }
}
