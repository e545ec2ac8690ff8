//! `farfork cp`.

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

use agent::archive::pack;
use agent::protocol::{FromAgent, PIECE, REVISION_LONG, ToAgent};
use clap::Args;
use tokio::sync::mpsc;

use super::destination::Destination;
use super::error::CliError;
use super::guest::{self, GuestError};
use super::names::id;
use super::progress::Progress;
use super::{Context, output};

/// How many pieces may wait between the disk and the guest.
const AHEAD: usize = 8;
/// The largest file with holes that is taken from a machine, in bytes, and the most that may describe a file: its name, and
/// where its holes are.
const SPARSE_MAX: u64 = 1 << 40;
const DESCRIPTION_MAX: u64 = 16 << 20;
/// How many directories may have to be closed after a copy.
const CLOSED_MAX: usize = 1 << 20;

/// Copy files and directories to or from a machine
///
/// What is copied gets the name that it has, in the directory that is named. Owners become those who copy; modes and times are
/// kept. A symbolic link that is named is followed, one within a directory stays a link. What comes out of a machine is never written outside of that directory, whatever the guest says.
///
/// A single file can also be copied out of a machine into a pipe or a device, such as /dev/stdout.
///
/// Holes of sparse files stay holes. Out of a machine, a file with holes may have up to 1 TiB with them.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cp ./data a3d9:/srv          # /srv/data in the machine
  farfork cp a3d9:/var/log/run.log .   # ./run.log here")]
pub struct Arguments {
    /// From where: PATH, or ID:PATH in a machine
    #[arg(value_name = "FROM", value_parser = Place::parse)]
    from: Place,
    /// Into which directory: PATH, or ID:PATH in a machine
    #[arg(value_name = "TO", value_parser = Place::parse)]
    to: Place,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Place {
    Here(PathBuf),
    There { id: String, path: String },
}

impl Place {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            // A path with a colon is written with a slash before it.
            Some((machine, path)) if !machine.contains('/') => {
                let id = id(machine).map_err(|error| error.to_string())?;
                if path.starts_with('/') {
                    Ok(Self::There { id, path: path.to_owned() })
                } else {
                    Err(format!("{path:?} is no absolute path in the machine"))
                }
            }
            _ => Ok(Self::Here(text.into())),
        }
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start("copying".to_owned());
    match (arguments.from, arguments.to) {
        (Place::Here(from), Place::There { id, path }) => {
            let left_out = put(&from, &id, path, context).await?;
            drop(progress);
            for file in left_out {
                let file = output::one_line(&file.display().to_string());
                eprintln!("{file} is a socket, a pipe or a device, and was left out");
            }
        }
        (Place::There { id, path }, Place::Here(to)) => {
            get(&id, path, to, context).await?;
            drop(progress);
        }
        _ => {
            return Err(CliError::Usage {
                message: "one of the two places is in a machine".to_owned(),
                remedy: "name it as ID:/PATH".to_owned(),
            });
        }
    }
    Ok(types::ExitCode::Ok.into())
}

/// Copies into a machine, and returns what was left out.
async fn put(from: &Path, id: &str, path: String, context: &Context) -> Result<Vec<PathBuf>, CliError> {
    let input = |source| CliError::Input { file: from.to_owned(), source };
    if from.exists() && !from.is_file() && !from.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is a socket, a pipe or a device, which cannot be copied", from.display()),
            remedy: "send its content instead: farfork exec -i ID -- sh -c 'cat >PATH'".to_owned(),
        });
    }
    let (source, name) = source_of(from).map_err(input)?;
    let mut guest = guest::connect(id, context).await?;
    guest.says.say(&ToAgent::Put { path }).await?;
    let (sender, mut pieces) = mpsc::channel(AHEAD);
    let packing = tokio::task::spawn_blocking(move || {
        let mut builder = tar::Builder::new(Pieces { sender, buffer: Vec::with_capacity(PIECE) });
        let left_out = pack(&mut builder, source, name, true)?;
        builder.finish()?;
        builder.get_mut().flush()?;
        Ok(left_out)
    });
    while let Some(piece) = pieces.recv().await {
        guest.says.say(&ToAgent::Data(piece)).await?;
    }
    let packed = packing.await.map_err(io::Error::other).and_then(|packed| packed);
    guest.says.say(&ToAgent::DataEnd).await?;
    let answer = guest.hears.hear().await;
    let left_out = packed.map_err(input)?;
    match answer? {
        FromAgent::Done => Ok(left_out),
        _ => Err(GuestError::Nonsense.into()),
    }
}

/// What is copied, and what it is called in the machine: of a symbolic link what it leads to, under the link's name.
fn source_of(from: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let source = from.canonicalize()?;
    let name = from.file_name().or(source.file_name()).map_or_else(|| "root".into(), PathBuf::from);
    Ok((source, name))
}

