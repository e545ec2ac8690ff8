//! Tar archives in temporary files. They come from clients and guests, and are not trusted.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use agent::archive::attributes::{self, Attributes, USER};
use agent::archive::{Accepts, Metered, Omission};
use hyper::StatusCode;

use crate::error::{Error, Result};

/// Maximum size of an archive, also after decompression.
pub(crate) const BYTES_MAX: u64 = 16 << 30;
const ENTRIES_MAX: usize = 2_000_000;
/// Maximum size of an entry's long names and extended headers, which are read into memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
const GZIP: [u8; 2] = [0x1f, 0x8b];
const OTHER_FORMATS: [(&str, &[u8]); 3] = [("bzip2", b"BZh91AY"), ("xz", b"\xfd7zXZ\0"), ("zstd", b"\x28\xb5\x2f\xfd")];

/// The entries of an archive, by their paths.
pub(crate) type Index = BTreeMap<PathBuf, Indexed>;
pub(crate) type Entry<'a, 'b> = tar::Entry<'a, Metered<'b, BufReader<&'b File>>>;
pub(crate) type Builder = tar::Builder<BufWriter<File>>;

/// An entry of an [`Index`].
#[derive(Clone)]
pub(crate) struct Indexed {
    /// Digest of the type, the permissions, the attributes in `user.` and the content. A hard link has that of its file.
    digest: blake3::Hash,
    /// The path of the entry that has the content, if this one is a hard link.
    original: Option<PathBuf>,
}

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

/// Checks that a guest can unpack all of a client's archive. The `tar` crate skips a pax record that has a newline.
pub(crate) fn check_copyable(archive: &File) -> Result<()> {
    for_each(archive, |path, entry| {
        if entry.pax_extensions()?.into_iter().flatten().all(|record| record.is_ok()) {
            return Ok(());
        }
        let path = path.display().to_string();
        Err(Error::unsupported(format!("the newline in an extended attribute or the name of {path:.200}; use `farfork cp`")))
    })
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

/// Packs a file or a directory of the host, and returns what the archive lacks.
pub(crate) fn pack(source: PathBuf, name: PathBuf, links_and_attributes: bool) -> Result<(File, Vec<Omission>)> {
    let archive = tempfile::tempfile()?;
    let accepts = Accepts { links_and_attributes, ..Accepts::default() };
    let omissions = agent::archive::write_copy(BufWriter::new(&archive), source, name, accepts)?;
    Ok((archive, omissions))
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

        let indexed = if kind.is_hard_link() {
            let original = below_root(&relative(&entry.link_name()?.unwrap_or_default())?);
            let Some(Indexed { digest, original: None }) = index.get(&original) else {
                return Err(Error::invalid(format!("the hard link {:.200} has no file", path.display().to_string())));
            };
            Indexed { digest: *digest, original: Some(original) }
        } else {
            let attributes = attributes::of_entry(entry)?;
            Indexed { digest: digest(kind, mode, &link, &attributes, entry)?, original: None }
        };
        index.insert(below_root(&path), indexed);
        Ok(())
    })?;
    Ok(index)
}

fn digest(
    kind: tar::EntryType,
    mode: u32,
    link: &[u8],
    attributes: &Attributes,
    mut content: impl Read,
) -> io::Result<blake3::Hash> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[kind.as_byte()]).update(&(mode & 0o7777).to_le_bytes()).update(link);
    for (name, value) in attributes.iter().filter(|(name, _)| name.starts_with(USER.as_bytes())) {
        hasher.update(blake3::hash(name).as_bytes()).update(blake3::hash(value).as_bytes());
    }

    io::copy(&mut content, &mut hasher)?;
    Ok(hasher.finalize())
}

