//! The requests that a tree serves. Each handles many paths, because it may be a round trip to another host.
//!
//! The agents of different builds exchange these types, so their encoding must not change.

use std::collections::BTreeMap;
use std::io;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};
use types::Digest;

use crate::compare::Summary;

/// An absolute path within a tree, without a trailing slash. The root is empty. Directories sort before their contents.
pub(crate) type TreePath = Vec<u8>;
/// Number and ID of a batch of the [journal](super::journal).
pub(crate) type Batch = (u64, u64);

/// Maximum number of paths in a request.
pub(super) const PATHS_MAX: usize = 512;
/// Maximum bytes of file content in a request or response.
pub(super) const CONTENT_BYTES_MAX: u64 = 1 << 20;
/// The bits of [`Node::inode`] that have the device of a tmpfs, or of an overlay's layer. They are 0 on a disk.
pub(super) const LAYER_BITS: std::ops::Range<u32> = 36..56;

/// A file of any type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Node {
    /// File type and permissions, as in `st_mode`. 0 for a path on another file system.
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) attributes: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The size of a regular file, or the number of a device.
    pub(super) size: u64,
    /// The target of a symbolic link.
    pub(super) target: Vec<u8>,
    pub(super) inode: u64,
    pub(super) links: u32,
    /// Times of the last modification and the last status change.
    pub(super) times: [(i64, u32); 2],
}

impl Node {
    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind() == FileType::Directory
    }

    pub(super) fn is_file(&self) -> bool {
        self.kind() == FileType::RegularFile
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.mode == 0
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.inode & ((1_u64 << LAYER_BITS.end) - (1_u64 << LAYER_BITS.start)) != 0
    }

    pub(super) fn has_metadata_of(&self, other: &Self) -> bool {
        (self.mode, self.owner, &self.attributes) == (other.mode, other.owner, &other.attributes)
    }

    /// Whether the contents are equal, as far as that can be told without reading them.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        (self.kind(), self.size, &self.target) == (other.kind(), other.size, &other.target)
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary { mode: self.mode, uid: self.owner.0, gid: self.owner.1, size: if self.is_file() { self.size } else { 0 } }
    }
}

/// A part of a file: its path, an offset and a length.
pub(super) type Range = (TreePath, u64, u64);

/// The change of one path in a merge.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(super) path: TreePath,
    /// The entry that the merge expects at the path.
    pub(super) old: Option<Node>,
    pub(super) new: Option<Node>,
    /// The number of the staged file with the content. Steps with the same number become hard links.
    pub(super) content: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Returns the newest of these batches that the journal has, and a sample of its own.
    Match(Vec<Batch>),
    /// Returns the paths that have changed after a batch.
    Changed(Option<u64>),
    /// Returns the nodes at these paths. Symbolic links are not followed in any component.
    Stat(Vec<TreePath>),
    /// Returns the names in these directories.
    List(Vec<TreePath>),
    Digest(Vec<TreePath>),
    Read(Vec<Range>),
    /// Writes parts of staged files: the file's number, an offset and the data. A file is staged on the root file system
    /// unless an earlier `Plan` has placed it in a volume.
    Write(Vec<(u32, u64, Vec<u8>)>),
    /// Adds steps for the next commit.
    Plan(Vec<Step>),
    /// Carries out all steps, or none.
    Commit,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Matched(Option<u64>, Vec<Batch>),
    Changed(Changed),
    Nodes(Vec<Option<Node>>),
    Names(Vec<Vec<Vec<u8>>>),
    Digests(Vec<Option<Digest>>),
    Contents(Vec<Vec<u8>>),
}

/// Paths that may have changed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Changed {
    /// Each path, and whether everything below it may have changed too.
    pub(super) paths: Vec<(TreePath, bool)>,
    /// Whether nothing else has changed.
    pub(super) is_complete: bool,
}

/// A file tree.
pub(crate) trait Tree {
    fn call(&mut self, request: Request) -> io::Result<Response>;
}

/// Sends `paths` in as many requests as necessary, and returns one result for each.
fn for_each<T>(
    tree: &mut dyn Tree,
    paths: &[TreePath],
    request: fn(Vec<TreePath>) -> Request,
    results: fn(Response) -> Option<Vec<T>>,
) -> io::Result<Vec<T>> {
    let mut all = Vec::with_capacity(paths.len());
    for part in paths.chunks(PATHS_MAX) {
        all.extend(results(tree.call(request(part.to_vec()))?).filter(|of| of.len() == part.len()).ok_or_else(unexpected)?);
    }
    Ok(all)
}

