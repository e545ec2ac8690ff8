//! Tar archives in temporary files. They come from clients and guests, and are not trusted.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use agent::archive::Metered;
use hyper::StatusCode;

use crate::error::{Error, Result};

/// Maximum size of an archive, also after decompression.
pub(crate) const BYTES_MAX: u64 = 16 << 30;
const ENTRIES_MAX: usize = 2_000_000;
/// Maximum size of an entry's long names and extended headers, which are read into memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
const GZIP: [u8; 2] = [0x1f, 0x8b];
const OTHER_FORMATS: [(&str, &[u8]); 3] = [("bzip2", b"BZh91AY"), ("xz", b"\xfd7zXZ\0"), ("zstd", b"\x28\xb5\x2f\xfd")];

/// Digests of the type, permissions and content of entries, by their paths.
pub(crate) type Index = BTreeMap<PathBuf, blake3::Hash>;
pub(crate) type Entry<'a, 'b> = tar::Entry<'a, Metered<'b, BufReader<&'b File>>>;
pub(crate) type Builder = tar::Builder<BufWriter<File>>;

pub(crate) fn too_large() -> Error {
    Error::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the archive is larger than {} GiB", BYTES_MAX >> 30))
}

fn malformed(error: io::Error) -> Error {
    Error::invalid(format!("invalid tar archive: {:.200}", error.to_string()))
}

/// Returns the file itself, or its content if it is compressed.
pub(crate) fn decompressed(mut file: File) -> Result<File> {
    let mut head = [0; 8];
    file.read_at(&mut head, 0)?;
    if let Some((name, _)) = OTHER_FORMATS.iter().find(|(_, magic)| head.starts_with(magic)) {
        return Err(Error::unsupported(format!("archives that are compressed with {name}; use gzip")));
    }
    if !head.starts_with(&GZIP) {
        return Ok(file);
    }
    file.rewind()?;
    let (decoder, mut plain) = (flate2::bufread::MultiGzDecoder::new(BufReader::new(file)), tempfile::tempfile()?);
    if io::copy(&mut decoder.take(BYTES_MAX + 1), &mut plain).map_err(malformed)? > BYTES_MAX {
        return Err(too_large());
    }
    Ok(plain)
}

/// Visits each entry, with its path relative to the archive's root. Refuses paths that lead out of it.
pub(crate) fn for_each(mut file: &File, mut visit: impl FnMut(PathBuf, &mut Entry<'_, '_>) -> Result<()>) -> Result<()> {
    file.rewind()?;
    let (budget, length) = (Cell::new(HEADER_BYTES_MAX), file.metadata()?.len());
    let mut archive = tar::Archive::new(Metered::new(BufReader::new(file), &budget));
    for (index, entry) in archive.entries().map_err(malformed)?.enumerate() {
        let mut entry = entry.map_err(malformed)?;
        let is_cut_off = entry.raw_file_position().saturating_add(entry.size()) > length;
        if index == ENTRIES_MAX || is_cut_off || entry.header().entry_type().is_gnu_sparse() {
            return Err(Error::invalid(format!(
                "the archive is cut off, has a sparse file, or has over {ENTRIES_MAX} entries"
            )));
        }
        budget.set(entry.size() + HEADER_BYTES_MAX);
        visit(relative(&entry.path().map_err(malformed)?)?, &mut entry)?;
    }
    Ok(())
}

