//! The platforms of images, and which of them guests can run.

use std::fmt::{self, Display};

use serde::Deserialize;

use super::message::escaped;

/// The platform that an image is built for. Missing fields are taken to match the guests.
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
    /// Whether guests run it: they have Linux on x86-64.
    pub(super) fn is_ours(&self) -> bool {
        matches!(&self.os[..], "" | "linux") && matches!(&self.architecture[..], "" | "amd64" | "x86_64")
    }

    /// Whether it is the platform that `buildx` gives to manifests that are not images, such as attestations.
    pub(super) fn is_unknown(&self) -> bool {
        self.os == "unknown" || self.architecture == "unknown"
    }

    /// Orders the variants of one image: the lowest rank is taken.
    ///
    /// Every node can run x86-64-v2. It comes before plain `amd64`, because a publisher who offers both may have built that one
    /// for v3, as AlmaLinux 10 does.
    pub(super) fn rank(&self) -> u8 {
        match self.variant.as_deref() {
            Some("v2") => 0,
            None | Some("" | "v1") => 1,
            Some("v3") => 2,
            Some("v4") => 3,
            Some(_) => 4,
        }
    }

    /// Whether it needs instructions that the software CPU does not have.
    pub(super) fn is_above_v2(&self) -> bool {
        matches!(self.variant.as_deref(), Some("v3" | "v4"))
    }

    /// Takes the variant from the image's entry in an index, which often has one where the image's config has none.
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
