//! Clients of the members, and the history of their calls.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use chaos::linearizable::{Call, Operation, check};
use consensus::{Consensus, ConsensusError};
use control::State;
use control::command::{Command, CommandResponse, Key};
use control::state::{ImageFacts, ImageKey, JobId, JobSpec, Life, Node, Resources};
use types::{CpuProfile, Digest, Name, NodeId, Tenant};
use uuid::Uuid;

use super::world::Host;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Number of attempts for a call. All attempts use the same idempotency key.
const TRIES: usize = 3;

/// A deliberately injected bug, which the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// Disks acknowledge a sync without doing it.
    LostFsync,
    /// Reads return the possibly stale local replica instead of being linearizable.
    StaleRead,
    /// Retries have no idempotency key, so they are applied again.
    KeyDropped,
}

/// A value that clients change, modelled as a register for the linearizability check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Register {
    /// The image that a template name points at.
    Template(u8),
    /// Whether a node is cordoned.
    Cordon(NodeId),
    /// The capacity lease of one incarnation of a node.
    Lease(NodeId, u64),
    /// Whether a job exists.
    Job(Uuid),
}

/// History of all calls.
#[derive(Default)]
pub(super) struct History {
    clock: AtomicU64,
    calls: Mutex<BTreeMap<Register, Vec<Call<u64>>>>,
    leaders: Mutex<BTreeSet<NodeId>>,
}

impl History {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn begin(&self, register: &Register, what: Operation<u64>) -> usize {
        let mut calls = self.calls.lock().unwrap();
        let calls = calls.entry(register.clone()).or_default();
        calls.push(Call { what, began: self.now(), ended: None });
        calls.len() - 1
    }

    fn end(&self, register: &Register, index: usize, what: Operation<u64>) {
        let ended = Some(self.now());
        let mut calls = self.calls.lock().unwrap();
        let call = &mut calls.get_mut(register).unwrap()[index];
        (call.what, call.ended) = (what, ended);
    }

    /// Records that a write was refused, and so had no effect.
    fn refused(&self, register: &Register, index: usize) {
        let mut calls = self.calls.lock().unwrap();
        // Replace the written value with `u64::MAX`, which no read ever returns.
        calls.get_mut(register).unwrap()[index].what = Operation::Write(u64::MAX);
    }

    pub(super) fn check_linearizable(&self) -> Result<(), String> {
        let calls = self.calls.lock().unwrap();
        calls
            .iter()
            .try_for_each(|(register, calls)| check(&0, calls).map_err(|violation| format!("{register:?}: {violation}")))
    }

    /// Returns the numbers of calls, of calls without a response, and of distinct leaders.
    pub(super) fn sums(&self) -> (u64, u64, u64) {
        let calls = self.calls.lock().unwrap();
        let all = || calls.values().flatten();
        let unanswered = all().filter(|call| call.ended.is_none()).count();
        (all().count() as u64, unanswered as u64, self.leaders.lock().unwrap().len() as u64)
    }
}

/// A client of one member.
pub(super) struct Caller {
    consensus: Consensus,
    host: Rc<Host>,
    flaw: Option<Flaw>,
    history: Arc<History>,
    rng: Mutex<fastrand::Rng>,
}

fn image(number: u64) -> ImageKey {
    ImageKey { tenant: Tenant::default_tenant(), digest: Digest::of(&number.to_le_bytes()) }
}

pub(super) fn cpu() -> CpuProfile {
    CpuProfile { vendor: "test".to_owned(), family: 0, model: 0, cpuid: Digest::of(b"cpu"), tsc_khz: 1 }
}

fn facts() -> ImageFacts {
    ImageFacts { profile: cpu(), data_bytes: 1, working_set_bytes: 1, dirty_bytes: 1 }
}

fn template(number: u8) -> Name {
    Name::parse(&format!("template-{number}")).unwrap()
}

const EACH: Resources = Resources { memory_bytes: 1, cpu_millis: 1, machines: 1 };

impl Caller {
    pub(super) fn new(consensus: Consensus, host: Rc<Host>, flaw: Option<Flaw>, history: Arc<History>, seed: u64) -> Self {
        Self { consensus, host, flaw, history, rng: Mutex::new(fastrand::Rng::with_seed(seed)) }
    }

    fn rng<T>(&self, draw: impl FnOnce(&mut fastrand::Rng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap())
    }

