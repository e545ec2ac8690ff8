//! Writes a tree as an ext4 image. Each archive is read a second time, sequentially, for the files that remain in the tree.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use types::DiskSize;

use super::archive::{Run, Source};
use super::error::RootfsError;
use super::ext4::{self, Ext4Error, Inode, Layout, Writer};
use super::message::{escaped, warn};
use super::packed::Packed;
use super::plan::{Places, Plan};
use super::tree::{Content, Kind, Node, NodeId, Tree};

const BUFFER_BYTES: usize = 1 << 16;
/// The smallest size of a volume for which none is given, in bytes. Its free space costs nothing.
const VOLUME_BYTES: u64 = 10 << 30;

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
    let (inodes, padding) = (plan.order.len() as u64, plan.padding());
    let enough = Layout::of_content(plan.blocks, 0, inodes).bytes();
    let bytes = disk_bytes.unwrap_or(enough);
    if bytes > DiskSize::MAX {
        return Err(RootfsError::TooLarge { bytes });
    }
    let padded = Layout::of_content(plan.blocks, padding, inodes).bytes();
    let layout = Layout::of_size(disk_bytes.unwrap_or(padded.min(DiskSize::MAX)), inodes);
    let image = Image { tree, archives, path, plan: &plan, layout, enough, has_journal: false };
    if layout.data_blocks() == 0 || layout.inodes() < u64::from(plan.last) {
        return Err(image.too_small());
    }
    warn_of_unsupported_attributes(tree, &plan, path);
    let places = plan.places(layout.aligned_blocks());
    let is_aligned = match fill(&image, &places, to.try_clone().map_err(RootfsError::temporary)?) {
        // The plan cannot foresee extent trees, which depend on the holes in a file. A dense layout may have room for them.
        Err(RootfsError::TooSmall { .. }) if places.end > 0 => fill(&image, &Places::default(), to).map(|()| false)?,
        result => result.map(|()| plan.blocks + padding <= layout.aligned_blocks())?,
    };
    if !is_aligned && padded <= DiskSize::MAX {
        warn(&format!(
            "{}: the disk is too small to align all files, so this template shares less storage with others; {} MiB is enough",
            path.display(),
            padded >> 20,
        ));
    }
    Ok(())
}

/// Writes the tree as a volume, which has a journal. By default it has twice the size that the tree needs, and at least 10 GiB.
pub(super) fn write_volume(
    tree: &Tree,
    archives: &[(PathBuf, Packed)],
    to: File,
    path: &Path,
    size_bytes: Option<u64>,
) -> Result<(), RootfsError> {
    let plan = Plan::of(tree);
    let inodes = plan.order.len() as u64;
    // Its spare space has room for the journal.
    let enough = Layout::of_content(plan.blocks, 0, inodes).bytes();
    let bytes = size_bytes.unwrap_or((2 * enough).clamp(VOLUME_BYTES, DiskSize::MAX));
    let layout = Layout::of_size(bytes, inodes);
    let image = Image { tree, archives, path, plan: &plan, layout, enough, has_journal: true };
    if layout.data_blocks() == 0 || layout.inodes() < u64::from(plan.last) {
        return Err(image.too_small());
    }
    let file = || to.try_clone().map_err(RootfsError::temporary);
    match fill(&image, &plan.places(layout.aligned_blocks()), file()?) {
        Err(RootfsError::VolumeTooSmall { .. }) => fill(&image, &Places::default(), file()?),
        result => result,
    }?;
    to.set_len(bytes).map_err(RootfsError::temporary)
}

/// The inputs for writing an image.
struct Image<'a> {
    tree: &'a Tree,
    archives: &'a [(PathBuf, Packed)],
    path: &'a Path,
    plan: &'a Plan,
    layout: Layout,
    /// A disk size in bytes on which the tree fits.
    enough: u64,
    has_journal: bool,
}

impl Image<'_> {
    fn too_small(&self) -> RootfsError {
        let (requested, enough) = (self.layout.bytes(), self.enough);
        if self.has_journal {
            RootfsError::VolumeTooSmall { requested, enough }
        } else {
            RootfsError::TooSmall { requested, enough }
        }
    }
}

/// Writes the image with its files at `places`, replacing the content of `to`.
fn fill(image: &Image<'_>, places: &Places, to: File) -> Result<(), RootfsError> {
    let Image { tree, archives, path, plan, layout, .. } = *image;
    let failed = |of: Option<NodeId>, error: Ext4Error| match error {
        Ext4Error::Full => image.too_small(),
        Ext4Error::Io(source) => RootfsError::temporary(source),
        Ext4Error::Read(source) => RootfsError::Io { path: path.to_owned(), source },
        Ext4Error::Acl | Ext4Error::Attributes { .. } | Ext4Error::HardLinks { .. } => {
            let file = of.map_or_else(String::new, |of| tree.path_of(of));
            RootfsError::Unstorable { path: path.to_owned(), file, what: error.to_string() }
        }
    };
    let mut writer = Writer::begin(to, layout, places.end).map_err(|error| failed(None, error.into()))?;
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
            Kind::File(Content::Bytes(bytes)) => {
                copy(writer.file(places.of(*id)), &inode, &mut &bytes[..], bytes.len() as u64, None)
            }
            Kind::File(Content::Host { path, size }) => {
                let at = |source| RootfsError::Io { path: path.clone(), source };
                match copy(writer.file(places.of(*id)), &inode, &mut File::open(path).map_err(at)?, *size, None) {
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
            copy(writer.file(places.of(id)), &plan.inode(id, node), &mut from, data.size, runs)
                .map_err(|error| failed(Some(id), error))?;
            position = begin + runs.map_or(data.size, |runs| runs.iter().map(|run| run.length).sum());
        }
    }
    if image.has_journal {
        writer.add_journal().map_err(|error| failed(None, error))?;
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
fn copy(
    mut content: ext4::Content<'_>,
    inode: &Inode<'_>,
    from: &mut dyn Read,
    size: u64,
    runs: Option<&[Run]>,
) -> Result<(), Ext4Error> {
    let mut buffer = vec![0; BUFFER_BYTES];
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
