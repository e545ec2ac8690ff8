//! The CPU that an image was created on, and whether a host can resume it. An image includes registers and CPUID entries, so a
//! guest resumed on a different CPU could lose features that it already uses.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::Digest;

/// Name of the portable CPU model with AVX2, and of the label of the nodes that provide it.
pub const X86_64_V3: &str = "x86-64-v3";
/// Number of the signal that kills a program for an instruction that its CPU lacks.
pub const SIGILL: i32 = 4;
/// Exit status by which shells and tasks report [`SIGILL`].
pub const SIGILL_STATUS: i32 = 128 + SIGILL;
/// Hint for a program that [`SIGILL`] has killed on a CPU that [lacks AVX](CpuProfile::lacks_avx).
pub const AVX_HINT: &str = "SIGILL (illegal instruction) often means that a program needs AVX, which the CPU model \
                            x86-64-v2 lacks: build the template, or its base, with --cpu-model x86-64-v3";

/// The CPU of a host as its guests see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuProfile {
    /// The 12 characters of CPUID leaf 0, for example `GenuineIntel`.
    pub vendor: String,
    /// Display family (CPUID leaf 1).
    pub family: u16,
    /// Display model (CPUID leaf 1).
    pub model: u16,
    /// Digest of the guest's CPUID entries, excluding fields that vary between vCPUs or boots.
    pub cpuid: Digest,
    /// TSC frequency in kHz.
    pub tsc_khz: u32,
}

/// A CPUID entry as seen by the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuidEntry {
    /// CPUID leaf: the input value in EAX.
    pub leaf: u32,
    /// CPUID subleaf: the input value in ECX.
    pub subleaf: u32,
    /// KVM entry flags. Bit 0 is set if the subleaf is significant.
    pub flags: u32,
    /// The values that CPUID returns in EAX, EBX, ECX and EDX.
    pub registers: [u32; 4],
}

impl CpuProfile {
    /// Allowed difference between TSC frequencies, in parts per million. KVM applies the same tolerance before it scales the
    /// TSC. The measured frequency of one host varies by a few ppm between boots.
    pub const TSC_TOLERANCE_PPM: u64 = 250;
    /// Display model of the software CPU as x86-64-v2: that of Intel's Nehalem.
    pub const V2_MODEL: u16 = 26;
    /// Display model of the software CPU as x86-64-v3: that of Intel's Haswell.
    pub const V3_MODEL: u16 = 60;
    /// Vendor, family and TSC frequency of the software CPU. No real CPU of its models has this frequency.
    const SOFTWARE: (&str, u16, u32) = ("GenuineIntel", 6, 1_000_000);

    /// Returns whether this is a model of farfork's software CPU, which is the same on every host.
    #[must_use]
    pub fn is_software(&self) -> bool {
        (self.vendor.as_str(), self.family, self.tsc_khz) == Self::SOFTWARE
            && matches!(self.model, Self::V2_MODEL | Self::V3_MODEL)
    }

    /// Returns whether this is the model x86-64-v2, which has no AVX.
    #[must_use]
    pub fn lacks_avx(&self) -> bool {
        self.is_software() && self.model == Self::V2_MODEL
    }

    fn is_v3(&self) -> bool {
        self.is_software() && self.model == Self::V3_MODEL
    }

    /// Checks that a guest that was frozen on the CPU `self` can resume on the CPU `host`.
    ///
    /// # Errors
    /// [`ForeignCpu`] names the first difference.
    pub fn check_resumable_on(&self, host: &Self) -> Result<(), ForeignCpu> {
        let difference = if (&self.vendor, self.family, self.model) != (&host.vendor, host.family, host.model) {
            Difference::Model
        } else if self.cpuid != host.cpuid {
            Difference::Features
        } else if !rates_agree(self.tsc_khz, host.tsc_khz) {
            Difference::TscRate
        } else {
            return Ok(());
        };
        Err(ForeignCpu { image: Box::new(self.clone()), host: Box::new(host.clone()), difference })
    }
}

impl fmt::Display for CpuProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let features = &self.cpuid.to_string()[..8];
        if self.is_v3() {
            return write!(f, "the software CPU ({X86_64_V3}) with features {features}");
        }
        if self.is_software() {
            return write!(f, "the software CPU with features {features}");
        }
        write!(f, "{} family {} model {} features {features} at {} kHz", self.vendor, self.family, self.model, self.tsc_khz)
    }
}

/// Error for an image whose CPU is incompatible with the host.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the image was made on {image}; this host is {host} ({difference})")]
pub struct ForeignCpu {
    /// Profile in the image.
    pub image: Box<CpuProfile>,
    /// Profile of the host.
    pub host: Box<CpuProfile>,
    /// The first difference found.
    pub difference: Difference,
}

impl ForeignCpu {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match (self.image.is_software(), self.host.is_software()) {
            _ if self.image.is_v3() => {
                "fork it on a node with the label x86-64-v3, which needs a host with AVX2, or rebuild its template with --cpu-model x86-64-v2"
            }
            (true, false) => "fork it on a node started with --cpu soft, which works on any host",
            (true, true) => "fork it on a node with the farfork version that created it, or rebuild its template",
            _ => {
                "fork it on a node with the CPU of the image, or build its template on a node with --cpu soft, which works on any host"
            }
        }
    }
}

