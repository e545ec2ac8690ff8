//! A simulated node with a fake engine. It only executes the actions that `reconcile` derives from the state that it has
//! applied.

use std::collections::{BTreeMap, BTreeSet};

use control::command::{Command, Kept};
use control::reconcile::{Action, Observed, Run, Seen, reconcile};
use control::state::{ImageFacts, ImageKey, JobId, NodeFacts, Outcome, Resources};
use control::{State, Tick};
use types::{Epoch, NodeId, Reason};

use super::consensus::Consensus;
use super::{World, node_id};

/// A simulated node.
pub(super) struct Agent {
    pub(super) id: NodeId,
    facts: NodeFacts,
    pub(super) observed: Observed,
    /// Metadata of each image that the node has or has had.
    images: BTreeMap<ImageKey, ImageFacts>,
    /// Images built on this node, which the cluster may not know of yet.
    made: BTreeSet<ImageKey>,
    /// End time and outcome of each task.
    ends: BTreeMap<(JobId, u32), (Tick, Outcome)>,
    /// The node is down or paused until this time.
    down_until: Tick,
    next_reconcile: Tick,
    next_piece: Tick,
}

impl Agent {
    pub(super) fn new(index: usize, facts: NodeFacts) -> Self {
        Self {
            id: node_id(index),
            facts,
            observed: Observed { incarnation: 1, ..Observed::default() },
            images: BTreeMap::new(),
            made: BTreeSet::new(),
            ends: BTreeMap::new(),
            down_until: Tick(0),
            next_reconcile: Tick(0),
            next_piece: Tick(0),
        }
    }

    pub(super) fn runs(&self, now: Tick) -> bool {
        now >= self.down_until
    }

    pub(super) fn is_idle(&self) -> bool {
        self.observed.tasks.is_empty()
    }

    /// Pauses the node, which keeps all of its state.
    pub(super) fn stop_until(&mut self, until: Tick) {
        self.down_until = until;
    }

    /// Crashes the node. It restarts with only its saved state.
    pub(super) fn crash_until(&mut self, until: Tick) {
        self.down_until = until;
        self.restart(self.observed.incarnation + 1);
    }

    pub(super) fn resume(&mut self) {
        self.down_until = Tick(0);
    }

    /// Simulates a user building an image here. The image is kept even if an older command says to drop it.
    pub(super) fn make(&mut self, key: ImageKey, facts: ImageFacts) {
        self.observed.images.remove(&key);
        self.images.insert(key.clone(), facts);
        self.made.insert(key);
    }

    /// Returns the percentage of an image that is present.
    fn percent_of(&self, key: &ImageKey) -> u8 {
        if self.made.contains(key) { 100 } else { self.observed.images.get(key).map_or(0, |seen| seen.percent) }
    }

    /// Describes a difference between this node and the cluster's state, if there is one.
    pub(super) fn differs_from(&self, state: &State) -> Option<String> {
        let recorded =
            |key: &ImageKey| state.images.get(key).and_then(|image| image.holders.get(&self.id)).map(|holder| holder.percent);
        let keys = state.images.keys().chain(self.observed.images.keys());
        let wrong =
            keys.into_iter().find(|key| recorded(key).unwrap_or(0) != self.percent_of(key) && !self.made.contains(*key));
        wrong.map(|key| {
            format!(
                "image {key} on node {}: the state says {:?}, but the node has {}",
                self.id,
                recorded(key),
                self.percent_of(key)
            )
        })
    }

    /// Stops treating an image as a local build once the cluster state lists it on this node. Entries from before this node's
    /// last restart do not count, nor do entries that show the image as still being fetched, because the cluster may remove
    /// such entries before it learns of the build.
    fn hand_over(&mut self, state: &State) {
        if state.nodes.get(&self.id).is_none_or(|node| node.incarnation != self.observed.incarnation) {
            return;
        }
        let holder = |key: &ImageKey| state.images.get(key).and_then(|image| image.holders.get(&self.id));
        let known: Vec<(ImageKey, bool)> = {
            let kept = self.made.iter().filter_map(|key| Some((key, holder(key).filter(|holder| holder.is_kept())?)));
            kept.map(|(key, holder)| (key.clone(), holder.is_settled())).collect()
        };
        for (key, is_settled) in known {
            if is_settled {
                self.made.remove(&key);
            }
            self.observed.images.insert(key, Seen { percent: 100, sources: Vec::new() });
        }
    }

    fn restart(&mut self, incarnation: u64) {
        self.observed.images.retain(|_, seen| seen.percent == 100);
        self.observed = Observed { incarnation, images: std::mem::take(&mut self.observed.images), ..Observed::default() };
        self.ends.clear();
    }
}

/// Returns a task's exit status. It depends on the epoch, to show which attempt's result was recorded.
pub(super) fn status(job: JobId, task: u32, epoch: Epoch) -> i32 {
    let seed = job.0.as_u64_pair().1 ^ u64::from(task).wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ epoch.0.rotate_left(40);
    i32::from(fastrand::Rng::with_seed(seed).u16(..))
}

