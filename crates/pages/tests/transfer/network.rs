//! Simulates children that fault while their image is fetched over links with a rate and a delay. Sources send wrong data,
//! disconnect, pause or lack extents. Time is virtual, so results do not depend on the host's speed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::time::Duration;

use fastrand::Rng;
use pages::transfer::{Arrival, Config, ExtentId, Region, RequestId, SourceId, Urgency, Waiter};
use types::EXTENT_SIZE;

use crate::model::Model;
use crate::{at, cases_and_seed};

const MBIT: u64 = 1_000_000 / 8;

/// How a source behaves.
#[derive(Clone, Debug)]
struct Behaviour {
    bytes_per_second: u64,
    /// One-way delay.
    delay: Duration,
    /// Length of the alternating runs of incompressible extents and extents that compress to 1/16. With 0, nothing compresses.
    compressible_run: u32,
    /// Number of extents per thousand that the source corrupts (`wrong`) or never sends (`silent`).
    wrong: u64,
    silent: u64,
    /// An extent index and a time: until that time, the source has only the extents below the index.
    incomplete: (u32, Duration),
    /// When the connection breaks, and for how long.
    breaks: Option<(Duration, Duration)>,
    /// When the source pauses, and for how long.
    stops: Option<(Duration, Duration)>,
}

impl Behaviour {
    fn good(bytes_per_second: u64, delay: Duration) -> Self {
        let incomplete = (0, Duration::ZERO);
        Self { bytes_per_second, delay, compressible_run: 0, wrong: 0, silent: 0, incomplete, breaks: None, stops: None }
    }

    /// Returns an extent's size on the wire.
    fn wire_bytes(&self, extent: ExtentId) -> u64 {
        let is_small = extent.extent.0.checked_div(self.compressible_run).is_some_and(|run| run % 2 == 1);
        if is_small { EXTENT_SIZE / 16 } else { EXTENT_SIZE }
    }

    fn any(random: &mut Rng) -> Self {
        let some_time = |random: &mut Rng| Duration::from_micros(random.u64(..500_000));
        let mut behaviour = Self::good(random.u64(100..2_000) * MBIT, Duration::from_micros(random.u64(50..20_000)));
        match random.u8(..7) {
            0 => behaviour.wrong = random.u64(1..50),
            6 => behaviour.compressible_run = random.u32(1..100),
            1 => behaviour.silent = random.u64(1..300),
            2 => behaviour.incomplete = (random.u32(..300), some_time(random)),
            3 => behaviour.breaks = Some((some_time(random), some_time(random))),
            4 => behaviour.stops = Some((some_time(random), some_time(random))),
            _ => {}
        }
        behaviour
    }
}

/// The simulated link from one source. The demand and bulk connections share the link, and each has its own queue.
struct Link {
    behaviour: Behaviour,
    demand: VecDeque<(RequestId, ExtentId)>,
    bulk: VecDeque<(RequestId, ExtentId)>,
    is_busy: bool,
    is_turn_of_bulk: bool,
    sent: u64,
    /// Length of the bulk queue each time that an extent was sent.
    queues: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A request reaches its source.
    Asked(SourceId, RequestId),
    /// A source's link has finished sending an extent, and can send the next.
    Free(SourceId),
    Arrives(SourceId, RequestId, ExtentId),
    Breaks(SourceId),
    Returns(SourceId),
    /// A child causes its next page fault.
    Touches(Waiter),
}

struct Network {
    model: Model,
    random: Rng,
    links: BTreeMap<SourceId, Link>,
    due: BinaryHeap<Reverse<(Duration, u64, Event)>>,
    count: u64,
    next_request: u64,
    extents: u32,
    /// For each child: the extent that it waits for and since when, and its remaining faults.
    children: BTreeMap<Waiter, (Option<(ExtentId, Duration)>, u32)>,
    pause: Duration,
    latencies: Vec<Duration>,
}

impl Network {
    fn new(extents: u32, behaviours: &[Behaviour], seed: u64) -> Self {
        let regions = [Region { extents, absent: std::iter::once(0..extents).collect() }];
        let config = Config::with_deadline(Duration::from_secs(10));
        let mut network = Self {
            model: Model::new(config, &regions, seed),
            random: Rng::with_seed(seed),
            links: BTreeMap::new(),
            due: BinaryHeap::new(),
            count: 0,
            next_request: 0,
            extents,
            children: BTreeMap::new(),
            pause: Duration::from_millis(1),
            latencies: Vec::new(),
        };
        for (number, behaviour) in (0..).zip(behaviours) {
            let source = SourceId(number);
            network.model.add_source(source);
            if let Some((at, time)) = behaviour.breaks {
                network.schedule(at, Event::Breaks(source));
                network.schedule(at + time, Event::Returns(source));
            }
            let (demand, bulk) = (VecDeque::new(), VecDeque::new());
            let link = Link {
                behaviour: behaviour.clone(),
                demand,
                bulk,
                is_busy: false,
                is_turn_of_bulk: false,
                sent: 0,
                queues: Vec::new(),
            };
            network.links.insert(source, link);
        }
        network
    }

