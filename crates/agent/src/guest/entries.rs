//! File operations on single files and directories, performed as root.

mod write;

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use vsock::VsockStream;

use super::files::DataReader;
use super::metadata::{attributes_of, describe, describe_with};
use super::paths::{Home, Names, of_user};
use super::response::{failed, respond};
use super::watch;
use crate::archive::{Steady, read_small};
use crate::protocol::{FrameError, FromAgent, PIECE, send};
use crate::sandbox::{ATTRIBUTES, Entry, FileOperation, FileOrder, Stat};
use write::{replace_file, write_file};

pub(super) fn serve(stream: &mut VsockStream, order: FileOrder) -> Result<(), FrameError> {
    let FileOrder { user, path, operation } = order;
    let home = of_user(user.as_deref());
    match &operation {
        FileOperation::Write { attributes } => {
            // The content has not been received yet.
            if path == crate::sandbox::VARIABLES {
                crate::sys::wipe_freed_memory();
            }
            return write(stream, home, |content, home| write_file(content, home, &home.path(&path), attributes));
        }
        FileOperation::Replace => return write(stream, home, |content, home| replace_file(content, home, &home.path(&path))),
        _ => {}
    }
    let home = match home {
        Ok(home) => home,
        Err(error) => return send(stream, &failed("", &error)),
    };
    let at = home.path(&path);
    let done = match operation {
        FileOperation::Describe => describe(&at),
        FileOperation::MakeDirectory if at.is_dir() => Err(Errno::EXIST.into()),
        FileOperation::MakeDirectory => home.make_directory(&at).and_then(|()| describe(&at)),
        FileOperation::Rename { to } => rename(&home, &at, &home.path(&to)),
        FileOperation::Remove => return respond(stream, remove(&at)),
        FileOperation::List { depth } => {
            let (users, groups) = (Names::of("/etc/passwd"), Names::of("/etc/group"));
            return list(stream, &at, depth, |path| describe_with(path, &users, &groups).map(FromAgent::File));
        }
        FileOperation::Stat { depth: 0 } => {
            return match stat(&at) {
                Ok(found) => send(stream, &found).and_then(|()| send(stream, &FromAgent::Done)),
                Err(error) => send(stream, &failed("", &error)),
            };
        }
        FileOperation::Stat { depth } => return list(stream, &at, depth, stat),
        FileOperation::Change { uid, gid, mode } => return respond(stream, change(&at, uid, gid, mode)),
        FileOperation::Read => return read(stream, &at),
        FileOperation::Watch { is_recursive, has_entries } => return watch::report(stream, &at, is_recursive, has_entries),
        FileOperation::Write { .. } | FileOperation::Replace => unreachable!("writes are handled above"),
    };
    reply(stream, done)
}

fn reply(stream: &mut VsockStream, done: io::Result<Entry>) -> Result<(), FrameError> {
    match done {
        Ok(entry) => send(stream, &FromAgent::File(entry)),
        Err(error) => send(stream, &failed("", &error)),
    }
}

fn rename(home: &Home, from: &Path, to: &Path) -> io::Result<Entry> {
    fs::symlink_metadata(from)?;
    home.make_directory(to.parent().unwrap_or(Path::new("/")))?;
    match fs::rename(from, to) {
        // `rename` cannot cross file systems, as from /tmp to the disk. Copy to a temporary name instead, so that the target
        // still appears atomically.
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices && !to.starts_with(from) => {
            let temporary = to.with_file_name(format!(".farfork-moving-{}", rustix::thread::gettid().as_raw_pid()));
            let moved = copy(from, &temporary).and_then(|()| fs::rename(&temporary, to));
            remove(&temporary).and(moved).and_then(|()| remove(from))?;
        }
        moved => moved?,
    }
    describe(to)
}

/// Copies files, links and directories with their owners, permissions and attributes.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut rest = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = rest.pop() {
        let metadata = fs::symlink_metadata(&from)?;
        if metadata.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
        } else if metadata.is_dir() {
            fs::create_dir(&to)?;
            for entry in fs::read_dir(&from)? {
                rest.push(entry.map(|entry| (entry.path(), to.join(entry.file_name())))?);
            }
        } else if metadata.is_file() {
            fs::copy(&from, &to)?;
            File::open(&to)?.set_modified(metadata.modified()?)?;
            for (name, value) in attributes_of(&from) {
                rustix::fs::setxattr(&to, format!("{ATTRIBUTES}{name}"), value.as_bytes(), XattrFlags::empty())?;
            }
        } else {
            return Err(Errno::XDEV.into());
        }
        lchown(&to, Some(metadata.uid()), Some(metadata.gid()))?;
        if !metadata.is_symlink() {
            fs::set_permissions(&to, metadata.permissions())?;
        }
    }
    Ok(())
}

/// Removes a file or a directory, if there is one.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(()),
        removed => removed,
    }
}

fn stat(path: &Path) -> io::Result<FromAgent> {
    let of = fs::symlink_metadata(path)?;
    Ok(FromAgent::Stat(Stat {
        path: path.to_string_lossy().into_owned(),
        mode: of.mode(),
        size: of.len(),
        owner: (of.uid(), of.gid()),
        times: [(of.atime(), of.atime_nsec()), (of.mtime(), of.mtime_nsec()), (of.ctime(), of.ctime_nsec())],
        target: fs::read_link(path).ok().map(|target| target.to_string_lossy().into_owned()),
    }))
}

