//! One test for each scheduling rule of the transfer. The model also checks the general invariants after every event.

use std::time::Duration;

use pages::transfer::{Arrival, Config, ConfigError, ExtentId, Region, RequestId, SourceId, Transfer, Urgency, Waiter};
use types::ExtentIndex;

use crate::at;
use crate::model::Model;

const GOOD: Arrival = Arrival::Published { wire_bytes: 65_536 };
const A: SourceId = SourceId(0);
const B: SourceId = SourceId(1);
const C: SourceId = SourceId(2);

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns the default config with two changes: demands always go to the best source, and the stream starts with batches of
/// four extents.
fn config() -> Config {
    Config { explore_one_in: 0, stream_window_first_bytes: 8 * 65_536, ..Config::default() }
}

/// Creates a model with one region of absent extents, and these sources.
fn image(extents: u32, sources: &[SourceId]) -> Model {
    let regions = [Region { extents, absent: std::iter::once(0..extents).collect() }];
    let mut model = Model::new(config(), &regions, 7);
    for source in sources {
        model.add_source(*source);
    }
    model
}

/// Returns the source, urgency and extents of each request in flight.
fn in_flight(model: &Model) -> Vec<(SourceId, Urgency, Vec<u32>)> {
    let plain = |extents: &[ExtentId]| extents.iter().map(|extent| extent.extent.0).collect();
    model.live.values().map(|live| (live.source, live.urgency, plain(&live.awaited))).collect()
}

/// The only request to `source`.
fn request_to(model: &Model, source: SourceId) -> RequestId {
    let of: Vec<RequestId> = model.live.iter().filter(|(_, live)| live.source == source).map(|(id, _)| *id).collect();
    assert_eq!(of.len(), 1, "{:?}", in_flight(model));
    of[0]
}

/// Demands `extent`, and lets `source` respond after `latency`.
fn train(model: &mut Model, source: SourceId, extent: u32, latency: Duration) {
    model.demand(at(extent), Waiter(0));
    model.advance(model.now + latency);
    let request = *model.live.iter().find(|(_, live)| live.source == source).expect("the source has a request").0;
    model.arrived(request, at(extent), GOOD);
}

fn wait(model: &mut Model, time: Duration) {
    model.advance(model.now + time);
}

#[test]
fn waiters_of_an_extent_share_one_request_and_one_wake() {
    let mut model = image(8, &[A]);
    for waiter in 0..32 {
        model.demand(at(3), Waiter(waiter));
        model.demand(at(3), Waiter(waiter));
    }
    assert_eq!(in_flight(&model), [(A, Urgency::Demand, vec![3])]);
    model.arrived(request_to(&model, A), at(3), GOOD);
    assert_eq!((model.woken, model.transfer.stats().demanded), (32, 1));
    // Faults on a present extent and on a nonexistent extent are both resolved at once.
    model.demand(at(3), Waiter(0));
    model.demand(at(8), Waiter(0));
    assert_eq!((model.woken, model.given_up), (33, 1));
}

#[test]
fn demand_is_hedged_to_each_source_once_per_round() {
    let mut model = image(8, &[A, B, C]);
    model.demand(at(3), Waiter(0));
    let first = config().hedge_first;
    wait(&mut model, first - millis(1));
    assert_eq!(model.live.len(), 1);
    wait(&mut model, millis(1));
    assert_eq!(in_flight(&model), [(A, Urgency::Demand, vec![3]), (B, Urgency::Demand, vec![3])]);
    wait(&mut model, 2 * first);
    assert_eq!(model.live.len(), 3);
    wait(&mut model, 8 * first);
    assert_eq!((model.live.len(), model.transfer.stats().hedged), (3, 2));
    // The first good response wins; the other requests are cancelled, and their responses are stale.
    let late = request_to(&model, A);
    model.arrived(request_to(&model, B), at(3), GOOD);
    assert!(model.live.is_empty());
    model.arrived(late, at(3), GOOD);
    assert_eq!((model.woken, model.transfer.stats().stale, model.transfer.stats().published), (1, 1, 1));
}

