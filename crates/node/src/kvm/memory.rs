//! Measures the memory of machines and images.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use types::{ImageId, MachineId};
use vm::image::Image;

use super::parkable::Form;
use super::{KvmEngine, Machine, Running};

/// Memory from which a machine's freezes should have a copier.
const LARGE_MACHINE_BYTES: u64 = 32 << 20;
/// The rest of a stored image is read once its machine has this multiple of it.
const FILL_FACTOR: u64 = 4;

impl KvmEngine {
    /// Also enforces their own memory limits, and starts the work that large machines need in the background.
    pub(super) fn measure_machines(&self) -> HashMap<MachineId, (u64, Duration)> {
        // After a rollback or an adoption, a worker still has the ID under which it was forked.
        let worker = |(id, machine): (&MachineId, &Machine)| match machine {
            Machine::Running(running) => Some((*id, Arc::clone(&running.machine))),
            Machine::Gone { .. } => None,
        };
        let workers: Vec<_> = self.lock().machines.iter().filter_map(worker).collect();

        let mut measured = HashMap::with_capacity(workers.len());
        for (id, machine) in workers {
            let earlier_cpu = machine.earlier_cpu();
            let jailed = match machine.peek() {
                Form::Awake(jailed) => jailed,
                Form::Parked(parked) => {
                    measured.insert(id, (parked.bytes(), earlier_cpu));
                    continue;
                }
                Form::Unstarted(_) | Form::Killed => continue,
            };

            // A machine that cannot be measured has just exited.
            let Ok((bytes, cpu)) = jailed.measure() else { continue };
            jailed.enforce_memory_limit();
            if bytes >= LARGE_MACHINE_BYTES {
                jailed.release_unused_layers();
                self.fill_small_base(id, bytes);
            }
            measured.insert(id, (bytes, earlier_cpu + cpu));
        }
        measured
    }

    /// Reads the rest of a machine's stored image, if that is small beside the machine. Until then its freezes copy during the
    /// pause.
    fn fill_small_base(&self, id: MachineId, machine_bytes: u64) {
        let Ok(Running { base, tenant, .. }) = self.running(id) else { return };
        let Some(host_image) = base.unsettled().filter(|host_image| host_image.stored().is_some()) else { return };
        let absent_bytes = host_image.data_bytes().saturating_sub(host_image.resident_bytes());
        if FILL_FACTOR * absent_bytes <= machine_bytes {
            self.pager.handle().fill((tenant, host_image.digest()));
        }
    }

    pub(super) fn measure_images(&self, ids: &[ImageId]) -> u64 {
        // Borrow under the lock: cloning the `Arc` would make an image appear to be in use.
        let state = self.lock();
        let named = ids.iter().filter_map(|id| state.images.get(id)?.open.as_ref());
        let bases = state.bases().map(|(_, base)| base);
        let images: HashMap<ImageId, &Arc<Image>> = named.chain(bases).map(|image| (image.id(), image)).collect();
        vm::image::resident_bytes(images.into_values().map(|image| &**image))
    }
}
