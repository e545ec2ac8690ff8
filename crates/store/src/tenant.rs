//! One tenant's part of the store, and the settings that all tenants' parts share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use types::{Digest, HashPage, Head, Tenant};

use crate::StoreError;
use crate::blobs::Blobs;
use crate::decoded::Decoded;
use crate::directory::Directory;
use crate::names::{Names, Stamps};
use crate::origin::Origin;

/// Limits on the disk space that a store takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of all packs in bytes. Compaction may exceed it by one pack for a moment.
    pub size_bytes: Option<u64>,
    /// Bytes of the file system that the store leaves free.
    pub reserve_bytes: u64,
}

/// The state that is common to all tenants.
pub(crate) struct Common {
    pub(crate) directory: Directory,
    pub(crate) limits: Limits,
    /// Size of all packs in bytes.
    pub(crate) used_bytes: Arc<AtomicU64>,
    pub(crate) origins: RwLock<Vec<Arc<dyn Origin>>>,
    pub(crate) stamps: Stamps,
}

/// The blobs and names of one tenant.
pub(crate) struct TenantStore {
    pub(crate) tenant: Tenant,
    pub(crate) common: Arc<Common>,
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) names: Names,
    /// Images that lack a blob which no origin had, or that are invalid.
    pub(crate) damage: Mutex<HashMap<Digest, Damage>>,
    pub(crate) heads: Decoded<Head>,
    pub(crate) pages: Decoded<HashPage>,
    /// Whether a blob may have lost its last reference since the last collection.
    pub(crate) may_have_garbage: AtomicBool,
    /// Held during a collection.
    pub(crate) collecting: Mutex<()>,
}

/// The damage of an image.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    pub(crate) what: String,
    /// The blob that is missing, if that is the damage.
    pub(crate) lost: Option<Digest>,
}

impl Common {
    /// Returns the number of bytes that may still be written.
    pub(crate) fn free_bytes(&self) -> Result<u64, StoreError> {
        let on_disk = self.directory.free_bytes()?.saturating_sub(self.limits.reserve_bytes);
        let used = self.used_bytes.load(Ordering::Relaxed);
        Ok(self.limits.size_bytes.map_or(on_disk, |limit| limit.saturating_sub(used).min(on_disk)))
    }

    pub(crate) fn check_space(&self, bytes: u64) -> Result<(), StoreError> {
        let used = self.used_bytes.load(Ordering::Relaxed);
        match self.limits.size_bytes {
            Some(limit_bytes) if used + bytes > limit_bytes => Err(StoreError::OverLimit { limit_bytes }),
            _ if self.free_bytes()? < bytes => {
                Err(StoreError::DiskFull { path: self.directory.path().to_owned(), reserve_bytes: self.limits.reserve_bytes })
            }
            _ => Ok(()),
        }
    }
}

impl TenantStore {
    pub(crate) fn open(common: &Arc<Common>, tenant: Tenant) -> Result<Arc<Self>, StoreError> {
        let directory = common.directory.subdirectory(tenant.as_str())?;
        let names = Names::open(directory.subdirectory("names")?, &tenant, common.stamps.clone())?;
        let blobs = Arc::new(Blobs::open(directory.subdirectory("packs")?, Arc::clone(&common.used_bytes))?);
        Ok(Arc::new(Self {
            tenant,
            common: Arc::clone(common),
            blobs,
            names,
            damage: Mutex::default(),
            heads: Decoded::new(),
            pages: Decoded::new(),
            // An earlier process may have left garbage.
            may_have_garbage: AtomicBool::new(true),
            collecting: Mutex::new(()),
        }))
    }

    /// Describes an image's damage, unless the lost blob has been stored again.
    pub(crate) fn damage_of(&self, image: Digest) -> Option<String> {
        let Damage { what, lost } = self.damage.lock().get(&image).cloned()?;
        lost.is_none_or(|lost| !self.blobs.contains(lost)).then_some(what)
    }

    /// Whether an origin stores an extent durably.
    pub(crate) fn is_kept_elsewhere(&self, extent: Digest) -> bool {
        self.common.origins.read().iter().any(|origin| origin.keeps(&self.tenant, extent))
    }
}
