//! Simulates a whole cluster in virtual time: the control plane's real code (`apply`, `tend`, `reconcile`), a model of
//! consensus, nodes with a fake engine, clients and faults. A run is fully determined by its seed.
//!
//! ```text
//! clients ──request──▶ Consensus ──entries──▶ State of each node, as far as it has applied
//!                        ▲    ▲                   │ reconcile
//!        leader's tend ──┘    └───── reports ◀── Agent: images that arrive, tasks that run
//! ```
//!
//! A run has a fault phase, then a quiet phase in which all work must finish. Invariants are checked after each entry
//! ([`Oracle`](oracle::Oracle)) and at the end. The real consensus implementation is covered by its own tests.

mod agent;
mod clients;
mod consensus;
mod faults;
mod oracle;

use std::collections::BTreeMap;
use std::fmt;

use control::apply::Flaws;
use control::state::{ImageFacts, ImageKey, NodeFacts, Resources};
use control::{State, Tick};
use types::{CpuProfile, Digest, Name, NodeId, Tenant};
use uuid::Uuid;

use agent::Agent;
use clients::Clients;
use consensus::Consensus;
use faults::Faults;
use oracle::Oracle;

/// Length of a time step, in milliseconds.
const STEP_MS: u64 = 50;
/// Duration of the phase in which faults are injected, in virtual milliseconds.
const FAULTS_MS: u64 = 60_000;
/// Time allowed for all work to finish after the last fault, in virtual milliseconds. It exceeds a capacity lease, the
/// retention time of an unused image, and several elections.
const QUIET_MS: u64 = 600_000;
/// Offset of the wrong wall clock in [`Flaw::WallClock`].
const WALL_CLOCK_OFF_MS: u64 = 2 * 60 * 60 * 1000;
const MIB: u64 = 1 << 20;

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A task's result is accepted even from an outdated attempt, because the attempt's epoch (its fencing token) is not
    /// checked.
    FenceIgnored,
    /// A retried request is executed again, because its idempotency key is ignored.
    KeyForgotten,
    /// An image may be dropped while other nodes read it.
    HoldDroppedEarly,
    /// Tasks are placed on nodes that are full.
    CapacityUncounted,
    /// A leader responds before the entry is committed.
    AnsweredBeforeCommit,
    /// A read is served from the node's local state.
    StaleRead,
    /// A capacity lease is granted for resources that are already in use.
    LeaseUnchecked,
    /// Time comes from the leader's wall clock, and one node's clock is hours off.
    WallClock,
}

impl Flaw {
    /// All flaws.
    pub const ALL: [Self; 8] = [
        Self::FenceIgnored,
        Self::KeyForgotten,
        Self::HoldDroppedEarly,
        Self::CapacityUncounted,
        Self::AnsweredBeforeCommit,
        Self::StaleRead,
        Self::LeaseUnchecked,
        Self::WallClock,
    ];

    fn of_apply(flaw: Option<Self>) -> Flaws {
        Flaws {
            ignores_fences: flaw == Some(Self::FenceIgnored),
            forgets_keys: flaw == Some(Self::KeyForgotten),
            drops_holds: flaw == Some(Self::HoldDroppedEarly),
            ignores_capacity: flaw == Some(Self::CapacityUncounted),
            overcommits_leases: flaw == Some(Self::LeaseUnchecked),
        }
    }
}

/// Summary of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Hash of the final state.
    pub hash: Digest,
    /// Number of log entries.
    pub entries: usize,
    /// Number of faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Number of finished tasks.
    pub tasks: u64,
    /// Number of client requests that got a response.
    pub answered: u64,
    /// Time from the last fault until all work had finished, in virtual milliseconds.
    pub quiet_ms: u64,
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Description of the violation.
    pub what: String,
    /// The last log entries before the violation, as text.
    pub log: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.what)?;
        self.log.iter().try_for_each(|line| writeln!(f, "  {line}"))
    }
}

/// The simulated nodes and the links between them.
struct World {
    now: Tick,
    rng: fastrand::Rng,
    agents: Vec<Agent>,
    /// `cut[from][to]` is true if messages in that direction are dropped.
    cut: Vec<Vec<bool>>,
    flaw: Option<Flaw>,
}

impl World {
    fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || !self.cut[from][to]
    }

    fn reach_each_other(&self, one: usize, other: usize) -> bool {
        self.reaches(one, other) && self.reaches(other, one)
    }

    fn runs(&self, node: usize) -> bool {
        self.agents[node].runs(self.now)
    }

    /// Returns the time that a node uses as leader: the cluster's time, unless the wall clock flaw applies.
    fn time_of(&self, node: usize) -> Tick {
        let is_off = node == 0 && self.flaw == Some(Flaw::WallClock);
        Tick(self.now.0 + if is_off { WALL_CLOCK_OFF_MS } else { 0 })
    }

    fn index_of(&self, id: NodeId) -> Option<usize> {
        self.agents.iter().position(|agent| agent.id == id)
    }
}

