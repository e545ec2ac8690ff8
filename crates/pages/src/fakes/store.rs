//! An in-memory image store, with access control (a [`Gate`]) provided by the test.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use types::manifest::hash_page_digests;
use types::{
    CpuProfile, Digest, ExtentIndex, ExtentMap, GuestAddress, Head, LayerIndex, RegionHead, RegionKind, Source, Tenant,
};

use super::Lie;
use crate::server::{Extent, ImageStore};
use crate::wire::{
    Blob, EXTENT_BYTES, ExtentId, HashPageBytes, Hints, LeaseToken, Opened, Refusal, RefusalCode, Renewed, Urgency,
};
use identity::Peer;

/// The image and extents that a request asks for. A [`Gate`] checks the peer's access rights against them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ask {
    /// The digest of the image.
    pub image: Digest,
    /// The tenant that owns the image.
    pub tenant: Tenant,
    /// The number of extents of each region of that image.
    pub regions: Vec<u32>,
    /// The requested region and range of extents, if any.
    pub extents: Option<(u8, Range<u32>)>,
}

/// Decides which peer may read what.
pub trait Gate: Send + Sync + 'static {
    /// Grants a lease.
    ///
    /// # Errors
    /// A [`Refusal`] if the peer may not read the image.
    fn grant(&self, peer: &Peer, tenant: &Tenant, image: Digest) -> Result<Renewed, Refusal>;

    /// Renews a lease.
    ///
    /// # Errors
    /// A [`Refusal`] if the lease is invalid.
    fn renew(&self, peer: &Peer, lease: &[u8]) -> Result<Renewed, Refusal>;

    /// Releases a lease.
    ///
    /// # Errors
    /// A [`Refusal`] if the lease is invalid.
    fn release(&self, peer: &Peer, lease: &[u8]) -> Result<(), Refusal>;

    /// Checks that the lease covers the request.
    ///
    /// # Errors
    /// A [`Refusal`] if the lease is invalid or does not cover the request.
    fn check(&self, peer: &Peer, lease: &[u8], ask: &Ask) -> Result<(), Refusal>;
}

/// A gate that allows every request.
#[derive(Clone, Copy, Debug)]
pub struct OpenGate;

impl Gate for OpenGate {
    fn grant(&self, _peer: &Peer, _tenant: &Tenant, _image: Digest) -> Result<Renewed, Refusal> {
        Ok(Renewed { lease: LeaseToken::new(&b"open"[..]).expect("within the size limit"), lease_for: Duration::from_secs(60) })
    }

    fn renew(&self, peer: &Peer, _lease: &[u8]) -> Result<Renewed, Refusal> {
        self.grant(peer, &Tenant::default_tenant(), Digest::ZERO_CONTENT)
    }

    fn release(&self, _peer: &Peer, _lease: &[u8]) -> Result<(), Refusal> {
        Ok(())
    }

    fn check(&self, _peer: &Peer, _lease: &[u8], _ask: &Ask) -> Result<(), Refusal> {
        Ok(())
    }
}

/// An image with one region.
#[derive(Clone, Debug)]
pub struct MemoryImage {
    tenant: Tenant,
    head: Bytes,
    digest: Digest,
    extents: Vec<Option<Bytes>>,
    hash_pages: Vec<HashPageBytes>,
}

impl MemoryImage {
    /// Creates an image from these extents; `None` is a zero extent.
    ///
    /// # Panics
    /// If an extent is not 64 KiB long, or the total is not a valid region size (a multiple of 2 MiB).
    #[must_use]
    pub fn new(tenant: Tenant, extents: Vec<Option<Bytes>>) -> Self {
        assert!(extents.iter().flatten().all(|extent| extent.len() == EXTENT_BYTES), "extents must be 64 KiB");
        let digest = |extent: &Option<Bytes>| extent.as_ref().map_or(Digest::ZERO_CONTENT, |extent| Digest::of(extent));
        let digests: Vec<_> = extents.iter().map(digest).collect();
        let count = u32::try_from(extents.len()).expect("extent count fits in u32");
        let map = ExtentMap::from_lengths([(count, Source::Layer(LayerIndex(0)))]).expect("a single run is valid");
        let ram = RegionHead { kind: RegionKind::Ram(GuestAddress(0)), map, hash_pages: hash_page_digests(&digests) };
        let head = Head {
            cpu: CpuProfile { vendor: "fake".to_owned(), family: 0, model: 0, cpuid: Digest::of(b"cpuid"), tsc_khz: 1 },
            vcpu_count: 1,
            state: vec![1, 2, 3],
            regions: vec![ram],
            identity_page: None,
            working_set: Vec::new(),
            parents: Vec::new(),
            cpuid: Vec::new(),
        };
        let head = Bytes::from(head.encode().expect("a valid head"));
        let pages = digests.chunks(types::manifest::HASH_PAGE_DIGESTS as usize).map(types::manifest::encode_hash_page);
        let hash_pages = pages.map(|page| HashPageBytes::new(page).expect("within the size limit")).collect();
        Self { tenant, digest: Digest::of(&head), head, extents, hash_pages }
    }

