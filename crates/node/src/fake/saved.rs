//! The fake engine's images in the real store, and their transfer over the real network. All their extents are equal, so a head
//! is enough to restore an image.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use control::state::ImageKey;
use futures_util::future::select_ok;
use pages::client::{Client, LinkError};
use pages::endpoint::Tuning;
use store::StoredImage;
use types::extents::{ExtentMap, LayerIndex};
use types::{
    Digest, DiskSize, EXTENT_LEN, EXTENT_SIZE, FullName, GuestAddress, HashPage, Head, ImageId, Manifest, MemorySize,
    RegionHead, RegionKind, Source, Tenant,
};
use uuid::Uuid;
use vm::Class;

use super::{FakeEngine, error, no_guests, unknown_image};
use crate::engine::Holders;
use crate::engine::named::SavedImages;
use crate::engine::{EngineError, ErrorKind, ImageFacts, OpenSpec, Store};
use crate::offer::{Catalogue, Content, Offered};

static EXTENT: [u8; EXTENT_LEN] = [1; EXTENT_LEN];
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

impl FakeEngine {
    /// Writes an image to the store unless it is there, which gives it its digest.
    pub(super) fn stored(&self, image: ImageId) -> Result<Arc<StoredImage>, EngineError> {
        let state = &mut *self.lock();
        let facts = state.images.get_mut(&image).ok_or_else(|| unknown_image(&image))?;
        if facts.digest.is_none() {
            let stored = self.create(&facts.tenant, head_of(facts))?;
            facts.digest = Some(stored.digest());
            state.stored.insert(image, stored);
        }
        Ok(state.stored[&image].reopen())
    }

    fn create(&self, tenant: &Tenant, mut head: Head) -> Result<Arc<StoredImage>, EngineError> {
        if self.options.store_full {
            return Err(error(ErrorKind::StoreFull, "the store is full"));
        }
        let hold = self.saved.store.hold(tenant)?;
        hold.put(Digest::of(&EXTENT), &EXTENT)?;
        let ram = &mut head.regions[0];
        let mut extents = vec![Digest::of(&EXTENT); ram.map.data_extent_count() as usize];
        extents.resize(ram.map.extent_count() as usize, Digest::ZERO_CONTENT);
        let pages = HashPage::split(&extents);
        ram.hash_pages = pages.iter().map(|page| page.digest()).collect();
        Ok(StoredImage::create(hold, &Manifest::new(head, vec![pages]).expect("the head is that of a fake image"))?)
    }
}

/// Returns the head of an image, without its hash pages. Its state says whether the image is verifiable, and makes it unique.
fn head_of(facts: &ImageFacts) -> Head {
    let extents = |bytes: u64| u32::try_from(bytes / EXTENT_SIZE).expect("at most a guest's memory");
    let all = extents(facts.class.memory().bytes());
    let data = extents(facts.ram_bytes).min(all - 1);
    let map = ExtentMap::from_lengths([(data, Source::Layer(LayerIndex(0))), (all - data, Source::Zero)]).expect("two runs");
    Head {
        cpu: facts.cpu.clone(),
        vcpu_count: facts.class.vcpu_count(),
        state: [&[facts.verifiable.into()][..], facts.id.as_uuid().as_bytes()].concat(),
        regions: vec![RegionHead { kind: RegionKind::Ram(GuestAddress(0)), map, hash_pages: Vec::new() }],
        identity_page: None,
        working_set: Vec::new(),
        parents: Vec::new(),
        cpuid: Vec::new(),
    }
}

/// Describes a stored image under a new ID.
pub(super) fn facts_of(stored: &StoredImage) -> ImageFacts {
    let head = stored.head();
    let memory = MemorySize::from_bytes(head.regions[0].size_bytes()).expect("a fake image has one region");
    ImageFacts {
        id: ImageId::from_uuid(Uuid::now_v7()),
        digest: Some(stored.digest()),
        tenant: stored.tenant().clone(),
        is_patch: false,
        volumes: Vec::new(),
        egress: None,
        class: Class::new(memory, head.vcpu_count).expect("the head was made from a class"),
        depth: 0,
        own_bytes: head.data_bytes(),
        stored_bytes: head.data_bytes(),
        ram_bytes: head.data_bytes(),
        verifiable: head.state.starts_with(&[1]),
        cpu: head.cpu.clone(),
    }
}

impl Store for FakeEngine {
    fn saved(&self) -> &SavedImages {
        &self.saved
    }

    fn save(&self, image: ImageId, name: &FullName, _progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        self.saved.check_free(name)?;
        self.stored(image)?.save_as(name)?;
        crate::engine::Images::image(self, image)
    }

    fn load(&self, stored: &StoredImage, _name: &FullName) -> Result<ImageFacts, EngineError> {
        Ok(self.lock().add_stored(stored))
    }

    fn fetch(&self, spec: &OpenSpec) -> Result<Arc<StoredImage>, EngineError> {
        if let Some(stored) = self.saved.store.find_image(&spec.tenant, spec.image)? {
            return Ok(stored);
        }
        if spec.holders.is_empty() {
            return Err(error(ErrorKind::Unreachable, "the image has no holder"));
        }
        let connect = || Client::new(&self.credentials.identity, &self.credentials.trust, &Tuning::default());
        let client = self.client.get_or_init(|| connect().expect("a UDP socket can be bound"));
        let requests = spec.holders.iter().map(|holder| {
            Box::pin(async {
                let link = client.link(*holder, None);
                let opened = link.open(&spec.tenant, spec.image, FETCH_TIMEOUT).await?;
                link.release(&opened.lease, FETCH_TIMEOUT).await?;
                Ok::<_, LinkError>(opened.head)
            })
        });
        let (frame, _) = tokio::runtime::Handle::current().block_on(select_ok(requests))?;
        self.create(&spec.tenant, Head::decode(&frame, spec.image).map_err(store::StoreError::from)?)
    }

    fn check_runnable(&self, _head: &Head, _name: &FullName) -> Result<(), EngineError> {
        Ok(())
    }

    fn make_resident(&self, _image: ImageId, _room_bytes: u64) -> Result<(), EngineError> {
        Ok(())
    }

    fn import_volume(&self, _tenant: &Tenant, _file: &File) -> Result<(Digest, DiskSize, u64), EngineError> {
        Err(no_guests())
    }

    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError> {
        Ok(self.saved().volumes.used(Vec::new())?)
    }

    fn set_holders(&self, _holders: Holders) {}
}

impl Catalogue for FakeEngine {
    fn find(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        self.lock().stored.values().find(|of| of.tenant() == tenant && of.digest() == image).map(|of| offered(of))
    }

    fn find_stored(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        self.saved.store.find_image(tenant, image).ok()?.map(|stored| offered(&stored))
    }
}

fn offered(stored: &StoredImage) -> Offered {
    Offered { tenant: stored.tenant().clone(), content: Content::Stored(stored.reopen()), pattern_pages: None, origin: None }
}
