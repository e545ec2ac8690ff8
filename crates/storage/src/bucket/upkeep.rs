//! The loop that keeps the bucket and the cluster in line. It runs on every node that has the bucket.
//!
//! Each task ranks the nodes, and a node waits in proportion to its rank before it acts. So one node normally does the work, and
//! the next one takes over if that node fails or has no bucket.
//!
//! A new item is uploaded at once. All other work follows from a listing of the entries, which a large cluster makes less often.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use bucket::{Bucket, BucketError, Details, Entry, Item, Known, Step, Subject};
use control::State;
use control::catalog::Kind;
use control::state::{ImageKey, Life};
use membership::OperationError;
use store::Store;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use types::{Digest, NodeId, Tenant};
use uuid::Uuid;

use super::transfer::{Transfers, adoption_key};
use super::{BucketTier, call, cluster_of, is_checkpoint_image, known};

/// Interval at which the local replica of the state is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A check visits all items, so its interval grows with their number.
const POLL_INTERVAL_PER_ITEM: Duration = Duration::from_micros(50);
/// Interval at which the bucket is listed while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between listings, for each entry and node. All nodes together then list about ten pages a second.
const INTERVAL_PER_ENTRY: Duration = Duration::from_micros(100);
/// Interval at which the catalogs are refreshed although no entry has appeared, to notice packs that have vanished.
const REFRESH_INTERVAL: Duration = Duration::from_mins(10);
/// Number of new entries of a tenant beyond which one listing of its packs takes the place of reading each entry.
const READ_ENTRIES_MAX: usize = 32;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Waiting time for each node of a higher rank. It is longer for uploads, which take long and are costly to repeat.
const RANK_DELAY: Duration = Duration::from_secs(5);
const UPLOAD_RANK_DELAY: Duration = Duration::from_secs(30);

/// Work for this node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Step(Step),
    /// Adopt a further name of a build or snapshot.
    AdoptTag(Entry),
    /// Download an item of which no running node has a copy.
    Restore(Item, Digest),
}

struct Upkeep {
    transfers: Transfers,
    /// The time from which each task may be attempted.
    due: BTreeMap<Task, Instant>,
    /// The running uploads, which do not hold up the other tasks.
    uploading: Option<JoinHandle<()>>,
    /// The items as they were when uploads were last started.
    considered: Option<BTreeMap<Item, Known>>,
    /// The IDs of the entries that the catalogs reflect, and the time at which all catalogs were last refreshed.
    catalogued: (BTreeSet<Uuid>, Option<Instant>),
}

/// Runs the loop until the runtime shuts down.
pub(super) async fn run(tier: Arc<BucketTier>, bucket: Arc<Bucket>, store: Arc<Store>) {
    let member = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(member) = tier.local.member() {
            break Arc::clone(member);
        }
    };
    let transfers = Transfers { tier, member: Arc::clone(&member), bucket, store, unfit: Arc::default() };
    let mut upkeep =
        Upkeep { transfers, due: BTreeMap::new(), uploading: None, considered: None, catalogued: (BTreeSet::new(), None) };
    let (mut seen, mut failure) = (None, None);
    // The next listing is made within this range, at its start if something has changed.
    let mut next = Instant::now()..Instant::now();
    loop {
        let state = member.consensus.stale();
        let items = known(&state);
        let lost: Vec<Item> =
            items.iter().filter(|(item, of)| is_lost(&state, item, of)).map(|(item, _)| item.clone()).collect();
        let counts = (upkeep.transfers.bucket.losses(), upkeep.transfers.tier.renewals.load(Ordering::Relaxed));
        if upkeep.uploading.take_if(|uploads| uploads.is_finished()).is_some() {
            seen = None;
        }
        let is_registered = member.is_registered(&state);
        if is_registered && failure.is_none() {
            upkeep.upload_new(&state, &items);
        }
        let (nodes, interval) =
            (state.nodes.len(), POLL_INTERVAL.max(POLL_INTERVAL_PER_ITEM * u32::try_from(items.len()).unwrap_or(u32::MAX)));
        drop(state);
        let now_seen = Some((items, lost, counts));
        let has_changed = failure.is_none() && seen != now_seen;
        if is_registered && Instant::now() >= if has_changed { next.start } else { next.end } {
            seen = now_seen;
            let (delay, error) = match upkeep.pass().await {
                Ok(delay) => (delay, None),
                Err(error) => (RETRY_DELAY, Some(error)),
            };
            let cause = error.as_ref().map(ToString::to_string);
            match error {
                _ if cause == failure => {}
                Some(error) => tracing::warn!(%error, remedy = error.remedy(), "cannot use the bucket; will retry"),
                None => tracing::info!("the bucket is usable again"),
            }
            let pause = listing_interval(upkeep.catalogued.0.len(), nodes);
            next = Instant::now() + pause..Instant::now() + pause.max(delay);
            failure = cause;
        }
        tokio::time::sleep(interval).await;
    }
}

