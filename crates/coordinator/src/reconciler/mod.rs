//! Brings this node in line with the cluster's state: it looks at what is here, asks [`control::reconcile`] what to do, and
//! does that. It makes no decisions of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use control::State;
use control::command::{Answer, Command};
use control::place::FURTHER_CPUS;
use control::reconcile::{Action, Observed, Seen, reconcile};
use control::state::node::further_label;
use control::state::{ImageFacts, ImageKey, Life, NodeFacts, Resources};
use parking_lot::{Mutex, MutexGuard};
use types::{CpuProfile, Epoch, Guard, NodeId};

mod cpus;
mod stored;

use crate::jobs::tasks::Tasks;
use crate::member::capacity::counted;
use crate::member::files::Place;
use crate::member::{Membership, join};
use crate::raft::{DiskError, Standing};
use node::quic::CERTIFICATE;
use node::service::{HeldImage, expected_dirty};
use node::{DataDirectory, Host, metrics};

/// How often a node looks, if nothing happens.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The least time between two looks, however much happens.
const LOOK_AT_MOST_EVERY: Duration = Duration::from_millis(50);
/// The least time between two reports: each is an entry in the log.
const REPORT_AT_MOST_EVERY: Duration = Duration::from_millis(250);
const PROPOSE_WITHIN: Duration = Duration::from_secs(3);
const ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// How long before its end a certificate is renewed.
const RENEW_BEFORE: Duration = Duration::from_hours(30 * 24);
const RENEW_TRY_EVERY: Duration = Duration::from_mins(10);
/// The record with the number of this node's last start.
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
    failed: BTreeSet<(ImageKey, Epoch)>,
    is_out: bool,
    has_said_that_it_stopped: bool,
    last_report: Option<Instant>,
    revoked: BTreeSet<NodeId>,
}

/// What the cluster is told of an image.
#[must_use]
pub fn facts_of(image: &HeldImage) -> ImageFacts {
    ImageFacts {
        profile: image.cpu.clone(),
        data_bytes: image.data_bytes,
        working_set_bytes: expected_dirty(image.data_bytes),
        dirty_bytes: expected_dirty(image.data_bytes),
    }
}

impl Reconciler {
    /// Begins a new start of this node, with a number of its own.
    ///
    /// # Errors
    /// [`DiskError`] if that number cannot be stored: reports could be taken for those of an earlier start.
    pub fn begin(
        member: Arc<Membership>,
        host: Arc<Host>,
        profile: CpuProfile,
        capacity: Resources,
        tasks: Arc<Tasks>,
    ) -> Result<Arc<Self>, DiskError> {
        let reconciler = Self { member, host, profile, capacity, tasks, inner: Mutex::default() };
        let last: Option<u64> = reconciler.member.disk.record(INCARNATION)?;
        reconciler.take_number(last.unwrap_or(0) + 1)?;
        Ok(Arc::new(reconciler))
    }

