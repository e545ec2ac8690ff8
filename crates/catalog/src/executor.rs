//! Carries out the plans of one node.
//!
//! Plans come from the local replica, which may be stale. That is harmless for a copy. A deletion is decided again:
//!
//! ```text
//!  watch the holds ─▶ list the files ─▶ commit an empty entry ─▶ read ─▶ delete what is owned, not listed, and was never held
//! ```
//!
//! The empty entry settles every earlier proposal: that is now either committed or lost for good.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use control::catalog::plan::{self, Action, Disposal, Inventory, Step, StoredFile};
use control::catalog::{Content, File, Kind, NamedImage};
use control::command::CatalogStep;
use control::state::{Histories, Life, OutputGroup, PauseStep, VolumeStep};
use control::{Command, CommandResponse, State, Timing};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use types::{Digest, FullName, NodeId};

use crate::holds::{Hold, Holds, Scope, Watch};
use crate::interfaces::{Deletion, Error, LocalFile, Log, Peers, Storage};
use crate::schedule::Schedule;

/// Interval between plans while no hold ends.
const PLAN_INTERVAL: Duration = Duration::from_millis(500);
/// Bounds of the minimum interval between plans, which grows by `INTERVAL_PER_RECORD` with each record that a plan visits.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(100);
const PLAN_INTERVAL_MAX: Duration = Duration::from_secs(5);
const INTERVAL_PER_RECORD: Duration = Duration::from_micros(100);

/// Keeps one node's files in line with the catalog.
pub struct Executor {
    node: NodeId,
    /// Identifies this node's replica of the log in the stamps of files.
    log_id: String,
    timing: Timing,
    log: Arc<dyn Log>,
    storage: Arc<dyn Storage>,
    peers: Arc<dyn Peers>,
    holds: Arc<Holds>,
    /// Notified when a request may be waiting for the next plan.
    urgent: Notify,
    /// The copies that this node is about to trim, and therefore does not confirm.
    trimming: Mutex<BTreeSet<FullName>>,
    /// The jobs of whose outputs a copy has begun, but not succeeded.
    unfinished: Mutex<BTreeSet<File>>,
}

/// Mode of [`Executor::sweep`], which always deletes removed files and trims surplus copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sweep {
    /// It leaves the files that the cluster does not know.
    Known,
    /// It also deletes the files that the cluster does not know.
    Unknown,
}

impl Executor {
    /// Creates the executor of a node in the cluster whose CA has the digest `cluster`. A node that loses its log gets a new ID, so
    /// the two together tell whether the present log knows what has become of a file.
    #[must_use]
    pub fn new(
        cluster: Digest,
        node: NodeId,
        timing: Timing,
        log: Arc<dyn Log>,
        storage: Arc<dyn Storage>,
        peers: Arc<dyn Peers>,
    ) -> Arc<Self> {
        let log_id = Self::outputs_stamp(cluster, node);
        Arc::new(Self {
            node,
            log_id,
            timing,
            log,
            storage,
            peers,
            holds: Arc::default(),
            urgent: Notify::new(),
            trimming: Mutex::default(),
            unfinished: Mutex::default(),
        })
    }

    /// Returns the stamp for the outputs that a node stores.
    #[must_use]
    pub fn outputs_stamp(cluster: Digest, node: NodeId) -> String {
        format!("{:.16}/{node}", cluster.to_string())
    }

    /// Returns the stamp for a name that is being written, if the name belongs to the cluster from the start.
    #[must_use]
    pub fn stamp_for(&self, name: &FullName) -> Option<String> {
        self.holds.is_for_cluster(name).then(|| self.stamp(&File::Image(name.clone())))
    }

    /// Holds files that an operation is about to write, until it has recorded them in the log.
    pub async fn hold(&self, scope: Scope) -> Hold {
        self.holds.begin(scope).await
    }

    /// Ends the holds of this scope that [`Hold::keep_for`] has left.
    pub fn end_hold(&self, scope: &Scope) {
        self.holds.end(scope);
    }

