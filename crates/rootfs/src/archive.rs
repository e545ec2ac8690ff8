//! Reads tar archives in the V7, ustar, pax and GNU formats, including sparse files and extended attributes.
//!
//! An entry records the offset of its content in the archive, not the content itself.

use std::io::{self, Read};

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};
use thiserror::Error;

use super::ext4::{Attribute, FILE_MAX, Time};
use super::records::{Records, Sparse};

const BLOCK: usize = 512;
const BUFFER_BYTES: usize = 1 << 16;
/// Byte range of the device major and minor numbers in a header.
const DEVICE_NUMBERS: std::ops::Range<usize> = 329..345;
/// Maximum size in bytes of a pax header or a GNU long name.
const EXTENSION_MAX: u64 = 1 << 20;
/// Maximum number of data runs in a sparse file.
const RUNS_MAX: usize = 1 << 20;

/// An error from reading a tar archive.
#[derive(Debug, Error)]
pub enum ArchiveError {
    /// Reading or decompressing the archive failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The archive is malformed.
    #[error("at byte {at}: {what}")]
    Malformed {
        /// Byte offset in the uncompressed archive.
        at: u64,
        /// Description of the problem.
        what: &'static str,
    },
}

/// A stream that can skip forward.
pub(super) trait Source: Read {
    /// Skips `bytes` bytes. Fails if the stream ends first.
    fn skip(&mut self, mut bytes: u64) -> io::Result<()> {
        let mut buffer = vec![0; usize::try_from(bytes).unwrap_or(BUFFER_BYTES).min(BUFFER_BYTES)];
        while bytes > 0 {
            let most = usize::try_from(bytes).unwrap_or(BUFFER_BYTES).min(BUFFER_BYTES);
            self.read_exact(&mut buffer[..most])?;
            bytes -= most as u64;
        }
        Ok(())
    }

    /// Called at the end of the archive. Verifies the stream's checksum, if it has one.
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Source for &[u8] {}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) path: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) permissions: u16,
    pub(super) user: u32,
    pub(super) group: u32,
    pub(super) modified: Time,
    pub(super) attributes: Vec<Attribute>,
    /// Whether the entry had an ACL that could not be converted.
    pub(super) has_lost_acl: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File(Data),
    SymbolicLink(Vec<u8>),
    HardLink(Vec<u8>),
    Fifo,
    CharDevice { major: u32, minor: u32 },
    BlockDevice { major: u32, minor: u32 },
}

/// The content of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Data {
    pub(super) size: u64,
    /// Byte offset of the content in the archive.
    pub(super) at: u64,
    /// Data runs of a sparse file, stored back to back. `None` if the file is not sparse.
    pub(super) runs: Option<Box<[Run]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) offset: u64,
    pub(super) length: u64,
}

pub(super) struct Archive<S> {
    from: S,
    position: u64,
    /// Byte offset of the next header.
    next: u64,
    has_end_marker: bool,
}

impl<S: Source> Archive<S> {
    pub(super) fn new(from: S) -> Self {
        Self { from, position: 0, next: 0, has_end_marker: false }
    }

