//! CPUs of images from other hosts, or from this one before an update: can guests of this host be given the same?
//!
//! What counts are the CPUID answers that the image's guest got, not the features of its host: a newer kernel lists more,
//! another core has other caches, and the child keeps the answers that its image knows (`docs/decisions/0030`).

use std::collections::BTreeMap;
use std::sync::Arc;

use kvm_bindings::{CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use parking_lot::{Mutex, MutexGuard};
use types::profile::{CpuidAnswer, Difference, rates_agree};
use types::{CpuProfile, Digest};

use super::kvm::{HYPERVISOR, KVM_FEATURES_LEAF, TSC_DEADLINE};
use super::profile::{KVM_TIMING_LEAF, profile};
use super::{GuestCpu, Maker, kvm};

/// The most CPUs of images that a node remembers: each takes some kilobytes, and users who bring images can invent CPUs.
const KNOWN_MAX: usize = 250;
/// Leaf 1, ECX: set when the guest itself has enabled XSAVE.
const OSXSAVE: u32 = 1 << 27;

/// The CPUs that guests of this host can be given besides its own.
#[derive(Debug, Default)]
pub(crate) struct Given {
    /// Everything that CPUID may tell guests. `None` where they see the host's own CPU whatever they are told.
    offered: Option<CpuId>,
    /// Profile and CPUID answers of images from this host that do not record the answers themselves: see [`types::Head`].
    unsaid: Option<(CpuProfile, CpuId)>,
    known: Mutex<BTreeMap<Digest, Known>>,
}

#[derive(Debug)]
struct Known {
    /// Shared with the images that have this CPU.
    cpu: Arc<GuestCpu>,
    /// An image with this CPU has MSRs that this host does not keep, so [`Given::welcome`] leaves the CPU out.
    is_doubtful: bool,
}

/// The CPU that an image needs: its profile, the CPUID answers that the image records, and its MSRs.
pub(crate) struct Asked<'a> {
    pub(crate) profile: &'a CpuProfile,
    pub(crate) told: &'a [CpuidAnswer],
    pub(crate) msrs: &'a [(u32, u64)],
}

