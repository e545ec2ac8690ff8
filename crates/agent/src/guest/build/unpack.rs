//! Unpacks an archive as `COPY` and `ADD` do. A directory is merged into a directory, or into the target of a link, which is
//! created if necessary. A file replaces a link, and is not written through it.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};
use tar::{Entry, EntryType};

use super::super::container::context;
use super::super::links::{Owner, create_directories};
use super::super::users;
use crate::archive::attributes;
use crate::build::{DISK_STAGING, FILE_PREFIX, Unpack};

const WRITE_BYTES: usize = 64 << 10;

struct Unpacker<'a> {
    order: &'a Unpack,
    owner: Option<Owner>,
    /// The directories with their modification times, which are set last because new entries change them.
    directories: Vec<(PathBuf, u64)>,
}

pub(super) fn unpack(from: impl Read, order: &Unpack) -> io::Result<()> {
    let owner = order.owner.as_deref().map(users::user).transpose()?.map(|user| (user.uid, user.gid));
    let mut unpacker = Unpacker { order, owner, directories: Vec::new() };
    for entry in tar::Archive::new(from).entries()? {
        let mut entry = entry?;
        let target = unpacker.target(&entry.path()?)?;
        unpacker.write(&mut entry, &target).map_err(|error| context(&target.display().to_string(), error))?;
    }
    if order.destination.ends_with('/') {
        create_directories(Path::new(&order.destination), owner).map_err(|error| context(&order.destination, error))?;
    }
    unpacker.directories.iter().try_for_each(|(path, modified)| set_modified(path, *modified))
}

impl Unpacker<'_> {
    /// Returns the path to which an entry with this name is unpacked.
    fn target(&self, name: &Path) -> io::Result<PathBuf> {
        if name.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other(format!("the archive entry {} leads out of the destination", name.display())));
        }
        let mut parts = name.components().filter(|part| matches!(part, Component::Normal(_)));
        let is_file = !self.order.is_plain && parts.next().is_some_and(|prefix| prefix.as_os_str() == FILE_PREFIX);
        let mut target: PathBuf = Path::new(&self.order.destination).components().collect();
        if !is_file || self.order.destination.ends_with('/') || target.is_dir() {
            target.extend(parts);
        }
        Ok(target)
    }

    fn write(&mut self, entry: &mut Entry<'_, impl Read>, target: &Path) -> io::Result<()> {
        let (header, link) = (entry.header().clone(), entry.link_name()?.unwrap_or_default().into_owned());
        let kind = header.entry_type();
        if kind.is_pax_global_extensions() {
            return Ok(());
        }
        create_directories(target.parent().unwrap_or(target), self.owner)?;
        let is_destination = target == Path::new(&self.order.destination);
        // Only the content of a directory is copied. A mount shows the directory itself, with its mode and owner.
        if kind.is_dir() && is_destination && !target.starts_with(DISK_STAGING) && !target.exists() {
            create_directories(target, self.owner)?;
            self.order.mode.map_or(Ok(()), |mode| fs::set_permissions(target, Permissions::from_mode(mode)))?;
        }
        if kind.is_dir() && target.is_symlink() && (is_destination || !target.exists()) {
            create_directories(target, self.owner)?;
        }
        let is_merged = kind.is_dir() && target.is_dir();
        if is_merged && (target.is_symlink() || is_destination) {
            return Ok(());
        }
        match target.symlink_metadata() {
            Ok(_) if is_merged => {}
            Ok(old) if old.is_dir() => return Err(io::Error::other("cannot replace a directory with a file")),
            Ok(old) if kind.is_dir() && old.is_file() => {
                return Err(io::Error::other("cannot replace a file with a directory"));
            }
            Ok(_) => fs::remove_file(target)?,
            Err(_) => {}
        }
        let device = |kind: FileType| {
            let (major, minor) = (header.device_major().ok().flatten(), header.device_minor().ok().flatten());
            let device = rustix::fs::makedev(major.unwrap_or(0), minor.unwrap_or(0));
            rustix::fs::mknodat(CWD, target, kind, Mode::empty(), device)
        };
        match kind {
            EntryType::Directory if is_merged => {}
            EntryType::Directory => fs::create_dir(target)?,
            EntryType::Link => return fs::hard_link(self.target(&link)?, target),
            EntryType::Symlink => symlink(link, target)?,
            EntryType::Char => device(FileType::CharacterDevice)?,
            EntryType::Block => device(FileType::BlockDevice)?,
            EntryType::Fifo => device(FileType::Fifo)?,
            _ => {
                let mut file = BufWriter::with_capacity(WRITE_BYTES, File::create_new(target)?);
                io::copy(entry, &mut file)?;
                file.flush()?;
            }
        }
        // Changing the owner clears the set-user-ID bit and capabilities, so it comes first.
        let id = |id: io::Result<u64>| id.ok().and_then(|id| u32::try_from(id).ok()).unwrap_or(0);
        let (uid, gid) = self.owner.unwrap_or_else(|| (id(header.uid()), id(header.gid())));
        lchown(target, Some(uid), Some(gid))?;
        if !kind.is_symlink() {
            fs::set_permissions(target, Permissions::from_mode(self.order.mode.unwrap_or(header.mode()?) & 0o7777))?;
        }
        for (name, value) in attributes::of_entry(entry)? {
            match rustix::fs::lsetxattr(target, &name[..], &value, XattrFlags::empty()) {
                // Archives from other systems have attributes that Linux does not know.
                Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let modified = header.mtime().unwrap_or(0);
        if kind.is_dir() {
            self.directories.push((target.to_owned(), modified));
        }
        set_modified(target, modified)
    }
}

fn set_modified(path: &Path, seconds: u64) -> io::Result<()> {
    let time = UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH);
    fs::set_times_nofollow(path, fs::FileTimes::new().set_accessed(time).set_modified(time))
}
