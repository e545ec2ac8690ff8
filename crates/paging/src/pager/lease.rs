//! Opens a remote image by contacting the nodes that hold it, and acquires, renews and releases a read lease on each of those
//! nodes.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use api::wire::SourceState;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pages::client::{Link, LinkError};
use pages::transfer::SourceId;
use pages::wire::{LeaseToken, Opened, RefusalCode};
use types::Backoff;
use types::manifest::HASH_PAGE_DIGESTS;
use types::{Digest, HashPage, Head, Manifest, RegionHead};
use vm::HostImage;
use vm::host_image::{Delta, Local, closest};
use vm::image::Image;

use super::super::PagerError;
use super::super::metrics::{self, OpenStages};
use super::super::offer::{About, Changes};
use super::base::{Base, StoredBase};
use super::feed::Feed;
use super::fetch::Fetch;
use super::scattered::{self, Holder};
use super::source::Source;
use super::{Key, Shared};

/// Initial delay before retrying a source that refused a lease or was unreachable.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum retry delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Time for which a source is avoided after it has sent corrupt data. It is then tried again, because it may be the only holder and
/// may have been repaired. Retrying is safe, since all data is verified. The value is a third of the default page deadline, so
/// that waiting children survive one bad response.
const QUARANTINE: Duration = Duration::from_secs(10);
/// Maximum time to wait for the hash pages that show which memory an image shares with a resident one.
const SHARING_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds hash pages of a remote image to `pages`: those that it shares with possible bases, those that follow from the holder's changes
/// to them, and the others of its RAM, which are fetched.
/// With all pages of its RAM, the image can map the memory of another. Without them it is fetched like any other image.
async fn pages_beside(
    mut pages: HashMap<Digest, Arc<HashPage>>,
    manifests: &[&Manifest],
    (digest, head): (Digest, &Head),
    (link, opened): (&Link, &Opened),
) -> HashMap<Digest, Arc<HashPage>> {
    for manifest in manifests {
        for page in (0..manifest.head().regions.len()).flat_map(|region| manifest.pages(region)) {
            pages.entry(page.digest()).or_insert_with(|| Arc::clone(page));
        }
    }

    if let Some(changes) = opened.hash_pages.iter().find_map(|bytes| Changes::decode(bytes)) {
        for page in changes.apply(&pages) {
            pages.insert(page.digest(), page);
        }
    }

    let given: HashMap<Digest, _> = opened.hash_pages.iter().map(|bytes| (Digest::of(bytes), bytes)).collect();
    let mut requests = FuturesUnordered::new();
    for (number, region) in (0u8..).zip(&head.regions).filter(|(_, region)| !region.is_disk()) {
        for (index, expected) in (0u32..).zip(&region.hash_pages) {
            let count = region.page_len(index as usize);
            let decode = move |bytes: &[u8]| HashPage::decode(bytes, count, *expected).ok();
            if pages.contains_key(expected) || HashPage::zeros(count).digest() == *expected {
                continue;
            }
            match given.get(expected).and_then(|bytes| decode(bytes)) {
                Some(page) => drop(pages.insert(*expected, page)),
                None => requests.push(async move {
                    decode(&link.hash_page(&opened.lease, digest, number, index, SHARING_TIMEOUT).await.ok()?)
                }),
            }
        }
    }
    while let Some(page) = requests.next().await {
        pages.extend(page.map(|page| (page.digest(), page)));
    }
    pages
}

