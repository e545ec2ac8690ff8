//! Checks random event sequences, including nonsensical ones, against the model. After each sequence, the transfer must still
//! be able to fetch the whole image.

use std::time::Duration;

use pages::transfer::{Arrival, Config, ExtentId, Region, RequestId, SourceId, Waiter};
use proptest::prelude::*;
use types::ExtentIndex;

use crate::cases_and_seed;
use crate::model::Model;

const DEADLINE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
enum Event {
    AddSource(u32),
    RemoveSource(u32),
    Demand(ExtentId, u64),
    Forget(u64),
    Replay(Vec<ExtentId>),
    Stream(bool),
    /// The n-th request in flight gets a response for the n-th extent that it awaits.
    Response(usize, usize, Arrival),
    /// The n-th request in flight gets responses for all its extents, in order.
    AnswerAll(usize),
    Stray(u64, ExtentId, Arrival),
    End(usize),
    Evict(ExtentId),
    Otherwise(ExtentId),
    Wait(u64),
    WaitForTimer,
}

/// Generates an extent that is usually, but not always, within the image.
fn any_extent() -> impl Strategy<Value = ExtentId> {
    let id = |region, extent| ExtentId { region, extent: ExtentIndex(extent) };
    prop_oneof![
        8 => (0..40u32).prop_map(move |extent| id(0, extent)),
        2 => (0..5u32).prop_map(move |extent| id(1, extent)),
        1 => (0..4u8, 0..200u32).prop_map(move |(region, extent)| id(region, extent)),
    ]
}

fn any_arrival() -> impl Strategy<Value = Arrival> {
    prop_oneof![
        6 => (0..70_000u32).prop_map(|wire_bytes| Arrival::Published { wire_bytes }),
        2 => Just(Arrival::Absent),
        1 => Just(Arrival::Wrong),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..5u32).prop_map(Event::AddSource),
        1 => (0..5u32).prop_map(Event::RemoveSource),
        8 => (any_extent(), 0..6u64).prop_map(|(extent, waiter)| Event::Demand(extent, waiter)),
        1 => (0..6u64).prop_map(Event::Forget),
        2 => proptest::collection::vec(any_extent(), 0..20).prop_map(Event::Replay),
        2 => proptest::bool::weighted(0.8).prop_map(Event::Stream),
        10 => (0..20usize, 0..16usize, any_arrival()).prop_map(|(request, extent, arrival)| {
            Event::Response(request, extent, arrival)
        }),
        3 => (0..20usize).prop_map(Event::AnswerAll),
        1 => (0..60u64, any_extent(), any_arrival()).prop_map(|(request, extent, arrival)| {
            Event::Stray(request, extent, arrival)
        }),
        2 => (0..20usize).prop_map(Event::End),
        2 => any_extent().prop_map(Event::Evict),
        1 => any_extent().prop_map(Event::Otherwise),
        6 => (0..400_000u64).prop_map(Event::Wait),
        4 => Just(Event::WaitForTimer),
    ]
}

fn nth_request(model: &Model, number: usize) -> Option<RequestId> {
    let count = model.live.len().max(1);
    model.live.keys().nth(number % count).copied()
}

fn apply(model: &mut Model, event: Event) {
    match event {
        Event::AddSource(source) => model.add_source(SourceId(source)),
        Event::RemoveSource(source) => model.remove_source(SourceId(source)),
        Event::Demand(extent, waiter) => model.demand(extent, Waiter(waiter)),
        Event::Forget(waiter) => model.forget(Waiter(waiter)),
        Event::Replay(extents) => model.replay(extents),
        Event::Stream(is_on) => model.stream(is_on),
        Event::Response(number, extent, arrival) => {
            if let Some(request) = nth_request(model, number) {
                let awaited = &model.live[&request].awaited;
                model.arrived(request, awaited[extent % awaited.len()], arrival);
            }
        }
        Event::AnswerAll(number) => {
            if let Some(request) = nth_request(model, number) {
                answer_all(model, request);
            }
        }
        Event::Stray(request, extent, arrival) => model.arrived(RequestId(request), extent, arrival),
        Event::End(number) => {
            if let Some(request) = nth_request(model, number) {
                model.ended(request);
            }
        }
        Event::Evict(extent) => model.evict(extent),
        Event::Otherwise(extent) => model.published_otherwise(extent),
        Event::Wait(micros) => model.advance(model.now + Duration::from_micros(micros)),
        Event::WaitForTimer => {
            if let Some(due) = model.transfer.next_timeout() {
                model.advance(due.max(model.now));
            }
        }
    }
}

fn answer_all(model: &mut Model, request: RequestId) {
    while let Some(extent) = model.live.get(&request).map(|live| live.awaited[0]) {
        model.arrived(request, extent, Arrival::Published { wire_bytes: 65_536 });
    }
}

/// Checks that the transfer fetches the whole image with streaming on and one working source, while all others stay silent.
fn assert_settles(model: &mut Model) {
    let good = SourceId(99);
    model.add_source(good);
    model.stream(true);
    let limit = model.now + Duration::from_secs(60);
    while !model.absent.is_empty() {
        let asked: Vec<RequestId> = model.live.iter().filter(|(_, live)| live.source == good).map(|(id, _)| *id).collect();
        if asked.is_empty() {
            let due = model.transfer.next_timeout().expect("extents are absent, but no request or timer is pending");
            assert!(due < limit, "not settled after 60 s");
            model.advance(due.max(model.now));
        }
        for request in asked {
            model.advance(model.now + Duration::from_micros(700));
            answer_all(model, request);
        }
    }
    assert!(model.waiting.is_empty() && model.live.is_empty());
    assert_eq!(model.transfer.next_timeout(), None, "no timer should remain");
}

fn config() -> ProptestConfig {
    let (cases, seed) = cases_and_seed(500, 20_000);
    ProptestConfig {
        cases,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(seed),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn invariants_hold_for_random_events(
        events in proptest::collection::vec(any_event(), 0..150),
        seed in any::<u64>(),
    ) {
        let regions = [
            Region { extents: 40, absent: vec![0..17, 20..40] },
            Region { extents: 5, absent: std::iter::once(1..5).collect() },
        ];
        let mut model = Model::new(Config::with_deadline(DEADLINE), &regions, seed);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for event in events {
                model.log.push(format!("{:?} {event:?}", model.now));
                apply(&mut model, event);
            }
            assert_settles(&mut model);
        }));
        if let Err(panic) = outcome {
            println!("{}", model.log.join("\n"));
            std::panic::resume_unwind(panic);
        }
        let stats = model.transfer.stats();
        prop_assert_eq!(stats.waited, stats.woken + stats.given_up + model.forgotten);
    }
}
