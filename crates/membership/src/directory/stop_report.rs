//! The machines that a stop has failed to preserve. Voters remember losses only in memory, and may stop at the same time. So the
//! node keeps the list in its store, and passes it to the voters when it starts again.

use std::io;
use std::path::Path;

use api::wire::{EndedBecause, Machine};
use node::{NodeError, Notes, Store};
use types::{MachineId, Reason};

use super::{DirectoryRequest, Entry, reporter};
use crate::{LocalNode, Membership};

const KIND: &str = "stop-report-1";
const KEY: &str = "lost";
/// Number of machines in one request, which must stay below 1 MiB.
const BATCH_LEN: usize = 8;

/// The machines that were lost in stops, and that the voters have not been told about.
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
        let now = identity::clock::now_ms();
        if let Some(mut entry) = reporter::entry(local, id, now) {
            entry.machine.ended = Some(EndedBecause { reason: Reason::NodeLost.code().to_owned(), detail, unix_ms: now });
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

    /// Tells the voters that are up about the losses.
    pub async fn send(&self, member: &Membership) {
        for batch in self.lost.chunks(BATCH_LEN) {
            member.ask_voters(DirectoryRequest::AddLost(batch.to_vec())).await;
        }
    }
}
