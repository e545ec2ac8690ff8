//! Refuses forks, moves, snapshots and templates that do not fit within the node's [memory limit](super::memory).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use control::state::ImageKey;
use types::{FullName, ImageId, MachineId};

use super::fork::{ForkFrom, ForkSpec};
use super::machines::Machines;
use super::{ImageView, Service};
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;

/// Minimum memory that a new machine needs.
const MACHINE_BYTES_MIN: u64 = 1 << 20;
/// Maximum time for which a request waits for machines to be paged out.
const PAGE_OUT_WAIT: Duration = Duration::from_secs(30);

impl Service {
    /// Checks that a fork fits: the image that is created or loaded for it, plus the minimum memory of `children` machines.
    pub(super) fn admit_fork(&self, spec: &ForkSpec, children: u64) -> Result<(), NodeError> {
        // Always admit job tasks. The cluster's leader has already checked them against this node's reported memory, and a
        // rejection would use up one of a task's attempts.
        if spec.is_task || self.machines.memory_use().limit_bytes.is_none() {
            return Ok(());
        }
        let image_bytes = match &spec.from {
            ForkFrom::Guest(_, class) => class.memory().bytes() / 4,
            ForkFrom::Machine(given) => self.machines.measured_bytes(self.machines.registry.running_machine(given)?),
            ForkFrom::Template(name) if self.images.named_image(name).is_none() => self.file_bytes(name)?,
            ForkFrom::Template(_) | ForkFrom::Image(_) | ForkFrom::Remote { .. } => 0,
        };
        self.machines.check_room("the fork", image_bytes.saturating_add(children.saturating_mul(MACHINE_BYTES_MIN)))
    }

    /// Makes room for a machine that moves here, beside the others that do. Its memory becomes an image, which cannot be paged out.
    /// The bytes count against other moves, but not against forks, until the result is dropped.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`] if it does not fit.
    pub fn admit_arrival(&self, bytes: u64) -> Result<Arc<u64>, NodeError> {
        let (arriving, mut accounts) = (Arc::new(bytes), self.machines.accounts());
        accounts.arrivals.retain(|other| other.strong_count() > 0);
        accounts.arrivals.push(Arc::downgrade(&arriving));
        let all_bytes = accounts.arrivals.iter().filter_map(Weak::upgrade).fold(0, |sum: u64, of| sum.saturating_add(*of));
        drop(accounts);
        // An earlier arrival may have ended since the last measurement.
        let image_bytes = self.machines.bytes_of_images(|_| true);
        self.machines.accounts().image_bytes = image_bytes;
        self.machines.check_room("the move", all_bytes).map(|()| arriving)
    }

    /// Checks that a snapshot of a machine fits within the memory limit.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`] if it does not fit.
    pub fn admit_snapshot(&self, id: MachineId) -> Result<(), NodeError> {
        self.machines.check_room("the snapshot", self.machines.measured_bytes(id))
    }

    /// Checks that a saved image fits within the memory limit.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`], or if the store cannot be read.
    pub fn admit_load(&self, name: &FullName) -> Result<(), NodeError> {
        self.machines.check_room("the image", self.file_bytes(name)?)
    }

    /// Loads a saved image, and reads its RAM at once if that fits within the memory limit.
    ///
    /// # Errors
    /// [`NodeError`] if the image is missing, corrupt or incompatible. Nothing is loaded.
    pub fn load_resident(&self, name: &FullName) -> Result<ImageView, NodeError> {
        self.admit_load(name)?;
        let image = self.images.load(name)?.image;
        let usage = self.machines.memory_use();
        let room_bytes = usage.limit_bytes.map_or(u64::MAX, |limit| limit.saturating_sub(usage.used_bytes));
        self.engine.make_resident(image.facts.id, room_bytes).inspect_err(|_| self.discard_image(&image))?;
        self.machines.measure();
        Ok(self.images.view(image))
    }

    /// Creates a template by calling `make`, and removes it again if it exceeds the memory limit: its size is not known in
    /// advance. `held` has the size in bytes of each image that the cluster state lists for this node, and is `None` outside a
    /// cluster.
    ///
    /// # Errors
    /// The error from `make`, or [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`] if the template does not fit.
    pub fn admit_template<T>(
        &self,
        name: &FullName,
        held: Option<BTreeMap<ImageKey, u64>>,
        make: impl FnOnce(&Self) -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let before: Vec<ImageId> = self.images.registry.images().iter().map(|image| image.facts.id).collect();
        let made = make(self)?;
        let Some(limit_bytes) = self.machines.memory_use().limit_bytes else { return Ok(made) };
        if self.images.store().is_some() {
            // The template's memory is only a cache of the store.
            self.machines.measure();
            self.machines.release_images(0);
            return Ok(made);
        }
        let image = self.images.template_held(name)?;
        // The cluster's placement adds up the full size of each image, even if images share memory. Check this sum too: if it
        // exceeded the limit, no machine could be placed on this node.
        let counted_bytes = held.map_or(0, |mut held| {
            held.insert(image.key.clone(), image.data_bytes);
            held.values().sum::<u64>()
        });
        self.machines.measure();
        let total_bytes = {
            let accounts = self.machines.accounts();
            accounts.machine_bytes + accounts.image_bytes.max(counted_bytes)
        };
        if total_bytes <= limit_bytes {
            return Ok(made);
        }
        if before.contains(&image.id) {
            self.images.delete(name)?;
        } else {
            self.images.remove_template(name)?;
        }
        self.machines.measure();
        Err(no_room(&format!("template {name}"), image.data_bytes, total_bytes.saturating_sub(image.data_bytes), limit_bytes))
    }

    /// Returns the memory in bytes that loading a saved image takes: none if the engine reads it from its store on demand.
    fn file_bytes(&self, name: &FullName) -> Result<u64, NodeError> {
        if self.images.store().is_some() {
            return Ok(0);
        }
        Ok(self.engine.stored()?.into_iter().find(|(stored, _)| stored == name).map_or(0, |(_, bytes)| bytes))
    }
}

impl Machines {
    /// Checks that this much more memory fits within the limit.
    fn check_room(&self, what: &str, needed_bytes: u64) -> Result<(), NodeError> {
        let Some(limit_bytes) = self.memory_use().limit_bytes else { return Ok(()) };
        let fits = || self.memory_use().used_bytes.saturating_add(needed_bytes) <= limit_bytes;
        if !fits() {
            // Images may have been removed since the last measurement.
            self.measure();
            self.release_images(needed_bytes);
            if needed_bytes <= limit_bytes {
                self.page_out(needed_bytes, PAGE_OUT_WAIT);
            }
        }
        if fits() { Ok(()) } else { Err(no_room(what, needed_bytes, self.memory_use().used_bytes, limit_bytes)) }
    }
}

fn no_room(what: &str, needed_bytes: u64, used_bytes: u64, limit_bytes: u64) -> NodeError {
    NodeError::Engine(EngineError {
        kind: ErrorKind::Exhausted,
        message: format!(
            "{what} needs {} MiB of memory, and the node's machines and images use {} of {} MiB (--machine-memory)",
            needed_bytes.div_ceil(1 << 20),
            used_bytes.div_ceil(1 << 20),
            limit_bytes >> 20
        ),
        remedy: "kill machines, remove templates or images, or start the node with a larger --machine-memory".to_owned(),
    })
}