fn listing_interval(entries: usize, nodes: usize) -> Duration {
    INTERVAL_PER_ENTRY.saturating_mul(u32::try_from(entries.saturating_mul(nodes)).unwrap_or(u32::MAX)).min(IDLE_INTERVAL)
}

impl Upkeep {
    /// Uploads the items that have appeared or changed, if this node comes first for them. A later listing finds any failure.
    fn upload_new(&mut self, state: &State, items: &BTreeMap<Item, Known>) {
        // Otherwise a volume that changes faster than it is uploaded would keep all other uploads waiting.
        if self.due.iter().any(|(task, at)| matches!(task, Task::Step(Step::Upload(..))) && *at <= Instant::now()) {
            return;
        }
        let Some(before) = self.considered.as_mut().filter(|before| self.uploading.is_none() && **before != *items) else {
            return;
        };
        let is_first = |item: &Item, digest| holders(state, item, digest).first() == Some(&self.transfers.member.node());
        let new = items.iter().filter(|(item, of)| before.get(*item) != Some(*of) && !of.is_taken && is_first(item, of.image));
        let uploads: Vec<Task> = new.map(|(item, of)| Task::Step(Step::Upload(item.clone(), of.image))).collect();
        before.clone_from(items);
        if !uploads.is_empty() {
            self.uploading = Some(tokio::spawn(carry_out(self.transfers.clone(), uploads)));
        }
    }

    /// Compares the bucket with the cluster, and carries out the tasks that are due. Returns the time until the next pass.
    async fn pass(&mut self) -> Result<Duration, OperationError> {
        let Transfers { member, bucket, store, .. } = self.transfers.clone();
        let cluster = cluster_of(&member);
        let entries = call(&bucket, move |bucket| bucket.claim(cluster).and_then(|()| bucket.entries())).await?;
        let stored = ::bucket::stored(&entries);
        self.update_catalogs(&entries).await;
        // The state must be newer than the listing.
        let state = member.read().await?;
        let items = known(&state);
        let mut steps =
            ::bucket::plan(&entries, cluster, &items, |entry| adoption_key(&state, entry).is_none(), SystemTime::now());
        steps.extend(self.repeated_uploads(&items, &stored).await?);
        let (tasks, now) = (self.tasks(&state, steps, &stored), Instant::now());
        drop(state);
        let due_at = |(task, delay): (Task, Duration)| {
            let at = self.due.get(&task).copied().unwrap_or(now + delay);
            (task, at)
        };
        self.due = tasks.into_iter().map(due_at).collect();
        if self.uploading.is_none() {
            self.considered = Some(items);
        }
        let (mut uploads, mut others) = (Vec::new(), Vec::new());
        for (task, at) in self.due.iter_mut().filter(|(_, at)| **at <= now) {
            let is_upload = matches!(task, Task::Step(Step::Upload(..)));
            if !is_upload || self.uploading.is_none() {
                if is_upload { &mut uploads } else { &mut others }.push(task.clone());
                *at = now + RETRY_DELAY;
            }
        }
        if !uploads.is_empty() {
            self.uploading = Some(tokio::spawn(carry_out(self.transfers.clone(), uploads)));
        }
        carry_out(self.transfers.clone(), others).await;
        let repaired = call(&bucket, move |bucket| bucket.repair(&store)).await?;
        if repaired.blobs > 0 {
            tracing::warn!(blobs = repaired.blobs, "replaced corrupt data in the bucket with this node's copy");
        }
        let next = self.due.values().filter(|at| **at > now).min();
        Ok(next.map_or(IDLE_INTERVAL, |at| at.saturating_duration_since(Instant::now()).min(IDLE_INTERVAL)))
    }

