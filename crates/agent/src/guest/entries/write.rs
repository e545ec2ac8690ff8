//! Writes a file so that a failure changes nothing. The content is staged in a file without a name, which the kernel frees if
//! the write is interrupted. The target changes only once all content has arrived.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, FallocateFlags, XattrFlags};
use rustix::io::Errno;

use crate::guest::links::{LINKS_MAX, follow_dangling};
use crate::guest::metadata::{attributes_of, describe};
use crate::guest::paths::Home;
use crate::sandbox::{ATTRIBUTES, Entry, WRITE_BUFFER_BYTES};

/// Linux's limit on a file's list of extended attributes, and on one value, in bytes.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Held while a file is overwritten, so that concurrent writes do not mix their content.
static OVERWRITING: Mutex<()> = Mutex::new(());

/// The way in which an existing file gets its new content. Both keep its owner, mode and extended attributes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Update {
    /// The content is copied into the file, so that open descriptors, watches and bind mounts see it.
    InPlace,
    /// The staged file takes the name, which is atomic even in a crash. A file with hard links is updated in place.
    Rename,
}

/// Writes a file, and replaces its [`ATTRIBUTES`]. For a new file, a directory watcher sees its creation, a change of its
/// metadata and a write, in that order.
pub(super) fn write_file(
    content: &mut impl Read,
    home: &Home,
    path: &Path,
    attributes: &[(String, String)],
) -> io::Result<Entry> {
    store(content, home, path, attributes, Update::InPlace)?;
    let present = attributes_of(path);
    for (name, _) in present.iter().filter(|attribute| !attributes.contains(attribute)) {
        rustix::fs::removexattr(path, format!("{ATTRIBUTES}{name}"))?;
    }
    for (name, value) in attributes.iter().filter(|attribute| !present.contains(attribute)) {
        rustix::fs::setxattr(path, format!("{ATTRIBUTES}{name}"), value.as_bytes(), XattrFlags::empty())?;
    }
    describe(path)
}

/// Writes a file by renaming a complete one over it.
pub(super) fn replace_file(content: &mut impl Read, home: &Home, path: &Path) -> io::Result<Entry> {
    store(content, home, path, &[], Update::Rename)?;
    describe(path)
}

fn store(content: &mut impl Read, home: &Home, path: &Path, attributes: &[(String, String)], update: Update) -> io::Result<()> {
    let existing = match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Err(Errno::ISDIR.into()),
        Ok(metadata) => Some(metadata),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let mut start = Vec::new();
    content.by_ref().take(WRITE_BUFFER_BYTES).read_to_end(&mut start)?;
    let is_buffered = (start.len() as u64) < WRITE_BUFFER_BYTES;
    let mut content = start.as_slice().chain(content);
    let target = follow_dangling(&follow_links(path))?;
    // A link in /proc to an open file may not lead to a name of that file.
    if existing.as_ref().is_some_and(|metadata| !metadata.is_file() || !target.is_file()) {
        return write_directly(&mut content, home, path);
    }
    // Missing directories are created last, so that a failed write leaves none.
    let directory = target.ancestors().skip(1).find(|directory| directory.is_dir()).ok_or(Errno::NOENT)?;
    let mut staged = match File::options().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o644).open(directory) {
        Ok(staged) => staged,
        Err(error) if error.kind() == ErrorKind::StorageFull => return Err(error),
        Err(_) => return write_directly(&mut content, home, path),
    };
    // Attributes that the file system rejects must fail the write before the target changes.
    for (name, value) in attributes {
        rustix::fs::fsetxattr(&staged, format!("{ATTRIBUTES}{name}"), value.as_bytes(), XattrFlags::empty())?;
    }
    if existing.is_some() && is_buffered && update == Update::InPlace {
        // This needs no space for a copy, so a file on a full disk can still be shortened.
        return overwrite(&mut content, start.len() as u64, path);
    }
    home.own(&staged)?;
    let len = io::copy(&mut content, &mut staged)?;
    home.make_directory(target.parent().unwrap_or(Path::new("/")))?;
    match link(&staged, &target) {
        Ok(()) => {
            notify_watchers(&target, len).unwrap_or_default();
            return Ok(());
        }
        Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    let old = fs::metadata(path)?;
    if update == Update::Rename && old.nlink() == 1 {
        return rename_over(&staged, &target, &old);
    }
    staged.rewind()?;
    match overwrite(&mut staged, len, path) {
        // The disk has room for the new content once, but not twice.
        Err(error) if error.kind() == ErrorKind::StorageFull && old.nlink() == 1 => rename_over(&staged, &target, &old),
        written => written,
    }
}

/// Follows the symbolic links in a path's last component. The result need not exist.
fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = path.read_link() else { break };
        path.pop();
        path.push(target);
    }
    path
}

/// Writes to a target whose content cannot be staged: a device, a FIFO, or a file of a file system such as /proc.
fn write_directly(content: &mut impl Read, home: &Home, path: &Path) -> io::Result<()> {
    let is_new = !path.exists();
    home.make_directory(path.parent().unwrap_or(Path::new("/")))?;
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o644).open(path)?;
    if is_new {
        home.own(&file)?;
    }
    io::copy(content, &mut file).map(drop)
}