pub(super) fn step(world: &mut World, node: usize, consensus: &mut Consensus) -> Result<(), String> {
    if !world.runs(node) {
        return Ok(());
    }
    consensus.hear(world, node);
    let now = world.now;
    if world.agents[node].next_piece <= now {
        world.agents[node].next_piece = Tick(now.0 + 200);
        advance_transfers(world, node);
    }
    let agent = &mut world.agents[node];
    for (task, (_, outcome)) in agent.ends.iter().filter(|(_, (end, _))| *end <= now) {
        if let Some(run) = agent.observed.tasks.get_mut(task) {
            run.ended = Some((*outcome, Kept::Here));
        }
    }
    if agent.next_reconcile <= now {
        agent.next_reconcile = Tick(now.0 + world.rng.u64(150..500));
        if world.rng.u8(..) < 4 {
            // Simulate resource use by machines that were forked directly on this node and belong to no job.
            let machines = world.rng.u64(0..4);
            agent.observed.local = Resources { memory_bytes: machines << 20, cpu_millis: machines * 100, machines };
        }
        reconcile_node(world, node, consensus)?;
    }
    Ok(())
}

/// Advances the image transfers that have a reachable source.
fn advance_transfers(world: &mut World, node: usize) {
    let reading: Vec<(ImageKey, Seen)> = {
        let images = world.agents[node].observed.images.iter();
        images.filter(|(_, seen)| seen.percent < 100).map(|(key, seen)| (key.clone(), seen.clone())).collect()
    };
    for (key, seen) in reading {
        let mut most = 0;
        for source in seen.sources.iter().filter_map(|source| world.index_of(*source)) {
            if !world.runs(source) || !world.reach_each_other(node, source) {
                continue;
            }
            most = most.max(world.agents[source].percent_of(&key));
        }
        let piece = world.rng.u8(5..40);
        if let Some(seen) = world.agents[node].observed.images.get_mut(&key) {
            seen.percent = seen.percent.saturating_add(piece).min(most).max(seen.percent);
        }
    }
}

fn reconcile_node(world: &mut World, node: usize, consensus: &mut Consensus) -> Result<(), String> {
    let (state, now) = (consensus.seen_by(node), world.now);
    let id = world.agents[node].id;
    world.agents[node].hand_over(&state);
    let orders = &state.images;
    let is_in_force = |(key, epoch): &(ImageKey, Epoch)| {
        orders.get(key).and_then(|image| image.holders.get(&id)).is_some_and(|holder| holder.epoch == *epoch)
    };
    world.agents[node].observed.failed.retain(is_in_force);
    for action in reconcile(&state, id, &world.agents[node].observed) {
        match action {
            Action::Register { above } => {
                let agent = &mut world.agents[node];
                if agent.observed.incarnation <= above {
                    agent.restart(above + 1);
                }
                let whole = agent.observed.images.iter().filter(|(_, seen)| seen.percent == 100).map(|(key, _)| key);
                let images = whole.map(|key| (key.clone(), agent.images[key].clone())).collect();
                let (incarnation, facts) = (agent.observed.incarnation, agent.facts.clone());
                consensus.propose(world, node, None, Command::Register { node: id, incarnation, facts, images }, 0);
            }
            Action::Leave => {
                let agent = &mut world.agents[node];
                agent.restart(agent.observed.incarnation);
                agent.observed.images.clear();
            }
            Action::Open { key, epoch, sources } => {
                let fails = world.rng.u8(..) < 6;
                let agent = &mut world.agents[node];
                match agent.observed.images.get_mut(&key) {
                    Some(seen) => seen.sources = sources,
                    None if fails => drop(agent.observed.failed.insert((key, epoch))),
                    None => {
                        agent.images.insert(key.clone(), state.images[&key].facts.clone());
                        agent.observed.images.insert(key, Seen { percent: 0, sources });
                    }
                }
            }
            Action::Drop { key } => {
                let latest = consensus.state();
                let is_this_start =
                    latest.nodes.get(&id).is_some_and(|of| of.incarnation == world.agents[node].observed.incarnation);
                let readers = latest.images.get(&key).map_or(0, |image| image.readers_of(id).count());
                let stays = world.agents[node].made.contains(&key);
                if is_this_start && readers > 0 && !stays {
                    return Err(format!("node {id} drops image {key} while {readers} nodes are reading it"));
                }
                world.agents[node].observed.images.remove(&key);
            }
            Action::Start { job, task, epoch } => {
                let image = &state.jobs[&job].spec.image;
                if !world.agents[node].observed.images.contains_key(image) {
                    return Err(format!("node {id} was told to start task {job}/{task} without image {image}"));
                }
                let crashes = world.rng.u8(..) < 12;
                let end = Tick(now.0 + world.rng.u64(100..4000));
                let outcome =
                    if crashes { Outcome::Failed(Reason::WorkerCrashed) } else { Outcome::Exited(status(job, task, epoch)) };
                let agent = &mut world.agents[node];
                agent.observed.tasks.insert((job, task), Run { epoch, ended: None });
                agent.ends.insert((job, task), (end, outcome));
            }
            Action::End { job, task } | Action::Forget { job, task } => {
                let agent = &mut world.agents[node];
                agent.observed.tasks.remove(&(job, task));
                agent.ends.remove(&(job, task));
            }
            Action::Report(report) => consensus.propose(world, node, None, *report, 0),
        }
    }
    Ok(())
}