    /// Learns about the packs that other nodes have uploaded, so that this node may evict their extents, or need not copy them.
    async fn update_catalogs(&mut self, entries: &[Entry]) {
        let is_due = self.catalogued.1.is_none_or(|at| at.elapsed() > REFRESH_INTERVAL);
        if is_due {
            self.catalogued = (BTreeSet::new(), Some(Instant::now()));
        }
        let mut new = BTreeMap::<Tenant, Vec<Entry>>::new();
        for entry in entries.iter().filter(|entry| !entry.is_tombstone && !self.catalogued.0.contains(&entry.id)) {
            new.entry(entry.item.tenant.clone()).or_default().push(entry.clone());
        }
        self.catalogued.0 = entries.iter().map(|entry| entry.id).collect();
        for (tenant, entries) in new {
            let (of, ids) = (tenant.clone(), Vec::from_iter(entries.iter().map(|entry| entry.id)));
            let updating = call(&self.transfers.bucket, move |bucket| {
                if is_due || entries.len() > READ_ENTRIES_MAX {
                    bucket.refresh_leniently(&of)
                } else {
                    learn(bucket, &of, &entries)
                }
            });
            if let Err(error) = updating.await {
                tracing::warn!(%tenant, %error, remedy = error.remedy(), "cannot read the bucket's indexes; will retry");
                self.catalogued.0.retain(|id| !ids.contains(id));
            }
        }
    }

    /// Returns an upload for each image in this node's store that has an entry, although the bucket has lost a part of it.
    async fn repeated_uploads(
        &self,
        items: &BTreeMap<Item, Known>,
        stored: &BTreeSet<(Item, Digest)>,
    ) -> Result<Vec<Step>, OperationError> {
        let store = Arc::clone(&self.transfers.store);
        let contents = Arc::clone(&self.transfers.tier.contents);
        let images: BTreeSet<ImageKey> = items.iter().map(|(item, of)| key_of(item, of.image)).collect();
        contents.retain(|image| images.contains(image));
        let local = local_images(&store);
        let is_checked = |(item, digest): &&(Item, Digest)| {
            items.get(item).is_some_and(|of| of.image == *digest && !of.is_taken) && local.contains(&key_of(item, *digest))
        };
        let checked: Vec<(Item, Digest)> = stored.iter().filter(is_checked).cloned().collect();
        call(&self.transfers.bucket, move |bucket| {
            let mut uploads = Vec::new();
            for (item, digest) in checked {
                match contents.is_whole(bucket, &store, &key_of(&item, digest)) {
                    Ok(is_whole) => uploads.extend((!is_whole).then_some(Step::Upload(item, digest))),
                    Err(error) => tracing::warn!(%item, %error, "cannot compare an image with the bucket; will retry"),
                }
            }
            Ok(uploads)
        })
        .await
    }

    /// Returns the tasks that this node can carry out, each with the time that it waits for other nodes.
    fn tasks(&self, state: &State, steps: Vec<Step>, stored: &BTreeSet<(Item, Digest)>) -> Vec<(Task, Duration)> {
        let Transfers { member, store, unfit, .. } = &self.transfers;
        let has_generated_name =
            |item: &Item| matches!(&item.subject, Subject::Template(name) if Kind::of(name).is_generated());
        let builds = stored.iter().filter(|(item, _)| has_generated_name(item));
        let builds: BTreeSet<ImageKey> = builds.map(|(item, digest)| key_of(item, *digest)).collect();
        let is_tag = |item: &Item, digest: Digest| {
            matches!(item.subject, Subject::Template(_)) && !has_generated_name(item) && builds.contains(&key_of(item, digest))
        };
        let local = local_images(store);
        let is_local = |item: &Item, digest: Digest| local.contains(&key_of(item, digest));
        let delay_of = |item: &Item| Some(RANK_DELAY * rank(&by_hash(state, item), member.node())?);

        let mut tasks = Vec::new();
        for step in steps {
            let (delay, task) = match step {
                Step::Upload(item, digest) => {
                    let holders = holders(state, &item, digest);
                    let rank = rank(&holders, member.node()).or_else(|| u32::try_from(holders.len()).ok());
                    let delay = rank.filter(|_| is_local(&item, digest)).map(|rank| UPLOAD_RANK_DELAY * rank);
                    (delay, Task::Step(Step::Upload(item, digest)))
                }
                Step::Adopt(entry) if is_checkpoint_image(&entry.item) || unfit.lock().contains(&entry.id) => continue,
                Step::Adopt(entry) if is_tag(&entry.item, entry.image) => {
                    let is_held = !holders(state, &entry.item, entry.image).is_empty();
                    (delay_of(&entry.item).filter(|_| is_held), Task::AdoptTag(entry))
                }
                Step::Adopt(entry) => (delay_of(&entry.item), Task::Step(Step::Adopt(entry))),
                Step::Delete(entries) => {
                    (entries.first().and_then(|entry| delay_of(&entry.item)), Task::Step(Step::Delete(entries)))
                }
            };
            tasks.extend(delay.map(|delay| (task, delay)));
        }
        for (item, of) in known(state).into_iter().filter(|(item, of)| is_lost(state, item, of)) {
            // The catalog records a copy that is already here.
            let is_here = is_local(&item, of.image);
            if stored.contains(&(item.clone(), of.image)) && !is_tag(&item, of.image) && !is_here {
                // Give a node that is restarting the time to announce its copy.
                tasks.extend(delay_of(&item).map(|delay| (Task::Restore(item, of.image), delay + RANK_DELAY)));
            }
        }
        tasks
    }
}

