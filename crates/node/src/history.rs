//! Operations on the history that a machine carries: adding events, finding common ancestors, and comparing ledgers of effects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use api::wire::{Effect, Event, EventKind, History, Inheritance};
use types::ancestry::{Ancestry, Link, Point, Scope};
use types::{Digest, MachineId, Tenant};
use uuid::Uuid;

/// Maximum number of events in a history, and of destinations in a ledger.
const EVENTS_MAX: usize = 128;
const EFFECTS_MAX: usize = 256;
/// Number of the states of merges that are kept for each pair of lines.
const PAIR_STATES_MAX: usize = 32;

/// An earlier state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ancestor {
    /// The image that began the lineage.
    Image(Digest),
    /// A checkpoint, or the state at a branch.
    State(Uuid),
}

/// Returns an event that happens now.
#[must_use]
pub fn event(kind: EventKind, machine: MachineId, source: Option<String>) -> Event {
    Event {
        id: Uuid::now_v7(),
        kind,
        machine,
        unix_ms: identity::clock::now_ms(),
        source,
        message: None,
        state: None,
        group: None,
    }
}

/// Returns the history of a machine that begins a lineage.
#[must_use]
pub fn of_fork(machine: MachineId, image: Option<Digest>) -> History {
    let fork = event(EventKind::Fork, machine, image.map(|digest| digest.to_string()));
    History { root: machine, events: vec![Arc::new(fork)], effects: Arc::default(), merges: Arc::default() }
}

/// Returns the history of a child of a branch.
#[must_use]
pub fn of_branch(machine: MachineId, Inheritance { parent, state, history, .. }: &Inheritance) -> History {
    with_event(history, Event { state: Some(*state), ..event(EventKind::Branch, machine, Some(parent.to_string())) })
}

/// Appends an event. A full history drops its oldest event that marks no state, or else its oldest checkpoint, or else the oldest
/// event but the machine's origin.
#[must_use]
pub fn with_event(history: &History, event: Event) -> History {
    let mut events = history.events.clone();
    if events.len() >= EVENTS_MAX {
        let is_origin_first = events.iter().rposition(|event| is_origin(event)) == Some(0);
        // The newest checkpoint is the default of a rollback.
        let mut checkpoints = (0..events.len()).filter(|at| events[*at].kind == EventKind::Checkpoint);
        let older_checkpoint = checkpoints.next().filter(|_| checkpoints.next().is_some());
        events
            .remove(events.iter().position(|event| !marks_state(event)).or(older_checkpoint).unwrap_or(is_origin_first.into()));
    }
    events.push(Arc::new(event));
    History { events, root: history.root, effects: Arc::clone(&history.effects), merges: Arc::clone(&history.merges) }
}

fn is_origin(event: &Event) -> bool {
    matches!(event.kind, EventKind::Fork | EventKind::Branch)
}

fn marks_state(event: &Event) -> bool {
    !matches!(event.kind, EventKind::Merge | EventKind::Adopt | EventKind::Move | EventKind::Recover | EventKind::Reboot)
}

fn ancestor_of(event: &Event) -> Option<Ancestor> {
    event.state.map(Ancestor::State).or_else(|| event.source.as_ref()?.parse().ok().map(Ancestor::Image))
}

/// Returns the state that a machine was forked or branched from.
#[must_use]
pub fn origin(history: &History) -> Option<Ancestor> {
    ancestor_of(history.events.iter().rfind(|event| is_origin(event))?)
}

/// Returns the last state that two histories share, without regard to merges.
#[must_use]
pub fn common_ancestor(one: &History, other: &History) -> Option<Ancestor> {
    let [one, other] = [one, other].map(|of| of.events.iter().filter(|event| marks_state(event)).collect::<Vec<_>>());
    let mut shared =
        one.iter().enumerate().filter_map(|(at, event)| Some((at, other.iter().position(|of| of.id == event.id)?)));
    let Some((in_one, in_other)) = shared.next_back() else {
        let image = |events: &[&Arc<Event>]| ancestor_of(events.first().filter(|event| event.kind == EventKind::Fork)?);
        return image(&one).filter(|found| Some(*found) == image(&other));
    };
    if in_one == 0 && may_lack_rollbacks(&one) || in_other == 0 && may_lack_rollbacks(&other) {
        return None;
    }
    let (last, next) = (one[in_one].id, [one.get(in_one + 1), other.get(in_other + 1)]);
    let is_at_checkpoint =
        |event: Option<&&Arc<Event>>| event.map_or(one[in_one].kind == EventKind::Checkpoint, |of| of.state == Some(last));
    if next.iter().flatten().any(|event| event.state == Some(last)) || next.into_iter().all(is_at_checkpoint) {
        return Some(Ancestor::State(last));
    }
    // Checkpoints are skipped, since the other history may have dropped them. The IDs of states begin with their time.
    let departures = [&one[in_one + 1..], &other[in_other + 1..]].map(|rest| rest.iter().find_map(|event| event.state));
    departures.into_iter().flatten().min().map(Ancestor::State)
}

