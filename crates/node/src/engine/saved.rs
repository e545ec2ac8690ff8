//! The engine's interface to its store of named images.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::sync::Arc;

use control::state::ImageKey;
use types::{Digest, DiskSize, FullName, ImageId, Tenant};

#[cfg(doc)]
use super::ErrorKind;
use super::{EngineError, ImageFacts, OpenSpec, no_guests};
use crate::volumes::Volumes;

/// Returns the addresses of the other nodes that have a tenant's image. Must not block.
pub type Holders = Box<dyn Fn(&Tenant, Digest) -> Vec<SocketAddr> + Send + Sync>;

/// An exported image, as a stream.
pub struct Archive {
    /// Length of the stream in bytes.
    pub size_bytes: u64,
    /// The stream. Reads block, and fail if part of the image is lost.
    pub reader: Box<dyn Read + Send>,
}

impl std::fmt::Debug for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Archive").field("size_bytes", &self.size_bytes).finish_non_exhaustive()
    }
}

/// The images in the host's store, by name.
pub trait Store: Send + Sync + 'static {
    /// Saves an image to the node's store under a name. `progress` receives the bytes done and the total.
    ///
    /// # Errors
    /// [`EngineError`] if the name is taken or the file cannot be written. The store is unchanged.
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError>;

    /// Registers a saved image, which belongs to the tenant in `name`. Its memory is read when a child needs it.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store, its head is corrupt, or it cannot run on this host.
    fn load(&self, name: &FullName) -> Result<ImageFacts, EngineError>;

    /// Reads and verifies all RAM of an image that [`Store::load`] has registered, so that its forks need no pager. Does nothing
    /// if that takes more than `room_bytes`, or more than the host can spare.
    ///
    /// # Errors
    /// [`EngineError`] if the image is unknown, or is corrupt and no other copy was found.
    fn make_resident(&self, _image: ImageId, _room_bytes: u64) -> Result<(), EngineError> {
        Ok(())
    }

    /// Verifies the extents in which a saved image differs from its nearest saved ancestor, and repairs them from other copies
    /// if necessary.
    ///
    /// # Errors
    /// As [`Store::verify_stored`].
    fn verify_changes(&self, name: &FullName) -> Result<(), EngineError> {
        self.stored_digest(name).map(drop)
    }

    /// Starts the archive of a saved image, which is all that another node needs to import and verify the image.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or is damaged.
    fn export(&self, _name: &FullName) -> Result<Archive, EngineError> {
        Err(no_guests())
    }

    /// Copies an image from other nodes into the store, and gives it a name. Fetches only what the store lacks.
    ///
    /// # Errors
    /// [`EngineError`] if the name is taken, no holder delivers the image, or the store cannot be written.
    fn copy(&self, spec: &OpenSpec, name: &FullName) -> Result<(), EngineError>;

    /// Reads all of a saved image, and repairs it from other copies if necessary.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Damaged`] if the image is corrupt and no other copy was found.
    fn verify_stored(&self, name: &FullName) -> Result<(), EngineError> {
        self.stored_digest(name).map(drop)
    }

    /// Returns the content-addressed store. `None` for a fake engine.
    fn image_store(&self) -> Option<Arc<store::Store>> {
        None
    }

    /// Returns the volumes in the store. `None` for a fake engine.
    fn volumes(&self) -> Option<Arc<Volumes>> {
        None
    }

    /// Stores an ext4 file system as a version of a volume. Returns its digest, its size, and the size of its data in bytes.
    ///
    /// # Errors
    /// [`EngineError`] if the file cannot be read, or the store cannot be written.
    fn import_volume(&self, _tenant: &Tenant, _file: &File) -> Result<(Digest, DiskSize, u64), EngineError> {
        Err(no_guests())
    }

    /// Returns the versions of volumes that machines and images use.
    ///
    /// # Errors
    /// [`EngineError`] if the store cannot be read.
    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError> {
        Ok(BTreeSet::new())
    }

    /// Sets the function that names the other nodes from which an image can be repaired.
    fn set_holders(&self, _holders: Holders) {}

    /// Verifies, saves and registers an archive that `export` returned on another node. The image belongs to the tenant in `name`.
    ///
    /// # Errors
    /// [`EngineError`], of kind [`ErrorKind::Damaged`] or [`ErrorKind::BadImage`] for an unusable file. The store is unchanged.
    fn import(&self, _name: &FullName, _archive: &mut dyn Read) -> Result<ImageFacts, EngineError> {
        Err(no_guests())
    }

    /// Lists the names in the node's store, each with the size of its data in bytes.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Store`].
    fn stored(&self) -> Result<Vec<(FullName, u64)>, EngineError>;

    /// Lists all names that the store can read, also those of volumes.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Store`].
    fn entries(&self) -> Result<Vec<store::Entry>, EngineError>;

    /// Changes the stamp of a name, if that points at `digest`.
    ///
    /// # Errors
    /// [`EngineError`] if the store cannot be written.
    fn set_stamp(&self, name: &FullName, digest: Digest, stamp: String) -> Result<(), EngineError>;

    /// Returns the digest of a saved image.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or cannot be read.
    fn stored_digest(&self, name: &FullName) -> Result<Digest, EngineError>;

    /// Renames a saved image. The new name must be unused.
    ///
    /// # Errors
    /// [`EngineError`] if the new name is taken or the rename fails. The store is unchanged.
    fn rename(&self, from: &FullName, to: &FullName) -> Result<(), EngineError>;

    /// Deletes a saved image from the node's store.
    ///
    /// # Errors
    /// [`EngineError`] if the image is not in the store or cannot be deleted.
    fn delete(&self, name: &FullName) -> Result<(), EngineError>;
}
