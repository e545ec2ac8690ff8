//! Watches a directory with inotify and reports changes to the host.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use vsock::VsockStream;

use super::metadata::describe;
use super::response::failed;
use crate::protocol::{FrameError, FromAgent, ToAgent, receive, send};
use crate::sandbox::{Change, Changed};

/// Maps inotify events to changes.
const EVENTS: [(ReadFlags, Change); 8] = [
    (ReadFlags::CREATE, Change::Created),
    (ReadFlags::MOVED_TO, Change::Created),
    (ReadFlags::MOVED_FROM, Change::Renamed),
    (ReadFlags::MOVE_SELF, Change::Renamed),
    (ReadFlags::ATTRIB, Change::Described),
    (ReadFlags::MODIFY, Change::Written),
    (ReadFlags::DELETE, Change::Removed),
    (ReadFlags::DELETE_SELF, Change::Removed),
];

struct Watch {
    events: OwnedFd,
    /// The watched directories, by watch descriptor.
    directories: HashMap<i32, PathBuf>,
    root: PathBuf,
    is_recursive: bool,
    has_entries: bool,
}

/// Reports changes until the host disconnects.
pub(super) fn report(stream: &mut VsockStream, path: &Path, is_recursive: bool, has_entries: bool) -> Result<(), FrameError> {
    let mut watch = match Watch::start(path, is_recursive, has_entries) {
        Ok(watch) => watch,
        Err(error) => return send(stream, &failed("", &error)),
    };
    send(stream, &FromAgent::Done)?;
    loop {
        let mut fds = [PollFd::new(&watch.events, PollFlags::IN), PollFd::new(&*stream, PollFlags::IN)];
        match poll(&mut fds, None) {
            Err(Errno::INTR) => continue,
            Err(error) => return Err(FrameError::Io(error.into())),
            Ok(_) => {}
        }
        let is_sync_requested = !fds[1].revents().is_empty();
        if is_sync_requested && receive::<ToAgent>(stream)? != ToAgent::DataEnd {
            return Err(FrameError::Gone);
        }
        for changed in watch.read()? {
            send(stream, &FromAgent::Changed(changed))?;
        }
        if is_sync_requested {
            send(stream, &FromAgent::Done)?;
        }
    }
}

impl Watch {
    fn start(path: &Path, is_recursive: bool, has_entries: bool) -> io::Result<Self> {
        if !fs::metadata(path)?.is_dir() {
            return Err(Errno::NOTDIR.into());
        }
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let mut watch = Self { events, directories: HashMap::new(), root: path.to_owned(), is_recursive, has_entries };
        watch.add(path, &mut None)?;
        Ok(watch)
    }

    /// Watches a directory and, in a recursive watch, its subdirectories. If `new` is given, each entry found on the way is
    /// added to it as a [`Change::Created`].
    fn add(&mut self, path: &Path, new: &mut Option<&mut Vec<Changed>>) -> io::Result<()> {
        let kinds = WatchFlags::CREATE
            | WatchFlags::MOVED_TO
            | WatchFlags::MOVED_FROM
            | WatchFlags::MOVE_SELF
            | WatchFlags::ATTRIB
            | WatchFlags::MODIFY
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF;
        let number = inotify::add_watch(&self.events, path, kinds)?;
        self.directories.insert(number, path.to_owned());
        if !self.is_recursive {
            return Ok(());
        }
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if let Some(new) = new {
                new.push(self.changed(&entry.path(), Change::Created));
            }
            if entry.file_type()?.is_dir() {
                self.add(&entry.path(), new)?;
            }
        }
        Ok(())
    }

    fn changed(&self, path: &Path, how: Change) -> Changed {
        let name = path.strip_prefix(&self.root).unwrap_or(path).to_string_lossy().into_owned();
        let is_there = !matches!(how, Change::Removed | Change::Renamed);
        Changed { name, how, entry: (is_there && self.has_entries).then(|| describe(path).ok()).flatten() }
    }

    /// Returns the changes since the last call.
    fn read(&mut self) -> io::Result<Vec<Changed>> {
        let mut happened = Vec::new();
        let mut buffer = [MaybeUninit::uninit(); 8 << 10];
        let mut events = inotify::Reader::new(&self.events, &mut buffer);
        loop {
            let event = match events.next() {
                Ok(event) => event,
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            let Some(directory) = self.directories.get(&event.wd()) else { continue };
            let path = match event.file_name() {
                Some(name) => directory.join(name.to_string_lossy().as_ref()),
                None => directory.clone(),
            };
            happened.push((path, event.events()));
        }
        let mut changes = Vec::new();
        for (path, events) in happened {
            let Some((_, how)) = EVENTS.iter().find(|(event, _)| events.contains(*event)) else { continue };
            if matches!(how, Change::Written | Change::Described) && is_unnamed(&path) {
                continue;
            }
            changes.push(self.changed(&path, *how));
            if self.is_recursive && *how == Change::Created && events.contains(ReadFlags::ISDIR) {
                // Ignore a failure to watch the new directory: it may already have been removed.
                self.add(&path, &mut Some(&mut changes)).unwrap_or_default();
            }
        }
        Ok(changes)
    }
}

/// Returns whether an event is about a file without a name (`O_TMPFILE`), which Linux reports as `#INODE`.
fn is_unnamed(path: &Path) -> bool {
    let inode = path.file_name().and_then(|name| name.to_str()?.strip_prefix('#')?.parse::<u64>().ok());
    inode.is_some() && path.symlink_metadata().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_seen_also_in_new_directories() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        fs::create_dir(at("old")).unwrap();
        let mut watch = Watch::start(directory.path(), true, true).unwrap();
        let mut seen = |what: &dyn Fn()| -> Vec<(String, Change)> {
            what();
            watch.read().unwrap().into_iter().map(|changed| (changed.name, changed.how)).collect()
        };
        let created = seen(&|| fs::write(at("old/a"), "x").unwrap());
        assert_eq!(created, [("old/a".to_owned(), Change::Created), ("old/a".to_owned(), Change::Written)]);
        assert_eq!(seen(&|| fs::create_dir_all(at("new/er")).unwrap())[0], ("new".to_owned(), Change::Created));
        let there = seen(&|| fs::write(at("new/er/b"), "x").unwrap());
        assert!(there.contains(&("new/er/b".to_owned(), Change::Created)), "{there:?}");
        let moved = seen(&|| fs::rename(at("old/a"), at("c")).unwrap());
        assert_eq!(moved, [("old/a".to_owned(), Change::Renamed), ("c".to_owned(), Change::Created)]);
        assert_eq!(seen(&|| fs::remove_file(at("c")).unwrap()).last(), Some(&("c".to_owned(), Change::Removed)));
    }
}
