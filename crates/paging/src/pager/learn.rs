//! Background work of a fetch: collects the digests of all extents, supplies extents that are zero or exist in other local
//! images, and reports to the holders which extents children touch first.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pages::client::Link;
use pages::transfer::{ExtentId, SourceId};
use pages::wire::{Hints, LeaseToken, Opened};
use store::StoredImage;
use types::manifest::{HASH_PAGE_DIGESTS, WorkingSetRun};
use types::{Digest, ExtentIndex, HashPage, Manifest};
use vm::image::{Image, SaveError};

use super::base::Base;
use super::fetch::Fetch;
use super::hints::runs;

/// Interval between checks for a complete local copy of the image.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of concurrent hash page requests.
const HASH_PAGES_IN_FLIGHT: usize = 8;
/// Delay before a hash page is also requested from the next source.
const HEDGE_DELAY: Duration = Duration::from_millis(50);
/// Delay before a failed hash page request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay before the background fetch starts and before unaccessed extents are filled in from local data. The caller is about to
/// fork from the image, and this work would compete with the fork for CPU time on both hosts.
const STREAM_DELAY: Duration = Duration::from_millis(50);
/// Number of extents that are prefetched (`replay`) immediately, because every child needs them for its first instruction.
/// Other prefetching and the search for local extents start `PREFETCH_DELAY` later, to leave the CPU to the fork.
const REPLAYED_AT_ONCE: usize = 4;
const PREFETCH_DELAY: Duration = Duration::from_millis(3);
/// If at most this many extents differ from the base, all are prefetched at once: a branch uses what its parent has just changed.
const CHANGED_MAX: usize = 1024;
/// Delays between successive reports to the image's holders of the extents that children have accessed.
const REPORT_DELAYS: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(10), Duration::from_secs(60)];

impl Fetch {
    /// Starts the background tasks that prefetch, collect digests and report hints.
    pub(super) fn begin(self: &Rc<Self>, hints: &[WorkingSetRun]) {
        let changes = self.few_changes();
        let has_few_changes = changes.is_some();

        if self.shared.settings.replays {
            let regions = &self.host_image.head().regions;
            // Prefetch the hinted extents before the working set recorded in the image's head. The hints are ordered by first
            // access, while the working set is only in address order.
            let recorded = hints.iter().chain(&self.host_image.head().working_set);
            // The disk's extents are left out: the store may turn out to have them.
            let recorded = recorded.filter(|run| !self.host_image.is_disk(usize::from(run.region)));
            // Untrusted input: clamp the runs to the image's extents, and their total to the image's size.
            let extents = recorded.flat_map(|run| {
                let most = regions.get(usize::from(run.region)).map_or(0, |region| region.map.extent_count());
                let extents = run.start.0.min(most)..run.start.0.saturating_add(run.count).min(most);
                extents.map(|extent| ExtentId { region: run.region, extent: ExtentIndex(extent) })
            });
            let most = regions.iter().map(|region| region.map.extent_count() as usize).sum();
            let extents = extents.take(most).filter(|id| !self.host_image.has(usize::from(id.region), id.extent));
            let (stored, remote): (Vec<_>, Vec<_>) = extents.partition(|id| self.is_in_store(*id));
            let (mut extents, now) = (remote.into_iter(), self.shared.now());
            // Patches are small, so they take little from the fork.
            let at_once = if matches!(self.state.borrow().base, Base::None) { REPLAYED_AT_ONCE } else { usize::MAX };
            let changed = changes.unwrap_or_default();
            self.state.borrow_mut().transfer.replay(now, extents.by_ref().take(at_once).chain(changed));
            let (rest, replaying): (Vec<_>, _) = (extents.collect(), Rc::clone(self));
            self.tasks.spawn(async move {
                tokio::time::sleep(PREFETCH_DELAY).await;
                let now = replaying.shared.now();
                replaying.state.borrow_mut().transfer.replay(now, rest);
                replaying.pump();
                replaying.prefetch_from_store(stored);
            });
        }

        // Extents that are requested at once need not be searched for in other images.
        let searches = !(has_few_changes && self.shared.settings.replays);
        let (learning, reporting) = (Rc::clone(self), Rc::clone(self));
        self.tasks.spawn(async move { learning.learn(searches).await });
        *self.reported.before.borrow_mut() = hints.to_vec();
        self.tasks.spawn(async move { reporting.report_hints().await });
        self.tasks.spawn(Rc::clone(self).complete_from_copy());
        self.pump();
    }

