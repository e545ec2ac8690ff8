//! Keeps the journal of the root file system up to date, with fanotify, and knows the writable volumes, which have none.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags};
use rustix::rand::GetRandomFlags;
use types::volume::{Mode, Mount};

use super::freezer::{processes, read_of_process};
use super::streams::wait_for;
use crate::sys;
use crate::trees::{IDENTITY_FILES, Journal, is_ignored};

/// Time for which events are left in the kernel's queue, which merges those of one file. It holds 16,384.
const COLLECT_DELAY: Duration = Duration::from_millis(200);
const WRITES: u64 = libc::FAN_MODIFY | libc::FAN_CLOSE_WRITE;
const ENTRY_CHANGES: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;
/// Offset of the directory's handle in an event: after the event's header, the record's header and the file system's ID.
const HANDLE_OFFSET: usize = 24 + 4 + 8;
/// Offset of the type of an event's first record, and the type of a record that has a file's own handle.
const RECORD_TYPE_OFFSET: usize = 24;
const RECORD_OF_FILE: u8 = 1;

/// The journal and its source.
#[derive(Default)]
pub(super) struct Changes {
    /// Stays empty without fanotify, so that every diff scans the tree.
    pub(super) journal: Mutex<Journal>,
    /// The fanotify group and the root directory.
    source: Option<(File, File)>,
    /// The writable volumes, each with its device number.
    volumes: Mutex<Vec<(Mount, u64)>>,
}

impl Changes {
    /// Starts recording.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let (group, root) = (File::from(sys::fanotify_group()?), File::open("/")?);
        let events = WRITES | ENTRY_CHANGES | libc::FAN_ATTRIB | libc::FAN_ONDIR;
        sys::fanotify_mark(&group, libc::FAN_MARK_FILESYSTEM, events, "/")?;
        let changes = Arc::new(Self { journal: Mutex::default(), source: Some((group, root)), volumes: Mutex::default() });
        changes.journal.lock().record(batch_id(), [], true);
        let own = Arc::clone(&changes);
        std::thread::Builder::new().spawn(move || {
            while let Some((group, _)) = &own.source {
                wait_for(&mut [PollFd::new(group, PollFlags::IN)], None);
                std::thread::sleep(COLLECT_DELAY);
                own.collect();
            }
        })?;
        Ok(changes)
    }

    /// Records a volume that has just been mounted.
    pub(super) fn add_volume(&self, mount: &Mount) -> io::Result<()> {
        if mount.mode != Mode::ReadOnly {
            self.volumes.lock().push((mount.clone(), fs::metadata(&mount.path)?.dev()));
        }
        Ok(())
    }

    /// Returns the writable volumes that no program has moved, covered or unmounted, with symbolic links in their paths
    /// resolved.
    pub(super) fn volumes(&self) -> Vec<Mount> {
        let locate = |(mount, device): &(Mount, u64)| {
            let path = fs::canonicalize(&mount.path).ok()?.into_os_string().into_string().ok()?;
            let is_there = fs::metadata(&path).ok()?.dev() == *device && !is_ignored(path.as_bytes());
            is_there.then(|| Mount { path, ..mount.clone() })
        };
        self.volumes.lock().iter().filter_map(locate).collect()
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
                    match remaining_name(root, handle) {
                        Ok(path) => paths.extend(path.map(|path| (path, false))),
                        Err(error) => is_complete &= error.raw_os_error() == Some(libc::ESTALE),
                    }
                    continue;
                }
                let Some((mask, handle, name)) = parse(event) else {
                    is_complete = false;
                    continue;
                };
                match directories.entry(handle.to_vec()).or_insert_with(|| path_of(root, handle)) {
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

/// Returns the files that processes may have written through a mapping. That causes no event until the file is both unmapped and
/// closed.
pub(super) fn mapped_files() -> Vec<Vec<u8>> {
    let of_process = |(pid, _)| [open_for_update(pid), shared_in(&read_of_process(pid, "maps"))].concat();
    let files: BTreeSet<Vec<u8>> = processes().flat_map(of_process).collect();
    files.into_iter().filter(|path| !is_ignored(path)).collect()
}

/// Returns the files that a process has open for reading and writing, which a writable mapping requires.
fn open_for_update(pid: i32) -> Vec<Vec<u8>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    // The mode of a descriptor's link shows how the file was opened.
    let updating = descriptors.filter(|link| link.metadata().is_ok_and(|link| link.mode() & 0o600 == 0o600));
    let targets = updating.filter_map(|link| Some(fs::read_link(link.path()).ok()?.into_os_string().into_vec()));
    targets.filter(|target| target.starts_with(b"/")).collect()
}

fn shared_in(maps: &[u8]) -> Vec<Vec<u8>> {
    let path = |line: &[u8]| {
        let [_, b'w', _, b's'] = line.split(|byte| *byte == b' ').nth(1)? else { return None };
        Some(line[line.iter().position(|byte| *byte == b'/')?..].to_vec())
    };
    maps.split(|byte| *byte == b'\n').filter_map(path).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_shared_writable_mappings_count() {
        let maps = b"1-2 rw-s 0 fe:00 7   /data/my db\n2-3 rw-p 0 fe:00 8   /lib/libc.so\n3-4 r--s 0 fe:00 9   /locale\n";
        assert_eq!(super::shared_in(maps), [b"/data/my db"]);
    }
}
