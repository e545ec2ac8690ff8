//! Packs files as tar, for copies, build contexts and the files of jobs. A [`Walk`] finds the files, and [`Opened::append`] writes
//! each. A file that grows meanwhile is archived with the length that it had when it was opened. Any other change is an error.

use std::collections::HashMap;
use std::fmt;
use std::fs::{self, File, FileType, Metadata, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom;
use tar::{Builder, EntryType, Header};

use super::attributes;
use super::steady::{Steady, changed, read_small};

/// Largest size in bytes that `stat` reports for a virtual file, as in /proc and /sys. Such files also report zero blocks.
const VIRTUAL_REPORTED_BYTES_MAX: u64 = 4096;
/// Maximum number of bytes that are read from a virtual file, as in /proc and /sys.
const VIRTUAL_BYTES_MAX: u64 = 16 << 20;

/// The properties of files that an archive keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preserve {
    /// Only the permissions, so that the same files always give the same archive.
    Content,
    /// Permissions and modification times.
    Permissions,
    /// Also owners.
    Owners,
    /// Also the holes of sparse files.
    Holes,
}

/// The kinds of entries that the reader of a copy accepts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Accepts {
    /// Sparse files. Otherwise holes are written as zeros.
    pub holes: bool,
    /// Hard links and extended attributes. Otherwise each name of a file has its own content.
    pub links_and_attributes: bool,
    /// Pipes and devices.
    pub special_files: bool,
}

/// A file that a copy lacks, or has only in part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Omission {
    /// The path of the original.
    pub path: PathBuf,
    /// The part that is missing.
    pub missing: Missing,
}

/// The missing part of an [`Omission`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// All of a socket, a pipe or a device.
    File,
    /// The hard link to another file of the copy.
    Link,
    /// The extended attributes.
    Attributes,
}

/// A file of any type, with its name in the archive.
#[derive(Clone, Debug)]
pub struct Found {
    /// Its path in the file system.
    pub path: PathBuf,
    /// Its path in the archive.
    pub name: PathBuf,
    /// Its metadata, or that of its target if it is a link that is to be followed.
    pub metadata: Metadata,
}

/// Yields a file, and the contents of each directory that the caller [enters](Walk::enter).
#[derive(Debug)]
pub struct Walk(Vec<Found>);

/// A file that can be archived even if it is deleted now.
#[derive(Debug)]
pub struct Opened<'a> {
    found: &'a Found,
    content: Content,
}

#[derive(Debug)]
enum Content {
    File(File),
    Target(PathBuf),
    None,
}

/// A writer that can be cut off.
struct Closable<W>(Option<W>);

/// Writes a whole archive of a file, or of a directory with its contents, and returns what it lacks. After an error the
/// archive is cut off, so that its reader cannot take an incomplete file for a complete one.
///
/// # Errors
/// If a file cannot be read or changes meanwhile, or the archive cannot be written.
pub fn write_copy(to: impl Write, source: PathBuf, name: PathBuf, accepts: Accepts) -> io::Result<Vec<Omission>> {
    let mut builder = Builder::new(Closable(Some(to)));
    let appended = append_tree(&mut builder, source, name, accepts);
    if appended.is_err() {
        // A builder ends its archive with zeros when it is dropped, which could pass for the rest of a file.
        builder.get_mut().0 = None;
    }

    let omissions = appended?;
    builder.into_inner()?.flush()?;
    Ok(omissions)
}

fn append_tree<W: Write>(
    builder: &mut Builder<W>,
    source: PathBuf,
    name: PathBuf,
    accepts: Accepts,
) -> io::Result<Vec<Omission>> {
    let preserve = if accepts.holes { Preserve::Holes } else { Preserve::Owners };
    let mut walk = Walk::new(Found { metadata: source.symlink_metadata()?, path: source.clone(), name });
    let mut omissions = Vec::new();
    // The first name of each file that has several, by its device and inode.
    let mut first_names: HashMap<(u64, u64), PathBuf> = HashMap::new();

    while let Some(found) = walk.next() {
        let mut omit = |missing| omissions.push(Omission { path: found.path.clone(), missing });
        // The callers name the source.
        let naming = |error: io::Error| {
            if found.path == source { error } else { io::Error::other(format!("{}: {error}", found.path.display())) }
        };
        if found.metadata.file_type().is_socket() || found.is_special() && !accepts.special_files {
            omit(Missing::File);
            continue;
        }

        if found.metadata.is_file() && found.metadata.nlink() > 1 {
            let first = first_names.entry((found.metadata.dev(), found.metadata.ino())).or_insert_with(|| found.name.clone());
            if *first != found.name {
                if accepts.links_and_attributes {
                    let mut header = found.header(preserve);
                    header.set_entry_type(EntryType::Link);
                    builder.append_link(&mut header, &found.name, first.as_path())?;
                    continue;
                }
                omit(Missing::Link);
            }
        }

        let opened = found.open().map_err(naming)?;
        let attributes = attributes::to_copy(&found.path).map_err(naming)?;
        if accepts.links_and_attributes {
            attributes::append(builder, &attributes)?;
        } else if !attributes.is_empty() {
            omit(Missing::Attributes);
        }
        opened.append(builder, preserve)?;
        walk.enter(&found).map_err(naming)?;
    }
    Ok(omissions)
}