    fn take_number(&self, number: u64) -> Result<(), DiskError> {
        self.member.disk.write(|writing| writing.put_record(INCARNATION, &number))?;
        self.lock().incarnation = number;
        self.member.capacity.empty(number);
        // Running tasks were ordered from the start before this one.
        if Guard::Fences.stands() {
            self.tasks.end_all();
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Looks and acts, again and again, until the runtime ends.
    pub async fn run(self: Arc<Self>) {
        let says = Arc::clone(&self);
        tokio::spawn(async move {
            loop {
                says.say_alive().await;
                tokio::time::sleep(LOOK_EVERY).await;
            }
        });
        let loads = Arc::clone(&self);
        tokio::spawn(async move { loads.load_stored().await });
        tokio::spawn(Arc::clone(&self).store_templates());
        tokio::spawn(Arc::clone(&self).learn_cpus());
        loop {
            self.look().await;
            tokio::time::sleep(LOOK_AT_MOST_EVERY).await;
            let news = async {
                tokio::select! {
                    () = self.member.consensus.changed() => {}
                    () = self.tasks.news.notified() => {}
                }
            };
            let _ = tokio::time::timeout(self.until_next_look(), news).await;
        }
    }

    /// How long to wait for news: less if a report was put off.
    fn until_next_look(&self) -> Duration {
        match self.lock().last_report {
            Some(last) if last.elapsed() < REPORT_AT_MOST_EVERY => REPORT_AT_MOST_EVERY - last.elapsed(),
            _ => LOOK_EVERY,
        }
    }

    /// Renews this node's certificate before it runs out, until the runtime ends.
    pub async fn renew(self: Arc<Self>, data: Arc<DataDirectory>) {
        let mut until = self.member.identity.certificate().peer().not_after;
        loop {
            metrics::certificate_until(until);
            let left = until.duration_since(identity::clock::wall()).unwrap_or_default();
            tokio::time::sleep(left.saturating_sub(RENEW_BEFORE).min(RENEW_TRY_EVERY * 6)).await;
            let left = until.duration_since(identity::clock::wall()).unwrap_or_default();
            if left > RENEW_BEFORE {
                continue;
            }
            match self.renew_now(&data).await {
                Ok(later) => until = later,
                Err(error) => {
                    tracing::warn!(error, days = left.as_secs() / 86_400, "the node's certificate is not renewed yet");
                    tokio::time::sleep(RENEW_TRY_EVERY).await;
                }
            }
        }
    }

    /// Writes the voters' addresses to disk whenever they have changed, until the runtime ends.
    pub async fn note_voters(self: Arc<Self>, data: Arc<DataDirectory>) {
        let (own, mut noted) = (self.member.address.to_string(), Vec::new());
        loop {
            let mut voters = self.member.voter_addresses();
            voters.retain(|address| *address != own);
            if !voters.is_empty() && voters != noted {
                match Place::note_seeds(&data, &voters) {
                    Ok(()) => noted = voters,
                    Err(error) => tracing::debug!(%error, "where the voters are is not noted yet"),
                }
            }
            tokio::time::sleep(LOOK_EVERY * 4).await;
        }
    }

    async fn renew_now(&self, data: &DataDirectory) -> Result<SystemTime, String> {
        let voters: Vec<SocketAddr> = self.member.voter_addresses().iter().filter_map(|text| text.parse().ok()).collect();
        let (identity, root) = (&self.member.identity, &self.member.root);
        let admitted = join::renew(identity, &voters, root.fingerprint()).await.map_err(|error| error.to_string())?;
        data.replace(CERTIFICATE, admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        identity.renew(admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        let new = identity::Certificate::from_pem(admitted.certificate.as_bytes()).map_err(|error| error.to_string())?;
        tracing::info!("the node's certificate is renewed");
        Ok(new.peer().not_after)
    }

    /// Logs, once, that this node no longer takes part because its log failed.
    fn say_stopped(&self) {
        if let Some(why) = self.member.consensus.stopped()
            && !std::mem::replace(&mut self.lock().has_said_that_it_stopped, true)
        {
            tracing::error!(
                why,
                remedy = "make room on the disk of its data directory, look at that disk, and start the node again",
                "this node takes no part in its cluster any more; its machines run on"
            );
        }
    }

    async fn say_alive(&self) {
        self.say_stopped();
        let incarnation = self.lock().incarnation;
        match self.member.consensus.alive(incarnation, self.member.timing.stretch(ALIVE_WITHIN)).await {
            Ok(Standing::Known) => {}
            Ok(Standing::Unknown { above }) => self.register(above).await,
            Ok(Standing::Out) => self.leave().await,
            Err(error) => tracing::debug!(%error, "nobody who leads hears this node"),
        }
    }

    /// What this node tells the cluster about itself.
    pub(super) async fn facts(&self) -> NodeFacts {
        let mut facts = self.member.facts(self.profile.clone(), self.capacity);
        let further = self.host.look(|service| Ok(service.further_cpus())).await.unwrap_or_default();
        if !further.is_empty() {
            facts.labels.insert(FURTHER_CPUS.to_owned(), further_label(&further));
        }
        facts
    }

    pub(super) async fn register(&self, above: u64) {
        if self.lock().incarnation <= above
            && let Err(error) = self.take_number(above + 1)
        {
            tracing::error!(%error, remedy = error.remedy(), "this node cannot come back");
            return;
        }
        let incarnation = self.lock().incarnation;
        let state = self.member.consensus.stale();
        let Some(held) = self.held().await else { return };
        let is_known = |image: &&HeldImage| image.percent == 100 && state.images.contains_key(&image.key);
        let images = held.iter().filter(is_known).map(|image| (image.key.clone(), state.images[&image.key].facts.clone()));
        let facts = self.facts().await;
        let command = Command::Register { node: self.member.node(), incarnation, facts, images: images.collect() };
        match self.member.consensus.propose(None, command, self.member.timing.stretch(PROPOSE_WITHIN)).await {
            Ok(Answer::Refused(refusal)) => {
                tracing::warn!(%refusal, remedy = refusal.remedy(), "the cluster does not take this node");
            }
            Ok(_) => tracing::info!(incarnation, "registered"),
            Err(error) => tracing::debug!(%error, "not registered yet"),
        }
    }

    /// Ends what this node runs: the cluster has removed or revoked it.
    async fn leave(&self) {
        if self.lock().is_out {
            return;
        }
        tracing::error!(
            remedy = "start it again if it was removed; let it join anew, with an empty data directory, if it was revoked",
            "this node is out of its cluster: its machines are ended"
        );
        self.tasks.end_all();
        match self.host.act(|service| service.machines().kill_all()).await {
            Ok(()) => self.lock().is_out = true,
            Err(error) => tracing::warn!(?error, "some machines stay, and are tried again"),
        }
    }

    /// The images on this node. `None` if they cannot be listed now, which does not mean that there are none.
    async fn held(&self) -> Option<Vec<HeldImage>> {
        self.host.look(|service| service.images().held_images()).await.ok()
    }

    async fn look(self: &Arc<Self>) {
        let state = self.member.consensus.stale();
        self.heed_revoked(&state);
        let known = state.nodes.get(&self.member.node());
        let incarnation = self.lock().incarnation;
        // Until this node's own copy of the log has its registration, the state is about an earlier start, or does not know the
        // node.
        if known.is_none_or(|node| node.incarnation != incarnation || node.life == Life::Lost) {
            return;
        }
        let in_use_bytes = state.in_use().get(&self.member.node()).map_or(0, |used| used.memory_bytes);
        let placed_bytes = in_use_bytes.saturating_sub(known.map_or(0, |node| node.local.memory_bytes));
        self.host.service().machines().set_placed_bytes(placed_bytes);
        let (Some(held), Ok(local)) = (self.held().await, self.host.look(|service| Ok(service.machines().taken())).await)
        else {
            return;
        };
        let local = counted(local);
        self.member.tend_lease(&state, local).await;
        let observed = self.observed(&state, &held, local);
        let (mut orders, mut others) = (Vec::new(), Vec::new());
        for action in reconcile(&state, self.member.node(), &observed) {
            match action {
                Action::Start { job, task, epoch } => orders.push((job, task, epoch)),
                other => others.push(other),
            }
        }
        self.tasks.start(&orders, &state);
        for action in others {
            self.carry_out(action, &state, &held).await;
        }
        self.tasks.tidy(&state);
    }

    /// Stops talking to revoked nodes, but only once they have lost their vote: removing it may need that vote.
    fn heed_revoked(&self, state: &State) {
        let members = self.member.consensus.members();
        let revoked: BTreeSet<NodeId> = state.revoked.iter().filter(|node| !members.contains(node)).copied().collect();
        let mut inner = self.lock();
        if inner.revoked != revoked {
            inner.revoked.clone_from(&revoked);
            self.member.trust.set_revoked(revoked);
        }
    }

    fn observed(&self, state: &State, held: &[HeldImage], local: Resources) -> Observed {
        let mut inner = self.lock();
        let is_ours =
            |key: &ImageKey| state.images.get(key).is_some_and(|image| image.holders.contains_key(&self.member.node()));
        let is_in_force = |(key, epoch): &(ImageKey, Epoch)| {
            let holder = state.images.get(key).and_then(|image| image.holders.get(&self.member.node()));
            holder.is_some_and(|holder| holder.epoch == *epoch)
        };
        inner.failed.retain(is_in_force);
        // An image that is being opened this moment is ours, but not in `held` yet.
        inner.ordered.retain(|key, _| is_ours(key) || held.iter().any(|image| image.key == *key));
        // An image that was made here counts once the cluster has learned of it.
        let claims = self.member.claims.open(state, self.member.node());
        let is_told = |image: &&HeldImage| is_ours(&image.key) || inner.ordered.contains_key(&image.key);
        let seen = held.iter().filter(is_told).filter(|image| !claims.contains(&image.key));
        let images = seen.map(|image| {
            let sources = inner.ordered.get(&image.key).cloned().unwrap_or_default();
            (image.key.clone(), Seen { percent: image.percent, sources })
        });
        Observed {
            incarnation: inner.incarnation,
            images: images.collect(),
            failed: inner.failed.clone(),
            tasks: self.tasks.observed(),
            local,
        }
    }

    async fn carry_out(self: &Arc<Self>, action: Action, state: &State, held: &[HeldImage]) {
        match action {
            Action::Register { above } => self.register(above).await,
            Action::Leave => self.leave().await,
            Action::Open { key, epoch, sources } => self.open(key, epoch, sources, state),
            // This node may have begun to announce the image after it looked.
            Action::Drop { key } if self.member.claims.contains(&key) => {}
            Action::Drop { key } => {
                let Some(image) = held.iter().find(|image| image.key == key).map(|image| image.id) else { return };
                // Its file stays: only a user can remove that.
                let dropped = self.host.act(move |service| service.images().let_go(image)).await;
                tracing::info!(image = %key, is_done = dropped.is_ok(), "let go, as the cluster says");
            }
            Action::Report(report) => {
                let last = self.lock().last_report.replace(Instant::now());
                if last.is_some_and(|last| last.elapsed() < REPORT_AT_MOST_EVERY) {
                    self.lock().last_report = last;
                    return;
                }
                if let Err(error) =
                    self.member.consensus.propose(None, *report, self.member.timing.stretch(PROPOSE_WITHIN)).await
                {
                    tracing::debug!(%error, "not reported yet");
                }
            }
            Action::End { job, task } => self.tasks.end(job, task),
            Action::Forget { job, task } => self.tasks.forget(job, task),
            // They were started together before.
            Action::Start { job, task, epoch } => self.tasks.start(&[(job, task, epoch)], state),
        }
    }

    /// Opens an image in a task of its own, since that takes a while.
    fn open(self: &Arc<Self>, key: ImageKey, epoch: Epoch, sources: Vec<NodeId>, state: &State) {
        if !self.lock().opening.insert(key.clone()) {
            return;
        }
        let address_of = |source: &NodeId| Some(state.nodes.get(source)?.facts.address);
        let holders: Vec<SocketAddr> = sources.iter().filter_map(address_of).collect();
        tracing::info!(image = %key, ?holders, "opens, as the cluster says");
        let reconciler = Arc::clone(self);
        tokio::spawn(async move {
            let wanted = key.clone();
            let opened =
                reconciler.host.act(move |service| service.images().open_image(&wanted.tenant, wanted.digest, holders)).await;
            let mut inner = reconciler.lock();
            inner.opening.remove(&key);
            match opened {
                Ok(_) => drop(inner.ordered.insert(key, sources)),
                Err(error) => {
                    tracing::warn!(image = %key, ?error, "not opened");
                    inner.failed.insert((key, epoch));
                }
            }
        });
    }
}
