//! Mounts and unmounts volumes. Each is a partition of the volume device, which has no partition table.
//!
//! The kernel removes a partition only if nothing uses it, in any mount namespace. That tells when the host may reuse its slot.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, unmount};
use types::volume::{Mode, Mount, SLOT_BYTES};
use vsock::VsockStream;

use super::commands::is_used;
use super::container::context;
use super::copy::{copy_attributes, copy_entries};
use super::links::create_directories;
use super::log;
use super::response::respond;
use crate::protocol::{FrameError, ToAgent, receive};
use crate::sys;

const DEVICE: &str = "/dev/vdb";
/// The interval of periodic writeback, which is short only while a machine writes to a volume, and Linux's default for it.
const WRITEBACK_INTERVAL: (&str, &str) = ("/proc/sys/vm/dirty_writeback_centisecs", "500");
/// Time for which a busy volume is tried again, since its last user may be exiting.
const BUSY_TIMEOUT: Duration = Duration::from_millis(500);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Temporary mount point of a volume that may have to be filled.
const STAGING: &str = "/dev/.farfork-volume";
/// Names of the directory in a volume that has the image's files: while they are copied, and while they are moved into place.
const COPYING: &str = ".farfork-copying";
const COPIED: &str = ".farfork-copied";
const LOST_AND_FOUND: &str = "lost+found";

/// The machine's volumes.
#[derive(Default)]
pub(super) struct Volumes {
    /// Held during a mount, an unmount and a hold. The flush before a kill does not wait for it.
    changing: Mutex<()>,
    attached: Mutex<Vec<Attached>>,
}

/// The cases in which an empty volume gets the content of the directory that it covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fill {
    Never,
    /// Unless that is an empty directory of root. A mere mount point says nothing about who may write.
    UnlessBare,
    Always,
}

/// A volume that has a partition.
#[derive(Clone)]
struct Attached {
    mount: Mount,
    /// The number of the partition.
    partition: i32,
    /// The device number of the partition.
    device: u64,
    /// The mount point, with symbolic links resolved.
    mount_point: PathBuf,
}

/// A line of /proc/self/mountinfo.
#[derive(Debug, PartialEq, Eq)]
struct MountInfo {
    id: u64,
    parent: u64,
    device: u64,
    mount_point: PathBuf,
}

impl Volumes {
    pub(super) fn is_empty(&self) -> bool {
        self.attached.lock().is_empty()
    }

    /// Mounts a volume. After a failure, [`Self::unmount`] frees its slot.
    pub(super) fn mount(&self, slot: u8, mount: &Mount, when: Fill) -> io::Result<()> {
        let _changing = self.changing.lock();
        let path = &mount.path;
        create_directories(Path::new(path), None).map_err(|error| context(&format!("creating {path}"), error))?;
        let mount_point = fs::canonicalize(path)?;
        self.check_mount_point(&mount_point).map_err(|error| context(path, error))?;

        // With the usual long interval, a timer could be set for the volumes' disk that would hold up their writeback later.
        if self.is_empty() {
            fs::write(WRITEBACK_INTERVAL.0, "0").map_err(|error| context("turning writeback off", error))?;
        }

        let partition = i32::from(slot) + 1;
        let device = add_partition(partition, u64::from(slot) * SLOT_BYTES, mount.size.bytes())
            .map_err(|error| context(&format!("adding a partition to {DEVICE}"), error))?;
        let volume = Attached { mount: mount.clone(), partition, device, mount_point };
        self.attached.lock().push(volume.clone());

        if when == Fill::Never || mount.mode == Mode::ReadOnly {
            volume.mount_at(&volume.mount_point)?;
        } else {
            volume.fill_and_mount(when)?;
        }
        if mount.mode == Mode::Persistent {
            fs::write(WRITEBACK_INTERVAL.0, WRITEBACK_INTERVAL.1).map_err(|error| context("enabling writeback", error))?;
        }
        Ok(())
    }

