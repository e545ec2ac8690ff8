//! Finds the files that a template is built from: those given by the user, or those from `make guest`.

use std::path::{Path, PathBuf};

use rootfs::boot_files::{BootFiles, BootFilesError, HOW_TO_INSTALL};

use crate::cli::error::CliError;
use crate::cli::paths;

/// Finds the kernel and the initial RAM disk, unless they are given.
pub(super) fn boot_files(kernel: Option<PathBuf>, initrd: Option<PathBuf>) -> Result<BootFiles, CliError> {
    let directory = if kernel.is_some() && initrd.is_some() { PathBuf::new() } else { paths::guests()? };
    BootFiles::find(&directory, kernel, initrd).map_err(|error| match error {
        BootFilesError::Missing(path) => missing(&path),
        BootFilesError::Io { file, source } => CliError::Input { file, source },
    })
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
    let path = paths::guests()?.join(file);
    if path.exists() { Ok(path) } else { Err(missing(&path)) }
}

fn missing(path: &Path) -> CliError {
    let remedy = match path.extension().is_some_and(|extension| extension == "tar") {
        true => "install the package farfork-sandboxes from a release of farfork; in a checkout, run `make sandboxes`",
        false => HOW_TO_INSTALL,
    };
    CliError::Usage { message: format!("{} not found", path.display()), remedy: remedy.to_owned() }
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
