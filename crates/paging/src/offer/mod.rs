//! The image server: serves this node's images to other nodes, extent by extent, under read leases.
//!
//! ```text
//! open ──▶ may this peer read this tenant? ──▶ image, hashed ──▶ lease
//! any other request ──▶ lease: of this peer, image, tenant, term, range ──▶ bytes
//! ```
//!
//! An image stays in memory while there is a lease on it, even if it is removed locally. If a reader demands or prefetches an
//! extent that is not resident, this node first fetches it from its own sources, so a chain of hosts acts as one complete
//! holder.

mod about;
mod changes;
mod content;
mod sent;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use control::lease::{Ask, Granted, LeaseKey, LeaseRefusal, Leases, Limits};
use futures_util::future::BoxFuture;
use identity::{Peer, Trust};
use pages::server::{Extent, ImageStore, ReadBase};
use pages::wire::{Blob, ExtentId, HashPageBytes, Hints, LeaseToken, Opened, Refusal, RefusalCode, Renewed, Urgency};
use parking_lot::{Mutex, MutexGuard};
use types::manifest::{HASH_PAGE_DIGESTS, WorkingSetRun, encode_hash_page};
use types::{Digest, ExtentIndex, Manifest, NodeId, Tenant};
use vm::host_image::EXTENT_LEN;

use super::metrics::{self, PageBytes};
use super::pager::Handle;
pub use about::About;
pub use changes::Changes;
pub use content::Content;
use sent::{Origin, Sent};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time to wait for an extent that this node must fetch first. After that it is reported absent, and the reader
/// retries.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a reading node's permission to appear in this node's replica of the cluster state. After that, the
/// request is rejected.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of images for which prefetch hints are kept.
const HINTS_MAX: usize = 1024;
/// Maximum number of related images that are named to a reader. More do not fit beside a head.
const RELATED_MAX: usize = 7;
/// A branch that has changed at most this many extents has them prefetched first.
const CHANGES_MAX: u32 = 256;

/// An image that can be served to other nodes.
#[derive(Clone)]
pub struct Offered {
    /// The tenant that owns the image.
    pub tenant: Tenant,
    /// Where its data is.
    pub content: Content,
    /// See [`About::pattern_pages`].
    pub pattern_pages: Option<u64>,
    /// Set for a branch of a machine of this node.
    pub origin: Option<Origin>,
}

/// Looks up images by digest.
pub trait Catalogue: Send + Sync {
    /// Returns a tenant's image if it is on this node and has been hashed, or if `image` is the provisional digest of one that
    /// this node has frozen.
    fn find(&self, tenant: &Tenant, image: Digest) -> Option<Offered>;

    /// Like [`Self::find`], for the base of patches, which may have been removed.
    fn find_base(&self, tenant: &Tenant, image: Digest) -> Option<Offered> {
        self.find(tenant, image)
    }

    /// Returns a tenant's image if it has a name in the store. Blocks.
    fn find_stored(&self, _tenant: &Tenant, _image: Digest) -> Option<Offered> {
        None
    }
}

/// Serves this node's images to other nodes, under read leases.
pub struct ImageServer {
    catalogue: Arc<dyn Catalogue>,
    trust: Trust,
    /// Fetches extents that are not resident. Set if the node has a pager.
    pager: OnceLock<Handle>,
    /// Decides which images cluster nodes may read. Set if this node is in a cluster.
    grants: OnceLock<Box<Grants>>,
    began: Instant,
    state: Mutex<State>,
}

/// Whether a node of the cluster may read a tenant's image.
type Grants = dyn Fn(NodeId, &Tenant, Digest) -> bool + Send + Sync;

struct State {
    leases: Leases,
    /// The images that have active leases.
    held: HashMap<Digest, Vec<Held>>,
    hints: HashMap<(Tenant, Digest), Vec<WorkingSetRun>>,
    sent: Sent,
}

#[derive(Clone)]
struct Held {
    offered: Offered,
    manifest: Arc<Manifest>,
}

impl ImageServer {
    /// Creates a server without images.
    #[must_use]
    pub fn empty(trust: Trust) -> Arc<Self> {
        struct Empty;
        impl Catalogue for Empty {
            fn find(&self, _tenant: &Tenant, _image: Digest) -> Option<Offered> {
                None
            }
        }
        Self::new(Arc::new(Empty), trust)
    }