    /// Unmounts the volume that was mounted with this path, if there is one, and frees its slot. A busy one stays mounted.
    pub(super) fn unmount(&self, path: &str) -> io::Result<()> {
        let _changing = self.changing.lock();
        let (own, others): (Vec<Attached>, Vec<Attached>) =
            self.attached.lock().iter().cloned().partition(|volume| volume.mount.path == path);
        let Some(volume) = own.first() else { return Ok(()) };
        if let Some(inner) = others.iter().find(|other| other.mount_point.starts_with(&volume.mount_point)) {
            return Err(io::Error::other(format!("another volume is mounted at {}", inner.mount.path)));
        }

        volume.unmount_all()?;
        let disk = File::open(DEVICE)?;
        if let Err(error) = retry_while_busy(|| sys::remove_partition(&disk, volume.partition)) {
            // The file system is still there, so this brings back the same one.
            volume.mount_at(&volume.mount_point)?;
            return Err(context("a program has the volume in another mount namespace, or has opened its device", error));
        }

        if volume.is_persistent()
            && !others.iter().any(Attached::is_persistent)
            && let Err(error) = fs::write(WRITEBACK_INTERVAL.0, "0")
        {
            log(&format!("cannot turn writeback off: {error}"));
        }
        *self.attached.lock() = others;
        Ok(())
    }

    /// Leaves each persistent volume as if it were unmounted, even while files are open.
    pub(super) fn freeze(&self) -> io::Result<()> {
        self.freeze_each(&mut Vec::new())
    }

    /// Like [`Self::freeze`], until the connection closes.
    pub(super) fn hold(&self, stream: &mut VsockStream) -> Result<(), FrameError> {
        let _changing = self.changing.lock();
        let mut frozen = Vec::new();
        let result = self.freeze_each(&mut frozen);

        let is_held = result.is_ok();
        let responded = respond(stream, result);
        if is_held && responded.is_ok() {
            // The host sends nothing more, so this returns when the connection closes.
            let _ = receive::<ToAgent>(stream);
        }

        for root in frozen {
            if let Err(error) = sys::thaw(&root) {
                log(&format!("cannot thaw a volume: {error}"));
            }
        }
        responded.and(Err(FrameError::Gone))
    }

    /// Returns those of the `cow` mounts, whose paths are resolved, that are attached now.
    pub(super) fn attached_among(&self, mounts: &[Mount]) -> Vec<Mount> {
        let find = |volume: &Attached| {
            let own = Mount { path: volume.mount_point.to_str()?.to_owned(), ..volume.mount.clone() };
            mounts.contains(&own).then_some(own)
        };
        self.attached.lock().iter().filter_map(find).collect()
    }

    /// Adds the root of each file system that this call has frozen to `frozen`. One failure does not keep the others from it.
    fn freeze_each(&self, frozen: &mut Vec<File>) -> io::Result<()> {
        let volumes = self.attached.lock().clone();
        let mut result = Ok(());
        for volume in volumes.iter().filter(|volume| volume.is_persistent()) {
            let is_own = |root: &File| root.metadata().is_ok_and(|metadata| metadata.dev() == volume.device);
            let Some(root) = File::open(&volume.mount_point).ok().filter(is_own) else {
                // A program has moved, covered or unmounted the volume.
                rustix::fs::sync();
                continue;
            };
            match sys::freeze(&root) {
                Ok(true) => frozen.push(root),
                Ok(false) => {}
                Err(error) => result = Err(context(&volume.mount.path, error)),
            }
        }
        result
    }

    /// Repeats the host's checks of a mount point, which cannot see where its links lead.
    fn check_mount_point(&self, mount_point: &Path) -> io::Result<()> {
        let is_system = ["/dev", "/proc", "/sys"].iter().any(|system| mount_point.starts_with(system));
        let why = if is_system || mount_point.parent().is_none() {
            "the guest needs that path itself"
        } else if self.attached.lock().iter().any(|other| other.mount_point.starts_with(mount_point)) {
            "it would hide another volume; name the mount points without symbolic links"
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("cannot mount a volume at {}: {why}", mount_point.display())))
    }
}

