//! The base of a fetch: a similar image of this node. Sources send only the pages that differ from it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pages::transfer::ExtentId;
use store::StoredImage;
use types::{Digest, EXTENT_LEN, HashPage, Head, Manifest, RegionHead, Tenant};
use vm::image::Image;

use super::Library;

type ExtentBytes = Box<[u8; EXTENT_LEN]>;

/// Where the base of a fetch is.
#[derive(Clone, Default)]
pub(super) enum Base {
    #[default]
    None,
    /// An ancestor or an earlier branch that is in memory. The fetched image maps the extents that are equal.
    Resident(Weak<Image>),
    /// An ancestor in the store. The extents that are equal are read from there.
    Stored(Arc<StoredBase>),
}

/// An image in this node's store.
pub(super) struct StoredBase {
    stored: Arc<StoredImage>,
    pub(super) manifest: Manifest,
}

/// The extents of a base to which the patches of one request apply.
pub(super) enum Originals {
    Resident(Arc<Image>),
    Read(Digest, HashMap<ExtentId, ExtentBytes>),
}

impl Base {
    pub(super) fn exists(&self) -> bool {
        match self {
            Self::None => false,
            Self::Resident(image) => image.strong_count() > 0,
            Self::Stored(_) => true,
        }
    }

    /// Returns the base, if it is in memory.
    pub(super) fn resident(&self) -> Option<Arc<Image>> {
        match self {
            Self::Resident(image) => image.upgrade(),
            Self::None | Self::Stored(_) => None,
        }
    }

    /// Returns the base's versions of these extents of RAM, or `None` if it lacks one.
    pub(super) async fn originals(self, ids: Vec<ExtentId>) -> Option<Originals> {
        match self {
            Self::None => None,
            Self::Resident(image) => image.upgrade().map(Originals::Resident),
            Self::Stored(base) => {
                let read = move || {
                    let extents = ids.into_iter().map(|id| Some((id, base.read(id)?)));
                    Some(Originals::Read(base.stored.digest(), extents.collect::<Option<_>>()?))
                };
                tokio::task::spawn_blocking(read).await.ok()?
            }
        }
    }
}

impl StoredBase {
    /// Returns the nearest stored ancestor of an image, if all of its RAM is local and that is known within `timeout`.
    pub(super) async fn find(library: &dyn Library, tenant: &Tenant, head: &Head, timeout: Duration) -> Option<Self> {
        let stored = head.parents.iter().find_map(|parent| library.stored(&(tenant.clone(), *parent)))?;
        let open = move || {
            // A template that was adopted from a bucket or a registry may be here only in part.
            let is_local = |region: &RegionHead| {
                let mut pages = region.hash_pages.iter().enumerate();
                pages.all(|(number, page)| {
                    stored.hold().contains(*page) || HashPage::zeros(region.page_len(number)).digest() == *page
                })
            };
            let manifest = stored.head().regions.iter().all(is_local).then(|| stored.manifest().ok())??;
            let mut ram = (0..).zip(&stored.head().regions).filter(|(_, region)| !region.is_disk());
            let is_whole = ram.all(|(region, _)| manifest.data(region).all(|(_, digest)| stored.hold().contains(digest)));
            is_whole.then_some(Self { stored, manifest })
        };
        tokio::time::timeout(timeout, tokio::task::spawn_blocking(open)).await.ok()?.ok()?
    }

    /// Reads an extent of RAM from the local store. Blocks.
    fn read(&self, id: ExtentId) -> Option<ExtentBytes> {
        let region = usize::from(id.region);
        // The head that has named this ancestor comes from another node, and may have other regions.
        self.manifest.head().regions.get(region).filter(|of| !of.is_disk() && id.extent.0 < of.map.extent_count())?;
        let bytes = match self.manifest.extent_digest(region, id.extent) {
            Digest::ZERO_CONTENT => vec![0; EXTENT_LEN],
            digest => self.stored.hold().get(digest).ok()??,
        };
        bytes.into_boxed_slice().try_into().ok()
    }
}

impl Originals {
    /// Returns the digest of the base.
    pub(super) fn digest(&self) -> Option<Digest> {
        match self {
            Self::Resident(image) => image.digest(),
            Self::Read(digest, _) => Some(*digest),
        }
    }

    pub(super) fn get(&self, id: ExtentId) -> Option<ExtentBytes> {
        match self {
            Self::Resident(image) => image.resident_extent(usize::from(id.region), id.extent),
            Self::Read(_, extents) => extents.get(&id).cloned(),
        }
    }
}
