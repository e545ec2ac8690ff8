//! Commands that run cargo from within `cargo xtask`.

use std::env;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

/// Returns a command without the `CARGO_PKG_*` and `CARGO_MANIFEST_*` variables that cargo sets for xtask.
///
/// The build script of `ring` declares them as its inputs. With them, `ring` and all crates that depend on it would be rebuilt
/// whenever cargo had last been run from a shell or from make.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

/// Like [`command`], for a command that builds the tests. Clippy compiles the workspace's crates, and fails on a warning.
pub(crate) fn linting_command(root: &Path, program: impl AsRef<OsStr>) -> Command {
    let mut command = command(program);
    command.current_dir(root).env("RUSTC_WORKSPACE_WRAPPER", root.join("xtask/clippy.sh"));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_variables_are_not_inherited() {
        let inherits = |mut command: Command, name: &str| command.arg(name).output().unwrap().status.success();
        assert!(inherits(Command::new("printenv"), "CARGO_MANIFEST_DIR") && inherits(command("printenv"), "PATH"));
        for name in ["CARGO_MANIFEST_DIR", "CARGO_PKG_NAME", "CARGO_PKG_VERSION_MINOR"] {
            assert!(!inherits(command("printenv"), name), "{name}");
        }
    }
}
