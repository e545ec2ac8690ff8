//! The machines that a stop has failed to preserve. The cluster may have no quorum by then, so the node keeps the list in its store,
//! and passes it to the log when it starts again.

use std::io;
use std::path::Path;

use api::wire::Machine;
use node::{NodeError, Notes, Store};
use types::MachineId;

use super::Entry;
use crate::LocalNode;

const KIND: &str = "stop-report-1";
const KEY: &str = "lost";

/// The machines that were lost in stops, and that the log has not been told about.
#[derive(Clone, Debug, Default)]
pub struct StopReport {
    /// The machines, each with the cause of its end.
    pub lost: Vec<Entry>,
}

/// Returns the machines that the stopped node with this data directory has failed to preserve.
///
/// # Errors
/// If the report exists, but cannot be read.
pub fn lost_at_last_stop(data: &Path) -> io::Result<Vec<Machine>> {
    let lost: Vec<Entry> = Notes::peek(data, KIND, KEY)?.unwrap_or_default();
    Ok(lost.into_iter().map(|entry| entry.machine).collect())
}

impl StopReport {
    /// Returns the report in a store.
    #[must_use]
    pub fn read(store: &Store) -> Self {
        Self { lost: store.notes().get(KIND, KEY).unwrap_or_default() }
    }

    /// Adds a machine of this node.
    pub fn add(&mut self, local: &LocalNode, id: MachineId, detail: String) {
        if let Ok(machine) = local.machine(id) {
            let mut entry = Entry::of(&machine, local.id());
            entry.set_lost(detail, identity::clock::now_ms());
            self.lost.push(entry);
        }
    }

    /// Replaces the report in a store. Blocks on the disk.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub fn write(&self, store: &Store) -> Result<(), NodeError> {
        if self.lost.is_empty() {
            store.notes().remove(KIND, KEY)?;
        } else {
            store.notes().put(KIND, KEY, &self.lost)?;
        }
        Ok(())
    }
}
