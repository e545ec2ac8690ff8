//! `farfork cp`.

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;

use agent::archive::{pack, unpack_entry};
use agent::protocol::{FromAgent, PIECE, REVISION_LONG, ToAgent};
use clap::Args;
use tokio::sync::mpsc;

use super::destination::Destination;
use super::error::CliError;
use super::guest::{self, GuestError};
use super::names::id;
use super::progress::Progress;
use super::{Context, output};

/// Maximum number of chunks buffered between the disk and the guest.
const CHUNKS_BUFFERED: usize = 8;
/// Maximum apparent size of a sparse file copied from a machine, and maximum size of one file's tar metadata (name and hole
/// map), in bytes.
const SPARSE_MAX: u64 = 1 << 40;
const METADATA_MAX: u64 = 16 << 20;
/// Maximum number of copied directories whose mode denies access to their owner. These modes are remembered and applied only
/// after the copy.
const CLOSED_MAX: usize = 1 << 20;

/// Copy files and directories to or from a machine
///
/// The source is copied into the destination directory under its own name. Modes and times are preserved; the copying user
/// owns new files. A symbolic link given as the source is followed; links inside a directory are copied as links. A guest
/// can never cause writes outside the destination directory.
///
/// A file is replaced only once its copy is complete. It keeps its owner and mode, and becomes executable if the source is.
///
/// A single file can also be copied out of a machine into a pipe or a device, such as /dev/stdout.
///
/// Sparse files stay sparse. A sparse file copied from a machine may have an apparent size of up to 1 TiB.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  farfork cp ./data a3d9:/srv          # /srv/data in the machine
  farfork cp a3d9:/var/log/run.log .   # ./run.log here")]
pub struct Arguments {
    /// Source: PATH, or ID:PATH in a machine
    #[arg(value_name = "FROM", value_parser = Location::parse)]
    from: Location,
    /// Destination directory: PATH, or ID:PATH in a machine
    #[arg(value_name = "TO", value_parser = Location::parse)]
    to: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Location {
    Local(PathBuf),
    Guest { id: String, path: String },
}

impl Location {
    fn parse(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            // Treat the text as `ID:PATH` unless a slash precedes the first colon, as in the local path `./a:b`.
            Some((machine, path)) if !machine.contains('/') => {
                let id = id(machine).map_err(|error| error.to_string())?;
                if path.starts_with('/') {
                    Ok(Self::Guest { id, path: path.to_owned() })
                } else {
                    Err(format!("{path:?} is not an absolute path in the machine"))
                }
            }
            _ => Ok(Self::Local(text.into())),
        }
    }
}

pub(crate) async fn run(arguments: Arguments, context: &Context) -> Result<ExitCode, CliError> {
    let progress = Progress::start("copying".to_owned());
    match (arguments.from, arguments.to) {
        (Location::Local(from), Location::Guest { id, path }) => {
            let skipped = put(&from, &id, path, context).await?;
            drop(progress);
            for file in skipped {
                let file = output::one_line(&file.display().to_string());
                eprintln!("skipped {file}: it is a socket, a pipe or a device");
            }
        }
        (Location::Guest { id, path }, Location::Local(to)) => {
            get(&id, path, to, context).await?;
            drop(progress);
        }
        _ => {
            return Err(CliError::Usage {
                message: "exactly one of source and destination must be in a machine".to_owned(),
                remedy: "write the path in the machine as ID:/PATH".to_owned(),
            });
        }
    }
    Ok(types::ExitCode::Ok.into())
}

