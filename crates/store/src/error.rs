//! Errors of the store.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::manifest::HeadError;
use types::{Digest, FullName};

/// Failure of a store operation.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each error message describes its fields")]
pub enum StoreError {
    #[error("{step} {} failed: {source}", path.display())]
    Io { step: &'static str, path: PathBuf, source: io::Error },
    #[error("the disk of {} has no space left for images{}", path.display(), beyond(*reserve_bytes))]
    DiskFull { path: PathBuf, reserve_bytes: u64 },
    #[error("the image store has reached its size limit of {} MiB", limit_bytes >> 20)]
    OverLimit { limit_bytes: u64 },
    #[error("image {0} not found in the store")]
    UnknownName(FullName),
    #[error("image {0} already exists in the store")]
    NameTaken(FullName),
    /// A blob is absent or corrupt, and no origin has it; or the image is inconsistent.
    #[error("{what}")]
    Damaged { what: String },
    /// A blob is absent or corrupt, and an origin that may have it failed. A retry may succeed.
    #[error("cannot fetch {what} of image {image}: {cause}")]
    Unavailable { image: Digest, what: String, cause: String },
    #[error("invalid manifest: {0}")]
    Head(#[from] HeadError),
    #[error("{} has format version {found}, which this farfork cannot read", path.display())]
    Newer { path: PathBuf, found: u32 },
}

impl StoreError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Io { .. } => "check the disk that holds the node's data directory",
            Self::DiskFull { .. } => "free up space on the disk that holds the node's data directory; see farfork store",
            Self::OverLimit { .. } => {
                "raise --store-limit, run farfork template prune, or remove unused templates and their machines (farfork store shows what each would free)"
            }
            Self::UnknownName(_) => "`farfork image ls` lists images",
            Self::NameTaken(_) => "choose another name, or remove the existing image (farfork image rm)",
            Self::Damaged { .. } => "run farfork store scrub, import the image from a backup, or remove it",
            Self::Unavailable { .. } => "check that the other node, the bucket or the registry is reachable, then retry",
            Self::Head(HeadError::UnknownVersion { .. }) | Self::Newer { .. } => {
                "use the farfork version that wrote it, or a newer one"
            }
            Self::Head(_) => "copy the image again from where it was created",
        }
    }

    /// Whether the operation failed for lack of space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::DiskFull { .. } | Self::OverLimit { .. })
    }

    pub(crate) fn io(step: &'static str, path: PathBuf, source: impl Into<io::Error>) -> Self {
        let source = source.into();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
                Self::DiskFull { path, reserve_bytes: 0 }
            }
            _ => Self::Io { step, path, source },
        }
    }

    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Names the reserve, which explains why a disk that has free space counts as full.
fn beyond(reserve_bytes: u64) -> String {
    if reserve_bytes == 0 { String::new() } else { format!(", since the node keeps a reserve of {} MiB", reserve_bytes >> 20) }
}
