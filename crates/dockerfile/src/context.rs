//! A build context that a node has received: an untrusted tar archive, which is indexed but never unpacked on the host.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

use agent::archive::Metered;
use tar::EntryType;

use crate::paths::{components, has_wildcard, segment_pattern};

/// Maximum total size of the files in a build context, in bytes.
pub const CONTEXT_BYTES_MAX: u64 = 4 << 30;
/// Maximum number of files and directories in a build context.
pub const CONTEXT_FILES_MAX: usize = 500_000;
/// Maximum size of the headers of one entry, in bytes.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// Maximum total size of all paths and link targets, in bytes.
const NAMES_BYTES_MAX: usize = 128 << 20;
const PATH_BYTES_MAX: usize = 4096;
/// Maximum number of symbolic links that are followed in one path, as in Linux.
const LINKS_MAX: usize = 40;
const IMPLIED_DIRECTORY: Item = Item { kind: ItemKind::Directory, mode: 0o755, modified: 0 };

/// An error from packing or reading a build context.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum ContextError {
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("the build context is larger than {} GiB, or has more than {CONTEXT_FILES_MAX} files", CONTEXT_BYTES_MAX >> 30)]
    TooLarge,
    #[error("the build context is not a valid uncompressed tar archive")]
    Malformed,
    #[error("{0} is not in the build context, or .dockerignore excludes it")]
    Missing(String),
    #[error("{0}")]
    Invalid(String),
}

/// A file, directory or symbolic link of a context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    /// Its type and content.
    pub kind: ItemKind,
    /// Its permissions.
    pub mode: u32,
    /// Its modification time, in seconds since 1970.
    pub modified: u64,
}

/// The type and content of an [`Item`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ItemKind {
    /// A regular file.
    File {
        /// Position of its content in the archive.
        offset: u64,
        /// Its size in bytes.
        size: u64,
    },
    /// A directory.
    Directory,
    /// A symbolic link to this target.
    Link(PathBuf),
}

/// A file or directory that a source of `COPY` matches.
#[derive(Clone, Debug)]
pub struct Selected {
    /// The last component of the path that matched.
    pub name: PathBuf,
    /// The file or directory. Symbolic links have been followed.
    pub item: Item,
    /// Everything below a directory, parents first, with paths relative to it.
    pub children: Vec<(PathBuf, Item)>,
}

/// The index of a build context.
#[derive(Debug)]
pub struct Context {
    file: File,
    items: BTreeMap<PathBuf, Item>,
}

impl Context {
    /// Indexes a tar archive. An empty file is an empty context.
    ///
    /// # Errors
    /// If the archive is invalid or exceeds a limit.
    pub fn open(file: File) -> Result<Self, ContextError> {
        let malformed = |_: io::Error| ContextError::Malformed;
        let length = (&file).seek(SeekFrom::End(0)).and_then(|length| (&file).rewind().map(|()| length)).map_err(malformed)?;
        let budget = Cell::new(HEADER_BYTES_MAX);
        let mut archive = tar::Archive::new(Metered::new(&file, &budget));
        let (mut items, mut name_bytes, mut bytes) = (BTreeMap::from([(PathBuf::new(), IMPLIED_DIRECTORY)]), 0, 0_u64);
        for entry in archive.entries_with_seek().map_err(malformed)? {
            let entry = entry.map_err(malformed)?;
            budget.set(HEADER_BYTES_MAX);
            let (header, path) = (entry.header(), normal(&entry.path().map_err(malformed)?)?);
            let target = entry.link_name().map_err(malformed)?.unwrap_or_default().into_owned();
            name_bytes += target.as_os_str().len();
            let (offset, size) = (entry.raw_file_position(), entry.size());
            let kind = match header.entry_type() {
                EntryType::Regular if offset.checked_add(size).is_some_and(|end| end <= length) => {
                    ItemKind::File { offset, size }
                }
                EntryType::Directory => ItemKind::Directory,
                EntryType::Symlink => ItemKind::Link(target),
                EntryType::Link => items.get(&normal(&target)?).ok_or(ContextError::Malformed)?.kind.clone(),
                EntryType::Char | EntryType::Block | EntryType::Fifo | EntryType::XGlobalHeader => continue,
                _ => return Err(ContextError::Malformed),
            };
            match &kind {
                ItemKind::File { size, .. } => bytes = bytes.saturating_add(*size),
                ItemKind::Link(target) => name_bytes += target.as_os_str().len(),
                ItemKind::Directory => {}
            }
            if path.as_os_str().is_empty() {
                continue;
            }
            for parent in path.ancestors() {
                if items.contains_key(parent) {
                    break;
                }
                name_bytes += parent.as_os_str().len();
                items.insert(parent.to_owned(), IMPLIED_DIRECTORY);
            }
            items.insert(
                path,
                Item { kind, mode: header.mode().map_err(malformed)? & 0o7777, modified: header.mtime().unwrap_or(0) },
            );
            if items.len() > CONTEXT_FILES_MAX + 1 || name_bytes > NAMES_BYTES_MAX || bytes > CONTEXT_BYTES_MAX {
                return Err(ContextError::TooLarge);
            }
        }
        Ok(Self { file, items })
    }

