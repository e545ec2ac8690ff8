//! Work whose right answers are known, done while things break.
//!
//! Each template has 32 files of random bytes and their checksums. A task of a job reads one of them and says who it is; a child on
//! another host reads all, and what its parent wrote a moment before the fork. So a wrong byte, a lost or doubled task, a template
//! that is another one's and a child with its sibling's identity are all seen.

mod jobs;
mod memory;
mod templates;

use std::collections::{BTreeMap, HashSet};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use api::client::ClientError;
use api::wire::{JobAnswer, JobsAnswer, RemovedAnswer, TemplatesAnswer};
use fastrand::Rng;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::Cluster;
use templates::Template;

/// How many tasks a job has. Each reads another file.
const TASKS: u32 = 12;
/// How long anything may take once all is mended.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long a command in a machine may take. A child whose memory is out of reach is ended after 30 s.
const EXEC_WITHIN: Duration = Duration::from_secs(75);
/// How often a template is built while things break: once in so many rounds.
const BUILDS_EVERY: usize = 8;

/// See the module.
pub(crate) struct Workload {
    /// Makes keys and names of this run its own.
    run: String,
    templates: Mutex<Vec<Template>>,
    /// What tasks said of who they are.
    identities: Mutex<HashSet<String>>,
    /// The job of the last round, whose results have to outlast the next one.
    ended: Mutex<Option<jobs::Ended>>,
}

/// Why something was not done.
#[derive(Debug)]
pub(crate) enum Trouble {
    /// Something said that it cannot be done: right while things break, wrong afterwards.
    Refused(String),
    /// Something that must never be.
    Violation(String),
}

impl Trouble {
    /// Whether a node of the first release was given an image of a newer one, which it has to refuse until it is upgraded too.
    /// It has no code for that, and no later node says these words.
    fn is_of_first_release(&self) -> bool {
        matches!(self, Self::Refused(what) if what.contains("this farfork reads versions 1 to 1:"))
    }
}

/// What became of a round's work.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) violations: Vec<String>,
    /// What was refused while things broke, and how often.
    pub(crate) refusals: BTreeMap<String, u32>,
    /// From the request for a job until it was accepted.
    pub(crate) accepted_after_ms: u64,
    /// From the same until all of its tasks had ended.
    pub(crate) done_after_ms: u64,
}

/// When all that was broken is whole again.
pub(crate) struct Mended {
    at: OnceLock<Instant>,
    patience: Duration,
}

impl Mended {
    pub(crate) fn not_yet(cluster: &Cluster) -> Self {
        Self { at: OnceLock::new(), patience: PATIENCE * cluster.slowness }
    }

    pub(crate) fn now(&self) {
        self.at.get_or_init(Instant::now);
    }

