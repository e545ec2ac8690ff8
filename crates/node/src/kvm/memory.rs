//! Measures the memory of machines and images.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use types::{ImageId, MachineId};
use vm::image::Image;

use super::{KvmEngine, Machine, Running};

impl KvmEngine {
    pub(super) fn measure_machines(&self) -> HashMap<MachineId, (u64, Duration)> {
        // Skip machines that cannot be measured: they have just exited.
        let measure = |Running { jailed, .. }: &Running| Some((jailed.id(), jailed.measure().ok()?));
        self.all_running().iter().filter_map(measure).collect()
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

    fn all_running(&self) -> Vec<Running> {
        let state = self.lock();
        let running = state.machines.values().filter_map(|machine| match machine {
            Machine::Running(running) => Some(running.clone()),
            Machine::Gone { .. } => None,
        });
        running.collect()
    }
}