impl Attached {
    fn is_persistent(&self) -> bool {
        self.mount.mode == Mode::Persistent
    }

    fn mount_at(&self, target: &Path) -> io::Result<()> {
        let (flags, options) = match self.mount.mode {
            Mode::ReadOnly => (MountFlags::RDONLY, c""),
            Mode::CopyOnWrite => (MountFlags::empty(), c"noinit_itable,discard,nobarrier"),
            Mode::Persistent => (MountFlags::empty(), c"noinit_itable,discard"),
        };
        rustix::mount::mount(format!("{DEVICE}{}", self.partition), target, "ext4", flags | MountFlags::NOATIME, options)
            .map_err(|error| context(&format!("mounting {}", self.mount.path), error.into()))
    }

    fn fill_and_mount(&self, when: Fill) -> io::Result<()> {
        let path = &self.mount.path;
        let staging = Path::new(STAGING);
        fs::create_dir_all(staging)?;
        self.mount_at(staging)?;

        let filled = fill(staging, &self.mount_point, when);
        let filled = filled.map_err(|error| context(&format!("copying {path} to the empty volume"), error));
        // A second mount of the device would write the superblock and flush again. A move is not possible from a shared mount.
        let bound = filled.and_then(|()| {
            mount_bind(staging, &self.mount_point).map_err(|error| context(&format!("mounting {path}"), error.into()))
        });

        unmount(staging, UnmountFlags::DETACH)?;
        fs::remove_dir(staging)?;
        bound
    }

    /// Unmounts the volume wherever it is in the agent's mount namespace, and all that is mounted within it.
    fn unmount_all(&self) -> io::Result<()> {
        let mut is_checked = false;
        // An unmount also removes the mount's copies in shared mounts, so each one is followed by a new look at the table.
        while let Some(innermost) = innermost_mount(&fs::read("/proc/self/mountinfo")?, self.device) {
            let MountInfo { device, mount_point, .. } = innermost;
            let shown = mount_point.display();
            if fs::metadata(&mount_point).ok().is_none_or(|metadata| metadata.dev() != device) {
                return Err(io::Error::other(format!("another mount hides {shown}")));
            }

            // A busy volume must also keep the mounts within it.
            if !is_checked && (device != self.device || mount_point != self.mount_point) {
                let check = || if is_used(&self.mount_point) { Err(io::ErrorKind::ResourceBusy.into()) } else { Ok(()) };
                retry_while_busy(check).map_err(|error| context(&format!("unmounting {}", self.mount.path), error))?;
                is_checked = true;
            }

            let unmounted = retry_while_busy(|| Ok(unmount(&mount_point, UnmountFlags::NOFOLLOW)?));
            unmounted.map_err(|error| context(&format!("unmounting {shown}"), error))?;
        }
        Ok(())
    }
}

/// Adds a partition of the volume device, and returns its device number. `start` and `len` are in bytes.
fn add_partition(number: i32, start: u64, len: u64) -> io::Result<u64> {
    let disk = File::open(DEVICE)?;
    sys::add_partition(&disk, number, start, len)?;
    match fs::metadata(format!("{DEVICE}{number}")) {
        Ok(metadata) => Ok(metadata.rdev()),
        Err(error) => sys::remove_partition(&disk, number).and(Err(error)),
    }
}