#[test]
fn hedge_delay_follows_recent_latency() {
    let mut model = image(280, &[A]);
    for extent in 0..150 {
        train(&mut model, A, extent, millis(1));
    }
    assert_eq!(model.transfer.stats().hedge_after, config().hedge_min);
    for extent in 150..280 {
        train(&mut model, A, extent, millis(10));
    }
    assert_eq!(model.transfer.stats().hedge_after, millis(30));
    let patient = Config { hedge_first: Duration::from_secs(60), ..config() };
    let transfer = Transfer::new(patient, &[], 0).unwrap();
    assert_eq!(transfer.stats().hedge_after, config().deadline / 4, "the hedge delay must leave time for several sources");
}

#[test]
fn a_demand_goes_to_the_fastest_and_sometimes_elsewhere() {
    let mut model = image(100, &[A]);
    train(&mut model, A, 0, millis(4));
    model.add_source(B);
    train(&mut model, B, 1, millis(2));
    model.add_source(C);
    train(&mut model, C, 2, millis(3));
    for extent in 3..30 {
        train(&mut model, B, extent, millis(2));
    }
    // Source B becomes slow, so the transfer should switch to the next fastest source.
    for extent in 30..40 {
        model.demand(at(extent), Waiter(0));
        let Some((request, _)) = model.live.iter().find(|(_, live)| live.source == B) else { return };
        let request = *request;
        wait(&mut model, millis(4));
        model.arrived(request, at(extent), GOOD);
    }
    panic!("the slow source is still preferred");
}

#[test]
fn queued_extent_is_demanded_at_once_unless_it_is_next() {
    let mut model = image(8, &[A]);
    model.stream(true);
    assert_eq!(in_flight(&model)[0], (A, Urgency::Stream, vec![0, 1, 2, 3]));
    model.demand(at(0), Waiter(0));
    assert!(model.live.values().all(|live| live.urgency != Urgency::Demand));
    model.demand(at(2), Waiter(1));
    assert_eq!(in_flight(&model).last(), Some(&(A, Urgency::Demand, vec![2])));
    // The extent does not arrive, so it is requested again from the only source.
    wait(&mut model, config().hedge_first);
    assert_eq!(in_flight(&model).last(), Some(&(A, Urgency::Demand, vec![0])));
    assert_eq!(model.transfer.stats().promoted, 2);
    // The first response wakes the waiter, and the other request is cancelled.
    let (batch, demand) = (*model.live.keys().next().unwrap(), *model.live.keys().last().unwrap());
    model.arrived(batch, at(0), GOOD);
    assert!(!model.live.contains_key(&demand) && model.woken == 1);
}

#[test]
fn late_next_extent_is_demanded_from_another_source() {
    let mut model = image(4, &[A]);
    model.stream(true);
    model.add_source(B);
    model.demand(at(0), Waiter(0));
    wait(&mut model, config().hedge_first);
    assert_eq!(in_flight(&model).last(), Some(&(B, Urgency::Demand, vec![0])));
    // The extent is demanded at once if the batch ends without it.
    let mut model = image(4, &[A]);
    model.stream(true);
    model.demand(at(0), Waiter(0));
    model.ended(request_to(&model, A));
    assert_eq!(in_flight(&model)[0], (A, Urgency::Demand, vec![0]));
}

#[test]
fn a_replay_that_fails_keeps_its_order() {
    let mut model = image(64, &[A]);
    model.replay([9, 5, 7, 3].map(at).to_vec());
    let request = request_to(&model, A);
    model.arrived(request, at(5), GOOD);
    model.ended(request);
    assert_eq!(in_flight(&model), [(A, Urgency::Replay, vec![9, 7, 3])]);
}

