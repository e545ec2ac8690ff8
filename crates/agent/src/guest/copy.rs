//! Copies files within the guest, with their owners, modes, times, hard links and extended attributes.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};

/// Linux's limit for the value of an extended attribute, and for the list of a file's attribute names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Copies the entries of the directory `from` into the directory `to`. Mount points are copied as empty directories.
pub(super) fn copy_entries(from: &Path, to: &Path) -> io::Result<()> {
    copy_tree(from, to, &mut HashMap::new())
}

/// Gives `to` the owner, mode, times and extended attributes of `from`. Follows no symbolic link.
pub(super) fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    // Changing the owner clears the set-user-ID bit and capabilities, so it comes first.
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, metadata.permissions())?;
    }
    let mut names = vec![0_u8; rustix::fs::llistxattr_query(from).unwrap_or(0)];
    let count = rustix::fs::llistxattr(from, &mut names[..]).unwrap_or(0).min(names.len());
    for name in names[..count].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if name.starts_with(b"trusted.overlay.") {
            continue;
        }
        let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
        let len = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        match rustix::fs::lsetxattr(to, name, &value[..len], XattrFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let time = metadata.modified()?;
    fs::set_times_nofollow(to, fs::FileTimes::new().set_accessed(time).set_modified(time))
}

/// Copies anything but a directory, without its attributes. `metadata` is that of `from`.
pub(super) fn copy_file(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::RegularFile => fs::copy(from, to).map(drop),
        FileType::Symlink => symlink(fs::read_link(from)?, to),
        kind => Ok(rustix::fs::mknodat(CWD, to, kind, Mode::empty(), metadata.rdev())?),
    }
}

/// `links` has the copy of each file with several names, by its inode number.
fn copy_tree(from: &Path, to: &Path, links: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    let device = fs::metadata(from)?.dev();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let metadata = fs::symlink_metadata(&source)?;
        if metadata.is_dir() {
            fs::create_dir(&target)?;
            if metadata.dev() == device {
                copy_tree(&source, &target, links)?;
            }
        } else if let Some(first) = links.get(&metadata.ino()).filter(|_| metadata.nlink() > 1) {
            fs::hard_link(first, &target)?;
            continue;
        } else {
            copy_file(&source, &target, &metadata)?;
            if metadata.nlink() > 1 {
                links.insert(metadata.ino(), target.clone());
            }
        }
        copy_attributes(&source, &target)?;
    }
    Ok(())
}
