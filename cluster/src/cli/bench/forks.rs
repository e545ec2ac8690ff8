//! Measures single forks: on the node that the CLI is connected to, on nodes that have the image, and on nodes that have none
//! of it.

use std::time::{Duration, Instant};

use types::{MachineId, NodeId};

use super::error::BenchError;
use super::figure::Trips;
use super::plan::Scale;
use super::session::Session;
use super::setup::Host;
use crate::cli::error::CliError;
use api::wire::{ForkRequest, ForkSource, Residency};

/// Number of untimed warm-up rounds, in which the nodes learn how many workers to prebuild.
const WARM_UP: usize = 2;
/// Minimum number of rounds, however long they take.
const ROUNDS_MIN: usize = 5;
/// Pause between rounds, so that the next fork finds a prebuilt worker.
const PAUSE: Duration = Duration::from_millis(20);
/// Time to wait after removing an image, because the node frees the image's memory about a second later.
const IMAGE_RELEASE_DELAY: Duration = Duration::from_millis(1_500);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Builds a request for `count` machines.
pub(super) fn fork_request(from: &ForkSource, count: u64, on: Option<&Host>) -> ForkRequest {
    let on = on.map(|host| host.id.to_string());
    ForkRequest { count, on, ..ForkRequest::of(from.clone()) }
}

/// The samples of all rounds.
#[derive(Default)]
pub(super) struct Rounds {
    /// Round-trip times of a trivial API request, as a baseline.
    pub(super) requests: Vec<Duration>,
    /// Timings of the forks that named no target node, so that the connected node chose where to run them.
    pub(super) here: Trips,
    /// The node on which the last fork in `here` ran, if the cluster reports it.
    pub(super) ran_on: Option<NodeId>,
    /// Timings of the forks on each of the other nodes, in the order in which those nodes were passed to `rounds`.
    pub(super) others: Vec<Result<Trips, CliError>>,
}

/// Runs rounds of a trivial request, a local fork and a fork on each of `others`, so that all see the same conditions.
pub(super) async fn rounds(
    session: &mut Session<'_>,
    from: &ForkSource,
    others: &[&Host],
    scale: &Scale,
) -> Result<Rounds, CliError> {
    let mut rounds = Rounds { others: others.iter().map(|_| Ok(Trips::default())).collect(), ..Rounds::default() };
    let began = Instant::now();
    for round in 0..WARM_UP + scale.rounds {
        if round >= WARM_UP + ROUNDS_MIN && began.elapsed() > scale.rounds_budget {
            break;
        }
        let counts = round >= WARM_UP;
        let (_, request) = session.timed(session.client().whoami()).await?;
        let (response, took) = session.fork(fork_request(from, 1, None)).await?;
        let mut machines: Vec<MachineId> = response.children.iter().map(|child| child.id).collect();
        if counts {
            rounds.requests.push(request);
            rounds.here.add(&response, took);
            rounds.ran_on = response.children.first().and_then(|child| child.node);
        }
        for (host, of_it) in others.iter().zip(&mut rounds.others) {
            let Ok(trips) = of_it else { continue };
            match session.fork(fork_request(from, 1, Some(host))).await {
                Ok((response, took)) => {
                    machines.extend(response.children.iter().map(|child| child.id));
                    if counts {
                        trips.add(&response, took);
                    }
                }
                Err(error) => {
                    session.check()?;
                    *of_it = Err(error);
                }
            }
        }
        session.kill(&machines).await?;
        session.pause(PAUSE).await?;
    }
    Ok(rounds)
}

/// Timings of forks on a node that has none of the image yet.
#[derive(Default)]
pub(super) struct Firsts {
    pub(super) trips: Trips,
    /// Times until all of the image's memory had arrived, in microseconds.
    pub(super) settled_us: Vec<u64>,
}

/// Times cold forks: repeatedly forks one of the benchmark's images on a node, and then removes that node's copy of the image.
/// With `is_kept`, the node keeps the last copy.
pub(super) async fn firsts(
    session: &mut Session<'_>,
    image: &str,
    host: &Host,
    is_kept: bool,
    scale: &Scale,
) -> Result<Firsts, CliError> {
    let (from, on) = (ForkSource::Image(image.to_owned()), host.id.to_string());
    let (mut firsts, began) = (Firsts::default(), Instant::now());
    for round in 0..scale.firsts {
        if round > 0 {
            if began.elapsed() > scale.firsts_budget {
                break;
            }
            session.forget_on(image, &on).await?;
            session.pause(IMAGE_RELEASE_DELAY).await?;
        }
        let (response, took) = session.fork(fork_request(&from, 1, Some(host))).await?;
        let machines: Vec<MachineId> = response.children.iter().map(|child| child.id).collect();
        let residency = settled(session, &machines, host).await?;
        session.kill(&machines).await?;
        // Discard samples that fetched nothing: the memory was already there, from another image or not yet freed.
        if let Some(settled_us) = residency.settled_after_us.filter(|_| residency.wire_bytes > 0) {
            firsts.trips.add(&response, took);
            firsts.settled_us.push(settled_us);
        }
    }
    if !is_kept {
        session.forget_on(image, &on).await?;
    }
    Ok(firsts)
}

/// Waits until all memory of a machine's image has arrived on its node.
async fn settled(session: &Session<'_>, machines: &[MachineId], host: &Host) -> Result<Residency, CliError> {
    let late = || BenchError::NotSettled { node: host.name.clone(), timeout_s: SETTLE_TIMEOUT.as_secs() };
    let machine = machines.first().ok_or_else(late)?;
    let began = Instant::now();
    while began.elapsed() < SETTLE_TIMEOUT {
        let (shown, _) = session.timed(session.client().machine(&machine.to_string())).await?;
        if let Some(residency) = shown.residency.filter(|residency| residency.is_settled) {
            return Ok(residency);
        }
        session.pause(POLL_INTERVAL).await?;
    }
    Err(late().into())
}