#[test]
fn demand_pauses_the_stream_but_not_the_replay() {
    let mut model = image(200, &[A]);
    model.stream(true);
    let batches: Vec<RequestId> = model.live.keys().copied().collect();
    model.demand(at(100), Waiter(0));
    for batch in batches {
        while let Some(extent) = model.live.get(&batch).map(|live| live.awaited[0]) {
            model.arrived(batch, extent, GOOD);
        }
    }
    assert_eq!(in_flight(&model), [(A, Urgency::Demand, vec![100])]);
    model.replay(vec![at(150), at(50)]);
    assert_eq!(in_flight(&model), [(A, Urgency::Demand, vec![100]), (A, Urgency::Replay, vec![150, 50])]);
    let demand = model.live.iter().find(|(_, live)| live.urgency == Urgency::Demand).map(|(id, _)| *id);
    model.arrived(demand.unwrap(), at(100), GOOD);
    assert_eq!(in_flight(&model).len(), 1, "the stream should stay paused: the child may fault again");
    wait(&mut model, config().quiet);
    // The working set is requested first, in its recorded order. The stream follows, starting after the demanded extent.
    assert_eq!(in_flight(&model)[0], (A, Urgency::Replay, vec![150, 50]));
    assert_eq!(in_flight(&model)[1].1, Urgency::Stream);
    assert_eq!(in_flight(&model)[1].2[0], 101);
}

#[test]
fn demand_without_a_source_does_not_pause_the_stream() {
    let mut model = image(4, &[A]);
    model.demand(at(0), Waiter(0));
    model.arrived(request_to(&model, A), at(0), Arrival::Absent);
    assert!(model.live.is_empty());
    model.stream(true);
    wait(&mut model, config().quiet);
    assert_eq!(in_flight(&model), [(A, Urgency::Stream, vec![1, 2, 3])]);
    // The source is retried after a pause, because it may have the extent by then.
    wait(&mut model, config().absent_pause);
    assert_eq!(in_flight(&model).last(), Some(&(A, Urgency::Demand, vec![0])));
}

#[test]
fn source_lacking_an_extent_is_retried_after_the_others() {
    let mut model = image(4, &[A, B]);
    model.demand(at(0), Waiter(0));
    model.arrived(request_to(&model, A), at(0), Arrival::Absent);
    model.arrived(request_to(&model, B), at(0), Arrival::Absent);
    assert!(model.live.is_empty());
    wait(&mut model, config().absent_pause - millis(1));
    assert!(model.live.is_empty());
    wait(&mut model, millis(1));
    model.arrived(request_to(&model, A), at(0), GOOD);
    assert_eq!(model.woken, 1);
    // The stream also pauses before it requests an absent extent again.
    let mut model = image(2, &[A]);
    model.stream(true);
    let request = request_to(&model, A);
    model.arrived(request, at(0), Arrival::Absent);
    model.arrived(request, at(1), GOOD);
    assert!(model.live.is_empty());
    wait(&mut model, config().absent_pause);
    assert_eq!(in_flight(&model), [(A, Urgency::Stream, vec![0])]);
}

/// A holder that is still fetching the image fetches missing extents for demands, but not for a stream.
#[test]
fn extent_absent_for_the_stream_is_still_demanded() {
    let mut model = image(4, &[A]);
    model.stream(true);
    let request = request_to(&model, A);
    (0..4).for_each(|extent| model.arrived(request, at(extent), Arrival::Absent));
    assert!(model.live.is_empty());
    model.demand(at(2), Waiter(0));
    assert_eq!(in_flight(&model), [(A, Urgency::Demand, vec![2])]);
    // The source lacks the extent for the demand too.
    model.arrived(request_to(&model, A), at(2), Arrival::Absent);
    assert!(model.live.is_empty());
}

#[test]
fn wrong_data_quarantines_the_source() {
    let mut model = image(64, &[A, B]);
    model.stream(true);
    model.demand(at(60), Waiter(0));
    let demand = *model.live.iter().find(|(_, live)| live.urgency == Urgency::Demand).unwrap().0;
    model.arrived(demand, at(60), Arrival::Wrong);
    assert!(model.quarantined.contains(&A) && model.live.values().all(|live| live.source == B));
    // A's requests move to B. Neither waiting nor reconnecting ends A's quarantine.
    assert!(in_flight(&model).contains(&(B, Urgency::Demand, vec![60])));
    model.remove_source(A);
    model.add_source(A);
    wait(&mut model, Duration::from_secs(5));
    assert!(model.live.values().all(|live| live.source == B));
    assert_eq!(model.transfer.stats().quarantined, 1);
    model.transfer.end_quarantine(A);
    assert!(model.transfer.add_source(Duration::from_secs(5), A));
}

