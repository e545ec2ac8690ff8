//! A model of the guarantees of consensus: entries have one order; committed entries are durable; uncommitted entries may be
//! lost with their leader; responses may be late or lost. A partitioned leader does not notice for a while.

use std::rc::Rc;

use control::apply::{Flaws, apply_with};
use control::leader::{Heard, tend};
use control::validate::validate;
use control::{Command, CommandResponse, Entry, Key, State, Tick};

use super::{Flaw, World};

/// Interval between the leader's calls of `tend`, its periodic scheduling pass, in milliseconds.
const TEND_EVERY_MS: u64 = 250;

/// The consensus model.
pub(super) struct Consensus {
    voters: usize,
    flaws: Flaws,
    answers_early: bool,
    entries: Vec<Entry>,
    answers: Vec<CommandResponse>,
    /// `states[n]` is the state after applying the first `n` log entries.
    states: Vec<Rc<State>>,
    /// Number of entries that each node has applied.
    pub(super) applied: Vec<usize>,
    leader: Option<Leader>,
    /// When the current election ends, if there is no working leader.
    election: Option<Tick>,
    pending: Vec<Pending>,
    mail: Vec<Mail>,
    /// The first validation error of a state, if any.
    pub(super) invalid: Option<String>,
}

struct Leader {
    node: usize,
    heard: Heard,
    next_tend: Tick,
}

/// An entry that was proposed to the leader, but is not committed yet.
struct Pending {
    entry: Entry,
    from: Option<(usize, u64)>,
    commits_at: Tick,
    /// Whether the network duplicates the proposal.
    again: bool,
}

/// A response to a proposal that has not reached the proposing node yet.
struct Mail {
    to: usize,
    ticket: u64,
    answer: CommandResponse,
    arrives: Tick,
}

impl Consensus {
    pub(super) fn new(voters: usize, flaws: Flaws, answers_early: bool) -> Self {
        Self {
            voters,
            flaws,
            answers_early,
            entries: Vec::new(),
            answers: Vec::new(),
            states: vec![Rc::new(State::default())],
            applied: vec![0; voters],
            leader: None,
            election: None,
            pending: Vec::new(),
            mail: Vec::new(),
            invalid: None,
        }
    }

    /// Returns the latest committed state.
    pub(super) fn state(&self) -> &State {
        self.states.last().expect("the initial state always exists")
    }

    pub(super) fn state_after(&self, entries: usize) -> Rc<State> {
        Rc::clone(&self.states[entries])
    }