/// Copies `len` bytes into an existing file. The space is reserved first, so that a full disk leaves the old content.
fn overwrite(content: &mut impl Read, len: u64, path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let _guard = OVERWRITING.lock();
    let old = file.metadata()?;
    // Other errors mean that the length is 0, or that the file system cannot reserve space.
    if let Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) =
        rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, len)
    {
        // Truncating frees the blocks that were reserved beyond the end.
        file.set_len(old.len())?;
        file.set_modified(old.modified()?)?;
        return Err(error.into());
    }
    io::copy(content, &mut file)?;
    file.set_len(len)
}

/// Gives a staged file the name, owner, mode and extended attributes of an existing one.
fn rename_over(staged: &File, target: &Path, old: &Metadata) -> io::Result<()> {
    fchown(staged, Some(old.uid()), Some(old.gid()))?;
    staged.set_permissions(old.permissions())?;
    let mut names = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let names_len = rustix::fs::listxattr(target, &mut names[..]).unwrap_or(0);
    // As in any write, the new content does not inherit the file's capabilities.
    for name in names[..names_len].split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != b"security.capability") {
        let value_len = rustix::fs::getxattr(target, name, &mut value[..])?;
        rustix::fs::fsetxattr(staged, name, &value[..value_len], XattrFlags::empty())?;
    }
    let temporary = target.with_file_name(format!(".farfork-{}", staged.metadata()?.ino()));
    link(staged, &temporary)?;
    fs::rename(&temporary, target).inspect_err(|_| fs::remove_file(&temporary).unwrap_or_default())
}

fn link(staged: &File, name: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(staged, "", CWD, name, AtFlags::EMPTY_PATH)
}

/// Causes the inotify events of an ordinary write for a new file, since linking it reports only its creation.
fn notify_watchers(path: &Path, len: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let metadata = file.metadata()?;
    file.set_permissions(metadata.permissions())?;
    // A program may have appended to the file already.
    if len > 0 && metadata.len() == len { file.set_len(len) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown, symlink};

    use super::*;
    use crate::guest::paths::of_user;

    type Writer = fn(Box<dyn Read>, &Path) -> io::Result<Entry>;

    const WRITERS: [Writer; 2] = [
        |mut content, path| write_file(&mut content, &of_user(None)?, path, &[]),
        |mut content, path| replace_file(&mut content, &of_user(None)?, path),
    ];
    /// Lengths of content that is held in memory, and of content that is staged.
    const LENGTHS: [u64; 3] = [0, 5, WRITE_BUFFER_BYTES + 5];

    fn content(len: u64) -> Box<dyn Read> {
        Box::new(io::repeat(b'x').take(len))
    }

    fn is_skipped() -> bool {
        let is_root = rustix::process::geteuid().is_root();
        if !is_root {
            eprintln!("SKIPPED: changing a file's owner to root requires root");
        }
        !is_root
    }

    #[test]
    fn an_interrupted_write_changes_nothing() {
        if is_skipped() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("file"), "old").unwrap();
        for write in WRITERS {
            for len in LENGTHS {
                for name in ["file", "new", "sub/new"] {
                    // Reading a directory fails.
                    write(Box::new(content(len).chain(File::open("/").unwrap())), &directory.path().join(name)).unwrap_err();
                    assert_eq!(fs::read_to_string(directory.path().join("file")).unwrap(), "old");
                    assert_eq!(directory.path().read_dir().unwrap().count(), 1, "{name}, {len} bytes");
                }
            }
        }
    }

    #[test]
    fn a_write_keeps_owner_mode_and_links() {
        if is_skipped() {
            return;
        }
        for write in WRITERS {
            let directory = tempfile::tempdir().unwrap();
            let at = |name: &str| directory.path().join(name);
            symlink("file", at("link")).unwrap();
            write(content(9), &at("link")).unwrap();
            chown(at("file"), Some(7), Some(8)).unwrap();
            fs::set_permissions(at("file"), Permissions::from_mode(0o4750)).unwrap();
            for has_hard_link in [false, true] {
                if has_hard_link {
                    fs::hard_link(at("file"), at("other")).unwrap();
                }
                for len in LENGTHS {
                    write(content(len), &at("link")).unwrap();
                    let file = at(if has_hard_link { "other" } else { "file" }).metadata().unwrap();
                    assert_eq!((file.len(), file.uid(), file.gid(), file.mode()), (len, 7, 8, 0o104_750));
                    assert!(at("link").is_symlink());
                }
            }
        }
    }

    #[test]
    fn fifos_and_virtual_files_are_written_directly() {
        for write in WRITERS {
            let directory = tempfile::tempdir().unwrap();
            let fifo = directory.path().join("fifo");
            rustix::fs::mknodat(CWD, &fifo, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).unwrap();
            let mut reader = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&fifo).unwrap();
            write(content(3), &fifo).unwrap();
            let mut read = String::new();
            reader.read_to_string(&mut read).unwrap();
            assert!(read == "xxx" && fifo.metadata().unwrap().file_type().is_fifo());
            write(content(4), Path::new("/proc/thread-self/comm")).unwrap();
            assert_eq!(fs::read_to_string("/proc/thread-self/comm").unwrap(), "xxxx\n");
        }
    }
}
