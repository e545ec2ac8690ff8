//! The files of an image as its layers leave them, in memory: names, owners and the like, and where their content is.
//!
//! Links are followed as a container would see them, whose root is that of the tree: nothing in an archive leads out of it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use thiserror::Error;

use super::archive::{self, Data, Entry};
use super::ext4::{Attribute, LINK_MAX, NAME_MAX, Time};

/// The names by which a layer removes files of those below it (OCI image specification, layers).
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";
/// The most directories in one another.
const DEPTH_MAX: usize = 1000;
/// The most symbolic links on the way to a file, as in Linux.
const LINKS_MAX: usize = 40;
/// The memory that a tree may take, roughly: some four million files.
const MEMORY_MAX: usize = 1 << 30;
/// What a file takes beside its names and attributes.
const NODE: usize = 256;

/// Why a file cannot be in a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TreeError {
    #[error("what it lies in is no directory")]
    NotInDirectory,
    #[error("there are too many symbolic links on the way to it")]
    Loop,
    #[error("it lies in more than {DEPTH_MAX} directories")]
    Deep,
    #[error("its name is longer than {NAME_MAX} bytes, or has a zero in it")]
    Name,
    #[error("it is a hard link to a file that is not there")]
    NoTarget,
    #[error("it is a symbolic link without a target, or to a path longer than {LINK_MAX} bytes")]
    Target,
    #[error("there are more files than fit into memory")]
    TooMany,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeId(u32);

pub(super) const ROOT: NodeId = NodeId(0);

impl NodeId {
    /// Its place among all nodes, below [`Tree::len`].
    pub(super) fn index(self) -> usize {
        self.0 as usize
    }
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) about: About,
    pub(super) kind: Kind,
    /// The layer that has it, or of a directory, the last one that has anything in it.
    layer: u32,
}

#[derive(Clone, Debug, Default)]
pub(super) struct About {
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
    Characters { major: u32, minor: u32 },
    Blocks { major: u32, minor: u32 },
}

impl Kind {
    /// A directory with nothing in it.
    pub(super) fn directory() -> Self {
        Self::Directory(BTreeMap::new())
    }
}

/// Where the content of a file is.
#[derive(Debug)]
pub(super) enum Content {
    /// In the archive of that layer.
    Archive { layer: u32, data: Data },
    /// In a file of the host.
    Host { path: PathBuf, size: u64 },
    /// Here.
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
        let root = Node { about: directory(), kind: Kind::directory(), layer: 0 };
        Self { nodes: vec![root], layer: 0, memory: 0 }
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

    /// A path to something, for people.
    pub(super) fn path_of(&self, wanted: NodeId) -> String {
        let mut ahead = vec![(ROOT, String::new())];
        while let Some((id, path)) = ahead.pop() {
            if id == wanted {
                return path;
            }
            if let Kind::Directory(names) = &self.get(id).kind {
                ahead.extend(names.iter().map(|(name, id)| (*id, format!("{path}/{}", String::from_utf8_lossy(name)))));
            }
        }
        String::new()
    }

    /// What is put from here on lies over all that is there.
    pub(super) fn next_layer(&mut self) {
        self.layer += 1;
    }

    /// Puts an entry of a layer, or does away with what it says is gone.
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

