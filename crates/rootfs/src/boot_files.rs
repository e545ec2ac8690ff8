//! Finds the kernel and the initial RAM disk for a template.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

/// The remedy for missing guest files.
pub const HOW_TO_INSTALL: &str = "from a release of farfork, install the wheel for x86_64, or unpack farfork-guests-VERSION-x86_64.tar.zst \
    in /; then restart the node. In a checkout, run `make guest`. FARFORK_GUESTS names another directory";
/// Exists on a host whose KVM is PVM.
const PVM_MODULE: &str = "/sys/module/kvm_pvm";
/// The files of the guest directory that [`BootFiles::find`] may use.
pub const NAMES: [&str; 5] = ["initrd", "vmlinux", "vmlinux-pvm", "debian-vmlinuz", "debian-modules"];

/// The kernel and the initial RAM disk of a build.
#[derive(Debug)]
pub struct BootFiles {
    /// A `vmlinux` or `bzImage`.
    pub kernel: PathBuf,
    /// The initial RAM disk with the agent.
    pub initrd: PathBuf,
    /// RAM in bytes with which a small guest boots on this kernel.
    pub default_memory: u64,
    /// The temporary initial RAM disk that was concatenated for this build, and its name if it still has one.
    joined: Option<(File, Option<TempPath>)>,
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
    /// Uses the given files, else farfork's kernel for this host in the guest directory, else Debian's kernel with its modules.
    ///
    /// # Errors
    /// If a file is missing or cannot be read.
    pub fn find(directory: &Path, kernel: Option<PathBuf>, initrd: Option<PathBuf>) -> Result<Self, BootFilesError> {
        Self::find_for(Path::new(PVM_MODULE).exists(), directory, kernel, initrd)
    }

    fn find_for(
        is_pvm: bool,
        directory: &Path,
        kernel: Option<PathBuf>,
        initrd: Option<PathBuf>,
    ) -> Result<Self, BootFilesError> {
        let [own_initrd, own_kernel, pvm_kernel, debian_kernel, debian_modules] = NAMES.map(|name| {
            let path = directory.join(name);
            if path.exists() { Ok(path) } else { Err(BootFilesError::Missing(path)) }
        });
        let initrd = initrd.map_or(own_initrd, Ok)?;
        let missing = match kernel.or(pvm_kernel.ok().filter(|_| is_pvm)).map_or(own_kernel, Ok) {
            Ok(kernel) => return Ok(Self { kernel, initrd, default_memory: 128 << 20, joined: None }),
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
        let (file, path) = joined.into_parts();
        Ok(Self { kernel, initrd: path.to_path_buf(), default_memory: 192 << 20, joined: Some((file, Some(path))) })
    }

    /// Unlinks the temporary file, so that none is left when this process ends. Only this process can then use the paths.
    #[must_use]
    pub fn unlinked(mut self) -> Self {
        if let Some((file, path)) = &mut self.joined {
            *path = None;
            self.initrd = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pvm_host_uses_the_variant_for_pvm() {
        let guests = tempfile::tempdir().unwrap();
        let kernels = || [false, true].map(|is_pvm| BootFiles::find_for(is_pvm, guests.path(), None, None).unwrap().kernel);
        ["initrd", "vmlinux"].iter().for_each(|name| std::fs::write(guests.path().join(name), name).unwrap());
        assert_eq!(kernels(), ["vmlinux", "vmlinux"].map(|name| guests.path().join(name)));
        std::fs::write(guests.path().join("vmlinux-pvm"), "").unwrap();
        assert_eq!(kernels(), ["vmlinux", "vmlinux-pvm"].map(|name| guests.path().join(name)));
    }

    #[test]
    fn unlinked_initrd_is_readable_and_leaves_no_file() {
        let guests = tempfile::tempdir().unwrap();
        for name in ["initrd", "debian-vmlinuz", "debian-modules"] {
            std::fs::write(guests.path().join(name), name).unwrap();
        }
        let files = BootFiles::find(guests.path(), None, None).unwrap();
        let (named, files) = (files.initrd.clone(), files.unlinked());
        assert_eq!((named.exists(), std::fs::read(&files.initrd).unwrap()), (false, b"debian-modulesinitrd".to_vec()));
    }
}
