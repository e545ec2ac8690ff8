//! The host's devices and capabilities, opened once and shared by all machines.

use std::fs::File;
use std::sync::Arc;

use types::profile::{CpuidEntry, ForeignCpu};
use types::{CpuProfile, Digest, MemorySize};

use crate::class::{Class, CpuModel};
pub use crate::cpu::NoPortableCpu;
use crate::cpu::given::Asked;
use crate::cpu::{Backend, Given, GuestCpu, Maker};
pub use crate::facts::{EMULATES_RING_0, HostError, available_memory, memory_limit, total_memory};
use crate::facts::{HostFacts, classify};
use crate::memfd;
pub use crate::sys::process::trim_heap;
use crate::sys::uffd::{Factory, Mode};

const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Whether this host's processor lets the software CPU provide x86-64-v3.
#[must_use]
pub fn can_emulate_v3() -> bool {
    x86::cpuid::Model::V3.runs_on_host()
}

/// Open devices and detected capabilities of this host.
#[derive(Debug)]
pub struct Host {
    backend: Backend,
    maker: Option<Maker>,
    /// `/proc/self/pagemap`, for the dirty pages of this process's machines.
    pub(crate) pagemap: File,
    /// Creates userfaultfds that suit the backend, if this process may.
    faults: Option<Factory>,
    pub(crate) facts: HostFacts,
    given: Given,
}

impl Host {
    /// Opens the devices and queries KVM's capabilities. Creates a scratch VM to find out which MSRs can be restored.
    ///
    /// # Errors
    /// If a device is missing or inaccessible, or KVM lacks a required capability.
    pub fn open() -> Result<Self, HostError> {
        Self::open_for(Backend::Kvm)
    }

    /// Like [`Host::open`], for the given backend.
    ///
    /// # Errors
    /// If a device is missing or inaccessible, or KVM lacks a required capability.
    pub fn open_for(backend: Backend) -> Result<Self, HostError> {
        // If the probe fails, so does the first machine, which then names the cause.
        if let Ok(probe) = memfd::create("farfork-probe", HUGE_PAGE_BYTES) {
            check_small_pages(&probe)?;
        }

        let (maker, facts, given) = Maker::open(backend)?;
        let pagemap = File::open("/proc/self/pagemap").map_err(|error| classify("/proc/self/pagemap", error))?;
        // KVM accesses guest memory in kernel mode. A container's seccomp filter may refuse the system call.
        let device = || Factory::device().and_then(Factory::tested);
        let faults = match backend {
            Backend::Kvm => device(),
            Backend::Soft => Factory::user_mode().and_then(Factory::tested).or_else(|_| device()),
        };
        Ok(Self { backend: maker.backend(), maker: Some(maker), pagemap, faults: faults.ok(), facts, given })
    }

    /// Creates a worker's `Host` from the devices and capabilities that the node passed, and the pagemap that the zygote
    /// opened. `userfaultfd` is the device of that name.
    pub(crate) fn inherited(maker: Maker, pagemap: File, userfaultfd: Option<File>, facts: HostFacts) -> Self {
        let user_mode = (maker.backend() == Backend::Soft).then_some(Factory::UserMode);
        let faults = userfaultfd.map(Factory::Device).or(user_mode);
        Self { backend: maker.backend(), maker: Some(maker), pagemap, faults, facts, given: Given::default() }
    }

    /// The backend that runs guest code: KVM or the software CPU.
    #[must_use]
    pub fn backend(&self) -> Backend {
        self.backend
    }

    /// Returns the factory for VMs. A worker closes it after building its only VM.
    pub(crate) fn maker(&self) -> &Maker {
        self.maker.as_ref().expect("a worker builds one shell, before it closes the device")
    }

    /// Closes `/dev/kvm`, so that this process can create no further VM.
    pub(crate) fn close_device(&mut self) {
        self.maker = None;
    }

    /// Returns the factory for userfaultfds, which report accesses to memory that has not arrived yet.
    pub(crate) fn faults(&self) -> Option<&Factory> {
        self.faults.as_ref()
    }