/// Deletes a file of the host if it still has this digest, or a directory if it is empty. Follows no symbolic link.
fn delete_unchanged(path: &Path, expected: &blake3::Hash) -> io::Result<()> {
    let is_direct = path.parent().is_some_and(|parent| parent.canonicalize().is_ok_and(|real| real == parent));
    let Some(metadata) = path.symlink_metadata().ok().filter(|_| is_direct) else { return Ok(()) };

    let mode = metadata.mode();
    let attributes = attributes::read(path)?;
    let actual = if metadata.is_dir() {
        digest(tar::EntryType::Directory, mode, &[], &attributes, io::empty())?
    } else if metadata.is_symlink() {
        digest(tar::EntryType::Symlink, mode, fs::read_link(path)?.as_os_str().as_bytes(), &attributes, io::empty())?
    } else if metadata.is_file() {
        digest(tar::EntryType::Regular, mode, &[], &attributes, File::open(path)?)?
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
    for (path, indexed) in deleted {
        let outcome = delete_unchanged(&to.join(path), &indexed.digest);
        failure = failure.or(outcome.err().map(|error| io::Error::other(format!("{}: {error}", path.display()))));
    }

    let Plan { written, links } = plan(old, &new);
    let file = to.parent().zip(to.file_name()).filter(|_| !to.is_dir());
    let (directory, root) = file.map_or((to, Path::new(".")), |(parent, name)| (parent, Path::new(name)));
    let is_wanted = |path: &Path| written.contains(path) && path.as_os_str().is_empty() == file.is_some();
    let changes = with_root(archive, root, is_wanted)?;

    let unpack = |is_directory: bool, new: &mut Index, failure: &mut Option<io::Error>| {
        for_each(&changes, |path, entry| {
            let kind = entry.header().entry_type();
            if kind.is_dir() != is_directory {
                return Ok(());
            }

            let unpacked = if kind.is_file() || file.is_none() && (kind.is_dir() || kind.is_symlink()) {
                agent::archive::unpack_entry(entry, directory)
            } else {
                Err(io::Error::other(format!("{} is of a type that is not copied back", path.display())))
            };
            // Another copy would not bring an attribute that is refused, so such an entry stays in the index.
            if unpacked.is_err() {
                new.remove(if file.is_some() { Path::new("") } else { &path });
            }
            if let Err(error) = unpacked.and_then(|_| copy_attributes(entry, &directory.join(&path))) {
                failure.get_or_insert(error);
            }
            Ok(())
        })
    };

    unpack(false, &mut new, &mut failure)?;
    for (path, original) in links.iter().filter(|_| file.is_none()) {
        // The failure of the original has been recorded.
        if !new.contains_key(original) {
            new.remove(path);
        } else if let Err(error) = agent::archive::link_within(to, &to.join(original), &to.join(path)) {
            new.remove(path);
            failure.get_or_insert(io::Error::other(format!("cannot link {}: {error}", path.display())));
        }
    }
    // Directories come last, since they may be read-only.
    unpack(true, &mut new, &mut failure)?;
    Ok(Unpacked { index: new, failure })
}

/// The changes that turn the files of one index into those of another.
#[derive(Default)]
struct Plan {
    /// The entries to unpack.
    written: BTreeSet<PathBuf>,
    /// The hard links to make afterwards, each with another name of its file.
    links: BTreeMap<PathBuf, PathBuf>,
}

/// Either index may have a file's content under any of its names. A file that only gains a name is not written again, since
/// the host may have edited it.
fn plan(old: &Index, new: &Index) -> Plan {
    let mut names: BTreeMap<&PathBuf, Vec<&PathBuf>> = BTreeMap::new();
    for (path, indexed) in new {
        names.entry(indexed.original.as_ref().unwrap_or(path)).or_default().push(path);
    }

    // Identifies the file that the host has at a path, if that has the new content already.
    let unchanged_file = |path: &PathBuf| {
        let indexed = old.get(path).filter(|indexed| indexed.digest == new[path].digest)?;
        Some(indexed.original.as_ref().unwrap_or(path).clone())
    };

    let mut plan = Plan::default();
    for (original, paths) in names {
        let kept = paths.iter().copied().find(|path| unchanged_file(path).is_some());
        if kept.is_none() {
            plan.written.insert(original.clone());
        }

        let source = kept.unwrap_or(original);
        for path in paths.into_iter().filter(|path| *path != source) {
            if kept.is_none() || unchanged_file(path) != unchanged_file(source) {
                plan.links.insert(path.clone(), source.clone());
            }
        }
    }
    plan
}

/// Gives an unpacked file the attributes of its entry. Only those in `user.` are set, since the others grant rights. Fails for
/// any that the file then lacks.
fn copy_attributes(entry: &mut Entry<'_, '_>, path: &Path) -> io::Result<()> {
    let wanted = attributes::of_entry(entry)?;
    let present = attributes::read(path)?;
    // A directory is not replaced, so it still has those that the container has removed.
    for name in present.keys().filter(|name| name.starts_with(USER.as_bytes()) && !wanted.contains_key(*name)) {
        rustix::fs::lremovexattr(path, &name[..])?;
    }

    // A new file inherits the default ACL of its directory, on the host as in the container.
    let refused = attributes::restore(entry, path, USER)?;
    match refused.iter().find(|name| name.starts_with(USER) || !present.contains_key(name.as_bytes())) {
        Some(name) => Err(io::Error::other(format!("{}: its extended attribute {name} cannot be set here", path.display()))),
        None => Ok(()),
    }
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

    fn packed(directory: &Path) -> File {
        pack(directory.to_owned(), "0".into(), true).unwrap().0
    }

    #[test]
    fn attribute_that_the_guest_would_skip_is_refused() {
        for (value, is_copyable) in [(&b"\x01\0\x0b"[..], true), (b"\x01\0\n", false), (b"a\n\nb", false)] {
            let archive = write(|builder| {
                let mut header = tar::Header::new_gnu();
                header.set_size(0);
                builder.append_pax_extensions([("SCHILY.xattr.security.capability", value)])?;
                Ok(builder.append_data(&mut header, "ping", io::empty())?)
            });

            let error = check_copyable(&archive.unwrap()).err();
            assert_eq!(error.map(|error| error.message.contains("ping")), (!is_copyable).then_some(true), "{value:?}");
        }
    }

    #[test]
    fn hard_links_and_attributes_are_copied_back() {
        let work = tempfile::tempdir().unwrap();
        let [host, guest] = ["host", "guest"].map(|name| work.path().join(name));
        for root in [&host, &guest] {
            fs::create_dir(root).unwrap();
            for name in ["changed", "same", "marked"] {
                fs::write(root.join(name), "old").unwrap();
                fs::hard_link(root.join(name), root.join(format!("{name}-link"))).unwrap();
            }
        }
        let old = index(&packed(&host)).unwrap();

        fs::write(host.join("same"), "edited").unwrap();
        fs::write(guest.join("changed"), "new").unwrap();
        fs::hard_link(guest.join("same"), guest.join("added")).unwrap();
        if rustix::fs::setxattr(guest.join("marked"), "user.k", b"1\n", rustix::fs::XattrFlags::empty()).is_err() {
            return println!("SKIPPED: the temporary directory has no extended attributes");
        }

        let failure = unpack_changes(&packed(&guest), &old, &host, false).unwrap().failure;
        assert!(failure.is_none(), "{failure:?}");
        for (name, content, links) in [("changed-link", "new", 2), ("added", "edited", 3), ("marked", "old", 2)] {
            assert_eq!(fs::read_to_string(host.join(name)).unwrap(), content, "{name}");
            assert_eq!(host.join(name).metadata().unwrap().nlink(), links, "{name}");
        }
        assert_eq!(attributes::read(&host.join("marked-link")).unwrap()[&b"user.k"[..]], b"1\n");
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
        let old = index(&packed(&host)).unwrap();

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