    /// Creates a server that signs leases with a new key.
    pub fn new(catalogue: Arc<dyn Catalogue>, trust: Trust) -> Arc<Self> {
        let leases = Leases::new(random_lease_key(), Limits::default());
        let state = State { leases, held: HashMap::new(), hints: HashMap::new(), sent: Sent::default() };
        let (pager, grants, began) = (OnceLock::new(), OnceLock::new(), Instant::now());
        Arc::new(Self { catalogue, trust, pager, grants, began, state: Mutex::new(state) })
    }

    /// Sets the pager that fetches non-resident extents for other nodes.
    pub fn fetch_by(&self, pager: Handle) {
        self.pager.get_or_init(|| pager);
    }

    /// Sets the function that decides which images cluster nodes may read.
    pub fn set_grants(&self, grants: impl Fn(NodeId, &Tenant, Digest) -> bool + Send + Sync + 'static) {
        self.grants.get_or_init(|| Box::new(grants));
    }

    /// Waits until this node's replica of the cluster state permits `peer` to read the image. The peer's replica may have
    /// received that permission slightly earlier.
    async fn wait_for_grant(&self, peer: &Peer, tenant: &Tenant, image: Digest) -> Result<(), Refusal> {
        let Some(grants) = self.grants.get().filter(|_| self.trust.is_cluster_member(peer)) else { return Ok(()) };
        let deadline = Instant::now() + GRANT_TIMEOUT;
        while !grants(peer.node, tenant, image) {
            if Instant::now() >= deadline {
                return Err(Refusal::new(RefusalCode::NoLease, "the cluster has not granted this reader access to the image"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Revokes all leases of a node that is no longer trusted, or whose tenants have changed.
    pub fn revoke(&self, node: NodeId) {
        self.lock().leases.revoke_node(node);
    }

    /// Expires leases and releases images that have none left.
    pub fn sweep(&self) {
        let mut state = self.lock();
        state.leases.expire(self.began.elapsed());
        let State { leases, held, hints, sent } = &mut *state;
        sent.expire();
        held.retain(|digest, _| leases.holds_on(*digest));
        if hints.len() > HINTS_MAX {
            // Drop the hints of images without leases, which may be long gone.
            hints.retain(|(_, digest), _| held.contains_key(digest));
        }
        metrics::read_leases_granted(leases.len());
    }

    /// Checks that a lease allows reading these extents of an image, and returns the image and its manifest.
    fn allowed(
        &self,
        peer: &Peer,
        lease: &LeaseToken,
        image: Digest,
        extents: Option<(u8, Range<u32>)>,
    ) -> Result<Held, Refusal> {
        let state = self.lock();
        let held = state.held.get(&image).map_or(&[][..], Vec::as_slice);
        let tenants: Vec<Tenant> = held.iter().map(|held| held.offered.tenant.clone()).collect();
        let regions: Vec<u32> = held.first().map_or_else(Vec::new, |held| {
            held.manifest.head().regions.iter().map(|region| region.map.extent_count()).collect()
        });
        let ask = Ask { reader: peer.node, image, tenants: &tenants, regions: &regions, extents };
        let tenant = state.leases.check(self.began.elapsed(), lease, &ask).map_err(refusal)?;
        let of_tenant = held.iter().find(|held| Some(&held.offered.tenant) == tenant.as_ref());
        let Held { offered, manifest } = of_tenant.cloned().ok_or_else(|| unknown(image))?;
        drop(state);
        let has_failed = offered.content.arriving().is_some_and(|host_image| host_image.failed().is_some());
        // If the leased copy's fetch has failed, prefer a newer copy: the image may have been reopened under the same digest.
        let reopened = if has_failed { self.catalogue.find(&offered.tenant, image) } else { None };
        Ok(Held { offered: reopened.unwrap_or(offered), manifest })
    }

    async fn open(&self, peer: &Peer, tenant: &Tenant, image: Digest) -> Result<Opened, Refusal> {
        if !self.trust.may_read(peer, tenant) {
            return Err(not_this_tenant(peer, tenant));
        }
        let offered = match self.catalogue.find(tenant, image) {
            Some(offered) => offered,
            None => {
                let (catalogue, tenant) = (Arc::clone(&self.catalogue), tenant.clone());
                let stored = tokio::task::spawn_blocking(move || catalogue.find_stored(&tenant, image)).await;
                stored.ok().flatten().ok_or_else(|| unknown(image))?
            }
        };
        self.wait_for_grant(peer, tenant, image).await?;
        let (manifest, nonce) = match offered.content.provisional(image) {
            Some(provisional) => (Arc::clone(&provisional.manifest), Some(provisional.nonce)),
            None => (offered.content.manifest().await?, None),
        };
        let head = manifest.head().encode().map_err(|error| Refusal::new(RefusalCode::Failed, error))?;
        let mut related = self.lock().sent.before(peer.node, offered.origin);
        related.truncate(RELATED_MAX);
        let changes = related.first().and_then(|earlier| self.changes_since(tenant, *earlier, &manifest));
        let about = About { pattern_pages: offered.pattern_pages, related, nonce };
        let about = Blob::new(about.encode()).expect("metadata fits into a blob");
        let is_complete = offered.content.arriving().is_none();
        let first = offered.content.first_touches();
        let inherited = match &offered.content {
            Content::Open(open) if manifest.head().working_set.is_empty() => {
                [&open.last_changes(CHANGES_MAX), open.likely_touches()].concat()
            }
            _ => Vec::new(),
        };
        let soon: Vec<_> =
            first.iter().copied().chain(inherited.iter().map(|run| (usize::from(run.region), run.start))).collect();
        let hash_pages = Opened::pages_ahead(changes.into_iter().chain(first_hash_pages(&manifest, &soon)));
        let mut state = self.lock();
        // Check the peer's trust again, since it may have been revoked during hashing. Holding the state lock excludes a
        // concurrent revocation.
        if !self.trust.may_read(peer, tenant) {
            return Err(not_this_tenant(peer, tenant));
        }
        let now = self.began.elapsed();
        let Granted { token, lasts } = state.leases.grant(now, peer.node, tenant.clone(), image).map_err(refusal)?;
        if let Some(origin) = offered.origin {
            state.sent.add(peer.node, origin, offered.content.digest_cell());
        }
        let held = state.held.entry(image).or_default();
        // Replace the tenant's previously leased copy of this image, whose fetch may have failed since.
        held.retain(|held| held.offered.tenant != *tenant);
        held.push(Held { offered, manifest });
        let first = first
            .into_iter()
            .filter_map(|(region, start)| Some(WorkingSetRun { region: u8::try_from(region).ok()?, start, count: 1 }));
        // The recorded hints may repeat extents in `first`. That is harmless, since the reading node fetches each extent once.
        let recorded = state.hints.get(&(tenant.clone(), image)).cloned().unwrap_or_default();
        let hints: Vec<WorkingSetRun> = first.chain(recorded).chain(inherited).collect();
        Ok(Opened {
            lease: Blob::new(token).expect("a token fits into its blob"),
            lease_for: lasts,
            head: Blob::new(head).expect("a head fits into its blob"),
            hints: Hints::first_of(hints),
            is_complete,
            hash_pages,
            about,
        })
    }

    /// Encodes the digests in which an image differs from an earlier branch, if that is in memory.
    fn changes_since(&self, tenant: &Tenant, earlier: Digest, manifest: &Manifest) -> Option<HashPageBytes> {
        let Content::Open(earlier) = self.catalogue.find_base(tenant, earlier)?.content else { return None };
        let earlier = earlier.made_manifest()?;

        let regions = earlier.head().regions.len().min(manifest.head().regions.len());
        let pairs = (0..regions).flat_map(|region| earlier.pages(region).iter().zip(manifest.pages(region)));
        let encoded = Changes::between(pairs).encode()?;
        Blob::new(encoded).ok()
    }

    async fn digests(
        &self,
        peer: &Peer,
        lease: &LeaseToken,
        image: Digest,
        extents: Vec<ExtentId>,
    ) -> Result<HashPageBytes, Refusal> {
        let Held { offered, manifest } = self.allowed(peer, lease, image, None)?;
        if offered.content.provisional(image).is_none() {
            return Err(unknown(image));
        }

        let regions = &manifest.head().regions;
        let is_within =
            |id: &ExtentId| regions.get(usize::from(id.region)).is_some_and(|region| id.extent.0 < region.map.extent_count());
        if !extents.iter().all(is_within) {
            return Err(Refusal::new(RefusalCode::OutOfRange, "the request names extents outside the image"));
        }

        let digests = offered.content.digests(extents).await?;
        // The lease may have expired or been revoked in the meantime.
        self.allowed(peer, lease, image, None)?;
        Blob::new(encode_hash_page(&digests)).map_err(|error| Refusal::new(RefusalCode::Malformed, error))
    }

    async fn extent(
        &self,
        peer: &Peer,
        lease: &LeaseToken,
        image: Digest,
        id: ExtentId,
        urgency: Urgency,
    ) -> Result<Extent, Refusal> {
        let ask = || self.allowed(peer, lease, image, Some((id.region, id.extent.0..id.extent.0.saturating_add(1))));
        let Held { offered, manifest } = ask()?;
        let region = usize::from(id.region);
        if manifest.extent_digest(region, id.extent) == Digest::ZERO_CONTENT {
            return Ok(Extent::Zero);
        }
        let mut extent = offered.content.read(region, id.extent).await?;
        if let (Extent::Absent, Urgency::Demand | Urgency::Replay, Some(pager), Some(host_image)) =
            (&extent, urgency, self.pager.get(), offered.content.arriving())
        {
            let key = (offered.tenant.clone(), host_image.digest());
            let pull = pager.pull(key, id.region, id.extent);
            // On timeout the extent is reported absent, and the reader retries.
            tokio::time::timeout(PULL_TIMEOUT, pull).await.unwrap_or_default();
            // The lease may have expired or been revoked in the meantime.
            ask()?;
            extent = offered.content.read(region, id.extent).await?;
        }
        if matches!(extent, Extent::Data(_)) {
            metrics::page_bytes(PageBytes::Served, EXTENT_LEN as u64);
        }
        Ok(extent)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl ImageStore for ImageServer {
    fn open<'a>(&'a self, peer: &'a Peer, tenant: &'a Tenant, image: Digest) -> BoxFuture<'a, Result<Opened, Refusal>> {
        Box::pin(self.open(peer, tenant, image))
    }

    fn renew(&self, peer: &Peer, lease: &LeaseToken) -> Result<Renewed, Refusal> {
        let Granted { token, lasts } = self.lock().leases.renew(self.began.elapsed(), lease, peer.node).map_err(refusal)?;
        Ok(Renewed { lease: Blob::new(token).expect("a token fits into its blob"), lease_for: lasts })
    }

    fn release(&self, peer: &Peer, lease: &LeaseToken) -> Result<(), Refusal> {
        self.lock().leases.release(self.began.elapsed(), lease, peer.node).map_err(refusal)
    }

    fn hash_page<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        region: u8,
        page: u32,
    ) -> BoxFuture<'a, Result<HashPageBytes, Refusal>> {
        let first = page.saturating_mul(HASH_PAGE_DIGESTS);
        let answer = self.allowed(peer, lease, image, Some((region, first..first.saturating_add(1)))).and_then(|held| {
            let bytes = held.manifest.pages(usize::from(region)).get(page as usize).map(|page| page.encode());
            let bytes = bytes.ok_or_else(|| Refusal::new(RefusalCode::OutOfRange, format!("no hash page {page}")))?;
            Ok(Blob::new(bytes).expect("a page has at most 1,024 digests"))
        });
        Box::pin(std::future::ready(answer))
    }

    fn digests<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        extents: Vec<ExtentId>,
    ) -> BoxFuture<'a, Result<HashPageBytes, Refusal>> {
        Box::pin(self.digests(peer, lease, image, extents))
    }

    fn extent<'a>(
        &'a self,
        peer: &'a Peer,
        lease: &'a LeaseToken,
        image: Digest,
        id: ExtentId,
        urgency: Urgency,
    ) -> BoxFuture<'a, Result<Extent, Refusal>> {
        Box::pin(self.extent(peer, lease, image, id, urgency))
    }

    fn base(&self, peer: &Peer, lease: &LeaseToken, image: Digest, base: Digest) -> Option<Box<ReadBase>> {
        let Held { offered, manifest } = self.allowed(peer, lease, image, None).ok()?;
        // A patch tells which pages equal those of its base, so that must be an ancestor, or an image that the peer has had.
        if !manifest.head().parents.contains(&base) && !self.lock().sent.before(peer.node, offered.origin).contains(&base) {
            return None;
        }
        let Content::Open(base) = self.catalogue.find_base(&offered.tenant, base)?.content else { return None };
        Some(Box::new(move |id| content::read_base(&base, id)))
    }

    /// Records a reader's prefetch hints, keeping only the longest list per image. That list comes from the host whose children
    /// touched the most extents before streaming finished.
    fn hints(&self, peer: &Peer, lease: &LeaseToken, image: Digest, runs: Hints) -> Result<(), Refusal> {
        let held = self.allowed(peer, lease, image, None)?;
        let regions = &held.manifest.head().regions;
        let is_within = |run: &WorkingSetRun| {
            let extents = regions.get(usize::from(run.region)).map_or(0, |region| region.map.extent_count());
            run.start.0.checked_add(run.count).is_some_and(|end| end <= extents)
        };
        let runs = runs.into_vec();
        if !runs.iter().all(is_within) {
            return Err(Refusal::new(RefusalCode::OutOfRange, "hints refer to extents outside the image"));
        }
        // Remove duplicates: a reading node sends back the hints that it received, followed by its own, which may overlap.
        let runs = distinct(&runs);
        let count = |runs: &[WorkingSetRun]| runs.iter().map(|run| u64::from(run.count)).sum::<u64>();
        let mut state = self.lock();
        let known = state.hints.entry((held.offered.tenant, image)).or_default();
        if count(&runs) > count(known) {
            *known = runs;
        }
        Ok(())
    }
}

