//! Reads a host directory as a root file system.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::io::Errno;

use super::error::RootfsError;
use super::ext4::{Attribute, Time};
use super::message::{escaped, warn};
use super::tree::{Content, FileMeta, Kind, NodeId, ROOT, Tree};

/// Linux's size limit for an extended attribute value, and for the list of attribute names.
const ATTRIBUTE_MAX: usize = 64 << 10;

/// Reads the metadata of all files under a directory. File contents are read later.
pub(super) fn read(directory: &Path) -> Result<Tree, RootfsError> {
    let (mut tree, mut known) = (Tree::new(), HashMap::new());
    let mut pending = vec![(ROOT, directory.to_owned())];
    while let Some((parent, directory)) = pending.pop() {
        let at = |source| RootfsError::Io { path: directory.clone(), source };
        for entry in fs::read_dir(&directory).map_err(at)? {
            let path = entry.map_err(at)?.path();
            let id = add(&mut tree, &mut known, parent, &path)?;
            pending.extend(id.map(|id| (id, path)));
        }
    }
    Ok(tree)
}

/// Adds a file to the tree. Returns its ID if it is a directory.
fn add(
    tree: &mut Tree,
    known: &mut HashMap<(u64, u64), NodeId>,
    parent: NodeId,
    path: &Path,
) -> Result<Option<NodeId>, RootfsError> {
    let io = |source| RootfsError::Io { path: path.to_owned(), source };
    let in_tree = |source| {
        let (path, file) = (path.parent().unwrap_or(path).to_owned(), path.file_name().unwrap_or_default());
        RootfsError::File { path, file: file.to_string_lossy().into_owned(), source }
    };
    let metadata = path.symlink_metadata().map_err(io)?;
    let name: Box<[u8]> = path.file_name().unwrap_or_default().as_bytes().into();
    let file = (metadata.dev(), metadata.ino());
    if let Some(id) = known.get(&file) {
        tree.name(parent, name, *id).map_err(in_tree)?;
        return Ok(None);
    }
    let Some(kind) = kind(path, &metadata).map_err(io)? else { return Ok(None) };
    let meta = FileMeta {
        permissions: u16::try_from(metadata.mode() & 0o7777).expect("masked to 12 bits"),
        user: metadata.uid(),
        group: metadata.gid(),
        modified: Time { seconds: metadata.mtime(), nanoseconds: u32::try_from(metadata.mtime_nsec()).unwrap_or_default() },
        attributes: attributes(path).map_err(io)?,
    };
    let id = tree.insert(parent, name, meta, kind).map_err(in_tree)?;
    if metadata.is_dir() {
        return Ok(Some(id));
    }
    if metadata.nlink() > 1 {
        known.insert(file, id);
    }
    Ok(None)
}

/// Returns the file type, or `None` for a socket. Sockets are left out, because nothing would listen on them in the guest.
fn kind(path: &Path, metadata: &Metadata) -> io::Result<Option<Kind>> {
    let file_type = metadata.file_type();
    let (major, minor) = (rustix::fs::major(metadata.rdev() as _), rustix::fs::minor(metadata.rdev() as _));
    Ok(Some(if file_type.is_dir() {
        Kind::directory()
    } else if file_type.is_symlink() {
        Kind::Link(fs::read_link(path)?.into_os_string().into_vec())
    } else if file_type.is_fifo() {
        Kind::Fifo
    } else if file_type.is_char_device() {
        Kind::CharDevice { major, minor }
    } else if file_type.is_block_device() {
        Kind::BlockDevice { major, minor }
    } else if file_type.is_socket() {
        warn(&format!("{} is a socket and is left out", escaped(&path.to_string_lossy())));
        return Ok(None);
    } else {
        Kind::File(Content::Host { path: path.to_owned(), size: metadata.len() })
    }))
}

fn attributes(path: &Path) -> io::Result<Vec<Attribute>> {
    let mut buffer = vec![0; ATTRIBUTE_MAX];
    let length = match rustix::fs::llistxattr(path, &mut buffer[..]) {
        Ok(length) => length,
        // The file system does not support extended attributes.
        Err(Errno::OPNOTSUPP) => 0,
        Err(error) => return Err(error.into()),
    };
    let mut attributes = Vec::new();
    let names: Vec<Vec<u8>> = buffer[..length].split(|byte| *byte == 0).map(<[u8]>::to_vec).collect();
    for name in names.into_iter().filter(|name| !name.is_empty()) {
        match rustix::fs::lgetxattr(path, &name[..], &mut buffer[..]) {
            Ok(length) => attributes.push((name, buffer[..length].to_vec())),
            // The attribute was removed after the names were listed.
            Err(Errno::NODATA) => {}
            Err(error @ (Errno::ACCESS | Errno::PERM)) => {
                let (path, name) = (escaped(&path.to_string_lossy()), escaped(&String::from_utf8_lossy(&name)));
                warn(&format!("{path}: the extended attribute {name} cannot be read and is left out: {error}"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(attributes)
}
