//! Keeps the journal up to date, with fanotify. It has every change of the root file system. Of the writable volumes, which a diff
//! scans, it has the files that were closed after writing, since a write through a mapping need not change a file's times.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use rustix::rand::GetRandomFlags;
use types::volume::{Mode, Mount};

use super::freezer::processes;
use super::streams::wait_for;
use crate::sys;
use crate::trees::{IDENTITY_FILES, Journal, is_ignored};

/// Time for which events are left in the kernel's queue, which merges those of one file. It holds 16,384.
const COLLECT_DELAY: Duration = Duration::from_millis(200);
const WRITES: u64 = libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE;
const ENTRY_CHANGES: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;
/// Offset of the file system's ID in an event: after the event's header and the record's header. The directory's handle follows.
const FILE_SYSTEM_OFFSET: usize = 24 + 4;
const HANDLE_OFFSET: usize = FILE_SYSTEM_OFFSET + 8;
/// Offset of the type of an event's first record, and the type of a record that has a file's own handle.
const RECORD_TYPE_OFFSET: usize = 24;
const RECORD_OF_FILE: u8 = 1;
/// The type of a `file_handle` that consists of an inode number and a generation.
const FILEID_INO32_GEN: u32 = 1;

/// The journal and its source.
#[derive(Default)]
pub(super) struct Changes {
    /// Stays empty without fanotify, so that every diff scans the tree.
    pub(super) journal: Mutex<Journal>,
    /// The fanotify group and the root directory.
    source: Option<(File, File)>,
    volumes: Mutex<Vec<Volume>>,
    /// Ends the delay of the thread that collects events.
    collected: Condvar,
}

/// A writable volume. It may have been unmounted since.
#[derive(Clone)]
struct Volume {
    mount: Mount,
    device: u64,
    /// The ID of its file system, as in events.
    file_system: u64,
}

/// A file that a process has opened for writing.
struct Held {
    /// Its path in the process's mount namespace.
    path: Vec<u8>,
    device: u64,
    inode: u64,
}

