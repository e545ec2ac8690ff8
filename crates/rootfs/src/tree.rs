//! In-memory file tree of an image after applying its layers: names, metadata and the location of each file's content.
//!
//! Symbolic links resolve against the root of the tree, as in a container, so no archive entry can escape it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use thiserror::Error;

use super::archive::{self, Data, Entry};
use super::ext4::{Attribute, LINK_MAX, NAME_MAX, Time};

/// File name markers for whiteouts: layer entries that delete files of lower layers (see the OCI image specification).
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Maximum directory nesting depth.
const DEPTH_MAX: usize = 1000;
/// Maximum number of symbolic links followed in one path, as in Linux.
const LINKS_MAX: usize = 40;
/// Approximate limit on a tree's memory use in bytes, enough for about four million files.
const MEMORY_MAX: usize = 1 << 30;
/// Estimated bytes of memory per file, excluding names and attributes.
const NODE_BYTES: usize = 256;

/// An error from adding a file to a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TreeError {
    #[error("a parent component of the file's path is not a directory")]
    NotInDirectory,
    #[error("too many levels of symbolic links")]
    Loop,
    #[error("the file is nested more than {DEPTH_MAX} directories deep")]
    Deep,
    #[error("file name is longer than {NAME_MAX} bytes or contains a NUL byte")]
    Name,
    #[error("hard link target is missing or is a directory")]
    NoTarget,
    #[error("symbolic link target is empty, contains a NUL byte or is longer than {LINK_MAX} bytes")]
    Target,
    #[error("the root file system has too many files to hold in memory")]
    TooMany,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeId(u32);

pub(super) const ROOT: NodeId = NodeId(0);

impl NodeId {
    /// Index of the node, less than [`Tree::len`].
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) meta: FileMeta,
    pub(super) kind: Kind,
    /// The layer that added the node. For a directory, the last layer that added anything under it.
    layer: u32,
}

#[derive(Clone, Debug, Default)]
pub(super) struct FileMeta {
    pub(super) permissions: u16,
    pub(super) user: u32,
    pub(super) group: u32,
    pub(super) modified: Time,
    pub(super) attributes: Vec<Attribute>,
}

#[derive(Debug)]
pub(super) enum Kind {
    Directory(BTreeMap<Box<[u8]>, NodeId>),
    File(Content),
    Link(Vec<u8>),
    Fifo,
    CharDevice { major: u32, minor: u32 },
    BlockDevice { major: u32, minor: u32 },
}

impl Kind {
    /// Returns an empty directory.
    pub(super) fn directory() -> Self {
        Self::Directory(BTreeMap::new())
    }
}

/// Location of a file's content.
#[derive(Debug)]
pub(super) enum Content {
    /// The content is in the archive of the given layer.
    Archive { layer: u32, data: Data },
    /// The content is in a file on the host.
    Host { path: PathBuf, size: u64 },
    /// The content is in memory.
    Bytes(Vec<u8>),
}

#[derive(Debug)]
pub(super) struct Tree {
    nodes: Vec<Node>,
    layer: u32,
    memory: usize,
}

impl Tree {
    pub(super) fn new() -> Self {
        let root = Node { meta: directory(), kind: Kind::directory(), layer: 0 };
        Self { nodes: vec![root], layer: 0, memory: 0 }
    }

    pub(super) fn with_root_permissions(permissions: u16) -> Self {
        let mut tree = Self::new();
        tree.nodes[ROOT.index()].meta.permissions = permissions;
        tree
    }

    pub(super) fn get(&self, id: NodeId) -> &Node {
        &self.nodes[id.index()]
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(&self.get(ROOT).kind, Kind::Directory(names) if names.is_empty())
    }

    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns a path to the node, for messages.
    pub(super) fn path_of(&self, wanted: NodeId) -> String {
        let mut pending = vec![(ROOT, String::new())];
        while let Some((id, path)) = pending.pop() {
            if id == wanted {
                return path;
            }
            if let Kind::Directory(names) = &self.get(id).kind {
                pending.extend(names.iter().map(|(name, id)| (*id, format!("{path}/{}", String::from_utf8_lossy(name)))));
            }
        }
        String::new()
    }

    /// Starts a new layer on top of the existing ones.
    pub(super) fn next_layer(&mut self) {
        self.layer += 1;
    }

    /// Applies a layer entry: adds a file or processes a whiteout.
    pub(super) fn apply(&mut self, entry: Entry) -> Result<(), TreeError> {
        let (parent, name) = split(&entry.path);
        let Some(hidden) = name.and_then(|name| name.strip_prefix(WHITEOUT)) else { return self.put(entry) };
        let Some(parent) = self.find(parent)? else { return Ok(()) };
        if name == Some(OPAQUE) {
            self.hide_all(parent);
        } else {
            self.hide(parent, hidden);
        }
        Ok(())
    }

