//! Reads tar archives as tools write them: the formats of V7, ustar, pax and GNU, with sparse files and extended attributes.
//!
//! The entries say where in the archive their content is, and do not hold it.

use std::io::{self, Read};

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};
use thiserror::Error;

use super::ext4::{Attribute, FILE_MAX, Time};
use super::records::{Records, Sparse};

const BLOCK: usize = 512;
const AHEAD: usize = 1 << 16;
/// Where a header has the major and minor number of a device.
const DEVICE_NUMBERS: std::ops::Range<usize> = 329..345;
/// The most bytes of names and attributes that one entry may have.
const EXTENSION_MAX: u64 = 1 << 20;
/// The most runs of data in a sparse file.
const RUNS_MAX: usize = 1 << 20;

/// Why an archive could not be read.
#[derive(Debug, Error)]
pub enum ArchiveError {
    /// Reading or unpacking it failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Something in it is not as it has to be.
    #[error("at byte {at}: {what}")]
    Malformed {
        /// Where, in the unpacked archive.
        at: u64,
        /// What is wrong.
        what: &'static str,
    },
}

/// A stream that can be read past.
pub(super) trait Source: Read {
    /// Goes on after so many bytes, which must be there.
    fn pass(&mut self, mut bytes: u64) -> io::Result<()> {
        let mut buffer = vec![0; usize::try_from(bytes).unwrap_or(AHEAD).min(AHEAD)];
        while bytes > 0 {
            let most = usize::try_from(bytes).unwrap_or(AHEAD).min(AHEAD);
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
    /// Whether the archive has an ACL for it that could not be converted.
    pub(super) has_lost_acl: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    File(Data),
    SymbolicLink(Vec<u8>),
    HardLink(Vec<u8>),
    Fifo,
    Characters { major: u32, minor: u32 },
    Blocks { major: u32, minor: u32 },
}

/// The content of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Data {
    pub(super) size: u64,
    /// Where it begins in the archive.
    pub(super) at: u64,
    /// Which parts of the file are there, one after the other; `None` is all of it.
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
    /// Where the next header is.
    next: u64,
}

impl<S: Source> Archive<S> {
    pub(super) fn new(from: S) -> Self {
        Self { from, position: 0, next: 0 }
    }