    /// Checks, after the last entry, that the archive was not cut off between two entries.
    pub(super) fn check_end(&self) -> Result<(), ArchiveError> {
        if self.has_end_marker { Ok(()) } else { Err(self.bad("the archive has no end marker")) }
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, ArchiveError> {
        let mut records = Records::default();
        let (mut long_path, mut long_link) = (None, None);
        loop {
            let Some(header) = self.header()? else {
                self.from.finish()?;
                return Ok(None);
            };
            let size = header.entry_size().map_err(|_| self.bad("invalid size field"))?;
            match header.entry_type() {
                EntryType::XHeader => records = Records::parse(&self.extension(size)?).map_err(|what| self.bad(what))?,
                EntryType::GNULongName => long_path = Some(until_nul(self.extension(size)?)),
                EntryType::GNULongLink => long_link = Some(until_nul(self.extension(size)?)),
                // Skip both entry types: in practice global pax headers hold only comments, and volume labels are not files.
                EntryType::XGlobalHeader => self.set_next_header(size)?,
                kind if kind.as_byte() == b'V' => self.set_next_header(size)?,
                _ => {
                    let path = records.path.take().or(long_path).unwrap_or_else(|| header.path_bytes().into_owned());
                    let link = records.link.take().or(long_link);
                    let link = link.unwrap_or_else(|| header.link_name_bytes().unwrap_or_default().into_owned());
                    return self.entry(&header, path, link, records).map(Some);
                }
            }
        }
    }

    fn entry(&mut self, header: &Header, path: Vec<u8>, link: Vec<u8>, records: Records) -> Result<Entry, ArchiveError> {
        let has_lost_acl = records.has_lost_acl();
        let is_device = matches!(header.entry_type(), EntryType::Char | EntryType::Block);
        let (major, minor) = if is_device { self.device(header)? } else { (0, 0) };
        // Only regular files have content. For other entries the size field varies by tool, and container tools ignore it.
        let kind = match header.entry_type() {
            EntryType::Directory => Kind::Directory,
            EntryType::Symlink => Kind::SymbolicLink(link),
            EntryType::Link => Kind::HardLink(link),
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char => Kind::CharDevice { major, minor },
            EntryType::Block => Kind::BlockDevice { major, minor },
            kind => {
                let stored = match records.size {
                    Some(size) => size,
                    None => header.entry_size().map_err(|_| self.bad("invalid size field"))?,
                };
                let data = self.data(header, stored, records.sparse)?;
                // V7 archives store a directory as a file whose name ends with a slash.
                if path.ends_with(b"/") || kind.as_byte() == b'D' { Kind::Directory } else { Kind::File(data) }
            }
        };
        let old = header.as_old();
        let id = |own: Option<u64>, number: io::Result<u64>, field: &[u8]| {
            let id = own.or(number.ok()).or(is_blank(field).then_some(0));
            id.and_then(|id| u32::try_from(id).ok()).ok_or_else(|| self.bad("a user or group ID is not a 32-bit number"))
        };
        let mode = header.mode().ok().or(is_blank(&old.mode).then_some(0o644));
        let mode = mode.ok_or_else(|| self.bad("a file's mode is not a number"))?;
        let seconds = header.mtime().ok().and_then(|seconds| i64::try_from(seconds).ok()).unwrap_or_default();
        Ok(Entry {
            path,
            kind,
            permissions: u16::try_from(mode & 0o7777).expect("masked to 12 bits"),
            user: id(records.user, header.uid(), &old.uid)?,
            group: id(records.group, header.gid(), &old.gid)?,
            modified: records.modified.unwrap_or(Time { seconds, nanoseconds: 0 }),
            attributes: records.attributes,
            has_lost_acl,
        })
    }

    /// Parses the device major and minor numbers, which Linux limits to 12 and 20 bits.
    fn device(&self, header: &Header) -> Result<(u32, u32), ArchiveError> {
        if is_blank(&header.as_bytes()[DEVICE_NUMBERS]) {
            return Ok((0, 0));
        }
        match (header.device_major(), header.device_minor()) {
            (Ok(Some(major)), Ok(Some(minor))) if major >> 12 == 0 && minor >> 20 == 0 => Ok((major, minor)),
            _ => Err(self.bad("device number is out of range for Linux")),
        }
    }

    /// Returns the offset and layout of a file's content, which occupies the next `stored` bytes of the archive.
    fn data(&mut self, header: &Header, stored: u64, sparse: Sparse) -> Result<Data, ArchiveError> {
        let begin = self.position;
        let (size, runs) = match sparse.size {
            _ if header.entry_type() == EntryType::GNUSparse => self.old_sparse(header)?,
            None if sparse.is_before_data => return Err(self.bad("a sparse file has no size")),
            None => (stored, None),
            Some(size) if sparse.is_before_data => (size, Some(self.map_before_data(stored)?)),
            Some(size) => (size, Some(sparse.runs.unwrap_or_default())),
        };
        // If the sparse map directly precedes the data, `stored` includes the map's size. A map in extension headers is not
        // included.
        let map_bytes = if sparse.is_before_data { self.position - begin } else { 0 };
        let at = self.position;
        if let Some(runs) = &runs {
            let (mut end, mut sum) = (0, 0);
            for run in runs {
                let next = run.offset.checked_add(run.length).filter(|next| run.offset >= end && *next <= size);
                end = next
                    .ok_or_else(|| self.bad("the data runs of a sparse file overlap, are out of order or exceed its size"))?;
                sum += run.length;
            }
            if sum.checked_add(map_bytes) != Some(stored) {
                return Err(self.bad("the map of a sparse file does not match the size of its data"));
            }
        }
        if size > FILE_MAX {
            return Err(self.bad("a file is larger than 16 TiB"));
        }
        self.set_next_header(stored - map_bytes)?;
        Ok(Data { size, at, runs: runs.map(Vec::into_boxed_slice) })
    }

    /// Reads a sparse map in the old GNU format: four runs in the header, and the rest in extension blocks.
    fn old_sparse(&mut self, header: &Header) -> Result<(u64, Option<Vec<Run>>), ArchiveError> {
        let gnu = header.as_gnu().ok_or_else(|| self.bad("sparse file entry without a GNU header"))?;
        let size = gnu.real_size().map_err(|_| self.bad("invalid size field"))?;
        let mut runs = Vec::new();
        self.add_runs(&mut runs, &gnu.sparse)?;
        let mut is_extended = gnu.is_extended();
        while is_extended {
            let mut more = GnuExtSparseHeader::new();
            self.read(more.as_mut_bytes())?;
            self.next = self.position;
            self.add_runs(&mut runs, &more.sparse)?;
            is_extended = more.is_extended();
        }
        Ok((size, Some(runs)))
    }

    fn add_runs(&self, runs: &mut Vec<Run>, headers: &[GnuSparseHeader]) -> Result<(), ArchiveError> {
        for header in headers.iter().filter(|header| !header.is_empty()) {
            let number = |number: io::Result<u64>| number.map_err(|_| self.bad("invalid number in the map of a sparse file"));
            runs.push(Run { offset: number(header.offset())?, length: number(header.length())? });
        }
        if runs.len() > RUNS_MAX { Err(self.bad("a sparse file has too many data runs")) } else { Ok(()) }
    }

    /// Reads a sparse map in format 1.0: one decimal number per line, padded to whole blocks, before the data.
    fn map_before_data(&mut self, stored: u64) -> Result<Vec<Run>, ArchiveError> {
        let end = self.position.saturating_add(stored);
        let (mut block, mut at) = ([0; BLOCK], BLOCK);
        let mut number = || -> Result<u64, ArchiveError> {
            let mut number = 0_u64;
            loop {
                if at == block.len() {
                    if end - self.position < BLOCK as u64 {
                        return Err(self.bad("the map of a sparse file is truncated"));
                    }
                    self.read(&mut block)?;
                    at = 0;
                }
                at += 1;
                match block[at - 1] {
                    b'\n' => return Ok(number),
                    digit @ b'0'..=b'9' => {
                        let next = number.checked_mul(10).and_then(|number| number.checked_add(u64::from(digit - b'0')));
                        number = next.ok_or_else(|| self.bad("invalid number in the map of a sparse file"))?;
                    }
                    _ => return Err(self.bad("invalid number in the map of a sparse file")),
                }
            }
        };
        let count = number()?;
        let mut runs = Vec::new();
        for _ in 0..count.min(RUNS_MAX as u64) {
            runs.push(Run { offset: number()?, length: number()? });
        }
        if count > RUNS_MAX as u64 { Err(self.bad("a sparse file has too many data runs")) } else { Ok(runs) }
    }

    fn header(&mut self) -> Result<Option<Header>, ArchiveError> {
        self.from.skip(self.next - self.position)?;
        self.position = self.next;
        let mut header = Header::new_old();
        let mut first = [0];
        if self.from.read(&mut first)? == 0 {
            return Ok(None);
        }
        header.as_mut_bytes()[0] = first[0];
        let begins = self.position;
        self.from.read_exact(&mut header.as_mut_bytes()[1..]).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::Malformed { at: begins, what: "truncated tar header" },
            _ => error.into(),
        })?;
        self.position += BLOCK as u64;
        self.next = self.position;
        let bytes = header.as_bytes();
        if bytes.iter().all(|byte| *byte == 0) {
            self.has_end_marker = true;
            return Ok(None);
        }
        // The checksum is computed with its own field set to spaces.
        let sum: u32 =
            bytes.iter().enumerate().map(|(at, byte)| u32::from(if (148..156).contains(&at) { b' ' } else { *byte })).sum();
        if header.cksum().ok() != Some(sum) {
            return Err(ArchiveError::Malformed { at: begins, what: "invalid tar header (checksum mismatch)" });
        }
        Ok(Some(header))
    }

    fn extension(&mut self, size: u64) -> Result<Vec<u8>, ArchiveError> {
        if size > EXTENSION_MAX {
            return Err(self.bad("a file name or extended header is too long"));
        }
        let mut bytes = vec![0; usize::try_from(size).expect("at most EXTENSION_MAX")];
        self.read(&mut bytes)?;
        self.set_next_header(0)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.from.read_exact(bytes)?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Records that the next header follows after `bytes` bytes and padding.
    fn set_next_header(&mut self, bytes: u64) -> Result<(), ArchiveError> {
        let end = self.position.checked_add(bytes).and_then(|end| end.checked_next_multiple_of(BLOCK as u64));
        self.next = end.ok_or_else(|| self.bad("size field is too large"))?;
        Ok(())
    }

    fn bad(&self, what: &'static str) -> ArchiveError {
        ArchiveError::Malformed { at: self.position, what }
    }
}

/// Whether a numeric field of a header was left empty.
fn is_blank(field: &[u8]) -> bool {
    field.iter().all(|byte| matches!(byte, 0 | b' '))
}

/// Strips the NUL terminator from a GNU long name.
fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    bytes.truncate(end);
    bytes
}