#[test]
fn failing_source_is_suspect_until_it_responds() {
    let mut model = image(64, &[A]);
    train(&mut model, A, 0, millis(1));
    for _ in 0..3 {
        model.demand(at(1), Waiter(0));
        wait(&mut model, millis(15));
        model.ended(request_to(&model, A));
    }
    assert!(model.transfer.sources().all(|(_, source)| source.is_suspect && source.failures == 3));
    // There is no other source, so the failing source is retried after a pause.
    wait(&mut model, millis(50));
    model.arrived(request_to(&model, A), at(1), GOOD);
    assert!(model.transfer.sources().all(|(_, source)| !source.is_suspect));
    // All requests in flight when a connection breaks count as one consecutive failure.
    for extent in 10..20 {
        model.demand(at(extent), Waiter(0));
    }
    wait(&mut model, millis(1));
    for request in model.live.keys().copied().collect::<Vec<_>>() {
        model.ended(request);
    }
    assert!(model.transfer.sources().all(|(_, source)| !source.is_suspect && source.failures == 13));
}

#[test]
fn a_suspect_is_not_asked_while_another_can_be() {
    let mut model = image(64, &[A]);
    for _ in 0..3 {
        model.demand(at(1), Waiter(0));
        wait(&mut model, millis(15));
        model.ended(request_to(&model, A));
    }
    model.add_source(B);
    model.stream(true);
    model.arrived(request_to(&model, B), at(1), GOOD);
    assert!(model.live.values().all(|live| live.source == B));
    // A's back-off is over, and it has the lower ID, but B is still preferred.
    wait(&mut model, millis(100));
    model.demand(at(60), Waiter(0));
    assert!(model.live.values().all(|live| live.source == B));
    // A hedged request still goes to the suspect source A, as a last resort.
    wait(&mut model, config().hedge_first);
    assert!(model.live.values().any(|live| live.source == A));
}

#[test]
fn silent_request_times_out_and_progress_extends_it() {
    let mut model = image(8, &[A]);
    model.stream(true);
    let silent = *model.live.keys().next().unwrap();
    model.add_source(B);
    model.stream(false);
    wait(&mut model, config().stall - millis(1));
    assert!(model.live.contains_key(&silent));
    wait(&mut model, millis(1));
    assert!(model.live.is_empty(), "{:?}", in_flight(&model));
    // A request may take longer while its source serves other requests, but only up to a limit.
    let mut model = image(64, &[A]);
    model.demand(at(0), Waiter(0));
    let silent = request_to(&model, A);
    for extent in 1..=12 {
        model.demand(at(extent), Waiter(1));
        wait(&mut model, millis(900));
        let request = *model.live.keys().last().unwrap();
        model.arrived(request, at(extent), GOOD);
        assert_eq!(model.live.contains_key(&silent), millis(900) * extent < config().progress_timeout, "{extent}");
    }
}

#[test]
fn without_any_source_a_demand_waits_for_one_until_its_deadline() {
    let mut model = image(8, &[]);
    model.demand(at(0), Waiter(0));
    wait(&mut model, Duration::from_secs(20));
    model.demand(at(0), Waiter(1));
    wait(&mut model, Duration::from_secs(10));
    assert_eq!((model.given_up, model.waiting.len()), (1, 1));
    model.add_source(A);
    model.arrived(request_to(&model, A), at(0), GOOD);
    assert_eq!((model.woken, model.given_up), (1, 1));
    model.demand(at(1), Waiter(0));
    model.remove_source(A);
    wait(&mut model, Duration::from_secs(30));
    assert_eq!(model.given_up, 2);
    assert_eq!(model.transfer.next_timeout(), None);
    // A child that has been removed is neither woken nor reported as failed.
    model.demand(at(1), Waiter(3));
    model.forget(Waiter(3));
    assert_eq!(model.transfer.next_timeout(), None);
}

