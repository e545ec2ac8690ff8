//! Resolves a program name to a file, as `execvp` does.
//!
//! If the file is known in advance, the C library can use `posix_spawn` instead of forking the agent. In a guest, the page
//! table work of a fork takes longer than most programs run.

use std::fs::File;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{Access, access};

use crate::sys;

/// Builds the command for `name`, looked up in the PATH `search` relative to `directory`.
pub(super) fn program(name: &str, search: &str, directory: &Path) -> Command {
    let found = if name.contains('/') {
        Some(PathBuf::from(name))
    } else {
        // An empty PATH entry means the working directory.
        let places = search.split(':').map(|place| if place.is_empty() { "." } else { place });
        places.map(|place| Path::new(place).join(name)).find(|path| is_program(&directory.join(path)))
    };
    match found {
        Some(path) if is_elf_or_script(&directory.join(&path)) => {
            let mut command = Command::new(path);
            command.arg0(name);
            command
        }
        // Leave it to `execvp`, which falls back to a shell or reports why the program cannot be started.
        _ => {
            let mut command = Command::new(name);
            sys::by_execvp(&mut command);
            command
        }
    }
}

fn is_program(path: &Path) -> bool {
    path.is_file() && access(path, Access::EXEC_OK).is_ok()
}

fn is_elf_or_script(path: &Path) -> bool {
    // Check the file type first, because opening a FIFO would block until it has a writer.
    if !path.is_file() {
        return false;
    }
    let mut start = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read(&mut start));
    read.is_ok() && (start == *b"\x7fELF" || start.starts_with(b"#!"))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::io::ErrorKind;
    use std::os::unix::fs::PermissionsExt;

    use rustix::fs::{FileType, Mode};

    use super::*;

    #[test]
    fn programs_are_found_as_execvp_finds_them() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for (name, mode, text) in [
            ("a/tool", 0o644, "#!/bin/sh\necho not executable\n"),
            ("b/tool", 0o755, "#!/bin/sh\necho \"$0 $1\"\n"),
            ("b/bare", 0o755, "echo \"bare $0 $1\"\n"),
            ("c/tool", 0o755, "#!/bin/sh\necho too late\n"),
            ("here", 0o755, "#!/bin/sh\necho \"$0\"\n"),
        ] {
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        }
        let search = format!("{0}/none:{0}/a:{0}/b:{0}/c", directory.display());
        let with = |name: &str, search: &str| {
            let mut command = program(name, search, directory);
            let output = command.arg("x").env_clear().env("PATH", search).current_dir(directory).output().unwrap();
            assert!(output.status.success(), "{command:?}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(with("tool", &search), format!("{}/b/tool x\n", directory.display()));
        assert_eq!(with("bare", &search), format!("bare {}/b/bare x\n", directory.display()));
        assert_eq!(with("b/bare", ""), "bare b/bare x\n");
        assert_eq!(with("./here", "/none"), "./here\n");
        // An empty PATH entry means the working directory.
        assert_eq!(with("here", "/none:"), "./here\n");
    }

    #[test]
    fn missing_or_invalid_programs_fail_to_start() {
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, FileType::Fifo, Mode::from(0o700), 0).unwrap();
        for (name, why) in [
            ("", ErrorKind::NotFound),
            ("none", ErrorKind::NotFound),
            ("./none", ErrorKind::NotFound),
            ("/none/at/all", ErrorKind::NotFound),
            ("./pipe", ErrorKind::PermissionDenied),
            (".", ErrorKind::PermissionDenied),
        ] {
            let error = program(name, "/usr/bin", directory.path()).current_dir(directory.path()).spawn().unwrap_err();
            assert_eq!(error.kind(), why, "{name:?}");
        }
    }
}