fn change(path: &Path, uid: Option<u32>, gid: Option<u32>, mode: Option<u32>) -> io::Result<()> {
    std::os::unix::fs::chown(path, uid, gid)?;
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)))?;
    Ok(rustix::fs::syncfs(File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?)?)
}

fn list(
    stream: &mut VsockStream,
    path: &Path,
    depth: u32,
    describe: impl Fn(&Path) -> io::Result<FromAgent>,
) -> Result<(), FrameError> {
    // If `path` is a symlink to a directory, the entries are reported with paths under `path`, not under the link's target.
    let sorted = |path: &Path| -> io::Result<Vec<PathBuf>> {
        let mut entries: Vec<_> = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
        entries.sort_unstable_by(|a, b| b.cmp(a));
        Ok(entries)
    };
    let mut rest = match sorted(path) {
        Ok(entries) => entries.into_iter().map(|path| (path, depth.max(1))).collect::<Vec<_>>(),
        Err(error) => return send(stream, &failed("", &error)),
    };
    while let Some((path, levels)) = rest.pop() {
        // The entry may have been removed since the listing.
        let Ok(entry) = describe(&path) else { continue };
        send(stream, &entry)?;
        if levels > 1 && fs::symlink_metadata(&path).is_ok_and(|of| of.is_dir()) {
            rest.extend(sorted(&path).unwrap_or_default().into_iter().map(|path| (path, levels - 1)));
        }
    }
    send(stream, &FromAgent::Done)
}

fn read(stream: &mut VsockStream, path: &Path) -> Result<(), FrameError> {
    // Non-blocking, because opening a FIFO would wait for a writer.
    let opened = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let opened = opened.and_then(|file| if file.metadata()?.is_dir() { Err(Errno::ISDIR.into()) } else { Ok(file) });
    let file = match opened.and_then(|file| Ok((describe(path)?, file))) {
        Ok((entry, file)) => {
            send(stream, &FromAgent::File(entry))?;
            file
        }
        Err(error) => return send(stream, &failed("", &error)),
    };

    // Devices and the files of /proc have no blocks, and no length to rely on.
    let is_stored = file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.blocks() > 0);
    if !is_stored {
        return send_content(stream, &file);
    }
    let sent = match file.metadata().and_then(|metadata| read_small(&file, metadata)) {
        Ok(Some(content)) => Ok(send_content(stream, &content[..])),
        Ok(None) => Steady::new(&file, path).map(|content| send_content(stream, content)),
        Err(error) => Err(error),
    };
    sent.unwrap_or_else(|error| send(stream, &failed("", &error)))
}

fn send_content(stream: &mut VsockStream, mut content: impl Read) -> Result<(), FrameError> {
    let mut buffer = vec![0; PIECE];
    loop {
        match content.read(&mut buffer) {
            Ok(0) => return send(stream, &FromAgent::Done),
            Ok(count) => send(stream, &FromAgent::Data(buffer[..count].to_vec()))?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return send(stream, &failed("", &error)),
        }
    }
}

fn write(
    stream: &mut VsockStream,
    home: io::Result<Home>,
    store: impl FnOnce(&mut DataReader<'_>, &Home) -> io::Result<Entry>,
) -> Result<(), FrameError> {
    let mut pieces = DataReader::new(stream);
    let written = home.and_then(|home| store(&mut pieces, &home));
    // Drain the stream even if the write failed, since the response must follow the content.
    let drained = io::copy(&mut pieces, &mut io::sink());
    reply(stream, written.and_then(|entry| drained.map(|_| entry)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_written_described_moved_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let home = of_user(None).unwrap();
        let at = |name: &str| directory.path().join(name);
        if !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: changing a file's owner to root requires root");
            return;
        }
        let entry = write_file(&mut &b"hello"[..], &home, &at("a/b/c"), &[]).unwrap();
        assert_eq!((entry.size, entry.mode, &*entry.owner), (5, 0o100_644, "root"));
        assert!(at("a/b").is_dir());
        assert_eq!(write_file(&mut &b""[..], &home, &at("a"), &[]).unwrap_err().raw_os_error(), Some(libc::EISDIR));
        assert_eq!(write_file(&mut &b""[..], &home, &at("a/b/c/d"), &[]).unwrap_err().raw_os_error(), Some(libc::ENOTDIR));
        std::os::unix::fs::symlink("a/b/c", at("link")).unwrap();
        let link = describe(&at("link")).unwrap();
        assert_eq!((link.size, link.target), (5, Some(at("a/b/c").to_string_lossy().into_owned())));
        assert_eq!(rename(&home, &at("a/b/c"), &at("x/y")).unwrap().size, 5);
        assert_eq!(rename(&home, &at("a/b/c"), &at("z")).unwrap_err().raw_os_error(), Some(libc::ENOENT));
        for _ in 0..2 {
            remove(&at("x")).unwrap();
            assert!(!at("x").exists());
        }
    }
}