/// Adds the packs of some entries to a tenant's catalog. Blocks.
fn learn(bucket: &Bucket, tenant: &Tenant, entries: &[Entry]) -> Result<(), BucketError> {
    for entry in entries {
        match bucket.read_entry(entry) {
            Ok(Details { packs: Some(packs), .. }) => bucket.learn(tenant, &packs)?,
            Err(BucketError::Missing { .. }) => {}
            Err(error) if !error.is_of_one_object() => return Err(error),
            Ok(_) | Err(_) => return bucket.refresh_leniently(tenant),
        }
    }
    Ok(())
}

async fn carry_out(transfers: Transfers, tasks: Vec<Task>) {
    for task in tasks {
        let (item, outcome) = match task {
            Task::Step(Step::Upload(item, digest)) => (item.clone(), transfers.upload(item, digest).await),
            Task::Step(Step::Adopt(entry)) => (entry.item.clone(), transfers.adopt(entry, false).await),
            Task::AdoptTag(entry) => (entry.item.clone(), transfers.adopt(entry, true).await),
            Task::Restore(item, digest) => (item.clone(), transfers.restore(item, digest).await),
            Task::Step(Step::Delete(entries)) => {
                let Some(item) = entries.first().map(|entry| entry.item.clone()) else { continue };
                (item, call(&transfers.bucket, move |bucket| bucket.delete_entries(&entries)).await)
            }
        };
        if let Err(error) = outcome {
            tracing::warn!(%item, %error, remedy = error.remedy(), "cannot synchronize with the bucket; will retry");
        }
    }
}

fn key_of(item: &Item, digest: Digest) -> ImageKey {
    ImageKey { tenant: item.tenant.clone(), digest }
}

fn local_images(store: &Store) -> BTreeSet<ImageKey> {
    store
        .entries()
        .into_iter()
        .filter_map(|entry| Some(ImageKey { tenant: entry.name.tenant, digest: entry.digest? }))
        .collect()
}

/// Returns the nodes that are up and have an item's image, the one that has had it longest first.
fn holders(state: &State, item: &Item, digest: Digest) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = match &item.subject {
        Subject::Paused(id) => state.paused.get(id).map(|paused| state.copies_of(paused)).unwrap_or_default(),
        Subject::Volume(_) => {
            state.volumes.version(&item.tenant, digest).into_iter().flat_map(|of| of.copies.clone()).collect()
        }
        Subject::Template(_) | Subject::Checkpoint(_) => {
            let Some(image) = state.images.get(&ImageKey { tenant: item.tenant.clone(), digest }) else { return Vec::new() };
            let mut nodes: Vec<NodeId> = image.settled().collect();
            nodes.sort_by_key(|node| image.holders[node].epoch);
            nodes
        }
    };
    nodes.retain(|node| state.nodes.get(node).is_some_and(|node| node.life == Life::Up));
    nodes
}

fn is_lost(state: &State, item: &Item, known: &Known) -> bool {
    !known.is_taken && holders(state, item, known.image).is_empty()
}

/// Returns the open nodes in an order that differs for each item.
fn by_hash(state: &State, item: &Item) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = state.nodes.iter().filter(|(_, node)| node.is_open()).map(|(id, _)| *id).collect();
    nodes.sort_by_cached_key(|node| Digest::of(format!("{item}{node}").as_bytes()));
    nodes
}

fn rank(nodes: &[NodeId], node: NodeId) -> Option<u32> {
    nodes.iter().position(|other| *other == node)?.try_into().ok()
}