    fn with_children(mut self, children: u64, faults: u32, pause: Duration) -> Self {
        self.pause = pause;
        for number in 0..children {
            self.children.insert(Waiter(number), (None, faults));
            self.schedule(Duration::from_micros(number), Event::Touches(Waiter(number)));
        }
        self
    }

    /// Runs until all children are done and, if streaming is on, the whole image has been fetched.
    fn run(&mut self, is_streaming: bool) {
        self.model.stream(is_streaming);
        let is_done = |network: &Self| {
            network.children.values().all(|(_, left)| *left == 0) && (!is_streaming || network.model.absent.is_empty())
        };
        while !is_done(self) {
            self.schedule_new();
            let timer = self.model.transfer.next_timeout();
            let next = self.due.peek().map(|Reverse((at, ..))| *at).into_iter().chain(timer).min();
            let next = next.expect("deadlock: no event or timer is pending").max(self.model.now);
            assert!(next < Duration::from_secs(600), "not done after ten minutes");
            self.model.advance(next);
            self.schedule_new();
            while let Some(Reverse((_, _, event))) = self.due.peek().filter(|Reverse((at, ..))| *at <= next) {
                let event = *event;
                self.due.pop();
                self.handle(event);
            }
        }
    }

    /// Schedules the arrival of new requests, and the next fault of children that were just woken.
    fn schedule_new(&mut self) {
        let is_new = |(id, _): &(&RequestId, _)| id.0 >= self.next_request;
        let new: Vec<_> = self.model.live.iter().filter(is_new).map(|(id, live)| (*id, live.source)).collect();
        for (id, source) in new {
            self.next_request = id.0 + 1;
            let delay = self.links[&source].behaviour.delay;
            self.schedule(self.model.now + delay, Event::Asked(source, id));
        }
        let mut woken = Vec::new();
        for (child, (waits, _)) in &mut self.children {
            if let Some((extent, since)) = *waits
                && !self.model.waiting.contains_key(&(extent, *child))
            {
                self.latencies.push(self.model.now - since);
                woken.push(*child);
                *waits = None;
            }
        }
        for child in woken {
            self.schedule(self.model.now + self.pause, Event::Touches(child));
        }
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.count += 1;
        self.due.push(Reverse((at, self.count, event)));
    }

    fn handle(&mut self, event: Event) {
        let now = self.model.now;
        match event {
            Event::Asked(source, request) => {
                let (Some(live), Some(link)) = (self.model.live.get(&request), self.links.get_mut(&source)) else { return };
                let queue = if live.urgency == Urgency::Demand { &mut link.demand } else { &mut link.bulk };
                queue.extend(live.awaited.iter().map(|extent| (request, *extent)));
                self.serve(source);
            }
            Event::Free(source) => {
                if let Some(link) = self.links.get_mut(&source) {
                    link.is_busy = false;
                }
                self.serve(source);
            }
            Event::Arrives(source, request, extent) => {
                let behaviour = &self.links[&source].behaviour;
                let per_mille = self.random.u64(..1_000);
                let arrival = match behaviour.incomplete {
                    (below, until) if extent.extent.0 >= below && now < until => Arrival::Absent,
                    _ if per_mille < behaviour.wrong => Arrival::Wrong,
                    _ => Arrival::Published { wire_bytes: u32::try_from(behaviour.wire_bytes(extent)).unwrap() },
                };
                self.model.arrived(request, extent, arrival);
            }
            Event::Breaks(source) => {
                let of: Vec<_> = self.model.live.iter().filter(|(_, live)| live.source == source).map(|(id, _)| *id).collect();
                of.into_iter().for_each(|request| self.model.ended(request));
                self.model.remove_source(source);
            }
            Event::Returns(source) => self.model.add_source(source),
            Event::Touches(child) => {
                let extent = at(self.random.u32(..self.extents));
                let Some((waits, left)) = self.children.get_mut(&child).filter(|(_, left)| *left > 0) else { return };
                *left -= 1;
                *waits = Some((extent, now));
                self.model.demand(extent, child);
            }
        }
        self.schedule_new();
    }

