//! Values of `--rootfs` that name a container image, and not a file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::registry::{self, ReferenceError};

/// A container image, and where it is.
#[derive(Debug, PartialEq, Eq)]
pub enum Reference {
    /// `docker://IMAGE`.
    Registry(registry::Reference),
    /// `PATH:NAME[:TAG]` or `PATH:ID`, in a `docker save` archive or an OCI layout.
    Local {
        /// The archive or directory.
        path: PathBuf,
        /// The name or id of the image.
        name: String,
    },
}

impl Reference {
    /// The image that a value names, unless it is a plain path. A path that exists is always taken as a path.
    pub fn of(named: &Path) -> Option<Result<Self, ReferenceError>> {
        match registry::Reference::of(named) {
            Some(image) => Some(image.map(Self::Registry)),
            None if named.exists() => None,
            None => Self::local(named.as_os_str().as_bytes()).map(Ok),
        }
    }

    /// Paths and names may both contain colons: the path is the longest one that exists.
    fn local(named: &[u8]) -> Option<Self> {
        (0..named.len()).rev().filter(|at| named[*at] == b':').find_map(|at| {
            let (path, name) = (Path::new(OsStr::from_bytes(&named[..at])), &named[at + 1..]);
            let is_found = !name.is_empty() && path.exists();
            is_found.then(|| Self::Local { path: path.to_owned(), name: String::from_utf8_lossy(name).into_owned() })
        })
    }
}
