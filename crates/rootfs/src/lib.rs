//! Builds ext4 root file systems. May not import the VM, node, coordinator or server crates, nor the command line.
//!
//! An existing ext4 image is used unchanged. A directory, tar archive, OCI layout, `docker save` archive or registry image is
//! converted without unpacking or mounting anything. [`Repository`] offers the registry client to other crates, and `helper`
//! is the jailed process in which a node does this work.
//!
//! ```text
//! directory ──────────────▶ tree ──▶ plan ──▶ write ──▶ ext4
//! packed ──▶ archive ───────▲
//!    ▲                      │
//!    └── layout ──▶ image ──┘ layer by layer
//!          ▲          ▲
//!       registry    catalog, choice
//! ```
#![forbid(unsafe_code)]
#![cfg_attr(not(feature = "helper"), allow(dead_code, unused_imports, reason = "parts of the modules serve only the helper"))]

mod acl;
mod archive;
pub mod boot_files;
mod catalog;
mod choice;
mod digest;
mod directory;
mod error;
mod ext4;
#[cfg(feature = "testing")]
pub mod fuzzing;
#[cfg(feature = "helper")]
pub mod helper;
mod image;
#[cfg(feature = "helper")]
mod jail;
mod layout;
mod message;
mod packed;
mod paths;
mod plan;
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
pub use digest::sha256;
pub use error::RootfsError;
use hyper_util::client::proxy::matcher::Matcher;
use layout::Layout;
use packed::Packed;
pub use reference::Reference;
pub use registry::{CredentialSource, Credentials, Reference as RegistryReference, ReferenceError, RegistryError, Repository};
use registry::{MirrorFiles, Pull, PullConfig, Sources, Timeouts};
use scratch::Scratch;
pub use scratch::abandon;
use settings::Settings;
use tree::{Kind, Tree};

/// Byte offset of the magic number in an ext4 image.
const EXT4_MAGIC_OFFSET: u64 = 1024 + 0x38;
const EXT4_MAGIC: [u8; 2] = [0x53, 0xEF];

/// An ext4 image. If this crate created the file, it is deleted on drop.
pub struct Rootfs {
    /// The image file.
    pub path: PathBuf,
    /// Default command, working directory and user, if the source is a container image. The command may be empty.
    pub program: Option<GuestProgram>,
    _scratch: Option<Scratch>,
}

/// Builds a root file system from a local path. The disk has `disk_bytes`, or by default is sized to fit the content.
pub fn prepare(path: &Path, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    of_path(path, None, disk_bytes)
}

/// Builds a root file system from a container image. `on_progress` receives download progress messages.
pub fn pull(image: Reference, disk_bytes: Option<u64>, on_progress: impl Fn(String) + 'static) -> Result<Rootfs, RootfsError> {
    let image = match image {
        Reference::Local { path, name } => return of_path(&path, Some(&name), disk_bytes),
        Reference::Registry(image) => image,
    };
    let config = |source: &registry::Reference| PullConfig {
        credentials: CredentialSource::of_user(),
        certificates: paths::registry_certificates(source.registry()),
        proxies: Matcher::from_env(),
        timeouts: Timeouts::default(),
        allows_private: true,
        layers: None,
        has_fallback: false,
    };
    of_sources(MirrorFiles::of_host().sources(&image)?, config, disk_bytes, on_progress)
}

/// Builds from a local path. `image` selects one of the container images at that path by name.
fn of_path(path: &Path, image: Option<&str>, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    let at = |source| RootfsError::Io { path: path.to_owned(), source };
    if path.is_file() && is_ext4(path).map_err(at)? {
        refuse_name(path, image)?;
        return Ok(Rootfs { path: path.to_owned(), program: None, _scratch: None });
    }
    build(if path.is_dir() { of_directory(path, image)? } else { of_archive(path, image)? }, path, disk_bytes)
}

fn of_sources(
    sources: Sources,
    config: impl Fn(&registry::Reference) -> PullConfig,
    disk_bytes: Option<u64>,
    on_progress: impl Fn(String) + 'static,
) -> Result<Rootfs, RootfsError> {
    let on_progress = Rc::new(on_progress);
    try_sources(sources, |source, has_fallback| {
        let config = PullConfig { has_fallback, ..config(&source) };
        let on_progress = Rc::clone(&on_progress);
        of_registry(source, config, disk_bytes, Box::new(move |text: String| (*on_progress)(text)))
    })
}

/// Tries the image's sources (mirrors, then the registry) in order, until one serves the whole image. `attempt` is told
/// whether another source follows.
fn try_sources<T>(
    sources: Sources,
    attempt: impl Fn(registry::Reference, bool) -> Result<T, RootfsError>,
) -> Result<T, RootfsError> {
    for mirror in sources.first {
        match attempt(mirror, true) {
            Err(error) if error.is_source_specific() => {
                message::warn(&format!("a mirror failed: {error}; trying the next source"))
            }
            result => return result,
        }
    }
    attempt(sources.last, false)
}

fn of_registry(
    image: registry::Reference,
    config: PullConfig,
    disk_bytes: Option<u64>,
    on_progress: Box<dyn Fn(String)>,
) -> Result<Rootfs, RootfsError> {
    let layout = Layout::Registry(Box::new(Pull::begin(image, config, on_progress)?));
    build(of_image(&layout, None)?, layout.path(), disk_bytes)
}

