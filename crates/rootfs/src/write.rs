//! Writes a tree as an ext4 image. Each archive is read a second time, sequentially, for the files that remain in the tree.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use types::MemorySize;

use super::archive::{Run, Source};
use super::error::RootfsError;
use super::ext4::{self, BLOCK, Ext4Error, FIRST_INODE, Inode, Layout, Writer};
use super::message::{escaped, warn};
use super::packed::Packed;
use super::tree::{Content, Kind, Node, NodeId, ROOT, Tree};

const BUFFER_BYTES: usize = 1 << 16;

/// Writes the tree into an empty file. `archives` holds the name and archive of each layer. The disk has `disk_bytes`, or by
/// default is sized to fit the content.
pub(super) fn write(
    tree: &Tree,
    archives: &[(PathBuf, Packed)],
    to: File,
    path: &Path,
    disk_bytes: Option<u64>,
) -> Result<(), RootfsError> {
    let plan = Plan::of(tree);
    let enough = Layout::of_content(plan.blocks, plan.order.len() as u64);
    let bytes = disk_bytes.unwrap_or(enough.bytes());
    if bytes > MemorySize::MAX {
        return Err(RootfsError::TooLarge { bytes });
    }
    let layout = disk_bytes.map_or(enough, |bytes| Layout::of_size(bytes, plan.order.len() as u64));
    let too_small = || RootfsError::TooSmall { requested: layout.bytes(), enough: enough.bytes() };
    if layout.data_blocks() == 0 || layout.inodes() < u64::from(plan.last) {
        return Err(too_small());
    }
    let failed = |of: Option<NodeId>, error: Ext4Error| match error {
        Ext4Error::Full => too_small(),
        Ext4Error::Io(source) => RootfsError::temporary(source),
        Ext4Error::Read(source) => RootfsError::Io { path: path.to_owned(), source },
        Ext4Error::Acl | Ext4Error::Attributes { .. } | Ext4Error::HardLinks { .. } => {
            let file = of.map_or_else(String::new, |of| tree.path_of(of));
            RootfsError::Unstorable { path: path.to_owned(), file, what: error.to_string() }
        }
    };
    warn_of_unsupported_attributes(tree, &plan, path);
    let mut writer = Writer::begin(to, layout).map_err(|error| failed(None, error.into()))?;
    let mut in_archives: Vec<Vec<(u64, NodeId)>> = archives.iter().map(|_| Vec::new()).collect();
    for (id, parent) in &plan.order {
        let node = tree.get(*id);
        let inode = plan.inode(*id, node);
        let done = match &node.kind {
            Kind::Directory(names) => {
                let names = names.iter().map(|(name, id)| (&**name, plan.numbers[id.index()], kind(tree.get(*id))));
                writer.directory(&inode, *parent, names)
            }
            Kind::Link(target) => writer.link(&inode, target),
            Kind::Fifo => writer.special(&inode, ext4::Kind::Fifo, 0, 0),
            Kind::CharDevice { major, minor } => writer.special(&inode, ext4::Kind::CharDevice, *major, *minor),
            Kind::BlockDevice { major, minor } => writer.special(&inode, ext4::Kind::BlockDevice, *major, *minor),
            Kind::File(Content::Archive { layer, data }) => {
                in_archives[*layer as usize].push((data.at, *id));
                Ok(())
            }
            Kind::File(Content::Bytes(bytes)) => copy(&mut writer, &inode, &mut &bytes[..], bytes.len() as u64, None),
            Kind::File(Content::Host { path, size }) => {
                let at = |source| RootfsError::Io { path: path.clone(), source };
                match copy(&mut writer, &inode, &mut File::open(path).map_err(at)?, *size, None) {
                    Err(Ext4Error::Read(source)) => return Err(at(source)),
                    other => other,
                }
            }
        };
        done.map_err(|error| failed(Some(*id), error))?;
    }
    for ((path, packed), mut files) in archives.iter().zip(in_archives) {
        let at = |source| RootfsError::Io { path: path.clone(), source };
        files.sort_unstable();
        let (mut from, mut position) = (packed.open().map_err(at)?, 0);
        for (begin, id) in files {
            let node = tree.get(id);
            let Kind::File(Content::Archive { data, .. }) = &node.kind else { continue };
            from.skip(begin - position).map_err(at)?;
            let runs = data.runs.as_deref();
            copy(&mut writer, &plan.inode(id, node), &mut from, data.size, runs).map_err(|error| failed(Some(id), error))?;
            position = begin + runs.map_or(data.size, |runs| runs.iter().map(|run| run.length).sum());
        }
    }
    writer.end(plan.last).map_err(|error| failed(None, error))
}

