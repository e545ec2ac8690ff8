//! Packs and lists the files of a container's disk, while its programs may be changing them.

use std::fs::{self, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use tar::Header;

use super::super::container::context;
use super::pack::{OWN_FILES, Packer};
use crate::archive::Found;
use crate::build::DISK_STAGING;
use crate::guest::random::hooks;
use crate::sandbox::VARIABLES;
use crate::trees::IDENTITY_FILES;

/// Paths that the agent adds to a disk, besides [`OWN_FILES`].
const AGENT_FILES: [&str; 9] = [
    DISK_STAGING,
    VARIABLES,
    "/usr/lib/farfork/__pycache__",
    "/usr/lib/farfork/main.js",
    "/usr/lib/farfork/main.py",
    "/usr/lib/farfork/package.json",
    "/usr/lib/farfork/reseed.js",
    "/usr/lib/farfork/reseed.node",
    "/usr/lib/farfork/sitecustomize.py",
];
/// Directories that are left out unless the image has other files in them.
const OWN_DIRECTORIES: [&str; 3] = ["/etc/farfork", "/lost+found", "/usr/lib/farfork"];
const RESOLVER: &str = "/etc/resolv.conf";

/// Packs the files below `root`. Those that each machine gets anew are empty, as in Docker.
pub(super) fn pack(root: &Path, to: &mut dyn Write) -> io::Result<()> {
    let mut packer = Packer::new(to);
    walk(root, |name, metadata| {
        if metadata.is_file() && is_of_machine(name) {
            let mut header = Header::new_gnu();
            header.set_metadata(metadata);
            header.set_size(0);
            header.set_mtime(0);
            return packer.builder.append_data(&mut header, name, io::empty());
        }

        // Joining an empty path adds the slash with which the name of a directory ends.
        let shown = if metadata.is_dir() { name.join("") } else { name.to_owned() };
        packer.append(&Found { path: root.join(name), name: shown, metadata: metadata.clone() })
    })?;
    packer.builder.finish()
}

/// Lists the files below `root`, as [`BuildRequest::ListDisk`](crate::build::BuildRequest::ListDisk) describes.
pub(super) fn list(root: &Path, to: &mut dyn Write) -> io::Result<()> {
    walk(root, |name, metadata| {
        if is_of_machine(name) {
            return Ok(());
        }

        write!(to, "{:x}:{:x}:{:x}", metadata.mode(), metadata.uid(), metadata.gid())?;
        if !metadata.is_dir() {
            write!(to, ":{:x}:{:x}:{:x}:{:x}", metadata.len(), metadata.mtime(), metadata.mtime_nsec(), metadata.rdev())?;
        }
        to.write_all(&[b" ".as_slice(), name.as_os_str().as_bytes(), b"\0".as_slice()].concat())
    })
}

/// Visits the files below `root` by their relative paths, in name order and each directory before its entries.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>) -> io::Result<()> {
    let mut rest = entries(root, Path::new(""))?;
    while let Some(name) = rest.pop() {
        let visited = root.join(&name).symlink_metadata().and_then(|metadata| {
            let inner = if metadata.is_dir() { entries(root, &name)? } else { Vec::new() };
            if metadata.file_type().is_socket() || (inner.is_empty() && is_among(&name, &OWN_DIRECTORIES)) {
                return Ok(());
            }
            rest.extend(inner);
            visit(&name, &metadata)
        });

        match visited {
            // A program has deleted the file, or replaced its directory.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            visited => visited.map_err(|error| context(&format!("/{}", name.display()), error))?,
        }
    }
    Ok(())
}

/// Returns the entries of a directory that are not farfork's, the last name first.
fn entries(root: &Path, directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root.join(directory))? {
        let name = directory.join(entry?.file_name());
        if !is_among(&name, &OWN_FILES) && !is_among(&name, &AGENT_FILES) && !hooks::is_link(&root.join(&name)) {
            names.push(name);
        }
    }

    names.sort_unstable_by(|one, other| other.as_os_str().cmp(one.as_os_str()));
    Ok(names)
}

fn is_of_machine(name: &Path) -> bool {
    is_among(name, &IDENTITY_FILES) || is_among(name, &[RESOLVER])
}

fn is_among(name: &Path, absolute_paths: &[&str]) -> bool {
    absolute_paths.iter().filter_map(|path| path.strip_prefix('/')).any(|path| name.as_os_str() == path)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn run(root: &Path, script: &str) {
        assert!(Command::new("sh").args(["-ec", script]).current_dir(root).status().unwrap().success());
    }

    fn disk() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let script = "mkdir -p .farfork-mounts/0 etc/farfork lost+found usr/lib/farfork w
            touch .farfork-mounts/0/bound etc/farfork/image.json usr/lib/farfork/main.py usr/lib/farfork/warm
            echo host >etc/hostname; echo text >w/file; ln w/file w/same; ln -s file w/link; mkfifo w/pipe";
        run(root.path(), script);
        root
    }

    #[test]
    fn archive_has_the_files_of_the_image_and_not_those_of_farfork() {
        let mut bytes = Vec::new();
        pack(disk().path(), &mut bytes).unwrap();

        let mut found = Vec::new();
        for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
            let entry = entry.unwrap();
            let kind = char::from(entry.header().entry_type().as_byte());
            found.push(format!("{} {kind} {}", String::from_utf8_lossy(&entry.path_bytes()), entry.size()));
        }
        let expected = "etc/ 5 0, etc/hostname 0 0, usr/ 5 0, usr/lib/ 5 0, usr/lib/farfork/ 5 0, usr/lib/farfork/warm 0 0, \
            w/ 5 0, w/file 0 5, w/link 2 0, w/pipe 6 0, w/same 1 0";
        assert_eq!(found.join(", "), expected);
    }

    #[test]
    fn listing_changes_only_with_the_files_of_the_image() {
        let root = disk();
        let listed = || {
            let mut bytes = Vec::new();
            list(root.path(), &mut bytes).unwrap();
            String::from_utf8(bytes).unwrap()
        };
        let old = listed();

        run(
            root.path(),
            "echo other >etc/hostname; touch etc/machine-id .farfork-mounts/1 w/new; touch -h -d @5 w/link; chmod 1700 usr",
        );
        let new = listed();
        let changed = new.split_terminator('\0').filter(|entry| !old.contains(entry));
        let names: Vec<&str> = changed.map(|entry| entry.split_once(' ').unwrap().1).collect();
        assert_eq!(names, ["usr", "w/link", "w/new"]);
    }
}
