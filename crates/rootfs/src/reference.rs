//! Values of `--rootfs` that name a container image rather than a file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::registry::{self, ReferenceError};

/// A container image and its location.
#[derive(Debug, PartialEq, Eq)]
pub enum Reference {
    /// An image in a registry: `docker://IMAGE`.
    Registry(registry::Reference),
    /// `PATH:NAME[:TAG]` or `PATH:ID`, in a `docker save` archive or an OCI layout.
    Local {
        /// The archive or directory.
        path: PathBuf,
        /// The name or ID of the image.
        name: String,
    },
}

impl Reference {
    /// Parses a `--rootfs` value. Returns `None` for a plain path. A path that exists is always treated as a path.
    pub fn of(named: &Path) -> Option<Result<Self, ReferenceError>> {
        match registry::Reference::of(named) {
            Some(image) => Some(image.map(Self::Registry)),
            None if named.exists() => None,
            None => Self::local(named.as_os_str().as_bytes()).map(Ok),
        }
    }

    /// Splits `PATH:NAME`. Both may contain colons, so the longest path that exists wins.
    fn local(named: &[u8]) -> Option<Self> {
        (0..named.len()).rev().filter(|at| named[*at] == b':').find_map(|at| {
            let (path, name) = (Path::new(OsStr::from_bytes(&named[..at])), &named[at + 1..]);
            let is_found = !name.is_empty() && path.exists();
            is_found.then(|| Self::Local { path: path.to_owned(), name: String::from_utf8_lossy(name).into_owned() })
        })
    }
}
