//! Brings this node in line with the cluster's state. The loop observes the local images and tasks, gets a list of actions from
//! [`control::reconcile`], and carries them out. It makes no decisions of its own.

mod cpus;
mod failed_opens;
mod reports;
mod scope;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use consensus::{DiskError, Registration};
use control::State;
use control::command::{Command, CommandResponse};
use control::place::{EXTRA_CPUS, Load};
use control::reconcile::{Action, Observed, Seen, reconcile};
use control::state::node::{STORE_FREE, TEMPLATE_COPIES, extra_cpus_label};
use control::state::{ImageKey, Life, NodeFacts, Resources};
use jobs::tasks::Tasks;
use membership::background::supervise;
use membership::files::MemberRecord;
use membership::{Membership, join};
use node::quic::CERTIFICATE;
use node::service::HeldImage;
use node::{DataDirectory, Host, metrics};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{CpuProfile, Digest, Epoch, Guard, NodeId};

use failed_opens::FailedOpens;
use reports::Reports;
use scope::Scope;

/// Interval between reconciliations while nothing changes, and between heartbeats.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum interval between reconciliations.
const RECONCILE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The same just after an urgent report, while the placement of the next tasks is expected.
const REFILL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long before its expiry a certificate is renewed.
const RENEW_BEFORE: Duration = Duration::from_hours(30 * 24);
const RENEW_RETRY_INTERVAL: Duration = Duration::from_mins(10);
/// Name of the on-disk record that stores this node's latest incarnation number.
const INCARNATION: &str = "incarnation";

/// Brings this node in line with the cluster's state.
pub struct Reconciler {
    member: Arc<Membership>,
    host: Arc<Host>,
    profile: CpuProfile,
    capacity: Resources,
    tasks: Arc<Tasks>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    incarnation: u64,
    /// Images that the cluster has ordered this node to open, and the nodes to read them from.
    ordered: BTreeMap<ImageKey, Vec<NodeId>>,
    /// Images that are being opened.
    opening: BTreeSet<ImageKey>,
    failed: FailedOpens,
    scope: Scope,
    is_out: bool,
    has_logged_stop: bool,
    reports: Reports,
    revoked: BTreeSet<NodeId>,
    /// The store's free space in bytes as reported to the cluster, and the time of the latest measurement.
    free_space: Option<(u64, Instant)>,
}

impl Reconciler {
    /// Creates the reconciler, and starts a new incarnation of this node.
    ///
    /// # Errors
    /// Fails if the incarnation cannot be persisted. Reports could then be mistaken for those of an earlier incarnation.
    pub fn begin(
        member: Arc<Membership>,
        host: Arc<Host>,
        profile: CpuProfile,
        capacity: Resources,
        tasks: Arc<Tasks>,
    ) -> Result<Arc<Self>, DiskError> {
        let reconciler = Self { member, host, profile, capacity, tasks, inner: Mutex::default() };
        let last: Option<u64> = reconciler.member.disk.record(INCARNATION)?;
        reconciler.set_incarnation(last.unwrap_or(0) + 1)?;
        Ok(Arc::new(reconciler))
    }

