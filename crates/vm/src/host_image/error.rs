//! Errors of host images.

use std::io;
use std::time::Duration;

use thiserror::Error;
use types::{Digest, ExtentIndex};

use crate::ended::Ended;
use crate::image::LoadError;
use crate::sys::uffd::Factory;

/// Why a host image could not be opened.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum OpenError {
    #[error("userfaultfd is unavailable on this host: {} is missing or permission is denied", Factory::DEVICE)]
    NoDevice,
    #[error("the image cannot run on this host: {0}")]
    Unfit(#[from] LoadError),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
}

impl OpenError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoDevice => {
                "use Linux 6.1 or newer, and give this user access to /dev/userfaultfd (farfork doctor shows how)"
            }
            Self::Unfit(_) => "fork the image on a host with a compatible CPU and enough memory",
            Self::Step { .. } => "kill other machines, or raise the limit on open files (ulimit -n)",
        }
    }
}

/// Failure to publish a fetched extent, that is, to verify it and make it visible to children.
#[derive(Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum PublishError {
    #[error("extent {extent} of region {region} is outside the image")]
    Outside { region: usize, extent: ExtentIndex },
    #[error("the digest of extent {extent} of region {region} is not known yet")]
    NoDigest { region: usize, extent: ExtentIndex },
    #[error("extent {extent} of region {region} has digest {actual}, expected {expected}")]
    Wrong { region: usize, extent: ExtentIndex, expected: Digest, actual: Digest },
    #[error("out of memory while storing fetched extent {extent} of region {region}")]
    NoMemory { region: usize, extent: ExtentIndex },
    #[error("the local copy of the image is corrupt (poisoned): {0}")]
    Poisoned(String),
    #[error("copying a fetched page into the image's memory failed with errno {0}")]
    Place(i32),
    #[error("cannot store an extent of the disk: {0}")]
    Store(String),
}

/// Reason why an extent could not be loaded from the store into memory.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the variants wrap other errors")]
pub enum LoadExtentError {
    #[error(transparent)]
    Store(#[from] store::StoreError),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Failure to settle a host image, that is, to turn it into an ordinary, fully resident image.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum SettleError {
    #[error("extent {extent} of region {region} is absent: it has not been fetched yet, or was evicted")]
    Absent { region: usize, extent: ExtentIndex },
    #[error("the local copy of the image is corrupt (poisoned): {0}")]
    Poisoned(String),
    #[error("{step} failed: {source}")]
    Step { step: &'static str, source: io::Error },
}

/// Failure while waiting for an extent to be fetched from another host.
#[derive(Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum AwaitError {
    #[error("timed out after {timeout:?} waiting for extent {extent} of region {region}")]
    TimedOut { region: usize, extent: ExtentIndex, timeout: Duration },
    #[error("the host image has failed ({0})")]
    Failed(Ended),
}
