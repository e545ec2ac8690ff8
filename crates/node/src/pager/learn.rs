//! What a fetch finds out about its image before it can settle: the digests of all extents, which of them are zero or already
//! on this node in other images, and which ones children touch first, which it tells the holders.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pages::client::Link;
use pages::transfer::{ExtentId, SourceId};
use pages::wire::{Hints, LeaseToken, Opened};
use types::manifest::{HASH_PAGE_DIGESTS, WorkingSetRun, encode_hash_page};
use types::{Digest, ExtentIndex};
use vm::image::Image;

use super::fetch::Fetch;
use super::hints::runs;

/// How often a fetch looks whether all of its image has come to this node in another way.
const LOOK_FOR_COPY_EVERY: Duration = Duration::from_secs(1);
/// Hash pages that are asked for at once.
const AT_ONCE: usize = 8;
/// How long to wait for a hash page before the next source is asked for it too.
const HEDGE: Duration = Duration::from_millis(50);
/// How long to wait before a hash page is requested again.
const PAUSE: Duration = Duration::from_millis(50);
/// How long after an image was opened nothing is streamed, and no extent filled in that nobody has touched: whoever opened it
/// is about to fork from it, and both take processor time on both hosts.
const CHILDREN_FIRST: Duration = Duration::from_millis(50);
/// How many extents are prefetched (`replay`) immediately, the first that any child needs for its first instruction. The
/// others, hash pages, and the search for extents that are already here start `FORK_FIRST` later: a child that has not run yet
/// needs the processor more.
const REPLAYED_AT_ONCE: usize = 4;
const FORK_FIRST: Duration = Duration::from_millis(3);
/// When holders are told what children have touched, after the image was opened.
const TELL_AFTER: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(10), Duration::from_secs(60)];

impl Fetch {
    /// Starts the background work of a fetch: it prefetches, collects digests, and tells holders what was touched.
    pub(super) fn begin(self: &Rc<Self>, hints: &[WorkingSetRun]) {
        if self.shared.settings.replays {
            let regions = &self.host_image.head().regions;
            // Holders name first what the first instruction needs; the working set in the head is in the order of addresses.
            let recorded = hints.iter().chain(&self.host_image.head().working_set);
            // Another node sent this: keep to extents that the image has, and to no more than all of them.
            let extents = recorded.flat_map(|run| {
                let most = regions.get(usize::from(run.region)).map_or(0, |region| region.map.extent_count());
                let extents = run.start.0.min(most)..run.start.0.saturating_add(run.count).min(most);
                extents.map(|extent| ExtentId { region: run.region, extent: ExtentIndex(extent) })
            });
            let most = regions.iter().map(|region| region.map.extent_count() as usize).sum();
            let mut extents = extents.take(most);
            let now = self.shared.now();
            self.state.borrow_mut().transfer.replay(now, extents.by_ref().take(REPLAYED_AT_ONCE));
            let (rest, replaying): (Vec<_>, _) = (extents.collect(), Rc::clone(self));
            self.tasks.spawn(async move {
                tokio::time::sleep(FORK_FIRST).await;
                let now = replaying.shared.now();
                replaying.state.borrow_mut().transfer.replay(now, rest);
                replaying.pump();
            });
        }
        let (learning, telling) = (Rc::clone(self), Rc::clone(self));
        self.tasks.spawn(async move { learning.learn().await });
        *self.told.before.borrow_mut() = hints.to_vec();
        self.tasks.spawn(async move { telling.tell().await });
        self.tasks.spawn(Rc::clone(self).complete_from_copy());
        self.pump();
    }