    /// Sends the next extent, alternating between the two connections. Skips cancelled extents.
    fn serve(&mut self, source: SourceId) {
        let now = self.model.now;
        let Some(link) = self.links.get_mut(&source).filter(|link| !link.is_busy) else { return };
        let is_wanted = |(request, extent): &(RequestId, ExtentId)| {
            self.model.live.get(request).is_some_and(|live| live.awaited.contains(extent))
        };
        link.demand.retain(is_wanted);
        link.bulk.retain(is_wanted);
        link.queues.push(link.bulk.len());
        let is_bulk = link.demand.is_empty() || (link.is_turn_of_bulk && !link.bulk.is_empty());
        let Some((request, extent)) = (if is_bulk { link.bulk.pop_front() } else { link.demand.pop_front() }) else { return };
        link.is_turn_of_bulk = !is_bulk;
        link.is_busy = true;
        link.sent += 1;
        let stopped = link.behaviour.stops.filter(|(at, time)| (*at..*at + *time).contains(&now)).map(|(at, time)| at + time);
        let free = stopped.unwrap_or(now)
            + Duration::from_nanos(link.behaviour.wire_bytes(extent) * 1_000_000_000 / link.behaviour.bytes_per_second);
        let (delay, is_silent) = (link.behaviour.delay, self.random.u64(..1_000) < link.behaviour.silent);
        self.schedule(free, Event::Free(source));
        if !is_silent {
            self.schedule(free + delay, Event::Arrives(source, request, extent));
        }
    }

    fn p90(&mut self) -> Duration {
        self.latencies.sort_unstable();
        self.latencies[self.latencies.len() * 9 / 10]
    }
}

#[test]
fn children_progress_with_one_good_source() {
    let (cases, seed) = cases_and_seed(100, 5_000);
    let (mut lies, mut hedged) = (0, 0);
    for seed in seed..seed + u64::from(cases) {
        let mut random = Rng::with_seed(seed);
        let others = random.usize(..4);
        let mut behaviours: Vec<Behaviour> = (0..others).map(|_| Behaviour::any(&mut random)).collect();
        let good = Behaviour::good(random.u64(100..1_000) * MBIT, Duration::from_micros(random.u64(50..5_000)));
        behaviours.insert(random.usize(..=others), good);
        let (extents, pause) = (random.u32(1..1_500), Duration::from_micros(random.u64(..5_000)));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let (children, faults) = (random.u64(1..16), random.u32(1..60));
            let mut network = Network::new(extents, &behaviours, seed).with_children(children, faults, pause);
            if random.bool() {
                network.model.replay((0..extents.min(200)).map(|_| at(random.u32(..extents))).collect());
            }
            network.run(true);
            assert_eq!(network.model.given_up, 0);
            for (source, link) in &network.links {
                assert!(link.behaviour.wrong > 0 || !network.model.quarantined.contains(source), "{source} never lied");
            }
            let stats = network.model.transfer.stats();
            (stats.quarantined, stats.hedged)
        }));
        let counts = outcome.unwrap_or_else(|_| panic!("FARFORK_SEED={seed}: {behaviours:#?}"));
        (lies, hedged) = (lies + counts.0, hedged + counts.1);
    }
    println!("held: {lies} lies found, {hedged} hedges");
    assert!(lies > 0 && hedged > 0, "no fault was exercised in {cases} cases");
}

/// Returns how long it takes to stream `extents`.
fn time_to_settled(extents: u32, behaviours: &[Behaviour]) -> (Duration, Network) {
    let mut network = Network::new(extents, behaviours, 1);
    network.run(true);
    (network.model.now, network)
}

#[test]
fn stream_estimates_the_link_bandwidth() {
    for (mbit, delay) in [(1, 1), (10, 1), (100, 0), (100, 25), (1_000, 0), (1_000, 5), (10_000, 1)] {
        let rate = mbit * MBIT;
        let extents = (rate * 4 / EXTENT_SIZE).clamp(64, 8_192);
        let behaviour = Behaviour::good(rate, Duration::from_millis(delay));
        let (time, network) = time_to_settled(u32::try_from(extents).unwrap(), &[behaviour]);
        let ideal = Duration::from_nanos(extents * EXTENT_SIZE * 1_000_000_000 / rate);
        let (_, source) = network.model.transfer.sources().next().expect("the transfer has a source");
        let found = source.link_bytes_per_second.expect("the bandwidth was measured");
        println!("{mbit} Mbit/s, {delay} ms: {time:?} of {ideal:?}, {found} of {rate} B/s");
        assert!(time < ideal * 7 / 5 + Duration::from_millis(delay * 20), "{mbit} Mbit/s, {delay} ms: {time:?}, not {ideal:?}");
        assert!(found >= rate * 8 / 10 && found <= rate * 12 / 10, "{mbit} Mbit/s, {delay} ms: found {found} of {rate}");
    }
}

