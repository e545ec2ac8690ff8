//! Errors from building a root file system.

use std::io;
use std::path::PathBuf;

use thiserror::Error;
use types::{DiskSize, ExitCode};

use super::archive::ArchiveError;
use super::registry::{ReferenceError, RegistryError};
use super::tree::TreeError;

/// An error from building a root file system.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum RootfsError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot write a temporary file in {}: {source}", directory.display())]
    Temporary { directory: PathBuf, source: io::Error },
    #[error("{} is not an ext4 image, a directory or a tar archive", path.display())]
    Unknown { path: PathBuf },
    #[error("{} is not a valid container image: {what}", path.display())]
    BadImage { path: PathBuf, what: String },
    #[error("{} has no image for linux/amd64, only for {available}", path.display())]
    Platform { path: PathBuf, available: String },
    #[error("cannot choose an image, because {} has {count} images: {images}", path.display())]
    SeveralImages { path: PathBuf, count: usize, images: String, example: String },
    #[error("{} has no image named {name}; it has {images}", path.display())]
    NoSuchImage { path: PathBuf, name: String, images: String, example: String },
    #[error("{} is not a `docker save` archive or an OCI layout, so it has no image named {name}", path.display())]
    NoImages { path: PathBuf, name: String },
    #[error("{} has no usable container image: the media type {found} is not supported", path.display())]
    MediaType { path: PathBuf, found: String },
    #[error("{}: digest mismatch for {part}", path.display())]
    Digest { path: PathBuf, part: String },
    #[error("{}: {source}", path.display())]
    Archive { path: PathBuf, source: ArchiveError },
    #[error("{}: {file:?}: {source}", path.display())]
    File { path: PathBuf, file: String, source: TreeError },
    #[error("{}: {file:?}: {what}", path.display())]
    Unstorable { path: PathBuf, file: String, what: String },
    #[error("a disk of {} MiB is too small for the root file system; {} MiB is enough", requested >> 20, enough >> 20)]
    TooSmall { requested: u64, enough: u64 },
    #[error("the files do not fit into a volume of {} MiB; {} MiB is enough", requested >> 20, enough >> 20)]
    VolumeTooSmall { requested: u64, enough: u64 },
    #[error("a disk of {} MiB is too large; the limit is {} GiB", bytes >> 20, DiskSize::MAX >> 30)]
    TooLarge { bytes: u64 },
    #[error("{} does not have the checksum {expected}", path.display())]
    Checksum { path: PathBuf, expected: String },
    #[error("cannot confine the process that unpacks images: {step}: {source}")]
    Jail { step: &'static str, source: io::Error },
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    #[error(transparent)]
    Registry(#[from] RegistryError),
}

impl RootfsError {
    pub(super) fn temporary(source: io::Error) -> Self {
        Self::Temporary { directory: std::env::temp_dir(), source }
    }

    /// Whether the error may be specific to one registry or mirror, so that another source is worth trying.
    pub(super) fn is_source_specific(&self) -> bool {
        match self {
            Self::Registry(error) => !matches!(error, RegistryError::Disk { .. }),
            Self::BadImage { .. } | Self::Platform { .. } | Self::MediaType { .. } | Self::Digest { .. } => true,
            _ => false,
        }
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Reference(error) => return error.remedy(),
            Self::Registry(error) => return error.remedy(),
            Self::SeveralImages { path, example, .. } | Self::NoSuchImage { path, example, .. } => {
                return format!("choose one by its name or ID, as in --rootfs {}:{example}", path.display());
            }
            Self::NoImages { .. } => "give the path alone, or write docker://NAME:TAG for an image in a registry",
            Self::MediaType { .. } => "use an unencrypted container image, not a chart, signature or other artifact",
            Self::Io { .. } => "check that the path exists and that this user can read it",
            Self::Temporary { .. } => "free some space there, or set TMPDIR to another directory",
            Self::Unknown { .. } => "pass one of these; docs/guide/templates.md shows how to create each",
            Self::BadImage { .. } => "export it again (docker save, or skopeo copy docker://NAME oci:DIRECTORY)",
            Self::Platform { .. } => {
                "use or pull an image for linux/amd64 (docker pull --platform, or skopeo --override-arch amd64 copy)"
            }
            Self::Archive { source: ArchiveError::Io(error), .. } if error.kind() == io::ErrorKind::Unsupported => {
                "decompress it, or recompress it with gzip or zstd"
            }
            Self::Archive { source: ArchiveError::Io(error), .. } if error.kind() == io::ErrorKind::PermissionDenied => {
                "check that this user can read the file"
            }
            Self::Digest { .. } | Self::Archive { .. } => "download or export it again: it is truncated or corrupt",
            Self::File { .. } | Self::Unstorable { .. } => "remove or rename that file",
            Self::Checksum { .. } => "check the URL, and write the checksum as sha256:HEX",
            Self::Jail { .. } => "run farfork doctor on the node, which lists what is missing",
            Self::TooLarge { .. } => "pass a --disk within the limit, or use a smaller root file system",
            Self::VolumeTooSmall { .. } => "give a larger size or none, or split files above 256 GiB into several volumes",
            Self::TooSmall { .. } => "pass a larger --disk, or omit it to size the disk automatically",
        }
        .to_owned()
    }

    /// Returns the process exit code for this error.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Registry(error) => error.exit_code(),
            _ => ExitCode::Usage,
        }
    }
}
