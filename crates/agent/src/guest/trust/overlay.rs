//! An overlay in memory over the directory of the system's bundle. A mount over the bundle alone would make
//! `update-ca-certificates` fail, which renames a new file to it.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::FsWord;
use rustix::mount::{UnmountFlags, unmount};

use super::super::container::{context, mount_new};
use super::super::copy::{copy_attributes, copy_file};
use super::super::entries::remove;
use super::pem;

/// The file system type of overlayfs, from linux/magic.h.
const OVERLAYFS: FsWord = 0x794C_7630;

/// A mounted overlay.
pub(super) struct Overlay {
    directory: PathBuf,
    upper: PathBuf,
}

impl Overlay {
    /// Covers `directory`, and keeps the changes below `memory`.
    pub(super) fn mount(directory: &Path, memory: &Path) -> io::Result<Self> {
        let [upper, work] = ["upper", "work"].map(|name| memory.join(name));
        for layer in [&upper, &work] {
            remove(layer)?;
            fs::create_dir(layer)?;
        }
        copy_attributes(directory, &upper)?;
        let lower = directory.display().to_string();
        let options =
            format!("lowerdir={lower},upperdir={},workdir={},redirect_dir=off,metacopy=off", upper.display(), work.display());
        mount_new("overlay", &lower, &options)?;
        Ok(Self { directory: directory.to_owned(), upper })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Unmounts the overlay, and writes its changes to the disk, except for `addition`.
    pub(super) fn unmount(self, addition: &[u8]) -> io::Result<()> {
        // A volume may have been mounted over it.
        if !is_in_overlay(&self.directory) {
            return Ok(());
        }
        unmount(&self.directory, UnmountFlags::DETACH)?;
        write_back(&self.upper, &self.directory, addition)
            .map_err(|error| context(&format!("writing the changes in {}", self.directory.display()), error))
    }
}

pub(super) fn is_in_overlay(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|system| system.f_type == OVERLAYFS)
}

/// Applies an upper layer to its lower one (Documentation/filesystems/overlayfs.rst). A file that differs only by `addition`
/// is not touched.
fn write_back(upper: &Path, lower: &Path, addition: &[u8]) -> io::Result<()> {
    for entry in fs::read_dir(upper)? {
        let entry = entry?;
        let source = entry.path();
        let target = lower.join(entry.file_name());
        let new = entry.metadata()?;
        let old = fs::symlink_metadata(&target).ok();
        if new.file_type().is_char_device() && new.rdev() == 0 {
            // A whiteout, which marks a deleted entry.
            remove(&target)?;
            continue;
        }
        if new.is_dir() {
            let is_replaced = rustix::fs::lgetxattr_query(&source, "trusted.overlay.opaque").is_ok();
            if is_replaced || !old.is_some_and(|old| old.is_dir()) {
                remove(&target)?;
                fs::create_dir(&target)?;
            }
            write_back(&source, &target, addition)?;
        } else if new.is_file() {
            let content = pem::without(fs::read(&source)?, addition);
            let is_alike = old.is_some_and(|old| (old.mode(), old.uid(), old.gid()) == (new.mode(), new.uid(), new.gid()));
            if is_alike && fs::read(&target)? == content {
                continue;
            }
            remove(&target)?;
            fs::write(&target, content)?;
        } else {
            remove(&target)?;
            copy_file(&source, &target, &new)?;
        }
        copy_attributes(&source, &target)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn changes_reach_the_disk_without_the_authority() {
        let work = tempfile::tempdir().unwrap();
        let [upper, lower] = ["upper", "lower"].map(|name| work.path().join(name));
        fs::create_dir_all(upper.join("java")).unwrap();
        fs::create_dir(&lower).unwrap();
        for (name, content) in [("same", "roots\n\nCA\n"), ("grown", "roots\n\nCA\ncompany\n")] {
            fs::write(lower.join(name), "roots\n").unwrap();
            fs::write(upper.join(name), content).unwrap();
        }
        fs::write(upper.join("java/cacerts"), "store").unwrap();
        symlink("grown", upper.join("link")).unwrap();
        let modified = || fs::metadata(lower.join("same")).unwrap().modified().unwrap();
        fs::File::open(lower.join("same")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        write_back(&upper, &lower, b"\nCA\n").unwrap();
        let texts = ["same", "link", "java/cacerts"].map(|name| fs::read_to_string(lower.join(name)).unwrap());
        assert_eq!(texts, ["roots\n", "roots\ncompany\n", "store"]);
        assert_eq!(modified(), std::time::UNIX_EPOCH);
    }
}
