//! The machines of one diff or merge. A temporary machine does the work, and this node passes bytes between its agent and those
//! of the other sides.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use agent::client::GuestError;
use agent::compare::{self, CompareRequest, HOSTS, SCRATCH_DIRECTORIES, Scope};
use agent::protocol::{FromAgent, ToAgent};
use api::wire::{VolumeMode, VolumeMount};
use membership::OperationError;
use node::history::Ancestor;
use types::FullName;
use types::volume::Mount;

use super::inspector::{Files, Inspector, Place, Side};
use super::report::Report;
use super::survey::{Lookup, Survey};
use crate::error::HistoryError;
use crate::guest::Agent;

/// Maximum number of paths that are named because an older agent does not compare them.
const UNSEEN_MAX: usize = 1000;

/// A machine whose files are read.
pub(crate) struct Reader {
    pub(crate) place: Place,
    pub(crate) survey: Survey,
}

/// The state of one diff or merge. [`Self::finish`] must be called.
pub(crate) struct Workspace {
    inspector: Arc<Inspector>,
    temporary: Vec<Place>,
    /// The writable volumes that the source and the target share.
    volumes: Vec<Mount>,
    /// Mount points below which the source's changes cannot be found.
    unread: BTreeMap<String, &'static str>,
    /// Mount points below which programs can store files, on any side but the target.
    writable: BTreeSet<String>,
    /// Whether the agent of a side does not compare scratch directories, /etc/hosts and extended attributes.
    has_old_agent: bool,
}

impl Workspace {
    pub(crate) fn new(inspector: Arc<Inspector>) -> Self {
        Self {
            inspector,
            temporary: Vec::new(),
            volumes: Vec::new(),
            unread: BTreeMap::new(),
            writable: BTreeSet::new(),
            has_old_agent: false,
        }
    }

    /// Kills the temporary machines.
    pub(crate) async fn finish(self) {
        self.inspector.discard(self.temporary).await;
    }

    /// Returns the machine of a side, or a temporary one if the side is not running.
    pub(crate) async fn read(&mut self, side: &Side) -> Result<Reader, OperationError> {
        match &side.files {
            Files::Machine(place) => self.survey(*place).await,
            _ => self.start(side, &[]).await,
        }
    }

    /// Chooses the volumes to compare. This comes before any other side is opened.
    pub(crate) fn share_volumes(&mut self, source: &Reader, target: Option<&Reader>) {
        self.volumes.clone_from(&source.survey.volumes);
        self.volumes.retain(|volume| target.is_none_or(|target| target.survey.has_volume(volume)));
        self.note_mounts(&source.survey);
    }

    /// Starts a temporary machine with the files of a base or an old side.
    pub(crate) async fn open(&mut self, side: &Side) -> Result<Reader, OperationError> {
        let mut reader = self.start(side, &[]).await?;
        let missing = self.missing_volumes(side, &reader);
        // A fork mounts its volumes after it has left the template. They count only if their content is still the same.
        if matches!(side.files, Files::Ancestor(Ancestor::Image(_))) && !missing.is_empty() {
            match self.start(side, &missing).await {
                Ok(complete) => self.close(std::mem::replace(&mut reader, complete)).await,
                Err(error) => tracing::debug!(%error, "cannot mount volumes in the base of a diff or merge"),
            }
        }
        self.note_mounts(&reader.survey);
        Ok(reader)
    }

    /// Kills a temporary machine.
    pub(crate) async fn close(&mut self, reader: Reader) {
        self.temporary.retain(|place| *place != reader.place);
        self.inspector.discard(vec![reader.place]).await;
    }

    /// Returns a scope with the real paths of one side. A path that is itself a link is compared as well as its target.
    pub(crate) async fn follow_links(&self, scope: &Scope, side: &Reader) -> Result<Scope, OperationError> {
        let mut real = Scope { paths: Vec::new(), excluded: scope.excluded.clone() };
        if scope.paths.is_empty() {
            return Ok(real);
        }

        let mut agent = self.connect(side.place).await?;
        for path in &scope.paths {
            let found = side.survey.resolve(&mut agent, path).await?;
            if let Some(target) = found.last().filter(|target| *target != path) {
                real.excluded.extend(scope.excluded.iter().filter_map(|pattern| pattern_behind_link(pattern, path, target)));
            }
            for path in found {
                if !real.paths.contains(&path) {
                    real.paths.push(path);
                }
            }
        }
        Ok(real)
    }