    /// Returns the absent extents that differ from a resident base: those of RAM, then those of the disk if they fit too. Returns
    /// `None` without such a base, or if RAM has more than [`CHANGED_MAX`].
    fn few_changes(&self) -> Option<Vec<ExtentId>> {
        let base = self.state.borrow().base.resident()?.made_manifest()?;
        let mut changed = Vec::new();

        for (region, of) in (0u8..).zip(&self.host_image.head().regions) {
            let number = usize::from(region);
            if of.is_disk() {
                let of_disk = self.disk_changes(region, &base);
                if changed.len() + of_disk.len() <= CHANGED_MAX {
                    changed.extend(of_disk);
                }
                continue;
            }

            for extent in self.host_image.data_extents(number).flatten().map(ExtentIndex) {
                let id = ExtentId { region, extent };
                if !self.is_unchanged(id, &base) && !self.host_image.has(number, extent) {
                    changed.push(id);
                }
                if changed.len() > CHANGED_MAX {
                    return None;
                }
            }
        }
        Some(changed)
    }

    /// Returns the extents of the disk that differ from `base`, as far as their digests are known, and that the store lacks. Stops
    /// after more than [`CHANGED_MAX`].
    fn disk_changes(&self, region: u8, base: &Manifest) -> Vec<ExtentId> {
        let number = usize::from(region);
        let disk = &self.host_image.head().regions[number];
        let Some(earlier) = base.head().regions.get(number) else { return Vec::new() };

        let pairs = disk.hash_pages.iter().zip(&earlier.hash_pages).enumerate();
        let changed_pages = pairs.filter(|(_, (new, old))| new != old).map(|(page, _)| page);
        let extents = changed_pages.flat_map(|page| {
            let first = HashPage::first_extent(page).0;
            (first..first + disk.page_len(page)).map(move |extent| ExtentId { region, extent: ExtentIndex(extent) })
        });

        let is_known = |id: &ExtentId| self.host_image.digest_of(number, id.extent).is_some();
        let is_missing = |id: &ExtentId| !self.is_unchanged(*id, base) && !self.host_image.has(number, id.extent);
        extents.filter(is_known).filter(is_missing).take(CHANGED_MAX + 1).collect()
    }

    /// Stores the hash pages (blocks of extent digests) that a holder sent when the image was opened. Invalid pages are
    /// requested again later.
    pub(super) fn take_hash_pages(&self, opened: &Opened) {
        let missing: Vec<_> = self.host_image.missing_hash_pages().collect();
        let given = opened.hash_pages.clone().into_vec();
        let by_digest: HashMap<Digest, _> = given.iter().map(|page| (Digest::of(page), page)).collect();
        for (region, page, expected) in missing {
            // Match the received hash pages by digest rather than by position, since identical pages may have been sent only
            // once.
            if let Some(bytes) = by_digest.get(&expected) {
                self.host_image.add_hash_page(region, page, bytes).unwrap_or_else(|error| {
                    tracing::debug!(%error, "rejected a hash page that came with the head");
                });
            }
        }
        self.learned.notify_waiters();
    }

    /// Waits until the digest of an extent is known.
    pub(super) async fn learn_digest(self: &Rc<Self>, region: u8, extent: ExtentIndex) {
        let id = ExtentId { region, extent };
        let region = usize::from(region);
        let page = (extent.0 / HASH_PAGE_DIGESTS) as usize;
        while self.host_image.digest_of(region, extent).is_none() {
            if self.host_image.is_pending(region, extent) {
                return self.resolve(&[id]).await;
            }

            let learned = self.learned.notified();
            // Request this hash page now, ahead of the background pass over all hash pages, because a caller is waiting for it.
            tokio::select! { () = self.request_hash_page(region, page) => {}, () = learned => {} }
        }
    }

