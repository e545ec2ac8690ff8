//! Output paths, which may name a regular file or a stream such as a pipe, a device or `/dev/stdout`.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD};
use tempfile::TempPath;

use super::error::CliError;

/// Maximum number of symbolic links to follow, as in Linux.
const LINKS_MAX: usize = 40;
/// Mode of archives and results. They hold a guest's memory, files or output, whatever their modes are in the guest.
const PRIVATE_MODE: u32 = 0o600;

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

/// Creates a file that only its owner can read. An existing file is emptied, and keeps its mode.
///
/// # Errors
/// If the file cannot be opened.
pub fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(PRIVATE_MODE).open(path)
}

/// Opens `/proc/self/fd/N`. Standard output and error are duplicated: they may be sockets, or belong to another user.
fn open_descriptor(path: &Path) -> io::Result<File> {
    match path.file_name().and_then(|number| number.to_str()) {
        Some("1") => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        Some("2") => io::stderr().as_fd().try_clone_to_owned().map(File::from),
        _ => File::options().append(true).open(path),
    }
}

/// Writer of an archive, to a stream or to a new file. A new file is private, is written sparsely, and gets its name in `finish`.
pub struct ArchiveWriter {
    /// The path as the user gave it.
    given: PathBuf,
    file: File,
    /// `None` for a stream.
    pending: Option<Pending>,
    length: u64,
}

/// The names of a file that is not complete yet.
struct Pending {
    target: PathBuf,
    /// The file's name until then, on a file system without `O_TMPFILE`. Elsewhere it has none, so even SIGKILL leaves nothing.
    temporary: Option<TempPath>,
}

impl ArchiveWriter {
    /// Opens a stream, or creates a file. An existing file is never overwritten.
    ///
    /// # Errors
    /// [`CliError::Usage`] if the file exists; [`CliError::Write`] if it cannot be created.
    pub fn create(path: &Path) -> Result<Self, CliError> {
        let opened = Destination::of(path).and_then(|destination| match destination {
            Destination::Stream(stream) => Ok((stream, None)),
            Destination::Path(target) => Pending::create(target).map(|(file, pending)| (file, Some(pending))),
        });
        let (file, pending) = opened.map_err(|source| write_error(path, source))?;
        Ok(Self { given: path.to_owned(), file, pending, length: 0 })
    }

    /// Appends bytes.
    ///
    /// # Errors
    /// [`CliError::Write`] if the write fails.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        let written = match self.pending {
            None => self.file.write_all(bytes),
            Some(_) if bytes.iter().all(|byte| *byte == 0) => Ok(()),
            Some(_) => self.file.write_all_at(bytes, self.length),
        };
        self.length += bytes.len() as u64;
        written.map_err(|source| write_error(&self.given, source))
    }

    /// Completes the archive: a file is on disk, under its name, when this returns.
    ///
    /// # Errors
    /// [`CliError::Usage`] if the name has been taken meanwhile; [`CliError::Write`] if the file cannot be synced or named.
    pub fn finish(self) -> Result<(), CliError> {
        let Self { given, file, pending, length } = self;
        let Some(pending) = pending else { return Ok(()) };
        let synced = file.set_len(length).and_then(|()| file.sync_all());
        synced.and_then(|()| pending.publish(&file)).map_err(|source| write_error(&given, source))
    }
}

impl Pending {
    fn create(target: PathBuf) -> io::Result<(File, Self)> {
        match target.symlink_metadata() {
            Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) => {}
        }
        let directory = directory_of(&target);
        // Naming such a file needs /proc.
        if let Some(file) = unnamed_file(directory).filter(|file| descriptor_path(file).exists()) {
            return Ok((file, Self { target, temporary: None }));
        }
        let named = tempfile::Builder::new()
            .prefix(".farfork-")
            .permissions(Permissions::from_mode(PRIVATE_MODE))
            .tempfile_in(directory)?;
        let (file, temporary) = named.into_parts();
        Ok((file, Self { target, temporary: Some(temporary) }))
    }

    fn publish(self, file: &File) -> io::Result<()> {
        match self.temporary {
            Some(temporary) => temporary.persist_noclobber(&self.target).map_err(|failure| failure.error)?,
            None => rustix::fs::linkat(CWD, descriptor_path(file), CWD, &self.target, AtFlags::SYMLINK_FOLLOW)?,
        }
        // A directory that this user may write but not read cannot be synced.
        File::open(directory_of(&self.target)).and_then(|directory| directory.sync_all()).unwrap_or_default();
        Ok(())
    }
}

#[cfg(target_os = "linux")]
fn unnamed_file(directory: &Path) -> Option<File> {
    use rustix::fs::{Mode, OFlags};
    rustix::fs::open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::from(PRIVATE_MODE))
        .ok()
        .map(File::from)
}

#[cfg(not(target_os = "linux"))]
fn unnamed_file(_: &Path) -> Option<File> {
    None
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn descriptor_path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn write_error(path: &Path, source: io::Error) -> CliError {
    match source.kind() {
        io::ErrorKind::AlreadyExists => CliError::Usage {
            message: format!("{} already exists", path.display()),
            remedy: "choose another file name, or remove the existing file".to_owned(),
        },
        _ => CliError::Write { file: path.to_owned(), source },
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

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
    fn only_their_owner_can_read_archives_and_results() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("export");
        write(&path).unwrap();
        let results = create_private(&directory.path().join("results")).unwrap();

        for metadata in [path.metadata(), results.metadata()] {
            assert_eq!(metadata.unwrap().permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn a_link_is_followed_and_only_a_finished_file_stays() {
        let directory = tempfile::tempdir().unwrap();
        let (link, target) = (directory.path().join("latest"), directory.path().join("monday"));
        std::os::unix::fs::symlink("monday", &link).unwrap();
        let mut interrupted = ArchiveWriter::create(&link).unwrap();
        interrupted.append(b"half").unwrap();
        assert!(!target.exists(), "a signal would leave the file");
        drop(interrupted);
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
        let slower = ArchiveWriter::create(&link).unwrap();
        write(&link).unwrap();
        assert!(matches!(slower.finish(), Err(CliError::Usage { .. })));
        assert!(matches!(write(&link), Err(CliError::Usage { .. })));
        assert!(link.is_symlink());
        assert_eq!(std::fs::read(target).unwrap(), b"a\0\0b\0");
    }
}