    /// Returns the part of a scope in which the source's changes can be found.
    pub(crate) fn readable(&self, scope: &Scope) -> Scope {
        let unread = self.unread.keys().filter(|path| has_path(scope, path)).map(|path| pattern_of(path));
        Scope { paths: scope.paths.clone(), excluded: scope.excluded.iter().cloned().chain(unread).collect() }
    }

    /// Returns what a comparison of `scope` leaves out, with the reasons. Fails if that includes one of the scope's own paths.
    pub(crate) async fn left_out(
        &self,
        scope: &Scope,
        old: &Reader,
        new: &Reader,
        target: Option<&Reader>,
    ) -> Result<BTreeMap<String, String>, OperationError> {
        let mut left_out = self.mounts_left_out(scope, target)?;
        if scope.paths.is_empty() {
            return Ok(left_out);
        }
        let mut of_new = self.connect(new.place).await?;
        let mut of_old = self.connect(old.place).await?;
        for path in &scope.paths {
            if let Lookup::Missing = new.survey.look_up(&mut of_new, path).await.map_err(HistoryError::from)?
                && let Lookup::Missing = old.survey.look_up(&mut of_old, path).await.map_err(HistoryError::from)?
            {
                left_out.insert(path.clone(), "missing".to_owned());
            }
        }
        Ok(left_out)
    }

    /// Returns the paths within `scope` whose changes a comparison cannot find, each with the cause.
    pub(crate) async fn incomplete(
        &self,
        scope: &Scope,
        old: &Reader,
        new: &Reader,
    ) -> Result<BTreeMap<String, String>, OperationError> {
        let mut incomplete = BTreeMap::new();
        for (path, kind) in &self.unread {
            if self.writable.contains(path) && is_requested(scope, path) {
                let cause = if *kind == "volume" {
                    "a writable volume that the sides have not mounted from the same content"
                } else {
                    "another file system is mounted there"
                };
                incomplete.insert(path.clone(), cause.to_owned());
            }
        }
        if !self.has_old_agent {
            return Ok(incomplete);
        }

        let mut to_old = self.connect(old.place).await?;
        let mut to_new = self.connect(new.place).await?;
        let before = old.survey.unseen(&mut to_old).await.map_err(HistoryError::from)?;
        let after = new.survey.unseen(&mut to_new).await.map_err(HistoryError::from)?;
        let paths = match (before, after) {
            (Some(before), Some(after)) => before.differences(&after),
            _ => SCRATCH_DIRECTORIES.into_iter().chain([HOSTS]).map(str::to_owned).collect(),
        };
        for path in paths.into_iter().filter(|path| is_requested(scope, path)).take(UNSEEN_MAX) {
            incomplete.insert(path, "the template's agent is too old to compare it; rebuild the template".to_owned());
        }
        Ok(incomplete)
    }

    /// Whether the agent of a side may miss extended attributes, and writes through hard links that are gone.
    pub(crate) fn has_old_agent(&self) -> bool {
        self.has_old_agent
    }

    /// Connects to a machine's agent, which then serves its files until the connection is dropped.
    pub(crate) async fn serve(
        &self,
        reader: &Reader,
        stops_processes: bool,
        is_writable: bool,
    ) -> Result<Agent, OperationError> {
        let mut agent = self.connect_with_volumes(reader).await?;
        let request = ToAgent::Compare(CompareRequest::Serve { stops_processes, is_writable });
        agent.round_trip(&request).await.map_err(HistoryError::from)?;
        Ok(agent)
    }

    /// Has `worker` carry out a diff or merge. `sides` serve the source, and then the target.
    pub(crate) async fn run(
        &self,
        worker: &Reader,
        sides: &mut [Agent],
        work: CompareRequest,
    ) -> Result<Report, OperationError> {
        let mut report = Report::default();
        self.run_into(&mut report, worker, sides, work).await?;
        Ok(report)
    }