impl Given {
    pub(super) fn new(offered: Option<CpuId>, unsaid: Option<(CpuProfile, CpuId)>) -> Self {
        Self { offered, unsaid, known: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Known>> {
        self.known.lock()
    }

    pub(crate) fn find(&self, name: Digest) -> Option<Arc<GuestCpu>> {
        self.lock().get(&name).map(|known| Arc::clone(&known.cpu))
    }

    /// The CPUs that images may have that are brought to this host.
    pub(crate) fn welcome(&self) -> Vec<Arc<GuestCpu>> {
        self.lock().values().filter(|known| !known.is_doubtful).map(|known| Arc::clone(&known.cpu)).collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<GuestCpu>> {
        self.lock().values().map(|known| Arc::clone(&known.cpu)).collect()
    }

    /// Remembers a CPU, under a name that no other has.
    pub(crate) fn remember(&self, cpu: GuestCpu) -> Result<(Digest, Arc<GuestCpu>), Difference> {
        let mut known = self.lock();
        // Two boots of one host measure rates that differ a little.
        let is_same = |other: &GuestCpu| other.cpuid == cpu.cpuid && rates_agree(other.profile.tsc_khz, cpu.profile.tsc_khz);
        if let Some((name, same)) = known.iter().find(|(_, known)| is_same(&known.cpu)) {
            return Ok((*name, Arc::clone(&same.cpu)));
        }
        if known.len() >= KNOWN_MAX {
            // Forget the CPUs that no image has.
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
        known.insert(name, Known { cpu: Arc::clone(&cpu), is_doubtful: false });
        Ok((name, cpu))
    }

    /// In a worker: adds the only CPU that it needs, under the node's name for it.
    pub(crate) fn take(&self, name: Digest, cpu: GuestCpu) {
        self.lock().insert(name, Known { cpu: Arc::new(cpu), is_doubtful: false });
    }

    /// The profile of images that do not record their guest's CPUID answers and can run here.
    pub(crate) fn unsaid(&self) -> Option<&CpuProfile> {
        self.unsaid.as_ref().map(|(profile, _)| profile)
    }

    /// The CPU of an image, if guests here can be given it. It may turn out to be the host's own.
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
        let unsaid = self.unsaid.as_ref().filter(|(old, _)| asked.told.is_empty() && image.check_resumable_on(old).is_ok());
        let cpuid = match unsaid {
            Some((_, cpuid)) => cpuid.clone(),
            None => self.check(asked, own, emulates_ring_0)?,
        };
        let msrs = match maker {
            Maker::Kvm(device) => match kvm::try_cpu(device, &cpuid, (image.tsc_khz, own.tsc_khz), asked.msrs) {
                Err(difference @ Difference::Msr(_)) => {
                    self.lock()
                        .values_mut()
                        .filter(|known| known.cpu.cpuid == cpuid)
                        .for_each(|known| known.is_doubtful = true);
                    return Err(difference);
                }
                tried => tried?,
            },
            Maker::Soft { .. } if image.tsc_khz == own.tsc_khz => host.msrs.clone(),
            Maker::Soft { .. } => return Err(Difference::TscRate),
        };
        // Computed from the answers: images that do not record them have another profile for the same CPU.
        let profile = profile(&cpuid, image.tsc_khz, emulates_ring_0);
        Ok(GuestCpu { cpuid, msrs, is_whole: false, profile })
    }

    fn check(&self, asked: &Asked<'_>, own: &CpuProfile, emulates_ring_0: bool) -> Result<CpuId, Difference> {
        let cpuid = from_answers(asked.told).ok_or(Difference::Features)?;
        // That these answers belong to the profile is only the image's claim, so it is checked.
        if asked.told.is_empty() || profile(&cpuid, asked.profile.tsc_khz, emulates_ring_0) != *asked.profile {
            return Err(Difference::Features);
        }
        let Some(offered) = &self.offered else {
            // Where KVM emulates guests' kernels, they see the host's CPU whatever they are told: only that will do.
            let resumable = asked.profile.check_resumable_on(own);
            return Err(resumable.map_or_else(|foreign| foreign.difference, |()| Difference::Features));
        };
        check_offered(&cpuid, offered)?;
        Ok(cpuid)
    }
}

/// The CPUID answers in the form that a manifest has.
pub(crate) fn answers(cpuid: &CpuId) -> Vec<CpuidAnswer> {
    let answer = |entry: &kvm_cpuid_entry2| CpuidAnswer {
        leaf: entry.function,
        subleaf: entry.index,
        flags: entry.flags,
        registers: registers(entry),
    };
    cpuid.as_slice().iter().map(answer).collect()
}

fn from_answers(told: &[CpuidAnswer]) -> Option<CpuId> {
    let entry = |answer: &CpuidAnswer| {
        let [eax, ebx, ecx, edx] = answer.registers;
        let CpuidAnswer { leaf: function, subleaf: index, flags, .. } = *answer;
        kvm_cpuid_entry2 { function, index, flags, eax, ebx, ecx, edx, ..Default::default() }
    };
    CpuId::from_entries(&told.iter().map(entry).collect::<Vec<_>>()).ok()
}

fn registers(entry: &kvm_cpuid_entry2) -> [u32; 4] {
    [entry.eax, entry.ebx, entry.ecx, entry.edx]
}

/// How to compare what an image's guest was told with what this host offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Does not matter to a running guest: caches, topology, names, measured rates, what is said elsewhere.
    Any,
    /// Each bit is a feature.
    Bits,
    /// Each bit is a feature, except these.
    BitsBut(u32),
    /// Each bit is a feature that is missing.
    Missing,
    /// Each of these bytes is a number, and the host's must be at least as large.
    Bytes(u32),
    /// The value must be the same, unless the guest was told zero.
    Same,
}

/// The rules for EAX, EBX, ECX and EDX. Intel SDM volume 2 and AMD APM volume 3, CPUID; `Documentation/virt/kvm/x86/cpuid.rst`.
fn rules(leaf: u32, subleaf: u32) -> [Rule; 4] {
    use Rule::{Any, Bits, BitsBut, Bytes, Missing, Same};
    match (leaf, subleaf) {
        // Sizes, caches, topology, rates, the kind of core, names, encrypted guests.
        (0 | 2 | 3 | 4 | 0xB | 0x15 | 0x16 | 0x18 | 0x1A | 0x1F | KVM_TIMING_LEAF, _)
        | (0x8000_0000 | 0x8000_0002..=0x8000_0006 | 0x8000_0019 | 0x8000_001D..=0x8000_001F | 0x8000_0026 | 0xC000_0000, _) => {
            [Any; 4]
        }
        // KVM has the timer's deadline mode, and lists it from Linux 6.18 on.
        (1, _) => [Any, Any, BitsBut(OSXSAVE | HYPERVISOR | TSC_DEADLINE), Bits],
        (7, 0) => [Any, Bits, Bits, Bits],
        (0xA, _) => [Bytes(u32::MAX), Missing, Bits, Bytes(0xFF)],
        // Which parts of the extended state there are, then where each of them lies.
        (0xD, 0) => [Bits, Any, Any, Bits],
        (0xD, 1) => [Bits, Any, Bits, Bits],
        (0x8000_0001, _) => [Any, Any, Bits, Bits],
        // The widths of addresses, without that of guests' guests; features; the number of threads.
        (0x8000_0008, _) => [Bytes(0xFFFF), Bits, Any, Any],
        // SVM: its revision, how many address spaces, its features.
        (0x8000_000A, _) => [Any, Bytes(u32::MAX), Bits, Bits],
        // The size of microcode patches.
        (0x8000_0021, _) => [Bits, Any, Bits, Bits],
        (6 | 7 | KVM_FEATURES_LEAF | 0x8000_0007 | 0x8000_001A | 0xC000_0001, _) => [Bits; 4],
        _ => [Same; 4],
    }
}

impl Rule {
    /// The bits in which `has` falls short of `told`; 0 if it does not.
    fn lacks(self, told: u32, has: u32) -> u32 {
        match self {
            Self::Any => 0,
            Self::Bits => told & !has,
            Self::BitsBut(these) => told & !has & !these,
            Self::Missing => has & !told,
            Self::Bytes(these) => (0..4)
                .map(|byte| these & 0xFF << (byte * 8))
                .filter(|mask| told & mask > has & mask)
                .fold(0, |all, mask: u32| all | told & mask),
            Self::Same if told == 0 => 0,
            Self::Same => told ^ has,
        }
    }
}

/// Checks that a guest that got the answers `told` can get the same from a host that offers `offered`.
fn check_offered(told: &CpuId, offered: &CpuId) -> Result<(), Difference> {
    let has = |entry: &kvm_cpuid_entry2| {
        let counts = entry.flags & KVM_CPUID_FLAG_SIGNIFCANT_INDEX != 0;
        let is_it = |other: &&kvm_cpuid_entry2| other.function == entry.function && (!counts || other.index == entry.index);
        offered.as_slice().iter().find(is_it).map_or([0; 4], registers)
    };
    for entry in told.as_slice() {
        let mut entry = *entry;
        if entry.function == 0xA {
            // Version 0 has no counters. Events beyond the length of EBX's list count as missing.
            if entry.eax & 0xFF == 0 {
                continue;
            }
            entry.ebx |= u32::MAX.checked_shl(entry.eax >> 24).unwrap_or(0);
        }
        let entry = &entry;
        let rules = rules(entry.function, entry.index);
        for (register, ((rule, told), has)) in (0u8..).zip(rules.into_iter().zip(registers(entry)).zip(has(entry))) {
            let bits = rule.lacks(told, has);
            if bits != 0 {
                return Err(Difference::Lacks { leaf: entry.function, subleaf: entry.index, register, bits });
            }
        }
    }
    Ok(())
}

/// This host's CPU with changed CPUID answers, as an image from another host would have it.
#[cfg(feature = "testing")]
pub(crate) fn otherwise(host: &GuestCpu, change: impl FnOnce(&mut Vec<CpuidAnswer>)) -> (CpuProfile, Vec<CpuidAnswer>) {
    let mut told = answers(&host.cpuid);
    change(&mut told);
    let cpuid = from_answers(&told).expect("a short table");
    (profile(&cpuid, host.profile.tsc_khz, false), told)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(entries: &[(u32, u32, [u32; 4])]) -> CpuId {
        let entry = |(leaf, subleaf, registers): &(u32, u32, [u32; 4])| {
            let flags = u32::from(matches!(leaf, 4 | 7 | 0xD)) * KVM_CPUID_FLAG_SIGNIFCANT_INDEX;
            CpuidAnswer { leaf: *leaf, subleaf: *subleaf, flags, registers: *registers }
        };
        from_answers(&entries.iter().map(entry).collect::<Vec<_>>()).unwrap()
    }

    /// A server of AMD's before it was updated.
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
    fn an_update_that_only_adds_keeps_images() {
        let image = table(&before());
        let fits = |host: &CpuId| check_offered(&image, host);
        assert_eq!(fits(&image), Ok(()));
        // KVM lists the deadline timer from Linux 6.18 on, and what it knows of TSA since the updates of July 2025.
        assert_eq!(fits(&with(1, |registers| registers[2] |= 1 << 24)), Ok(()));
        assert_eq!(fits(&with(0x8000_0021, |registers| (registers[0], registers[2]) = (registers[0] | 1 << 5, 6))), Ok(()));
        // Another core of a hybrid CPU.
        assert_eq!(fits(&with(4, |registers| registers[1] = 0x03C0_003F)), Ok(()));
        assert_eq!(fits(&with(1, |registers| registers[1] = 0x0710_0800)), Ok(()));
        assert_eq!(fits(&with(0x8000_0008, |registers| registers[0] = 0x3934)), Ok(()));
    }

    #[test]
    fn images_of_newer_kernels_go_on_with_older_ones() {
        // The deadline timer, which KVM has and did not list; and the width of addresses of guests' guests.
        let newer = with(1, |registers| registers[2] |= TSC_DEADLINE);
        assert_eq!(check_offered(&newer, &table(&before())), Ok(()));
        let newer = with(0x8000_0008, |registers| registers[0] |= 48 << 16);
        assert_eq!(check_offered(&newer, &table(&before())), Ok(()));
    }

    #[test]
    fn who_was_told_of_no_counters_misses_none() {
        let with_counters = |eax, ebx| {
            let mut entries = before();
            entries.push((0xA, 0, [eax, ebx, 0, 0x603]));
            table(&entries)
        };
        // Version 2, eight counters of 48 bits, seven kinds of events, of which the host lacks one.
        let host = with_counters(0x0730_0802, 0b100);
        let without = table(&before());
        assert_eq!(check_offered(&without, &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0, 0), &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0x0730_0402, 0b100), &host), Ok(()));
        assert_eq!(check_offered(&with_counters(0x0230_0402, 0), &host), Ok(()), "it never heard of the third kind");
        let lacks = Difference::Lacks { leaf: 0xA, subleaf: 0, register: 1, bits: 0b100 };
        assert_eq!(check_offered(&with_counters(0x0730_0402, 0), &host), Err(lacks));
    }

