//! Reads a file's metadata and extended attributes into an [`Entry`].

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::paths::Names;
use crate::sandbox::{ATTRIBUTES, Entry};

/// Maximum size in bytes of one extended attribute's value that is reported to the host.
const ATTRIBUTE_MAX: usize = 4096;
/// Maximum total size in bytes of the extended attributes that are reported for one file.
const ATTRIBUTES_MAX: usize = 32 << 10;

/// Returns the metadata of a file or directory.
pub(super) fn describe(path: &Path) -> io::Result<Entry> {
    describe_with(path, &Names::of("/etc/passwd"), &Names::of("/etc/group"))
}

pub(super) fn describe_with(path: &Path, users: &Names, groups: &Names) -> io::Result<Entry> {
    let own: Metadata = fs::symlink_metadata(path)?;
    let target = own.is_symlink().then(|| fs::canonicalize(path).or_else(|_| fs::read_link(path))).transpose()?;
    let resolved = if target.is_some() { fs::metadata(path).unwrap_or_else(|_| own.clone()) } else { own.clone() };
    Ok(Entry {
        path: path.to_string_lossy().into_owned(),
        mode: resolved.mode(),
        size: resolved.len(),
        owner: users.name(own.uid()),
        group: groups.name(own.gid()),
        modified_s: own.mtime(),
        modified_ns: u32::try_from(own.mtime_nsec()).unwrap_or(0),
        target: target.map(|target| target.to_string_lossy().into_owned()),
        attributes: attributes_of(path),
    })
}

/// Returns a file's [`ATTRIBUTES`]. The list is empty on file systems without extended attributes.
pub(super) fn attributes_of(path: &Path) -> Vec<(String, String)> {
    let mut names = vec![0; 64 << 10];
    let count = rustix::fs::listxattr(path, &mut names[..]).unwrap_or(0);
    let names = names[..count].split(|byte| *byte == 0).filter_map(|name| std::str::from_utf8(name).ok());
    let mut left = ATTRIBUTES_MAX;
    let mut all: Vec<(String, String)> = names
        .filter_map(|name| {
            let short = name.strip_prefix(ATTRIBUTES)?;
            let mut value = vec![0; ATTRIBUTE_MAX];
            let count = rustix::fs::getxattr(path, name, &mut value[..]).ok()?;
            left = left.checked_sub(short.len() + count)?;
            Some((short.to_owned(), String::from_utf8_lossy(&value[..count]).into_owned()))
        })
        .collect();
    all.sort_unstable();
    all
}
