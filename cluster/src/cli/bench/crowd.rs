//! Measures batches: many machines forked at once.

use std::time::{Duration, Instant};

use types::MachineId;

use super::error::BenchError;
use super::figure::{Control, Figure};
use super::forks::fork_request;
use super::plan::Scale;
use super::samples::{Samples, fits};
use super::session::Session;
use super::setup::{Host, Setup};
use crate::cli::error::CliError;
use api::ErrorCode;
use api::client::ClientError;
use api::wire::{ForkRequest, ForkSource};

/// Minimum batch size. A smaller batch would reveal no more than a single fork does.
const BATCH_MIN: u64 = 8;
/// Pause between batches, because a node responds to a kill request before it has cleaned up the machines.
const PAUSE: Duration = Duration::from_millis(500);

/// For each batch of forks, the time until all of its machines were running.
struct Crowds {
    /// Number of machines in each batch.
    count: u64,
    took: Vec<Duration>,
}

/// Forks many machines at once on the nodes that have the image, so that no node has to fetch it.
pub(super) async fn measure(
    session: &mut Session<'_>,
    setup: &Setup,
    from: &ForkSource,
    others: &[&Host],
    control: &Control,
    scale: &Scale,
) -> Result<Figure, CliError> {
    let hosts = hosts(setup, others);
    // Shrink the batch to fit the time budget if forks are slow. They take seconds on hosts whose KVM emulates guest kernels.
    let wanted = setup.room(scale.crowd).min(fits(scale.crowds_budget / 3, control.p50_us).max(BATCH_MIN));
    let is_guest = setup.template.is_none();
    let requests = |count: u64, is_warm: bool| {
        // Have probe guests verify their memory only in the untimed warm-up batch, because verification takes longer than the
        // fork.
        let (shares, verify) = (shares(count, hosts.len()), is_guest && !is_warm);
        hosts.iter().zip(shares).map(|(host, share)| ForkRequest { verify, ..fork_request(from, share, *host) }).collect()
    };
    let crowds = crowds(session, wanted, requests, scale).await?;
    let what = match hosts.len() {
        1 => format!("{} forks at once", crowds.count),
        nodes => format!("{} forks at once on {nodes} nodes", crowds.count),
    };
    let method = if is_guest {
        "From the request until every machine has run its first instruction. An untimed batch of the same size has verified \
         their memory."
    } else {
        "From the request until every machine accepts programs. Children of a template that has nothing to do start at their first \
         use, which then takes as long as a single fork."
    };
    Ok(Figure::new("fan-out", what, method, &Samples::of(&crowds.took)).with_control(control))
}

/// Returns the nodes to fork on, at least one. `None` leaves the choice to the receiving node.
fn hosts<'a>(setup: &'a Setup, others: &[&'a Host]) -> Vec<Option<&'a Host>> {
    let Setup { here, template, .. } = setup;
    let others = others.iter().copied().map(Some);
    let here = match (template.is_some() && here.is_in_cluster, here.has_template) {
        (false, _) => Some(None),
        (true, true) => Some(Some(here)),
        (true, false) => None,
    };
    let hosts: Vec<_> = here.into_iter().chain(others).take(usize::try_from(BATCH_MIN).unwrap_or(usize::MAX)).collect();
    if hosts.is_empty() { vec![None] } else { hosts }
}

/// Splits a batch evenly among nodes.
fn shares(count: u64, among: usize) -> impl Iterator<Item = u64> {
    let among = among.max(1) as u64;
    (0..among).map(move |index| count / among + u64::from(index < count % among))
}

/// Forks several batches of `wanted` machines, and halves the size if they do not fit.
async fn crowds(
    session: &mut Session<'_>,
    wanted: u64,
    requests: impl Fn(u64, bool) -> Vec<ForkRequest>,
    scale: &Scale,
) -> Result<Crowds, CliError> {
    let (mut crowds, began) = (Crowds { count: wanted, took: Vec::new() }, Instant::now());
    // The first batch is a warm-up, for which the nodes have to build workers.
    let mut is_warm = false;
    while crowds.took.len() < scale.crowds && (crowds.took.is_empty() || began.elapsed() < scale.crowds_budget) {
        if crowds.count < BATCH_MIN {
            return Err(BenchError::NoRoom { room: crowds.count }.into());
        }
        let asked = requests(crowds.count, is_warm);
        match session.fork_all(&asked).await {
            Ok((answers, took)) => {
                let machines: Vec<MachineId> =
                    answers.iter().flat_map(|response| &response.children).map(|child| child.id).collect();
                session.kill(&machines).await?;
                if std::mem::replace(&mut is_warm, true) {
                    crowds.took.push(took);
                }
            }
            Err(error) if is_full(&error) => {
                session.check()?;
                session.kill_all().await?;
                crowds = Crowds { count: crowds.count / 2, took: Vec::new() };
            }
            Err(error) => return Err(error),
        }
        session.pause(PAUSE).await?;
    }
    Ok(crowds)
}

/// Returns whether the fork failed for lack of room, so that a smaller batch may succeed.
fn is_full(error: &CliError) -> bool {
    match error {
        CliError::Client(ClientError::Refused { body, .. }) => body.is_one_of(&[ErrorCode::NoPlace, ErrorCode::Exhausted]),
        _ => matches!(error.downcast_ref::<BenchError>(), Some(BenchError::Few { .. })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_split_evenly() {
        assert_eq!(shares(100, 3).collect::<Vec<_>>(), [34, 33, 33]);
        assert_eq!(shares(BATCH_MIN, 8).collect::<Vec<_>>(), [1; 8]);
        assert_eq!(shares(7, 0).sum::<u64>(), 7);
    }
}
