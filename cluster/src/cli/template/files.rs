//! Finds the files that a template is built from: those given by the user, or those from `make guest`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::cli::error::CliError;
use crate::cli::paths;

/// The kernel and the initial RAM disk of a build.
pub(super) struct Boot {
    pub(super) kernel: PathBuf,
    pub(super) initrd: PathBuf,
    /// Default RAM for this kernel, in bytes.
    pub(super) default_memory: u64,
    /// Keeps alive the temporary initial RAM disk that was concatenated for this build.
    _joined: Option<NamedTempFile>,
}

impl Boot {
    /// Uses the given files, else farfork's kernel, else Debian's kernel with its modules.
    pub(super) fn find(kernel: Option<PathBuf>, initrd: Option<PathBuf>) -> Result<Self, CliError> {
        let initrd = initrd.map_or_else(|| guest_file("initrd"), Ok)?;
        let missing = match kernel.map_or_else(|| guest_file("vmlinux"), Ok) {
            Ok(kernel) => return Ok(Self { kernel, initrd, default_memory: 128 << 20, _joined: None }),
            Err(missing) => missing,
        };
        let (Ok(kernel), Ok(modules)) = (guest_file("debian-vmlinuz"), guest_file("debian-modules")) else {
            return Err(missing);
        };
        let mut joined = NamedTempFile::new().map_err(|source| CliError::Input { file: std::env::temp_dir(), source })?;
        for file in [modules, initrd] {
            File::open(&file)
                .and_then(|mut part| io::copy(&mut part, &mut joined))
                .map_err(|source| CliError::Input { file, source })?;
        }
        // The node may run as another user, and the file contains no secrets.
        let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        joined.as_file().set_permissions(readable).map_err(CliError::Runtime)?;
        Ok(Self { kernel, initrd: joined.path().to_owned(), default_memory: 192 << 20, _joined: Some(joined) })
    }
}

/// Resolves `--rootfs`: a path, or the name of a root file system from `make guest`.
pub(super) fn rootfs_named(named: PathBuf) -> Result<PathBuf, CliError> {
    let is_name = named.parent() == Some(Path::new("")) && named.extension().is_none();
    let is_ours = |name: &&str| !named.exists() || matches!(*name, "base" | "python") && is_other_directory(&named);
    match named.to_str().filter(|name| is_name && is_ours(name)) {
        Some(name) => guest_file(&format!("{name}.ext4")),
        None => Ok(named),
    }
}

/// Returns whether a directory holds neither a root file system nor an image. For example, a project's own `python` directory
/// must not be mistaken for `--rootfs python`.
pub(super) fn is_other_directory(path: &Path) -> bool {
    let has = |entry: &&str| path.join(entry).symlink_metadata().is_ok();
    let is_environment = ["pyvenv.cfg", "conda-meta"].iter().any(has);
    is_environment || path.is_dir() && !["bin", "sbin", "usr", "oci-layout", "manifest.json"].iter().any(has)
}

pub(super) fn guest_file(file: &str) -> Result<PathBuf, CliError> {
    let directory = paths::guests()?;
    let path = directory.join(file);
    if path.exists() {
        return Ok(path);
    }
    let target = if file.ends_with(".tar") { "sandboxes" } else { "guest" };
    Err(CliError::Usage {
        message: format!("{} not found", path.display()),
        remedy: format!("build it with `make {target}`, give a file, or set FARFORK_GUESTS to another directory"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `make demo` and the README's examples run next to the repository's `python` directory.
    #[test]
    fn the_python_client_is_not_taken_for_a_root_file_system() {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        assert!(is_other_directory(&repository.join("python")));
        assert!(!is_other_directory(Path::new("/")) && !is_other_directory(&repository.join("Cargo.toml")));
    }

    #[test]
    fn a_virtual_environment_is_not_taken_for_a_root_file_system() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("bin")).unwrap();
        assert!(!is_other_directory(directory.path()));
        std::fs::write(directory.path().join("pyvenv.cfg"), "").unwrap();
        assert!(is_other_directory(directory.path()));
    }
}
