//! One round: starts the workload, injects faults, undoes them and runs the checks.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use futures_util::future::OptionFuture;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use types::time::milliseconds;

use crate::cluster::Cluster;
use crate::faults::{self, Class, Fault};
use crate::leaks::LeakCheck;
use crate::watch::Watch;
use crate::workload::{Outcome, Recovery, Workload};

/// Timeout for the cluster to become healthy after all faults are undone.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum extra time for which a fault stays injected if it has had no effect by its planned end.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// On average, one in this many rounds tries to inject a second fault.
const DOUBLE_EVERY: usize = 5;

/// The plan of a round: the faults to inject, and the random generator for the workload.
pub(crate) struct Plan {
    round: u32,
    pub(crate) faults: Vec<Fault>,
    /// Random generator for the workload.
    rng: Rng,
}

/// Results of a round.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) round: u32,
    pub(crate) faults: Vec<Fault>,
    /// A description of each fault and its observed effect.
    pub(crate) about: Vec<String>,
    pub(crate) took_ms: u64,
    /// Time from undoing the faults until all nodes reported a healthy cluster.
    pub(crate) whole_after_ms: u64,
    /// Longest time without a response from a node that a fault hit. `others_silent_ms` covers the remaining nodes.
    pub(crate) victims_silent_ms: u64,
    pub(crate) others_silent_ms: u64,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
    /// Descriptions of the faults that had no effect. Such a fault shows a weakness of this tool, not a bug in the cluster.
    #[serde(skip)]
    pub(crate) idle: Vec<String>,
    /// Whether the cluster recovered, so that another round can run.
    pub(crate) is_whole: bool,
}

/// Reason why a round was aborted.
#[derive(derive_more::From)]
enum Stuck {
    /// The cluster did not recover after all faults were undone.
    Cluster(anyhow::Error),
    #[from]
    Other(anyhow::Error),
}

