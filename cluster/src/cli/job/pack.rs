//! Packs a job's uploaded files into one reproducible archive. The same files always give the same bytes, so resubmitting with
//! the same key sends an identical request.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent::archive::{Found, Preserve, Walk, attributes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::error::JobError;
use super::limits::FILES_MAX;
use super::spec::SentFile;
use crate::cli::error::CliError;

/// Returns the archive in base64, or `None` if there are no files.
pub(super) fn pack(files: &[SentFile]) -> Result<Option<String>, CliError> {
    if files.is_empty() {
        return Ok(None);
    }
    Ok(Some(STANDARD.encode(archive(files)?)))
}

fn archive(files: &[SentFile]) -> Result<Vec<u8>, CliError> {
    // Sorted by path components, so that a directory precedes its contents.
    let mut entries = BTreeMap::new();
    for file in files {
        // Follow a symlink that the user named directly. Symlinks inside a directory are archived as links.
        let metadata = fs::metadata(&file.source).map_err(|source| input(&file.source, source))?;
        collect(Found { path: file.source.clone(), name: place(file)?, metadata }, &mut entries)?;
    }

    let sizes = entries.values().filter(|found| found.metadata.is_file()).map(|found| found.metadata.len());
    let bytes = sizes.fold(0, u64::saturating_add);
    if bytes > FILES_MAX {
        return Err(JobError::FilesTooLarge { bytes }.into());
    }

    let mut builder = tar::Builder::new(Vec::new());
    let mut first_names = BTreeMap::new();
    // The guest's root directory already exists, so it needs no entry.
    for found in entries.values().filter(|found| !(found.metadata.is_dir() && found.name.as_os_str().is_empty())) {
        append(&mut builder, found, &mut first_names).map_err(|source| input(&found.path, source))?;
    }
    builder.into_inner().map_err(|source| input(Path::new("the archive"), source))
}

/// Appends a file, or a hard link if `first_names` already has its device and inode.
fn append<'a>(
    builder: &mut tar::Builder<Vec<u8>>,
    found: &'a Found,
    first_names: &mut BTreeMap<(u64, u64), &'a Path>,
) -> io::Result<()> {
    if found.metadata.is_file() && found.metadata.nlink() > 1 {
        let first = *first_names.entry((found.metadata.dev(), found.metadata.ino())).or_insert(&found.name);
        if first != found.name {
            let mut header = found.header(Preserve::Content);
            header.set_entry_type(tar::EntryType::Link);
            return builder.append_link(&mut header, &found.name, first);
        }
    }

    // A symbolic link that the user has named stands for its target.
    let file = if found.metadata.is_symlink() { found.path.clone() } else { found.path.canonicalize()? };
    attributes::append(builder, &attributes::to_copy(&file)?)?;
    found.open()?.append(builder, Preserve::Content)
}

/// Returns the file's path in the archive, relative to the guest's root.
fn place(file: &SentFile) -> Result<PathBuf, CliError> {
    // Drop empty components and `.`, so that each path has one spelling.
    let mut place: PathBuf = file.target.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if file.target.ends_with('/') {
        let source = fs::canonicalize(&file.source).map_err(|source| input(&file.source, source))?;
        // A link keeps its own name. `.` and `..` get that of their directory, and `/` has none.
        place.extend(file.source.file_name().or(source.file_name()));
    }
    Ok(place)
}

fn collect(top: Found, entries: &mut BTreeMap<PathBuf, Found>) -> Result<(), CliError> {
    let mut walk = Walk::new(top);

    while let Some(found) = walk.next() {
        if found.is_special() {
            return Err(JobError::NoFile { path: found.path }.into());
        }
        walk.enter(&found).map_err(|source| input(&found.path, source))?;

        // Two uploads may contain the same target directory; their contents are merged.
        let is_directory = found.metadata.is_dir();
        if let Some(other) = entries.insert(found.name.clone(), found)
            && !(is_directory && other.metadata.is_dir())
        {
            return Err(JobError::SameTarget { path: format!("/{}", other.name.display()) }.into());
        }
    }
    Ok(())
}

