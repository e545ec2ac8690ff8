//! Measures the memory of machines and images.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use types::{ImageId, MachineId};
use vm::image::Image;

use super::{KvmEngine, Machine};

impl KvmEngine {
    /// Also lets the machines free layers that they no longer need, which the next measurement shows.
    pub(super) fn measure_machines(&self) -> HashMap<MachineId, (u64, Duration)> {
        // After a rollback or an adoption, a worker still has the ID under which it was forked.
        let worker = |(id, machine): (&MachineId, &Machine)| match machine {
            Machine::Running(running) => Some((*id, Arc::clone(&running.jailed))),
            Machine::Gone { .. } => None,
        };
        let workers: Vec<_> = self.lock().machines.iter().filter_map(worker).collect();
        for (_, jailed) in &workers {
            jailed.release_unused_layers();
        }

        // Skip machines that cannot be measured: they have just exited.
        workers.into_iter().filter_map(|(id, jailed)| Some((id, jailed.measure().ok()?))).collect()
    }

    pub(super) fn measure_images(&self, ids: &[ImageId]) -> u64 {
        // Borrow under the lock: cloning the `Arc` would make an image appear to be in use.
        let state = self.lock();
        let named = ids.iter().filter_map(|id| state.images.get(id)?.open.as_ref());
        let bases = state.machines.values().filter_map(|machine| match machine {
            Machine::Running(running) => Some(&running.base),
            Machine::Gone { .. } => None,
        });
        let images: HashMap<ImageId, &Arc<Image>> = named.chain(bases).map(|image| (image.id(), image)).collect();
        vm::image::resident_bytes(images.into_values().map(|image| &**image))
    }
}
