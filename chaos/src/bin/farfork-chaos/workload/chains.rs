//! Chain workload: a machine is changed and frozen again and again, so that each image builds on earlier ones.
//!
//! In a *series*, one machine is branched or checkpointed at each step. In a chain of *generations*, each branch becomes the
//! next parent. Every step checks the machine's memory, changes it, and then checks the copy that the previous step has left. A
//! refused freeze does not end the chain, because the next one must still include all changes.

use std::collections::BTreeSet;
use std::time::Duration;

use api::wire::{Checkpoint, CheckpointRequest, ForkSource, HistoryAnswer, ObjectsAnswer};
use fastrand::Rng;
use tokio::time::timeout;

use super::memory::{fork, fork_from, kill};
use super::templates::prefix;
use super::{Failure, Outcome, Workload, exec};
use crate::cluster::Cluster;

/// Number of steps that begin together with a round's faults.
const STEPS_DURING_FAULTS: u32 = 8;
/// Number of steps that a long chain takes before the faults. It exceeds the 64 ancestors that an image lists.
const STEPS_BEFORE_FAULTS: u32 = 80;
/// Rounds whose number is a multiple of this have a long chain.
const LONG_EVERY: u32 = 8;
/// On average, one step in this many takes a checkpoint.
const CHECKPOINT_EVERY: usize = 6;
/// Timeout for a request about checkpoints. A node without a quorum may wait longer than this.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Size of the file that is changed in place, in pages of 4 KiB.
const FILE_PAGES: u32 = 256;
/// Maximum number of pages in one write.
const RUN_PAGES_MAX: u32 = 24;
const CHECKSUM: &str = "cat /dev/shm/chain* | md5sum";

/// A round's chain.
pub(crate) struct Chain {
    template: String,
    /// The message of its checkpoints, by which [`remove_checkpoints`] finds them.
    message: String,
    has_generations: bool,
    has_checkpoints: bool,
    steps_before_faults: u32,
    steps_during_faults: u32,
    rng: Rng,
    /// The machine that the next step changes. `None` before the first step.
    tip: Option<Machine>,
    /// The copy that the last step has left. It is checked only after the tip has changed again.
    unchecked: Option<Leftover>,
}

/// A running machine, and the checksum that its memory must have.
struct Machine {
    id: String,
    host: usize,
    checksum: String,
}

/// An earlier state of a chain.
enum Leftover {
    /// A branch in a series, or the parent in a chain of generations.
    Machine(Machine),
    Checkpoint {
        checkpoint: Checkpoint,
        checksum: String,
    },
}

impl Workload {
    /// Plans a round's chain. It has checkpoints only if `may_add_data`, since each has a single copy at first.
    pub(crate) fn plan_chain(&self, round: u32, mut rng: Rng, may_add_data: bool) -> Chain {
        let is_long = round.is_multiple_of(LONG_EVERY);

        Chain {
            template: self.any_template(&mut rng).name,
            message: prefix(&self.run),
            has_generations: rng.bool(),
            has_checkpoints: may_add_data,
            steps_before_faults: if is_long { STEPS_BEFORE_FAULTS } else { 0 },
            steps_during_faults: STEPS_DURING_FAULTS,
            rng,
            tip: None,
            unchecked: None,
        }
    }
}

impl Chain {
    /// Takes the steps that precede the faults. All of them must succeed.
    pub(crate) async fn grow(&mut self, cluster: &Cluster) -> Outcome {
        self.take_steps(cluster, self.steps_before_faults, true).await
    }

    /// Takes the steps during the faults, checks the last copies, and kills the chain's machines.
    pub(crate) async fn finish(mut self, cluster: &Cluster) -> Outcome {
        let mut outcome = self.take_steps(cluster, self.steps_during_faults, false).await;

        outcome.note_all([self.check_leftover(cluster).await], false);
        if let Some(tip) = self.tip {
            outcome.note_all([tip.check_and_kill(cluster).await], false);
        }
        outcome
    }

    async fn take_steps(&mut self, cluster: &Cluster, count: u32, must_work: bool) -> Outcome {
        let mut outcome = Outcome::default();
        for _ in 0..count {
            // After a failed change the machine's memory is unknown, so it is abandoned. The round's leak check kills it.
            let mut tip = match self.change_tip(cluster).await {
                Ok(tip) => tip,
                Err(failure) => {
                    outcome.note(failure, must_work);
                    break;
                }
            };

            let checked = self.check_leftover(cluster).await;
            let frozen = self.freeze(cluster, &mut tip).await;
            self.tip = Some(tip);
            outcome.note_all([checked, frozen], must_work);
        }
        outcome
    }

    /// Takes the tip, or else starts one, and returns it after checking and changing its memory.
    async fn change_tip(&mut self, cluster: &Cluster) -> Result<Machine, Failure> {
        let mut tip = match self.tip.take() {
            Some(tip) => tip,
            None => self.start(cluster).await?,
        };

        let script = format!("set -e; {CHECKSUM}; {}; {CHECKSUM}", random_change(&mut self.rng));
        let output = exec(cluster, tip.host, &tip.id, &script).await?;
        let (before, after) = output.split_once('\n').unwrap_or_default();
        tip.compare(cluster, before)?;

        tip.checksum = after.trim().to_owned();
        Ok(tip)
    }

    async fn start(&mut self, cluster: &Cluster) -> Result<Machine, Failure> {
        let host = self.rng.usize(..cluster.hosts.len());
        let id = fork(cluster, host, &self.template, host).await?;

        let script = format!("set -e; head -c {} /dev/urandom > /dev/shm/chain; {CHECKSUM}", FILE_PAGES * 4096);
        let checksum = exec(cluster, host, &id, &script).await?.trim().to_owned();
        Ok(Machine { id, host, checksum })
    }