fn build(contents: Contents, path: &Path, disk_bytes: Option<u64>) -> Result<Rootfs, RootfsError> {
    let (program, scratch) =
        (contents.settings.clone().map(settings::program), Scratch::new().map_err(RootfsError::temporary)?);
    write_contents(contents, scratch.file().map_err(RootfsError::temporary)?, path, disk_bytes)?;
    Ok(Rootfs { path: scratch.path().to_owned(), program, _scratch: Some(scratch) })
}

fn write_contents(contents: Contents, to: File, path: &Path, disk_bytes: Option<u64>) -> Result<(), RootfsError> {
    let Contents { mut tree, archives, .. } = contents;
    // Create `lost+found`, where e2fsck puts recovered files.
    tree.add("lost+found", 0o700, Kind::directory()).map_err(|source| file_error(path, "lost+found", source))?;
    write::write(&tree, &archives, to, path, disk_bytes)
}

fn is_ext4(path: &Path) -> io::Result<bool> {
    let mut magic = [0; 2];
    let file = File::open(path)?;
    Ok(file.read_exact_at(&mut magic, EXT4_MAGIC_OFFSET).is_ok() && magic == EXT4_MAGIC)
}

struct Contents {
    tree: Tree,
    /// The archives that hold the file contents, indexed by layer.
    archives: Vec<(PathBuf, Packed)>,
    /// The settings of a container image.
    settings: Option<Settings>,
}

fn of_directory(path: &Path, name: Option<&str>) -> Result<Contents, RootfsError> {
    let layout = Layout::Directory(path.to_owned());
    if image::has_images(&layout) {
        return of_image(&layout, name);
    }
    refuse_name(path, name)?;
    Ok(Contents { tree: directory::read(path)?, archives: Vec::new(), settings: None })
}

fn of_archive(path: &Path, name: Option<&str>) -> Result<Contents, RootfsError> {
    let at = |source| RootfsError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(at)?;
    // The archive is read more than once, so a pipe is first copied to a temporary file.
    let packed = if path.is_file() { Packed::whole(file).map_err(at)? } else { layout::spool(path, file)? };
    of_packed(path, packed, name)
}

/// Reads an archive of files, or of container images. `path` is used in messages.
fn of_packed(path: &Path, mut packed: Packed, name: Option<&str>) -> Result<Contents, RootfsError> {
    let at = |source| RootfsError::Io { path: path.to_owned(), source };
    let mut tree = Tree::new();
    read(path, &packed, false, |entry| tree.put(entry)).map_err(|error| match error {
        RootfsError::Archive { source: ArchiveError::Malformed { at: 0, .. }, .. } => {
            RootfsError::Unknown { path: path.to_owned() }
        }
        other => other,
    })?;
    if tree.is_empty() {
        return Err(RootfsError::Unknown { path: path.to_owned() });
    }
    let mut layout = Layout::Archive { path: path.to_owned(), files: tree, archive: packed.clone() };
    if packed.is_compressed().map_err(at)? && (layout.has("index.json") || layout.has("manifest.json")) {
        // The image's blobs need random access, which requires an uncompressed archive.
        packed = layout::spool(path, packed.open().map_err(at)?)?;
        layout = layout.with_archive(packed.clone());
    }
    match layout {
        layout if image::has_images(&layout) => of_image(&layout, name),
        Layout::Archive { files, .. } => {
            refuse_name(path, name)?;
            Ok(Contents { tree: files, archives: vec![(path.to_owned(), packed)], settings: None })
        }
        Layout::Directory(_) | Layout::Registry(_) => unreachable!("the layout was just built from an archive"),
    }
}

/// Fails if an image name was given although the path holds a plain file tree rather than container images.
fn refuse_name(path: &Path, name: Option<&str>) -> Result<(), RootfsError> {
    name.map_or(Ok(()), |name| Err(RootfsError::NoImages { path: path.to_owned(), name: message::escaped(name) }))
}

fn of_image(layout: &Layout, name: Option<&str>) -> Result<Contents, RootfsError> {
    let image = image::open(layout, name)?;
    let (mut tree, mut archives) = (Tree::new(), Vec::new());
    for layer in image.layers {
        read(&layer.path, &layer.packed, false, |entry| tree.apply(entry))?;
        tree.next_layer();
        archives.push((layer.path, layer.packed));
    }
    settings::write(&image.settings, &mut tree).map_err(|source| file_error(layout.path(), "etc/farfork", source))?;
    Ok(Contents { tree, archives, settings: Some(image.settings) })
}

/// Reads all entries of an archive.
fn read(
    path: &Path,
    packed: &Packed,
    needs_end_marker: bool,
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
        put(entry).map_err(|source| file_error(path, &String::from_utf8_lossy(&name), source))?;
    }
    if needs_end_marker {
        archive.check_end().map_err(bad)?;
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

fn file_error(path: &Path, file: &str, source: tree::TreeError) -> RootfsError {
    RootfsError::File { path: path.to_owned(), file: file.to_owned(), source }
}