/// Runs a round.
pub(crate) async fn run(
    cluster: &Cluster,
    workload: &Workload,
    leak_check: &mut LeakCheck,
    Plan { round, mut faults, mut rng }: Plan,
) -> Result<Report> {
    let began = Instant::now();
    let loses_data = faults.iter().any(Fault::loses_data);

    // The chain has its own generator, so that it does not affect the round's other choices.
    let mut chain = workload.plan_chain(round, Rng::with_seed(!rng.get_seed()), !faults[0].corrupts_packs());
    let mut before = chain.grow(cluster).await;
    before.add(workload.prepare(cluster, round, &mut faults[0]).await);

    // A corrupt pack may be part of the counter's only save.
    let mut counter = None;
    if !faults[0].corrupts_packs() {
        match workload.start_counter(cluster, round, faults[0].victims[0]).await {
            Ok(started) => counter = Some(started),
            Err(failure) => before.note(failure, true),
        }
    }

    let builds = match &faults[0] {
        // The new template could lose data before it has a second copy.
        fault if fault.corrupts_packs() => Some(false),
        fault => (fault.class == Class::BucketDown).then_some(true),
    };
    let recovery = Recovery::pending(cluster);
    let watch = Watch::start(cluster);
    let mut work_rng = rng.fork();
    let work = async {
        let running = workload.run(cluster, round, builds, &mut work_rng, &recovery);
        let counting = OptionFuture::from(counter.as_ref().map(|counter| counter.run(cluster, &recovery, faults.len() == 1)));
        let (mut outcome, chain_outcome, counted) = tokio::join!(running, chain.finish(cluster), counting);
        outcome.add(chain_outcome);
        outcome.add(counted.unwrap_or_default());
        outcome
    };
    let breaking = async {
        let each = faults.iter().map(|fault| run_fault(cluster, workload, fault, &faults));
        let seen = futures_util::future::join_all(each).await;
        // Restore all hosts: two concurrent faults may have interfered with each other, so that undoing each left some effect
        // behind.
        faults::restore(cluster).await?;
        let healed = Instant::now();
        cluster.start().await.map_err(Stuck::Cluster)?;
        cluster.wait_healthy(HEALTHY_TIMEOUT).await.map_err(Stuck::Cluster)?;
        recovery.mark_done();
        Ok((seen, healed.elapsed()))
    };
    // Abandon the workload if the cluster cannot recover.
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
    outcome.violations.extend(watch.stale_read());
    drop(watch);
    let (mut about, mut idle) = (Vec::new(), Vec::new());
    for (fault, (seen, provoked)) in faults.iter().zip(seen) {
        outcome.add(provoked);
        match seen {
            Ok(seen) => about.push(format!("{}: {seen}", fault.describe(cluster))),
            Err(error) => idle.push(format!("{} had no effect: {error:#}", fault.describe(cluster))),
        }
    }
    outcome.violations.extend(before.violations.into_iter().chain(idle.iter().cloned()));
    if loses_data {
        // Delete the last job and wait for the templates to be stored again. The data loss may have destroyed one of the two
        // copies of that job's outputs, and a later loss could destroy the other.
        workload.recover(cluster, &recovery, &mut outcome).await;
    }
    workload.run_after_recovery(cluster, &mut rng, &mut outcome).await;
    // All faults are undone, so a node that does not respond has crashed on its own.
    let closed = leak_check.close(cluster).await;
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

/// Generates the random plan of a round. The plan depends only on the seed and the round number.
pub(crate) fn plan(classes: &[Class], count: usize, seed: u64, round: u32) -> Plan {
    let mut rng = rng(seed, round);
    let faults = draw(&mut rng, classes, count);
    Plan { round, faults, rng }
}

/// Injects `fault`, which is one of `all`, and undoes it. If the fault has had no effect when it is due to end, it is extended,
/// and extra forks are sent through the affected node until it has one. Returns the fault's observed effect and the outcome of
/// those forks.
async fn run_fault(cluster: &Cluster, workload: &Workload, fault: &Fault, all: &[Fault]) -> (Result<String>, Outcome) {
    let (is_missed, is_over) = (Cell::new(false), Cell::new(false));
    let lasting = async {
        let seen = inject_and_undo(cluster, fault, &is_missed).await;
        is_over.set(true);
        seen
    };
    let provoking = async {
        let others = (0..cluster.hosts.len()).filter(|host| *host != fault.victims[0]);
        let healthy = others.min_by_key(|host| all.iter().any(|fault| fault.victims.contains(host))).unwrap_or(0);
        let mut outcome = Outcome::default();
        while !is_over.get() {
            if is_missed.take() {
                workload.provoke(cluster, fault, healthy, &mut outcome).await;
            }
            sleep(4 * POLL_INTERVAL).await;
        }
        outcome
    };
    tokio::join!(lasting, provoking)
}

async fn inject_and_undo(cluster: &Cluster, fault: &Fault, is_missed: &Cell<bool>) -> Result<String> {
    sleep(Duration::from_millis(fault.begins_after_ms)).await;
    let mut done = fault.inject(cluster).await?;
    if !fault.lasts_while_injected() {
        sleep(fault.lasts()).await;
    }
    let due = Instant::now();
    // If `has_taken_effect` returns an error, stop waiting; `undo` then reports the reason.
    while due.elapsed() < EFFECT_TIMEOUT && !fault.has_taken_effect(cluster, &mut done).await.unwrap_or(true) {
        is_missed.set(true);
        sleep(POLL_INTERVAL).await;
    }
    fault.undo(cluster, &done).await
}

fn rng(seed: u64, round: u32) -> Rng {
    // Multiply the seed by a large odd constant, so that consecutive seeds, which users tend to pick, do not produce the same
    // rounds.
    Rng::with_seed(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(u64::from(round)))
}

fn draw(rng: &mut Rng, classes: &[Class], count: usize) -> Vec<Fault> {
    let first = Fault::draw(rng, classes, count);
    let mut faults = vec![first];
    if rng.usize(..DOUBLE_EVERY) == 0 {
        let second = Fault::draw(rng, classes, count);
        if second.is_compatible_with(&faults[0]) {
            faults.push(second);
        }
    }
    faults
}
