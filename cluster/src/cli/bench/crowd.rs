//! Many machines at once.

use std::time::{Duration, Instant};

use types::MachineId;

use super::error::BenchError;
use super::figure::{Control, Figure};
use super::forks::order;
use super::ground::{Ground, Host};
use super::made::Made;
use super::plan::Scale;
use super::samples::{Samples, fits};
use crate::cli::error::CliError;
use api::ErrorCode;
use api::client::ClientError;
use api::wire::{ForkRequest, ForkSource};

/// Fewer at once say nothing that one fork does not.
const LEAST: u64 = 8;
/// Between two crowds: what has ended is cleared up behind the answer.
const REST: Duration = Duration::from_millis(500);

/// Times until all machines of a crowd had answered.
struct Crowds {
    /// Machines of each.
    count: u64,
    took: Vec<Duration>,
}

/// Forks many machines at once, on all nodes that have the image: no other is made to fetch it.
pub(super) async fn measure(
    made: &mut Made<'_>,
    ground: &Ground,
    from: &ForkSource,
    others: &[&Host],
    control: &Control,
    scale: &Scale,
) -> Result<Figure, CliError> {
    let hosts = hosts(ground, others);
    // Where each takes seconds, as where KVM emulates the kernels of guests, fewer are enough.
    let wanted = ground.room(scale.crowd).min(fits(scale.crowds_within / 3, control.p50_us).max(LEAST));
    let is_guest = ground.template.is_none();
    let requests = |count: u64, is_warm: bool| {
        // Machines of the guest prove their memory once. That takes longer than to fork them, so it is not timed.
        let (shares, verify) = (shares(count, hosts.len()), is_guest && !is_warm);
        hosts.iter().zip(shares).map(|(host, share)| ForkRequest { verify, ..order(from, share, *host) }).collect()
    };
    let crowds = crowds(made, wanted, requests, scale).await?;
    let what = match hosts.len() {
        1 => format!("{} forks at once", crowds.count),
        nodes => format!("{} forks at once on {nodes} nodes", crowds.count),
    };
    let method = if is_guest {
        "From the request until every machine has run its first instruction. As many have proved before that they have all of \
         their memory."
    } else {
        "From the request until every machine has its own identity and accepts programs."
    };
    Ok(Figure::new("fan-out", what, method, &Samples::of(&crowds.took)).beside(control))
}

/// The nodes to fork on, of which at least one is chosen by the node that is asked: `None`.
fn hosts<'a>(ground: &'a Ground, others: &[&'a Host]) -> Vec<Option<&'a Host>> {
    let Ground { here, template, .. } = ground;
    let others = others.iter().copied().map(Some);
    let here = match (template.is_some() && here.is_in_cluster, here.has_template) {
        (false, _) => Some(None),
        (true, true) => Some(Some(here)),
        (true, false) => None,
    };
    let hosts: Vec<_> = here.into_iter().chain(others).take(usize::try_from(LEAST).unwrap_or(usize::MAX)).collect();
    if hosts.is_empty() { vec![None] } else { hosts }
}

/// Splits a crowd evenly.
fn shares(count: u64, among: usize) -> impl Iterator<Item = u64> {
    let among = among.max(1) as u64;
    (0..among).map(move |index| count / among + u64::from(index < count % among))
}

/// Forks so many machines at once, several times; fewer if there is no room for them.
async fn crowds(
    made: &mut Made<'_>,
    wanted: u64,
    requests: impl Fn(u64, bool) -> Vec<ForkRequest>,
    scale: &Scale,
) -> Result<Crowds, CliError> {
    let (mut crowds, began) = (Crowds { count: wanted, took: Vec::new() }, Instant::now());
    // The first one does not count: worker processes are built for it.
    let mut is_warm = false;
    while crowds.took.len() < scale.crowds && (crowds.took.is_empty() || began.elapsed() < scale.crowds_within) {
        if crowds.count < LEAST {
            return Err(BenchError::NoRoom { room: crowds.count }.into());
        }
        let asked = requests(crowds.count, is_warm);
        match made.fork_all(&asked).await {
            Ok((answers, took)) => {
                let machines: Vec<MachineId> =
                    answers.iter().flat_map(|answer| &answer.children).map(|child| child.id).collect();
                made.kill(&machines).await?;
                if std::mem::replace(&mut is_warm, true) {
                    crowds.took.push(took);
                }
            }
            Err(error) if is_full(&error) => {
                made.check()?;
                made.kill_all().await?;
                crowds = Crowds { count: crowds.count / 2, took: Vec::new() };
            }
            Err(error) => return Err(error),
        }
        made.pause(REST).await?;
    }
    Ok(crowds)
}

/// Whether fewer machines may find room.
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
    fn a_crowd_is_split_evenly_and_whole() {
        assert_eq!(shares(100, 3).collect::<Vec<_>>(), [34, 33, 33]);
        assert_eq!(shares(LEAST, 8).collect::<Vec<_>>(), [1; 8]);
        assert_eq!(shares(7, 0).sum::<u64>(), 7);
    }
}