/// Whether rollbacks may have been dropped after a history's first event. They are dropped last, so the history is then almost
/// all rollbacks. The margin of 8 covers its origin and its newest other events.
fn may_lack_rollbacks(events: &[&Arc<Event>]) -> bool {
    events.iter().filter(|event| event.kind == EventKind::Rollback).count() >= EVENTS_MAX - 8
}

/// Like [`common_ancestor`], for the history of a checkpoint, which ends with its own event. If `other` descends from the
/// checkpoint, that is the checkpoint itself.
#[must_use]
pub fn ancestor_with_checkpoint(saved: &History, other: &History) -> Option<Ancestor> {
    let (own, ancestor) = (saved.events.last()?.id, common_ancestor(saved, other));
    // A full history may have dropped the checkpoint. The ancestor that was found is then newer than the checkpoint.
    let is_later = |state: Uuid| state > own && saved.events.iter().all(|event| event.state != Some(state));
    let was_dropped = other.events.len() >= EVENTS_MAX && matches!(ancestor, Some(Ancestor::State(state)) if is_later(state));
    if was_dropped || other.events.iter().any(|event| event.id == own) { Some(Ancestor::State(own)) } else { ancestor }
}

/// Returns the present state of a machine. `None` if its history has dropped the event that began its line.
#[must_use]
pub fn head(history: &History) -> Option<Point> {
    Some(Point { state: Uuid::max(), line: history.events.iter().rfind(|event| begins_line(event))?.id })
}

/// Returns the state of a checkpoint, whose history ends with its own event.
#[must_use]
pub fn checkpoint_point(saved: &History) -> Option<Point> {
    Some(Point { state: saved.events.last()?.id, ..head(saved)? })
}

fn begins_line(event: &Event) -> bool {
    is_origin(event) || event.kind == EventKind::Rollback
}

/// Returns the point that stands for the image of a fork. Each image has a line of its own, with one state.
fn image_point(fork: &Event) -> Option<Point> {
    let digest = fork.source.as_ref().filter(|_| fork.kind == EventKind::Fork)?;
    Some(Point { state: Uuid::nil(), line: Uuid::from_bytes(*blake3::hash(digest.as_bytes()).as_bytes().first_chunk()?) })
}

/// Returns all links that have led to a machine's state: its forks, branches and rollbacks, and its merges.
#[must_use]
pub fn ancestry(history: &History) -> Ancestry {
    let mut own = Ancestry::default();
    let mut previous = None;
    for event in history.events.iter().filter(|event| begins_line(event)) {
        let from = image_point(event).or(event.state.zip(previous).map(|(state, line)| Point { state, line }));
        own.links.extend(from.map(|from| Link::start(event.id, from)));
        previous = Some(event.id);
    }
    let events: Vec<&Arc<Event>> = history.events.iter().collect();
    if may_lack_rollbacks(&events) {
        own.forgotten_until = events.iter().find(|event| event.kind == EventKind::Rollback).and_then(|event| event.state);
    }
    own.union(&history.merges)
}

/// Returns where the files of a point are. `None` for an image that began none of these histories.
#[must_use]
pub fn ancestor_at(point: Point, histories: [&History; 2]) -> Option<Ancestor> {
    if !point.state.is_nil() {
        return Some(Ancestor::State(point.state));
    }
    ancestor_of(histories.iter().flat_map(|history| &history.events).find(|event| image_point(event) == Some(point))?)
}

/// Returns the ID under which the image that began a lineage is saved, once it has no template.
#[must_use]
pub fn image_state(tenant: &Tenant, image: Digest) -> Uuid {
    let hash = blake3::hash(format!("{tenant}/{image}").as_bytes());
    uuid::Builder::from_custom_bytes(std::array::from_fn(|at| hash.as_bytes()[at])).into_uuid()
}

