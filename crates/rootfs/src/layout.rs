//! Where the parts of an image lie: in a directory, in a tar archive, or in a registry.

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

/// The longest JSON that an image describes itself with.
pub(super) const JSON_MAX: u64 = 16 << 20;

pub(super) enum Layout {
    Directory(PathBuf),
    /// Its files, and the archive, which is not packed.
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

    /// The path of one of its files, for messages.
    pub(super) fn path_of(&self, named: &str) -> PathBuf {
        self.path().join(escaped(named))
    }

    pub(super) fn is_remote(&self) -> bool {
        matches!(self, Self::Registry(_))
    }

    /// The same files in another copy of the archive.
    pub(super) fn of(self, archive: Packed) -> Self {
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

    /// Has parts come that are not here yet. Where all are, `parts` is not called.
    pub(super) fn fetch(&self, parts: impl FnOnce() -> Result<Vec<Part>, RootfsError>) -> Result<(), RootfsError> {
        match self {
            Self::Registry(pull) => Ok(pull.fetch(&parts()?)?),
            Self::Directory(_) | Self::Archive { .. } => Ok(()),
        }
    }

    /// A file of the layout. Links within it are followed, as `docker save` makes them; none leads out of it.
    pub(super) fn open(&self, named: &str) -> Result<Packed, RootfsError> {
        let is_plain = Path::new(named).components().all(|part| matches!(part, Component::Normal(_)));
        let io = |source| RootfsError::Io { path: self.path_of(named), source };
        let found = match self {
            _ if !is_plain => None,
            Self::Directory(layout) => {
                let root = layout.canonicalize().map_err(io)?;
                match root.join(named).canonicalize() {
                    Ok(path) if path.starts_with(&root) && path.is_file() => {
                        Some(File::open(path).and_then(Packed::whole).map_err(io)?)
                    }
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
                    _ => None,
                }
            }
            Self::Archive { files, archive, .. } => match files.file(named.as_bytes()) {
                Ok(Some(Content::Archive { data, .. })) => Some(part(archive, data).map_err(io)?),
                _ => None,
            },
            Self::Registry(pull) => pull.open(named),
        };
        found.ok_or_else(|| self.bad(format!("it names \"{}\", which is no file of its own", escaped(named))))
    }

    pub(super) fn text(&self, named: &str) -> Result<Vec<u8>, RootfsError> {
        let io = |source| RootfsError::Io { path: self.path_of(named), source };
        self.open(named)?.bytes(JSON_MAX).map_err(io)
    }

    /// Checks the content of one of its files against a digest.
    pub(super) fn verify(&self, named: &str, content: impl Read, digest: &Digest) -> Result<(), RootfsError> {
        match digest.names(content) {
            Ok(true) => Ok(()),
            Ok(false) => Err(RootfsError::Digest { path: self.path().to_owned(), part: escaped(named) }),
            Err(error) => Err(RootfsError::Archive { path: self.path_of(named), source: error.into() }),
        }
    }

    pub(super) fn bad(&self, what: String) -> RootfsError {
        RootfsError::BadImage { path: self.path().to_owned(), what }
    }
}

/// A file in an archive. One that was packed as a sparse file is written out first.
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

/// Copies the stream of `path` into a file without a name, which is gone with its last reader.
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
