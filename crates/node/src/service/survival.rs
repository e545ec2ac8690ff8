//! The node's part in the survival of machines: it freezes them for saves, measures whether they change, and applies their leases.

use std::sync::Arc;

use control::state::ImageKey;
use tokio::time::Instant;
use types::{FullName, ImageId, MachineId};

use super::Service;
use super::images::log_progress;
use super::machines::Machines;
use crate::engine::{Engine, Progress};
use crate::error::NodeError;
use crate::published::Published;
use crate::registry::{Machine, MachineGuard};
use crate::settings::Record;

/// A machine's state at one instant. Users do not see its image, which is freed when this is dropped.
pub struct Frozen {
    engine: Arc<dyn Engine>,
    image: ImageId,
    /// The machine's settings and history.
    pub record: Record,
    /// The machine's progress. The image has at least these changes.
    pub progress: Progress,
}

impl Frozen {
    /// Returns the key by which other nodes read the image. Blocks while that is hashed.
    ///
    /// # Errors
    /// [`NodeError`] if the image cannot be read.
    pub fn key(&self) -> Result<ImageKey, NodeError> {
        Ok(ImageKey { tenant: self.record.tenant.clone(), digest: self.engine.digest(self.image)? })
    }

    /// Writes the image to this node's store, unless that has the name. Blocks on the disk.
    ///
    /// # Errors
    /// [`NodeError`] if the store cannot be written.
    pub fn store(&self, name: &FullName) -> Result<(), NodeError> {
        if self.engine.saved().store.entry(name).is_none() {
            self.engine.save(self.image, name, &mut log_progress("save", name))?;
        }
        Ok(())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // This fails only if the engine has stopped.
        let _ = self.engine.forget(self.image);
    }
}

impl Service {
    /// Freezes a machine for a save. The machine keeps running.
    ///
    /// # Errors
    /// [`NodeError`] if the machine has ended or cannot be frozen.
    pub fn freeze_for_save(&self, guard: &MachineGuard) -> Result<Frozen, NodeError> {
        let id = guard.id();
        let mut record = Record { console: self.machines.console_to_keep(id), ..self.machines.full_record(id)? };

        self.machines.registry.change_unlocked(id, |machine| {
            machine.is_saved = true;
            Ok(())
        })?;

        let before = self.machines.progress(id).unwrap_or_default();
        let (facts, _) = self.machines.freeze(id)?;
        for own in record.terms.volumes.iter().filter(|mount| mount.is_persistent()) {
            let frozen = facts.volumes.iter().find(|mount| mount.path == own.path);
            record.written_versions.extend(frozen.map(|mount| (own.name.clone(), mount.digest)));
        }

        // The CPU time of the freeze must not look like work of the guest.
        let cpu = self.engine.progress(id).map_or(before.cpu, |after| after.cpu);
        Ok(Frozen { engine: Arc::clone(&self.engine), image: facts.id, record, progress: Progress { cpu, ..before } })
    }
}

impl Machines {
    /// Returns the counters that show whether a machine has changed, or `None` if it has not started or has ended. May block.
    #[must_use]
    pub fn progress(&self, id: MachineId) -> Option<Progress> {
        let has_link = |machine: &Machine| machine.readiness.as_ref().is_some_and(|readiness| readiness.link.is_some());
        let port_bytes = |machine: &Machine| machine.published.first().map_or(0, Published::input_bytes);
        let (has_link, port_bytes) = self.registry.inspect(id, |machine| (has_link(machine), port_bytes(machine)))?;

        let mut progress = self.engine.progress(id)?;
        let flows = if has_link { self.engine.flows(id).unwrap_or_default() } else { Vec::new() };

        // The worker is not trusted with these numbers.
        let traffic = flows.iter().flat_map(|flow| [flow.sent_bytes, flow.received_bytes]);
        progress.changes = traffic.chain([port_bytes]).fold(progress.changes, u64::wrapping_add);
        Some(progress)
    }

    /// Replaces the time from which a machine must not run by what `change` makes of it. Does not block.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running, or its worker cannot be told. The machine then keeps its earlier lease.
    pub fn change_lease(
        &self,
        id: MachineId,
        change: impl FnOnce(Option<Instant>) -> Option<Instant>,
    ) -> Result<(), NodeError> {
        self.registry.change_unlocked(id, |machine| {
            let lease = change(machine.lease);
            if lease != machine.lease {
                self.engine.set_lease(id, lease)?;
                machine.lease = lease;
            }
            Ok(())
        })
    }
}

impl Machine {
    /// Returns whether the guest is stopped because its lease has ended.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.lease.is_some_and(|until| until <= Instant::now())
    }
}