impl fmt::Display for Omission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.missing {
            Missing::File => "it is a socket, a pipe or a device",
            Missing::Link => "it is a hard link, but the template's agent is too old to keep it one",
            Missing::Attributes => "the template's agent is too old to set its extended attributes",
        };
        write!(formatter, "{}: {why}", self.path.display())
    }
}

impl<W: Write> Write for Closable<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.as_mut().ok_or(io::ErrorKind::BrokenPipe)?.flush()
    }
}

impl Walk {
    /// Starts a walk at this file.
    #[must_use]
    pub fn new(top: Found) -> Self {
        Self(vec![top])
    }

    /// Adds the contents of a directory to the walk. Does nothing for any other file.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn enter(&mut self, directory: &Found) -> io::Result<()> {
        self.enter_selected(directory, |_, _| true)
    }

    /// Like [`Self::enter`], for the contents that `is_selected` accepts by their name in the archive and their type. The others are
    /// not examined, so they may vanish or be unreadable.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn enter_selected(&mut self, directory: &Found, is_selected: impl Fn(&Path, FileType) -> bool) -> io::Result<()> {
        if !directory.metadata.is_dir() {
            return Ok(());
        }

        for entry in directory.path.read_dir()? {
            let entry = entry?;
            let name = directory.name.join(entry.file_name());
            if is_selected(&name, entry.file_type()?) {
                self.0.push(Found { path: entry.path(), name, metadata: entry.metadata()? });
            }
        }
        Ok(())
    }
}

impl Iterator for Walk {
    type Item = Found;

    fn next(&mut self) -> Option<Found> {
        self.0.pop()
    }
}

impl Found {
    /// Returns whether this is a socket, a pipe or a device.
    #[must_use]
    pub fn is_special(&self) -> bool {
        !(self.metadata.is_file() || self.metadata.is_dir() || self.metadata.is_symlink())
    }

    /// Opens the file, or reads the link.
    ///
    /// # Errors
    /// If the file has gone or is unreadable.
    pub fn open(&self) -> io::Result<Opened<'_>> {
        let content = if self.metadata.is_file() {
            // Non-blocking, because reading some kernel files blocks until there is more data.
            Content::File(OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(&self.path)?)
        } else if self.metadata.is_symlink() {
            Content::Target(fs::read_link(&self.path)?)
        } else {
            Content::None
        };
        Ok(Opened { found: self, content })
    }

    /// Returns the file's header, with a size of 0.
    #[must_use]
    pub fn header(&self, preserve: Preserve) -> Header {
        let metadata = &self.metadata;
        let mut header = Header::new_gnu();
        header.set_metadata(metadata);
        header.set_size(0);
        if matches!(preserve, Preserve::Owners | Preserve::Holes) {
            return header;
        }

        let mut reduced = Header::new_gnu();
        reduced.set_entry_type(header.entry_type());
        reduced.set_uid(0);
        reduced.set_gid(0);
        reduced.set_size(0);

        if preserve == Preserve::Permissions {
            reduced.set_mode(metadata.mode() & 0o7777);
            reduced.set_mtime(u64::try_from(metadata.mtime()).unwrap_or(0));
        } else {
            reduced.set_mode(if header.entry_type() == EntryType::Symlink { 0o777 } else { metadata.mode() & 0o7777 });
            reduced.set_mtime(0);
        }
        reduced
    }
}

impl Opened<'_> {
    /// Adds the file to an archive.
    ///
    /// # Errors
    /// If the file cannot be read or changes meanwhile, or the archive cannot be written.
    pub fn append<W: Write>(self, builder: &mut Builder<W>, preserve: Preserve) -> io::Result<()> {
        let Found { name, metadata, .. } = self.found;
        let mut header = self.found.header(preserve);

        match self.content {
            Content::File(file) => append_file(builder, self.found, file, preserve),
            Content::Target(target) => builder.append_link(&mut header, name, target),
            Content::None => {
                if self.found.is_special() {
                    let device = rustix::fs::Dev::try_from(metadata.rdev()).map_err(io::Error::other)?;
                    header.set_device_major(rustix::fs::major(device))?;
                    header.set_device_minor(rustix::fs::minor(device))?;
                }
                builder.append_data(&mut header, name, io::empty())
            }
        }
    }
}