    /// Returns what a source of `COPY` matches, in name order. A source with wildcards may match nothing.
    ///
    /// # Errors
    /// [`ContextError::Missing`] if a source without wildcards does not exist; other errors if the pattern is invalid.
    pub fn select(&self, source: &str) -> Result<Vec<Selected>, ContextError> {
        // Each match so far: its last component, and its path with links followed.
        let mut matches = vec![(PathBuf::new(), PathBuf::new())];
        for part in components(source) {
            let pattern = has_wildcard(part).then(|| segment_pattern(part)).transpose().map_err(ContextError::Invalid)?;
            let mut next = Vec::new();
            for (_, directory) in &matches {
                let names: Vec<&Path> = match &pattern {
                    None => vec![Path::new(part)],
                    Some(pattern) => {
                        let names = self.below(directory).map(|(name, _)| name).filter(|name| name.iter().count() == 1);
                        names.filter(|name| pattern.matches(&name.to_string_lossy())).collect()
                    }
                };
                next.extend(names.into_iter().filter_map(|name| Some((name.to_owned(), self.resolve(directory.join(name))?))));
                if next.len() > CONTEXT_FILES_MAX {
                    return Err(ContextError::TooLarge);
                }
            }
            matches = next;
        }
        if matches.is_empty() && !has_wildcard(source) {
            return Err(ContextError::Missing(source.to_owned()));
        }
        let (mut all, mut count) = (Vec::new(), 0);
        for (name, path) in matches {
            let children: Vec<_> = self.below(&path).map(|(name, item)| (name.to_owned(), item.clone())).collect();
            count += children.len();
            if count > CONTEXT_FILES_MAX {
                return Err(ContextError::TooLarge);
            }
            all.push(Selected { name, item: self.items[&path].clone(), children });
        }
        Ok(all)
    }

    /// Returns a reader for the content of an item, which is empty unless the item is a regular file.
    #[must_use]
    pub fn content(&self, item: &Item) -> impl Read + use<'_> {
        let (offset, size) = if let ItemKind::File { offset, size } = item.kind { (offset, size) } else { (0, 0) };
        Positioned { file: &self.file, offset }.take(size)
    }

    /// Hashes the names, permissions and contents of a selection. As in Docker, modification times do not count.
    ///
    /// # Errors
    /// If the archive cannot be read.
    pub fn digest(&self, selection: &[Selected]) -> io::Result<String> {
        let mut hasher = blake3::Hasher::new();
        for selected in selection {
            let children = selected.children.iter().map(|(name, item)| (false, name, item));
            for (is_top, name, item) in [(true, &selected.name, &selected.item)].into_iter().chain(children) {
                let (kind, size, target) = match &item.kind {
                    ItemKind::File { size, .. } => ('f', *size, Path::new("")),
                    ItemKind::Directory => ('d', 0, Path::new("")),
                    ItemKind::Link(target) => ('l', 0, target.as_path()),
                };
                hasher.update(format!("{is_top} {kind} {:o} {size} {name:?} {target:?}\n", item.mode).as_bytes());
                hasher.update_reader(self.content(item))?;
            }
        }
        Ok(hasher.finalize().to_string())
    }

    /// Iterates over everything below a directory, with relative paths.
    fn below<'a>(&'a self, directory: &'a Path) -> impl Iterator<Item = (&'a Path, &'a Item)> {
        let after = self.items.range(directory.to_owned()..).skip(1);
        after.map_while(move |(path, item)| Some((path.strip_prefix(directory).ok()?, item)))
    }

    /// Follows the symbolic links in a path, with the context as the root directory. Returns `None` if it leads nowhere.
    fn resolve(&self, path: PathBuf) -> Option<PathBuf> {
        let (mut resolved, mut rest, mut links) = (PathBuf::new(), path, 0);
        loop {
            let mut parts = rest.components();
            let Some(part) = parts.next() else { return Some(resolved) };
            let mut next = parts.as_path().to_owned();
            match part {
                Component::Normal(name) => match &self.items.get(&resolved.join(name))?.kind {
                    ItemKind::Link(_) if links == LINKS_MAX => return None,
                    ItemKind::Link(target) => (next, links) = (target.join(next), links + 1),
                    _ => resolved.push(name),
                },
                Component::ParentDir => drop(resolved.pop()),
                Component::RootDir => resolved.clear(),
                Component::CurDir | Component::Prefix(_) => {}
            }
            rest = next;
        }
    }
}

/// Returns a path of the archive without `.` and a leading `/`.
fn normal(path: &Path) -> Result<PathBuf, ContextError> {
    let bytes = path.as_os_str().as_bytes();
    if bytes.len() > PATH_BYTES_MAX || bytes.contains(&0) || path.components().any(|part| part == Component::ParentDir) {
        return Err(ContextError::Malformed);
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Reads a file independently of other readers.
struct Positioned<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for Positioned<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}