    /// Stamps an image that the log lists, without waiting for the next plan.
    ///
    /// # Errors
    /// Fails if the store cannot be written.
    pub async fn adopt(&self, image: NamedImage) -> Result<(), Error> {
        self.adopt_file(File::Image(image.name), Some(image.digest)).await
    }

    /// Stamps the files that `state` lists. A node calls this with the state that it had when it stopped, so that files from an
    /// earlier release are deleted if they have been removed since.
    ///
    /// # Errors
    /// Fails if the store cannot be read or written.
    pub async fn adopt_listed(&self, state: &State) -> Result<(), Error> {
        let inventory = self.inventory(&self.holds.watch()).await?;
        for (file, stored) in plan::adoptions(state, &inventory) {
            self.adopt_file(file.clone(), stored.digest).await?;
        }
        Ok(())
    }

    /// Returns whether this node has an intact copy of an image, which it is not about to trim. Reads the whole image.
    pub async fn confirm_copy(&self, image: NamedImage) -> bool {
        // Of two nodes that trim at once, each has marked its copy before it asks, so at most one gets a confirmation.
        let is_trimming = self.trimming.lock().contains(&image.name);
        !is_trimming && self.storage.verify(image).await.is_ok()
    }

    /// Returns the files that the cluster does not know. None are returned until the local replica has caught up.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn unknown_files(&self) -> Result<BTreeSet<File>, Error> {
        let inventory = self.inventory(&self.holds.watch()).await?;
        let disposals = self.registered_state().map(|state| plan::disposals(&state, &inventory)).unwrap_or_default();
        Ok(disposals.into_iter().filter(|(_, how)| *how == Disposal::Unknown).map(|(file, _)| file).collect())
    }

    /// Deletes and trims now what is due later, among the files for which `is_wanted` is true.
    ///
    /// # Errors
    /// Fails without a quorum, or if the store cannot be written.
    pub async fn sweep(&self, sweep: Sweep, is_wanted: &(dyn Fn(&File) -> bool + Sync)) -> Result<(), Error> {
        // The replica may not show a removal that another node has just acknowledged.
        let state = self.log.read().await?;
        let inventory = self.inventory(&self.holds.watch()).await?;
        let steps = plan::plan(&state, &state.histories, self.node, &inventory, self.timing);
        drop(state);
        if sweep == Sweep::Unknown || steps.iter().any(|step| step.action == Action::Dispose) {
            self.dispose(sweep, is_wanted).await?;
        }
        for Step { action, nodes, .. } in steps {
            if let Action::Trim(content) = action
                && is_wanted(&content.file())
            {
                self.trim(content, nodes).await?;
            }
        }
        Ok(())
    }

    /// Has the next plan made as soon as the size of the catalog allows, because a request may be waiting for a copy.
    pub fn plan_soon(&self) {
        self.urgent.notify_one();
    }

    /// Makes plans and carries them out, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let mut schedule = Schedule::default();
        let mut tasks = JoinSet::new();
        let mut actions = BTreeMap::new();
        let mut earlier = Histories::default();
        loop {
            let records = self.plan(&mut schedule, &mut earlier).await;
            let mut next_plan = std::pin::pin!(self.until_next_plan(Instant::now(), records));
            loop {
                while let Some(step) = schedule.start() {
                    let action = step.action.clone();
                    actions.insert(tasks.spawn(Arc::clone(&self).attempt(step)).id(), action);
                }
                let finished = tokio::select! {
                    biased;
                    Some(finished) = tasks.join_next_with_id() => finished,
                    () = &mut next_plan => break,
                };
                // A step that has panicked has failed.
                let (task, has_succeeded) = finished.unwrap_or_else(|error| (error.id(), false));
                schedule.finish(&actions.remove(&task).expect("every task has an action"), has_succeeded);
            }
        }
    }

    /// Waits for the turn of the plan after one that has visited this many records.
    async fn until_next_plan(&self, planned: Instant, records: u32) {
        let interval = (INTERVAL_PER_RECORD * records).min(PLAN_INTERVAL_MAX);
        let regular = async {
            sleep_until(planned + interval.max(PLAN_INTERVAL_MIN)).await;
            timeout_at(planned + interval.max(PLAN_INTERVAL), self.holds.ended.notified()).await.unwrap_or_default();
        };

        tokio::select! {
            biased;
            () = self.urgent.notified() => sleep_until(planned + interval).await,
            () = regular => {}
        }
    }

    /// Gives the schedule a new plan. Returns the number of records that it has visited.
    async fn plan(&self, schedule: &mut Schedule, earlier: &mut Histories) -> u32 {
        // The state comes first. A file that is newer may seem to be removed, but that is checked again.
        let Some(state) = self.registered_state() else {
            schedule.update(Vec::new());
            return 0;
        };
        match self.inventory(&self.holds.watch()).await {
            Ok(inventory) => schedule.update(plan::plan(&state, earlier, self.node, &inventory, self.timing)),
            Err(error) => tracing::debug!(%error, "cannot list this node's files; will retry"),
        }
        earlier.clone_from(&state.histories);
        let records = state.templates.len() + state.paused.len() + state.volumes.versions.len() + state.jobs.len();
        u32::try_from(records).unwrap_or(u32::MAX)
    }

    /// Returns the local replica if it lists this node's current incarnation. An earlier state may be far out of date.
    fn registered_state(&self) -> Option<Arc<State>> {
        let state = self.log.stale();
        let node = state.nodes.get(&self.node)?;
        (node.incarnation == self.log.incarnation() && node.life != Life::Lost).then_some(state)
    }

    async fn inventory(&self, watch: &Watch) -> Result<Inventory, Error> {
        let describe = |LocalFile { file, digest, stamp, is_damaged, is_incomplete }| {
            let is_incomplete = is_incomplete || self.unfinished.lock().contains(&file);
            let is_owned = stamp == Some(self.stamp(&file));
            let stored = StoredFile { digest, is_owned, is_held: watch.covers(&file), is_damaged, is_incomplete };
            (file, stored)
        };
        Ok(self.storage.files().await?.into_iter().map(describe).collect())
    }

    /// The stamp includes the name, so that an image which is renamed is no longer owned.
    fn stamp(&self, file: &File) -> String {
        match file {
            File::Image(name) => format!("{}/{}", self.log_id, name.name),
            File::Outputs(_) => self.log_id.clone(),
        }
    }

    async fn adopt_file(&self, file: File, digest: Option<Digest>) -> Result<(), Error> {
        let stamp = self.stamp(&file);
        self.storage.stamp(file, digest, stamp).await
    }

    /// Carries out a step, and logs its failure. Returns whether it has succeeded.
    async fn attempt(self: Arc<Self>, step: Step) -> bool {
        let (what, file) = describe(&step.action);
        let result = self.carry_out(step).await;
        if let Err(error) = &result {
            let file = file.map(tracing::field::display);
            tracing::warn!(file, %error, remedy = %error.remedy, "cannot {what}; will retry");
        }
        result.unwrap_or(false)
    }

    /// Returns `false` if the step was refused, for a reason that needs no attention.
    async fn carry_out(&self, Step { action, nodes, .. }: Step) -> Result<bool, Error> {
        match action {
            Action::Fetch(content) => self.copy(content, Some(nodes)).await?,
            Action::Save(image) => match self.copy(Content::Template(image.clone()), None).await {
                // Nothing else repairs a cached image.
                Err(_) if !nodes.is_empty() => self.copy(Content::Template(image), Some(nodes)).await?,
                saved => saved?,
            },
            Action::FetchOutputs(groups) => {
                let jobs: Vec<File> = groups.iter().map(|group| File::Outputs(group.job)).collect();
                self.unfinished.lock().extend(jobs.iter().cloned());
                let mut are_recorded = true;
                for group in groups {
                    are_recorded &= self.copy_outputs(group).await?;
                }
                self.unfinished.lock().retain(|job| !jobs.contains(job));
                return Ok(are_recorded);
            }
            Action::Repair(image) => {
                self.storage.verify(image.clone()).await?;
                tracing::info!(file = %image.name, "repaired a copy from another node");
            }
            Action::Record(content) => return self.record(content).await,
            Action::Trim(content) => return self.trim(content, nodes).await,
            Action::Adopt(file, digest) => self.adopt_file(file, digest).await?,
            Action::Dispose => self.dispose(Sweep::Known, &|_| true).await?,
            Action::Expire(tenant, id) => return self.propose_step(CatalogStep::ExpireCheckpoint(tenant, id)).await,
            Action::ReportUnknown(file) => tracing::warn!(
                %file,
                kind = %file.kind(),
                remedy = "it may be the only copy; to use it, join the cluster that wrote it with this store",
                "the cluster does not know a file of this node; leaving it in place"
            ),
            Action::ReportForeignCpu(name, error, remedy) => {
                tracing::warn!(%name, %error, remedy, "a cluster template cannot run on this node's CPU");
            }
        }
        Ok(true)
    }

    /// Stores a copy of outputs, and records it. Returns `false` if their job has added to them meanwhile.
    async fn copy_outputs(&self, group: OutputGroup) -> Result<bool, Error> {
        let tasks = self.log.stale().output_count(&group);
        self.storage.fetch_outputs(group).await?;
        tracing::info!(file = %File::Outputs(group.job), kind = %Kind::Outputs, "stored a copy");
        // A holder that has lost its outputs is still listed.
        if self.log.stale().output_holders(&group).contains(&self.node) {
            return Ok(true);
        }
        self.propose_step(CatalogStep::CopiedOutputs(group, tasks)).await
    }

    /// Stores a copy of an image, and records it. The image comes from `sources`, or else from this node's cache.
    async fn copy(&self, content: Content, sources: Option<Vec<NodeId>>) -> Result<(), Error> {
        let Some(image) = content.image() else { return Ok(()) };
        let _hold = self.hold(Scope::Copy(image.name.clone())).await;
        // A removal deletes this node's file first. A stale plan must not bring it back, and keep its name taken.
        if matches!(content, Content::Template(_)) && !lists_template(&*self.log.read().await?, image) {
            return Ok(());
        }
        match sources {
            Some(sources) => self.storage.fetch(image.clone(), sources).await?,
            None => self.storage.save(image.clone()).await?,
        }
        let file = content.file();
        tracing::info!(%file, kind = %file.kind(), "stored a copy");
        // The next plan decides whether to announce a template.
        if matches!(content, Content::Template(_)) {
            self.plan_soon();
        } else {
            self.record(content).await?;
        }
        Ok(())
    }

    async fn record(&self, content: Content) -> Result<bool, Error> {
        let node = self.node;
        if content.image().is_some_and(|image| self.trimming.lock().contains(&image.name)) {
            return Ok(false);
        }
        match content {
            Content::Template(image) => self.storage.announce(image).await.map(|()| true),
            Content::Paused(image, machine) => {
                self.propose(Command::Pause { machine, image: image.key(), node, step: PauseStep::Copied(node) }).await
            }
            Content::Volume(NamedImage { name, digest }) => {
                self.propose(Command::Volume { tenant: name.tenant, node, step: VolumeStep::Copied(digest) }).await
            }
            Content::Outputs(group) => self.copy_outputs(group).await,
        }
    }

    /// Deletes a surplus copy, if all keepers confirm theirs. Returns whether they have.
    async fn trim(&self, content: Content, keepers: Vec<NodeId>) -> Result<bool, Error> {
        let (image, step) = match &content {
            Content::Template(image) => (image, None),
            Content::Paused(image, machine) => (image, Some(CatalogStep::DropPaused(*machine, image.key()))),
            Content::Volume(image) => (image, Some(CatalogStep::DropVersion(image.key()))),
            Content::Outputs(_) => return Ok(false),
        };
        if !self.trimming.lock().insert(image.name.clone()) {
            return Ok(false);
        }
        let _trimming = DropGuard::new(&image.name, |name| _ = self.trimming.lock().remove(name));
        for keeper in keepers {
            if !self.peers.confirm_copy(keeper, image.clone()).await? {
                return Ok(false);
            }
        }
        let watch = self.holds.watch();
        if let Some(step) = step
            && !self.propose_step(step).await?
        {
            return Ok(false);
        }
        self.delete(&watch, content.file(), Some(image.digest), Deletion::Surplus).await.map(|()| true)
    }

    /// Deletes or renames the files that the log does not list. Tries all of them, and returns the first error.
    async fn dispose(&self, sweep: Sweep, is_wanted: &(dyn Fn(&File) -> bool + Sync)) -> Result<(), Error> {
        let watch = self.holds.watch();
        let inventory = self.inventory(&watch).await?;
        let (node, incarnation) = (self.node, self.log.incarnation());
        let empty =
            Command::Report { node, incarnation, progress: Vec::new(), gone: Vec::new(), ended: Vec::new(), local: None };
        if let CommandResponse::Refused(refusal) = self.log.propose(empty).await? {
            return Err(Error { message: refusal.to_string(), remedy: refusal.remedy().to_owned() });
        }
        let disposals = plan::disposals(&*self.log.read().await?, &inventory);
        let mut result = Ok(());
        for (file, disposal) in disposals.into_iter().filter(|(file, _)| is_wanted(file)) {
            let digest = inventory[&file].digest;
            let disposed = match disposal {
                Disposal::Removed => self.delete(&watch, file, digest, Deletion::Removed).await,
                Disposal::Replaced => self.delete(&watch, file, digest, Deletion::Replaced).await,
                Disposal::SetAside => self.set_aside(&watch, file, digest).await,
                Disposal::Unknown if sweep == Sweep::Unknown => self.delete(&watch, file, digest, Deletion::Requested).await,
                Disposal::Unknown => Ok(()),
            };
            result = result.and(disposed);
        }
        result
    }

    /// Deletes a file, unless it has been held since `watch` began.
    async fn delete(&self, watch: &Watch, file: File, digest: Option<Digest>, reason: Deletion) -> Result<(), Error> {
        // Outputs are never held, and deleting many takes long.
        let _no_new_holds = if matches!(file, File::Image(_)) { Some(self.holds.deleting.lock().await) } else { None };
        if !watch.covers(&file) {
            self.storage.delete(file.clone(), digest, reason).await?;
            self.unfinished.lock().remove(&file);
            tracing::info!(%file, kind = %file.kind(), %reason, "deleted a file");
        }
        Ok(())
    }

    async fn set_aside(&self, watch: &Watch, file: File, digest: Option<Digest>) -> Result<(), Error> {
        let _no_new_holds = self.holds.deleting.lock().await;
        if !watch.covers(&file)
            && let (File::Image(name), Some(digest)) = (file, digest)
            && let Some(aside) = self.storage.set_aside(NamedImage { name: name.clone(), digest }).await?
        {
            tracing::warn!(%name, %aside, "renamed a template: the cluster has a different template of that name");
        }
        Ok(())
    }

    async fn propose_step(&self, step: CatalogStep) -> Result<bool, Error> {
        self.propose(Command::Catalog { node: self.node, step }).await
    }

    /// Returns whether the command was accepted. A refusal means that the object has changed since the plan.
    async fn propose(&self, command: Command) -> Result<bool, Error> {
        Ok(!matches!(self.log.propose(command).await?, CommandResponse::Refused(_)))
    }
}

fn lists_template(state: &State, image: &NamedImage) -> bool {
    state.templates.get(&(image.name.tenant.clone(), image.name.name.clone())) == Some(&image.digest)
}

/// Returns what an action does, and to which file, for the message about its failure.
fn describe(action: &Action) -> (&'static str, Option<File>) {
    match action {
        Action::Fetch(content) => ("store a copy", Some(content.file())),
        Action::FetchOutputs(groups) => ("store a copy", groups.first().map(|group| File::Outputs(group.job))),
        Action::Save(image) => ("store a copy", Some(File::Image(image.name.clone()))),
        Action::Repair(image) => ("repair a copy", Some(File::Image(image.name.clone()))),
        Action::Record(content) => ("tell the cluster about a copy", Some(content.file())),
        Action::Trim(content) => ("trim a surplus copy", Some(content.file())),
        Action::Adopt(file, _) => ("mark a file as the cluster's", Some(file.clone())),
        Action::Dispose => ("delete the files of removed objects", None),
        Action::Expire(..) => ("remove the image of a checkpoint", None),
        Action::ReportUnknown(_) | Action::ReportForeignCpu(..) => ("report a file", None),
    }
}