fn warn_of_unsupported_attributes(tree: &Tree, plan: &Plan, path: &Path) {
    let mut files = plan.order.iter().filter_map(|(id, _)| {
        let (name, _) = tree.get(*id).meta.attributes.iter().find(|(name, _)| !ext4::is_supported_attribute(name))?;
        Some((*id, name))
    });
    if let Some((id, name)) = files.next() {
        warn(&format!(
            "{}: extended attributes that Linux does not support are left out, such as {} of {} (files affected: {})",
            path.display(),
            escaped(&String::from_utf8_lossy(name)),
            escaped(&tree.path_of(id)),
            files.count() + 1,
        ));
    }
}

/// Writes a file whose data runs are stored back to back in `from`.
fn copy(to: &mut Writer, inode: &Inode<'_>, from: &mut dyn Read, size: u64, runs: Option<&[Run]>) -> Result<(), Ext4Error> {
    let (mut content, mut buffer) = (to.file(), vec![0; BUFFER_BYTES]);
    for run in runs.unwrap_or(&[Run { offset: 0, length: size }]) {
        let (mut offset, end) = (run.offset, run.offset + run.length);
        while offset < end {
            let most = usize::try_from(end - offset).unwrap_or(BUFFER_BYTES).min(BUFFER_BYTES);
            match from.read(&mut buffer[..most]) {
                Ok(0) => return Err(Ext4Error::Read(io::ErrorKind::UnexpectedEof.into())),
                Ok(count) => {
                    content.write_at(offset, &buffer[..count])?;
                    offset += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(Ext4Error::Read(error)),
            }
        }
    }
    content.end(inode, ext4::Kind::File, size)
}

/// Inode numbers for all files, and the space that they need.
struct Plan {
    /// Inode number by node index. 0 for nodes that are no longer reachable.
    numbers: Vec<u32>,
    /// Hard link count by node index.
    links: Vec<u32>,
    /// All reachable nodes, each with the inode of a parent directory.
    order: Vec<(NodeId, u32)>,
    last: u32,
    blocks: u64,
}

impl Plan {
    fn of(tree: &Tree) -> Self {
        let (numbers, links) = (vec![0; tree.len()], vec![0; tree.len()]);
        let mut plan = Self { numbers, links, order: vec![(ROOT, ext4::ROOT)], last: FIRST_INODE - 1, blocks: 0 };
        plan.numbers[ROOT.index()] = ext4::ROOT;
        // A directory has two links, its name and `.`, plus one for each subdirectory.
        plan.links[ROOT.index()] = 2;
        let mut next = 0;
        while let Some((id, _)) = plan.order.get(next).copied() {
            next += 1;
            let node = tree.get(id);
            plan.blocks += blocks(node);
            let Kind::Directory(names) = &node.kind else { continue };
            for child in names.values() {
                let is_directory = matches!(tree.get(*child).kind, Kind::Directory(_));
                plan.links[child.index()] += if is_directory { 2 } else { 1 };
                plan.links[id.index()] += u32::from(is_directory);
                if plan.numbers[child.index()] == 0 {
                    plan.last += 1;
                    plan.numbers[child.index()] = plan.last;
                    plan.order.push((*child, plan.numbers[id.index()]));
                }
            }
        }
        plan
    }

    fn inode<'a>(&self, id: NodeId, node: &'a Node) -> Inode<'a> {
        Inode {
            number: self.numbers[id.index()],
            permissions: node.meta.permissions,
            user: node.meta.user,
            group: node.meta.group,
            modified: node.meta.modified,
            links: self.links[id.index()],
            attributes: &node.meta.attributes,
        }
    }
}

/// Returns an upper bound on the blocks that a node needs, excluding extent tree blocks.
fn blocks(node: &Node) -> u64 {
    let content = match &node.kind {
        Kind::Directory(names) => ext4::directory_blocks(names.keys().map(|name| name.len())),
        Kind::Link(_) => 1,
        Kind::File(Content::Archive { data, .. }) => match &data.runs {
            None => data.size.div_ceil(BLOCK as u64),
            Some(runs) => runs.iter().map(|run| run.length.div_ceil(BLOCK as u64) + 1).sum(),
        },
        Kind::File(Content::Host { size, .. }) => size.div_ceil(BLOCK as u64),
        Kind::File(Content::Bytes(bytes)) => bytes.len().div_ceil(BLOCK) as u64,
        Kind::Fifo | Kind::CharDevice { .. } | Kind::BlockDevice { .. } => 0,
    };
    content + u64::from(!node.meta.attributes.is_empty())
}

fn kind(node: &Node) -> ext4::Kind {
    match node.kind {
        Kind::Directory(_) => ext4::Kind::Directory,
        Kind::File(_) => ext4::Kind::File,
        Kind::Link(_) => ext4::Kind::Link,
        Kind::Fifo => ext4::Kind::Fifo,
        Kind::CharDevice { .. } => ext4::Kind::CharDevice,
        Kind::BlockDevice { .. } => ext4::Kind::BlockDevice,
    }
}