/// A difference between two CPU profiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// The vendor, family or model differs.
    Model,
    /// The CPUID entries differ.
    Features,
    /// The image's CPUID entry advertises features that the host lacks.
    Lacks {
        /// CPUID leaf that lists the missing features.
        leaf: u32,
        /// CPUID subleaf that lists the missing features.
        subleaf: u32,
        /// Register index: 0 to 3 for EAX, EBX, ECX, EDX.
        register: u8,
        /// The missing feature bits.
        bits: u32,
    },
    /// An MSR of the image that the host does not support, or whose value advertises features that the host lacks.
    Msr(u32),
    /// KVM rejected the image's CPU configuration: the failed call and its errno.
    Refused(&'static str, i32),
    /// The host has loaded too many distinct CPU profiles since it started.
    TooMany,
    /// The TSC frequencies differ by more than [`CpuProfile::TSC_TOLERANCE_PPM`].
    TscRate,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Model => f.write_str("different CPU model"),
            Self::Features => f.write_str("different CPU features"),
            Self::Lacks { leaf, subleaf, register, bits } => {
                let register = ["EAX", "EBX", "ECX", "EDX"].get(usize::from(*register)).unwrap_or(&"?");
                write!(f, "missing CPU features: CPUID leaf {leaf:#x}.{subleaf}, {register} {bits:#x}")
            }
            Self::Msr(index) => write!(f, "missing support for the image's MSR {index:#x}"),
            Self::Refused(call, errno) => write!(f, "KVM rejected the image's CPU: {call}, error {errno}"),
            Self::TooMany => f.write_str("too many different CPU profiles were loaded since the node started"),
            Self::TscRate => f.write_str("different TSC frequency"),
        }
    }
}

/// Returns whether KVM treats two TSC frequencies as equal, without scaling.
#[must_use]
pub fn rates_agree(a_khz: u32, b_khz: u32) -> bool {
    let apart = u64::from(a_khz.abs_diff(b_khz));
    apart * 1_000_000 <= u64::from(a_khz.min(b_khz)) * CpuProfile::TSC_TOLERANCE_PPM
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile() -> CpuProfile {
        CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 143, cpuid: Digest::of(b"cpuid"), tsc_khz: 2_000_000 }
    }

    #[test]
    fn each_difference_is_named() {
        let image = profile();
        let differs = |host: CpuProfile| image.check_resumable_on(&host).unwrap_err().difference;
        assert_eq!(differs(CpuProfile { model: 1, ..profile() }), Difference::Model);
        assert_eq!(differs(CpuProfile { vendor: "AuthenticAMD".into(), ..profile() }), Difference::Model);
        assert_eq!(differs(CpuProfile { cpuid: Digest::of(b"other"), ..profile() }), Difference::Features);
        assert_eq!(differs(CpuProfile { tsc_khz: 2_000_501, ..profile() }), Difference::TscRate);
        assert_eq!(image.check_resumable_on(&CpuProfile { tsc_khz: 2_000_500, ..profile() }), Ok(()));
        assert_eq!(differs(CpuProfile { tsc_khz: 0, ..profile() }), Difference::TscRate);
    }

    #[test]
    fn remedy_says_where_the_image_can_run() {
        let software = CpuProfile { model: 26, tsc_khz: 1_000_000, ..profile() };
        assert!(software.is_software() && !profile().is_software());
        assert!(!CpuProfile { tsc_khz: 2_660_000, ..software.clone() }.is_software(), "hardware of that model");
        let newer = CpuProfile { cpuid: Digest::of(b"newer"), ..software.clone() };
        let remedy = |image: &CpuProfile, host: &CpuProfile| image.check_resumable_on(host).unwrap_err().remedy();
        assert!(remedy(&software, &profile()).contains("started with --cpu soft"));
        assert!(remedy(&profile(), &software).contains("with the CPU of the image"));
        assert!(remedy(&software, &newer).contains("rebuild"));
        assert!(software.to_string().starts_with("the software CPU"));
    }

    #[test]
    fn software_models_are_told_apart() {
        let v2 = CpuProfile { model: CpuProfile::V2_MODEL, tsc_khz: 1_000_000, ..profile() };
        let v3 = CpuProfile { model: CpuProfile::V3_MODEL, ..v2.clone() };
        let haswell = CpuProfile { tsc_khz: 3_400_000, ..v3.clone() };

        assert_eq!([&v2, &v3, &haswell].map(CpuProfile::is_software), [true, true, false]);
        assert_eq!([&v2, &v3, &haswell].map(CpuProfile::lacks_avx), [true, false, false]);
        assert!(v3.to_string().starts_with("the software CPU (x86-64-v3)"));
        assert!(v3.check_resumable_on(&v2).unwrap_err().remedy().contains("AVX2"));
    }
}