/// Compressed extents arrive sooner than uncompressed ones, and the transfer must not mistake the difference for queueing
/// delay. (The window counts extents, not bytes, so it is briefly too small after each uncompressed run.)
#[test]
fn a_stream_of_extents_of_all_sizes_uses_its_link() {
    let behaviour = Behaviour { compressible_run: 64, ..Behaviour::good(100 * MBIT, Duration::from_millis(10)) };
    let bytes: u64 = (0..2_048).map(|extent| behaviour.wire_bytes(at(extent))).sum();
    let ideal = Duration::from_nanos(bytes * 1_000_000_000 / behaviour.bytes_per_second);
    let (time, _) = time_to_settled(2_048, &[behaviour]);
    println!("{time:?} of {ideal:?}");
    assert!(time < ideal * 8 / 5, "{time:?} of {ideal:?}");
}

/// Runs long enough for the minimum round-trip time to be measured again several times.
#[test]
fn stream_queue_stays_short() {
    for (mbit, delay, most) in [(100, 0, 1), (1_000, 0, 2), (1_000, 5, 4)] {
        let extents = u32::try_from(mbit * MBIT * 30 / EXTENT_SIZE).unwrap();
        let (time, network) = time_to_settled(extents, &[Behaviour::good(mbit * MBIT, Duration::from_millis(delay))]);
        let queues = &network.links.values().next().expect("the network has a link").queues;
        // Average the queue length over the last third of the run.
        let last = &queues[queues.len() * 2 / 3..];
        let queue = last.iter().sum::<usize>() / last.len();
        println!("{mbit} Mbit/s, {delay} ms: {queue} extents waited on average, {time:?}");
        assert!(queue <= most && time < Duration::from_secs(33), "{mbit} Mbit/s, {delay} ms: {queue} extents, {time:?}");
    }
}

#[test]
fn a_stream_spreads_over_its_sources() {
    let behaviour = Behaviour::good(100 * MBIT, Duration::from_millis(1));
    let (alone, _) = time_to_settled(1_000, std::slice::from_ref(&behaviour));
    let (shared, network) = time_to_settled(1_000, &[behaviour.clone(), behaviour.clone(), behaviour]);
    assert!(shared < alone / 2, "{shared:?} by three, {alone:?} by one");
    assert!(network.links.values().all(|link| link.sent > 200));
}

#[test]
fn a_demand_hardly_waits_for_the_stream() {
    let behaviour = [Behaviour::good(1_000 * MBIT, Duration::from_micros(500))];
    let run = |is_streaming| {
        let mut network = Network::new(20_000, &behaviour, 3).with_children(1, 200, Duration::from_millis(5));
        network.run(is_streaming);
        network.p90()
    };
    let (idle, busy) = (run(false), run(true));
    println!("idle {idle:?}, while streaming {busy:?}");
    assert!(busy <= idle * 2, "{busy:?} while streaming, {idle:?} without");
}

/// The stream starts while children are new and fault most often, so it must not build up a queue that delays them. Two things
/// could cause such a queue: a first response that connection setup has delayed, and a large window left over from a replay.
#[test]
fn a_stream_begins_without_a_long_queue() {
    for (connects_ms, replayed) in [(0, 0), (5, 0), (5, 4), (5, 200)] {
        let stops = Some((Duration::ZERO, Duration::from_millis(connects_ms)));
        let behaviour = [Behaviour { stops, ..Behaviour::good(1_000 * MBIT, Duration::from_micros(100)) }];
        let mut network = Network::new(1_000, &behaviour, 1);
        if replayed > 0 {
            network = network.with_children(1, 2, Duration::from_millis(200));
            network.model.replay((0..replayed).map(at).collect());
            network.run(false);
        }
        let before = network.links[&SourceId(0)].queues.len();
        network.run(true);
        let longest = *network.links[&SourceId(0)].queues[before..].iter().max().unwrap();
        println!("connected after {connects_ms} ms, {replayed} replayed: {longest} extents waited at most");
        assert!(longest <= 4, "{longest} extents waited; connected after {connects_ms} ms, {replayed} replayed");
    }
}
