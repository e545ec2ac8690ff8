//! Archives stored in a byte range of a file, compressed or not, that can be read more than once.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use flate2::bufread::GzDecoder;

use super::archive::Source;
use super::zstd::Frames;

const BUFFER_BYTES: usize = 1 << 16;

/// A byte range of a file that holds an archive.
#[derive(Clone, Debug)]
pub(super) struct Packed {
    pub(super) file: Arc<File>,
    pub(super) begin: u64,
    pub(super) length: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Packed {
    pub(super) fn whole(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        Ok(Self { file: Arc::new(file), begin: 0, length })
    }

    /// Opens a reader for the decompressed content.
    pub(super) fn open(&self) -> io::Result<Box<dyn Source>> {
        let part = self.part();
        Ok(match self.compression()? {
            Compression::None => Box::new(BufReader::with_capacity(BUFFER_BYTES, part)),
            Compression::Gzip => Box::new(Gzip(Some(GzDecoder::new(BufReader::with_capacity(BUFFER_BYTES, part))))),
            Compression::Zstd => Box::new(Frames::new(BufReader::with_capacity(BUFFER_BYTES, part))),
        })
    }

    pub(super) fn is_compressed(&self) -> io::Result<bool> {
        Ok(self.compression()? != Compression::None)
    }

    /// Reads the stored bytes. Fails if there are more than `limit`.
    pub(super) fn bytes(&self, limit: u64) -> io::Result<Vec<u8>> {
        if self.length > limit {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let mut bytes = Vec::new();
        self.part().read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns a reader for the stored bytes, without decompression.
    pub(super) fn part(&self) -> Part {
        Part { of: self.clone(), at: 0 }
    }

    fn compression(&self) -> io::Result<Compression> {
        let mut magic = Vec::new();
        self.part().take(6).read_to_end(&mut magic)?;
        Ok(match magic[..] {
            [0x1F, 0x8B, ..] => Compression::Gzip,
            // Magic number of a zstd data frame or of a zstd skippable frame.
            [0x28, 0xB5, 0x2F, 0xFD, ..] | [0x50..=0x5F, 0x2A, 0x4D, 0x18, ..] => Compression::Zstd,
            [0xFD, b'7', b'z', b'X', b'Z', 0] => return Err(unsupported("xz")),
            [b'B', b'Z', b'h', ..] => return Err(unsupported("bzip2")),
            _ => Compression::None,
        })
    }
}

fn unsupported(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, format!("{name} compression is not supported; use gzip, zstd or none"))
}

/// Reads a byte range of a file with `pread`, independently of other readers.
pub(super) struct Part {
    of: Packed,
    at: u64,
}

impl Read for Part {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = buffer.len().min(usize::try_from(self.of.length.saturating_sub(self.at)).unwrap_or(usize::MAX));
        let count = self.of.file.read_at(&mut buffer[..limit], self.of.begin + self.at)?;
        self.at += count as u64;
        Ok(count)
    }
}

impl Seek for Part {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.of.length.checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.filter(|at| *at <= self.of.length).ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(self.at)
    }
}

impl Source for BufReader<Part> {
    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        self.seek_relative(i64::try_from(bytes).map_err(|_| io::ErrorKind::UnexpectedEof)?)
    }
}

/// Decoder for one or more concatenated gzip streams. Ignores trailing padding, which bsdtar adds when it writes to a pipe.
struct Gzip(Option<GzDecoder<BufReader<Part>>>);

impl Read for Gzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let count = member.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let has_next = member.get_mut().fill_buf()?.starts_with(&[0x1F]);
            self.0 = self.0.take().filter(|_| has_next).map(|done| GzDecoder::new(done.into_inner()));
        }
        Ok(0)
    }
}

impl Source for Gzip {
    fn finish(&mut self) -> io::Result<()> {
        io::copy(self, &mut io::sink()).map(drop)
    }
}

impl Source for Frames<BufReader<Part>> {}

impl Source for Box<dyn Source> {
    fn skip(&mut self, bytes: u64) -> io::Result<()> {
        (**self).skip(bytes)
    }

    fn finish(&mut self) -> io::Result<()> {
        (**self).finish()
    }
}
