//! Changes a directory completely or not at all.
//!
//! New files are prepared in a staging directory of their file system, where a full disk does no harm. The commit then moves the
//! old files there and the new ones into place, and undoes its steps if one fails.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, RenameFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, XattrFlags};

use super::filter::STAGING;
use super::tree::{Node, Step, TreePath, at, is_valid, volume_of};

/// The changes of one merge.
pub(super) struct Transaction {
    root: PathBuf,
    /// Mount points of the volumes that are part of the tree.
    volumes: Vec<TreePath>,
    /// The staging directories that exist.
    stagings: BTreeSet<PathBuf>,
    /// The volume of each staged file that belongs to one.
    placed: HashMap<u32, usize>,
    /// Sorted by path.
    pub(super) steps: Vec<Step>,
}

/// The reverse of an action.
enum Undo<'a> {
    Rename(PathBuf, PathBuf),
    Metadata { location: PathBuf, from: &'a Node, to: &'a Node },
}

impl Transaction {
    pub(super) fn new(root: &Path, volumes: Vec<TreePath>) -> Self {
        Self { root: root.to_owned(), volumes, stagings: BTreeSet::new(), placed: HashMap::new(), steps: Vec::new() }
    }

    fn location(&self, path: &[u8]) -> PathBuf {
        self.root.join(OsStr::from_bytes(path.get(1..).unwrap_or_default()))
    }

    /// Returns the staging directory of a volume, or of the root file system.
    fn staging(&self, volume: Option<usize>) -> PathBuf {
        self.location(volume.map_or(&[][..], |index| &self.volumes[index][..])).join(&STAGING[1..])
    }

    fn create_staging(&mut self, volume: Option<usize>) -> io::Result<PathBuf> {
        let directory = self.staging(volume);
        if !self.stagings.contains(&directory) {
            // A branch that was made during a merge may have inherited the directory.
            fs::remove_dir_all(&directory).unwrap_or_default();
            DirBuilder::new().mode(0o700).create(&directory).map_err(|error| at(directory.as_os_str().as_bytes(), error))?;
            self.stagings.insert(directory.clone());
        }
        Ok(directory)
    }

    /// Writes parts of staged files. Parts that are all zeros become holes.
    pub(super) fn write(&mut self, parts: &[(u32, u64, Vec<u8>)]) -> io::Result<()> {
        for (number, offset, data) in parts {
            let volume = self.placed.get(number).copied();
            let staging = self.create_staging(volume)?;
            let file = File::options().write(true).create(true).truncate(false).open(staging.join(number.to_string()))?;
            if data.iter().any(|byte| *byte != 0) {
                file.write_all_at(data, *offset)?;
            }
        }
        Ok(())
    }