fn append_file<W: Write>(builder: &mut Builder<W>, found: &Found, mut file: File, preserve: Preserve) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mut header = found.header(preserve);

    if metadata.blocks() == 0 && metadata.len() <= VIRTUAL_REPORTED_BYTES_MAX {
        let content = read_virtual(&file)?;
        header.set_size(content.len() as u64);
        return builder.append_data(&mut header, &found.name, &content[..]);
    }

    if preserve == Preserve::Holes && has_holes(&mut file, &metadata)? {
        let steady = Steady::new(&file, &found.path)?;
        builder.sparse(true);
        builder.append_file(&found.name, &mut file.try_clone()?)?;
        // The header already lists the data ranges, so the archive is corrupt if the file has shrunk.
        return if steady.is_intact()? { Ok(()) } else { Err(changed(&found.path)) };
    }

    if let Some(content) = read_small(&file, metadata)? {
        header.set_size(content.len() as u64);
        return builder.append_data(&mut header, &found.name, &content[..]);
    }

    let content = Steady::new(&file, &found.path)?;
    header.set_size(content.size_bytes());
    builder.append_data(&mut header, &found.name, content)
}

/// Reads a virtual file to its end, ignoring its reported size.
fn read_virtual(file: &File) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    match file.take(VIRTUAL_BYTES_MAX + 1).read_to_end(&mut content) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
        _ => {}
    }
    if content.len() as u64 > VIRTUAL_BYTES_MAX {
        return Err(io::Error::other(format!("a file of unknown length is larger than {VIRTUAL_BYTES_MAX} bytes")));
    }
    Ok(content)
}

/// Returns whether a file has a hole before its end. Always false on file systems without sparse files.
fn has_holes(file: &mut File, metadata: &Metadata) -> io::Result<bool> {
    let hole = rustix::fs::seek(&*file, SeekFrom::Hole(0)).unwrap_or(metadata.len());
    file.rewind()?;
    Ok(hole < metadata.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Unpacks an archive, which must be complete.
    fn files(archive: &[u8]) -> Vec<(String, Vec<u8>)> {
        let mut archive = tar::Archive::new(archive);
        let files = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            (entry.path().unwrap().display().to_string(), content)
        });
        files.collect()
    }

    /// A writer that modifies a file as soon as its header is written.
    struct Changes<F: FnMut()> {
        archive: Vec<u8>,
        change: F,
    }

    impl<F: FnMut()> Write for Changes<F> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            (self.change)();
            self.archive.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn file_that_changes_meanwhile_is_copied_only_if_it_has_grown() {
        const LEN: u64 = 300_000;
        let work = tempfile::tempdir().unwrap();
        let log = work.path().join("log");
        let original = vec![b'x'; 300_000];

        // The new length, the offset of a changed byte, and whether the copy succeeds.
        let cases = [(LEN + 1, LEN, true), (1000, 0, false), (LEN - 1, 5000, false), (LEN, 5000, false), (LEN + 1, 0, false)];
        for (len, offset, is_copied) in cases {
            fs::write(&log, &original).unwrap();
            let file = File::options().write(true).open(&log).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            let change = || {
                file.set_len(len).unwrap();
                std::os::unix::fs::FileExt::write_all_at(&file, b"y", offset).unwrap();
            };

            let mut writer = Changes { archive: Vec::new(), change };
            let result = write_copy(&mut writer, log.clone(), "log".into(), Accepts::default());
            if is_copied {
                assert!(result.unwrap().is_empty());
                assert!(files(&writer.archive) == [("log".to_owned(), original.clone())]);
            } else {
                assert!(result.unwrap_err().to_string().contains("log changed while"), "{len} {offset}");
                assert!(writer.archive.len() < 512 + original.len(), "{len} {offset}: the entry is cut off");
            }
        }
    }

    #[test]
    fn file_that_is_not_selected_may_vanish() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::write(root.join("kept"), "").unwrap();
        fs::write(root.join("temporary"), "").unwrap();

        let mut walk = Walk::new(Found { path: root.to_owned(), name: PathBuf::new(), metadata: root.metadata().unwrap() });
        let top = walk.next().unwrap();
        walk.enter_selected(&top, |name, _| name == "kept" || fs::remove_file(root.join(name)).is_err()).unwrap();
        assert_eq!(walk.map(|found| found.name).collect::<Vec<_>>(), [Path::new("kept")]);
    }

    #[test]
    fn virtual_files_are_packed_completely() {
        for path in ["/proc/version", "/sys/kernel/mm/transparent_hugepage/enabled", "/proc/sys/kernel/ostype"] {
            let Ok(expected) = fs::read(path) else { continue };
            for holes in [false, true] {
                let mut archive = Vec::new();
                write_copy(&mut archive, path.into(), "a".into(), Accepts { holes, ..Accepts::default() }).unwrap();
                assert_eq!(files(&archive), [("a".to_owned(), expected.clone())], "{path}");
            }
        }
    }
}
