//! Forks of one machine: here, on nodes that have the image, and on nodes that have nothing of it.

use std::time::{Duration, Instant};

use types::{MachineId, NodeId};

use super::error::BenchError;
use super::figure::Trips;
use super::ground::Host;
use super::made::Made;
use super::plan::Scale;
use crate::cli::error::CliError;
use api::wire::{ForkRequest, ForkSource, Residency};

/// Rounds that do not count: nodes learn in them how many worker processes to keep ready.
const WARM_UP: usize = 2;
/// So many rounds are made however long they take.
const LEAST: usize = 5;
/// Between rounds, so that the next fork finds a worker process ready.
const REST: Duration = Duration::from_millis(20);
/// A node lets go of the memory of an image that it has forgotten about a second later.
const FORGOTTEN_AFTER: Duration = Duration::from_millis(1_500);
const SETTLED_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A request for `count` machines.
pub(super) fn order(from: &ForkSource, count: u64, on: Option<&Host>) -> ForkRequest {
    let on = on.map(|host| host.id.to_string());
    ForkRequest {
        from: from.clone(),
        count,
        memory_bytes: None,
        vcpus: None,
        limit_bytes: None,
        verify: false,
        network: false,
        tenant: None,
        on,
        terms: api::wire::Terms::default(),
    }
}

/// What rounds have given.
#[derive(Default)]
pub(super) struct Rounds {
    /// Times of a trivial request.
    pub(super) requests: Vec<Duration>,
    /// Forks on whichever node the request comes to.
    pub(super) here: Trips,
    /// Where the last one of them ran, if the cluster says so.
    pub(super) ran_on: Option<NodeId>,
    /// Forks on other nodes, in their order.
    pub(super) others: Vec<Result<Trips, CliError>>,
}

/// In each round a trivial request, a fork here, and one on each of `others`, so that all of them meet the same conditions.
pub(super) async fn rounds(
    made: &mut Made<'_>,
    from: &ForkSource,
    others: &[&Host],
    scale: &Scale,
) -> Result<Rounds, CliError> {
    let mut rounds = Rounds { others: others.iter().map(|_| Ok(Trips::default())).collect(), ..Rounds::default() };
    let began = Instant::now();
    for round in 0..WARM_UP + scale.rounds {
        if round >= WARM_UP + LEAST && began.elapsed() > scale.rounds_within {
            break;
        }
        let counts = round >= WARM_UP;
        let (_, request) = made.timed(made.client().whoami()).await?;
        let (answer, took) = made.fork(order(from, 1, None)).await?;
        let mut machines: Vec<MachineId> = answer.children.iter().map(|child| child.id).collect();
        if counts {
            rounds.requests.push(request);
            rounds.here.add(&answer, took);
            rounds.ran_on = answer.children.first().and_then(|child| child.node);
        }
        for (host, of_it) in others.iter().zip(&mut rounds.others) {
            let Ok(trips) = of_it else { continue };
            match made.fork(order(from, 1, Some(host))).await {
                Ok((answer, took)) => {
                    machines.extend(answer.children.iter().map(|child| child.id));
                    if counts {
                        trips.add(&answer, took);
                    }
                }
                Err(error) => {
                    made.check()?;
                    *of_it = Err(error);
                }
            }
        }
        made.kill(&machines).await?;
        made.pause(REST).await?;
    }
    Ok(rounds)
}

/// Forks on a node that has nothing of the image.
#[derive(Default)]
pub(super) struct Firsts {
    pub(super) trips: Trips,
    /// Times until all of the image's memory was there, in microseconds.
    pub(super) settled_us: Vec<u64>,
}

/// Has a node fork an image of ours, forget it, and fork it again. It has the image afterwards if `is_kept`.
pub(super) async fn firsts(
    made: &mut Made<'_>,
    image: &str,
    host: &Host,
    is_kept: bool,
    scale: &Scale,
) -> Result<Firsts, CliError> {
    let (from, on) = (ForkSource::Image(image.to_owned()), host.id.to_string());
    let (mut firsts, began) = (Firsts::default(), Instant::now());
    for round in 0..scale.firsts {
        if round > 0 {
            if began.elapsed() > scale.firsts_within {
                break;
            }
            made.forget_on(image, &on).await?;
            made.pause(FORGOTTEN_AFTER).await?;
        }
        let (answer, took) = made.fork(order(&from, 1, Some(host))).await?;
        let machines: Vec<MachineId> = answer.children.iter().map(|child| child.id).collect();
        let residency = settled(made, &machines, host).await?;
        made.kill(&machines).await?;
        // What came from no other node was there already: of another image, or since it was not let go of yet.
        if let Some(settled_us) = residency.settled_after_us.filter(|_| residency.wire_bytes > 0) {
            firsts.trips.add(&answer, took);
            firsts.settled_us.push(settled_us);
        }
    }
    if !is_kept {
        made.forget_on(image, &on).await?;
    }
    Ok(firsts)
}

/// Waits until all memory of a machine's image is on its node.
async fn settled(made: &Made<'_>, machines: &[MachineId], host: &Host) -> Result<Residency, CliError> {
    let late = || BenchError::NotSettled { node: host.name.clone(), within_s: SETTLED_WITHIN.as_secs() };
    let machine = machines.first().ok_or_else(late)?;
    let began = Instant::now();
    while began.elapsed() < SETTLED_WITHIN {
        let (shown, _) = made.timed(made.client().machine(&machine.to_string())).await?;
        if let Some(residency) = shown.residency.filter(|residency| residency.is_settled) {
            return Ok(residency);
        }
        made.pause(LOOK_EVERY).await?;
    }
    Err(late().into())
}