fn retry_while_busy(attempt: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && started.elapsed() < BUSY_TIMEOUT => {
                std::thread::sleep(BUSY_POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Returns the mount to remove next in order to unmount a device: its last mount, or one within that which contains no other.
fn innermost_mount(table: &[u8], device: u64) -> Option<MountInfo> {
    let mut mounts: Vec<MountInfo> = table.split(|byte| *byte == b'\n').filter_map(MountInfo::parse).collect();
    let mut found = mounts.remove(mounts.iter().rposition(|mount| mount.device == device)?);
    while let Some(position) = mounts.iter().rposition(|mount| mount.parent == found.id) {
        found = mounts.remove(position);
    }
    Some(found)
}

impl MountInfo {
    fn parse(line: &[u8]) -> Option<Self> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [id, parent, device, _root, mount_point, ..] = fields[..] else { return None };
        let (major, minor) = str::from_utf8(device).ok()?.split_once(':')?;
        Some(Self {
            id: str::from_utf8(id).ok()?.parse().ok()?,
            parent: str::from_utf8(parent).ok()?.parse().ok()?,
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            mount_point: unescape(mount_point)?,
        })
    }
}

/// Decodes a path in which the kernel has written some bytes as a backslash and three octal digits.
fn unescape(escaped: &[u8]) -> Option<PathBuf> {
    let mut parts = escaped.split(|byte| *byte == b'\\');
    let mut path = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(3)?;
        path.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok()?);
        path.extend(rest);
    }
    Some(OsString::from_vec(path).into())
}

/// Gives an empty volume the files, owner and mode of a directory, as Docker does. After a crash, the next call starts over or
/// continues, so that no program sees a part of the files.
fn fill(volume: &Path, directory: &Path, when: Fill) -> io::Result<()> {
    let copying = volume.join(COPYING);
    let copied = volume.join(COPIED);
    let sync = || -> io::Result<()> { Ok(rustix::fs::syncfs(File::open(volume)?)?) };
    if !copied.exists() {
        if fs::read_dir(volume)?.flatten().any(|entry| entry.file_name() != COPYING && entry.file_name() != LOST_AND_FOUND) {
            return Ok(());
        }
        // Databases refuse a directory that has this. It stays if it has recovered files.
        fs::remove_dir(volume.join(LOST_AND_FOUND)).unwrap_or_default();
        if copying.exists() {
            fs::remove_dir_all(&copying)?;
        }

        if fs::read_dir(directory)?.next().is_none() {
            if when == Fill::UnlessBare && fs::metadata(directory)?.uid() == 0 {
                return Ok(());
            }
            copy_attributes(directory, volume)?;
            return sync();
        }

        fs::create_dir(&copying)?;
        copy_entries(directory, &copying).inspect_err(|_| fs::remove_dir_all(&copying).unwrap_or_default())?;
        sync()?;
        fs::rename(&copying, &copied)?;
    }

    for entry in fs::read_dir(&copied)?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), volume.join(entry.file_name()))?;
    }
    copy_attributes(directory, volume)?;
    fs::remove_dir(&copied)?;
    sync()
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
    fn mounts_within_a_volume_are_unmounted_first() {
        let table = b"1 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n\
                      9 8 0:31 / /data/a\\040b/c rw - tmpfs none rw\n\
                      7 1 254:17 / /data rw shared:2 - ext4 /dev/vdb1 rw\n\
                      8 7 254:0 /bound /data/a\\040b rw - ext4 /dev/vda rw\n\
                      10 1 254:18 / /other rw - ext4 /dev/vdb2 rw\n";
        let innermost = |minor| innermost_mount(table, rustix::fs::makedev(254, minor)).map(|mount| mount.mount_point);
        assert_eq!(innermost(17), Some("/data/a b/c".into()));
        assert_eq!(innermost(18), Some("/other".into()));
        assert_eq!(innermost(19), None);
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

        fill(&volume, &image, Fill::UnlessBare).unwrap();
        assert_eq!(names(&volume), ["base", "link", "same"]);
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o7777, 0o700);
        assert!(volume.join("link").is_symlink());
        fs::write(volume.join("same"), "more rows").unwrap();
        fill(&volume, &image, Fill::UnlessBare).unwrap();
        assert_eq!(fs::read_to_string(volume.join("link")).unwrap(), "more rows");

        fs::create_dir(volume.join(COPIED)).unwrap();
        fs::rename(volume.join("base"), volume.join(COPIED).join("base")).unwrap();
        fill(&volume, &image, Fill::UnlessBare).unwrap();
        assert_eq!(names(&volume), ["base", "link", "same"]);
    }
}
