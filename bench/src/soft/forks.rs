//! Forks of the probe guest into jailed workers on the software CPU, compared with KVM where it is available.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use vm::pool::ForkTimes;
use vm::{Backend, Host};

use crate::report::{Report, Row, Samples, announce};
use crate::workers::{self, BATCH, STAGES, batch, check_answers, end, fork, half_full, pool_on, prepare};

const MIB: u64 = 512;

pub(super) fn run(report: &mut Report, quick: bool) -> Result<()> {
    let soft = || Host::open_for(Backend::Soft).map_err(|error| anyhow!("{error}; {}", error.remedy()));
    let jail = workers::jail_without(&[])?;
    crate::local::warm_host_memory();
    announce("S4: forks with a shell ready");
    let mut pools = vec![pool_on(soft()?, &jail, 2)?];
    match Host::open() {
        Ok(kvm) => pools.push(pool_on(kvm, &jail, 2)?),
        Err(missing) => report.note(format!("S4: no control: {missing}")),
    }
    let images = pools.iter().map(|pool| half_full(pool, MIB)).collect::<Result<Vec<_>>>()?;
    let mut forks = vec![Vec::new(); pools.len()];
    for _ in 0..if quick { 20 } else { 200 } {
        for ((pool, image), forks) in pools.iter().zip(&images).zip(&mut forks) {
            prepare(pool, image)?;
            let children = fork(pool, image, 1)?;
            ensure!(children[0].1.was_prepared, "the fork did not use the prepared worker");
            forks.push(children[0].1);
            check_answers(&children)?;
            // Wait for this child's exit and for the next worker to be built, so that neither disturbs the timing of the other
            // pool's fork.
            prepare(pool, image)?;
            end(pool, children, 2)?;
        }
    }
    let of = |forks: &[ForkTimes], stage: fn(&ForkTimes) -> Duration| Samples::of(&forks.iter().map(stage).collect::<Vec<_>>());
    let firsts: Vec<Samples> = forks.iter().map(|forks| of(forks, |times| times.first)).collect();
    let kvm = firsts.get(1).map(Samples::p50);
    report.keep("S4 fork to first", &firsts[0]);
    let met = firsts[0].p50() <= 250.0 && kvm.is_none_or(|kvm| firsts[0].p50() <= 0.5 * kvm);
    let what = format!("one fork, shell ready, to first instruction, {MIB} MiB; control: on KVM");
    report.add(Row::new("S4", what, &firsts[0], kvm).with_target("<= 250 us, <= 0.5x", met));
    for (name, stage) in STAGES {
        let stage = of(&forks[0], stage);
        report.keep(&format!("S4 {name}"), &stage);
        report.add(Row::new("S4", format!("  of it: {name}"), &stage, None));
    }
    drop((images, pools));

    announce("S5: a hundred children");
    let pool = workers::pool_for_any_image(soft()?, &jail, BATCH)?;
    let image = half_full(&pool, MIB)?;
    let mut answered = Vec::new();
    let mut shares = Vec::new();
    for _ in 0..if quick { 3 } else { 15 } {
        let (took, children) = batch(&pool, &image)?;
        answered.push(took);
        if shares.is_empty() {
            std::thread::sleep(super::SETTLE_TIME);
            for (child, _) in &children {
                shares.push(child.memory().context("reading /proc")?.pss_bytes as f64 / f64::from(1 << 20));
            }
        }
        end(&pool, children, BATCH as usize)?;
    }
    let (answered, shares) = (Samples::of(&answered), Samples::from_us(shares));
    report.keep("S5 answered", &answered);
    report.keep("S5 PSS of an idle probe, MiB", &shares);
    let what = format!("{BATCH} children, all answered, shells ready");
    report.add(Row::new("S5", what, &answered, None).with_target("<= 60 ms", answered.p50() <= 60e3));
    let met = shares.p50() <= 0.5e6 / f64::from(1 << 20);
    report.add(Row::new("S5", "PSS of one of 100 idle probe guests", &shares, None).in_mib().with_target("<= 0.5 MB", met));
    Ok(())
}