    /// Whether userfaultfd is available, which lets children run while their memory is still being fetched from other hosts.
    #[must_use]
    pub fn can_watch_memory(&self) -> bool {
        self.faults.is_some()
    }

    /// Whether the children of a large branch can start before its memory is copied.
    #[must_use]
    pub fn can_start_early(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| faults.supports(Mode::Unmapped))
    }

    /// Whether the kernel can track writes, which lets a freeze copy scattered pages without the memory between them.
    #[must_use]
    pub fn can_track_writes(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| faults.supports(Mode::UnmappedAndWrites))
    }

    /// Closes `/dev/userfaultfd`. The seccomp filters of the threads that outlive the builder forbid the system call.
    pub(crate) fn close_faults(&mut self) {
        self.faults = None;
    }

    /// The CPU as guests of this host see it.
    #[must_use]
    pub fn cpu(&self) -> &CpuProfile {
        &self.facts.cpu.profile
    }

    /// Returns the `CpuModel` under which guests see the portable CPU (x86-64-v2). On the software backend that is
    /// `CpuModel::Host`.
    ///
    /// # Errors
    /// If this host cannot provide the portable CPU.
    pub fn portable(&self) -> Result<CpuModel, &NoPortableCpu> {
        let portable = self.facts.portable.as_ref()?;
        Ok(if portable.profile == self.facts.cpu.profile { CpuModel::Host } else { CpuModel::Portable })
    }

    /// The portable CPU as guests here see it, if it differs from the host's own.
    #[must_use]
    pub fn portable_cpu(&self) -> Option<&CpuProfile> {
        let portable = self.facts.portable.as_ref().ok()?;
        (portable.profile != self.facts.cpu.profile).then_some(&portable.profile)
    }

    /// The portable CPU with AVX2 (x86-64-v3), which guests see under `CpuModel::PortableV3`.
    ///
    /// # Errors
    /// If this host cannot provide that CPU.
    pub fn portable_v3(&self) -> Result<&CpuProfile, &NoPortableCpu> {
        self.facts.portable_v3.as_ref().map(|cpu| &cpu.profile)
    }

    /// The profile of the CPU that guests of this class see. `None` if this host does not provide that CPU.
    #[must_use]
    pub fn profile_of(&self, class: Class) -> Option<CpuProfile> {
        self.cpu_of(class).ok().map(|cpu| cpu.profile.clone())
    }

    /// The CPU that guests of this class see.
    ///
    /// # Errors
    /// If this host cannot provide x86-64-v3, or no loaded image uses the class's CPU any more.
    pub(crate) fn cpu_of(&self, class: Class) -> Result<Arc<GuestCpu>, HostError> {
        match (class.cpu(), &self.facts.portable) {
            (CpuModel::Portable, Ok(portable)) => Ok(Arc::new(portable.clone())),
            (CpuModel::PortableV3, _) => Ok(Arc::new(self.facts.portable_v3.clone()?)),
            (CpuModel::Given(name), _) => self.given.find(name).ok_or(HostError::UnknownCpu(name)),
            _ => Ok(Arc::new(self.facts.cpu.clone())),
        }
    }

    /// Registers, in a worker, the CPU description that its class refers to as `CpuModel::Given(name)`.
    pub(crate) fn take_given(&self, name: Digest, cpu: GuestCpu) {
        self.given.take(name, cpu);
    }

    /// Returns the CPU model with which an image can run here. For `CpuModel::Given`, also returns the CPU description, which
    /// the caller must keep for as long as the image exists.
    pub(crate) fn model_for(&self, asked: &Asked<'_>) -> Result<(CpuModel, Option<Arc<GuestCpu>>), ForeignCpu> {
        let Err(foreign) = asked.profile.check_resumable_on(self.cpu()) else {
            self.given.check_immunities(asked.msrs).map_err(|difference| ForeignCpu {
                image: Box::new(asked.profile.clone()),
                host: Box::new(self.cpu().clone()),
                difference,
            })?;
            return Ok((CpuModel::Host, None));
        };
        if self.portable_cpu().is_some_and(|portable| asked.profile.check_resumable_on(portable).is_ok()) {
            return Ok((CpuModel::Portable, None));
        }
        if self.portable_v3().is_ok_and(|v3| asked.profile.check_resumable_on(v3).is_ok()) {
            return Ok((CpuModel::PortableV3, None));
        }
        let given = self.given.give(self.maker(), &self.facts.cpu, asked, self.facts.emulates_ring_0);
        let given = given.and_then(|cpu| {
            if cpu.profile.check_resumable_on(self.cpu()).is_ok() {
                return Ok((CpuModel::Host, None));
            }
            self.given.remember(cpu).map(|(name, cpu)| (CpuModel::Given(name), Some(cpu)))
        });
        given.map_err(|difference| match difference {
            // The image has no CPUID table, so the missing feature cannot be named.
            _ if asked.leaves.is_empty() => foreign,
            difference => ForeignCpu { difference, ..foreign },
        })
    }

    /// Checks that this host can run guests with an image's CPU (profile `image`, CPUID table `leaves`), and registers that CPU.
    ///
    /// # Errors
    /// If the CPU is incompatible with this host.
    pub fn learn(&self, image: &CpuProfile, leaves: &[CpuidEntry]) -> Result<(), ForeignCpu> {
        self.model_for(&Asked { profile: image, leaves, msrs: &[] }).map(drop)
    }

    /// Returns the known CPUs that this host can present besides its own and x86-64-v2.
    #[must_use]
    pub fn further_cpus(&self) -> Vec<CpuProfile> {
        let legacy = self.given.legacy().filter(|cpu| *cpu != self.cpu()).cloned();
        let v3 = self.portable_v3().ok().cloned();
        self.given.accepted().into_iter().map(|cpu| cpu.profile.clone()).chain(legacy).chain(v3).collect()
    }

    /// Returns the CPUID table whose digest is `features`. `None` if that CPU is unknown, or is built in so that images omit
    /// its table.
    #[must_use]
    pub fn cpuid_entries(&self, features: Digest) -> Option<Vec<CpuidEntry>> {
        let own = std::iter::once(Arc::new(self.facts.cpu.clone()));
        let cpu = own.chain(self.given.all()).find(|cpu| cpu.profile.cpuid == features)?;
        Some(cpu.of_images().leaves).filter(|leaves| !leaves.is_empty())
    }

    /// Returns the CPU profile of this host's version 1 images, which do not record their CPUID table.
    #[must_use]
    pub fn legacy_cpu(&self) -> &CpuProfile {
        self.given.legacy().unwrap_or(self.cpu())
    }

    /// Whether KVM emulates guest kernels here, which then need the extra options of [`crate::linux::base_command_line`].
    #[must_use]
    pub fn emulates_ring_0(&self) -> bool {
        self.facts.emulates_ring_0
    }

    /// Total memory of the host in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.facts.memory_bytes
    }

    /// Refuses a request for more memory than the host has in total. (How much is free is the scheduler's concern.)
    ///
    /// # Errors
    /// [`HostError::MemoryBeyondHost`] if `asked` exceeds the host's total memory.
    pub fn check_memory(&self, asked: MemorySize) -> Result<(), HostError> {
        self.check_bytes(asked.bytes())
    }

    /// Checks that the host can run machines of this class: their RAM fits, and their CPU model is available.
    ///
    /// # Errors
    /// If the class needs more memory than the host has, or its CPU model is unavailable.
    pub fn check_class(&self, class: Class) -> Result<(), HostError> {
        if let (CpuModel::Portable, Err(error)) = (class.cpu(), &self.facts.portable) {
            return Err(error.clone().into());
        }
        if let (CpuModel::PortableV3, Err(error)) = (class.cpu(), &self.facts.portable_v3) {
            return Err(error.clone().into());
        }
        if let CpuModel::Given(name) = class.cpu()
            && self.given.find(name).is_none()
        {
            return Err(HostError::UnknownCpu(name));
        }
        if self.backend() == Backend::Soft && class.vcpu_count() > Class::SOFT_VCPUS_MAX {
            return Err(HostError::SoftVcpus { asked: class.vcpu_count() });
        }
        self.check_bytes(class.memory().bytes())
    }

    fn check_bytes(&self, asked_bytes: u64) -> Result<(), HostError> {
        let host_bytes = self.facts.memory_bytes;
        if asked_bytes <= host_bytes { Ok(()) } else { Err(HostError::MemoryBeyondHost { asked_bytes, host_bytes }) }
    }
}

