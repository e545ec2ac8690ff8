//! Queries that the cluster layer makes of this node: its images, the expected memory use of forks, and guest CPUs.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use control::state::Resources;
use types::profile::CpuidEntry;
use types::{CpuProfile, Digest, ImageId};

use api::rules::expected_dirty;

use super::{ForkFrom, ForkSpec, ImageView, Service};
use crate::registry::Image;

impl Service {
    /// Returns the images in memory, and the number of running machines per image.
    #[must_use]
    pub fn images_and_running(&self) -> (Vec<ImageView>, HashMap<ImageId, u64>) {
        let images = self.images.registry.images().into_iter().map(|image| self.images.view(image)).collect();
        (images, self.machines.registry.running_by_image())
    }

    /// Whether a fork's image has to be opened before [`Self::claim_of`], which otherwise assumes one vCPU.
    #[must_use]
    pub fn needs_image_for_claim(&self, spec: &ForkSpec) -> bool {
        !spec.from.makes_an_image() && self.machines.vcpu_millis.load(Ordering::Relaxed) > 1
    }

    /// Returns the resources that each child of a fork needs. For a built-in guest, whose image the fork has yet to create, this
    /// includes the child's share of that image.
    #[must_use]
    pub fn claim_of(&self, spec: &ForkSpec) -> Resources {
        let size_of = |image: Image| (image.facts.ram_bytes, image.facts.class.vcpu_count());
        let of_image = |given: &str| self.images.registry.image_for(given, spec.tenant.as_ref()).ok().map(size_of);
        let size = match &spec.from {
            ForkFrom::Guest(_, class) => Some((class.memory().bytes(), class.vcpu_count())),
            ForkFrom::Image(given) => of_image(given),
            ForkFrom::Machine(id) => self.machines.registry.machine(*id).ok().map(|machine| {
                (of_image(&machine.image.to_string()).map_or(0, |(bytes, _)| bytes), machine.class.vcpu_count())
            }),
            ForkFrom::Template(name) => self.images.named_image(name).map(size_of),
            ForkFrom::Remote { image, .. } => of_image(&image.to_string()),
            ForkFrom::Patch(patch) => of_image(&patch.digest().to_string()),
        };
        let (image_bytes, vcpus) = size.unwrap_or((0, 1));
        let new_bytes = if matches!(spec.from, ForkFrom::Guest(..)) { image_bytes / 4 } else { 0 };
        let own_bytes = spec.limit_bytes.unwrap_or_else(|| expected_dirty(image_bytes));
        Resources {
            memory_bytes: own_bytes.saturating_add(new_bytes.div_ceil(spec.count.max(1))),
            cpu_millis: u64::from(vcpus) * self.machines.vcpu_millis.load(Ordering::Relaxed),
            machines: 1,
        }
    }

    /// Returns a child's memory claim: the bytes of private memory reserved for it. This is its limit if it has one, or else an
    /// estimate from the image's size.
    pub(super) fn claim_for(&self, image: &Image, spec: &ForkSpec) -> u64 {
        spec.limit_bytes.unwrap_or_else(|| expected_dirty(image.facts.ram_bytes))
    }

    /// Returns the known CPU profiles that this node can present to guests, other than the host's profile and
    /// x86-64-v2.
    #[must_use]
    pub fn further_cpus(&self) -> Vec<CpuProfile> {
        self.engine.host().map_or_else(Vec::new, vm::Host::further_cpus)
    }

    /// Returns the CPUID values that guests on this node see for the CPU with this feature digest.
    #[must_use]
    pub fn cpuid_entries(&self, features: Digest) -> Option<Vec<CpuidEntry>> {
        self.engine.host()?.cpuid_entries(features)
    }

    /// Registers the CPU profile of an image from another node. Returns whether this node can present that CPU to guests.
    #[must_use]
    pub fn learn_cpu(&self, image: &CpuProfile, cpuid_entries: &[CpuidEntry]) -> bool {
        let learned = self.engine.host().map(|host| host.learn(image, cpuid_entries));
        if let Some(Err(foreign)) = &learned {
            tracing::info!(%foreign, remedy = foreign.remedy(), "some of the cluster's images cannot run on this node");
        }
        matches!(learned, Some(Ok(())))
    }

    /// Returns the percentage that has arrived of each of at most 256 equal parts of an image.
    #[must_use]
    pub fn arrived(&self, view: &ImageView) -> Vec<u32> {
        const GROUPS: usize = 256;
        let percent = view.residency.as_ref().map_or(100, |residency| residency.settled_percent());
        self.engine.arrived(view.image.facts.id, GROUPS).unwrap_or_else(|| vec![percent.into(); GROUPS])
    }

    /// Returns whether this node gives machines internet access.
    #[must_use]
    pub fn has_nat(&self) -> bool {
        self.engine.gateway().is_some()
    }

    /// Returns the CPU that guests see on this node.
    #[must_use]
    pub fn cpu(&self) -> CpuProfile {
        self.engine.cpu()
    }
}