    /// Creates an image with this many extents (a multiple of 32). Of every four, one is zero, one repeats a byte, and two have
    /// distinct random data.
    ///
    /// # Panics
    /// If the extent count is not a valid region size.
    #[must_use]
    pub fn patterned(tenant: Tenant, extents: u32) -> Self {
        let content = |number: u32| match number % 4 {
            0 => None,
            1 => Some(Bytes::from(vec![0xA5; EXTENT_BYTES])),
            _ => {
                let mut rng = fastrand::Rng::with_seed(u64::from(number));
                let mut bytes = vec![0; EXTENT_BYTES];
                rng.fill(&mut bytes);
                Some(bytes.into())
            }
        };
        Self::new(tenant, (0..extents).map(content).collect())
    }

    /// The digest that names the image.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// The content of an extent; `None` is zero.
    ///
    /// # Panics
    /// If there is no such extent.
    #[must_use]
    pub fn extent(&self, extent: ExtentIndex) -> Option<&Bytes> {
        self.extents[extent.0 as usize].as_ref()
    }

    fn regions(&self) -> Vec<u32> {
        vec![u32::try_from(self.extents.len()).expect("extent count fits in u32")]
    }
}

/// An in-memory image store that can inject faults into its responses.
pub struct MemoryStore {
    gate: Box<dyn Gate>,
    images: BTreeMap<Digest, MemoryImage>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    lies: BTreeMap<ExtentId, Lie>,
    absent: Vec<ExtentId>,
    hints: Vec<(Digest, Hints)>,
    served: Vec<(ExtentId, Urgency)>,
}

impl MemoryStore {
    /// Serves images to the peers that the gate admits.
    #[must_use]
    pub fn new(gate: impl Gate, images: impl IntoIterator<Item = MemoryImage>) -> Self {
        let images = images.into_iter().map(|image| (image.digest, image)).collect();
        Self { gate: Box::new(gate), images, state: Mutex::default() }
    }

    /// Sets the fault for this extent (of any image), or clears it with `None`.
    pub fn lie_about(&self, id: ExtentId, lie: Option<Lie>) {
        match lie {
            Some(lie) => self.state().lies.insert(id, lie),
            None => self.state().lies.remove(&id),
        };
    }

    /// Marks this extent (of any image) as absent.
    pub fn lose(&self, id: ExtentId) {
        self.state().absent.push(id);
    }

    /// The hints that were received.
    #[must_use]
    pub fn hints_received(&self) -> Vec<(Digest, Hints)> {
        self.state().hints.clone()
    }

