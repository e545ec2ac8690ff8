//! Description of the CPU that guests see.

use std::fmt;

use control::place;
use serde::{Deserialize, Serialize};
use types::CpuProfile;
use types::profile::X86_64_V3;
use utoipa::ToSchema;

/// CPU as guests see it. An image runs on nodes with the same vendor, family and model that can provide its features.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cpu {
    /// CPU back end: `kvm`, or `soft` for farfork's software CPU, which is the same on every host.
    pub kind: String,
    /// Vendor of the CPU, for example `GenuineIntel`.
    pub vendor: String,
    /// CPU family, as reported by CPUID.
    pub family: u16,
    /// CPU model number, as reported by CPUID.
    pub model: u16,
    /// Digest of everything that CPUID reports.
    pub features: String,
    /// Rate of the time stamp counter, in kHz.
    pub tsc_khz: u32,
}

/// Returns the [kind](Cpu::kind) of a CPU.
#[must_use]
pub fn cpu_kind(cpu: &CpuProfile) -> &'static str {
    if cpu.is_software() { place::IN_SOFTWARE } else { "kvm" }
}

impl Cpu {
    /// Returns whether this is the model x86-64-v2, which has no AVX.
    #[must_use]
    pub fn lacks_avx(&self) -> bool {
        self.kind == place::IN_SOFTWARE && self.model == CpuProfile::V2_MODEL
    }
}

impl From<&CpuProfile> for Cpu {
    fn from(cpu: &CpuProfile) -> Self {
        let CpuProfile { vendor, family, model, cpuid, tsc_khz } = cpu;
        Self {
            kind: cpu_kind(cpu).to_owned(),
            vendor: vendor.clone(),
            family: *family,
            model: *model,
            features: cpuid.to_string(),
            tsc_khz: *tsc_khz,
        }
    }
}

impl fmt::Display for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, vendor, family, model, features, tsc_khz } = self;
        let features: String = features.chars().take(8).collect();
        match kind.as_str() {
            place::IN_SOFTWARE if *model == CpuProfile::V3_MODEL => {
                write!(f, "the software CPU ({X86_64_V3}), features {features}")
            }
            place::IN_SOFTWARE => write!(f, "the software CPU, features {features}"),
            _ => write!(f, "KVM: {vendor} family {family} model {model}, features {features}, at {tsc_khz} kHz"),
        }
    }
}