    pub(crate) async fn wait(&self) {
        while self.at.get().is_none() {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Whether it is high time.
    fn is_late(&self) -> bool {
        self.at.get().is_some_and(|mended| mended.elapsed() > self.patience)
    }
}

impl Workload {
    /// Builds the first template, and has all nodes hold it.
    pub(crate) async fn begin(cluster: &Cluster, run: String) -> Result<Self, Trouble> {
        let workload = Self { run, templates: Mutex::default(), identities: Mutex::default(), ended: Mutex::default() };
        workload.build(cluster, 0, 0).await?;
        workload.learn(cluster).await?;
        Ok(workload)
    }

    /// Does a round's work, which goes on until all is mended.
    pub(crate) async fn run(&self, cluster: &Cluster, round: u32, dice: &mut Rng, mended: &Mended) -> Outcome {
        let mut outcome = Outcome::default();
        let count = cluster.hosts.len();
        let template = self.any_template(dice);
        let (first, parent) = (dice.usize(..count), dice.usize(..count));
        let child = (parent + dice.usize(1..count.max(2))) % count;
        let builds = dice.usize(..BUILDS_EVERY) == 0;
        let builder = dice.usize(..count);
        let job = self.job(cluster, round.to_string(), &template, first, mended);
        let memory = self.memory(cluster, &template, parent, child);
        let change = async { if builds { self.build(cluster, builder, round).await } else { Ok(()) } };
        let (job, memory, change) = tokio::join!(job, memory, change);
        match job {
            Ok(times) => (outcome.accepted_after_ms, outcome.done_after_ms) = times,
            Err(trouble) => outcome.note(trouble, true),
        }
        outcome.note_all([memory, change], false);
        outcome
    }

    /// Forks one more machine from one node to another, while things are broken.
    pub(crate) async fn provoke(&self, cluster: &Cluster, (from, to): (usize, usize), outcome: &mut Outcome) {
        let template = self.any_template(&mut Rng::with_seed(0));
        outcome.note_all([self.memory(cluster, &template, from, to).await], false);
    }

    /// What has to work once all is whole, without exception.
    pub(crate) async fn afterwards(&self, cluster: &Cluster, dice: &mut Rng, outcome: &mut Outcome) {
        let count = cluster.hosts.len();
        let parent = dice.usize(..count);
        let template = self.any_template(dice);
        outcome.note_all([self.learn(cluster).await], true);
        let again = self.memory(cluster, &template, parent, (parent + 1) % count).await;
        outcome.note_all([again, self.forget_old(cluster).await], true);
    }

    /// Has all nodes hold what the next fault would otherwise take with it, and sees to it that there are results to lose.
    pub(crate) async fn secure(&self, cluster: &Cluster, round: u32) -> Outcome {
        let mut outcome = Outcome::default();
        outcome.note_all([self.spread(cluster).await], true);
        if self.ended.lock().is_none() {
            let (template, whole) = (self.any_template(&mut Rng::with_seed(0)), Mended::not_yet(cluster));
            whole.now();
            outcome.note_all([self.job(cluster, format!("before-{round}"), &template, 0, &whole).await.map(drop)], true);
        }
        outcome
    }

    /// After a node has lost its data: forgets the job of the last round, and waits until the templates are on disks again.
    pub(crate) async fn recover(&self, cluster: &Cluster, mended: &Mended, outcome: &mut Outcome) {
        outcome.note_all([self.forget_job(cluster, mended).await, self.stored(cluster).await], true);
    }

    fn any_template(&self, dice: &mut Rng) -> Template {
        let templates = self.templates.lock();
        let known: Vec<&Template> = templates.iter().filter(|template| !template.sums.is_empty()).collect();
        known[dice.usize(..known.len())].clone()
    }
}

/// Removes what a run has left in a cluster, however it ended: machines, jobs and templates.
pub(crate) async fn clean(cluster: &Cluster, run: &str) -> Result<(), Trouble> {
    let (client, prefix) = (&cluster.hosts[0].client, templates::prefix(run));
    for job in client.get::<JobsAnswer>("/v1/jobs").await?.value.jobs {
        if job.template.starts_with(&prefix) {
            if !job.is_ended {
                client.post::<JobAnswer>(&format!("/v1/jobs/{}/cancel", job.id), &()).await?;
            }
            client.delete::<RemovedAnswer>(&format!("/v1/jobs/{}", job.id)).await?;
        }
    }
    for template in client.get::<TemplatesAnswer>("/v1/templates").await?.value.templates {
        if template.name.starts_with(&prefix) {
            templates::remove(cluster, &template.name).await?;
        }
    }
    Ok(())
}

impl Outcome {
    /// Adds what went wrong in other work.
    pub(crate) fn add(&mut self, other: Self) {
        self.violations.extend(other.violations);
        for (what, count) in other.refusals {
            *self.refusals.entry(what).or_default() += count;
        }
    }

    fn note_all(&mut self, done: impl IntoIterator<Item = Result<(), Trouble>>, must_work: bool) {
        for trouble in done.into_iter().filter_map(Result::err) {
            self.note(trouble, must_work);
        }
    }

    fn note(&mut self, trouble: Trouble, must_work: bool) {
        let must_work = must_work && !trouble.is_of_first_release();
        match trouble {
            Trouble::Violation(what) => self.violations.push(what),
            Trouble::Refused(what) if must_work => self.violations.push(format!("refused although all is whole: {what}")),
            Trouble::Refused(what) => *self.refusals.entry(what).or_default() += 1,
        }
    }
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        let body = error.body();
        Self::Refused(format!("{}: {}", body.code, body.message))
    }
}

/// Runs a script in a machine, and returns what it prints.
async fn exec(cluster: &Cluster, host: usize, machine: &str, script: &str) -> Result<String, Trouble> {
    let output = cluster.command(host, &["exec", machine, "--", "sh", "-c", script], EXEC_WITHIN * cluster.slowness).await;
    let output = output.map_err(|error| Trouble::Violation(format!("`farfork exec` in {machine}: {error:#}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Trouble::Refused(format!("exec: {}", said.lines().next().unwrap_or("the program failed and said nothing"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_whole_cluster_only_the_first_release_may_refuse_an_image_for_its_version() {
        let refusal = |known: u16| {
            let version = known + 1;
            let why =
                format!("the manifest has version {version}; this farfork reads versions 1 to {known}: use a newer farfork");
            Err(Trouble::Refused(format!("REFUSED: {why}")))
        };
        let mut outcome = Outcome::default();
        outcome.note_all([refusal(1)], true);
        assert_eq!((outcome.violations.len(), outcome.refusals.len()), (0, 1));
        outcome.note_all([refusal(2), refusal(10)], true);
        assert_eq!((outcome.violations.len(), outcome.refusals.len()), (2, 1));
    }
}
