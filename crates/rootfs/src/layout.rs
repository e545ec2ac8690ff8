//! Access to the files of a container image in a directory, a tar archive or a registry.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::{Component, Path, PathBuf};

use super::archive::Data;
use super::digest::Digest;
use super::error::RootfsError;
use super::message::escaped;
use super::packed::Packed;
use super::registry::{Part, Pull};
use super::tree::{Content, Tree};

/// Maximum size of an index, manifest or config.
pub(super) const JSON_MAX: u64 = 16 << 20;

pub(super) enum Layout {
    Directory(PathBuf),
    /// An uncompressed tar archive and the files in it.
    Archive {
        path: PathBuf,
        files: Tree,
        archive: Packed,
    },
    Registry(Box<Pull>),
}

impl Layout {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Directory(path) | Self::Archive { path, .. } => path,
            Self::Registry(pull) => pull.name(),
        }
    }

    /// Returns the path of a file in the layout, for messages.
    pub(super) fn path_of(&self, name: &str) -> PathBuf {
        self.path().join(escaped(name))
    }

    pub(super) fn is_remote(&self) -> bool {
        matches!(self, Self::Registry(_))
    }

    /// Returns this layout with `archive` as its backing file. `archive` must be a copy of the current archive.
    pub(super) fn with_archive(self, archive: Packed) -> Self {
        match self {
            Self::Archive { path, files, .. } => Self::Archive { path, files, archive },
            other @ (Self::Directory(_) | Self::Registry(_)) => other,
        }
    }

    pub(super) fn has(&self, file: &str) -> bool {
        match self {
            Self::Directory(path) => path.join(file).exists(),
            Self::Archive { files, .. } => matches!(files.file(file.as_bytes()), Ok(Some(_))),
            Self::Registry(pull) => pull.has(file),
        }
    }

    /// Downloads the blobs listed by the `parts` callback that are still missing. Does nothing for a local layout.
    pub(super) fn fetch(&self, parts: impl FnOnce() -> Result<Vec<Part>, RootfsError>) -> Result<(), RootfsError> {
        match self {
            Self::Registry(pull) => Ok(pull.fetch(&parts()?)?),
            Self::Directory(_) | Self::Archive { .. } => Ok(()),
        }
    }

    /// Opens a file of the layout. Follows links, which `docker save` creates, but never out of the layout.
    pub(super) fn open(&self, name: &str) -> Result<Packed, RootfsError> {
        let is_plain = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
        let io = |source| RootfsError::Io { path: self.path_of(name), source };
        let found = match self {
            _ if !is_plain => None,
            Self::Directory(layout) => {
                let root = layout.canonicalize().map_err(io)?;
                match root.join(name).canonicalize() {
                    Ok(path) if path.starts_with(&root) && path.is_file() => {
                        Some(File::open(path).and_then(Packed::whole).map_err(io)?)
                    }
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
                    _ => None,
                }
            }
            Self::Archive { files, archive, .. } => match files.file(name.as_bytes()) {
                Ok(Some(Content::Archive { data, .. })) => Some(part(archive, data).map_err(io)?),
                _ => None,
            },
            Self::Registry(pull) => pull.open(name),
        };
        found.ok_or_else(|| self.bad(format!("it refers to \"{}\", which is missing or outside the image", escaped(name))))
    }

    pub(super) fn text(&self, name: &str) -> Result<Vec<u8>, RootfsError> {
        let io = |source| RootfsError::Io { path: self.path_of(name), source };
        self.open(name)?.bytes(JSON_MAX).map_err(io)
    }

    /// Verifies the content of a file against a digest.
    pub(super) fn verify(&self, name: &str, content: impl Read, digest: &Digest) -> Result<(), RootfsError> {
        match digest.matches(content) {
            Ok(true) => Ok(()),
            Ok(false) => Err(RootfsError::Digest { path: self.path().to_owned(), part: escaped(name) }),
            Err(error) => Err(RootfsError::Archive { path: self.path_of(name), source: error.into() }),
        }
    }

    pub(super) fn bad(&self, what: String) -> RootfsError {
        RootfsError::BadImage { path: self.path().to_owned(), what }
    }
}

/// Opens a file in an archive. A sparse file is first expanded into a temporary file.
fn part(archive: &Packed, data: &Data) -> io::Result<Packed> {
    let begin = archive.begin + data.at;
    let Some(runs) = &data.runs else { return Ok(Packed { file: archive.file.clone(), begin, length: data.size }) };
    let (mut file, mut from) = (tempfile::tempfile()?, begin);
    file.set_len(data.size)?;
    for run in runs {
        let part = Packed { file: archive.file.clone(), begin: from, length: run.length };
        file.seek(SeekFrom::Start(run.offset))?;
        io::copy(&mut part.part(), &mut file)?;
        from += run.length;
    }
    Packed::whole(file)
}

/// Copies a stream into an unnamed temporary file. `path` is used in errors.
pub(super) fn spool(path: &Path, from: impl Read) -> Result<Packed, RootfsError> {
    let mut file = tempfile::tempfile().map_err(RootfsError::temporary)?;
    let mut from = BufReader::with_capacity(1 << 16, from);
    loop {
        let bytes = match from.fill_buf() {
            Ok([]) => return Packed::whole(file).map_err(RootfsError::temporary),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(source) => return Err(RootfsError::Io { path: path.to_owned(), source }),
        };
        file.write_all(bytes).map_err(RootfsError::temporary)?;
        let count = bytes.len();
        from.consume(count);
    }
}