    /// Adds an entry, replacing any existing one. A directory that replaces a directory keeps its children.
    pub(super) fn put(&mut self, entry: Entry) -> Result<(), TreeError> {
        let (parent, name) = split(&entry.path);
        // Ignore an entry for the root directory. It often has the restrictive mode of the temporary directory that was
        // archived, which would lock out the guest's users.
        let Some(name) = name else { return Ok(()) };
        let name = Box::from(name);
        let parent = self.directory(parent)?;
        let kind = match entry.kind {
            archive::Kind::Directory => Kind::directory(),
            archive::Kind::File(data) => {
                self.charge_memory(data.runs.as_ref().map_or(0, |runs| size_of_val(&**runs)))?;
                Kind::File(Content::Archive { layer: self.layer, data })
            }
            archive::Kind::SymbolicLink(target) => Kind::Link(target),
            archive::Kind::Fifo => Kind::Fifo,
            archive::Kind::CharDevice { major, minor } => Kind::CharDevice { major, minor },
            archive::Kind::BlockDevice { major, minor } => Kind::BlockDevice { major, minor },
            archive::Kind::HardLink(target) => {
                let (target, last) = split(&target);
                let found = match self.find(target)? {
                    Some(directory) => last.and_then(|last| self.child(directory, last)),
                    None => None,
                };
                let found = found.filter(|found| !matches!(self.get(*found).kind, Kind::Directory(_)));
                return self.name(parent, name, found.ok_or(TreeError::NoTarget)?);
            }
        };
        let Entry { permissions, user, group, modified, attributes, .. } = entry;
        self.insert(parent, name, FileMeta { permissions, user, group, modified, attributes }, kind).map(drop)
    }

    /// Like [`Self::put`], but an entry for the root directory sets its metadata.
    pub(super) fn put_with_root(&mut self, entry: Entry) -> Result<(), TreeError> {
        let is_root = entry.path.iter().all(|byte| matches!(byte, b'.' | b'/')) && split(&entry.path).1.is_none();
        if !(is_root && matches!(entry.kind, archive::Kind::Directory)) {
            return self.put(entry);
        }

        let Entry { permissions, user, group, modified, attributes, .. } = entry;
        self.nodes[ROOT.index()].meta = FileMeta { permissions, user, group, modified, attributes };
        Ok(())
    }

    /// Inserts a file into a directory.
    pub(super) fn insert(&mut self, parent: NodeId, name: Box<[u8]>, meta: FileMeta, kind: Kind) -> Result<NodeId, TreeError> {
        if let Kind::Link(target) = &kind
            && (target.is_empty() || target.len() > LINK_MAX || target.contains(&0))
        {
            return Err(TreeError::Target);
        }
        self.charge_memory(
            NODE_BYTES + meta.attributes.iter().map(|(name, value)| 64 + name.len() + value.len()).sum::<usize>(),
        )?;
        if let (Kind::Directory(_), Some(existing)) = (&kind, self.child(parent, &name))
            && matches!(self.get(existing).kind, Kind::Directory(_))
        {
            self.nodes[existing.index()].meta = meta;
            self.nodes[existing.index()].layer = self.layer;
            return Ok(existing);
        }
        let id = NodeId(u32::try_from(self.nodes.len()).map_err(|_| TreeError::TooMany)?);
        self.nodes.push(Node { meta, kind, layer: self.layer });
        self.name(parent, name, id)?;
        Ok(id)
    }

    /// Adds a file or directory owned by root, unless the path already exists.
    pub(super) fn add(&mut self, path: &str, permissions: u16, kind: Kind) -> Result<(), TreeError> {
        let (parent, name) = split(path.as_bytes());
        let parent = self.directory(parent)?;
        let Some(name) = name.filter(|name| self.child(parent, name).is_none()) else { return Ok(()) };
        self.insert(parent, name.into(), FileMeta { permissions, ..FileMeta::default() }, kind).map(drop)
    }

    /// Adds a file owned by root, in place of anything at its path.
    pub(super) fn replace(&mut self, path: &str, permissions: u16, content: Content) -> Result<(), TreeError> {
        let (parent, name) = split(path.as_bytes());
        let parent = self.directory(parent)?;
        let meta = FileMeta { permissions, ..FileMeta::default() };
        self.insert(parent, name.ok_or(TreeError::Name)?.into(), meta, Kind::File(content)).map(drop)
    }

    /// Adds a directory entry for an existing node, as a hard link does.
    pub(super) fn name(&mut self, parent: NodeId, name: Box<[u8]>, id: NodeId) -> Result<(), TreeError> {
        if name.len() > NAME_MAX || name.contains(&0) {
            return Err(TreeError::Name);
        }
        self.charge_memory(64 + name.len())?;
        match &mut self.nodes[parent.index()].kind {
            Kind::Directory(names) => names.insert(name, id),
            _ => return Err(TreeError::NotInDirectory),
        };
        Ok(())
    }