    async fn learn(self: Rc<Self>, searches: bool) {
        // Leave the CPU to the fork at first. If a child needs an extent's digest during this delay, the digest is requested on
        // demand.
        tokio::time::sleep(PREFETCH_DELAY).await;
        loop {
            let missing: Vec<_> = self.host_image.missing_hash_pages().take(HASH_PAGES_IN_FLIGHT).collect();
            if missing.is_empty() {
                break;
            }
            let requests = missing.into_iter().map(|(region, page, _)| self.request_hash_page(region, page));
            futures_util::future::join_all(requests).await;
        }
        if searches {
            self.find_elsewhere().await;
        }
        tokio::time::sleep(STREAM_DELAY).await;
        self.supply_all().await;
        let now = self.shared.now();
        self.state.borrow_mut().transfer.stream(now, self.shared.settings.streams);
        self.pump();

        // This waits until the source has copied and hashed its memory. The stream requests the digests that it needs earlier.
        self.resolve_all().await;
    }

    /// Returns the prefetch hints to report and the number of locally accessed extents, or `None` if all of those extents have
    /// been reported.
    pub(super) fn unreported_hints(&self) -> Option<(Hints, usize)> {
        let state = self.state.borrow();
        let count = state.touched.in_order.len();
        let hints = || Hints::first_of(self.reported.before.borrow().iter().copied().chain(runs(&state.touched.in_order)));
        (count != self.reported.count.get()).then(|| (hints(), count))
    }

