//! Keeps a machine's variables, which often hold keys, from the forks of its snapshots.
//!
//! The variables are a file in the guest, so every image of the machine has them. Taking them out of the machine for its snapshot
//! would also take them from the programs and branches that start meanwhile. So each fork removes its own copy, before any client
//! can reach it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use agent::protocol::ToAgent;
use agent::sandbox::{FileOperation, FileOrder, VARIABLES};
use control::catalog::Kind;
use types::MachineId;

use super::fork::{ForkFrom, ForkSpec};
use super::in_parallel;
use super::machines::Machines;
use crate::error::NodeError;
use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::guest_error;
use crate::registry::Image;

const TIMEOUT: Duration = Duration::from_secs(60);

impl Machines {
    /// Removes the variables that new children have found in a snapshot. Children in which that fails are killed, and removed from
    /// `running`.
    pub(super) fn drop_variables(
        &self,
        image: &Image,
        spec: &ForkSpec,
        running: &mut Vec<MachineId>,
        failures: &mut Vec<(MachineId, NodeError)>,
    ) {
        if image.lacks_variables.load(Ordering::Relaxed) || continues_machine(image, spec) {
            return;
        }
        // A build seals its template, and sets no such variables.
        let readiness = running.first().and_then(|id| self.known(*id)).and_then(|machine| machine.readiness);
        if readiness.is_none_or(|readiness| readiness.was_gated) {
            return;
        }

        let ids = std::mem::take(running);
        let results = in_parallel(&ids, |id| self.remove_variables(*id));
        if results.iter().all(|result| matches!(result, Ok(false))) {
            image.lacks_variables.store(true, Ordering::Relaxed);
        }

        for (id, result) in ids.into_iter().zip(results) {
            match result {
                Ok(_) => running.push(id),
                Err(error) => {
                    let error = guest_error("removing the variables of the snapshot", &error, &self.console_of(id));
                    failures.push((id, self.end_failed(id, error)));
                }
            }
        }
    }

    /// Returns whether the machine had any variables.
    fn remove_variables(&self, id: MachineId) -> Result<bool, AgentError> {
        let stream = self.engine.connect(id).map_err(|_| AgentError::Gone)?;
        let mut client = BlockingClient::handshake(stream, TIMEOUT)?;
        if !client.capabilities()?.sandbox || client.read_file(VARIABLES)?.is_empty() {
            return Ok(false);
        }

        let order = FileOrder { user: None, path: VARIABLES.to_owned(), operation: FileOperation::Remove };
        client.request_done(&ToAgent::File(order))?;
        Ok(true)
    }
}

/// Returns whether children continue the work of a machine, as those of a branch, a checkpoint, a resume or a move do.
fn continues_machine(image: &Image, spec: &ForkSpec) -> bool {
    let settings = &spec.settings;
    let is_template = image.name.as_ref().is_some_and(|name| Kind::of(&name.name).is_template());
    let is_branch = matches!(spec.from, ForkFrom::Machine(_)) || image.inheritance.is_some() && !is_template;
    let is_of_checkpoint = settings.is_of_checkpoint || settings.inheritance.is_some();

    is_branch || is_of_checkpoint || settings.was.is_some() || settings.is_replacement || settings.is_inspection()
}
