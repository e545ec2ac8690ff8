//! Root file systems as people have them: an ext4 image is taken as it is; a directory, a tar archive, an OCI layout, what
//! `docker save` wrote or an image in a registry is made one, without unpacking or mounting anything.
//!
//! ```text
//! directory ──────────────▶ tree ──▶ write ──▶ ext4
//! packed ──▶ archive ───────▲
//!    ▲                      │
//!    └── layout ──▶ image ──┘ a layer after the other
//!          ▲          ▲
//!       registry    catalog, choice
//! ```
#![forbid(unsafe_code)]

mod acl;
mod archive;
mod catalog;
mod choice;
mod digest;
mod directory;
mod error;
mod ext4;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod image;
mod layout;
mod message;
mod packed;
mod paths;
mod platform;
mod records;
mod reference;
mod registry;
mod scratch;
mod settings;
#[cfg(test)]
mod tests;
mod tree;
mod write;
mod zstd;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use api::wire::GuestProgram;
use archive::{Archive, ArchiveError};
pub use error::RootfsError;
use hyper_util::client::proxy::matcher::Matcher;
use layout::Layout;
use packed::Packed;
pub use reference::Reference;
use registry::{Limits, MirrorFiles, Pull, Sources, Surroundings};
pub use registry::{Reference as RegistryReference, ReferenceError, RegistryError};
use scratch::Scratch;
pub use scratch::abandon;
use tree::{Kind, Tree};

/// Where ext4 has its magic number.
const EXT4_MAGIC_AT: u64 = 1024 + 0x38;
const EXT4_MAGIC: [u8; 2] = [0x53, 0xEF];

/// An ext4 image. If it was made here, it is removed when this is dropped.
pub struct Rootfs {
    /// The image file.
    pub path: PathBuf,
    /// Of an image: what a container of it would start, without arguments if that is nothing; where and as whom.
    pub program: Option<GuestProgram>,
    _made: Option<Scratch>,
}

/// Makes a root file system of what was named, on a disk of `disk_bytes` or as large as it has to be.
pub fn prepare(named: &Path, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    of_path(named, None, disk_bytes)
}

/// Makes a root file system of a container image. `say` is told how much of it has been downloaded.
pub fn pull(image: Reference, disk_bytes: Option<u64>, say: impl Fn(String) + 'static) -> Result<Rootfs, RootfsError> {
    let image = match image {
        Reference::Local { path, name } => return of_path(&path, Some(&name), disk_bytes),
        Reference::Registry(image) => image,
    };
    let around = |source: &registry::Reference| Surroundings {
        credentials: paths::registry_credentials(),
        certificates: paths::registry_certificates(source.registry()),
        proxies: Matcher::from_env(),
        limits: Limits::default(),
    };
    of_sources(MirrorFiles::of_host().sources(&image)?, around, disk_bytes, say)
}

/// `image` is the name of one of the images at that path.
fn of_path(named: &Path, image: Option<&str>, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    let at = |source| RootfsError::Io { path: named.to_owned(), source };
    if named.is_file() && is_ext4(named).map_err(at)? {
        refuse_name(named, image)?;
        return Ok(Rootfs { path: named.to_owned(), program: None, _made: None });
    }
    make(if named.is_dir() { of_directory(named, image)? } else { of_archive(named, image)? }, named, disk_bytes)
}

/// Pulls an image from the first source that has all of it.
fn of_sources(
    sources: Sources,
    around: impl Fn(&registry::Reference) -> Surroundings,
    disk_bytes: Option<u64>,
    say: impl Fn(String) + 'static,
) -> Result<Rootfs, RootfsError> {
    let say = Rc::new(say);
    let attempt = |source: registry::Reference| {
        let (around, say) = (around(&source), Rc::clone(&say));
        of_registry(source, around, disk_bytes, Box::new(move |text: String| (*say)(text)))
    };
    for mirror in sources.first {
        match attempt(mirror) {
            Err(error) if error.is_of_source() => message::warn(&format!("a mirror failed: {error}; trying the next source")),
            result => return result,
        }
    }
    attempt(sources.last)
}

fn of_registry(
    image: registry::Reference,
    around: Surroundings,
    disk_bytes: Option<u64>,
    say: Box<dyn Fn(String)>,
) -> Result<Rootfs, RootfsError> {
    let layout = Layout::Registry(Box::new(Pull::begin(image, around, say)?));
    make(of_image(&layout, None)?, layout.path(), disk_bytes)
}

fn make(found: Found, named: &Path, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    let Found { mut tree, archives, program } = found;
    // Where a repair puts what it finds.
    tree.add("lost+found", 0o700, Kind::directory()).map_err(|source| file(named, "lost+found", source))?;
    let made = Scratch::new().map_err(RootfsError::temporary)?;
    write::write(&tree, &archives, made.file().map_err(RootfsError::temporary)?, named, disk_bytes)?;
    Ok(Rootfs { path: made.path().to_owned(), program, _made: Some(made) })
}