    pub(super) fn entry(&self, index: usize) -> (&Entry, &CommandResponse) {
        (&self.entries[index], &self.answers[index])
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the state that the node has applied.
    pub(super) fn seen_by(&self, node: usize) -> Rc<State> {
        self.state_after(self.applied[node])
    }

    pub(super) fn leader(&self) -> Option<usize> {
        self.leader.as_ref().map(|leader| leader.node)
    }

    /// Forwards a proposal to the leader. Only a response, identified by `ticket`, confirms that it arrived.
    pub(super) fn propose(&mut self, world: &mut World, from: usize, key: Option<Key>, command: Command, ticket: u64) {
        let Some(leader) = self.leader().filter(|leader| world.reaches(from, *leader) && world.runs(*leader)) else { return };
        if world.rng.u8(..) < 5 {
            return;
        }
        let delay = world.rng.u64(5..80);
        let entry = Entry { at: Tick(0), key, command };
        // Forwarding may duplicate or delay a request.
        let again = world.rng.u8(..) < 8;
        let slow = if world.rng.u8(..) < 4 { world.rng.u64(0..20_000) } else { 0 };
        let commits_at = Tick(world.now.0 + delay + slow);
        if self.answers_early {
            // Deliberate bug: respond before the entry is committed, with the result of applying it to a copy of the current
            // state.
            let mut ahead = State::clone(self.state());
            let answer = apply_with(&mut ahead, &Entry { at: world.now, ..entry.clone() }, self.flaws);
            self.answer(world, leader, (from, ticket), answer);
        }
        self.pending.push(Pending { entry, from: Some((from, ticket)), commits_at, again });
    }

    /// Returns the responses that have arrived.
    pub(super) fn collect(&mut self, world: &World) -> Vec<(u64, CommandResponse)> {
        let (come, left): (Vec<Mail>, Vec<Mail>) =
            std::mem::take(&mut self.mail).into_iter().partition(|mail| mail.arrives <= world.now);
        self.mail = left;
        // Responses to a node that is down are lost.
        come.into_iter().filter(|mail| world.runs(mail.to)).map(|mail| (mail.ticket, mail.answer)).collect()
    }

    /// Performs a linearizable read from a node. Returns the number of entries seen, or `None` without a reachable leader and
    /// quorum.
    pub(super) fn read(&self, world: &World, from: usize) -> Option<usize> {
        if world.flaw == Some(Flaw::StaleRead) {
            return Some(self.applied[from]);
        }
        let leader = self.leader().filter(|leader| world.runs(*leader) && world.reach_each_other(from, *leader))?;
        self.has_majority(world, leader).then_some(self.len())
    }

    pub(super) fn hear(&mut self, world: &World, from: usize) {
        if let Some(leader) = self.leader.as_mut().filter(|leader| world.reaches(from, leader.node)) {
            leader.heard.hear(world.agents[from].id, world.time_of(leader.node));
        }
    }

    pub(super) fn step(&mut self, world: &mut World) {
        self.elect(world);
        self.commit(world);
        self.replicate(world);
        self.tend(world);
    }

    fn has_majority(&self, world: &World, leader: usize) -> bool {
        let with = (0..self.voters).filter(|voter| world.runs(*voter) && world.reach_each_other(leader, *voter));
        with.count() * 2 > self.voters
    }

    fn elect(&mut self, world: &mut World) {
        let is_good = self.leader().is_some_and(|leader| world.runs(leader) && self.has_majority(world, leader));
        if is_good {
            self.election = None;
            return;
        }
        let now = world.now;
        let until = *self.election.get_or_insert_with(|| Tick(now.0 + world.rng.u64(1500..4000)));
        if until > now {
            return;
        }
        self.election = None;
        let able: Vec<usize> = (0..self.voters).filter(|node| world.runs(*node) && self.has_majority(world, *node)).collect();
        let Some(leader) = (!able.is_empty()).then(|| able[world.rng.usize(..able.len())]) else { return };
        // Each uncommitted entry of the old leader may or may not survive.
        let kept: Vec<Pending> = std::mem::take(&mut self.pending).into_iter().filter(|_| world.rng.bool()).collect();
        self.pending = kept.into_iter().map(|pending| Pending { from: None, commits_at: now, ..pending }).collect();
        // A new leader first applies all committed entries.
        self.applied[leader] = self.len();
        self.leader = Some(Leader { node: leader, heard: Heard::since(world.time_of(leader)), next_tend: now });
    }

    fn commit(&mut self, world: &mut World) {
        let Some(leader) = self.leader().filter(|leader| world.runs(*leader) && self.has_majority(world, *leader)) else {
            return;
        };
        let (due, left) = std::mem::take(&mut self.pending).into_iter().partition(|pending| pending.commits_at <= world.now);
        self.pending = left;
        let due: Vec<Pending> = due;
        for Pending { mut entry, from, again, .. } in due {
            // The timestamp is the time of the proposal, by the leader's clock.
            entry.at = Tick(world.time_of(leader).0.saturating_sub(world.rng.u64(0..300)));
            for _ in 0..=usize::from(again) {
                let answer = self.append(&entry);
                if let Some(from) = from.filter(|_| !self.answers_early) {
                    self.answer(world, leader, from, answer);
                }
            }
        }
        self.applied[leader] = self.len();
    }

    fn append(&mut self, entry: &Entry) -> CommandResponse {
        let mut state = State::clone(self.state());
        let answer = apply_with(&mut state, entry, self.flaws);
        if let Err(invalid) = validate(&state) {
            self.invalid.get_or_insert_with(|| format!("after {entry}: {invalid}"));
        }
        self.entries.push(entry.clone());
        self.answers.push(answer.clone());
        self.states.push(Rc::new(state));
        answer
    }

    fn answer(&mut self, world: &mut World, leader: usize, (to, ticket): (usize, u64), answer: CommandResponse) {
        // A response is lost if the link is cut, and is sometimes lost or delayed at random.
        if ticket != 0 && world.reaches(leader, to) && world.rng.u8(..) > 8 {
            let late = if world.rng.u8(..) < 10 { world.rng.u64(0..10_000) } else { 0 };
            let arrives = Tick(world.now.0 + world.rng.u64(1..50) + late);
            self.mail.push(Mail { to, ticket, answer, arrives });
        }
    }

    fn replicate(&mut self, world: &mut World) {
        let Some(leader) = self.leader() else { return };
        for node in 0..self.voters {
            let is_reached = world.runs(node) && world.runs(leader) && world.reach_each_other(leader, node);
            if is_reached && world.rng.u8(..) < 150 {
                let behind = self.len() - self.applied[node];
                self.applied[node] += world.rng.usize(0..=behind);
            }
        }
    }

    fn tend(&mut self, world: &mut World) {
        let now = world.now;
        let Some(leader) = self.leader.as_mut().filter(|leader| world.runs(leader.node) && leader.next_tend <= now) else {
            return;
        };
        leader.next_tend = Tick(now.0 + TEND_EVERY_MS);
        let (node, heard) = (leader.node, leader.heard.clone());
        // Do not propose again while earlier proposals are pending.
        if self.pending.iter().any(|pending| pending.from.is_none()) {
            return;
        }
        let time = world.time_of(node);
        for command in tend(&self.seen_by(node), &heard, time) {
            let commits_at = Tick(now.0 + world.rng.u64(5..80));
            let entry = Entry { at: time, key: None, command };
            self.pending.push(Pending { entry, from: None, commits_at, again: false });
        }
    }

    /// Checks that replaying the entries gives the same state, starting from a state that was serialized half-way.
    pub(super) fn check_replay(&self) -> Result<(), String> {
        let middle = self.len() / 2;
        let bytes = postcard::to_stdvec(&*self.states[middle]).map_err(|error| error.to_string())?;
        let mut state: State = postcard::from_bytes(&bytes).map_err(|error| error.to_string())?;
        for (entry, answer) in self.entries[middle..].iter().zip(&self.answers[middle..]) {
            let again = apply_with(&mut state, entry, self.flaws);
            if again != *answer {
                return Err(format!("replaying {entry} returned {again:?}, but {answer:?} the first time"));
            }
        }
        if state.hash() == self.state().hash() {
            Ok(())
        } else {
            Err("replaying the log entries gave a different cluster state than the original run".to_owned())
        }
    }

    pub(super) fn last_entries(&self, count: usize) -> Vec<String> {
        let from = self.len().saturating_sub(count);
        let lines = (from..self.len()).map(|index| format!("{index}: {} -> {:?}", self.entries[index], self.answers[index]));
        lines.collect()
    }
}