impl Fetch {
    /// Requests the image's head from all holders at once, and opens the image with the first valid response. Every holder
    /// becomes a source of the fetch.
    pub(super) async fn open(shared: &Rc<Shared>, key: Key, holders: &[std::net::SocketAddr]) -> Result<Rc<Self>, PagerError> {
        let (tenant, digest) = &key;
        let links: Vec<Link> = holders.iter().take(super::fetch::SOURCES_MAX).map(|address| shared.link(*address)).collect();
        let timeout = shared.settings.open_deadline;
        let ask = |link: &Link| {
            let link = link.clone();
            async move { (link.open(tenant, *digest, timeout).await, link) }
        };
        let mut responses: FuturesUnordered<_> = links.iter().map(ask).collect();
        let mut failures = Vec::new();
        let began = shared.now();
        while let Some((response, link)) = responses.next().await {
            let opened = match response {
                Ok(opened) => opened,
                Err(error) => {
                    failures.push(PagerError::Link(Box::new(error)));
                    continue;
                }
            };
            let head = match Head::decode(&opened.head, *digest) {
                Ok(head) => head,
                Err(error) => {
                    failures.push(PagerError::InvalidHead { holder: link.address(), image: *digest, error: Box::new(error) });
                    continue;
                }
            };
            let about = About::decode(&opened.about);
            let related = about.related.iter().filter_map(|other| shared.library.whole(&(tenant.clone(), *other)));
            let bases: Vec<Arc<Image>> = shared.library.resident_ancestor(tenant, &head).into_iter().chain(related).collect();
            if bases.is_empty() {
                shared.admit(head.ram_data_bytes())?;
            }
            let stored =
                if bases.is_empty() { StoredBase::find(&*shared.library, tenant, &head, SHARING_TIMEOUT).await } else { None };

            let resident: Vec<Arc<Manifest>> = bases.iter().filter_map(|base| base.made_manifest()).collect();
            let manifests: Vec<&Manifest> =
                resident.iter().map(|manifest| &**manifest).chain(stored.as_ref().map(|stored| &stored.manifest)).collect();
            let mut pages = HashMap::new();
            if let Some(nonce) = about.nonce {
                // Most hash pages of a provisional manifest list nothing but the marker.
                let page = HashPage::new(vec![nonce.marker(); HASH_PAGE_DIGESTS as usize]);
                pages.insert(page.digest(), page);
            }
            // A base that was read from the store has no manifest yet.
            if !bases.is_empty() || stored.is_some() {
                pages = pages_beside(pages, &manifests, (*digest, &head), (&link, &opened)).await;
            }
            let base = closest(bases, &head, &pages);
            // An image without a disk does not depend on the store.
            let hold = match shared.library.store().hold(tenant) {
                Err(error) if head.regions.iter().any(RegionHead::is_disk) => return Err(PagerError::Store(Box::new(error))),
                hold => hold.ok(),
            };

            let mut patched = None;
            let mut wire_bytes = 0;
            if let Some(base) = base.as_ref().filter(|_| about.nonce.is_none())
                && let Some(delta) = Delta::if_scattered(base, &head, &pages, shared.pool.policy())
            {
                match scattered::fetch(&Holder { link: &link, lease: &opened.lease, image: *digest }, base, delta).await {
                    Ok((memory, bytes)) => (patched, wire_bytes) = (Some(memory), bytes),
                    Err(error) => tracing::debug!(image = %digest, %error, "cannot fetch scattered changes in advance"),
                }
            }

            let asked = shared.now();
            let feed = Arc::new(Feed { key: key.clone(), messages: shared.handle.thread(key.1).clone() });
            let local = Local { hold, base: base.as_deref(), pages, patched, nonce: about.nonce };
            let parts = HostImage::open_remote(shared.pool.host(), (*digest, head), local, feed);
            let parts = parts.map_err(|error| PagerError::Open { image: *digest, error: Box::new(error) })?;
            if base.is_some() {
                // The image has taken no memory so far, and needs none for the extents that it maps from its base.
                shared.admit(parts.0.data_bytes())?;
            }
            let placed = shared.now();
            let fetch = Self::new(shared, key.clone(), parts, about);
            fetch.state.borrow_mut().wire_bytes = wire_bytes;
            fetch.state.borrow_mut().base = match (base, stored) {
                (Some(base), _) => Base::Resident(Arc::downgrade(&base)),
                (None, Some(stored)) => Base::Stored(Arc::new(stored)),
                (None, None) => Base::None,
            };
            let hints = opened.hints.clone().into_vec();
            for other in links {
                let is_it = other.address() == link.address();
                fetch.add_source(other, is_it.then_some(&opened));
            }
            fetch.begin(&hints);
            let stages = OpenStages { ask: asked - began, place: placed - asked, plan: shared.now() - placed };
            metrics::opened(&stages);
            return Ok(fetch);
        }
        // Return the most informative failure: a refusal rather than an unreachable node.
        failures.sort_by_key(PagerError::is_unreachable);
        Err(failures.into_iter().next().unwrap_or(PagerError::NoHolder { image: *digest }))
    }

    /// Adds a node as a source from which this fetch reads extents. `opened` is set for the node that sent the head.
    pub(super) fn add_source(self: &Rc<Self>, link: Link, opened: Option<&Opened>) {
        let id = {
            let mut state = self.state.borrow_mut();
            let id = SourceId(u32::try_from(state.sources.len()).expect("at most SOURCES_MAX sources"));
            let source = Source { link, lease: None, state: SourceState::Gone, last_error: None };
            state.sources.insert(id, source);
            id
        };
        if let Some(opened) = opened {
            self.head_source.set(Some(id));
            self.on_opened(id, opened);
        }
        let (this, lasts) = (Rc::clone(self), opened.map(|opened| opened.lease_for));
        self.tasks.spawn(async move { this.keep_source(id, lasts).await });
    }