    /// Puts an entry in the place of what was there. Directories keep what is in them.
    pub(super) fn put(&mut self, entry: Entry) -> Result<(), TreeError> {
        let (parent, name) = split(&entry.path);
        // The root is the image's own, whoever packed it: a temporary directory's mode would shut out its users.
        let Some(name) = name else { return Ok(()) };
        let name = Box::from(name);
        let parent = self.directory(parent)?;
        let kind = match entry.kind {
            archive::Kind::Directory => Kind::directory(),
            archive::Kind::File(data) => {
                self.take(data.runs.as_ref().map_or(0, |runs| size_of_val(&**runs)))?;
                Kind::File(Content::Archive { layer: self.layer, data })
            }
            archive::Kind::SymbolicLink(target) => Kind::Link(target),
            archive::Kind::Fifo => Kind::Fifo,
            archive::Kind::Characters { major, minor } => Kind::Characters { major, minor },
            archive::Kind::Blocks { major, minor } => Kind::Blocks { major, minor },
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
        self.insert(parent, name, About { permissions, user, group, modified, attributes }, kind).map(drop)
    }

    /// Puts a file into a directory under a name.
    pub(super) fn insert(&mut self, parent: NodeId, name: Box<[u8]>, about: About, kind: Kind) -> Result<NodeId, TreeError> {
        if let Kind::Link(target) = &kind
            && (target.is_empty() || target.len() > LINK_MAX || target.contains(&0))
        {
            return Err(TreeError::Target);
        }
        self.take(NODE + about.attributes.iter().map(|(name, value)| 64 + name.len() + value.len()).sum::<usize>())?;
        if let (Kind::Directory(_), Some(there)) = (&kind, self.child(parent, &name))
            && matches!(self.get(there).kind, Kind::Directory(_))
        {
            self.nodes[there.index()].about = about;
            self.nodes[there.index()].layer = self.layer;
            return Ok(there);
        }
        let id = NodeId(u32::try_from(self.nodes.len()).map_err(|_| TreeError::TooMany)?);
        self.nodes.push(Node { about, kind, layer: self.layer });
        self.name(parent, name, id)?;
        Ok(id)
    }

    /// Puts a file or a directory of root's, unless there is something already.
    pub(super) fn add(&mut self, path: &str, permissions: u16, kind: Kind) -> Result<(), TreeError> {
        let (parent, name) = split(path.as_bytes());
        let parent = self.directory(parent)?;
        let Some(name) = name.filter(|name| self.child(parent, name).is_none()) else { return Ok(()) };
        self.insert(parent, name.into(), About { permissions, ..About::default() }, kind).map(drop)
    }

    /// Gives a file one more name.
    pub(super) fn name(&mut self, parent: NodeId, name: Box<[u8]>, id: NodeId) -> Result<(), TreeError> {
        if name.len() > NAME_MAX || name.contains(&0) {
            return Err(TreeError::Name);
        }
        self.take(64 + name.len())?;
        match &mut self.nodes[parent.index()].kind {
            Kind::Directory(names) => names.insert(name, id),
            _ => return Err(TreeError::NotInDirectory),
        };
        Ok(())
    }

    /// The content of the file that a path leads to, if there is one.
    pub(super) fn file(&self, path: &[u8]) -> Result<Option<&Content>, TreeError> {
        Ok(self.follow(path)?.and_then(|found| match &self.get(found).kind {
            Kind::File(content) => Some(content),
            _ => None,
        }))
    }

    /// The directory that a path leads to, if there is one.
    fn find(&self, path: &[u8]) -> Result<Option<NodeId>, TreeError> {
        Ok(self.follow(path)?.filter(|found| matches!(self.get(*found).kind, Kind::Directory(_))))
    }

    fn follow(&self, path: &[u8]) -> Result<Option<NodeId>, TreeError> {
        let mut walk = Walk::along(path);
        match self.walk(&mut walk) {
            Ok(None) => Ok(walk.way.last().copied()),
            Ok(Some(_)) | Err(TreeError::NotInDirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The directory that a path leads to. What is missing on the way is made.
    fn directory(&mut self, path: &[u8]) -> Result<NodeId, TreeError> {
        let mut walk = Walk::along(path);
        while let Some(missing) = self.walk(&mut walk)? {
            let parent = walk.here();
            walk.way.push(self.insert(parent, missing.into(), directory(), Kind::directory())?);
        }
        for on_way in &walk.way {
            self.nodes[on_way.index()].layer = self.layer;
        }
        match self.get(walk.here()).kind {
            Kind::Directory(_) => Ok(walk.here()),
            _ => Err(TreeError::NotInDirectory),
        }
    }

    /// Goes on until the end of a path, or to the first name on it that is not there.
    fn walk(&self, walk: &mut Walk) -> Result<Option<Vec<u8>>, TreeError> {
        while let Some(name) = walk.ahead.pop() {
            if name == b".." {
                // The root is its own parent.
                walk.way.truncate((walk.way.len() - 1).max(1));
                continue;
            }
            let Kind::Directory(names) = &self.get(walk.here()).kind else { return Err(TreeError::NotInDirectory) };
            if walk.way.len() > DEPTH_MAX {
                return Err(TreeError::Deep);
            }
            match names.get(&name[..]) {
                None => return Ok(Some(name)),
                Some(id) => match &self.get(*id).kind {
                    Kind::Link(target) => walk.follow(target)?,
                    _ => walk.way.push(*id),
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

    /// Takes away what lower layers have under a name; what this one has there stays, whatever came first.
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

    fn take(&mut self, bytes: usize) -> Result<(), TreeError> {
        self.memory = self.memory.saturating_add(bytes);
        if self.memory > MEMORY_MAX { Err(TreeError::TooMany) } else { Ok(()) }
    }
}

/// What a directory is that no archive describes.
fn directory() -> About {
    About { permissions: 0o755, ..About::default() }
}

/// The way along a path: the directories so far, the root first, and the names ahead, the next one last.
struct Walk {
    way: Vec<NodeId>,
    ahead: Vec<Vec<u8>>,
    links: usize,
}

impl Walk {
    fn along(path: &[u8]) -> Self {
        Self { way: vec![ROOT], ahead: names(path).collect(), links: 0 }
    }

    fn here(&self) -> NodeId {
        self.way[self.way.len() - 1]
    }

    fn follow(&mut self, target: &[u8]) -> Result<(), TreeError> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(TreeError::Loop);
        }
        if target.starts_with(b"/") {
            self.way.truncate(1);
        }
        self.ahead.extend(names(target));
        Ok(())
    }
}

/// The names in a path, the last one first.
fn names(path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".").map(<[u8]>::to_vec)
}

/// The path of the directory that something is in, and its name there; the root, and what is above something, has none.
fn split(mut path: &[u8]) -> (&[u8], Option<&[u8]>) {
    while let Some(shorter) = path.strip_suffix(b"/").or_else(|| path.strip_suffix(b"/.")) {
        path = shorter;
    }
    let (parent, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
    (parent, Some(name).filter(|name| !matches!(**name, [] | [b'.'] | [b'.', b'.'])))
}
