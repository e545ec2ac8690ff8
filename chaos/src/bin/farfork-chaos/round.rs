//! One round: work begins, something breaks, all is mended, and everything is looked at.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::{self, Class, Fault};
use crate::leaks::Books;
use crate::watch::Watch;
use crate::workload::{Mended, Outcome, Workload};

/// How long the cluster may take to be whole once nothing is broken any more.
const WHOLE_WITHIN: Duration = Duration::from_secs(60);
/// How much longer than it was drawn a fault may last, until it has harmed something.
const STRIKES_WITHIN: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(40);
/// One round in so many has two faults.
const DOUBLE_EVERY: usize = 5;

/// What a round will do.
pub(crate) struct Plan {
    round: u32,
    pub(crate) faults: Vec<Fault>,
    /// What its work is drawn from.
    dice: Rng,
}

/// What was seen in a round.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) round: u32,
    pub(crate) faults: Vec<Fault>,
    /// The same for people, with what one saw of each.
    pub(crate) about: Vec<String>,
    pub(crate) took_ms: u64,
    /// From when nothing was broken any more until all nodes agreed on that.
    pub(crate) whole_after_ms: u64,
    /// The longest time without an answer from a node that a fault was meant for, and from another one.
    pub(crate) victims_silent_ms: u64,
    pub(crate) others_silent_ms: u64,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
    /// Those of the violations that say that a fault did nothing: they tell of the faults, not of the cluster.
    #[serde(skip)]
    pub(crate) idle: Vec<String>,
    /// Whether the cluster came back, so that there can be another round.
    pub(crate) is_whole: bool,
}

/// Why a round did not come to its end.
enum Stuck {
    /// The cluster does not come back, although nothing is broken any more.
    Cluster(anyhow::Error),
    Other(anyhow::Error),
}

impl From<anyhow::Error> for Stuck {
    fn from(error: anyhow::Error) -> Self {
        Self::Other(error)
    }
}

/// Runs a round.
pub(crate) async fn run(
    cluster: &Cluster,
    workload: &Workload,
    books: &mut Books,
    Plan { round, faults, mut dice }: Plan,
) -> Result<Report> {
    let began = Instant::now();
    let loses_data = faults.iter().any(Fault::loses_data);
    let before = if loses_data { workload.secure(cluster, round).await } else { Outcome::default() };
    let mended = Mended::not_yet(cluster);
    let watch = Watch::start(cluster);
    let mut work_dice = dice.fork();
    let work = workload.run(cluster, round, &mut work_dice, &mended);
    let breaking = async {
        let each = faults.iter().map(|fault| suffer(cluster, workload, fault, &faults));
        let seen = futures_util::future::join_all(each).await;
        // Whatever is left: two faults may have got into one another's way.
        faults::restore(cluster).await?;
        let healed = Instant::now();
        cluster.start().await.map_err(Stuck::Cluster)?;
        cluster.whole(WHOLE_WITHIN).await.map_err(Stuck::Cluster)?;
        mended.now();
        Ok((seen, healed.elapsed()))
    };
    // What cannot be mended is not waited for.
    let (mut outcome, (seen, whole_after)) = match tokio::try_join!(async { Ok(work.await) }, breaking) {
        Ok(done) => done,
        Err(Stuck::Other(error)) => return Err(error),
        Err(Stuck::Cluster(error)) => {
            let outcome = Outcome { violations: vec![format!("{error:#}")], ..Outcome::default() };
            let about = faults.iter().map(|fault| fault.describe(cluster)).collect();
            let (took_ms, is_whole) = (milliseconds(began.elapsed()), false);
            let (whole_after_ms, victims_silent_ms, others_silent_ms) = (0, 0, 0);
            return Ok(Report {
                round,
                faults,
                about,
                took_ms,
                whole_after_ms,
                victims_silent_ms,
                others_silent_ms,
                outcome,
                idle: Vec::new(),
                is_whole,
            });
        }
    };
    let silences = watch.silences();
    outcome.violations.extend(watch.older());
    drop(watch);
    let (mut about, mut idle) = (Vec::new(), Vec::new());
    for (fault, (seen, provoked)) in faults.iter().zip(seen) {
        outcome.add(provoked);
        match seen {
            Ok(seen) => about.push(format!("{}: {seen}", fault.describe(cluster))),
            Err(error) => idle.push(format!("{} did nothing: {error:#}", fault.describe(cluster))),
        }
    }
    outcome.violations.extend(before.violations.into_iter().chain(idle.iter().cloned()));
    if loses_data {
        // One copy of its outputs may be gone: the next such fault could take the other.
        workload.recover(cluster, &mended, &mut outcome).await;
    }
    workload.afterwards(cluster, &mut dice, &mut outcome).await;
    // Nothing is broken any more: a node that does not answer now has ended by itself.
    let closed = books.close(cluster).await;
    let is_whole = closed.is_ok();
    outcome.violations.extend(closed.unwrap_or_else(|error| vec![format!("{error:#}")]));
    let is_victim = |host: &usize| faults.iter().any(|fault| fault.victims.contains(host));
    let longest = |wants: bool| {
        let of = silences.iter().enumerate().filter(|(host, _)| is_victim(host) == wants).map(|(_, silence)| *silence);
        milliseconds(of.max().unwrap_or_default())
    };
    Ok(Report {
        round,
        about,
        took_ms: milliseconds(began.elapsed()),
        whole_after_ms: milliseconds(whole_after),
        victims_silent_ms: longest(true),
        others_silent_ms: longest(false),
        faults,
        outcome,
        idle,
        is_whole,
    })
}