fn is_ext4(path: &Path) -> io::Result<bool> {
    let mut magic = [0; 2];
    let file = File::open(path)?;
    Ok(file.read_exact_at(&mut magic, EXT4_MAGIC_AT).is_ok() && magic == EXT4_MAGIC)
}

struct Found {
    tree: Tree,
    /// What has the content of files, by layer.
    archives: Vec<(PathBuf, Packed)>,
    program: Option<GuestProgram>,
}

fn of_directory(named: &Path, name: Option<&str>) -> Result<Found, RootfsError> {
    let layout = Layout::Directory(named.to_owned());
    if image::is_one(&layout) {
        return of_image(&layout, name);
    }
    refuse_name(named, name)?;
    Ok(Found { tree: directory::read(named)?, archives: Vec::new(), program: None })
}

fn of_archive(named: &Path, name: Option<&str>) -> Result<Found, RootfsError> {
    let at = |source| RootfsError::Io { path: named.to_owned(), source };
    let file = File::open(named).map_err(at)?;
    // What comes out of a pipe is read more than once, too.
    let mut packed = if named.is_file() { Packed::whole(file).map_err(at)? } else { layout::spool(named, file)? };
    let mut tree = Tree::new();
    read(named, &packed, |entry| tree.put(entry)).map_err(|error| match error {
        RootfsError::Archive { source: ArchiveError::Malformed { at: 0, .. }, .. } => {
            RootfsError::Unknown { path: named.to_owned() }
        }
        other => other,
    })?;
    if tree.is_empty() {
        return Err(RootfsError::Unknown { path: named.to_owned() });
    }
    let mut layout = Layout::Archive { path: named.to_owned(), files: tree, archive: packed.clone() };
    if packed.is_packed().map_err(at)? && (layout.has("index.json") || layout.has("manifest.json")) {
        // Its parts are read one by one, which takes an archive that is not packed.
        packed = layout::spool(named, packed.open().map_err(at)?)?;
        layout = layout.of(packed.clone());
    }
    match layout {
        layout if image::is_one(&layout) => of_image(&layout, name),
        Layout::Archive { files, .. } => {
            refuse_name(named, name)?;
            Ok(Found { tree: files, archives: vec![(named.to_owned(), packed)], program: None })
        }
        Layout::Directory(_) | Layout::Registry(_) => unreachable!("it is an archive"),
    }
}

/// Fails if an image was named at a path that holds plain files.
fn refuse_name(path: &Path, name: Option<&str>) -> Result<(), RootfsError> {
    name.map_or(Ok(()), |name| Err(RootfsError::NoImages { path: path.to_owned(), name: message::escaped(name) }))
}

fn of_image(layout: &Layout, name: Option<&str>) -> Result<Found, RootfsError> {
    let image = image::open(layout, name)?;
    let (mut tree, mut archives) = (Tree::new(), Vec::new());
    for layer in image.layers {
        read(&layer.path, &layer.packed, |entry| tree.apply(entry))?;
        tree.next_layer();
        archives.push((layer.path, layer.packed));
    }
    settings::write(&image.settings, &mut tree).map_err(|source| file(layout.path(), "etc/farfork", source))?;
    Ok(Found { tree, archives, program: Some(settings::program(image.settings)) })
}

/// Reads all entries of an archive.
fn read(
    path: &Path,
    packed: &Packed,
    mut put: impl FnMut(archive::Entry) -> Result<(), tree::TreeError>,
) -> Result<(), RootfsError> {
    let bad = |source| RootfsError::Archive { path: path.to_owned(), source };
    let mut archive = Archive::new(packed.open().map_err(|error| bad(error.into()))?);
    let (mut lost_acls, mut example) = (0_u64, String::new());
    while let Some(entry) = archive.next().map_err(bad)? {
        let name = entry.path.clone();
        if entry.has_lost_acl {
            lost_acls += 1;
            example = message::escaped(&String::from_utf8_lossy(&name));
        }
        put(entry).map_err(|source| file(path, &String::from_utf8_lossy(&name), source))?;
    }
    if lost_acls > 0 {
        message::warn(&format!(
            "{}: ACLs without numeric user and group IDs are left out, such as that of {example} (files affected: {lost_acls}); \
             to keep them, use tar --xattrs --xattrs-include='*' without --acls",
            path.display(),
        ));
    }
    Ok(())
}

fn file(path: &Path, file: &str, source: tree::TreeError) -> RootfsError {
    RootfsError::File { path: path.to_owned(), file: file.to_owned(), source }
}