/// Copies into a machine, and returns the files that were skipped.
async fn put(from: &Path, id: &str, path: String, context: &Context) -> Result<Vec<PathBuf>, CliError> {
    let input = |source| CliError::Input { file: from.to_owned(), source };
    if from.exists() && !from.is_file() && !from.is_dir() {
        return Err(CliError::Usage {
            message: format!("{} is a socket, a pipe or a device, which cannot be copied", from.display()),
            remedy: "pipe the data into the machine instead: farfork exec -i ID -- sh -c 'cat >PATH'".to_owned(),
        });
    }
    let (source, name) = source_of(from).map_err(input)?;
    let mut guest = guest::connect(id, context).await?;
    guest.sender.send(&ToAgent::Put { path }).await?;
    let (sender, mut pieces) = mpsc::channel(CHUNKS_BUFFERED);
    let packing = tokio::task::spawn_blocking(move || {
        let mut builder = tar::Builder::new(ChunkWriter { sender, buffer: Vec::with_capacity(PIECE) });
        let skipped = pack(&mut builder, source, name, true)?;
        builder.finish()?;
        builder.get_mut().flush()?;
        Ok(skipped)
    });
    while let Some(piece) = pieces.recv().await {
        guest.sender.send(&ToAgent::Data(piece)).await?;
    }
    let packed = packing.await.map_err(io::Error::other).and_then(|packed| packed);
    guest.sender.send(&ToAgent::DataEnd).await?;
    let answer = guest.receiver.receive().await;
    let skipped = packed.map_err(input)?;
    match answer {
        Ok(FromAgent::Done) => Ok(skipped),
        Ok(_) => Err(GuestError::Unexpected.into()),
        // Agents of earlier releases send only this text, without the cause.
        Err(GuestError::Failed(mut failed)) if failed.errno == 0 && failed.message.starts_with("failed to unpack") => {
            failed.message.push_str("; the template's agent is too old to say why, so check whether the disk is full");
            Err(GuestError::Failed(failed).into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the resolved source and its name in the machine. A symbolic link is followed but keeps its own name.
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
            message: format!("{} is not a directory", to.display()),
            remedy: "give an existing directory as the destination; the copy keeps its name".to_owned(),
        });
    }
    let mut guest = guest::connect(id, context).await?;
    // Unpack only the file or directory with the requested name, whatever else the guest sends.
    let requested = Path::new(&path).file_name().map_or_else(|| "root".into(), ToOwned::to_owned);
    // An older agent does not support sparse files, and sends their holes as zeros.
    let knows_holes = guest.revision().await? >= REVISION_LONG;
    guest.sender.send(&if knows_holes { ToAgent::GetSparse { path } } else { ToAgent::Get { path } }).await?;
    let (sender, receiver) = mpsc::channel::<Vec<u8>>(CHUNKS_BUFFERED);
    let archive = ChunkReader { receiver, piece: Vec::new(), at: 0 };
    let unpacking = tokio::task::spawn_blocking(move || match destination {
        Destination::Path(into) => unpack(archive, &requested, &into),
        Destination::Stream(stream) => unpack_file(archive, stream),
    });
    let received = loop {
        match guest.receiver.receive().await {
            Ok(FromAgent::Data(piece)) => {
                if sender.send(piece).await.is_err() {
                    // Unpacking failed; its error is reported below.
                    break Ok(());
                }
            }
            Ok(FromAgent::Done) => break Ok(()),
            Ok(_) => break Err(GuestError::Unexpected),
            Err(error) => break Err(error),
        }
    };
    drop(sender);
    let unpacked = unpacking.await.map_err(io::Error::other).and_then(|unpacked| unpacked);
    received?;
    unpacked.map_err(output)
}

/// Reads a tar archive of a single file from a guest, and writes that file's content to `to`.
fn unpack_file(from: impl Read, mut to: impl Write) -> io::Result<()> {
    let left = Cell::new(METADATA_MAX);
    let mut archive = tar::Archive::new(Metered { from, left: &left });
    let mut entry = archive.entries()?.next().ok_or_else(|| io::Error::other("the guest sent no file"))??;
    left.set(u64::MAX);
    let kind = entry.header().entry_type();
    if !(kind.is_file() || kind.is_gnu_sparse()) || entry.size() > SPARSE_MAX {
        return Err(io::Error::other("only a single file of up to 1 TiB can be copied into a pipe or a device"));
    }
    io::copy(&mut entry, &mut to).map(drop)
}

/// Unpacks an archive from a guest. Every entry must be inside the requested file or directory.
fn unpack(from: impl Read, requested: &OsStr, into: &Path) -> io::Result<()> {
    let (mut closed, root) = (Vec::new(), into.canonicalize()?);
    let unpacked = unpack_open(from, requested, &root, &mut closed);
    // Apply the final modes to the innermost directories first, while their parents are still accessible.
    let shut = closed.iter().rev().try_for_each(|(path, mode)| fs::set_permissions(path, mode.clone()));
    unpacked.and(shut)
}

