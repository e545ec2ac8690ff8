//! Why no root file system could be made.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::{ExitCode, MemorySize};

use super::archive::ArchiveError;
use super::registry::{ReferenceError, RegistryError};
use super::tree::TreeError;

/// Why no root file system could be made.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum RootfsError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot write a temporary file in {}: {source}", directory.display())]
    Temporary { directory: PathBuf, source: io::Error },
    #[error("{} is neither an ext4 image, a directory, nor a tar archive", path.display())]
    Unknown { path: PathBuf },
    #[error("{} is no image: {what}", path.display())]
    BadImage { path: PathBuf, what: String },
    #[error("{} has no image for linux/amd64, but for {there}", path.display())]
    Platform { path: PathBuf, there: String },
    #[error("{} has {count} images: {images}", path.display())]
    SeveralImages { path: PathBuf, count: usize, images: String, example: String },
    #[error("{} has no image named {name}; it has {images}", path.display())]
    NoSuchImage { path: PathBuf, name: String, images: String, example: String },
    #[error("{} is not a `docker save` archive or an OCI layout, so it has no image named {name}", path.display())]
    NoImages { path: PathBuf, name: String },
    #[error("{} has no usable container image: the media type {found} is not supported", path.display())]
    MediaType { path: PathBuf, found: String },
    #[error("{}: the content of {part} is not what its digest says", path.display())]
    Digest { path: PathBuf, part: String },
    #[error("{}: {source}", path.display())]
    Archive { path: PathBuf, source: ArchiveError },
    #[error("{}: {file:?}: {source}", path.display())]
    File { path: PathBuf, file: String, source: TreeError },
    #[error("{}: {file:?}: {what}", path.display())]
    Unfit { path: PathBuf, file: String, what: String },
    #[error("a disk of {} MiB is too small; {} MiB are enough", asked >> 20, enough >> 20)]
    TooSmall { asked: u64, enough: u64 },
    #[error("a disk of {} MiB is too large; the limit is {} GiB", bytes >> 20, MemorySize::MAX >> 30)]
    TooLarge { bytes: u64 },
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
}

impl RootfsError {
    pub(super) fn temporary(source: io::Error) -> Self {
        Self::Temporary { directory: std::env::temp_dir(), source }
    }

    /// Whether the same image from another registry might not have this error.
    pub(super) fn is_of_source(&self) -> bool {
        match self {
            Self::Registry(error) => !matches!(error, RegistryError::Disk { .. }),
            Self::BadImage { .. } | Self::Platform { .. } | Self::MediaType { .. } | Self::Digest { .. } => true,
            _ => false,
        }
    }

    /// What to do about it, in one line.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Reference(error) => return error.remedy(),
            Self::Registry(error) => return error.remedy(),
            Self::SeveralImages { path, example, .. } | Self::NoSuchImage { path, example, .. } => {
                return format!("choose one by its name or ID, as in --rootfs {}:{example}", path.display());
            }
            Self::NoImages { .. } => "give the path alone, or write docker://NAME:TAG for an image in a registry",
            Self::MediaType { .. } => "name a container image that is not encrypted, not a chart, signature or other artifact",
            Self::Io { .. } => "name a file that this user may read",
            Self::Temporary { .. } => "free some space there, or set TMPDIR to another directory",
            Self::Unknown { .. } => "name one of those; docs/guide/templates.md shows how each is made",
            Self::BadImage { .. } => "export it again (docker save, or skopeo copy docker://NAME oci:DIRECTORY)",
            Self::Platform { .. } => {
                "name or fetch one for linux/amd64 (docker pull --platform, or skopeo --override-arch amd64 copy)"
            }
            Self::Archive { source: ArchiveError::Io(error), .. } if error.kind() == io::ErrorKind::Unsupported => {
                "unpack it, or pack it with gzip or zstd"
            }
            Self::Archive { source: ArchiveError::Io(error), .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                "name a file that this user may read"
            }
            Self::Digest { .. } | Self::Archive { .. } => "fetch or export it again: it was cut off or changed on the way",
            Self::File { .. } | Self::Unfit { .. } => "leave that file out, or rename it",
            Self::TooLarge { .. } => "ask for a --disk within the limit, or use a smaller root file system",
            Self::TooSmall { .. } => "ask for a larger --disk, or for none: then it is as large as it has to be",
        }
        .to_owned()
    }

    /// The exit code of the program after this error.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Registry(error) => error.exit_code(),
            _ => ExitCode::Usage,
        }
    }
}