    /// Checkpoints or branches the tip. In a chain of generations, a branch replaces it.
    async fn freeze(&mut self, cluster: &Cluster, tip: &mut Machine) -> Result<(), Failure> {
        if self.has_checkpoints && self.rng.usize(..CHECKPOINT_EVERY) == 0 {
            let checkpoint = tip.checkpoint(cluster, &self.message).await?;
            self.unchecked = Some(Leftover::Checkpoint { checkpoint, checksum: tip.checksum.clone() });
            return Ok(());
        }

        let host = if self.rng.bool() { tip.host } else { self.rng.usize(..cluster.hosts.len()) };
        let source = ForkSource::Machine(tip.id.clone());
        let id = fork_child(cluster, tip.host, source, host).await?;

        let branch = Machine { id, host, checksum: tip.checksum.clone() };
        let leftover = if self.has_generations { std::mem::replace(tip, branch) } else { branch };
        self.unchecked = Some(Leftover::Machine(leftover));
        Ok(())
    }

    /// Checks and removes the copy that the last step has left.
    async fn check_leftover(&mut self, cluster: &Cluster) -> Result<(), Failure> {
        match self.unchecked.take() {
            None => Ok(()),
            Some(Leftover::Machine(machine)) => machine.check_and_kill(cluster).await,
            Some(Leftover::Checkpoint { checkpoint, checksum }) => {
                let host = self.rng.usize(..cluster.hosts.len());
                let source = ForkSource::Template(checkpoint.template.clone());
                let id = fork_child(cluster, host, source, host).await?;

                let child = Machine { id, host, checksum };
                child.check_and_kill(cluster).await?;
                remove_checkpoint(cluster, host, &checkpoint).await
            }
        }
    }
}

impl Machine {
    async fn checkpoint(&self, cluster: &Cluster, message: &str) -> Result<Checkpoint, Failure> {
        let path = format!("/v1/machines/{}/checkpoint", self.id);
        let request = CheckpointRequest { message: Some(message.to_owned()) };
        let response = timeout(REQUEST_TIMEOUT, cluster.hosts[self.host].client.post::<Checkpoint>(&path, &request)).await;
        Ok(response.map_err(|_| Failure::Refused("a checkpoint timed out".to_owned()))??.value)
    }

    async fn check_and_kill(&self, cluster: &Cluster) -> Result<(), Failure> {
        let checksum = exec(cluster, self.host, &self.id, CHECKSUM).await?;
        self.compare(cluster, checksum.trim())?;
        kill(cluster, self.host, &[&self.id]).await
    }

    fn compare(&self, cluster: &Cluster, checksum: &str) -> Result<(), Failure> {
        if checksum == self.checksum {
            return Ok(());
        }
        Err(Failure::Violation(format!(
            "machine {} on {} read wrong bytes in a chain: checksum {checksum:?}, expected {:?}",
            self.id, cluster.hosts[self.host].name, self.checksum
        )))
    }
}

/// Removes the checkpoints that a run's chains have left, including those whose requests failed after they were recorded.
pub(super) async fn remove_checkpoints(cluster: &Cluster, run: &str) -> Result<(), Failure> {
    let client = &cluster.hosts[0].client;
    let objects = client.get::<ObjectsAnswer>("/v1/store/objects").await?.value.objects;
    let references = objects.into_iter().flat_map(|object| object.references);
    let machines: BTreeSet<String> =
        references.filter(|reference| reference.kind == "checkpoint_of").map(|reference| reference.name).collect();

    let message = Some(prefix(run));
    for machine in machines {
        let history = client.get::<HistoryAnswer>(&format!("/v1/histories/{machine}")).await?.value;
        for checkpoint in &history.checkpoints {
            if checkpoint.machine == history.id && checkpoint.message == message {
                remove_checkpoint(cluster, 0, checkpoint).await?;
            }
        }
    }
    Ok(())
}

async fn remove_checkpoint(cluster: &Cluster, asked: usize, checkpoint: &Checkpoint) -> Result<(), Failure> {
    let path = format!("/v1/checkpoints/{}", checkpoint.id);
    let response = timeout(REQUEST_TIMEOUT, cluster.hosts[asked].client.delete::<Checkpoint>(&path)).await;
    response.map_err(|_| Failure::Refused("removing a checkpoint timed out".to_owned()))??;
    Ok(())
}

async fn fork_child(cluster: &Cluster, asked: usize, source: ForkSource, on: usize) -> Result<String, Failure> {
    let mut children = fork_from(cluster, asked, source, on, 1, Vec::new()).await?;
    children.pop().ok_or_else(|| Failure::Violation("a fork returned neither a machine nor an error".to_owned()))
}

/// Returns a script that overwrites two single pages and a run of pages, and replaces a second file, which frees its pages.
fn random_change(rng: &mut Rng) -> String {
    let mut commands = Vec::new();
    for count in [1, 1, rng.u32(1..=RUN_PAGES_MAX)] {
        let first = rng.u32(..=FILE_PAGES - count);
        commands
            .push(format!("dd if=/dev/urandom of=/dev/shm/chain bs=4096 seek={first} count={count} conv=notrunc status=none"));
    }

    commands.push(format!("head -c {} /dev/urandom > /dev/shm/chain-replaced", rng.u32(..RUN_PAGES_MAX * 4096)));
    commands.join("; ")
}