/// Draws the round with this number: it depends on the seed and on the number alone.
pub(crate) fn plan(classes: &[Class], count: usize, seed: u64, round: u32) -> Plan {
    let mut dice = dice(seed, round);
    let faults = draw(&mut dice, classes, count);
    Plan { round, faults, dice }
}

/// Does one of `all` faults and undoes it. One that the round's work has missed stays, and machines are forked into it until it has
/// struck. Returns what was seen of it, and what became of those machines.
async fn suffer(cluster: &Cluster, workload: &Workload, fault: &Fault, all: &[Fault]) -> (Result<String>, Outcome) {
    let (is_missed, is_over) = (Cell::new(false), Cell::new(false));
    let lasting = async {
        let seen = last(cluster, fault, &is_missed).await;
        is_over.set(true);
        seen
    };
    let provoking = async {
        let others = (0..cluster.hosts.len()).filter(|host| *host != fault.victims[0]);
        let well = others.min_by_key(|host| all.iter().any(|fault| fault.victims.contains(host))).unwrap_or(0);
        let mut outcome = Outcome::default();
        while !is_over.get() {
            if is_missed.take() {
                workload.provoke(cluster, fault.way_into(well), &mut outcome).await;
            }
            sleep(4 * LOOK_EVERY).await;
        }
        outcome
    };
    tokio::join!(lasting, provoking)
}

async fn last(cluster: &Cluster, fault: &Fault, is_missed: &Cell<bool>) -> Result<String> {
    sleep(Duration::from_millis(fault.begins_after_ms)).await;
    let mut done = fault.inject(cluster).await?;
    // A node with a wrong clock has run for that long already.
    if fault.class != Class::Clock {
        sleep(fault.lasts()).await;
    }
    let due = Instant::now();
    // If it cannot be told, `undo` says why.
    while due.elapsed() < STRIKES_WITHIN && !fault.has_struck(cluster, &mut done).await.unwrap_or(true) {
        is_missed.set(true);
        sleep(LOOK_EVERY).await;
    }
    fault.undo(cluster, &done).await
}

fn dice(seed: u64, round: u32) -> Rng {
    // Far apart, since seeds that people take are near one another.
    Rng::with_seed(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(u64::from(round)))
}

fn draw(dice: &mut Rng, classes: &[Class], count: usize) -> Vec<Fault> {
    let first = Fault::draw(dice, classes, count);
    let mut faults = vec![first];
    if dice.usize(..DOUBLE_EVERY) == 0 {
        let second = Fault::draw(dice, classes, count);
        if second.goes_with(&faults[0]) {
            faults.push(second);
        }
    }
    faults
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