    fn cpu(number: u32, tsc_khz: u32) -> GuestCpu {
        // In a field that profiles leave out.
        let cpuid = with(1, |registers| registers[1] = number << 16 | 0x0800);
        let profile = profile(&cpuid, tsc_khz, false);
        GuestCpu { cpuid, msrs: Vec::new(), is_whole: false, profile }
    }

    #[test]
    fn no_image_changes_what_another_was_told() {
        let given = Given::default();
        let [one, other] = [1, 2].map(|number| given.remember(cpu(number, 2_000_000)).unwrap());
        assert_eq!(one.1.profile, other.1.profile);
        assert_ne!(one.0, other.0);
        assert_eq!(given.find(one.0).unwrap().cpuid, cpu(1, 2_000_000).cpuid);
        assert_eq!(given.remember(cpu(1, 2_000_010)).unwrap().0, one.0, "another boot of the same host");
        assert_ne!(given.remember(cpu(1, 3_000_000)).unwrap().0, one.0);
    }

    #[test]
    fn cpus_that_no_image_has_make_room() {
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
    fn what_an_image_was_told_and_a_host_has_not_is_named() {
        let image = table(&before());
        let lacks = |leaf, subleaf, register, bits| Err(Difference::Lacks { leaf, subleaf, register, bits });
        let fits = |host: &CpuId| check_offered(&image, host);
        // AVX2, which a guest that uses it would miss.
        assert_eq!(fits(&with(7, |registers| registers[1] &= !(1 << 5))), lacks(7, 0, 1, 1 << 5));
        assert_eq!(fits(&with(KVM_FEATURES_LEAF, |registers| registers[0] &= !8)), lacks(KVM_FEATURES_LEAF, 0, 0, 8));
        assert_eq!(fits(&with(0x8000_0008, |registers| registers[0] = 0x302E)), lacks(0x8000_0008, 0, 0, 0x30));
        // Vectors that lie elsewhere in the extended state.
        let mut moved = before();
        moved[5].2[1] = 0x250;
        assert_eq!(fits(&table(&moved)), lacks(0xD, 2, 1, 0x10));
        moved.remove(5);
        assert_eq!(fits(&table(&moved)), lacks(0xD, 2, 0, 0x100));
        // A leaf that nobody here knows has to be the same.
        let mut unknown = before();
        unknown.push((0x30, 0, [5, 0, 0, 0]));
        assert_eq!(check_offered(&table(&unknown), &image), lacks(0x30, 0, 0, 5));
        assert_eq!(check_offered(&table(&unknown), &table(&unknown)), Ok(()));
    }

    #[test]
    fn numbers_and_what_is_missing_are_compared_as_such() {
        assert_eq!(Rule::Bytes(u32::MAX).lacks(0x0730_0402, 0x0730_0803), 0);
        assert_eq!(Rule::Bytes(u32::MAX).lacks(0x0730_0802, 0x0730_0403), 0x0800);
        assert_eq!(Rule::Missing.lacks(0b110, 0b010), 0);
        assert_eq!(Rule::Missing.lacks(0b010, 0b110), 0b100);
    }

    #[test]
    fn answers_go_there_and_back() {
        let image = table(&before());
        assert_eq!(from_answers(&answers(&image)).unwrap(), image);
    }
}
