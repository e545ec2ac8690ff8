//! Output paths, which may name a regular file or a stream such as a pipe, a device or `/dev/stdout`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::error::CliError;

/// Maximum number of symbolic links to follow, as in Linux.
const LINKS_MAX: usize = 40;

/// The target of an output path, after following symbolic links.
pub enum Destination {
    /// A pipe, a device, or a descriptor that this process has inherited. It cannot be replaced, synced or left sparse.
    Stream(File),
    /// A regular file, a directory, or a path that does not exist yet. Its last component is not a link.
    Path(PathBuf),
}

impl Destination {
    /// Resolves a path, and opens it if it is a stream. A FIFO blocks until it has a reader.
    ///
    /// # Errors
    /// If a stream cannot be opened, or the links form a loop.
    pub fn of(path: &Path) -> io::Result<Self> {
        let descriptors = Path::new("/proc/self/fd").canonicalize().ok();
        let mut path = path.to_owned();
        for _ in 0..LINKS_MAX {
            let parent = path.parent().map(Path::to_owned).unwrap_or_default();
            let is_descriptor = descriptors.is_some() && parent.canonicalize().ok() == descriptors;
            if is_descriptor && !path.is_dir() {
                return open_descriptor(&path).map(Self::Stream);
            }
            match path.read_link() {
                Ok(target) => path = parent.join(target),
                Err(_) if path.exists() && !path.is_file() && !path.is_dir() => {
                    return File::options().write(true).open(&path).map(Self::Stream);
                }
                Err(_) => return Ok(Self::Path(path)),
            }
        }
        Err(rustix::io::Errno::LOOP.into())
    }
}

/// Opens `/proc/self/fd/N`. Standard output and error are duplicated: they may be sockets, or belong to another user.
fn open_descriptor(path: &Path) -> io::Result<File> {
    match path.file_name().and_then(|number| number.to_str()) {
        Some("1") => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        Some("2") => io::stderr().as_fd().try_clone_to_owned().map(File::from),
        _ => File::options().append(true).open(path),
    }
}

/// Writer of an archive, to a stream or to a new file. A new file is written sparsely, and is removed unless `finish` succeeds.
pub struct ArchiveWriter {
    /// The path as the user gave it.
    given: PathBuf,
    file: File,
    /// Path of the newly created file, which is removed on drop. `None` for a stream, or once the archive is finished.
    created: Option<PathBuf>,
    length: u64,
}

impl ArchiveWriter {
    /// Opens a stream, or creates a file. An existing file is never overwritten.
    ///
    /// # Errors
    /// [`CliError::Usage`] if the file exists; [`CliError::Write`] if it cannot be created.
    pub fn create(path: &Path) -> Result<Self, CliError> {
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::AlreadyExists => CliError::Usage {
                message: format!("{} already exists", path.display()),
                remedy: "choose another file name, or remove the existing file".to_owned(),
            },
            _ => CliError::Write { file: path.to_owned(), source },
        };
        let (file, created) = match Destination::of(path).map_err(failed)? {
            Destination::Stream(stream) => (stream, None),
            Destination::Path(new) => (File::create_new(&new).map_err(failed)?, Some(new)),
        };
        Ok(Self { given: path.to_owned(), file, created, length: 0 })
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// [`CliError::Write`] if the write fails.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let written = match self.created {
            None => self.file.write_all(bytes),
            Some(_) if bytes.iter().all(|byte| *byte == 0) => Ok(()),
            Some(_) => self.file.write_all_at(bytes, self.length),
        };
        self.length += bytes.len() as u64;
        written.map_err(|source| CliError::Write { file: self.given.clone(), source })
    }

    /// Completes the archive: a file is on disk when this returns.
    ///
    /// # Errors
    /// [`CliError::Write`] if the file cannot be extended or synced.
    pub fn finish(mut self) -> Result<(), CliError> {
        if self.created.is_some() {
            let synced = self.file.set_len(self.length).and_then(|()| self.file.sync_all());
            synced.map_err(|source| CliError::Write { file: self.given.clone(), source })?;
        }
        self.created = None;
        Ok(())
    }
}

impl Drop for ArchiveWriter {
    fn drop(&mut self) {
        if let Some(path) = &self.created
            && let Err(error) = std::fs::remove_file(path)
        {
            eprintln!("warning: {} is incomplete, and cannot be removed: {error}", path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;

    fn write(path: &Path) -> Result<(), CliError> {
        let mut archive = ArchiveWriter::create(path)?;
        [&b"a"[..], &[0; 2], b"b", &[0]].into_iter().try_for_each(|piece| archive.append(piece))?;
        archive.finish()
    }

    #[test]
    fn archives_can_go_to_pipes_and_devices() {
        write(Path::new("/dev/null")).unwrap();
        assert!(matches!(write(Path::new("/dev/full")), Err(CliError::Write { .. })));
        // Write to a pipe through `/dev/fd/N`, the kind of path that a shell passes for `>(command)`.
        let (mut reader, writer) = io::pipe().unwrap();
        write(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd()))).unwrap();
        let mut bytes = [9; 5];
        reader.read_exact(&mut bytes).unwrap();
        assert_eq!(&bytes, b"a\0\0b\0");
        let redirected = tempfile::NamedTempFile::new().unwrap();
        write(Path::new(&format!("/dev/fd/{}", redirected.as_raw_fd()))).unwrap();
        assert_eq!(std::fs::read(redirected.path()).unwrap(), bytes);
    }

    #[test]
    fn a_link_is_followed_and_only_a_finished_file_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (link, target) = (directory.path().join("latest"), directory.path().join("monday"));
        std::os::unix::fs::symlink("monday", &link).unwrap();
        drop(ArchiveWriter::create(&link).unwrap());
        assert!(!target.exists());
        write(&link).unwrap();
        assert!(matches!(write(&link), Err(CliError::Usage { .. })));
        assert!(link.is_symlink());
        assert_eq!(std::fs::read(target).unwrap(), b"a\0\0b\0");
    }
}