    /// Takes the hash pages that came with a head. Wrong ones are requested again later.
    pub(super) fn take_hash_pages(&self, opened: &Opened) {
        let missing: Vec<_> = self.host_image.missing_hash_pages().collect();
        let given = opened.hash_pages.clone().into_vec();
        let by_digest: HashMap<Digest, _> = given.iter().map(|page| (Digest::of(page), page)).collect();
        for (region, page, expected) in missing {
            // Equal pages may have been sent once, or several times.
            if let Some(bytes) = by_digest.get(&expected) {
                self.host_image.add_hash_page(region, page, bytes).unwrap_or_else(|error| {
                    tracing::debug!(%error, "a hash page that came with a head");
                });
            }
        }
        self.learned.notify_waiters();
    }

    /// Waits until the digest of an extent is known.
    pub(super) async fn learn_digest(self: &Rc<Self>, region: u8, extent: ExtentIndex) {
        let region = usize::from(region);
        let page = (extent.0 / HASH_PAGE_DIGESTS) as usize;
        while self.host_image.digest_of(region, extent).is_none() {
            let learned = self.learned.notified();
            // Out of turn, since somebody waits for it.
            tokio::select! { () = self.ask_for_hash_page(region, page) => {}, () = learned => {} }
        }
    }

    async fn learn(self: Rc<Self>) {
        // A digest that a child needs sooner is requested when it is needed.
        tokio::time::sleep(FORK_FIRST).await;
        loop {
            let missing: Vec<_> = self.host_image.missing_hash_pages().take(AT_ONCE).collect();
            if missing.is_empty() {
                break;
            }
            let asked = missing.into_iter().map(|(region, page, _)| self.ask_for_hash_page(region, page));
            futures_util::future::join_all(asked).await;
        }
        self.find_elsewhere().await;
        tokio::time::sleep(CHILDREN_FIRST).await;
        self.supply_all().await;
        let now = self.shared.now();
        self.state.borrow_mut().transfer.stream(now, self.shared.settings.streams);
        self.pump();
    }

    /// The extents that children touched first, and how many they are, unless the holders know all of them.
    pub(super) fn news(&self) -> Option<(Hints, usize)> {
        let state = self.state.borrow();
        let count = state.touched.in_order.len();
        let hints = || Hints::first_of(self.told.before.borrow().iter().copied().chain(runs(&state.touched.in_order)));
        (count != self.told.count.get()).then(|| (hints(), count))
    }