    /// Adds steps. Refuses a merge that may exhaust the memory, since the agent would then die halfway.
    pub(super) fn plan(&mut self, steps: Vec<Step>) -> io::Result<()> {
        self.placed.extend(steps.iter().filter_map(|step| step.content.zip(volume_of(&self.volumes, &step.path))));
        self.steps.extend(steps);
        let meminfo = fs::read_to_string("/proc/meminfo")?;
        let kib = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.split_whitespace().next()?.parse().ok());
        // The commit needs less than 1 KiB more for each step.
        if self.steps.len() > kib.unwrap_or(usize::MAX) {
            return Err(io::Error::new(
                io::ErrorKind::OutOfMemory,
                "the machine has too little memory for so many paths; narrow them",
            ));
        }
        Ok(())
    }

    /// Carries out the steps. `current` has what is at their paths now.
    pub(super) fn commit(&mut self, current: &[Option<Node>]) -> io::Result<()> {
        let steps = std::mem::take(&mut self.steps);
        for (step, current) in steps.iter().zip(current) {
            let is_as_seen = match (&step.old, current) {
                // Other files may come and go in a directory that stays.
                (Some(old), Some(current)) if old.is_directory() && !is_replaced(step) => old.has_metadata_of(current),
                (old, current) => old == current,
            };
            if !is_as_seen || !is_valid(&step.path) || step.old.as_ref().is_some_and(Node::is_mounted) {
                return Err(at(&step.path, io::Error::other("it has changed during the merge, or is a mount point")));
            }
        }

        let mut prepared = HashSet::new();
        for (index, step) in steps.iter().enumerate().filter(|(_, step)| is_replaced(step)) {
            let volume = volume_of(&self.volumes, &step.path);
            let staging = self.create_staging(volume)?;
            let Some(new) = &step.new else { continue };
            let content = step.content.map(|number| (staging.join(number.to_string()), prepared.insert(number)));
            let location = staging.join(format!("new-{index}"));
            prepare(&location, new, content).map_err(|error| at(&step.path, error))?;

            // With the time of the edit, `make` would take what the target has built since then for current.
            if step.old.is_some() && is_edited(new) {
                set_modified(&location, Timespec { tv_sec: 0, tv_nsec: UTIME_NOW }).map_err(|error| at(&step.path, error))?;
            }
        }
        let mut undo = Vec::new();
        let Err(error) = self.swap(&steps, &mut undo) else { return Ok(()) };
        for action in undo.into_iter().rev() {
            let undone = match action {
                Undo::Rename(from, to) => fs::rename(from, to),
                Undo::Metadata { location, from, to } => set_metadata(&location, from, to),
            };
            if let Err(second) = undone {
                self.stagings.clear();
                return Err(io::Error::other(format!("{error}; undoing the merge failed too ({second}): see {STAGING}")));
            }
        }
        Err(error)
    }

    /// Moves the old files out, innermost first, and then the new ones in.
    fn swap<'a>(&self, steps: &'a [Step], undo: &mut Vec<Undo<'a>>) -> io::Result<()> {
        let location = |step: &Step| self.location(&step.path);
        let staging = |step: &Step| self.staging(volume_of(&self.volumes, &step.path));
        let rename = |from: PathBuf, to: PathBuf| {
            rustix::fs::renameat_with(CWD, &from, CWD, &to, RenameFlags::NOREPLACE).map(|()| Undo::Rename(to, from))
        };
        for (index, step) in steps.iter().enumerate().rev().filter(|(_, step)| step.old.is_some() && is_replaced(step)) {
            undo.push(
                rename(location(step), staging(step).join(format!("old-{index}"))).map_err(|error| at(&step.path, error))?,
            );
        }
        for (index, step) in steps.iter().enumerate() {
            match (&step.old, &step.new) {
                (Some(old), Some(new)) if !is_replaced(step) => {
                    let result = set_metadata(&location(step), old, new);
                    // A call that has failed may have changed a part.
                    match &result {
                        Ok(()) => undo.push(Undo::Metadata { location: location(step), from: new, to: old }),
                        Err(_) => set_metadata(&location(step), new, old).unwrap_or_default(),
                    }
                    result.map_err(|error| at(&step.path, error))?;
                }
                (_, Some(_)) => {
                    undo.push(
                        rename(staging(step).join(format!("new-{index}")), location(step))
                            .map_err(|error| at(&step.path, error))?,
                    );
                }
                (_, None) => {}
            }
        }

        // The entries of the new directories have changed their times.
        for step in steps.iter().filter(|step| is_replaced(step)) {
            if let Some(new) = step.new.as_ref().filter(|new| new.is_directory()) {
                set_modified(&location(step), modified_of(new)).map_err(|error| at(&step.path, error))?;
            }
        }
        Ok(())
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        for staging in &self.stagings {
            // The next merge tries again.
            fs::remove_dir_all(staging).unwrap_or_default();
        }
    }
}

/// Whether a step does more than change metadata.
fn is_replaced(step: &Step) -> bool {
    step.content.is_some() || !step.old.as_ref().zip(step.new.as_ref()).is_some_and(|(old, new)| old.resembles(new))
}

/// Creates a file. `content` is its staged content, and whether this is its first name.
fn prepare(location: &Path, node: &Node, content: Option<(PathBuf, bool)>) -> io::Result<()> {
    match (node.kind(), content) {
        (_, Some((content, false))) => return fs::hard_link(content, location),
        (_, Some((content, true))) => {
            File::options().write(true).open(&content)?.set_len(node.size)?;
            fs::hard_link(content, location)?;
        }
        (FileType::Directory, None) => fs::create_dir(location)?,
        (FileType::Symlink, None) => symlink(OsStr::from_bytes(&node.target), location)?,
        (kind, None) => rustix::fs::mknodat(CWD, location, kind, Mode::empty(), node.size)?,
    }

    set_metadata(location, &Node::default(), node)?;
    set_modified(location, modified_of(node))
}

fn modified_of(node: &Node) -> Timespec {
    let (seconds, nanoseconds) = node.times[0];
    Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() }
}

/// Whether a regular file has the time of its last write, rather than one that a program has chosen.
fn is_edited(node: &Node) -> bool {
    let [(modified, _), (changed, _)] = node.times;
    node.kind() == FileType::RegularFile && modified.abs_diff(changed) <= 1
}

fn set_modified(location: &Path, time: Timespec) -> io::Result<()> {
    let times = Timestamps { last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT }, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, location, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Sets the owner first, because that clears the set-user-ID bit and capabilities.
fn set_metadata(location: &Path, from: &Node, to: &Node) -> io::Result<()> {
    lchown(location, Some(to.owner.0), Some(to.owner.1))?;
    for name in from.attributes.keys().filter(|name| !to.attributes.contains_key(*name)) {
        rustix::fs::lremovexattr(location, &name[..])
            .or_else(|error| if error == rustix::io::Errno::NODATA { Ok(()) } else { Err(error) })?;
    }
    for (name, value) in &to.attributes {
        rustix::fs::lsetxattr(location, &name[..], value, XattrFlags::empty())?;
    }
    if to.kind() == FileType::Symlink {
        Ok(())
    } else {
        fs::set_permissions(location, Permissions::from_mode(to.mode & 0o7777))
    }
}