impl Changes {
    /// Starts recording.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let (group, root) = (File::from(sys::fanotify_group()?), File::open("/")?);
        let events = WRITES | ENTRY_CHANGES | libc::FAN_ATTRIB | libc::FAN_ONDIR;
        sys::fanotify_mark(&group, libc::FAN_MARK_FILESYSTEM, events, "/")?;
        let changes = Arc::new(Self { source: Some((group, root)), ..Self::default() });
        changes.journal.lock().record(batch_id(), [], true);
        let own = Arc::clone(&changes);
        std::thread::Builder::new().spawn(move || {
            while let Some((group, _)) = &own.source {
                wait_for(&mut [PollFd::new(group, PollFlags::IN)], None);
                let has_events = |_: &mut Journal| rustix::io::ioctl_fionread(group).is_ok_and(|bytes| bytes > 0);
                own.collected.wait_while_for(&mut own.journal.lock(), has_events, COLLECT_DELAY);
                own.collect();
            }
        })?;
        Ok(changes)
    }

    /// Records a volume that has just been mounted.
    pub(super) fn add_volume(&self, mount: &Mount) -> io::Result<()> {
        if mount.mode == Mode::ReadOnly {
            return Ok(());
        }

        let device = fs::metadata(&mount.path)?.dev();
        let file_system = rustix::fs::statvfs(mount.path.as_str())?.f_fsid;
        self.volumes.lock().push(Volume { mount: mount.clone(), device, file_system });

        let Some((group, _)) = &self.source else { return Ok(()) };
        sys::fanotify_mark(group, libc::FAN_MARK_FILESYSTEM, libc::FAN_CLOSE_WRITE, &mount.path)
    }

    /// Returns the writable volumes that no program has moved, covered or unmounted, with symbolic links in their paths
    /// resolved.
    pub(super) fn volumes(&self) -> Vec<Mount> {
        let locate = |Volume { mount, device, .. }: &Volume| {
            let path = fs::canonicalize(&mount.path).ok()?.into_os_string().into_string().ok()?;
            let is_there = fs::metadata(&path).ok()?.dev() == *device && !is_ignored(path.as_bytes());
            is_there.then(|| Mount { path, ..mount.clone() })
        };
        self.volumes.lock().iter().filter_map(locate).collect()
    }

    /// Returns the files that processes have opened for writing. A write through a mapping, or by asynchronous I/O, causes no
    /// event until the file is both unmapped and closed.
    pub(super) fn held_files(&self) -> Vec<Vec<u8>> {
        // Without a journal, a diff reads every file.
        let Some((_, root)) = &self.source else { return Vec::new() };
        let volumes: Vec<File> = self.volumes.lock().iter().filter_map(Volume::open).collect();
        let disks: HashMap<u64, &File> =
            volumes.iter().chain([root]).filter_map(|disk| Some((disk.metadata().ok()?.dev(), disk))).collect();

        let mut paths = BTreeSet::new();
        for held in processes().flat_map(|(pid, _)| held_by(pid)) {
            let Some(disk) = disks.get(&held.device) else { continue };
            // The process may know the file by another path, as in a bind mount.
            paths.extend(name_of_inode(disk, held.inode));
            paths.insert(held.path);
        }
        paths.into_iter().filter(|path| !is_ignored(path)).collect()
    }

    /// Prepares for forks, so that a child has nothing to collect until its programs write.
    pub(super) fn before_freeze(&self) {
        let Some((group, _)) = &self.source else { return };
        for path in IDENTITY_FILES {
            // The file may not exist.
            let flags = libc::FAN_MARK_IGNORED_MASK | libc::FAN_MARK_IGNORED_SURV_MODIFY | libc::FAN_MARK_DONT_FOLLOW;
            sys::fanotify_mark(group, flags, WRITES, path).unwrap_or_default();
        }
        self.collect();

        // Otherwise each child would have a timer, and so could not wait for its first use.
        self.collected.notify_one();
    }

    /// Moves the kernel's events to the journal.
    pub(super) fn collect(&self) {
        let Some((group, root)) = &self.source else { return };
        let mut journal = self.journal.lock();
        let (mut paths, mut directories, mut is_complete) = (BTreeSet::new(), HashMap::new(), true);
        let mut buffer = vec![0; 16 << 10];
        // Events that arrive meanwhile are left for the next call, which a busy writer would otherwise delay forever.
        let mut queued = rustix::io::ioctl_fionread(group).unwrap_or(u64::MAX);
        while queued > 0 {
            let len = match { group }.read(&mut buffer) {
                Ok(len) => len,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => {
                    is_complete &= error.kind() == io::ErrorKind::WouldBlock;
                    break;
                }
            };
            for event in events(&buffer[..len]) {
                // The kernel counts only the header of each event.
                queued = queued.saturating_sub(24);
                // A file that has lost a name may have been written through it, so one of its other names is recorded.
                if let Some(handle) = relinked_file(event) {
                    match self.volume_of(event).and_then(|volume| remaining_name(volume.as_ref().unwrap_or(root), handle)) {
                        Ok(path) => paths.extend(path.map(|path| (path, false))),
                        Err(error) => is_complete &= error.raw_os_error() == Some(libc::ESTALE),
                    }
                    continue;
                }
                let Some((mask, handle, name)) = parse(event) else {
                    is_complete = false;
                    continue;
                };
                let locate = || self.volume_of(event).and_then(|volume| path_of(volume.as_ref().unwrap_or(root), handle));
                match directories.entry((file_system_of(event), handle.to_vec())).or_insert_with(locate) {
                    Ok(directory) => {
                        let path = if name == b"." { directory.clone() } else { [directory, &b"/"[..], name].concat() };
                        let is_tree = mask & libc::FAN_ONDIR != 0 && mask & ENTRY_CHANGES != 0;
                        paths.extend((!is_ignored(&path)).then_some((path, is_tree)));
                    }
                    // The removal of a directory has an event of its own.
                    Err(error) => is_complete &= error.raw_os_error() == Some(libc::ESTALE),
                }
            }
        }
        if !paths.is_empty() || !is_complete {
            journal.record(batch_id(), paths, is_complete);
        }
    }

    /// Opens the volume of an event, or returns `None` for the root file system. Fails with `ESTALE` if the volume is gone.
    fn volume_of(&self, event: &[u8]) -> io::Result<Option<File>> {
        let id = file_system_of(event);
        let mounts: Vec<Volume> = self.volumes.lock().iter().filter(|volume| Some(volume.file_system) == id).cloned().collect();
        if mounts.is_empty() {
            return Ok(None);
        }

        let volume = mounts.iter().rev().find_map(Volume::open).ok_or(Errno::STALE)?;
        Ok(Some(volume))
    }
}

impl Volume {
    /// Opens the mount point, if the volume is still there. It cannot be unmounted while the file is open.
    fn open(&self) -> Option<File> {
        let path = self.mount.path.as_str();
        let (device, _) = identify(Path::new(path))?;
        if device != self.device {
            return None;
        }

        // A later volume may have the same path and device number.
        let root = File::open(path).ok()?;
        (rustix::fs::fstatvfs(&root).ok()?.f_fsid == self.file_system).then_some(root)
    }
}