#[test]
fn evicted_extents_are_streamed_only_after_streaming_is_restarted() {
    let mut model = image(4, &[A]);
    model.stream(true);
    while let Some((request, live)) = model.live.iter().next().map(|(id, live)| (*id, live.clone())) {
        model.arrived(request, live.awaited[0], GOOD);
    }
    assert!(model.absent.is_empty());
    for extent in 0..4 {
        model.evict(at(extent));
    }
    assert!(model.live.is_empty());
    model.demand(at(3), Waiter(0));
    model.forget(Waiter(0));
    assert!(model.live.is_empty(), "the only waiter is gone");
    model.replay(vec![at(2)]);
    assert_eq!(in_flight(&model), [(A, Urgency::Replay, vec![2])]);
    model.demand(at(1), Waiter(0));
    assert_eq!(in_flight(&model)[1], (A, Urgency::Demand, vec![1]));
    model.arrived(*model.live.keys().last().unwrap(), at(1), GOOD);
    model.stream(true);
    wait(&mut model, config().quiet);
    assert_eq!(in_flight(&model)[1], (A, Urgency::Stream, vec![3]));
    model.published_otherwise(at(0));
    while let Some((request, live)) = model.live.iter().next().map(|(id, live)| (*id, live.clone())) {
        model.arrived(request, live.awaited[0], GOOD);
    }
    assert_eq!(model.log.iter().filter(|line| line.ends_with("settled")).count(), 2);
}

#[test]
fn an_image_with_nothing_to_fetch_is_settled_at_once() {
    assert_eq!(image(0, &[]).log, ["0ns settled"]);
}

#[test]
fn outstanding_bytes_per_source_are_bounded() {
    let mut model = image(10_000, &[A]);
    model.stream(true);
    let mut most = 0;
    for _ in 0..4_000 {
        wait(&mut model, Duration::from_micros(100));
        let oldest = model.live.iter().next().map(|(id, live)| (*id, live.awaited[0]));
        if let Some((request, extent)) = oldest {
            model.arrived(request, extent, GOOD);
        }
        most = most.max(model.live.values().map(|live| live.awaited.len()).sum());
    }
    // The model checks the upper bound on the window. This assertion checks that the window grew and that extents arrived.
    assert!(most > 8 && model.absent.len() < 8_000, "{most} at once, {} left", model.absent.len());
}

#[test]
fn log_shows_the_protocol() {
    let mut model = image(64, &[A, B]);
    model.demand(at(5), Waiter(9));
    model.arrived(request_to(&model, A), at(5), Arrival::Wrong);
    model.arrived(request_to(&model, B), at(5), GOOD);
    model.replay(vec![at(7), at(6)]);
    model.remove_source(B);
    model.demand(at(6), Waiter(2));
    wait(&mut model, Duration::from_secs(30));
    let said: Vec<&str> = model.log.iter().map(String::as_str).collect();
    assert_eq!(
        said,
        [
            "0ns w9 demands 0:5",
            "0ns send r0 to s0: demand 0:5",
            "0ns r0 0:5 Wrong",
            "0ns quarantine s0: 0:5 did not verify",
            "0ns send r1 to s1: demand 0:5",
            "0ns r1 0:5 Published { wire_bytes: 65536 }",
            "0ns wake at 0:5: w9",
            "0ns send r2 to s1: replay 0:7 0:6",
            "0ns cancel r2",
            "0ns w2 demands 0:6",
            "30s give up 0:6 after 30s: w2",
        ]
    );
}

#[test]
fn invalid_config_is_rejected() {
    let new = |config| Transfer::new(config, &[], 0).map(|_| ());
    assert_eq!(new(Config::default()), Ok(()));
    assert_eq!(new(Config { stall: Duration::ZERO, ..config() }), Err(ConfigError::Zero { knob: "stall" }));
    assert_eq!(new(Config::with_deadline(Duration::ZERO)), Err(ConfigError::Zero { knob: "deadline" }));
    let beyond = Region { extents: 4, absent: std::iter::once(2..9).collect() };
    let transfer = Transfer::new(config(), &[beyond], 0).unwrap();
    assert_eq!(transfer.stats().absent, 2, "extents beyond the region should be ignored");
    assert!(transfer.is_present(at(1)) && !transfer.is_present(ExtentId { region: 0, extent: ExtentIndex(2) }));
}