    /// Returns the content of the regular file at `path`, if there is one.
    pub(super) fn file(&self, path: &[u8]) -> Result<Option<&Content>, TreeError> {
        Ok(self.follow(path)?.and_then(|found| match &self.get(found).kind {
            Kind::File(content) => Some(content),
            _ => None,
        }))
    }

    /// Returns the directory at `path`, if there is one.
    fn find(&self, path: &[u8]) -> Result<Option<NodeId>, TreeError> {
        Ok(self.follow(path)?.filter(|found| matches!(self.get(*found).kind, Kind::Directory(_))))
    }

    fn follow(&self, path: &[u8]) -> Result<Option<NodeId>, TreeError> {
        let mut walk = Walk::along(path);
        match self.walk(&mut walk) {
            Ok(None) => Ok(walk.entered.last().copied()),
            Ok(Some(_)) | Err(TreeError::NotInDirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the directory at `path`, creating missing directories.
    fn directory(&mut self, path: &[u8]) -> Result<NodeId, TreeError> {
        let mut walk = Walk::along(path);
        while let Some(missing) = self.walk(&mut walk)? {
            let parent = walk.current();
            walk.entered.push(self.insert(parent, missing.into(), directory(), Kind::directory())?);
        }
        for ancestor in &walk.entered {
            self.nodes[ancestor.index()].layer = self.layer;
        }
        match self.get(walk.current()).kind {
            Kind::Directory(_) => Ok(walk.current()),
            _ => Err(TreeError::NotInDirectory),
        }
    }

    /// Resolves a path as far as it exists. Returns the first missing component, if any.
    fn walk(&self, walk: &mut Walk) -> Result<Option<Vec<u8>>, TreeError> {
        while let Some(name) = walk.pending.pop() {
            if name == b".." {
                // `..` leaves the current directory, except at the root, which is its own parent.
                walk.entered.truncate((walk.entered.len() - 1).max(1));
                continue;
            }
            let Kind::Directory(names) = &self.get(walk.current()).kind else { return Err(TreeError::NotInDirectory) };
            if walk.entered.len() > DEPTH_MAX {
                return Err(TreeError::Deep);
            }
            match names.get(&name[..]) {
                None => return Ok(Some(name)),
                Some(id) => match &self.get(*id).kind {
                    Kind::Link(target) => walk.follow(target)?,
                    _ => walk.entered.push(*id),
                },
            }
        }
        Ok(None)
    }

    fn child(&self, directory: NodeId, name: &[u8]) -> Option<NodeId> {
        match &self.get(directory).kind {
            Kind::Directory(names) => names.get(name).copied(),
            _ => None,
        }
    }

    /// Applies a whiteout: removes the files that lower layers have at or below `name`. Files of the current layer stay,
    /// regardless of their order in the archive.
    fn hide(&mut self, parent: NodeId, name: &[u8]) {
        let Some(id) = self.child(parent, name) else { return };
        if self.get(id).layer == self.layer {
            self.hide_all(id);
        } else if let Kind::Directory(names) = &mut self.nodes[parent.index()].kind {
            names.remove(name);
        }
    }

    fn hide_all(&mut self, directory: NodeId) {
        if let Kind::Directory(names) = &self.get(directory).kind {
            let names: Vec<Box<[u8]>> = names.keys().cloned().collect();
            names.iter().for_each(|name| self.hide(directory, name));
        }
    }

    fn charge_memory(&mut self, bytes: usize) -> Result<(), TreeError> {
        self.memory = self.memory.saturating_add(bytes);
        if self.memory > MEMORY_MAX { Err(TreeError::TooMany) } else { Ok(()) }
    }
}

/// Default metadata for a directory that has no archive entry.
fn directory() -> FileMeta {
    FileMeta { permissions: 0o755, ..FileMeta::default() }
}

/// State of a path lookup: the directories entered so far (root first), and the remaining components (next one last).
struct Walk {
    entered: Vec<NodeId>,
    pending: Vec<Vec<u8>>,
    links: usize,
}

impl Walk {
    fn along(path: &[u8]) -> Self {
        Self { entered: vec![ROOT], pending: names(path).collect(), links: 0 }
    }

    fn current(&self) -> NodeId {
        self.entered[self.entered.len() - 1]
    }

    fn follow(&mut self, target: &[u8]) -> Result<(), TreeError> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(TreeError::Loop);
        }
        if target.starts_with(b"/") {
            self.entered.truncate(1);
        }
        self.pending.extend(names(target));
        Ok(())
    }
}

/// Returns the components of a path in reverse order.
fn names(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".").map(<[u8]>::to_vec)
}

/// Splits a path into parent and file name. The root and paths that end in `..` have no file name.
fn split(mut path: &[u8]) -> (&[u8], Option<&[u8]>) {
    while let Some(shorter) = path.strip_suffix(b"/").or_else(|| path.strip_suffix(b"/.")) {
        path = shorter;
    }
    let (parent, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
    (parent, Some(name).filter(|name| !matches!(**name, [] | [b'.'] | [b'.', b'.'])))
}