/// Returns the IDs of the states that diffs and merges of a machine may start from.
#[must_use]
pub fn bases(tenant: &Tenant, history: &History) -> BTreeSet<Uuid> {
    let of_events = history.events.iter().filter(|event| begins_line(event)).filter_map(|event| ancestor_of(event));
    let of_events = of_events.map(|ancestor| match ancestor {
        Ancestor::Image(digest) => image_state(tenant, digest),
        Ancestor::State(state) => state,
    });
    let mut of_pairs: BTreeMap<MachineId, BTreeSet<Uuid>> = BTreeMap::new();
    for link in &history.merges.links {
        of_pairs.entry(pair_of(link.from.line, link.to.line)).or_default().insert(link.from.state);
    }
    of_events.chain(of_pairs.into_values().flat_map(|states| states.into_iter().rev().take(PAIR_STATES_MAX))).collect()
}

/// Returns the ID under which the states of merges between two lines count towards the limit on a machine's checkpoints.
#[must_use]
pub fn pair_of(one: Uuid, other: Uuid) -> MachineId {
    MachineId::from_uuid(Uuid::from_u128(one.as_u128() ^ other.as_u128()))
}

/// A merge that has been applied, as its target records it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Merged {
    /// The target's line.
    pub line: Uuid,
    /// The state of the source.
    pub from: Point,
    /// The ancestry of that state.
    pub ancestry: Ancestry,
    /// The paths that were merged.
    pub scope: Scope,
    /// Whether the user chose the base.
    pub has_given_base: bool,
}

/// Records a merge whose event has this ID.
#[must_use]
pub fn with_merge(history: &History, event: Uuid, merged: Merged) -> History {
    let Merged { line, from, ancestry, scope, has_given_base } = merged;
    let link = Link { to: Point { state: event, line }, from, scope, has_given_base };
    History { merges: Arc::new(history.merges.with_merge(&ancestry, link)), ..history.clone() }
}

/// Whether a merge after the state `since` may have given two machines a newer common ancestor than their links show. Older
/// nodes record only the event of a merge.
#[must_use]
pub fn has_unlinked_merge(one: &History, other: &History, since: Uuid) -> bool {
    let sources = |own: &History, other: &History| -> Vec<String> {
        let is_unlinked = |event: &&Arc<Event>| {
            event.kind == EventKind::Merge
                && event.id > since
                && own.merges.links.iter().all(|link| link.to.state != event.id)
                && other.events.iter().all(|shared| shared.id != event.id)
        };
        own.events.iter().filter(is_unlinked).filter_map(|event| event.source.clone()).collect()
    };
    let is_in = |history: &History, source: &String| {
        let is_merged = |event: &Event| event.kind == EventKind::Merge && event.source.as_ref() == Some(source);
        history.events.iter().any(|event| event.machine.to_string() == *source || is_merged(event))
    };
    sources(one, other).iter().any(|source| is_in(other, source)) || sources(other, one).iter().any(|source| is_in(one, source))
}

/// Returns the effects that are not inherited from before the machine's fork or branch.
#[must_use]
pub fn effects_since_origin(history: &History) -> Vec<Effect> {
    let start = history.events.iter().rposition(|event| is_origin(event)).unwrap_or(0);
    let (before, after) = history.events.split_at(start.min(history.events.len()));
    let has = |events: &[Arc<Event>], effect: &Effect| events.iter().any(|event| event.machine == effect.machine);
    history.effects.iter().filter(|effect| has(after, effect) || !has(before, effect)).cloned().collect()
}

fn key(effect: &Effect) -> (MachineId, Ipv4Addr, u16, bool) {
    (effect.machine, effect.address, effect.port, effect.protocol == "tcp")
}

fn combine(effect: &mut Effect, other: &Effect, operation: fn(u64, u64) -> u64) {
    effect.connections = operation(effect.connections, other.connections);
    effect.sent_bytes = operation(effect.sent_bytes, other.sent_bytes);
    effect.received_bytes = operation(effect.received_bytes, other.received_bytes);
    effect.name = effect.name.take().or_else(|| other.name.clone());
}

/// Combines two ledgers. New destinations beyond the limit are combined under 0.0.0.0:0.
fn combined(ledger: &[Effect], more: &[Effect], operation: fn(u64, u64) -> u64) -> Arc<[Effect]> {
    let mut all: BTreeMap<_, _> = ledger.iter().map(|effect| (key(effect), effect.clone())).collect();
    for mut effect in more.iter().cloned() {
        let mut operation = operation;
        if all.len() >= EFFECTS_MAX && !all.contains_key(&key(&effect)) {
            // One machine's entry takes them all, or each merged machine would add its own.
            let machine = all.values().find(|of| of.address.is_unspecified()).map_or(effect.machine, |of| of.machine);
            (effect, operation) =
                (Effect { machine, name: None, address: Ipv4Addr::UNSPECIFIED, port: 0, ..effect }, u64::saturating_add);
        }
        all.entry(key(&effect)).and_modify(|known| combine(known, &effect, operation)).or_insert(effect);
    }
    all.into_values().collect()
}

