//! Checks whether this host can present the CPU of an image from another host, or from this host before an update.
//!
//! The check uses the CPUID table that the image's guest saw, not the features of its original host: a newer kernel lists more
//! features and another core has other caches, but a child keeps its image's table (`docs/decisions/0030`).

use std::collections::BTreeMap;
use std::sync::Arc;

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use parking_lot::{Mutex, MutexGuard};
use types::profile::{CpuidEntry, Difference, rates_agree};
use types::{CpuProfile, Digest};

use super::kvm::{HYPERVISOR, KVM_FEATURES_LEAF, TSC_DEADLINE};
use super::profile::{KVM_TIMING_LEAF, profile};
use super::{GuestCpu, Maker, kvm};

/// Maximum number of foreign CPU descriptions that a node keeps. Each takes a few kilobytes, and the limit is needed because
/// uploaded images can claim any CPU.
const KNOWN_MAX: usize = 250;
/// Leaf 1, ECX: set when the guest itself has enabled XSAVE.
const OSXSAVE: u32 = 1 << 27;

/// CPUs that this host can present to guests besides its own.
#[derive(Debug, Default)]
pub(crate) struct Given {
    /// All CPUID features that guests may see. `None` if guests see the host's CPU regardless of the table.
    offered: Option<CpuId>,
    /// Profile and CPUID table of this host's version 1 images, which do not record the table: see [`types::Head`].
    legacy: Option<(CpuProfile, CpuId)>,
    /// IA32_ARCH_CAPABILITIES of guests with the host's own CPU. `None` on the software CPU.
    immunities: Option<u64>,
    known: Mutex<BTreeMap<Digest, Known>>,
}

#[derive(Debug)]
struct Known {
    /// The CPU description. Each loaded image that uses this CPU also holds a reference.
    cpu: Arc<GuestCpu>,
    /// An image with this CPU has MSRs that this host cannot restore, so [`Given::accepted`] omits the CPU.
    has_unsupported_msrs: bool,
}

/// The CPU that an image requires: its profile, its recorded CPUID table and its MSRs.
pub(crate) struct Asked<'a> {
    pub(crate) profile: &'a CpuProfile,
    pub(crate) leaves: &'a [CpuidEntry],
    pub(crate) msrs: &'a [(u32, u64)],
}

impl Given {
    pub(crate) fn new(offered: Option<CpuId>, legacy: Option<(CpuProfile, CpuId)>, immunities: Option<u64>) -> Self {
        Self { offered, legacy, immunities, known: Mutex::default() }
    }

