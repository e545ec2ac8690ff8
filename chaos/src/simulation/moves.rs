//! One machine that keeps moving between the simulated nodes. It must never run on two of them.
//!
//! The nodes follow the protocol of the real ones. Their requests arrive late or never, and a machine even survives the crash of
//! its node, which can only make a second copy more likely.

use control::Tick;
use control::command::Command;
use control::state::{HandoverStage, HistoryStep};
use types::MachineId;
use uuid::Uuid;

use super::consensus::Consensus;
use super::{Flaw, World, node_id};

/// Interval at which the nodes act, and the time after which a source gives up.
const INTERVAL_MS: u64 = 250;
const TIMEOUT_MS: u64 = 2000;
/// A ticket that no client waits for.
const TICKET: u64 = u64::MAX;

/// The machine and its moves.
#[derive(Default)]
pub(super) struct Moves {
    /// The nodes on which the machine runs.
    running: Vec<usize>,
    source: Option<Source>,
    destinations: Vec<Destination>,
    count: u128,
    /// Number of moves after which the machine ran on the destination.
    pub(super) completed: u64,
}

struct Source {
    id: Uuid,
    node: usize,
    to: usize,
    is_stopped: bool,
    deadline: Tick,
}

struct Destination {
    id: Uuid,
    node: usize,
    arrives: Tick,
    /// The stage that it tries to commit.
    stage: HandoverStage,
}

impl Moves {
    pub(super) fn step(&mut self, world: &mut World, consensus: &mut Consensus, may_begin: bool) -> Result<(), String> {
        if !world.now.0.is_multiple_of(INTERVAL_MS) {
            return Ok(());
        }
        if self.source.is_none() && may_begin {
            self.begin(world);
        }
        self.source = self.source.take().and_then(|source| self.step_source(source, world, consensus));
        for destination in std::mem::take(&mut self.destinations) {
            let next = self.step_destination(destination, world, consensus);
            self.destinations.extend(next);
        }
        if self.running.len() > 1 { Err(format!("a machine runs on nodes {:?} at once", self.running)) } else { Ok(()) }
    }

    fn begin(&mut self, world: &mut World) {
        if self.running.is_empty() && self.destinations.is_empty() {
            // The first machine, or the previous one was lost after its handover.
            self.running.push(0);
        }
        if let Some(&node) = self.running.first() {
            self.count += 1;
            let to = (node + world.rng.usize(1..world.agents.len())) % world.agents.len();
            let deadline = Tick(world.now.0 + TIMEOUT_MS);
            self.source = Some(Source { id: Uuid::from_u128(self.count), node, to, is_stopped: false, deadline });
        }
    }

    fn step_source(&mut self, mut source: Source, world: &mut World, consensus: &mut Consensus) -> Option<Source> {
        let Source { id, node, to, is_stopped, deadline } = source;
        if !world.runs(node) {
            return Some(source);
        }
        let (state, is_late) =
            (consensus.read(world, node).map(|entries| consensus.state_after(entries)), world.now >= deadline);
        if is_stopped {
            let may_resume = if is_late && world.flaw == Some(Flaw::HandoverIgnored) {
                Some(true)
            } else {
                state.and_then(|state| state.may_source_resume(id))
            };
            if let Some(may_resume) = may_resume {
                self.running.extend(may_resume.then_some(node));
                return None;
            }
            if is_late {
                propose(world, consensus, node, HistoryStep::Advance(id, HandoverStage::Cancelled));
            }
        } else if state.is_some_and(|state| state.histories.handovers.contains_key(&id)) {
            self.running.retain(|other| *other != node);
            source.is_stopped = true;
            let arrives = Tick(world.now.0 + world.rng.u64(..TIMEOUT_MS * 3 / 2));
            self.destinations.extend(world.reaches(node, to).then_some(Destination {
                id,
                node: to,
                arrives,
                stage: HandoverStage::Taken,
            }));
        } else if is_late {
            return None;
        } else {
            propose(
                world,
                consensus,
                node,
                HistoryStep::Offer { id, machine: MachineId::from_uuid(Uuid::nil()), to: node_id(to) },
            );
        }
        Some(source)
    }

    fn step_destination(
        &mut self,
        mut destination: Destination,
        world: &mut World,
        consensus: &mut Consensus,
    ) -> Option<Destination> {
        let Destination { id, node, arrives, stage } = destination;
        if !world.runs(node) || world.now < arrives {
            return Some(destination);
        }
        let state = consensus.read(world, node).map(|entries| consensus.state_after(entries));
        let committed = state.and_then(|state| state.histories.handovers.get(&id).map(|handover| handover.stage));
        match (stage, committed) {
            // The fork fails now and then.
            (HandoverStage::Taken, Some(HandoverStage::Taken)) if world.rng.u8(..) < 40 => {
                destination.stage = HandoverStage::Cancelled
            }
            (HandoverStage::Taken, Some(HandoverStage::Taken)) => {
                self.running.push(node);
                self.completed += 1;
                destination.stage = HandoverStage::Started;
            }
            (_, Some(HandoverStage::Started | HandoverStage::Cancelled)) => return None,
            _ => {}
        }
        propose(world, consensus, node, HistoryStep::Advance(id, destination.stage));
        Some(destination)
    }
}

fn propose(world: &mut World, consensus: &mut Consensus, node: usize, step: HistoryStep) {
    consensus.propose(world, node, None, Command::History { node: node_id(node), step }, TICKET);
}