/// Adds new traffic to a ledger.
#[must_use]
pub fn sum(ledger: &[Effect], traffic: &[Effect]) -> Arc<[Effect]> {
    combined(ledger, traffic, u64::saturating_add)
}

/// Combines two ledgers that may have inherited the same effects.
#[must_use]
pub fn union(one: &[Effect], other: &[Effect]) -> Arc<[Effect]> {
    combined(one, other, u64::max)
}

/// Returns what `new` has beyond `old`.
#[must_use]
pub fn difference(new: &[Effect], old: &[Effect]) -> Vec<Effect> {
    let beyond = |effect: &Effect| {
        let mut effect = effect.clone();
        let Some(known) = old.iter().find(|known| key(known) == key(&effect)) else { return Some(effect) };
        combine(&mut effect, known, u64::saturating_sub);
        (effect.connections | effect.sent_bytes | effect.received_bytes != 0).then_some(effect)
    };
    new.iter().filter_map(beyond).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id() -> MachineId {
        MachineId::from_uuid(Uuid::now_v7())
    }

    fn branch(history: &History) -> (History, Option<Ancestor>) {
        let state = Uuid::now_v7();
        (
            of_branch(id(), &Inheritance { parent: id(), state, history: history.clone(), egress: None, variables: None }),
            Some(Ancestor::State(state)),
        )
    }

    fn then(history: &History, kind: EventKind) -> History {
        with_event(history, event(kind, history.root, None))
    }

    #[test]
    fn the_common_ancestor_is_the_last_shared_state() {
        let image = Digest::of(b"template");
        let parent = of_fork(id(), Some(image));
        let (first, at_first) = branch(&parent);
        let saved = then(&parent, EventKind::Checkpoint);
        let checkpoint = saved.events[1].id;
        let ((second, at_second), (third, _)) = (branch(&saved), branch(&saved));
        let rolled_back =
            with_event(&saved, Event { state: Some(checkpoint), ..event(EventKind::Rollback, parent.root, None) });
        let busy = (0..500).fold(parent.clone(), |history, _| then(&history, EventKind::Merge));
        let aged = |history: &History| (0..500).fold(history.clone(), |history, _| then(&history, EventKind::Checkpoint));
        let long = aged(&parent);
        let retried = (0..500).fold(rolled_back.clone(), |history, _| {
            let saved = then(&history, EventKind::Checkpoint);
            let state = saved.events.last().map(|checkpoint| checkpoint.id);
            with_event(&saved, Event { state, ..event(EventKind::Rollback, parent.root, None) })
        });
        let cases = [
            (&second, &retried, None),
            (&first, &parent, at_first),
            (&first, &saved, at_first),
            (&first, &second, at_first),
            (&branch(&first).0, &parent, at_first),
            (&second, &third, at_second),
            (&second, &rolled_back, Some(Ancestor::State(checkpoint))),
            (&first, &busy, at_first),
            (&first, &long, at_first),
            (&aged(&first), &parent, at_first),
            (&second, &aged(&saved), at_second),
            (&second, &branch(&aged(&saved)).0, at_second),
            (&second, &aged(&rolled_back), Some(Ancestor::State(checkpoint))),
            (&first, &of_fork(id(), Some(image)), Some(Ancestor::Image(image))),
            (&first, &of_fork(id(), Some(Digest::of(b"other"))), None),
            (&of_fork(id(), None), &of_fork(id(), None), None),
        ];
        for (number, (one, other, expected)) in cases.into_iter().enumerate() {
            assert_eq!((common_ancestor(one, other), common_ancestor(other, one)), (expected, expected), "case {number}");
        }
        let at_checkpoint = Some(Ancestor::State(checkpoint));
        let with_checkpoint = [&second, &aged(&second), &aged(&first)].map(|other| ancestor_with_checkpoint(&saved, other));
        assert_eq!(with_checkpoint, [at_checkpoint, at_checkpoint, at_first]);
        assert_eq!((long.events.len(), origin(&long), origin(&second)), (EVENTS_MAX, Some(Ancestor::Image(image)), at_second));
    }

    /// Returns the target's history after a merge, and the state of the source.
    fn merge(source: &History, target: &History) -> (History, Option<Ancestor>) {
        let from = checkpoint_point(&then(source, EventKind::Checkpoint)).unwrap();
        let line = head(target).unwrap().line;
        let merged = Merged { line, from, ancestry: ancestry(source), scope: Scope::default(), has_given_base: false };
        let event = event(EventKind::Merge, target.root, Some(source.events.last().unwrap().machine.to_string()));
        (with_event(&with_merge(target, event.id, merged), event), Some(Ancestor::State(from.state)))
    }

    fn base(one: &History, other: &History) -> Option<Ancestor> {
        let layers = ancestry(one).union(&ancestry(other)).base(head(one)?, head(other)?, &Scope::default()).ok()?;
        let [types::ancestry::Step::Open(point)] = layers[0].steps[..] else { panic!("{layers:?}") };
        ancestor_at(point, [one, other])
    }

    #[test]
    fn merges_move_the_ancestor_until_they_are_rolled_back() {
        let image = Digest::of(b"template");
        let parent = of_fork(id(), Some(image));
        let (child, at_branch) = branch(&parent);
        let before = then(&child, EventKind::Checkpoint);
        let (early_sibling, at_early_sibling) = branch(&parent);
        let (synced, at_merge) = merge(&parent, &before);
        let after = then(&synced, EventKind::Checkpoint);
        let rolled_back = |saved: &History| {
            let state = saved.events.last().map(|checkpoint| checkpoint.id);
            with_event(saved, Event { state, ..event(EventKind::Rollback, parent.root, None) })
        };
        let moved: History = serde_json::from_str(&serde_json::to_string(&then(&synced, EventKind::Move)).unwrap()).unwrap();
        let stranger = of_fork(id(), Some(image));
        let cases = [
            (&child, &parent, at_branch),
            (&synced, &parent, at_merge),
            (&moved, &parent, at_merge),
            (&then(&synced, EventKind::Adopt), &parent, at_merge),
            (&branch(&synced).0, &branch(&parent).0, at_merge),
            (&synced, &early_sibling, at_early_sibling),
            (&rolled_back(&before), &parent, at_branch),
            (&rolled_back(&after), &parent, at_merge),
            (&merge(&synced, &stranger).0, &parent, at_merge),
            (&synced, &stranger, Some(Ancestor::Image(image))),
            (&synced, &of_fork(id(), Some(Digest::of(b"other"))), None),
        ];
        for (number, (one, other, expected)) in cases.into_iter().enumerate() {
            assert_eq!((base(one, other), base(other, one)), (expected, expected), "case {number}");
        }

        let on_older_node = History { merges: Arc::default(), ..synced.clone() };
        assert!(!has_unlinked_merge(&synced, &parent, Uuid::nil()));
        assert!(has_unlinked_merge(&on_older_node, &parent, Uuid::nil()));
        assert!(has_unlinked_merge(&parent, &on_older_node, Uuid::nil()));
        assert!(!has_unlinked_merge(&on_older_node, &parent, Uuid::now_v7()));
        assert!(!has_unlinked_merge(&on_older_node, &stranger, Uuid::nil()));
    }

    #[test]
    fn ledgers_count_inherited_traffic_once_and_stay_bounded() {
        let (parent, child) = (id(), id());
        let effect = |machine, port, sent_bytes| {
            let (address, protocol) = (Ipv4Addr::new(192, 0, 2, 1), "tcp".to_owned());
            Effect { machine, name: None, address, port, protocol, connections: 0, sent_bytes, received_bytes: 0 }
        };
        let at_branch = [effect(parent, 80, 10)];
        let (ours, theirs) = (sum(&at_branch, &[effect(parent, 80, 5)]), sum(&at_branch, &[effect(child, 80, 7)]));
        assert_eq!(*union(&ours, &theirs), [effect(parent, 80, 15), effect(child, 80, 7)]);
        assert_eq!(difference(&theirs, &ours), [effect(child, 80, 7)]);
        assert_eq!(difference(&ours, &at_branch), [effect(parent, 80, 5)]);

        let many = (1..=1000).fold(Arc::default(), |ledger: Arc<[Effect]>, port| union(&ledger, &[effect(id(), port, 1)]));
        assert_eq!((many.len(), many.iter().map(|effect| effect.sent_bytes).sum()), (EFFECTS_MAX + 1, 1000_u64));
    }
}