fn batch_id() -> u64 {
    let mut random = [0; 8];
    rustix::rand::getrandom(&mut random, GetRandomFlags::INSECURE).unwrap_or_default();
    // Some kernels reseed only a moment after a branch.
    u64::from_le_bytes(random) ^ rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_nsec.cast_unsigned()
}

fn length_at(bytes: &[u8]) -> Option<usize> {
    usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()
}

fn events(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (event, rest) = bytes.split_at_checked(length_at(bytes).filter(|len| *len > 0)?)?;
        bytes = rest;
        Some(event)
    })
}

fn file_system_of(event: &[u8]) -> Option<u64> {
    Some(u64::from_ne_bytes(*event.get(FILE_SYSTEM_OFFSET..)?.first_chunk()?))
}

/// Returns an event's mask, the `file_handle` of its directory, and its name. The event of a full queue has no directory.
fn parse(event: &[u8]) -> Option<(u64, &[u8], &[u8])> {
    let (mask, record) = (u64::from_ne_bytes(*event.get(8..)?.first_chunk()?), event.get(HANDLE_OFFSET..)?);
    let (handle, name) = record.split_at_checked(8 + length_at(record)?)?;
    Some((mask, handle, name.split(|byte| *byte == 0).next().filter(|name| !name.is_empty())?))
}

/// Returns the `file_handle` of a file whose number of links has changed. Only such an event names no directory.
fn relinked_file(event: &[u8]) -> Option<&[u8]> {
    let record = event.get(HANDLE_OFFSET..)?;
    record.get(..8 + length_at(record)?).filter(|_| event[RECORD_TYPE_OFFSET] == RECORD_OF_FILE)
}

/// Returns one of a file's paths, or `None` if it has none left. Fails if the kernel has none in its cache.
fn remaining_name(root: &File, handle: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let file = File::from(sys::open_by_handle(root, handle)?);
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let named = fs::symlink_metadata(&path);

    let own = file.metadata()?;
    if named.is_ok_and(|named| (named.dev(), named.ino()) == (own.dev(), own.ino())) {
        Ok(Some(path.into_os_string().into_vec()))
    } else if own.nlink() == 0 {
        Ok(None)
    } else {
        Err(io::Error::other("the file's remaining names are unknown"))
    }
}

/// Returns the current path of a directory. That of the root is empty.
fn path_of(root: &File, handle: &[u8]) -> io::Result<Vec<u8>> {
    let directory = sys::open_by_handle(root, handle)?;
    let path = fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()))?.into_os_string().into_vec();
    Ok(if path == b"/" { Vec::new() } else { path })
}

/// Returns one of the paths of an inode of ext4.
fn name_of_inode(disk: &File, inode: u64) -> Option<Vec<u8>> {
    // The handle's length and type come first. Generation 0 matches every generation.
    let handle = [8, FILEID_INO32_GEN, u32::try_from(inode).ok()?, 0].map(u32::to_ne_bytes);
    remaining_name(disk, handle.as_flattened()).ok()?
}

/// Returns a file's device and inode numbers. Follows links, and does not wait for a stopped FUSE server.
fn identify(path: &Path) -> Option<(u64, u64)> {
    let found = rustix::fs::statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// Returns the files that a process has opened for writing, and of which it still has a descriptor or a mapping. A read-only
/// mapping counts too, since it may have been writable.
fn held_by(pid: i32) -> Vec<Held> {
    let entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    // Once the first thread has exited, only the others have the files.
    let mut threads = entries(format!("/proc/{pid}/task").into()).map(|thread| Path::new("/proc").join(thread.file_name()));
    let Some(thread) = threads.find(|thread| thread.join("exe").read_link().is_ok()) else { return Vec::new() };

    let describe = |link: fs::DirEntry| {
        let (device, inode) = identify(&link.path())?;
        Some(Held { path: link.path().read_link().ok()?.into_os_string().into_vec(), device, inode })
    };
    let links = entries(thread.join("fd")).chain(entries(thread.join("map_files")));
    // The mode of a link shows how the file was opened.
    links.filter(|link| link.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn only_files_that_are_open_for_writing_are_held() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().canonicalize().unwrap().join("new\nline");
        fs::write(&path, "").unwrap();

        for (reads, writes) in [(true, false), (false, true), (true, true)] {
            let _file = File::options().read(reads).write(writes).open(&path).unwrap();
            let held = held_by(std::process::id().cast_signed());
            assert_eq!(held.iter().any(|held| held.path == path.as_os_str().as_bytes()), writes, "{reads} {writes}");
        }
    }
}