async fn get(id: &str, path: String, to: PathBuf, context: &Context) -> Result<(), CliError> {
    let output = |source| CliError::Write { file: to.clone(), source };
    let destination = Destination::of(&to).map_err(output)?;
    if matches!(destination, Destination::Path(_)) && !to.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is no directory", to.display()),
            remedy: "name one that exists: what is copied keeps its name".to_owned(),
        });
    }
    let mut guest = guest::connect(id, context).await?;
    // Only what was asked for is unpacked, whatever else the guest may send.
    let asked = Path::new(&path).file_name().map_or_else(|| "root".into(), ToOwned::to_owned);
    // An older agent sends holes as zeros.
    let knows_holes = guest.revision().await? >= REVISION_LONG;
    guest.says.say(&if knows_holes { ToAgent::GetSparse { path } } else { ToAgent::Get { path } }).await?;
    let (sender, receiver) = mpsc::channel::<Vec<u8>>(AHEAD);
    let archive = Received { receiver, piece: Vec::new(), at: 0 };
    let unpacking = tokio::task::spawn_blocking(move || match destination {
        Destination::Path(into) => unpack(archive, &asked, &into),
        Destination::Stream(stream) => unpack_file(archive, stream),
    });
    let heard = loop {
        match guest.hears.hear().await {
            Ok(FromAgent::Data(piece)) => {
                if sender.send(piece).await.is_err() {
                    // It could not be unpacked: that error says why.
                    break Ok(());
                }
            }
            Ok(FromAgent::Done) => break Ok(()),
            Ok(_) => break Err(GuestError::Nonsense),
            Err(error) => break Err(error),
        }
    };
    drop(sender);
    let unpacked = unpacking.await.map_err(io::Error::other).and_then(|unpacked| unpacked);
    heard?;
    unpacked.map_err(output)
}

/// Writes the content of the one file that a guest sends.
fn unpack_file(from: impl Read, mut to: impl Write) -> io::Result<()> {
    let left = Cell::new(DESCRIPTION_MAX);
    let mut archive = tar::Archive::new(Metered { from, left: &left });
    let mut entry = archive.entries()?.next().ok_or_else(|| io::Error::other("the guest sends no file"))??;
    left.set(u64::MAX);
    let kind = entry.header().entry_type();
    if !(kind.is_file() || kind.is_gnu_sparse()) || entry.size() > SPARSE_MAX {
        return Err(io::Error::other("only a single file of up to 1 TiB can be copied into a pipe or a device"));
    }
    io::copy(&mut entry, &mut to).map(drop)
}

/// Unpacks what a guest sends, all of which has to be in the file or directory that was asked for.
fn unpack(from: impl Read, asked: &OsStr, into: &Path) -> io::Result<()> {
    let (mut closed, root) = (Vec::new(), into.canonicalize()?);
    let unpacked = unpack_open(from, asked, &root, &mut closed);
    // The innermost first: what they are in has to be open for that.
    let shut = closed.iter().rev().try_for_each(|(path, mode)| fs::set_permissions(path, mode.clone()));
    unpacked.and(shut)
}

/// Directories that their owner may not write to stay open until all is there; they go into `closed` with the mode that they get.
fn unpack_open(from: impl Read, asked: &OsStr, into: &Path, closed: &mut Vec<(PathBuf, Permissions)>) -> io::Result<()> {
    // Of what describes a file, as much is kept in memory as the guest sends. What the file holds goes to the disk at once.
    let left = Cell::new(u64::MAX);
    let mut archive = tar::Archive::new(Metered { from, left: &left });
    archive.set_preserve_permissions(false);
    let mut entries = archive.entries()?;
    let mut next = || {
        left.set(DESCRIPTION_MAX);
        let entry = entries.next();
        left.set(u64::MAX);
        entry
    };
    while let Some(entry) = next() {
        let mut entry = entry?;
        if entry.path()?.components().next() != Some(Component::Normal(asked)) {
            return Err(io::Error::other("the guest sends a file that was not asked for"));
        }
        let kind = entry.header().entry_type();
        // No devices and the like: a guest must not have us make those.
        let is_sparse = kind.is_gnu_sparse();
        if is_sparse && entry.size() > SPARSE_MAX {
            let name = entry.path()?.display().to_string();
            return Err(io::Error::other(format!(
                "{name} has {} bytes with its holes, where {SPARSE_MAX} are allowed",
                entry.size()
            )));
        }
        let is_plain = kind.is_file() || is_sparse || kind.is_dir() || kind.is_symlink() || kind.is_hard_link();
        if is_plain && !entry.unpack_in(into)? {
            return Err(io::Error::other("the guest names a file outside of the directory"));
        }
        if kind.is_dir() {
            // Its real path: whatever links the guest makes later, a directory stays where it is.
            let path = into.join(entry.path()?).canonicalize()?;
            let permissions = path.metadata()?.permissions();
            if path.starts_with(into) && permissions.mode() & 0o700 != 0o700 {
                if closed.len() == CLOSED_MAX {
                    return Err(io::Error::other("the guest sends too many directories that are closed to their owner"));
                }
                fs::set_permissions(&path, Permissions::from_mode(permissions.mode() | 0o700))?;
                closed.push((path, permissions));
            }
        }
    }
    Ok(())
}

