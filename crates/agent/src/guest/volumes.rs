//! Mounts volumes. Each is a partition of the volume device, which has no partition table.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use types::volume::{Mode, Mount, SLOT_BYTES};

use super::container::context;
use super::copy::{copy_attributes, copy_entries};
use super::links::create_directories;
use crate::sys;

const DEVICE: &str = "/dev/vdb";
/// The interval of periodic writeback, which is off until a machine writes to a volume, and Linux's default for it.
const WRITEBACK_INTERVAL: (&str, &str) = ("/proc/sys/vm/dirty_writeback_centisecs", "500");
/// Temporary mount point of a volume that may have to be filled.
const STAGING: &str = "/dev/.farfork-volume";
/// Names of the directory in a volume that has the image's files: while they are copied, and while they are moved into place.
const COPYING: &str = ".farfork-copying";
const COPIED: &str = ".farfork-copied";
const LOST_AND_FOUND: &str = "lost+found";

/// The machine's volumes.
#[derive(Default)]
pub(super) struct Volumes {
    /// The mount points of all volumes, with symbolic links resolved.
    mount_points: Mutex<Vec<PathBuf>>,
    /// The mount point and the device number of each persistent volume.
    persistent: Mutex<Vec<(String, u64)>>,
}

impl Volumes {
    /// Mounts a volume. If `is_filled`, an empty one first gets the content of the directory that it covers.
    pub(super) fn mount(&self, slot: u8, Mount { path, mode, size, .. }: &Mount, is_filled: bool) -> io::Result<()> {
        let number = i32::from(slot) + 1;
        let added =
            File::open(DEVICE).and_then(|disk| sys::add_partition(&disk, number, u64::from(slot) * SLOT_BYTES, size.bytes()));
        added.map_err(|error| context(&format!("adding a partition to {DEVICE}"), error))?;

        create_directories(Path::new(path), None).map_err(|error| context(&format!("creating {path}"), error))?;
        let mount_point = fs::canonicalize(path)?;
        self.check_mount_point(&mount_point).map_err(|error| context(path, error))?;

        let (flags, options) = match mode {
            Mode::ReadOnly => (MountFlags::RDONLY, c""),
            Mode::CopyOnWrite => (MountFlags::empty(), c"noinit_itable,discard,nobarrier"),
            Mode::Persistent => (MountFlags::empty(), c"noinit_itable,discard"),
        };
        let mount_at = |target: &str| {
            mount(format!("{DEVICE}{number}"), target, "ext4", flags | MountFlags::NOATIME, options)
                .map_err(|error| context(&format!("mounting {path}"), error.into()))
        };
        if is_filled && *mode != Mode::ReadOnly {
            fs::create_dir_all(STAGING)?;
            mount_at(STAGING)?;
            let filled = fill(Path::new(STAGING), &mount_point);
            unmount(STAGING, UnmountFlags::empty())?;
            fs::remove_dir(STAGING)?;
            filled.map_err(|error| context(&format!("copying {path} to the empty volume"), error))?;
        }

        mount_at(path)?;
        self.mount_points.lock().push(mount_point);
        if *mode == Mode::Persistent {
            self.persistent.lock().push((path.clone(), fs::metadata(path)?.dev()));
            fs::write(WRITEBACK_INTERVAL.0, WRITEBACK_INTERVAL.1).map_err(|error| context("enabling writeback", error))?;
        }
        Ok(())
    }

    /// Leaves each persistent volume as if it were unmounted, even while files are open.
    pub(super) fn freeze(&self) -> io::Result<()> {
        let freeze = |(path, device): (String, u64)| match File::open(&path) {
            Ok(root) if root.metadata()?.dev() == device => sys::freeze(&root).map_err(|error| context(&path, error)),
            // A program has moved, covered or unmounted the volume.
            _ => {
                rustix::fs::sync();
                Ok(())
            }
        };
        std::mem::take(&mut *self.persistent.lock()).into_iter().map(freeze).collect::<Vec<_>>().into_iter().collect()
    }

    /// Repeats the host's checks of a mount point, which cannot see where its links lead.
    fn check_mount_point(&self, mount_point: &Path) -> io::Result<()> {
        let is_system = ["/dev", "/proc", "/sys"].iter().any(|system| mount_point.starts_with(system));
        let why = if is_system || mount_point.parent().is_none() {
            "the guest needs that path itself"
        } else if self.mount_points.lock().iter().any(|other| other.starts_with(mount_point)) {
            "it would hide another volume; name the mount points without symbolic links"
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("cannot mount a volume at {}: {why}", mount_point.display())))
    }
}

/// Gives an empty volume the files, owner and mode of a directory, as Docker does. After a crash, the next call starts over or
/// continues, so that no program sees a part of the files.
fn fill(volume: &Path, directory: &Path) -> io::Result<()> {
    let copying = volume.join(COPYING);
    let copied = volume.join(COPIED);
    if !copied.exists() {
        if fs::read_dir(volume)?.flatten().any(|entry| entry.file_name() != COPYING && entry.file_name() != LOST_AND_FOUND) {
            return Ok(());
        }
        // Databases refuse a directory that has this. It stays if it has recovered files.
        fs::remove_dir(volume.join(LOST_AND_FOUND)).unwrap_or_default();
        // A mere mount point says nothing about who may write, so the volume stays open to all users.
        if fs::read_dir(directory)?.next().is_none() && fs::metadata(directory)?.uid() == 0 {
            return Ok(());
        }
        if copying.exists() {
            fs::remove_dir_all(&copying)?;
        }
        fs::create_dir(&copying)?;
        copy_entries(directory, &copying).inspect_err(|_| fs::remove_dir_all(&copying).unwrap_or_default())?;
        rustix::fs::syncfs(File::open(volume)?)?;
        fs::rename(&copying, &copied)?;
    }
    for entry in fs::read_dir(&copied)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), volume.join(entry.file_name()))?;
    }
    copy_attributes(directory, volume)?;
    fs::remove_dir(&copied)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn only_an_empty_volume_is_filled_even_after_an_interruption() {
        let work = tempfile::tempdir().unwrap();
        let [image, volume] = ["image", "volume"].map(|name| work.path().join(name));
        fs::create_dir_all(image.join("base")).unwrap();
        fs::write(image.join("base/table"), "rows").unwrap();
        fs::hard_link(image.join("base/table"), image.join("same")).unwrap();
        symlink("base/table", image.join("link")).unwrap();
        fs::set_permissions(&image, Permissions::from_mode(0o700)).unwrap();
        fs::create_dir_all(volume.join(LOST_AND_FOUND)).unwrap();
        fs::create_dir_all(volume.join(COPYING).join("partial")).unwrap();

        fill(&volume, &image).unwrap();
        assert_eq!(names(&volume), ["base", "link", "same"]);
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o7777, 0o700);
        assert!(volume.join("link").is_symlink());
        fs::write(volume.join("same"), "more rows").unwrap();
        fill(&volume, &image).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "more rows");

        fs::create_dir(volume.join(COPIED)).unwrap();
        fs::rename(volume.join("base"), volume.join(COPIED).join("base")).unwrap();
        fill(&volume, &image).unwrap();
        assert_eq!(names(&volume), ["base", "link", "same"]);
    }
}