fn input(file: &Path, source: io::Error) -> CliError {
    CliError::Input { file: file.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Read;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::time::{Duration, SystemTime};

    use super::*;

    fn sent(source: &Path, target: &str) -> SentFile {
        SentFile { source: source.to_owned(), target: target.to_owned() }
    }

    fn tree(at: &Path) {
        fs::create_dir_all(at.join("tree/sub")).unwrap();
        fs::write(at.join("tree/b"), "b").unwrap();
        fs::write(at.join("tree/sub/run"), "#!/bin/sh\n").unwrap();
        for (path, mode) in [("tree", 0o755), ("tree/b", 0o600), ("tree/sub", 0o700), ("tree/sub/run", 0o4750)] {
            fs::set_permissions(at.join(path), fs::Permissions::from_mode(mode)).unwrap();
        }
        symlink("../b", at.join("tree/sub/link")).unwrap();
    }

    fn listed(archive: &[u8]) -> Vec<(String, u32, String)> {
        let mut archive = tar::Archive::new(archive);
        let entries = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let header = entry.header().clone();
            assert_eq!((header.uid().unwrap(), header.gid().unwrap(), header.mtime().unwrap()), (0, 0, 0));
            let mut content = String::new();
            entry.read_to_string(&mut content).unwrap();
            let link = entry.link_name().unwrap().map(|to| to.display().to_string());
            (entry.path().unwrap().display().to_string(), header.mode().unwrap(), link.unwrap_or(content))
        });
        entries.collect()
    }

    #[test]
    fn the_same_files_are_the_same_bytes() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        tree(one.path());
        tree(other.path());
        let file = File::options().write(true).open(other.path().join("tree/b")).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1)).unwrap();
        let packed = archive(&[sent(&one.path().join("tree"), "/srv/in")]).unwrap();
        assert_eq!(packed, archive(&[sent(&other.path().join("tree"), "/srv//./in")]).unwrap());
        let entry = |path: &str, mode, content: &str| (path.to_owned(), mode, content.to_owned());
        let expected = [
            entry("srv/in", 0o755, ""),
            entry("srv/in/b", 0o600, "b"),
            entry("srv/in/sub", 0o700, ""),
            entry("srv/in/sub/link", 0o777, "../b"),
            entry("srv/in/sub/run", 0o4750, "#!/bin/sh\n"),
        ];
        assert_eq!(listed(&packed), expected);
    }

    #[test]
    fn target_with_trailing_slash_is_a_directory() {
        let at = tempfile::tempdir().unwrap();
        tree(at.path());
        let file = at.path().join("tree/b");
        let names =
            |files: &[SentFile]| listed(&archive(files).unwrap()).into_iter().map(|(path, ..)| path).collect::<Vec<_>>();
        assert_eq!(names(&[sent(&file, "/srv/")]), ["srv/b"]);
        assert_eq!(names(&[sent(&file, "/srv/c")]), ["srv/c"]);
        assert_eq!(names(&[sent(&file, "/")]), ["b"]);
        assert_eq!(names(&[sent(&at.path().join("tree/sub/link"), "/srv/")]), ["srv/link"]);
        symlink("tree/sub", at.path().join("alias")).unwrap();
        assert_eq!(names(&[sent(&at.path().join("alias"), "/")]), ["alias", "alias/link", "alias/run"]);
        assert_eq!(names(&[sent(&at.path().join("tree/sub"), "/")]), ["sub", "sub/link", "sub/run"]);
        let long = format!("/{}/x", "d".repeat(200));
        assert_eq!(names(&[sent(&file, &long)]), [long[1..].to_owned()]);
    }

    #[test]
    fn attributes_of_every_namespace_are_sent_also_through_a_link() {
        let at = tempfile::tempdir().unwrap();
        tree(at.path());
        let file = at.path().join("tree/b");
        if rustix::fs::setxattr(&file, "user.k", b"v", rustix::fs::XattrFlags::empty()).is_err() {
            return println!("SKIPPED: the temporary directory has no extended attributes");
        }
        // Only root may set this one.
        let _ = rustix::fs::setxattr(&file, "security.k", b"v", rustix::fs::XattrFlags::empty());

        let packed = archive(&[sent(&at.path().join("tree/sub/link"), "/x")]).unwrap();
        let mut packed = tar::Archive::new(&packed[..]);
        let mut entry = packed.entries().unwrap().next().unwrap().unwrap();
        assert_eq!(attributes::of_entry(&mut entry).unwrap(), attributes::to_copy(&file).unwrap());
    }

    #[test]
    fn invalid_uploads_are_rejected() {
        let at = tempfile::tempdir().unwrap();
        tree(at.path());
        let file = at.path().join("tree/b");
        let twice = archive(&[sent(&file, "/x"), sent(&file, "//x")]).unwrap_err();
        assert_eq!(twice.to_string(), "two files to upload have the same target /x");
        let device = archive(&[sent(Path::new("/dev/null"), "/x")]).unwrap_err();
        assert!(matches!(device.downcast_ref::<JobError>(), Some(JobError::NoFile { .. })), "{device}");
        let with_socket = tempfile::tempdir().unwrap();
        std::os::unix::net::UnixListener::bind(with_socket.path().join("s")).unwrap();
        let socket = archive(&[sent(with_socket.path(), "/x")]).unwrap_err();
        assert!(socket.to_string().contains("/s is neither"), "{socket}");
        assert!(matches!(archive(&[sent(Path::new("/nowhere"), "/x")]), Err(CliError::Input { .. })));
        File::create(&file).unwrap().set_len(FILES_MAX + 1).unwrap();
        let large = archive(&[sent(&file, "/x")]).unwrap_err();
        assert!(matches!(large.downcast_ref::<JobError>(), Some(JobError::FilesTooLarge { .. })), "{large}");
        assert_eq!(large.code(), types::ExitCode::Usage);
    }
}