    /// Asks the sources for a hash page, each a little later than the one before it, so that a silent one delays nobody.
    async fn ask_for_hash_page(self: &Rc<Self>, region: usize, page: usize) {
        let sources: Vec<_> = {
            let state = self.state.borrow();
            let good = state.sources.iter().filter_map(|(id, source)| Some((*id, source.link.clone(), source.lease.clone()?)));
            good.collect()
        };
        let (Ok(number), Ok(index)) = (u8::try_from(region), u32::try_from(page)) else { return };
        let within = self.shared.settings.deadline;
        let ask = |(turn, (id, link, lease)): (u32, (SourceId, Link, LeaseToken))| async move {
            tokio::time::sleep(HEDGE * turn).await;
            (link.hash_page(&lease, self.key.1, number, index, within).await, id, link)
        };
        let mut asked: FuturesUnordered<_> = (0..).zip(sources).map(ask).collect();
        while let Some((answer, id, link)) = asked.next().await {
            match answer.map(|bytes| self.host_image.add_hash_page(region, page, &bytes)) {
                Ok(Ok(())) => return self.learned.notify_waiters(),
                Ok(Err(error)) => {
                    tracing::warn!(image = %self.key.1, source = %link.address(), %error, "a holder sent what is not the image's");
                    self.distrust(id);
                }
                Err(error) => tracing::debug!(image = %self.key.1, source = %link.address(), %error, "no hash page"),
            }
        }
        tokio::time::sleep(PAUSE).await;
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
            for region in 0..host_image.head().regions.len() {
                for extent in host_image.data_extents(region).flatten().map(ExtentIndex) {
                    if let Some(digest) = host_image.digest_of(region, extent).filter(|digest| *digest != Digest::ZERO_CONTENT)
                    {
                        let region = u8::try_from(region).expect("a head has at most 8 regions");
                        wanted.entry(digest).or_default().push(ExtentId { region, extent });
                    }
                }
            }
            let mut found = HashMap::new();
            for image in others.into_iter().filter(|image| image.id() != own) {
                // Its digests are known, so this takes no time.
                let Ok(manifest) = image.manifest(|_, _| {}) else { continue };
                for region in 0..manifest.head().regions.len() {
                    for (extent, digest) in (0u32..).zip(manifest.extent_digests(region)) {
                        for id in wanted.remove(digest).into_iter().flatten() {
                            found.insert(id, (Arc::clone(&image), region, ExtentIndex(extent)));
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

    /// Takes what is missing from a whole copy of the image, while this node has one. It loads a template from its store when
    /// the last holder is gone, which is when this fetch gets nothing any more.
    async fn complete_from_copy(self: Rc<Self>) {
        loop {
            tokio::time::sleep(LOOK_FOR_COPY_EVERY).await;
            let Some(copy) = self.shared.library.whole(&self.key) else { continue };
            let before = std::mem::replace(&mut self.state.borrow_mut().copy, Arc::downgrade(&copy));
            let is_new = before.strong_count() == 0;
            if is_new && let Err(error) = self.take_digests(Arc::clone(&copy)).await {
                tracing::warn!(image = %self.key.1, %error, "the digests of this node's other copy cannot be read");
            }
            // Once for children that wait already. While not all of it fits, later faults take what they need.
            if is_new || !self.room.is_short.get() {
                self.supply_all().await;
            }
        }
    }

    async fn take_digests(&self, copy: Arc<Image>) -> Result<(), Box<dyn std::error::Error>> {
        let manifest = tokio::task::spawn_blocking(move || copy.manifest(|_, _| {})).await??;
        for region in 0..manifest.head().regions.len() {
            for (page, digests) in manifest.extent_digests(region).chunks(HASH_PAGE_DIGESTS as usize).enumerate() {
                // Both have one digest, so it verifies.
                self.host_image.add_hash_page(region, page, &encode_hash_page(digests)).unwrap_or_default();
            }
        }
        self.learned.notify_waiters();
        Ok(())
    }

    /// Publishes all extents that need not be fetched, and lets faults of children be answered in between.
    async fn supply_all(self: &Rc<Self>) {
        for region in 0..self.host_image.head().regions.len() {
            let Ok(number) = u8::try_from(region) else { return };
            let extents: Vec<u32> = self.host_image.data_extents(region).flatten().collect();
            for extent in extents.into_iter().map(ExtentIndex) {
                if !self.host_image.has(region, extent) && self.supply(ExtentId { region: number, extent }) {
                    self.keep_budget();
                    self.pump();
                    tokio::task::yield_now().await;
                }
            }
        }
        // What was found on this node is published now; what could not be read is fetched.
        self.state.borrow_mut().elsewhere = HashMap::new();
    }

    /// Tells the holders now and then what children have touched first, so that the next host can prefetch it.
    async fn tell(self: Rc<Self>) {
        for after in TELL_AFTER {
            tokio::time::sleep(after).await;
            let Some((runs, count)) = self.news() else { continue };
            let mut is_heard = true;
            let readers: Vec<_> = {
                let state = self.state.borrow();
                let readers = state.sources.values().filter_map(|source| Some((source.link.clone(), source.lease.clone()?)));
                readers.collect()
            };
            for (link, lease) in readers {
                let within = self.shared.settings.deadline;
                if let Err(error) = link.hints(&lease, self.key.1, runs.clone(), within).await {
                    is_heard = false;
                    tracing::debug!(image = %self.key.1, source = %link.address(), %error, "not told what was touched");
                }
            }
            if is_heard {
                self.told.count.set(count);
            }
        }
    }
}