fn random_lease_key() -> LeaseKey {
    let mut bytes = [0u8; 32];
    let filled = rustix::io::retry_on_intr(|| rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()));
    filled.expect("every supported kernel has getrandom(2)");
    LeaseKey::new(bytes)
}

/// Removes duplicate extents, so that repeating an extent does not make a list of hints count as longer.
fn distinct(runs: &[WorkingSetRun]) -> Vec<WorkingSetRun> {
    let mut seen: BTreeSet<(u8, u32)> = BTreeSet::new();
    let mut distinct: Vec<WorkingSetRun> = Vec::new();
    for run in runs {
        for extent in (run.start.0..run.start.0 + run.count).filter(|extent| seen.insert((run.region, *extent))) {
            match distinct.last_mut() {
                Some(last) if last.region == run.region && last.start.0 + last.count == extent => last.count += 1,
                _ => distinct.push(WorkingSetRun { region: run.region, start: ExtentIndex(extent), count: 1 }),
            }
        }
    }
    distinct
}

/// Returns the hash pages (blocks of extent digests) that are needed to verify these extents, in order and without duplicates.
/// The reading node can fetch the other hash pages after its first child has started.
fn first_hash_pages(manifest: &Manifest, first: &[(usize, ExtentIndex)]) -> impl Iterator<Item = HashPageBytes> {
    let mut seen = BTreeSet::new();
    let pages = first.iter().map(|(region, extent)| (*region, extent.0 / HASH_PAGE_DIGESTS));
    let digests =
        pages.filter(move |page| seen.insert(*page)).filter_map(|(region, page)| manifest.pages(region).get(page as usize));
    digests.map(|page| Blob::new(page.encode()).expect("a page has at most 1,024 digests"))
}

