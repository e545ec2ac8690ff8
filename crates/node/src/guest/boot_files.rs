//! Finds the kernel and the initial RAM disk for a template.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// The files of the guest directory that [`BootFiles::find`] may use.
pub const NAMES: [&str; 4] = ["initrd", "vmlinux", "debian-vmlinuz", "debian-modules"];

/// The kernel and the initial RAM disk of a build.
#[derive(Debug)]
pub struct BootFiles {
    /// A `vmlinux` or `bzImage`.
    pub kernel: PathBuf,
    /// The initial RAM disk with the agent.
    pub initrd: PathBuf,
    /// RAM in bytes with which a small guest boots on this kernel.
    pub default_memory: u64,
    /// Keeps alive the temporary initial RAM disk that was concatenated for this build.
    _joined: Option<NamedTempFile>,
}

/// An error from finding the boot files.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum BootFilesError {
    #[error("{} not found", _0.display())]
    Missing(PathBuf),
    #[error("{}: {source}", file.display())]
    Io { file: PathBuf, source: io::Error },
}

impl BootFiles {
    /// Uses the given files, else farfork's kernel in the guest directory, else Debian's kernel with its modules.
    ///
    /// # Errors
    /// If a file is missing or cannot be read.
    pub fn find(directory: &Path, kernel: Option<PathBuf>, initrd: Option<PathBuf>) -> Result<Self, BootFilesError> {
        let [own_initrd, own_kernel, debian_kernel, debian_modules] = NAMES.map(|name| {
            let path = directory.join(name);
            if path.exists() { Ok(path) } else { Err(BootFilesError::Missing(path)) }
        });
        let initrd = initrd.map_or(own_initrd, Ok)?;
        let missing = match kernel.map_or(own_kernel, Ok) {
            Ok(kernel) => return Ok(Self { kernel, initrd, default_memory: 128 << 20, _joined: None }),
            Err(missing) => missing,
        };
        let (Ok(kernel), Ok(modules)) = (debian_kernel, debian_modules) else { return Err(missing) };
        let temporary = |source| BootFilesError::Io { file: std::env::temp_dir(), source };
        let mut joined = NamedTempFile::new().map_err(temporary)?;
        for file in [modules, initrd] {
            let copied = File::open(&file).and_then(|mut part| io::copy(&mut part, &mut joined));
            copied.map_err(|source| BootFilesError::Io { file, source })?;
        }
        // The node may run as another user, and the file contains no secrets.
        joined.as_file().set_permissions(Permissions::from_mode(0o644)).map_err(temporary)?;
        Ok(Self { kernel, initrd: joined.path().to_owned(), default_memory: 192 << 20, _joined: Some(joined) })
    }
}