    /// Requests a hash page from the sources one after another, `HEDGE_DELAY` apart, so that an unresponsive source causes
    /// little delay.
    async fn request_hash_page(self: &Rc<Self>, region: usize, page: usize) {
        let sources: Vec<_> = {
            let state = self.state.borrow();
            let good = state.sources.iter().filter_map(|(id, source)| Some((*id, source.link.clone(), source.lease.clone()?)));
            good.collect()
        };
        let (Ok(number), Ok(index)) = (u8::try_from(region), u32::try_from(page)) else { return };
        let timeout = self.shared.settings.deadline;
        let ask = |(turn, (id, link, lease)): (u32, (SourceId, Link, LeaseToken))| async move {
            tokio::time::sleep(HEDGE_DELAY * turn).await;
            (link.hash_page(&lease, self.key.1, number, index, timeout).await, id, link)
        };
        let mut requests: FuturesUnordered<_> = (0..).zip(sources).map(ask).collect();
        while let Some((response, id, link)) = requests.next().await {
            match response.map(|bytes| self.host_image.add_hash_page(region, page, &bytes)) {
                Ok(Ok(())) => return self.learned.notify_waiters(),
                Ok(Err(error)) => {
                    tracing::warn!(image = %self.key.1, source = %link.address(), %error, "holder sent corrupt data");
                    self.distrust(id);
                }
                Err(error) => {
                    tracing::debug!(image = %self.key.1, source = %link.address(), %error, "hash page request failed")
                }
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    /// Quarantines a source that sent a wrong hash page.
    fn distrust(self: &Rc<Self>, id: SourceId) {
        super::super::metrics::quarantined();
        let now = self.shared.now();
        let mut state = self.state.borrow_mut();
        state.transfer.remove_source(now, id);
        if let Some(source) = state.sources.get_mut(&id) {
            source.quarantine();
        }
        drop(state);
        self.pump();
    }

    /// Finds extents whose content is already on this node, in another image of the same tenant.
    async fn find_elsewhere(&self) {
        let others: Vec<Arc<Image>> = self.shared.library.images(&self.key.0);
        let (own, host_image) = (self.image.id(), Arc::clone(&self.host_image));
        let found = tokio::task::spawn_blocking(move || {
            let mut wanted: HashMap<Digest, Vec<ExtentId>> = HashMap::new();
            for region in (0..host_image.head().regions.len()).filter(|region| !host_image.is_disk(*region)) {
                for extent in host_image.data_extents(region).flatten().map(ExtentIndex) {
                    if let Some(digest) = host_image.digest_of(region, extent).filter(|digest| *digest != Digest::ZERO_CONTENT)
                    {
                        let region = u8::try_from(region).expect("a head has at most 8 regions");
                        wanted.entry(digest).or_default().push(ExtentId { region, extent });
                    }
                }
            }
            let mut found = HashMap::new();
            // Branches of one machine share most of their hash pages.
            let mut searched = HashSet::new();
            for image in others.into_iter().filter(|image| image.id() != own) {
                if wanted.is_empty() {
                    break;
                }

                // The image is already hashed, so this is fast.
                let Ok(manifest) = image.manifest() else { continue };
                for region in 0..image.regions().len() {
                    for (number, page) in manifest.pages(region).iter().enumerate() {
                        if !searched.insert(page.digest()) {
                            continue;
                        }
                        for (extent, digest) in page.data(number) {
                            for id in wanted.remove(&digest).into_iter().flatten() {
                                found.insert(id, (Arc::clone(&image), region, extent));
                            }
                        }
                    }
                }
            }
            found
        });
        if let Ok(found) = found.await {
            self.state.borrow_mut().elsewhere = found;
        }
    }

    /// Supplies missing extents from a complete local copy of the image, whenever one exists. Such a copy appears when the last
    /// holder is gone and this fetch stalls, because the node then loads the template from its store.
    async fn complete_from_copy(self: Rc<Self>) {
        let mut has_copy = false;
        loop {
            tokio::time::sleep(COPY_CHECK_INTERVAL).await;
            let (copy, stored) = (self.shared.library.whole(&self.key), self.shared.library.stored(&self.key));
            if copy.is_none() && stored.is_none() {
                has_copy = false;
                continue;
            }
            self.state.borrow_mut().copy = copy.as_ref().map(Arc::downgrade).unwrap_or_default();
            let is_new = !std::mem::replace(&mut has_copy, true);
            if is_new && let Err(error) = self.take_digests(copy, stored).await {
                tracing::warn!(image = %self.key.1, %error, "cannot read the digests of the local copy");
            }
            // When a local copy first appears, copy all missing extents from it, because children may be waiting. Under memory
            // pressure, do not repeat the full pass: each later fault copies only the extent it needs.
            if is_new || !self.pressure.is_short.get() {
                self.supply_all().await;
            }
        }
    }

    async fn take_digests(
        &self,
        copy: Option<Arc<Image>>,
        stored: Option<Arc<StoredImage>>,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let read = move || match (copy, stored) {
            (Some(copy), _) => copy.manifest(),
            (None, stored) => Ok(Arc::new(stored.ok_or(SaveError::Unsettled)?.manifest()?)),
        };
        let manifest = tokio::task::spawn_blocking(read).await??;
        for (region, page, _) in self.host_image.missing_hash_pages().collect::<Vec<_>>() {
            self.host_image.add_hash_page(region, page, &manifest.pages(region)[page].encode())?;
        }
        self.learned.notify_waiters();
        Ok(())
    }

    /// Fills in all extents that are zero or available locally, yielding between extents so that page faults are still served.
    async fn supply_all(self: &Rc<Self>) {
        for region in 0..self.host_image.head().regions.len() {
            let Ok(number) = u8::try_from(region) else { return };
            let extents: Vec<u32> = self.host_image.data_extents(region).flatten().collect();
            for extent in extents.into_iter().map(ExtentIndex) {
                let id = ExtentId { region: number, extent };
                let is_absent = !self.state.borrow().transfer.is_present(id);
                // An extent of the disk needs no copying, so several are handled between two yields.
                if is_absent && self.supply(id) && (!self.host_image.is_disk(region) || extent.0.is_multiple_of(256)) {
                    self.enforce_budget();
                    self.pump();
                    tokio::task::yield_now().await;
                }
            }
        }
        self.pump();
        // Release the references to other local images. Their extents have all been copied, except unreadable ones, which will
        // be fetched.
        self.state.borrow_mut().elsewhere = HashMap::new();
    }

    /// Periodically reports the first-touched extents to the holders, so that the next host can prefetch them.
    async fn report_hints(self: Rc<Self>) {
        for after in REPORT_DELAYS {
            tokio::time::sleep(after).await;
            let Some((runs, count)) = self.unreported_hints() else { continue };
            let mut is_delivered = true;
            let readers: Vec<_> = {
                let state = self.state.borrow();
                let readers = state.sources.values().filter_map(|source| Some((source.link.clone(), source.lease.clone()?)));
                readers.collect()
            };
            for (link, lease) in readers {
                let timeout = self.shared.settings.deadline;
                if let Err(error) = link.hints(&lease, self.key.1, runs.clone(), timeout).await {
                    is_delivered = false;
                    tracing::debug!(image = %self.key.1, source = %link.address(), %error, "cannot send prefetch hints");
                }
            }
            if is_delivered {
                self.reported.count.set(count);
            }
        }
    }
}