    /// Like [`Self::run`], but the changes that were announced before a failure remain in `report`.
    pub(crate) async fn run_into(
        &self,
        report: &mut Report,
        worker: &Reader,
        sides: &mut [Agent],
        mut work: CompareRequest,
    ) -> Result<(), OperationError> {
        if let CompareRequest::Diff { scope, .. } | CompareRequest::Merge { scope, .. } = &mut work {
            // Only some sides have these volumes, so all their files would seem to be new.
            for volume in &self.volumes {
                if self.unread.contains_key(&volume.path) {
                    scope.excluded.push(pattern_of(&volume.path));
                }
            }
            // A newer worker would misread an older side there.
            if self.has_old_agent {
                scope.excluded.extend(SCRATCH_DIRECTORIES.into_iter().chain([HOSTS]).map(str::to_owned));
            }
        }
        let agent = self.connect_with_volumes(worker).await?;
        Ok(relay(agent, sides, work, report).await?)
    }

    /// Returns the mount points of the volumes that are compared.
    pub(crate) fn volume_paths(&self) -> Vec<&str> {
        self.volumes.iter().map(|volume| volume.path.as_str()).collect()
    }

    /// Merges into a temporary machine. With that machine as the base too, its files become those of the source. `sides` has
    /// the connection to the source.
    pub(crate) async fn merge_into(
        &self,
        base: &Reader,
        sides: &mut Vec<Agent>,
        target: &Reader,
        scope: &Scope,
        winner: Option<compare::Side>,
    ) -> Result<Report, OperationError> {
        sides.push(self.serve(target, false, true).await?);
        let report = self.run(base, sides, CompareRequest::Merge { scope: scope.clone(), winner, is_dry_run: false }).await?;
        if let Some(mut agent) = sides.pop() {
            // The agent removes its staged files before it closes the connection, so the next merge cannot collide with that.
            agent.round_trip(&ToAgent::DataEnd).await.ok();
        }
        Ok(report)
    }

    /// Replaces the files of a temporary machine within a scope. `sides` has the connection to the source.
    pub(crate) async fn copy_into(&self, sides: &mut Vec<Agent>, target: &Reader, scope: &Scope) -> Result<(), OperationError> {
        let report = self.merge_into(target, sides, target, scope, Some(compare::Side::Theirs)).await?;
        if report.conflicts.is_empty() { Ok(()) } else { Err(HistoryError::from(GuestError::Unexpected).into()) }
    }

    async fn start(&mut self, side: &Side, volumes: &[VolumeMount]) -> Result<Reader, OperationError> {
        let place = self.inspector.inspect(side, volumes).await?;
        self.temporary.push(place);
        self.survey(place).await
    }

    async fn survey(&mut self, place: Place) -> Result<Reader, OperationError> {
        let mut agent = self.connect(place).await?;
        let survey = Survey::of(&mut agent).await.map_err(HistoryError::from)?;
        self.has_old_agent |= !survey.sees_everything;
        Ok(Reader { place, survey })
    }

    pub(crate) async fn connect(&self, (id, node): Place) -> Result<Agent, OperationError> {
        Ok(Agent::pipelined(self.inspector.locator.agent(node, id).await?).await.map_err(HistoryError::from)?)
    }

    async fn connect_with_volumes(&self, reader: &Reader) -> Result<Agent, OperationError> {
        let mut agent = self.connect(reader.place).await?;
        if reader.survey.knows_volumes && !self.volumes.is_empty() {
            let paths: Vec<String> = self.volumes.iter().map(|volume| volume.path.clone()).collect();
            agent.sender.send(&ToAgent::Compare(CompareRequest::Include(paths))).await.map_err(HistoryError::from)?;
        }
        Ok(agent)
    }

    fn is_shared(&self, path: &str) -> bool {
        self.volumes.iter().any(|volume| volume.path == path)
    }

    fn note_mounts(&mut self, survey: &Survey) {
        self.writable.extend(survey.writable.iter().cloned());
        for (path, kind) in &survey.mounts {
            if !self.is_shared(path) {
                self.unread.insert(path.clone(), *kind);
            }
        }
        let missing = self.volumes.iter().filter(|volume| !survey.has_volume(volume));
        self.unread.extend(missing.map(|volume| (volume.path.clone(), "volume")));
    }

