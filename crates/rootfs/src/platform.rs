//! The platforms of images, and which of them guests can run.

use std::fmt::{self, Display};

use serde::Deserialize;

use super::message::escaped;

/// The platform that an image is built for. A missing field matches any guest.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
pub(super) struct Platform {
    #[serde(default)]
    os: String,
    #[serde(default)]
    architecture: String,
    #[serde(default)]
    variant: Option<String>,
}

impl Platform {
    /// Whether guests can run this platform: Linux on x86-64.
    pub(super) fn is_runnable(&self) -> bool {
        matches!(&self.os[..], "" | "linux") && matches!(&self.architecture[..], "" | "amd64" | "x86_64")
    }

    /// Whether this is the platform that `buildx` gives to non-image manifests, such as attestations.
    pub(super) fn is_unknown(&self) -> bool {
        self.os == "unknown" || self.architecture == "unknown"
    }

    /// Ranks the variants of one image. The lowest rank is preferred.
    ///
    /// Every node can run x86-64-v2. It ranks before plain `amd64`, because a publisher that offers both may have built plain
    /// `amd64` for v3, as AlmaLinux 10 does.
    pub(super) fn rank(&self) -> u8 {
        match self.variant.as_deref() {
            Some("v2") => 0,
            None | Some("" | "v1") => 1,
            Some("v3") => 2,
            Some("v4") => 3,
            Some(_) => 4,
        }
    }

    /// Describes the CPU that the platform's programs need, if x86-64-v2 is not enough.
    pub(super) fn needed_cpu(&self) -> Option<&'static str> {
        match self.variant.as_deref() {
            Some("v3") => Some("AVX2, which the CPU model x86-64-v2 lacks and --cpu-model x86-64-v3 provides"),
            Some("v4") => Some("AVX-512, which only KVM with --cpu-model host can provide"),
            _ => None,
        }
    }

    /// Copies the CPU variant (such as `v3`) from the image's index entry. The entry often names a variant that the image's
    /// config omits.
    pub(super) fn with_variant_of(self, entry: Option<&Self>) -> Self {
        Self { variant: entry.and_then(|entry| entry.variant.clone()).or(self.variant), ..self }
    }
}

impl Display for Platform {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}/{}", escaped(&self.os), escaped(&self.architecture))?;
        self.variant.as_ref().map_or(Ok(()), |variant| write!(to, "/{}", escaped(variant)))
    }
}
