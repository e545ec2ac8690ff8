//! Refuses forks, moves and snapshots that do not fit within the node's [memory limit](super::memory).

use std::sync::{Arc, Weak};
use std::time::Duration;

use types::{FullName, MachineId};

use super::fork::{ForkFrom, ForkSpec, UNSTARTED_BYTES};
use super::machines::Machines;
use super::{ImageView, Service};
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;

/// Minimum memory that a new machine needs.
const MACHINE_BYTES_MIN: u64 = 1 << 20;
/// Maximum time for which a request waits for machines to be paged out.
const PAGE_OUT_WAIT: Duration = Duration::from_secs(30);

impl Service {
    /// Checks that a fork fits: the image that is created for it, plus the minimum memory of `children` machines.
    pub(super) fn admit_fork(&self, spec: &ForkSpec, children: u64) -> Result<(), NodeError> {
        // Always admit job tasks. The cluster's leader has already checked them against this node's reported memory, and a
        // rejection would use up one of a task's attempts.
        if spec.settings.purpose.is_task() || self.machines.memory_use().limit_bytes.is_none() {
            return Ok(());
        }
        let image_bytes = match &spec.from {
            ForkFrom::Guest(_, class) => class.memory().bytes() / 4,
            ForkFrom::Machine(id) => {
                self.machines.registry.running_machine(*id)?;
                self.machines.changed_bytes(*id)
            }
            ForkFrom::Template(_) | ForkFrom::Image(_) | ForkFrom::Remote { .. } | ForkFrom::Patch(_) => 0,
        };
        let each_bytes = if spec.settings.must_start_later { UNSTARTED_BYTES } else { MACHINE_BYTES_MIN };
        self.machines.check_room("the fork", image_bytes.saturating_add(children.saturating_mul(each_bytes)))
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
        self.machines.measure_images();
        self.machines.check_room("the move", all_bytes).map(|()| arriving)
    }

    /// Checks that a snapshot of a machine fits within the memory limit.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`] if it does not fit.
    pub fn admit_snapshot(&self, id: MachineId) -> Result<(), NodeError> {
        self.machines.check_room("the snapshot", self.machines.changed_bytes(id))
    }

    /// Checks that captures of these machines fit within the memory limit, with this many children on this node.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`] if they do not fit.
    pub fn admit_captures(&self, ids: &[MachineId], children: u64) -> Result<(), NodeError> {
        if self.machines.memory_use().limit_bytes.is_none() {
            return Ok(());
        }

        let what = if children == 0 { "the snapshot" } else { "the copy of the group" };
        let image_bytes: u64 = ids.iter().map(|id| self.machines.changed_bytes(*id)).sum();
        self.machines.check_room(what, image_bytes.saturating_add(children.saturating_mul(MACHINE_BYTES_MIN)))
    }

    /// Checks that the node is within its memory limit before it loads a saved image, whose memory is read on demand.
    ///
    /// # Errors
    /// [`NodeError::Engine`] of kind [`ErrorKind::Exhausted`].
    pub fn admit_load(&self) -> Result<(), NodeError> {
        self.machines.check_room("the image", 0)
    }

    /// Loads a saved image, and reads its RAM at once if that fits within the memory limit.
    ///
    /// # Errors
    /// [`NodeError`] if the image is missing, corrupt or incompatible. Nothing is loaded.
    pub fn load_resident(&self, name: &FullName) -> Result<ImageView, NodeError> {
        self.admit_load()?;
        let image = self.images.load(name)?.image;
        let usage = self.machines.memory_use();
        let room_bytes = usage.limit_bytes.map_or(u64::MAX, |limit| limit.saturating_sub(usage.used_bytes));
        self.engine.make_resident(image.facts.id, room_bytes).inspect_err(|_| self.discard_image(&image))?;
        self.machines.measure();
        Ok(self.images.view(image))
    }

    /// Closes unused images if a new template has exceeded the memory limit. Their memory is only a cache of the store.
    pub fn trim_images(&self) {
        if self.machines.memory_use().limit_bytes.is_some() {
            self.machines.measure();
            self.machines.release_images(0);
        }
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
