//! The node's steps of a reboot. The [remains](crate::remains) have the disk until it is [kept](crate::kept).

use std::sync::Arc;
use std::time::Duration;

use agent::sandbox::VARIABLES;
use api::wire::Lifecycle;
use types::{ImageId, MachineId, Secret};

use super::Service;
use crate::engine::Ended;
use crate::error::NodeError;
use crate::guest::guest_error;
use crate::registry::{Machine, MachineGuard};
use crate::volumes::Volume;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the variables that a machine's record has. The records of a group must fit into one entry of the log.
const VARIABLES_BYTES_MAX: usize = 16 << 10;

impl Service {
    /// Remembers the variables that a machine's guest has been given, for its reboots.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running.
    pub fn remember_variables(&self, id: MachineId, entries: &[u8]) -> Result<(), NodeError> {
        self.machines.registry.change_unlocked(id, |machine| {
            let kept = if entries.len() <= VARIABLES_BYTES_MAX { entries } else { &[] };
            machine.variables = Some(Arc::new(Secret::from(String::from_utf8_lossy(kept).into_owned())));
            Ok(())
        })
    }

    /// Gives a machine that has just booted its variables, and restarts the commands that need them or its volumes.
    ///
    /// # Errors
    /// [`NodeError`] if the guest fails. The machine has then ended.
    pub fn restore_variables(&self, guard: &MachineGuard, volumes: &[Volume]) -> Result<(), NodeError> {
        let id = guard.id();
        let machines = &self.machines;
        let Some(variables) = machines.running(id)?.variables else { return Ok(()) };

        let client = machines.greet_agent(id, TIMEOUT);
        if let Err(error) = client.and_then(|mut client| client.write_file(VARIABLES, variables.expose().as_bytes())) {
            return Err(machines.end_failed(id, guest_error("setting the variables", &error, &machines.console_of(id))));
        }
        machines.restart_with_variables(&[id], volumes).into_iter().try_for_each(|restarted| restarted.map(drop))
    }

    /// Ends a machine whose reboot has failed. `old` is its entry from before, which returns if the machine has left the registry.
    pub fn end_reboot(&self, guard: &MachineGuard, old: Machine, ended: Ended) {
        let id = guard.id();
        let machines = &self.machines;
        if machines.known(id).is_none() {
            // No worker has this ID, so no exit can have been reported.
            let _ = machines.registry.started(Machine { lifecycle: Lifecycle::Running, ..old });
            machines.registry.report_end(id);
        }

        if machines.registry.report_exit(id, &ended) {
            machines.reap_claimed(id, ended);
        }
    }

    /// Removes the image of a boot. Its child keeps running.
    pub fn discard_boot(&self, image: ImageId) {
        if let Ok(view) = self.images.image(&image.to_string()) {
            self.discard_image(&view.image);
        }
    }
}