/// Refuses a host that gives memfds huge pages. Layers are filled with `pwrite`, for which a process cannot turn those off, so a
/// freeze after scattered writes would allocate its machine's whole RAM.
fn check_small_pages(probe: &File) -> Result<(), HostError> {
    if memfd::allocates_huge_pages(probe).unwrap_or(false) { Err(HostError::HugeSharedPages) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_with_huge_pages_for_shared_memory_is_refused() {
        let probe = memfd::create("test", HUGE_PAGE_BYTES).unwrap();
        check_small_pages(&probe).unwrap();

        // This is what the first write leaves on such a host.
        rustix::fs::fallocate(&probe, rustix::fs::FallocateFlags::empty(), 0, HUGE_PAGE_BYTES).unwrap();
        let error = check_small_pages(&probe).unwrap_err();
        assert!(error.remedy().contains("/sys/kernel/mm/transparent_hugepage/shmem_enabled"), "{error}");
    }

    #[test]
    fn a_twin_with_older_microcode_refuses_a_guest_that_saw_an_immunity() {
        const ARCH_CAPABILITIES: u32 = 0x10A;
        const RDCL_NO: u64 = 1;
        const GDS_NO: u64 = 1 << 26;
        let mut host = Host::open_for(Backend::Soft).unwrap();
        host.given = Given::new(None, None, Some(RDCL_NO));
        let refusal = |seen: u64| {
            let msrs = [(ARCH_CAPABILITIES, seen)];
            host.model_for(&Asked { profile: host.cpu(), leaves: &[], msrs: &msrs }).err().map(|foreign| foreign.difference)
        };

        assert_eq!(refusal(RDCL_NO), None);
        assert_eq!(refusal(RDCL_NO | GDS_NO), Some(types::profile::Difference::Msr(ARCH_CAPABILITIES)));
    }

    #[test]
    fn software_cpu_is_already_portable() {
        let host = Host::open_for(Backend::Soft).unwrap();
        assert_eq!(host.portable(), Ok(CpuModel::Host));
        assert_eq!(host.portable_cpu(), None);
        let own = host.model_for(&Asked { profile: host.cpu(), leaves: &[], msrs: &[] });
        assert!(matches!(own, Ok((CpuModel::Host, None))));
    }

    #[test]
    fn v3_images_run_only_where_the_host_provides_that_model() {
        let mut host = Host::open_for(Backend::Soft).unwrap();
        let Ok(v3) = host.portable_v3().cloned() else {
            println!("SKIPPED: this host's CPU has no AVX2");
            return;
        };
        let asked = Asked { profile: &v3, leaves: &[], msrs: &[] };
        let class = Class::new(MemorySize::from_mib(16).unwrap(), 1).unwrap().with_cpu(CpuModel::PortableV3);

        assert!(matches!(host.model_for(&asked), Ok((CpuModel::PortableV3, None))));
        assert_eq!(host.further_cpus(), std::slice::from_ref(&v3));
        assert_eq!(host.profile_of(class).as_ref(), Some(&v3));
        assert!(host.cpu_of(class).unwrap().of_images().leaves.is_empty(), "the table is built in");

        host.facts.portable_v3 = Err(NoPortableCpu::V3Features { missing: "AVX2".to_owned() });
        assert!(host.model_for(&asked).unwrap_err().remedy().contains("AVX2"));
        assert!(host.further_cpus().is_empty());
        assert!(host.check_class(class).unwrap_err().to_string().ends_with("lacks AVX2"));
    }
}