    fn on_opened(self: &Rc<Self>, id: SourceId, opened: &Opened) {
        self.take_hash_pages(opened);
        self.on_lease(id, opened.lease.clone());
    }

    /// Renews the lease at a source, and acquires a new one if it is lost, until the fetch ends.
    async fn keep_source(self: Rc<Self>, id: SourceId, mut lasts: Option<Duration>) {
        let (tenant, digest) = &self.key;
        let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX);
        loop {
            if self.state.borrow().sources[&id].state == SourceState::Quarantined {
                tokio::time::sleep(QUARANTINE).await;
                let mut state = self.state.borrow_mut();
                state.transfer.end_quarantine(id);
                state.sources.entry(id).and_modify(|source| source.state = SourceState::Gone);
            }
            let (link, lease) = {
                let state = self.state.borrow();
                let source = &state.sources[&id];
                (source.link.clone(), source.lease.clone())
            };
            let timeout = self.shared.settings.open_deadline;
            match (lease, lasts) {
                (Some(lease), Some(lasts_for)) => {
                    // Renew the lease after a third of its duration. If the source rejects the lease before then, acquire a new
                    // lease.
                    let lost = async {
                        while self.state.borrow().sources[&id].lease.is_some() {
                            tokio::time::sleep(RETRY_DELAY).await;
                        }
                    };
                    tokio::select! { () = tokio::time::sleep(lasts_for / 3) => {}, () = lost => continue }
                    match link.renew(&lease, lasts_for / 3).await {
                        Ok(renewed) => {
                            lasts = Some(renewed.lease_for);
                            self.on_lease(id, renewed.lease);
                        }
                        // Renewal failed, but the old lease may not have expired yet. Later requests show whether it is still
                        // valid.
                        Err(error) => self.source_failed(id, &error),
                    }
                }
                _ => match link.open(tenant, *digest, timeout).await {
                    Ok(opened) => {
                        backoff.reset();
                        lasts = Some(opened.lease_for);
                        self.on_opened(id, &opened);
                    }
                    Err(error) => {
                        self.source_failed(id, &error);
                        tokio::time::sleep(backoff.next_delay()).await;
                    }
                },
            }
        }
    }

    fn on_lease(self: &Rc<Self>, id: SourceId, lease: LeaseToken) {
        let now = self.shared.now();
        let mut state = self.state.borrow_mut();
        let Some(source) = state.sources.get_mut(&id) else { return };
        if source.state == SourceState::Quarantined {
            return;
        }
        source.lease = Some(lease);
        source.last_error = None;
        if source.state == SourceState::Gone {
            source.state = SourceState::Good;
            state.transfer.add_source(now, id);
            if state.base.exists() {
                state.transfer.expect_patches(id);
            }
        }
        drop(state);
        self.learned.notify_waiters();
        self.pump();
    }

    /// Handles a failed request. A source that rejects the lease is not used until it grants a new one.
    pub(super) fn source_failed(self: &Rc<Self>, id: SourceId, error: &LinkError) {
        let mut state = self.state.borrow_mut();
        let Some(source) = state.sources.get_mut(&id) else { return };
        source.last_error = Some(error.to_string());
        let is_lost = match error {
            LinkError::Refused(refusal) => !matches!(refusal.code, RefusalCode::Busy | RefusalCode::Failed),
            LinkError::NotTrusted { .. } | LinkError::OtherProtocol { .. } => true,
            _ => false,
        };
        if is_lost && source.state == SourceState::Good {
            source.lease = None;
            source.state = SourceState::Gone;
            let now = self.shared.now();
            state.transfer.remove_source(now, id);
            drop(state);
            self.pump();
        }
    }

    /// Returns the number of read leases that this fetch holds.
    pub(super) fn leases(&self) -> usize {
        self.state.borrow().sources.values().filter(|source| source.lease.is_some()).count()
    }

    /// Releases all leases. Sends unreported hints first, since a fast fetch may finish before the first periodic report.
    pub(super) fn release_sources(&self) {
        let hints = self.unreported_hints();
        for source in self.state.borrow_mut().sources.values_mut() {
            source.state = SourceState::Gone;
            if let Some(lease) = source.lease.take() {
                let (link, hints, image) = (source.link.clone(), hints.clone(), self.key.1);
                // Spawn this outside the fetch's tasks, which are about to be aborted. If the release fails, the lease expires
                // anyway.
                tokio::task::spawn_local(async move {
                    if let Some((hints, _)) = hints {
                        link.hints(&lease, image, hints, RETRY_DELAY_MAX).await.unwrap_or_default();
                    }
                    link.release(&lease, RETRY_DELAY_MAX).await.unwrap_or_default();
                });
            }
        }
    }
}