pub(crate) fn relative(path: &Path) -> Result<PathBuf> {
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(Error::invalid(format!("the path {:.200} leads out of the archive", path.display().to_string())));
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Returns the content of a file of the archive, or `None` if it is missing.
pub(crate) fn read(archive: &File, wanted: &str, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    let (name, mut content) = (relative(Path::new(wanted))?, None);
    for_each(archive, |path, entry| {
        if path == name && entry.header().entry_type().is_file() {
            if entry.size() > bytes_max {
                return Err(Error::invalid(format!("{wanted} is larger than {bytes_max} bytes")));
            }
            entry.read_to_end(content.insert(Vec::new()))?;
        }
        Ok(())
    })?;
    Ok(content)
}

/// Writes a new archive.
pub(crate) fn write(fill: impl FnOnce(&mut Builder) -> Result<()>) -> Result<File> {
    let mut builder = tar::Builder::new(BufWriter::new(tempfile::tempfile()?));
    fill(&mut builder)?;
    let mut writer = builder.into_inner()?;
    writer.flush()?;
    Ok(writer.into_parts().0)
}

/// Copies an entry under a name that is written exactly as given.
pub(crate) fn append(builder: &mut Builder, name: &Path, entry: &mut Entry<'_, '_>) -> Result<()> {
    let mut extensions = vec![("path".to_owned(), name.as_os_str().as_bytes().to_vec())];
    extensions.extend(entry.link_name_bytes().map(|link| ("linkpath".to_owned(), link.into_owned())));
    for extension in entry.pax_extensions()?.into_iter().flatten().flatten() {
        let key = extension.key().ok().filter(|key| !["path", "linkpath"].contains(key));
        extensions.extend(key.map(|key| (key.to_owned(), extension.value_bytes().to_vec())));
    }
    builder.append_pax_extensions(extensions.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
    Ok(builder.append(&entry.header().clone(), entry)?)
}

/// Returns the path of an entry within the one file or directory that its archive holds.
fn below_root(path: &Path) -> PathBuf {
    path.components().skip(1).collect()
}

/// Renames the one file or directory that an archive holds, and keeps the entries whose paths within it are wanted.
pub(crate) fn with_root(archive: &File, root: &Path, is_wanted: impl Fn(&Path) -> bool) -> Result<File> {
    write(|builder| {
        for_each(archive, |path, entry| match below_root(&path) {
            below if !is_wanted(&below) => Ok(()),
            below if below.as_os_str().is_empty() => append(builder, root, entry),
            below if entry.header().entry_type().is_hard_link() => {
                let name = root.join(below);
                let original = root.join(below_root(&relative(&entry.link_name()?.unwrap_or_default())?));
                builder.append_pax_extensions([
                    ("path", name.as_os_str().as_bytes()),
                    ("linkpath", original.as_os_str().as_bytes()),
                ])?;
                Ok(builder.append(entry.header(), io::empty())?)
            }
            below => append(builder, &root.join(below), entry),
        })
    })
}

/// Indexes an archive of one file or directory, by the paths within it.
pub(crate) fn index(archive: &File) -> Result<Index> {
    let mut index = Index::new();
    for_each(archive, |path, entry| {
        let kind = entry.header().entry_type();
        let mode = entry.header().mode()?;
        let link = entry.link_name_bytes().unwrap_or_default().into_owned();
        index.insert(below_root(&path), digest(kind, mode, &link, entry)?);
        Ok(())
    })?;
    Ok(index)
}

fn digest(kind: tar::EntryType, mode: u32, link: &[u8], mut content: impl Read) -> io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind.as_byte()]).update(&(mode & 0o7777).to_le_bytes()).update(link);
    io::copy(&mut content, &mut hasher)?;
    Ok(hasher.finalize())
}

