//! The engine's interface to its store of named images.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use control::state::ImageKey;
use store::StoredImage;
use types::{Digest, DiskSize, FullName, Head, ImageId, Tenant};

use super::{EngineError, Holders, ImageFacts, OpenSpec};
use crate::engine::named::SavedImages;

/// Moves images between the host's memory and its store.
pub trait Store: Send + Sync + 'static {
    /// Returns the store.
    fn saved(&self) -> &SavedImages;

    /// Saves an image to the node's store under a name. `progress` receives the bytes done and the total.
    ///
    /// # Errors
    /// [`EngineError`] if the name is taken or the file cannot be written. The store is unchanged.
    fn save(&self, image: ImageId, name: &FullName, progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError>;

    /// Checks that this host can run an image. `name` is for the error.
    ///
    /// # Errors
    /// [`EngineError`] if the image needs another CPU, or its state is invalid.
    fn check_runnable(&self, head: &Head, name: &FullName) -> Result<(), EngineError>;

    /// Registers a stored image. Its memory is read when a child needs it.
    ///
    /// # Errors
    /// As [`Store::check_runnable`].
    fn load(&self, stored: &StoredImage, name: &FullName) -> Result<ImageFacts, EngineError>;

    /// Reads and verifies all RAM of an image that [`Store::load`] has registered, so that its forks need no pager. Does nothing
    /// if that takes more than `room_bytes`, or more than the host can spare.
    ///
    /// # Errors
    /// [`EngineError`] if the image is unknown, or is corrupt and no other copy was found.
    fn make_resident(&self, image: ImageId, room_bytes: u64) -> Result<(), EngineError>;

    /// Copies an image from other nodes into the store, without a name. Fetches only what the store lacks.
    ///
    /// # Errors
    /// [`EngineError`] if no holder delivers the image, or the store cannot be written.
    fn fetch(&self, spec: &OpenSpec) -> Result<Arc<StoredImage>, EngineError>;

    /// Stores an ext4 file system as a version of a volume. Returns its digest, its size, and the size of its data in bytes.
    ///
    /// # Errors
    /// [`EngineError`] if the file cannot be read, or the store cannot be written.
    fn import_volume(&self, tenant: &Tenant, file: &File) -> Result<(Digest, DiskSize, u64), EngineError>;

    /// Returns the versions of volumes that machines and images use.
    ///
    /// # Errors
    /// [`EngineError`] if the store cannot be read.
    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError>;

    /// Sets the function that names the other nodes from which an image can be repaired.
    fn set_holders(&self, holders: Holders);
}