    /// Returns the extents that were requested and allowed, in request order.
    #[must_use]
    pub fn served(&self) -> Vec<(ExtentId, Urgency)> {
        self.state().served.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn image(&self, image: Digest) -> Result<&MemoryImage, Refusal> {
        self.images.get(&image).ok_or_else(|| Refusal::new(RefusalCode::UnknownImage, image))
    }

    /// Returns the image if the lease covers these extents.
    fn allowed(
        &self,
        peer: &Peer,
        lease: &LeaseToken,
        image: Digest,
        extents: Option<(u8, Range<u32>)>,
    ) -> Result<&MemoryImage, Refusal> {
        let image = self.image(image)?;
        let ask = Ask { image: image.digest, tenant: image.tenant.clone(), regions: image.regions(), extents };
        self.gate.check(peer, lease, &ask).map(|()| image)
    }

    fn extent_now(
        &self,
        peer: &Peer,
        lease: &LeaseToken,
        image: Digest,
        id: ExtentId,
        urgency: Urgency,
    ) -> Result<Extent, Refusal> {
        let extents = id.extent.0..id.extent.0.saturating_add(1);
        let image = self.allowed(peer, lease, image, Some((id.region, extents)))?;
        let mut state = self.state();
        state.served.push((id, urgency));
        if state.absent.contains(&id) {
            return Ok(Extent::Absent);
        }
        // An out-of-range extent reaches this code only if a test has disabled the range check.
        let Some(Some(data)) = image.extents.get(id.extent.0 as usize) else { return Ok(Extent::Zero) };
        Ok(Extent::Data(match state.lies.get(&id) {
            Some(Lie::Flipped) => changed(data, |bytes| bytes[1000] ^= 4),
            Some(Lie::Stale) => changed(data, |bytes| bytes[..4096].fill(0xEE)),
            Some(Lie::Swapped) => image.extents.iter().flatten().find(|other| *other != data).unwrap_or(data).clone(),
            // Copy the data so that each response has its own buffer, as it would with a store that reads from a file.
            _ => Bytes::copy_from_slice(data),
        }))
    }
}

impl ImageStore for MemoryStore {
    fn open<'a>(&'a self, peer: &'a Peer, tenant: &'a Tenant, image: Digest) -> BoxFuture<'a, Result<Opened, Refusal>> {
        let opened = self.image(image).and_then(|image| {
            if image.tenant != *tenant {
                return Err(Refusal::new(RefusalCode::OtherTenant, tenant));
            }
            let Renewed { lease, lease_for } = self.gate.grant(peer, tenant, image.digest)?;
            Ok(Opened {
                lease,
                lease_for,
                head: Blob::new(image.head.clone()).expect("within the size limit"),
                hints: Hints::default(),
                is_complete: self.state().absent.is_empty(),
                hash_pages: Opened::pages_ahead(image.hash_pages.iter().cloned()),
                about: Blob::new(Vec::new()).expect("within the size limit"),
            })
        });
        Box::pin(std::future::ready(opened))
    }

    fn renew(&self, peer: &Peer, lease: &LeaseToken) -> Result<Renewed, Refusal> {
        self.gate.renew(peer, lease)
    }

    fn release(&self, peer: &Peer, lease: &LeaseToken) -> Result<(), Refusal> {
        self.gate.release(peer, lease)
    }

    fn hash_page<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        region: u8,
        page: u32,
    ) -> BoxFuture<'a, Result<HashPageBytes, Refusal>> {
        let first = page.saturating_mul(types::manifest::HASH_PAGE_DIGESTS);
        let found = self.allowed(peer, lease, image, Some((region, first..first.saturating_add(1)))).map(|image| {
            let page = image.hash_pages.get(page as usize);
            page.cloned().unwrap_or_default()
        });
        Box::pin(std::future::ready(found))
    }

    fn extent<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        id: ExtentId,
        urgency: Urgency,
    ) -> BoxFuture<'a, Result<Extent, Refusal>> {
        Box::pin(std::future::ready(self.extent_now(peer, lease, image, id, urgency)))
    }

    fn hints(&self, peer: &Peer, lease: &LeaseToken, image: Digest, runs: Hints) -> Result<(), Refusal> {
        for run in runs.iter() {
            let extents = run.start.0..run.start.0.saturating_add(run.count);
            self.allowed(peer, lease, image, Some((run.region, extents)))?;
        }
        self.allowed(peer, lease, image, None)?;
        let mut state = self.state();
        // Keep only the newest 16 hint reports, so that a peer cannot fill the holder's memory with them.
        if state.hints.len() == 16 {
            state.hints.remove(0);
        }
        state.hints.push((image, runs));
        Ok(())
    }

    fn lie(&self, id: ExtentId) -> Option<Lie> {
        self.state().lies.get(&id).copied()
    }
}

fn changed(data: &Bytes, change: impl FnOnce(&mut [u8])) -> Bytes {
    let mut bytes = data.to_vec();
    change(&mut bytes);
    bytes.into()
}