/// Deletes a file of the host if it still has this digest, or a directory if it is empty. Follows no symbolic link.
fn delete_unchanged(path: &Path, expected: &blake3::Hash) -> io::Result<()> {
    let is_direct = path.parent().is_some_and(|parent| parent.canonicalize().is_ok_and(|real| real == parent));
    let Some(metadata) = path.symlink_metadata().ok().filter(|_| is_direct) else { return Ok(()) };

    let mode = metadata.mode();
    let actual = if metadata.is_dir() {
        digest(tar::EntryType::Directory, mode, &[], io::empty())?
    } else if metadata.is_symlink() {
        digest(tar::EntryType::Symlink, mode, fs::read_link(path)?.as_os_str().as_bytes(), io::empty())?
    } else if metadata.is_file() {
        digest(tar::EntryType::Regular, mode, &[], File::open(path)?)?
    } else {
        return Ok(());
    };
    if actual != *expected {
        return Ok(());
    }

    match if metadata.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

/// The outcome of [`unpack_changes`].
pub(crate) struct Unpacked {
    /// The archive's index, without the entries that could not be written.
    pub(crate) index: Index,
    /// The first failure. It does not keep the other entries from being copied.
    pub(crate) failure: Option<io::Error>,
}

/// Writes what differs from `old` in a guest's archive of one file or directory to `to`, and nothing outside it. If it `deletes`,
/// files that the archive lacks are deleted unless the host has changed them. `to` has no symbolic links.
pub(crate) fn unpack_changes(archive: &File, old: &Index, to: &Path, deletes: bool) -> Result<Unpacked> {
    let mut new = index(archive)?;
    let mut failure = None;

    // The content of a directory comes before the directory.
    let deleted = old.iter().rev().filter(|(path, _)| deletes && !path.as_os_str().is_empty() && !new.contains_key(*path));
    for (path, digest) in deleted {
        let outcome = delete_unchanged(&to.join(path), digest);
        failure = failure.or(outcome.err().map(|error| io::Error::other(format!("{}: {error}", path.display()))));
    }

    let changed: BTreeSet<&Path> =
        new.iter().filter(|(path, hash)| old.get(*path) != Some(hash)).map(|(path, _)| &**path).collect();
    let file = to.parent().zip(to.file_name()).filter(|_| !to.is_dir());
    let (directory, root) = file.map_or((to, Path::new(".")), |(parent, name)| (parent, Path::new(name)));
    let is_wanted = |path: &Path| changed.contains(path) && path.as_os_str().is_empty() == file.is_some();
    let changes = with_root(archive, root, is_wanted)?;

    // Directories come last, since they may be read-only.
    for is_directory in [false, true] {
        for_each(&changes, |path, entry| {
            let kind = entry.header().entry_type();
            let unpacked = match () {
                () if kind.is_dir() != is_directory => Ok(true),
                () if kind.is_file() || file.is_none() && (kind.is_dir() || kind.is_symlink()) => {
                    agent::archive::unpack_entry(entry, directory)
                }
                () => Err(io::Error::other(format!("{} is of a type that is not copied back", path.display()))),
            };
            if let Err(error) = unpacked {
                new.remove(if file.is_some() { Path::new("") } else { &path });
                failure.get_or_insert(error);
            }
            Ok(())
        })?;
    }
    Ok(Unpacked { index: new, failure })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns an archive of files. A content that begins with `->` makes a symbolic link, and a name that ends with `/` a directory.
    pub(crate) fn archive(entries: &[(&str, &str)]) -> File {
        write(|builder| {
            for (name, content) in entries {
                let mut header = tar::Header::new_gnu();
                header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
                header.set_mode(0o755);
                let link = content.strip_prefix("->");
                if let Some(link) = link {
                    header.set_entry_type(tar::EntryType::Symlink);
                    header.set_link_name(link)?;
                } else if name.ends_with('/') {
                    header.set_entry_type(tar::EntryType::Directory);
                }
                let content = if link.is_some() { "" } else { content };
                header.set_size(content.len() as u64);
                header.set_cksum();
                builder.append(&header, content.as_bytes())?;
            }
            Ok(())
        })
        .unwrap()
    }

    #[test]
    fn only_changed_files_are_copied_back() {
        let host = tempfile::tempdir().unwrap();
        let old = index(&archive(&[("0/", ""), ("0/same", "a"), ("0/changed", "a")])).unwrap();
        fs::write(host.path().join("same"), "edited on the host").unwrap();
        let new = archive(&[("0/", ""), ("0/same", "a"), ("0/changed", "b"), ("0/new/", ""), ("0/new/file", "c")]);
        unpack_changes(&new, &old, host.path(), false).unwrap();
        let read = |name| fs::read_to_string(host.path().join(name)).unwrap();
        assert_eq!(["same", "changed", "new/file"].map(read), ["edited on the host", "b", "c"]);
    }

    #[test]
    fn only_unchanged_copies_are_deleted_and_only_on_request() {
        let work = tempfile::tempdir().unwrap();
        let root = work.path().canonicalize().unwrap();
        let host = root.join("host");
        for name in ["gone", "edited", "empty/file", "used/file", "linked/file"] {
            fs::create_dir_all(host.join(name).parent().unwrap()).unwrap();
            fs::write(host.join(name), "old").unwrap();
        }
        let packed = write(|builder| Ok(agent::archive::pack(builder, host.clone(), "0".into(), false).map(drop)?));
        let old = index(&packed.unwrap()).unwrap();

        fs::write(host.join("edited"), "new").unwrap();
        fs::write(host.join("used/added"), "").unwrap();
        fs::rename(host.join("linked"), root.join("outside")).unwrap();
        std::os::unix::fs::symlink("../outside", host.join("linked")).unwrap();

        let names = ["gone", "empty", "used/file", "edited", "used/added", "linked/file"];
        for (deletes, expected) in [(false, [true; 6]), (true, [false, false, false, true, true, true])] {
            unpack_changes(&archive(&[("0/", "")]), &old, &host, deletes).unwrap();
            assert_eq!(names.map(|name| host.join(name).exists()), expected);
        }
    }

    #[test]
    fn only_the_entry_that_has_failed_is_copied_again() {
        let host = tempfile::tempdir().unwrap();
        fs::create_dir_all(host.path().join("blocked/inner")).unwrap();
        let guest = archive(&[("0/", ""), ("0/blocked", "a"), ("0/copied", "a")]);
        let first = unpack_changes(&guest, &Index::new(), host.path(), false).unwrap();
        assert!(first.failure.is_some());

        fs::remove_dir_all(host.path().join("blocked")).unwrap();
        fs::write(host.path().join("copied"), "edited").unwrap();
        assert!(unpack_changes(&guest, &first.index, host.path(), false).unwrap().failure.is_none());
        assert_eq!(["blocked", "copied"].map(|name| fs::read_to_string(host.path().join(name)).unwrap()), ["a", "edited"]);
    }

    #[test]
    fn a_guest_writes_nothing_outside_the_destination() {
        let host = tempfile::tempdir().unwrap();
        let (directory, file) = (host.path().join("directory"), host.path().join("file"));
        fs::create_dir(&directory).unwrap();
        fs::write(&file, "kept").unwrap();
        for (to, entries) in [
            (&directory, &[("0/../escaped", "x")][..]),
            (&directory, &[("0/link", "->.."), ("0/link/escaped", "x")]),
            (&directory, &[("0/up", "->.."), ("0/up/escaped/", "")]),
            (&file, &[("0", "->/etc")]),
            (&file, &[("0/", ""), ("0/escaped", "x")]),
        ] {
            let unpacked = unpack_changes(&archive(entries), &Index::new(), to, true);
            assert!(!unpacked.is_ok_and(|unpacked| unpacked.failure.is_none()), "{entries:?}");
        }
        assert_eq!((fs::read_dir(host.path()).unwrap().count(), fs::read_to_string(&file).unwrap().as_str()), (2, "kept"));
    }
}