/// Unpacks all entries. Directories that deny their owner access are kept accessible, and added to `closed` with their final
/// mode.
fn unpack_open(from: impl Read, requested: &OsStr, into: &Path, closed: &mut Vec<(PathBuf, Permissions)>) -> io::Result<()> {
    // The `tar` crate buffers a file's metadata in memory, so limit the metadata's size. File contents go straight to disk.
    let left = Cell::new(u64::MAX);
    let mut archive = tar::Archive::new(Metered { from, left: &left });
    archive.set_preserve_permissions(false);
    let mut entries = archive.entries()?;
    let mut next = || {
        left.set(METADATA_MAX);
        let entry = entries.next();
        left.set(u64::MAX);
        entry
    };
    while let Some(entry) = next() {
        let mut entry = entry?;
        if entry.path()?.components().next() != Some(Component::Normal(requested)) {
            return Err(io::Error::other("the guest sent a file that was not requested"));
        }
        let kind = entry.header().entry_type();
        // Skip devices and other special files: a guest must not be able to create them on the host.
        let is_sparse = kind.is_gnu_sparse();
        if is_sparse && entry.size() > SPARSE_MAX {
            let name = entry.path()?.display().to_string();
            return Err(io::Error::other(format!(
                "sparse file {name} has an apparent size of {} bytes; the limit is {SPARSE_MAX}",
                entry.size()
            )));
        }
        let is_plain = kind.is_file() || is_sparse || kind.is_dir() || kind.is_symlink() || kind.is_hard_link();
        if is_plain && !unpack_entry(&mut entry, into)? {
            return Err(io::Error::other("the guest sent a path outside the destination directory"));
        }
        if kind.is_dir() {
            // Record the resolved path, which links sent later by the guest cannot redirect.
            let path = into.join(entry.path()?).canonicalize()?;
            let permissions = path.metadata()?.permissions();
            if path.starts_with(into) && permissions.mode() & 0o700 != 0o700 {
                if closed.len() == CLOSED_MAX {
                    return Err(io::Error::other("the guest sent too many directories with restrictive permissions"));
                }
                fs::set_permissions(&path, Permissions::from_mode(permissions.mode() | 0o700))?;
                closed.push((path, permissions));
            }
        }
    }
    Ok(())
}

/// Reader that fails once the byte budget in `left` is used up.
struct Metered<'a, R> {
    from: R,
    left: &'a Cell<u64>,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.left.get();
        if left == 0 {
            return Err(io::Error::other(format!("the guest sent more than {METADATA_MAX} bytes of metadata for one file")));
        }
        let len = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let count = self.from.read(&mut buffer[..len])?;
        self.left.set(left - count as u64);
        Ok(count)
    }
}

/// Writer that sends its data to a channel in chunks.
struct ChunkWriter {
    sender: mpsc::Sender<Vec<u8>>,
    buffer: Vec<u8>,
}

impl Write for ChunkWriter {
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

/// Reader of the chunks received from the guest.
struct ChunkReader {
    receiver: mpsc::Receiver<Vec<u8>>,
    piece: Vec<u8>,
    at: usize,
}

impl Read for ChunkReader {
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

    /// Root ignores file modes, so as root this test runs itself again as an unprivileged user.
    #[test]
    fn read_only_directories_keep_contents_and_mode() {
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
            // Copy the test binary to where that user can run it.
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
    fn pack_skips_sockets_and_keeps_links_and_holes() {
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
    fn source_link_is_followed_and_keeps_its_name() {
        let at = tempfile::tempdir().unwrap();
        let at = at.path().canonicalize().unwrap();
        std::fs::write(at.join("data-2024"), "x").unwrap();
        std::os::unix::fs::symlink("data-2024", at.join("data")).unwrap();
        assert_eq!(source_of(&at.join("data")).unwrap(), (at.join("data-2024"), "data".into()));
        assert_eq!(source_of(&at.join(".")).unwrap().0, at);
        assert_eq!(source_of(Path::new("/")).unwrap(), ("/".into(), "root".into()));
    }

    #[test]
    fn locations_are_local_or_in_a_machine() {
        assert_eq!(Location::parse("./a:b"), Ok(Location::Local("./a:b".into())));
        assert_eq!(Location::parse("a3d9:/srv"), Ok(Location::Guest { id: "a3d9".into(), path: "/srv".into() }));
        Location::parse("a3d9:srv").unwrap_err();
        Location::parse("no id:/srv").unwrap_err();
    }

    /// Returns a tar archive of a sparse file of `size` bytes with `data` at the given offsets, and `more` empty extension
    /// headers.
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
    fn sparse_files_stay_sparse_and_are_limited() {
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
        // Archives are rejected if they exceed the limit on apparent file size or the limit on metadata.
        let refused = take(&sparse(SPARSE_MAX + 1, &[(SPARSE_MAX + 1, &[])], 0)).unwrap_err().to_string();
        assert!(refused.contains("apparent size of 1099511627777 bytes"), "{refused}");
        let refused = take(&sparse(0, &[], 1 + (METADATA_MAX / 512) as usize)).unwrap_err().to_string();
        assert!(refused.contains("bytes of metadata"), "{refused}");
        // A truncated archive is rejected.
        let mut cut = sparse(end, &[(0, &block), (end, &[])], 0);
        cut.truncate(512);
        take(&cut).unwrap_err();
        assert!(file.metadata().map_or(0, |facts| facts.blocks()) * 512 <= 64 << 10);
    }
}