fn not_this_tenant(peer: &Peer, tenant: &Tenant) -> Refusal {
    Refusal::new(RefusalCode::OtherTenant, format!("node {} may not read images of {tenant}", peer.node))
}

fn unknown(image: Digest) -> Refusal {
    Refusal::new(RefusalCode::UnknownImage, format!("image {image}"))
}

fn refusal(refused: LeaseRefusal) -> Refusal {
    let code = match refused {
        LeaseRefusal::NoLease => RefusalCode::NoLease,
        LeaseRefusal::Forged => RefusalCode::Forged,
        LeaseRefusal::Expired => RefusalCode::Expired,
        LeaseRefusal::OtherNode => RefusalCode::OtherNode,
        LeaseRefusal::OtherTenant => RefusalCode::OtherTenant,
        LeaseRefusal::OtherImage => RefusalCode::OtherImage,
        LeaseRefusal::Replayed => RefusalCode::Replayed,
        LeaseRefusal::Revoked => RefusalCode::Revoked,
        LeaseRefusal::OutOfRange => RefusalCode::OutOfRange,
        LeaseRefusal::TooMany { .. } => RefusalCode::Busy,
    };
    Refusal::new(code, refused)
}

/// Fault injection: makes this node serve corrupt extents, or fail to complete an image.
#[cfg(feature = "testing")]
pub mod testing {
    use std::sync::atomic::{AtomicBool, Ordering};