    /// Makes one call of a random kind.
    pub(super) async fn call(&self) {
        tokio::time::sleep(Duration::from_millis(self.rng(|rng| rng.u64(50..600)))).await;
        if let Some(leader) = self.consensus.leader() {
            self.history.leaders.lock().unwrap().insert(leader);
        }
        let (node, incarnation) = (self.host.node(), self.host.incarnation());
        let unique = || self.rng(|rng| rng.u64(1..1 << 39));
        let (register, value, command) = match self.rng(|rng| rng.u8(0..12)) {
            0..=2 => {
                let (number, value) = (self.rng(|rng| rng.u8(0..2)), unique());
                let command = Command::PutTemplate {
                    tenant: Tenant::default_tenant(),
                    name: template(number),
                    digest: image(value).digest,
                };
                // Add the template's image first.
                let add = Command::AddImage { key: image(value), facts: facts(), node, incarnation };
                if !matches!(self.consensus.propose(None, add, TIMEOUT).await, Ok(CommandResponse::Done)) {
                    return;
                }
                (Register::Template(number), value, command)
            }
            3 => {
                let is_cordoned = self.rng(fastrand::Rng::bool);
                (Register::Cordon(node), u64::from(is_cordoned), Command::Cordon { node, is_cordoned })
            }
            4 => {
                let value = unique();
                let resources = Resources { machines: value, ..EACH };
                let command = Command::GrantCapacity { node, incarnation, resources, lasts_ms: 3_000_000 };
                (Register::Lease(node, incarnation), value, command)
            }
            5..=6 => {
                let (number, id) = (unique(), Uuid::from_u128(self.rng(|rng| rng.u128(..))));
                let add = Command::AddImage { key: image(number), facts: facts(), node, incarnation };
                if !matches!(self.consensus.propose(None, add, TIMEOUT).await, Ok(CommandResponse::Done)) {
                    return;
                }
                let spec = JobSpec::new(image(number), 3, EACH);
                (Register::Job(id), 1, Command::Submit { job: JobId(id), spec })
            }
            _ => return self.read_some().await,
        };
        let index = self.history.begin(&register, Operation::Write(value));
        let key = (self.flaw != Some(Flaw::KeyDropped)).then(|| Key(Uuid::from_u128(self.rng(|rng| rng.u128(..)))));
        let lost_of_256 = if self.flaw == Some(Flaw::KeyDropped) { 150 } else { 25 };
        for _ in 0..TRIES {
            let answer = self.consensus.propose(key, command.clone(), TIMEOUT).await;
            // Sometimes the client loses the response, and retries after other clients have made calls.
            if self.rng(|rng| rng.u8(..) < lost_of_256) {
                tokio::time::sleep(Duration::from_millis(self.rng(|rng| rng.u64(100..1000)))).await;
                continue;
            }
            match answer {
                Ok(CommandResponse::Refused(_)) => return self.history.refused(&register, index),
                Ok(_) => return self.history.end(&register, index, Operation::Write(value)),
                Err(ConsensusError::NoQuorum { .. } | ConsensusError::Unknown { .. }) => {}
                Err(_) => return,
            }
        }
    }

    /// Reads one register, or all jobs.
    async fn read_some(&self) {
        let number = self.rng(|rng| rng.u8(0..2));
        let registers: Vec<Register> = match self.rng(|rng| rng.u8(0..4)) {
            0..=1 => vec![Register::Template(number)],
            2 => vec![Register::Cordon(self.host.node()), Register::Lease(self.host.node(), self.host.incarnation())],
            _ => self.jobs(),
        };
        self.read_registers(registers).await;
    }

    async fn read_registers(&self, registers: Vec<Register>) -> bool {
        let begin = |register| (self.history.begin(&register, Operation::Read(0)), register);
        let began: Vec<_> = registers.into_iter().map(begin).collect();
        let state = match self.flaw {
            Some(Flaw::StaleRead) => self.consensus.stale(),
            _ => match self.consensus.read(TIMEOUT).await {
                Ok(state) => state,
                Err(_) => return false,
            },
        };
        for (index, register) in began {
            if let Some(value) = self.value(&state, &register) {
                self.history.end(&register, index, Operation::Read(value));
            }
        }
        true
    }

    fn jobs(&self) -> Vec<Register> {
        let calls = self.history.calls.lock().unwrap();
        calls.keys().filter(|register| matches!(register, Register::Job(_))).cloned().collect()
    }

    /// Reads every register, after the faults have stopped. Returns whether the read succeeded.
    pub(super) async fn read_all(&self) -> bool {
        let registers = self.history.calls.lock().unwrap().keys().cloned().collect();
        self.read_registers(registers).await
    }

    /// Returns a register's value, or `None` for the lease of an incarnation that has ended.
    fn value(&self, state: &State, register: &Register) -> Option<u64> {
        Some(match register {
            Register::Template(number) => {
                let digest = state.templates.get(&(Tenant::default_tenant(), template(*number)));
                digest.map_or(0, |digest| self.number_of(register, *digest))
            }
            Register::Cordon(node) => u64::from(state.nodes.get(node).is_some_and(|node| node.is_cordoned)),
            Register::Lease(node, incarnation) => {
                let is_that = |node: &&Node| node.incarnation == *incarnation && node.life != Life::Lost;
                let lease = state.nodes.get(node).filter(is_that)?.lease;
                lease.map_or(0, |lease| lease.resources.machines)
            }
            Register::Job(id) => u64::from(state.jobs.contains_key(&JobId(*id))),
        })
    }

    /// Returns the value that a client wrote to `register` and from which this image digest was derived.
    fn number_of(&self, register: &Register, digest: Digest) -> u64 {
        let calls = self.history.calls.lock().unwrap();
        let values = calls[register].iter().filter_map(|call| match call.what {
            Operation::Write(value) => Some(value),
            Operation::Read(_) => None,
        });
        values.into_iter().find(|value| image(*value).digest == digest).expect("a client wrote this digest")
    }
}