/// Runs one simulation with the given seed and, optionally, a deliberate bug.
///
/// # Errors
/// The first [`Violation`] found.
pub fn run(seed: u64, flaw: Option<Flaw>) -> Result<Summary, Violation> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let nodes = rng.usize(3..=5);
    let agents = (0..nodes).map(|index| Agent::new(index, node_facts(index, &mut rng))).collect();
    let mut world = World { now: Tick(0), rng, agents, cut: vec![vec![false; nodes]; nodes], flaw };
    let mut consensus = Consensus::new(nodes, Flaw::of_apply(flaw), flaw == Some(Flaw::AnsweredBeforeCommit));
    let mut clients = Clients::default();
    let mut faults = Faults::default();
    let mut oracle = Oracle::default();
    let fail = |what: String, consensus: &Consensus| Violation { what, log: consensus.last_entries(40) };
    let mut step = |world: &mut World, consensus: &mut Consensus, clients: &mut Clients, has_faults: bool| {
        world.now = Tick(world.now.0 + STEP_MS);
        consensus.step(world);
        for node in 0..nodes {
            agent::step(world, node, consensus).map_err(|what| fail(what, consensus))?;
        }
        clients.step(world, consensus, has_faults).map_err(|what| fail(what, consensus))?;
        oracle.check(consensus).map_err(|what| fail(what, consensus))
    };
    while world.now.0 < FAULTS_MS {
        step(&mut world, &mut consensus, &mut clients, true)?;
        faults.step(&mut world, &mut clients);
    }
    faults.end(&mut world, &mut clients);
    while !is_quiescent(&world, &consensus, &clients) {
        if world.now.0 > FAULTS_MS + QUIET_MS {
            let what =
                format!("unfinished after {QUIET_MS} ms without faults: {}", unfinished_work(&world, &consensus, &clients));
            return Err(fail(what, &consensus));
        }
        step(&mut world, &mut consensus, &mut clients, false)?;
    }
    clients.check(&consensus).map_err(|what| fail(what, &consensus))?;
    consensus.check_replay().map_err(|what| fail(what, &consensus))?;
    Ok(Summary {
        hash: consensus.state().hash(),
        entries: consensus.len(),
        faults: faults.counts,
        tasks: oracle.ended_tasks(),
        answered: clients.answered(),
        quiet_ms: world.now.0 - FAULTS_MS,
    })
}

fn is_quiescent(world: &World, consensus: &Consensus, clients: &Clients) -> bool {
    unfinished_work(world, consensus, clients).is_empty()
}

/// Describes the work that has not finished.
fn unfinished_work(world: &World, consensus: &Consensus, clients: &Clients) -> String {
    let state: &State = consensus.state();
    let mut left = Vec::new();
    left.extend(state.jobs.iter().filter(|(_, job)| job.ended.is_none()).map(|(id, _)| format!("job {id}")));
    let needed = state.needed();
    for (key, image) in &state.images {
        if !needed.contains(key) {
            left.push(format!("image {key}, which nothing needs"));
        }
        // Count the nodes that are still fetching or dropping the image. A node that has lost its source waits until a node
        // with the image is available.
        let arriving = image.holders.values().filter(|holder| !holder.is_settled() || !holder.is_kept()).count();
        if arriving > 0 {
            left.push(format!("image {key} on {arriving} nodes"));
        }
    }
    let is_out = |agent: &&Agent| state.revoked.contains(&agent.id) || state.removed.contains_key(&agent.id);
    for agent in world.agents.iter().filter(|agent| !is_out(agent)) {
        left.extend(agent.differs_from(state));
        if !agent.is_idle() {
            left.push(format!("tasks on node {}", agent.id));
        }
        if !state.nodes.get(&agent.id).is_some_and(|node| node.life == control::state::Life::Up) {
            left.push(format!("node {}", agent.id));
        }
    }
    if clients.waiting() > 0 {
        left.push(format!("{} requests", clients.waiting()));
    }
    left.join(", ")
}

fn node_id(index: usize) -> NodeId {
    NodeId::from_uuid(Uuid::from_u128(index as u128 + 1))
}

fn profile() -> CpuProfile {
    CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 1, cpuid: Digest::of(b"cpuid"), tsc_khz: 2_000_000 }
}

fn node_facts(index: usize, rng: &mut fastrand::Rng) -> NodeFacts {
    let machines = rng.u64(4..12);
    NodeFacts {
        name: Name::parse(&format!("node-{index}")).expect("valid name"),
        address: ([127, 0, 0, 1], 7000 + u16::try_from(index).expect("at most five nodes")).into(),
        profile: profile(),
        labels: BTreeMap::from([("zone".to_owned(), ["a", "b"][index % 2].to_owned())]),
        capacity: Resources {
            memory_bytes: rng.u64(2..=4) * 100 * MIB + machines * 10 * MIB,
            cpu_millis: machines * 100,
            machines,
        },
    }
}

fn image(number: u8) -> (ImageKey, ImageFacts) {
    let key = ImageKey { tenant: Tenant::default_tenant(), digest: Digest::of(&[number]) };
    (key, ImageFacts { profile: profile(), data_bytes: 100 * MIB, working_set_bytes: 10 * MIB, dirty_bytes: 10 * MIB })
}