    pub(super) fn next(&mut self) -> Result<Option<Entry>, ArchiveError> {
        let mut records = Records::default();
        let (mut long_path, mut long_link) = (None, None);
        loop {
            let Some(header) = self.header()? else {
                self.from.finish()?;
                return Ok(None);
            };
            let size = header.entry_size().map_err(|_| self.bad("a size is no number"))?;
            match header.entry_type() {
                EntryType::XHeader => records = Records::parse(&self.extension(size)?).map_err(|what| self.bad(what))?,
                EntryType::GNULongName => long_path = Some(text(self.extension(size)?)),
                EntryType::GNULongLink => long_link = Some(text(self.extension(size)?)),
                // For all that follows: comments, in practice. Volume labels name no file.
                EntryType::XGlobalHeader => self.follow(size)?,
                kind if kind.as_byte() == b'V' => self.follow(size)?,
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
        // Only files have content; what a size of others means differs from tool to tool, and container tools pass over it.
        let kind = match header.entry_type() {
            EntryType::Directory => Kind::Directory,
            EntryType::Symlink => Kind::SymbolicLink(link),
            EntryType::Link => Kind::HardLink(link),
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char => Kind::Characters { major, minor },
            EntryType::Block => Kind::Blocks { major, minor },
            kind => {
                let stored = match records.size {
                    Some(size) => size,
                    None => header.entry_size().map_err(|_| self.bad("a size is no number"))?,
                };
                let data = self.data(header, stored, records.sparse)?;
                // Archives of the oldest format have directories as files whose names end with a slash.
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
            permissions: u16::try_from(mode & 0o7777).expect("twelve bits"),
            user: id(records.user, header.uid(), &old.uid)?,
            group: id(records.group, header.gid(), &old.gid)?,
            modified: records.modified.unwrap_or(Time { seconds, nanoseconds: 0 }),
            attributes: records.attributes,
            has_lost_acl,
        })
    }

    /// The major and minor number of a device, of which Linux has 12 and 20 bits.
    fn device(&self, header: &Header) -> Result<(u32, u32), ArchiveError> {
        if is_blank(&header.as_bytes()[DEVICE_NUMBERS]) {
            return Ok((0, 0));
        }
        match (header.device_major(), header.device_minor()) {
            (Ok(Some(major)), Ok(Some(minor))) if major >> 12 == 0 && minor >> 20 == 0 => Ok((major, minor)),
            _ => Err(self.bad("a device's number is not valid on Linux")),
        }
    }

    /// Where the content of a file is, of which `stored` bytes follow.
    fn data(&mut self, header: &Header, stored: u64, sparse: Sparse) -> Result<Data, ArchiveError> {
        let begin = self.position;
        let (size, runs) = match sparse.size {
            _ if header.entry_type() == EntryType::GNUSparse => self.old_sparse(header)?,
            None if sparse.is_before_data => return Err(self.bad("a sparse file has no size")),
            None => (stored, None),
            Some(size) if sparse.is_before_data => (size, Some(self.map_before_data(stored)?)),
            Some(size) => (size, Some(sparse.runs.unwrap_or_default())),
        };
        // A map in headers of its own is no part of the content; one before the data is.
        let within = if sparse.is_before_data { self.position - begin } else { 0 };
        let at = self.position;
        if let Some(runs) = &runs {
            let (mut end, mut sum) = (0, 0);
            for run in runs {
                let next = run.offset.checked_add(run.length).filter(|next| run.offset >= end && *next <= size);
                end = next.ok_or_else(|| self.bad("the parts of a sparse file are not in order"))?;
                sum += run.length;
            }
            if sum.checked_add(within) != Some(stored) {
                return Err(self.bad("a sparse file has not as much data as it says"));
            }
        }
        if size > FILE_MAX {
            return Err(self.bad("a file is larger than 16 TiB"));
        }
        self.follow(stored - within)?;
        Ok(Data { size, at, runs: runs.map(Vec::into_boxed_slice) })
    }

    /// The map of GNU's own format: four runs in the header, more in blocks that follow it.
    fn old_sparse(&mut self, header: &Header) -> Result<(u64, Option<Vec<Run>>), ArchiveError> {
        let gnu = header.as_gnu().ok_or_else(|| self.bad("a sparse file in a format that has none"))?;
        let size = gnu.real_size().map_err(|_| self.bad("a size is no number"))?;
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
            let number = |number: io::Result<u64>| number.map_err(|_| self.bad("a part of a sparse file is no number"));
            runs.push(Run { offset: number(header.offset())?, length: number(header.length())? });
        }
        if runs.len() > RUNS_MAX { Err(self.bad("a sparse file has too many parts")) } else { Ok(()) }
    }

    /// The map of format 1.0: decimal numbers, a line each, in whole blocks before the data.
    fn map_before_data(&mut self, stored: u64) -> Result<Vec<Run>, ArchiveError> {
        let end = self.position.saturating_add(stored);
        let (mut block, mut at) = ([0; BLOCK], BLOCK);
        let mut number = || -> Result<u64, ArchiveError> {
            let mut number = 0_u64;
            loop {
                if at == block.len() {
                    if end - self.position < BLOCK as u64 {
                        return Err(self.bad("the map of a sparse file has no end"));
                    }
                    self.read(&mut block)?;
                    at = 0;
                }
                at += 1;
                match block[at - 1] {
                    b'\n' => return Ok(number),
                    digit @ b'0'..=b'9' => {
                        let next = number.checked_mul(10).and_then(|number| number.checked_add(u64::from(digit - b'0')));
                        number = next.ok_or_else(|| self.bad("a part of a sparse file is no number"))?;
                    }
                    _ => return Err(self.bad("a part of a sparse file is no number")),
                }
            }
        };
        let count = number()?;
        let mut runs = Vec::new();
        for _ in 0..count.min(RUNS_MAX as u64) {
            runs.push(Run { offset: number()?, length: number()? });
        }
        if count > RUNS_MAX as u64 { Err(self.bad("a sparse file has too many parts")) } else { Ok(runs) }
    }

    fn header(&mut self) -> Result<Option<Header>, ArchiveError> {
        self.from.pass(self.next - self.position)?;
        self.position = self.next;
        let mut header = Header::new_old();
        let mut first = [0];
        if self.from.read(&mut first)? == 0 {
            return Ok(None);
        }
        header.as_mut_bytes()[0] = first[0];
        let begins = self.position;
        self.from.read_exact(&mut header.as_mut_bytes()[1..]).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => ArchiveError::Malformed { at: begins, what: "it ends within a header" },
            _ => error.into(),
        })?;
        self.position += BLOCK as u64;
        self.next = self.position;
        let bytes = header.as_bytes();
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        // The sum counts its own field as spaces.
        let sum: u32 =
            bytes.iter().enumerate().map(|(at, byte)| u32::from(if (148..156).contains(&at) { b' ' } else { *byte })).sum();
        if header.cksum().ok() != Some(sum) {
            return Err(ArchiveError::Malformed { at: begins, what: "there is no header of a file" });
        }
        Ok(Some(header))
    }

    fn extension(&mut self, size: u64) -> Result<Vec<u8>, ArchiveError> {
        if size > EXTENSION_MAX {
            return Err(self.bad("a name or the attributes of a file are too long"));
        }
        let mut bytes = vec![0; usize::try_from(size).expect("at most a mebibyte")];
        self.read(&mut bytes)?;
        self.follow(0)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.from.read_exact(bytes)?;
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// The next header comes after so many bytes.
    fn follow(&mut self, bytes: u64) -> Result<(), ArchiveError> {
        let end = self.position.checked_add(bytes).and_then(|end| end.checked_next_multiple_of(BLOCK as u64));
        self.next = end.ok_or_else(|| self.bad("a size is too large"))?;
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

/// GNU's long names end with a zero.
fn text(mut bytes: Vec<u8>) -> Vec<u8> {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    bytes.truncate(end);
    bytes
}
