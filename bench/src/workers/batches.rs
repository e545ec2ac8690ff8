//! Rows L3 and L4: the time to fork many children at once.

use std::time::Duration;

use anyhow::{Result, ensure};
use vm::jail::{Jail, Mechanism};
use vm::probe::COMMAND_TIMEOUT;

use super::{BATCH, batch, end, fork_answered, half_full, pool};
use crate::report::{Report, Row, Samples, announce};

const MIB: u64 = 512;
/// Number of children in the larger batch.
const LARGE_BATCH: u32 = 1000;

pub(super) fn hundreds(report: &mut Report, jail: &Jail, quick: bool) -> Result<()> {
    let rounds = if quick { 3 } else { 15 };
    announce("L3: batches with shells ready");
    let (mut firsts, mut repeated) = (Vec::new(), Vec::new());
    {
        let pool = super::pool_for_any_image(crate::floor::open_host()?, jail, BATCH)?;
        let image = half_full(&pool, MIB)?;
        for _ in 0..rounds {
            let (took, children) = batch(&pool, &image)?;
            firsts.push(took);
            end(&pool, children, BATCH as usize)?;
        }
    }
    {
        let pool = pool(jail, 2 * BATCH)?;
        let image = half_full(&pool, MIB)?;
        for round in 0..rounds + 2 {
            let (took, children) = batch(&pool, &image)?;
            if round >= 2 {
                ensure!(children.iter().all(|(_, times)| times.was_prepared), "a fork did not use its prepared worker");
                repeated.push(took);
            }
            drop(children);
            std::thread::sleep(vm::pool::BURST_TIME);
            ensure!(pool.wait_for_prepared(&image, COMMAND_TIMEOUT), "timed out waiting for prepared workers");
            ensure!(pool.wait_for_workers(2 * BATCH as usize, COMMAND_TIMEOUT), "timed out waiting for workers to exit");
        }
    }
    add(report, "L3", &format!("{BATCH} children, all answered, shells ready"), &firsts, 25.0);
    add(report, "L3", &format!("{BATCH} children, all answered, prepared for a batch that came before"), &repeated, 25.0);
    announce("L3: batches without shells");
    unprepared(report, jail, ("L3", &format!("{BATCH} children, all answered, without shells")), (BATCH, rounds), 100.0)
}

pub(super) fn thousands(report: &mut Report, jail: &Jail, quick: bool) -> Result<()> {
    announce("L4: a thousand children");
    let what = format!("{LARGE_BATCH} children, all answered, all alive, without shells");
    unprepared(report, jail, ("L4", &what), (LARGE_BATCH, if quick { 1 } else { 5 }), 1000.0)
}

/// Measures batches without prebuilt workers, alternating with variants that each leave out one mechanism.
fn unprepared(
    report: &mut Report,
    jail: &Jail,
    (id, what): (&str, &str),
    (count, rounds): (u32, u32),
    reach_ms: f64,
) -> Result<()> {
    let pools = [pool(jail, 0)?, pool(&Jail::without(Mechanism::ALL.to_vec()), 0)?, super::pool_of_few_builders(jail)?];
    let image = half_full(&pools[0], MIB)?;
    let mut times = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (pool, times) in pools.iter().zip(&mut times) {
            let (took, children) = fork_answered(pool, &image, count, false)?;
            times.push(took);
            ensure!(children.iter().all(|(child, _)| child.ended().is_none()), "a child exited");
            end(pool, children, 0)?;
            // Wait before the next batch, because the kernel is still tearing down the namespaces and cgroups of the exited
            // workers.
            std::thread::sleep(Duration::from_millis(count.into()));
        }
    }
    add(report, id, what, &times[0], reach_ms);
    let [with, without, few] = times.map(|times| Samples::of(&times));
    report.keep(&format!("{id} without shells and jail"), &without);
    report.add(Row::new(id, "  ablation: the same without any jail", &without, Some(with.p50())));
    report.keep(&format!("{id} without shells, one builder for each core"), &few);
    report.add(Row::new(id, "  ablation: one builder for each core in place of three", &few, Some(with.p50())));
    Ok(())
}

fn add(report: &mut Report, id: &str, what: &str, took: &[Duration], reach_ms: f64) {
    let samples = Samples::of(took);
    report.keep(&format!("{id} {what}"), &samples);
    let met = samples.p50() <= reach_ms * 1000.0;
    report.add(Row::new(id, what, &samples, None).with_target(format!("p50 <= {reach_ms} ms"), met));
}
