//! Copies files and directories into the guest and out of it, as tar archives.

use std::io::{self, BufRead, Read, Write};
use std::path::Path;

use vsock::VsockStream;

use super::links::create_directories;
use super::response::{failed, respond};
use crate::archive::{
    Accepts, Missing, attributes, destination, is_file, link, link_original, unpack_file, write_copy, write_error,
};
use crate::protocol::{FrameError, FromAgent, PIECE, ToAgent, receive, send};

/// The entries in the responses to [`ToAgent::Get`], [`ToAgent::GetSparse`] and [`ToAgent::GetLinked`].
pub(super) const PLAIN: Accepts = Accepts { holes: false, links_and_attributes: false, special_files: false };
pub(super) const SPARSE: Accepts = Accepts { holes: true, links_and_attributes: true, special_files: false };
pub(super) const LINKED: Accepts = Accepts { holes: false, links_and_attributes: true, special_files: true };

/// Unpacks the archive that follows into a directory. Sends a warning for each attribute that the file system has refused.
pub(super) fn put(stream: &mut VsockStream, path: &str) -> Result<(), FrameError> {
    let mut pieces = DataReader::new(stream);
    let mut warnings = Vec::new();
    let unpacked = unpack(&mut pieces, Path::new(path), &mut warnings);
    // Drain the stream even if unpacking failed, since the response must follow the archive.
    let drained = io::copy(&mut pieces, &mut io::sink());

    for warning in warnings {
        send(stream, &FromAgent::Warning(warning))?;
    }
    respond(stream, unpacked.and(drained.map(drop)))
}

fn unpack(from: &mut impl Read, directory: &Path, warnings: &mut Vec<String>) -> io::Result<()> {
    if !directory.is_dir() {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("directory {} not found in the guest", directory.display()),
        ));
    }
    let mut archive = tar::Archive::new(from);
    archive.set_preserve_permissions(true);
    archive.set_preserve_mtime(true);
    // Directories come last, so that a failed copy leaves the modes of existing ones unchanged.
    let mut directories = Vec::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_dir() {
            directories.push(entry);
        } else {
            unpack_entry(&mut entry, directory, warnings)?;
        }
    }
    directories.iter_mut().rev().try_for_each(|entry| unpack_entry(entry, directory, warnings))
}

/// Unpacks one entry. Unlike on a host, links to directories are followed wherever they lead.
fn unpack_entry(entry: &mut tar::Entry<'_, impl Read>, directory: &Path, warnings: &mut Vec<String>) -> io::Result<()> {
    let Some(path) = destination(&entry.path()?, directory, 0).filter(|path| path != directory) else { return Ok(()) };
    write_entry(entry, directory, &path).map_err(|error| write_error(path.clone(), &error))?;

    for name in attributes::restore(entry, &path, "")? {
        warnings.push(format!("{}: its extended attribute {name} cannot be set", path.display()));
    }
    Ok(())
}

fn write_entry(entry: &mut tar::Entry<'_, impl Read>, directory: &Path, path: &Path) -> io::Result<()> {
    create_directories(path.parent().unwrap_or(directory), None)?;

    let kind = entry.header().entry_type();
    if is_file(entry) {
        unpack_file(entry, path)
    } else if kind.is_dir() && path.is_symlink() {
        create_directories(path, None).map(drop)
    } else if kind.is_hard_link() {
        link(&link_original(entry, directory, 0)?, path)
    } else {
        entry.unpack(path).map(drop)
    }
}

/// Sends a file or directory as an archive, under its own name, without the entries that the host does not accept. A host that
/// accepts holes also gets a warning for each of those.
pub(super) fn get(stream: &mut VsockStream, path: &str, accepts: Accepts) -> Result<(), FrameError> {
    let source = Path::new(path);
    let name = source.file_name().unwrap_or(std::ffi::OsStr::new("root"));
    let omissions = match write_copy(DataWriter::new(stream), source.to_owned(), name.into(), accepts) {
        Ok(omissions) => omissions,
        Err(error) => return send(stream, &failed(path, &error)),
    };

    for omission in omissions.iter().filter(|omission| omission.missing == Missing::File) {
        if omission.path == source {
            return send(stream, &failed(path, &io::Error::other("cannot copy a socket, pipe or device")));
        }
        if accepts.holes {
            send(stream, &FromAgent::Warning(omission.to_string()))?;
        }
    }
    send(stream, &FromAgent::Done)
}

/// Adapts a stream of [`ToAgent::Data`] messages to [`Read`].
pub(super) struct DataReader<'a> {
    stream: &'a mut VsockStream,
    piece: io::Cursor<Vec<u8>>,
    is_done: bool,
}

impl<'a> DataReader<'a> {
    pub(super) fn new(stream: &'a mut VsockStream) -> Self {
        Self { stream, piece: io::Cursor::default(), is_done: false }
    }
}

impl Read for DataReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.fill_buf()?.is_empty() {
            if self.is_done {
                return Ok(0);
            }
            match receive(self.stream).map_err(io::Error::other)? {
                ToAgent::Data(piece) => self.piece = io::Cursor::new(piece),
                ToAgent::DataEnd => self.is_done = true,
                _ => return Err(io::Error::other("unexpected message in a data stream")),
            }
        }
        self.piece.read(buffer)
    }
}

/// Adapts [`Write`] to a stream of [`FromAgent::Data`] messages.
pub(super) struct DataWriter<'a> {
    stream: &'a mut VsockStream,
    buffer: Vec<u8>,
}

impl<'a> DataWriter<'a> {
    pub(super) fn new(stream: &'a mut VsockStream) -> Self {
        Self { stream, buffer: Vec::with_capacity(PIECE) }
    }
}

impl Write for DataWriter<'_> {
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
        let piece = std::mem::take(&mut self.buffer);
        send(self.stream, &FromAgent::Data(piece)).map_err(io::Error::other)
    }
}
