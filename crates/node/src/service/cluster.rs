//! What a cluster asks this node for: its images, the memory that forks are expected to need, and the CPUs of guests.

use std::collections::HashMap;

use types::profile::CpuidAnswer;
use types::{CpuProfile, Digest, ImageId};

use super::{ForkFrom, ForkOrder, ImageView, Service};
use crate::registry::Image;

/// A machine without a limit is expected to write a quarter of its image's size, and at least 1 MiB.
const DIRTY_SHARE: u64 = 4;
const DIRTY_LEAST: u64 = 1 << 20;

/// How much memory of its own a child of an image of this size is expected to need, in bytes.
#[must_use]
pub fn expected_dirty(image_bytes: u64) -> u64 {
    (image_bytes / DIRTY_SHARE).max(DIRTY_LEAST)
}

impl Service {
    /// Images in memory, and how many machines of each run.
    #[must_use]
    pub fn images_and_running(&self) -> (Vec<ImageView>, HashMap<ImageId, u64>) {
        let images = self.images.registry.images().into_iter().map(|image| self.images.view(image)).collect();
        (images, self.machines.registry.running_by_image())
    }

    /// How much memory, in bytes, must be free for each child of a fork. That includes its share of a built-in guest's image.
    #[must_use]
    pub fn claim_of(&self, order: &ForkOrder) -> u64 {
        let tenant = order.tenant.as_ref();
        let of_image =
            |given: &str| self.images.registry.image_for(given, tenant).map_or(0, |image| self.images.image_bytes(&image));
        let image_bytes = match &order.from {
            ForkFrom::Guest(_, class) => class.memory().bytes(),
            ForkFrom::Image(given) => of_image(given),
            ForkFrom::Machine(given) => {
                self.machines.registry.machine(given).map_or(0, |machine| of_image(&machine.image.to_string()))
            }
            ForkFrom::Template(name) => self.images.named_image(name).map_or(0, |image| self.images.image_bytes(&image)),
            ForkFrom::Remote { image, .. } => of_image(&image.to_string()),
        };
        let new_bytes = if matches!(order.from, ForkFrom::Guest(..)) { image_bytes / 4 } else { 0 };
        order.limit_bytes.unwrap_or_else(|| expected_dirty(image_bytes)).saturating_add(new_bytes.div_ceil(order.count.max(1)))
    }

    /// How much memory of its own, in bytes, each child of an image on this node is counted as.
    pub(super) fn claim_for(&self, image: &Image, order: &ForkOrder) -> u64 {
        order.limit_bytes.unwrap_or_else(|| expected_dirty(self.images.image_bytes(image)))
    }

    /// CPUs that guests can have here besides the host's and the portable one, as far as this node has learned of any.
    #[must_use]
    pub fn further_cpus(&self) -> Vec<CpuProfile> {
        self.engine.host().map_or_else(Vec::new, vm::Host::further_cpus)
    }

    /// The CPUID answers that guests here get for a CPU with these features.
    #[must_use]
    pub fn told(&self, features: Digest) -> Option<Vec<CpuidAnswer>> {
        self.engine.host()?.told(features)
    }

    /// Checks whether guests here can have the CPU of another node's image.
    #[must_use]
    pub fn learn_cpu(&self, image: &CpuProfile, told: &[CpuidAnswer]) -> bool {
        let learned = self.engine.host().map(|host| host.learn(image, told));
        if let Some(Err(foreign)) = &learned {
            tracing::info!(%foreign, remedy = foreign.remedy(), "some images of the cluster cannot run here");
        }
        matches!(learned, Some(Ok(())))
    }

    /// The CPU that guests see here.
    #[must_use]
    pub fn cpu(&self) -> CpuProfile {
        self.engine.cpu()
    }
}