    /// Checks the MSRs of an image with the host's own CPUID. Hosts with equal CPUID can differ in their microcode, and so in the
    /// vulnerabilities that they are immune to.
    pub(crate) fn check_immunities(&self, msrs: &[(u32, u64)]) -> Result<(), Difference> {
        self.immunities.map_or(Ok(()), |of_host| kvm::check_immunities(msrs, of_host))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Known>> {
        self.known.lock()
    }

    pub(crate) fn find(&self, name: Digest) -> Option<Arc<GuestCpu>> {
        self.lock().get(&name).map(|known| Arc::clone(&known.cpu))
    }

    /// Returns the registered CPUs, except those for which an image had MSRs that this host cannot restore.
    pub(crate) fn accepted(&self) -> Vec<Arc<GuestCpu>> {
        self.lock().values().filter(|known| !known.has_unsupported_msrs).map(|known| Arc::clone(&known.cpu)).collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<GuestCpu>> {
        self.lock().values().map(|known| Arc::clone(&known.cpu)).collect()
    }

    /// Registers a CPU description, or finds an equal one. Returns the digest that identifies it, and the shared description.
    pub(crate) fn remember(&self, cpu: GuestCpu) -> Result<(Digest, Arc<GuestCpu>), Difference> {
        let mut known = self.lock();
        // The measured TSC rate differs slightly between boots of the same host.
        let is_same = |other: &GuestCpu| other.cpuid == cpu.cpuid && rates_agree(other.profile.tsc_khz, cpu.profile.tsc_khz);
        if let Some((name, same)) = known.iter().find(|(_, known)| is_same(&known.cpu)) {
            return Ok((*name, Arc::clone(&same.cpu)));
        }
        if known.len() >= KNOWN_MAX {
            // Drop the CPUs that no image uses.
            known.retain(|_, known| Arc::strong_count(&known.cpu) > 1);
        }
        if known.len() >= KNOWN_MAX {
            return Err(Difference::TooMany);
        }
        let table = answers(&cpu.cpuid).into_iter().flat_map(|answer| {
            let [eax, ebx, ecx, edx] = answer.registers;
            [answer.leaf, answer.subleaf, answer.flags, eax, ebx, ecx, edx]
        });
        let words = table.chain([cpu.profile.tsc_khz]).flat_map(u32::to_le_bytes).collect::<Vec<_>>();
        let (name, cpu) = (Digest::of(&words), Arc::new(cpu));
        known.insert(name, Known { cpu: Arc::clone(&cpu), has_unsupported_msrs: false });
        Ok((name, cpu))
    }

    /// Registers the one CPU that a worker needs, under the name that the node gave that CPU. Called in the worker.
    pub(crate) fn take(&self, name: Digest, cpu: GuestCpu) {
        self.lock().insert(name, Known { cpu: Arc::new(cpu), has_unsupported_msrs: false });
    }

    /// Returns the CPU profile that this host wrote into version 1 images, which do not record their CPUID table.
    pub(crate) fn legacy(&self) -> Option<&CpuProfile> {
        self.legacy.as_ref().map(|(profile, _)| profile)
    }

    /// Returns the image's CPU if this host can present it to guests. It may be the host's own CPU.
    pub(crate) fn give(
        &self,
        maker: &Maker,
        host: &GuestCpu,
        asked: &Asked<'_>,
        emulates_ring_0: bool,
    ) -> Result<GuestCpu, Difference> {
        let (image, own) = (asked.profile, &host.profile);
        if (&image.vendor, image.family, image.model) != (&own.vendor, own.family, own.model) {
            return Err(Difference::Model);
        }
        let legacy = self.legacy.as_ref().filter(|(old, _)| asked.leaves.is_empty() && image.check_resumable_on(old).is_ok());
        let cpuid = match legacy {
            Some((_, cpuid)) => cpuid.clone(),
            None => self.check(asked, own, emulates_ring_0)?,
        };
        let msrs = match maker {
            Maker::Kvm(device) => match kvm::try_cpu(device, &cpuid, (image.tsc_khz, own.tsc_khz), asked.msrs) {
                Err(difference @ Difference::Msr(_)) => {
                    self.lock()
                        .values_mut()
                        .filter(|known| known.cpu.cpuid == cpuid)
                        .for_each(|known| known.has_unsupported_msrs = true);
                    return Err(difference);
                }
                tried => tried?,
            },
            Maker::Soft { .. } if image.tsc_khz == own.tsc_khz => host.msrs.clone(),
            Maker::Soft { .. } => return Err(Difference::TscRate),
        };
        // Recompute the profile from the CPUID table, since a version 1 image records a different profile for the same CPU.
        let profile = profile(&cpuid, image.tsc_khz, emulates_ring_0);
        Ok(GuestCpu { cpuid, msrs, is_whole: false, profile })
    }

    fn check(&self, asked: &Asked<'_>, own: &CpuProfile, emulates_ring_0: bool) -> Result<CpuId, Difference> {
        let cpuid = from_answers(asked.leaves).ok_or(Difference::Features)?;
        // The image is untrusted, so check that its table matches its profile.
        if asked.leaves.is_empty() || profile(&cpuid, asked.profile.tsc_khz, emulates_ring_0) != *asked.profile {
            return Err(Difference::Features);
        }
        let Some(offered) = &self.offered else {
            // If KVM emulates guest kernels, they always see the host's CPU, so no other CPU is possible.
            let resumable = asked.profile.check_resumable_on(own);
            return Err(resumable.map_or_else(|foreign| foreign.difference, |()| Difference::Features));
        };
        check_offered(&cpuid, offered)?;
        Ok(cpuid)
    }
}

/// Converts a CPUID table to the manifest's format.
pub(crate) fn answers(cpuid: &CpuId) -> Vec<CpuidEntry> {
    let answer = |entry: &kvm_cpuid_entry2| CpuidEntry {
        leaf: entry.function,
        subleaf: entry.index,
        flags: entry.flags,
        registers: registers(entry),
    };
    cpuid.as_slice().iter().map(answer).collect()
}

fn from_answers(leaves: &[CpuidEntry]) -> Option<CpuId> {
    let entry = |answer: &CpuidEntry| {
        let [eax, ebx, ecx, edx] = answer.registers;
        let CpuidEntry { leaf: function, subleaf: index, flags, .. } = *answer;
        kvm_cpuid_entry2 { function, index, flags, eax, ebx, ecx, edx, ..Default::default() }
    };
    CpuId::from_entries(&leaves.iter().map(entry).collect::<Vec<_>>()).ok()
}

fn registers(entry: &kvm_cpuid_entry2) -> [u32; 4] {
    [entry.eax, entry.ebx, entry.ecx, entry.edx]
}

/// Rule for comparing a CPUID register of an image with the host's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Irrelevant to a running guest: caches, topology, names, measured rates and redundant fields.
    Any,
    /// Each bit is a feature.
    Bits,
    /// Each bit is a feature, except the bits in this mask, which are ignored.
    BitsBut(u32),
    /// Inverted feature bits: a set bit means that the CPU lacks the feature.
    Missing,
    /// Each byte that this mask selects is a number, and the host's number must be at least as large as the image's.
    Bytes(u32),
    /// The host's value must equal the image's value, unless the image's value is zero.
    Same,
}

/// Returns the comparison rules for EAX, EBX, ECX and EDX of a CPUID leaf. Sources: Intel SDM volume 2, AMD APM volume 3, and
/// `Documentation/virt/kvm/x86/cpuid.rst`.
fn rules(leaf: u32, subleaf: u32) -> [Rule; 4] {
    use Rule::{Any, Bits, BitsBut, Bytes, Missing, Same};
    match (leaf, subleaf) {
        // These leaves are not compared: they describe sizes, caches, topology, rates, core type, names and encrypted guests.
        (0 | 2 | 3 | 4 | 0xB | 0x15 | 0x16 | 0x18 | 0x1A | 0x1F | KVM_TIMING_LEAF, _)
        | (0x8000_0000 | 0x8000_0002..=0x8000_0006 | 0x8000_0019 | 0x8000_001D..=0x8000_001F | 0x8000_0026 | 0xC000_0000, _) => {
            [Any; 4]
        }
        // KVM supports TSC deadline mode, but lists it only from Linux 6.18 on.
        (1, _) => [Any, Any, BitsBut(OSXSAVE | HYPERVISOR | TSC_DEADLINE), Bits],
        (7, 0) => [Any, Bits, Bits, Bits],
        (0xA, _) => [Bytes(u32::MAX), Missing, Bits, Bytes(0xFF)],
        // Leaf 0xD: subleaf 0 lists the supported XSAVE components, and later subleaves give the offset of each component.
        (0xD, 0) => [Bits, Any, Any, Bits],
        (0xD, 1) => [Bits, Any, Bits, Bits],
        (0x8000_0001, _) => [Any, Any, Bits, Bits],
        // EAX has address widths (the one for nested guests is ignored), EBX has features, and ECX has the thread count.
        (0x8000_0008, _) => [Bytes(0xFFFF), Bits, Any, Any],
        // SVM leaf: EAX has the revision, EBX the number of address space IDs, and the rest are features.
        (0x8000_000A, _) => [Any, Bytes(u32::MAX), Bits, Bits],
        // EBX is ignored: it holds the size of microcode patches.
        (0x8000_0021, _) => [Bits, Any, Bits, Bits],
        (6 | 7 | KVM_FEATURES_LEAF | 0x8000_0007 | 0x8000_001A | 0xC000_0001, _) => [Bits; 4],
        _ => [Same; 4],
    }
}

impl Rule {
    /// Returns the bits that the guest saw (`leaves`) and the host (`has`) cannot provide; 0 if there are none.
    fn lacks(self, leaves: u32, has: u32) -> u32 {
        match self {
            Self::Any => 0,
            Self::Bits => leaves & !has,
            Self::BitsBut(these) => leaves & !has & !these,
            Self::Missing => has & !leaves,
            Self::Bytes(these) => (0..4)
                .map(|byte| these & 0xFF << (byte * 8))
                .filter(|mask| leaves & mask > has & mask)
                .fold(0, |all, mask: u32| all | leaves & mask),
            Self::Same if leaves == 0 => 0,
            Self::Same => leaves ^ has,
        }
    }
}

/// Checks that a host with the CPUID table `offered` can run a guest that saw the table `leaves`.
fn check_offered(leaves: &CpuId, offered: &CpuId) -> Result<(), Difference> {
    let has = |entry: &kvm_cpuid_entry2| {
        let counts = entry.flags & KVM_CPUID_FLAG_SIGNIFCANT_INDEX != 0;
        let is_it = |other: &&kvm_cpuid_entry2| other.function == entry.function && (!counts || other.index == entry.index);
        offered.as_slice().iter().find(is_it).map_or([0; 4], registers)
    };
    for entry in leaves.as_slice() {
        let mut entry = *entry;
        if entry.function == 0xA {
            // Leaf 0xA describes performance counters; version 0 means that there are none. EBX has a bit for each event type,
            // and events beyond the reported length of that bit vector count as unavailable.
            if entry.eax & 0xFF == 0 {
                continue;
            }
            entry.ebx |= u32::MAX.checked_shl(entry.eax >> 24).unwrap_or(0);
        }
        let entry = &entry;
        let rules = rules(entry.function, entry.index);
        for (register, ((rule, leaves), has)) in (0u8..).zip(rules.into_iter().zip(registers(entry)).zip(has(entry))) {
            let bits = rule.lacks(leaves, has);
            if bits != 0 {
                return Err(Difference::Lacks { leaf: entry.function, subleaf: entry.index, register, bits });
            }
        }
    }
    Ok(())
}

/// Returns this host's CPU with a modified CPUID table, to simulate an image from another host.
#[cfg(feature = "testing")]
pub(crate) fn modified_cpu(host: &GuestCpu, change: impl FnOnce(&mut Vec<CpuidEntry>)) -> (CpuProfile, Vec<CpuidEntry>) {
    let mut leaves = answers(&host.cpuid);
    change(&mut leaves);
    let cpuid = from_answers(&leaves).expect("a short table");
    (profile(&cpuid, host.profile.tsc_khz, false), leaves)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(entries: &[(u32, u32, [u32; 4])]) -> CpuId {
        let entry = |(leaf, subleaf, registers): &(u32, u32, [u32; 4])| {
            let flags = u32::from(matches!(leaf, 4 | 7 | 0xD)) * KVM_CPUID_FLAG_SIGNIFCANT_INDEX;
            CpuidEntry { leaf: *leaf, subleaf: *subleaf, flags, registers: *registers }
        };
        from_answers(&entries.iter().map(entry).collect::<Vec<_>>()).unwrap()
    }

    /// CPUID table of an AMD server before a kernel update.
    fn before() -> Vec<(u32, u32, [u32; 4])> {
        vec![
            (0, 0, [0x10, 0x6874_7541, 0x444D_4163, 0x6974_6E65]),
            (1, 0, [0x00A2_0F10, 0x0002_0800, 0xF6D8_3203, 0x178B_FBFF]),
            (4, 0, [0x0000_0121, 0x01C0_003F, 0x3F, 1]),
            (7, 0, [0, 0x219C_03A9, 0x0040_0004, 0]),
            (0xD, 0, [7, 0x340, 0x340, 0]),
            (0xD, 2, [0x100, 0x240, 0, 0]),
            (0x4000_0000, 0, [KVM_FEATURES_LEAF, 0x4B4D_564B, 0x564B_4D56, 0x4D]),
            (KVM_FEATURES_LEAF, 0, [0x0100_3AEB, 0, 0, 0]),
            (0x8000_0008, 0, [0x3030, 0x111E_D205, 0, 0]),
            (0x8000_0021, 0, [0x45, 0, 0, 0]),
        ]
    }

    fn with(leaf: u32, change: impl Fn(&mut [u32; 4])) -> CpuId {
        let mut entries = before();
        entries.iter_mut().filter(|(of, _, _)| *of == leaf).for_each(|(_, _, registers)| change(registers));
        table(&entries)
    }

    #[test]
    fn update_that_adds_features_keeps_images_compatible() {
        let image = table(&before());
        let fits = |host: &CpuId| check_offered(&image, host);
        assert_eq!(fits(&image), Ok(()));
        // KVM lists the TSC deadline timer from Linux 6.18 on, and the TSA bits since the July 2025 updates.
        assert_eq!(fits(&with(1, |registers| registers[2] |= 1 << 24)), Ok(()));
        assert_eq!(fits(&with(0x8000_0021, |registers| (registers[0], registers[2]) = (registers[0] | 1 << 5, 6))), Ok(()));
        // A different core type of a hybrid CPU reports different caches.
        assert_eq!(fits(&with(4, |registers| registers[1] = 0x03C0_003F)), Ok(()));
        assert_eq!(fits(&with(1, |registers| registers[1] = 0x0710_0800)), Ok(()));
        assert_eq!(fits(&with(0x8000_0008, |registers| registers[0] = 0x3934)), Ok(()));
    }

    #[test]
    fn images_from_newer_kernels_run_on_older_kernels() {
        // Newer kernels also list the TSC deadline timer and the address width of nested guests. Neither must cause a
        // rejection.
        let newer = with(1, |registers| registers[2] |= TSC_DEADLINE);
        assert_eq!(check_offered(&newer, &table(&before())), Ok(()));
        let newer = with(0x8000_0008, |registers| registers[0] |= 48 << 16);
        assert_eq!(check_offered(&newer, &table(&before())), Ok(()));
    }

    #[test]
    fn guest_without_perf_counters_needs_none() {
        let with_counters = |eax, ebx| {
            let mut entries = before();
            entries.push((0xA, 0, [eax, ebx, 0, 0x603]));
            table(&entries)
        };
        // The host has performance monitoring version 2 with eight 48-bit counters, and lacks one of the seven event types.
        let host = with_counters(0x0730_0802, 0b100);
        let without = table(&before());
        assert_eq!(check_offered(&without, &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0, 0), &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0x0730_0402, 0b100), &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0x0230_0402, 0), &host), Ok(()), "the guest never saw the third event type");
        let lacks = Difference::Lacks { leaf: 0xA, subleaf: 0, register: 1, bits: 0b100 };
        assert_eq!(check_offered(&with_counters(0x0730_0402, 0), &host), Err(lacks));
    }

    fn cpu(number: u32, tsc_khz: u32) -> GuestCpu {
        // Make each table distinct by varying a CPUID field that is left out of the profile's digest.
        let cpuid = with(1, |registers| registers[1] = number << 16 | 0x0800);
        let profile = profile(&cpuid, tsc_khz, false);
        GuestCpu { cpuid, msrs: Vec::new(), is_whole: false, profile }
    }

    #[test]
    fn cpus_with_equal_profiles_keep_their_own_tables() {
        let given = Given::default();
        let [one, other] = [1, 2].map(|number| given.remember(cpu(number, 2_000_000)).unwrap());
        assert_eq!(one.1.profile, other.1.profile);
        assert_ne!(one.0, other.0);
        assert_eq!(given.find(one.0).unwrap().cpuid, cpu(1, 2_000_000).cpuid);
        assert_eq!(given.remember(cpu(1, 2_000_010)).unwrap().0, one.0, "another boot of the same host");
        assert_ne!(given.remember(cpu(1, 3_000_000)).unwrap().0, one.0);
    }

    #[test]
    fn unused_cpus_are_evicted() {
        let given = Given::default();
        let all = u32::try_from(KNOWN_MAX).unwrap();
        let held: Vec<_> = (0..all - 1).map(|number| given.remember(cpu(number, 1)).unwrap()).collect();
        for number in all..all + 10 {
            given.remember(cpu(number, 1)).unwrap();
        }
        assert!(held.iter().all(|(name, _)| given.find(*name).is_some()));
        let _last = given.remember(cpu(all + 10, 1)).unwrap();
        assert_eq!(given.remember(cpu(all + 11, 1)).unwrap_err(), Difference::TooMany);
    }

    #[test]
    fn missing_feature_is_named() {
        let image = table(&before());
        let lacks = |leaf, subleaf, register, bits| Err(Difference::Lacks { leaf, subleaf, register, bits });
        let fits = |host: &CpuId| check_offered(&image, host);
        // The host lacks AVX2.
        assert_eq!(fits(&with(7, |registers| registers[1] &= !(1 << 5))), lacks(7, 0, 1, 1 << 5));
        assert_eq!(fits(&with(KVM_FEATURES_LEAF, |registers| registers[0] &= !8)), lacks(KVM_FEATURES_LEAF, 0, 0, 8));
        assert_eq!(fits(&with(0x8000_0008, |registers| registers[0] = 0x302E)), lacks(0x8000_0008, 0, 0, 0x30));
        // A CPU that stores its vector registers at a different XSAVE offset is incompatible.
        let mut moved = before();
        moved[5].2[1] = 0x250;
        assert_eq!(fits(&table(&moved)), lacks(0xD, 2, 1, 0x10));
        moved.remove(5);
        assert_eq!(fits(&table(&moved)), lacks(0xD, 2, 0, 0x100));
        // An unknown leaf must match exactly.
        let mut unknown = before();
        unknown.push((0x30, 0, [5, 0, 0, 0]));
        assert_eq!(check_offered(&table(&unknown), &image), lacks(0x30, 0, 0, 5));
        assert_eq!(check_offered(&table(&unknown), &table(&unknown)), Ok(()));
    }

    #[test]
    fn numeric_and_inverted_fields_use_their_own_rules() {
        assert_eq!(Rule::Bytes(u32::MAX).lacks(0x0730_0402, 0x0730_0803), 0);
        assert_eq!(Rule::Bytes(u32::MAX).lacks(0x0730_0802, 0x0730_0403), 0x0800);
        assert_eq!(Rule::Missing.lacks(0b110, 0b010), 0);
        assert_eq!(Rule::Missing.lacks(0b010, 0b110), 0b100);
    }

    #[test]
    fn cpuid_table_round_trips() {
        let image = table(&before());
        assert_eq!(from_answers(&answers(&image)).unwrap(), image);
    }
}