    use vm::host_image::EXTENT_LEN;

    static LIES: AtomicBool = AtomicBool::new(false);
    static HAS_LIED: AtomicBool = AtomicBool::new(false);

    /// Sets whether this node corrupts each extent that it serves, by flipping one bit.
    pub fn lie(is_to_lie: bool) {
        tracing::warn!(is_to_lie, "corruption of served extents was toggled");
        HAS_LIED.store(false, Ordering::Relaxed);
        LIES.store(is_to_lie, Ordering::Relaxed);
    }

    /// With `true`, makes the next freeze wait at the end of its copy. With `false`, lets it continue and fail.
    pub fn hold_failing_copy(is_held: bool) {
        if is_held {
            let no_memory = rustix::io::Errno::NOMEM.raw_os_error();
            std::mem::forget((vm::failpoint::arm("freeze.copy", 0, no_memory), vm::failpoint::hold("freeze.copy")));
            tracing::warn!("the next copy will fail");
        } else {
            vm::failpoint::release();
        }
    }

    pub(super) fn corrupt_if_asked(mut bytes: Box<[u8; EXTENT_LEN]>) -> Box<[u8; EXTENT_LEN]> {
        if LIES.load(Ordering::Relaxed) {
            bytes[EXTENT_LEN / 2] ^= 1;
            if !HAS_LIED.swap(true, Ordering::Relaxed) {
                // Keep the wording: `farfork-chaos` searches the log for this message.
                tracing::error!("this node has sent wrong bytes");
            }
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use types::manifest::hash_page_digests;
    use types::{CpuProfile, ExtentMap, GuestAddress, Head, LayerIndex, RegionHead, RegionKind, Source};

    use super::*;

    #[test]
    fn hash_pages_of_first_touches_are_sent_first() {
        let count = 3 * HASH_PAGE_DIGESTS;
        let digests: Vec<Digest> = (0..count).map(|extent| Digest::of(&extent.to_le_bytes())).collect();
        let map = ExtentMap::from_lengths([(count, Source::Layer(LayerIndex(0)))]).unwrap();
        let ram = RegionHead { kind: RegionKind::Ram(GuestAddress(0)), map, hash_pages: hash_page_digests(&digests) };
        let cpu = CpuProfile { vendor: "fake".to_owned(), family: 0, model: 0, cpuid: Digest::of(b"cpuid"), tsc_khz: 1 };
        let (state, regions) = (vec![1], vec![ram]);
        let head = Head {
            cpu,
            vcpu_count: 1,
            state,
            regions,
            identity_page: None,
            working_set: Vec::new(),
            parents: Vec::new(),
            cpuid: Vec::new(),
        };
        let manifest = Manifest::new(head, vec![types::HashPage::split(&digests)]).unwrap();
        let pages: Vec<_> = digests.chunks(HASH_PAGE_DIGESTS as usize).map(encode_hash_page).collect();
        let of = |first: &[u32]| -> Vec<Vec<u8>> {
            let first: Vec<_> = first.iter().map(|extent| (0, ExtentIndex(*extent))).collect();
            Opened::pages_ahead(first_hash_pages(&manifest, &first)).into_vec().iter().map(|page| page.to_vec()).collect()
        };
        assert_eq!(of(&[2500, 3, 2047, 2048, 0]), [pages[2].clone(), pages[0].clone()], "limited to what fits with a head");
        assert_eq!(of(&[1024]), [pages[1].clone()]);
        assert!(of(&[]).is_empty());
    }
}