    fn set_incarnation(&self, number: u64) -> Result<(), DiskError> {
        self.member.disk.write(|writing| writing.put_record(INCARNATION, &number))?;
        self.lock().incarnation = number;
        self.member.capacity.empty(number);
        // Any tasks that are still running were assigned to this node's previous incarnation, so they must not continue.
        if Guard::Fences.stands() {
            self.tasks.kill_all();
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Starts the reconciliation loop and its background tasks. Must be called within a Tokio runtime.
    pub fn start(self: &Arc<Self>, data: &Arc<DataDirectory>) {
        let with_data = (Arc::clone(self), Arc::clone(data));
        supervise("certificate renewal", &with_data, |(own, data)| own.renew(data));
        supervise("voters' addresses", &with_data, |(own, data)| own.persist_voters(data));
        supervise("CPU profiles", self, Self::learn_cpus);
        supervise("reconciler", self, Self::run);
        let _entered = self.member.consensus.runtime().enter();
        supervise("heartbeats", self, |own| async move {
            loop {
                own.send_heartbeat().await;
                tokio::time::sleep(RECONCILE_INTERVAL).await;
            }
        });
    }

    async fn run(self: Arc<Self>) {
        let mut changes = self.member.consensus.changes();
        loop {
            self.reconcile_once().await;

            // Compute the deadline before the sleep, during which a rate-limited report may become due.
            let timeout = self.lock().reports.time_until_due().unwrap_or(RECONCILE_INTERVAL);
            let deadline = Instant::now() + timeout;
            let expects_tasks = self.lock().reports.was_urgent_within(RECONCILE_INTERVAL_MIN);
            tokio::time::sleep(if expects_tasks { REFILL_INTERVAL_MIN } else { RECONCILE_INTERVAL_MIN }).await;

            let news = async {
                tokio::select! {
                    () = changes.next() => {}
                    () = self.tasks.news.notified() => {}
                }
            };
            let _ = tokio::time::timeout_at(deadline, news).await;
        }
    }

    /// Renews this node's certificate before it expires, until the runtime shuts down.
    async fn renew(self: Arc<Self>, data: Arc<DataDirectory>) {
        let mut until = self.member.identity.certificate().peer().not_after;
        loop {
            metrics::certificate_until(until);
            let left = until.duration_since(identity::clock::wall()).unwrap_or_default();
            tokio::time::sleep(left.saturating_sub(RENEW_BEFORE).min(RENEW_RETRY_INTERVAL * 6)).await;
            let left = until.duration_since(identity::clock::wall()).unwrap_or_default();
            if left > RENEW_BEFORE {
                continue;
            }
            match self.renew_now(&data).await {
                Ok(later) => until = later,
                Err(error) => {
                    tracing::warn!(error, days = left.as_secs() / 86_400, "cannot renew the node's certificate; will retry");
                    tokio::time::sleep(RENEW_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Persists the voters' addresses whenever they change, until the runtime shuts down.
    async fn persist_voters(self: Arc<Self>, data: Arc<DataDirectory>) {
        let (own, mut persisted) = (self.member.address.to_string(), Vec::new());
        loop {
            let mut voters = self.member.voter_addresses();
            voters.retain(|address| *address != own);
            if !voters.is_empty() && voters != persisted {
                match MemberRecord::save_seeds(&data, &voters) {
                    Ok(()) => persisted = voters,
                    Err(error) => tracing::debug!(%error, "cannot persist the voters' addresses; will retry"),
                }
            }
            tokio::time::sleep(RECONCILE_INTERVAL * 4).await;
        }
    }

    async fn renew_now(&self, data: &DataDirectory) -> Result<SystemTime, String> {
        let voters: Vec<SocketAddr> = self.member.voter_addresses().iter().filter_map(|text| text.parse().ok()).collect();
        let (identity, root) = (&self.member.identity, &self.member.root);
        let admitted = join::renew(identity, &voters, root.fingerprint()).await.map_err(|error| error.to_string())?;
        data.replace(CERTIFICATE, admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        identity.renew(admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        let new = identity::Certificate::from_pem(admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        tracing::info!("renewed the node's certificate");
        Ok(new.peer().not_after)
    }

    /// Logs once that Raft has stopped on this node.
    fn log_if_stopped(&self) {
        if let Some(why) = self.member.consensus.stopped()
            && !std::mem::replace(&mut self.lock().has_logged_stop, true)
        {
            tracing::error!(
                why,
                remedy = "free space on the data directory's disk, check that disk for errors, and restart the node",
                "Raft has stopped: this node no longer takes part in its cluster; its machines keep running"
            );
        }
    }

    async fn send_heartbeat(&self) {
        self.log_if_stopped();
        let incarnation = self.lock().incarnation;
        let load = Load { ended_tasks: self.tasks.take_ended(), ..self.host.service().machines().load() };
        let response = self.member.consensus.alive(incarnation, load, self.member.timing.stretch(HEARTBEAT_TIMEOUT)).await;
        match response {
            Ok(Registration::Known) => {}
            Ok(Registration::Unknown { above }) => self.register(above).await,
            Ok(Registration::Expired) => {
                tracing::warn!("this worker has expired: killing its machines, which may have been rolled back on other nodes");
                if self.kill_all().await {
                    self.register(incarnation).await;
                }
            }
            Ok(Registration::Out) => self.leave().await,
            Err(error) => tracing::debug!(%error, "cannot send a heartbeat to the leader"),
        }
    }

    /// Returns the facts about this node that are reported to the cluster.
    pub(crate) async fn facts(&self) -> NodeFacts {
        let mut facts = self.member.facts(self.profile.clone(), self.capacity);
        let further = self.host.run_read_only(|service| Ok(service.further_cpus())).await.unwrap_or_default();
        if !further.is_empty() {
            facts.labels.insert(EXTRA_CPUS.to_owned(), extra_cpus_label(&further));
        }
        facts.labels.insert(TEMPLATE_COPIES.to_owned(), self.member.template_copies.to_string());
        if let Some(bytes) = self.reported_free_bytes().await {
            facts.labels.insert(STORE_FREE.to_owned(), bytes.to_string());
        }
        facts.labels.extend(self.lock().failed.labels());
        facts
    }

    pub(crate) async fn register(&self, above: u64) {
        if self.lock().incarnation <= above
            && let Err(error) = self.set_incarnation(above + 1)
        {
            tracing::error!(%error, remedy = error.remedy(), "cannot persist a new incarnation: this node cannot rejoin");
            return;
        }
        let incarnation = self.lock().incarnation;
        let state = self.member.consensus.stale();
        // For a known incarnation the command only updates the labels, so thousands of images need not go into the log.
        let is_new = state.nodes.get(&self.member.node()).is_none_or(|node| node.incarnation != incarnation);
        let Some(held) = self.held(move |_| is_new).await else { return };
        let is_known = |image: &&HeldImage| image.percent == 100 && state.images.contains_key(&image.key);
        let images = held.iter().filter(is_known).map(|image| (image.key.clone(), state.images[&image.key].facts.clone()));
        let facts = self.facts().await;
        let command = Command::Register { node: self.member.node(), incarnation, facts, images: images.collect() };
        match self.member.consensus.propose(None, command, self.member.timing.stretch(PROPOSE_TIMEOUT)).await {
            Ok(CommandResponse::Refused(refusal)) => {
                tracing::warn!(%refusal, remedy = refusal.remedy(), "the cluster refused to register this node");
            }
            Ok(_) => tracing::info!(incarnation, "registered"),
            Err(error) => tracing::debug!(%error, "cannot register this node; will retry"),
        }
    }

    /// Kills this node's tasks and machines, after the cluster has removed or revoked it.
    async fn leave(&self) {
        if self.lock().is_out {
            return;
        }
        tracing::error!(
            remedy = "if the node was removed, restart it; if it was revoked, join it again with only its store/",
            "this node was removed from its cluster or revoked: killing its machines"
        );
        if self.kill_all().await {
            self.lock().is_out = true;
        }
    }

    /// Kills this node's tasks and machines, and returns whether none is left.
    async fn kill_all(&self) -> bool {
        self.tasks.kill_all();
        let killed = self.host.run_mutating(|service| service.machines().kill_all()).await;
        killed.inspect_err(|error| tracing::warn!(?error, "cannot kill all machines; will retry")).is_ok()
    }

    /// Returns the wanted images on this node. `None` means that they cannot be listed now, not that there are none. Damaged images
    /// are left out, so that their forks go to other nodes.
    async fn held(&self, is_wanted: impl Fn(&Digest) -> bool + Send + 'static) -> Option<Vec<HeldImage>> {
        let mut held = self.host.run_read_only(move |service| service.images().held_images(is_wanted)).await.ok()?;
        // If an image is here twice, the more complete copy comes last, and is the one that is reported.
        held.sort_by_key(|image| image.percent);
        Some(held)
    }

    async fn reconcile_once(self: &Arc<Self>) {
        let state = self.member.consensus.stale();
        self.block_revoked(&state);
        let known = state.nodes.get(&self.member.node());
        let incarnation = self.lock().incarnation;
        // Do nothing until this node's current incarnation is registered in the local replica. Before that, the replica's
        // assignments for this node are outdated.
        if known.is_none_or(|node| node.incarnation != incarnation || node.life == Life::Lost) {
            return;
        }
        let in_use_bytes = state.in_use().get(&self.member.node()).map_or(0, |used| used.memory_bytes);
        let placed_bytes = in_use_bytes.saturating_sub(known.map_or(0, |node| node.local.memory_bytes));
        self.host.service().machines().set_placed_bytes(placed_bytes);
        let scope = self.scope(&state);
        let digests: BTreeSet<Digest> = scope.iter().map(|key| key.digest).collect();
        let Some(held) = self.held(move |digest| digests.contains(digest)).await else { return };
        let Ok(mut local) = self.host.run_read_only(|service| Ok(service.machines().taken())).await else { return };
        self.member.maintain_lease(&state, local).await;
        local.cpu_millis = self.member.capacity.phase().reported_millis(local.cpu_millis, self.capacity.cpu_millis);
        let (unstartable, failed) = self.lock().failed.advance(&state, self.member.node());
        for of_image in unstartable {
            self.tasks.fail_unstarted(&of_image.tasks, &state, of_image.reason, of_image.cause);
        }
        let observed = Observed { failed, ..self.observed(&state, &scope, &held, local) };
        let (mut assignments, mut others) = (Vec::new(), Vec::new());
        for action in reconcile(&state, self.member.node(), &observed) {
            match action {
                Action::Start { job, task, epoch } => assignments.push((job, task, epoch)),
                other => others.push(other),
            }
        }
        self.tasks.start(&assignments, &state);
        for action in others {
            self.carry_out(action, &state, &observed, &held).await;
        }
        self.tasks.tidy(&state);
    }

    /// Rejects connections from revoked nodes, but only once they have left the Raft membership: removing a revoked voter may
    /// require that voter's own vote.
    fn block_revoked(&self, state: &State) {
        let members = self.member.consensus.members();
        let revoked: BTreeSet<NodeId> = state.revoked.iter().filter(|node| !members.contains(node)).copied().collect();
        let mut inner = self.lock();
        if inner.revoked != revoked {
            inner.revoked.clone_from(&revoked);
            self.member.trust.set_revoked(revoked);
        }
    }

    fn is_holder(&self, state: &State, key: &ImageKey) -> bool {
        state.images.get(key).is_some_and(|image| image.holders.contains_key(&self.member.node()))
    }

    /// Returns the images to examine, among them those that this node has opened and that the cluster no longer lists here.
    fn scope(&self, state: &State) -> BTreeSet<ImageKey> {
        let mut inner = self.lock();
        let mut scope = inner.scope.next(state, self.member.node());
        scope.extend(inner.ordered.keys().filter(|key| !self.is_holder(state, key)).cloned());
        scope
    }

    fn observed(&self, state: &State, scope: &BTreeSet<ImageKey>, held: &[HeldImage], local: Resources) -> Observed {
        let mut inner = self.lock();
        let is_ours = |key: &ImageKey| self.is_holder(state, key);
        // An image that is still being opened is assigned to this node, but is not in `held` yet.
        inner.ordered.retain(|key, _| !scope.contains(key) || is_ours(key) || held.iter().any(|image| image.key == *key));
        // Hide newly created local images from the reconciliation until the cluster's state lists them, so that they are not
        // dropped.
        let claims = self.member.claims.open(state, self.member.node());
        let is_tracked = |image: &&HeldImage| is_ours(&image.key) || inner.ordered.contains_key(&image.key);
        let seen = held.iter().filter(is_tracked).filter(|image| !claims.contains(&image.key));
        let images = seen.map(|image| {
            let sources = inner.ordered.get(&image.key).cloned().unwrap_or_default();
            (image.key.clone(), Seen { percent: image.percent, sources })
        });
        let images = most_complete(images);
        let is_unresolved = |key: &&ImageKey| is_ours(key) && images.get(*key).is_none_or(|seen| seen.percent < 100);
        inner.scope.unresolved = scope.iter().filter(is_unresolved).cloned().collect();
        let missing = inner.scope.unresolved.iter().filter(|key| !images.contains_key(*key)).cloned().collect();
        Observed {
            incarnation: inner.incarnation,
            images,
            missing,
            failed: BTreeSet::new(),
            tasks: self.tasks.observed(),
            local,
        }
    }

    async fn carry_out(self: &Arc<Self>, action: Action, state: &State, observed: &Observed, held: &[HeldImage]) {
        match action {
            Action::Register { above } => self.register(above).await,
            Action::Leave => self.leave().await,
            Action::Open { key, epoch, sources } => self.open(key, epoch, sources, state),
            // Keep the image if this node has started announcing it to the cluster since the list of actions was computed.
            Action::Drop { key } if self.member.claims.contains(&key) => {}
            Action::Drop { key } => {
                let Some(image) = held.iter().find(|image| image.key == key).map(|image| image.id) else { return };
                // A named image stays in the store until a user removes it.
                let dropped = self.host.run_mutating(move |service| service.images().forget_image(image)).await;
                tracing::info!(image = %key, is_done = dropped.is_ok(), "released an image, as ordered by the cluster");
            }
            Action::Report(report) => {
                let is_due = self.lock().reports.admit(&report, state, observed);
                if !is_due {
                    return;
                }
                if let Command::Report { gone, .. } = &*report {
                    gone.iter()
                        .for_each(|(key, _)| tracing::info!(image = %key, "reporting that this node no longer has an image"));
                }
                if let Err(error) =
                    self.member.consensus.propose(None, *report, self.member.timing.stretch(PROPOSE_TIMEOUT)).await
                {
                    tracing::debug!(%error, "cannot send a report; will retry");
                }
            }
            Action::End { job, task } => self.tasks.end(job, task),
            Action::Forget { job, task } => self.tasks.forget(job, task),
            // Not reached from `reconcile_once`, which starts all tasks in one batch beforehand.
            Action::Start { job, task, epoch } => self.tasks.start(&[(job, task, epoch)], state),
        }
    }

    /// Opens an image in a separate Tokio task, so that a slow open does not block the reconciliation loop.
    fn open(self: &Arc<Self>, key: ImageKey, epoch: Epoch, sources: Vec<NodeId>, state: &State) {
        let mut inner = self.lock();
        if inner.failed.contains(&key, epoch) || !inner.opening.insert(key.clone()) {
            return;
        }
        drop(inner);
        let address_of = |source: &NodeId| Some(state.nodes.get(source)?.facts.address);
        let holders: Vec<SocketAddr> = sources.iter().filter_map(address_of).collect();
        tracing::info!(image = %key, ?holders, "opening an image, as ordered by the cluster");
        let reconciler = Arc::clone(self);
        tokio::spawn(async move {
            let wanted = key.clone();
            let opened = reconciler
                .host
                .run_mutating(move |service| service.images().open_image(&wanted.tenant, wanted.digest, holders))
                .await;
            {
                let mut inner = reconciler.lock();
                inner.opening.remove(&key);
                let Err(error) = opened else {
                    inner.failed.remove(&key);
                    // Tasks may be waiting for the image. If its fetch keeps failing, later opens wait for the periodic check.
                    if inner.ordered.insert(key, sources).is_none() {
                        reconciler.tasks.news.notify_one();
                    }
                    return;
                };
                tracing::warn!(image = %key, %error, remedy = error.remedy(), "cannot open an image");
                inner.failed.insert(key, epoch, &error);
            }
            reconciler.register(0).await;
        });
    }
}

/// Keeps the most complete copy of each image. A node has two if a template reaches its store while it fetches the image.
fn most_complete(copies: impl Iterator<Item = (ImageKey, Seen)>) -> BTreeMap<ImageKey, Seen> {
    let mut copies: Vec<(ImageKey, Seen)> = copies.collect();
    copies.sort_by_key(|(_, seen)| seen.percent);
    let mut best = BTreeMap::new();
    best.extend(copies);
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_copy_does_not_hide_a_complete_one() {
        let key = ImageKey { tenant: types::Tenant::default(), digest: types::Digest::of(b"image") };
        for percents in [[100, 30], [30, 100]] {
            let copies = percents.into_iter().map(|percent| (key.clone(), Seen { percent, sources: Vec::new() }));
            assert_eq!(most_complete(copies)[&key].percent, 100);
        }
    }
}