pub(super) fn stat(tree: &mut dyn Tree, paths: &[TreePath]) -> io::Result<Vec<Option<Node>>> {
    for_each(tree, paths, Request::Stat, |response| if let Response::Nodes(nodes) = response { Some(nodes) } else { None })
}

/// Returns the digest of each regular file, or `None` if it is gone.
pub(super) fn digests(tree: &mut dyn Tree, paths: &[TreePath]) -> io::Result<Vec<Option<Digest>>> {
    for_each(tree, paths, Request::Digest, |response| if let Response::Digests(all) = response { Some(all) } else { None })
}

/// Returns the paths of everything in these directories.
pub(super) fn children(tree: &mut dyn Tree, directories: &[TreePath]) -> io::Result<Vec<TreePath>> {
    let names = for_each(tree, directories, Request::List, |of| if let Response::Names(all) = of { Some(all) } else { None })?;
    if !names.iter().flatten().all(|name| is_name(name)) {
        return Err(unexpected());
    }
    let paths = directories.iter().zip(names).flat_map(|(path, names)| names.into_iter().map(|name| join(path, &name)));
    Ok(paths.collect())
}

/// Reads whole files, and passes each part to `take` with the file's index and the part's offset, a request's worth at a time.
pub(super) fn read_files(
    tree: &mut dyn Tree,
    files: &[(&TreePath, u64)],
    mut take: impl FnMut(Vec<(usize, u64, Vec<u8>)>) -> io::Result<()>,
) -> io::Result<()> {
    let parts = files.iter().enumerate().flat_map(|(index, (_, size))| {
        let offsets = (0..size.div_ceil(CONTENT_BYTES_MAX).max(1)).map(|number| number * CONTENT_BYTES_MAX);
        offsets.map(move |offset| (index, offset, CONTENT_BYTES_MAX.min(size - offset)))
    });
    let mut parts = parts.peekable();
    while parts.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(part) = parts.next_if(|(.., len)| batch.len() < PATHS_MAX && bytes + len <= CONTENT_BYTES_MAX) {
            bytes += part.2;
            batch.push(part);
        }
        let ranges = batch.iter().map(|(index, offset, len)| (files[*index].0.clone(), *offset, *len)).collect();
        match tree.call(Request::Read(ranges))? {
            Response::Contents(contents) if contents.len() == batch.len() => {
                take(batch.into_iter().zip(contents).map(|((index, offset, _), data)| (index, offset, data)).collect())?;
            }
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}

/// Returns the contents of files.
pub(super) fn contents(tree: &mut dyn Tree, files: &[(&TreePath, u64)]) -> io::Result<Vec<Vec<u8>>> {
    let mut all = vec![Vec::new(); files.len()];
    read_files(tree, files, |parts| {
        parts.into_iter().for_each(|(index, _, data)| all[index].extend(data));
        Ok(())
    })?;
    Ok(all)
}

pub(super) fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the other machine's agent")
}

fn is_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/') && !name.contains(&0)
}

/// Whether a path is absolute and stays within its tree.
pub(super) fn is_valid(path: &[u8]) -> bool {
    path.is_empty() || path.strip_prefix(b"/").is_some_and(|rest| rest.split(|byte| *byte == b'/').all(is_name))
}

pub(super) fn join(directory: &[u8], name: &[u8]) -> TreePath {
    [directory, b"/", name].concat()
}

/// Returns the directories above a path, outermost first and without the root.
pub(super) fn ancestors(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    (1..path.len()).filter(|at| path[*at] == b'/').map(|at| &path[..at])
}

/// Whether `path` is `directory` or below it.
pub(super) fn is_within(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest[0] == b'/')
}

/// Returns the index of the innermost of these mount points that a path is within.
pub(super) fn volume_of(volumes: &[TreePath], path: &[u8]) -> Option<usize> {
    (0..volumes.len()).filter(|index| is_within(path, &volumes[*index])).max_by_key(|index| volumes[*index].len())
}

/// Returns the range of the paths below a directory.
pub(super) fn below(directory: &[u8]) -> std::ops::Range<TreePath> {
    [directory, b"/"].concat()..[directory, b"0"].concat()
}

/// Adds a path to an error.
pub(super) fn at(path: &[u8], error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    io::Error::new(error.kind(), format!("{:.500}: {error}", path.escape_ascii().to_string()))
}