    fn missing_volumes(&self, side: &Side, reader: &Reader) -> Vec<VolumeMount> {
        let request = |volume: &Mount| VolumeMount {
            name: FullName { tenant: side.tenant.clone(), name: volume.name.clone() }.to_string(),
            path: volume.path.clone(),
            mode: VolumeMode::Cow,
        };
        self.volumes.iter().filter(|volume| !reader.survey.has_volume(volume)).map(request).collect()
    }

    fn mounts_left_out(&self, scope: &Scope, target: Option<&Reader>) -> Result<BTreeMap<String, String>, HistoryError> {
        for path in &scope.paths {
            if let Some((mount, kind)) = self.unread.iter().find(|(mount, _)| Path::new(path).starts_with(mount)) {
                return Err(HistoryError::PathInMount { path: path.clone(), mount: mount.clone(), kind });
            }
        }
        // The source's changes below a mount of the target are conflicts.
        let of_target = target.into_iter().flat_map(|target| &target.survey.mounts).filter(|(path, _)| !self.is_shared(path));
        let mounts = of_target.chain(&self.unread).filter(|(path, _)| has_path(scope, path));
        let excluded = scope.excluded.iter().map(|pattern| (pattern.clone(), "excluded".to_owned()));
        Ok(mounts.map(|(path, kind)| (path.clone(), (*kind).to_owned())).chain(excluded).collect())
    }
}

/// Whether a path is within the paths of a scope.
fn has_path(scope: &Scope, path: &str) -> bool {
    scope.paths.is_empty() || scope.paths.iter().any(|root| Path::new(path).starts_with(root))
}

/// Whether a path is within the paths of a scope, and no pattern names it or one of its directories literally.
fn is_requested(scope: &Scope, path: &str) -> bool {
    let is_excluded = |ancestor: &Path| scope.excluded.iter().any(|pattern| !pattern.is_empty() && ancestor.ends_with(pattern));
    has_path(scope, path) && !Path::new(path).ancestors().any(is_excluded)
}

/// Returns the glob pattern that matches only this path.
fn pattern_of(path: &str) -> String {
    path.chars()
        .map(|character| if "*?[]".contains(character) { format!("[{character}]") } else { character.to_string() })
        .collect()
}

/// If a pattern begins with `path`, or with its last components, returns the pattern for the same files below `target`.
fn pattern_behind_link(pattern: &str, path: &str, target: &str) -> Option<String> {
    let mut ends = std::iter::once(path).chain(path.trim_end_matches('/').match_indices('/').map(|(at, _)| &path[at + 1..]));
    let rest = ends.find_map(|end| Path::new(pattern).strip_prefix(end).ok())?;
    Some(Path::new(&pattern_of(target)).join(rest).display().to_string())
}

/// Sends `work` to the worker, and passes bytes between it and the sides until it is done.
async fn relay(mut worker: Agent, sides: &mut [Agent], work: CompareRequest, report: &mut Report) -> Result<(), HistoryError> {
    worker.sender.send(&ToAgent::Compare(work)).await?;
    let to_worker = &tokio::sync::Mutex::new(worker.sender);
    let mut senders = Vec::new();
    let mut responses = Vec::new();
    for (side, agent) in [compare::SOURCE, compare::TARGET].into_iter().zip(sides) {
        senders.push(&mut agent.sender);
        let receiver = &mut agent.receiver;
        responses.push(async move {
            while let FromAgent::Data(data) = receiver.receive().await? {
                to_worker.lock().await.send(&ToAgent::Relay { side, data }).await?;
            }
            Err::<(), _>(GuestError::Unexpected)
        });
    }
    let requests = async {
        loop {
            match worker.receiver.receive().await? {
                FromAgent::Relay { side, data } => {
                    senders.get_mut(usize::from(side)).ok_or(GuestError::Unexpected)?.send(&ToAgent::Data(data)).await?;
                }
                FromAgent::Done => return Ok(()),
                other => report.add(other)?,
            }
        }
    };
    tokio::select! {
        result = requests => result,
        failed = futures_util::future::try_join_all(responses) => Err(failed.err().unwrap_or(GuestError::Unexpected).into()),
    }
}