/// A reader of no more than what is left.
struct Metered<'a, R> {
    from: R,
    left: &'a Cell<u64>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.left.get();
        if left == 0 {
            return Err(io::Error::other(format!("the guest describes a file by more than {DESCRIPTION_MAX} bytes")));
        }
        let len = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let count = self.from.read(&mut buffer[..len])?;
        self.left.set(left - count as u64);
        Ok(count)
    }
}

/// A writer that passes on what is written to it, in pieces.
struct Pieces {
    sender: mpsc::Sender<Vec<u8>>,
    buffer: Vec<u8>,
}

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(PIECE - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..count]);
        if self.buffer.len() == PIECE {
            self.flush()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        self.sender.blocking_send(std::mem::take(&mut self.buffer)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// A reader of the pieces that come from the guest.
struct Received {
    receiver: mpsc::Receiver<Vec<u8>>,
    piece: Vec<u8>,
    at: usize,
}

impl Read for Received {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.piece.len() {
            match self.receiver.blocking_recv() {
                Some(piece) => (self.piece, self.at) = (piece, 0),
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.piece.len() - self.at);
        buffer[..count].copy_from_slice(&self.piece[self.at..self.at + count]);
        self.at += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::{FileExt, MetadataExt};
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    /// Runs itself as a user for whom modes count, if this is root.
    #[test]
    fn directories_that_are_closed_to_their_owner_arrive_with_what_is_in_them() {
        const AS_USER: &str = "FARFORK_TEST_UNPACKS_IN";
        let mut tar = tar::Builder::new(Vec::new());
        for (name, mode, content) in [("a/", 0o555, ""), ("a/b/", 0o500, ""), ("a/b/c", 0o400, "1"), ("a/d", 0, "2")] {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(if name.ends_with('/') { tar::EntryType::Directory } else { tar::EntryType::Regular });
            header.set_mode(mode);
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        let tar = tar.into_inner().unwrap();
        if let Some(directory) = std::env::var_os(AS_USER) {
            return unpack(&tar[..], OsStr::new("a"), Path::new(&directory)).unwrap();
        }
        let work = tempfile::tempdir().unwrap();
        if rustix::process::geteuid().is_root() {
            fs::set_permissions(work.path(), Permissions::from_mode(0o777)).unwrap();
            // Where that user can reach it.
            let program = work.path().join("test");
            fs::copy(std::env::current_exe().unwrap(), &program).unwrap();
            let name = std::thread::current().name().unwrap().to_owned();
            let mut again = Command::new(program);
            again.args([&name, "--exact"]).env(AS_USER, work.path()).current_dir("/").uid(65_534).gid(65_534);
            let done = again.output().unwrap();
            assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stdout));
        } else {
            unpack(&tar[..], OsStr::new("a"), work.path()).unwrap();
        }
        for (name, mode) in [("a", 0o555), ("a/b", 0o500), ("a/b/c", 0o400), ("a/d", 0)] {
            let there = work.path().join(name).symlink_metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(there, mode, "{name}: {there:o}");
        }
        for directory in ["a", "a/b"] {
            fs::set_permissions(work.path().join(directory), Permissions::from_mode(0o700)).unwrap();
        }
    }

    #[test]
    fn sockets_are_left_out_and_links_and_holes_stay_what_they_are() {
        let at = tempfile::tempdir().unwrap();
        let tree = at.path().join("tree");
        std::fs::create_dir_all(tree.join("sub")).unwrap();
        std::fs::write(tree.join("sub/file"), "x").unwrap();
        std::os::unix::fs::symlink("sub/file", tree.join("link")).unwrap();
        std::fs::File::create(tree.join("sparse")).unwrap().set_len(64 << 20).unwrap();
        let socket = std::os::unix::net::UnixListener::bind(tree.join("sub/socket")).unwrap();
        let mut builder = tar::Builder::new(Vec::new());
        assert_eq!(pack(&mut builder, tree.clone(), "t".into(), true).unwrap(), [tree.join("sub/socket")]);
        drop(socket);
        let bytes = builder.into_inner().unwrap();
        assert!(bytes.len() < 1 << 20, "holes are not sent");
        let mut archive = tar::Archive::new(&bytes[..]);
        let entries = archive.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            (entry.path().unwrap().display().to_string(), entry.header().entry_type())
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_by(|(one, _), (other, _)| one.cmp(other));
        let expected = [
            ("t", tar::EntryType::Directory),
            ("t/link", tar::EntryType::Symlink),
            ("t/sparse", tar::EntryType::GNUSparse),
            ("t/sub", tar::EntryType::Directory),
            ("t/sub/file", tar::EntryType::Regular),
        ];
        assert_eq!(entries, expected.map(|(path, kind)| (path.to_owned(), kind)));
    }

    #[test]
    fn a_link_that_is_named_is_followed_and_keeps_its_name() {
        let at = tempfile::tempdir().unwrap();
        let at = at.path().canonicalize().unwrap();
        std::fs::write(at.join("data-2024"), "x").unwrap();
        std::os::unix::fs::symlink("data-2024", at.join("data")).unwrap();
        assert_eq!(source_of(&at.join("data")).unwrap(), (at.join("data-2024"), "data".into()));
        assert_eq!(source_of(&at.join(".")).unwrap().0, at);
        assert_eq!(source_of(Path::new("/")).unwrap(), ("/".into(), "root".into()));
    }

    #[test]
    fn places_are_here_or_in_a_machine() {
        assert_eq!(Place::parse("./a:b"), Ok(Place::Here("./a:b".into())));
        assert_eq!(Place::parse("a3d9:/srv"), Ok(Place::There { id: "a3d9".into(), path: "/srv".into() }));
        Place::parse("a3d9:srv").unwrap_err();
        Place::parse("no id:/srv").unwrap_err();
    }

    /// A file of `size` bytes with `data` at its places, as tar describes it; with as many more descriptions that say nothing.
    fn sparse(size: u64, data: &[(u64, &[u8])], more: usize) -> Vec<u8> {
        let mut header = tar::Header::new_gnu();
        header.set_path("a").unwrap();
        header.set_mode(0o644);
        header.set_entry_type(tar::EntryType::GNUSparse);
        header.set_size(data.iter().map(|(_, bytes)| bytes.len() as u64).sum());
        let gnu = header.as_gnu_mut().unwrap();
        gnu.set_real_size(size);
        gnu.set_is_extended(more > 0);
        for (place, (at, bytes)) in gnu.sparse.iter_mut().zip(data) {
            place.set_offset(*at);
            place.set_length(bytes.len() as u64);
        }
        header.set_cksum();
        let mut archive = header.as_bytes().to_vec();
        for left in (0..more).rev() {
            let mut description = tar::GnuExtSparseHeader::new();
            description.set_is_extended(left > 0);
            archive.extend_from_slice(description.as_bytes());
        }
        data.iter().for_each(|(_, bytes)| archive.extend_from_slice(bytes));
        archive.resize(archive.len().next_multiple_of(512) + 1024, 0);
        archive
    }

    #[test]
    fn files_from_a_machine_are_larger_than_what_was_sent_by_holes_alone() {
        let work = tempfile::tempdir().unwrap();
        let file = work.path().join("a");
        let take = |archive: &[u8]| unpack(archive, OsStr::new("a"), work.path());
        let (block, end) = ([7; 512], 1 << 30);
        take(&sparse(end, &[(1 << 20, &block), (end, &[])], 0)).unwrap();
        let facts = file.metadata().unwrap();
        assert!(facts.len() == end && facts.blocks() * 512 <= 64 << 10, "{} blocks", facts.blocks());
        let mut data = [1; 513];
        File::open(&file).unwrap().read_exact_at(&mut data, 1 << 20).unwrap();
        assert_eq!(data[..], [&block[..], &[0]].concat());
        // One that goes on for longer than is allowed, and more descriptions than that.
        let refused = take(&sparse(SPARSE_MAX + 1, &[(SPARSE_MAX + 1, &[])], 0)).unwrap_err().to_string();
        assert!(refused.contains("1099511627777 bytes with its holes"), "{refused}");
        let refused = take(&sparse(0, &[], 1 + (DESCRIPTION_MAX / 512) as usize)).unwrap_err().to_string();
        assert!(refused.contains("describes a file by more than"), "{refused}");
        // Data that was announced, and does not come.
        let mut cut = sparse(end, &[(0, &block), (end, &[])], 0);
        cut.truncate(512);
        take(&cut).unwrap_err();
        assert!(file.metadata().map_or(0, |facts| facts.blocks()) * 512 <= 64 << 10);
    }
}
