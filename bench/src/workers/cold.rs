//! Row L2: the time of a fork without a prebuilt worker. It alternates with two baselines: the raw KVM calls, and forks with
//! parts of the jail disabled.

use std::time::Duration;

use anyhow::{Result, ensure};
use vm::jail::{Jail, Mechanism};
use vm::pool::ForkTimes;

use super::{check_answers, end, fork, half_full, pool};
use crate::floor;
use crate::report::{Report, Row, Samples, announce};

const MIB: u64 = 512;
const NAMESPACES: [Mechanism; 5] = [
    Mechanism::UserNamespace,
    Mechanism::PidNamespace,
    Mechanism::MountNamespace,
    Mechanism::IpcNamespace,
    Mechanism::UtsNamespace,
];
const LEFT_OUT: [(&str, &[Mechanism]); 4] = [
    ("control groups", &[Mechanism::ControlGroup]),
    ("seccomp", &[Mechanism::Seccomp]),
    ("namespaces", &NAMESPACES),
    ("any jail", Mechanism::ALL),
];

pub(super) fn run(report: &mut Report, jail: &Jail, quick: bool) -> Result<()> {
    announce("L2: forks with no shell ready");
    let mut pools = vec![pool(jail, 0)?];
    for (_, mechanisms) in LEFT_OUT {
        pools.push(pool(&Jail::without(mechanisms.iter().copied()), 0)?);
    }
    let image = half_full(&pools[0], MIB)?;
    let (mut forks, mut floors) = (vec![Vec::new(); pools.len()], Vec::new());
    for _ in 0..if quick { 20 } else { 200 } {
        let bare = floor::sample(MIB, Duration::ZERO)?;
        floors.push(bare.build + bare.total());
        for (pool, forks) in pools.iter().zip(&mut forks) {
            let children = fork(pool, &image, 1)?;
            ensure!(!children[0].1.had_shell, "the fork found a shell although none should be prebuilt");
            forks.push(children[0].1);
            check_answers(&children)?;
            end(pool, children, 0)?;
        }
    }
    let of = |forks: &[ForkTimes], stage: fn(&ForkTimes) -> Duration| Samples::of(&forks.iter().map(stage).collect::<Vec<_>>());
    let (firsts, shells, floors) =
        (of(&forks[0], |times| times.first), of(&forks[0], |times| times.shell), Samples::of(&floors));
    report.keep("L2 fork to first, no shell", &firsts);
    report.keep("L2 building the shell", &shells);
    report.keep("L2 bare VM and fork", &floors);
    let what = format!("one fork, no shell ready, to first instruction, {MIB} MiB");
    report.add(Row::new("L2", what, &firsts, Some(floors.p50())).with_target("p50 <= 2 ms", firsts.p50() <= 2000.0));
    report.add(Row::new("L2", "  of it: building the shell", &shells, None));
    report.add(Row::new("L2", "  KVM's calls alone, in an existing process", &floors, None));
    for ((name, _), forks) in LEFT_OUT.iter().zip(&forks[1..]) {
        let without = of(forks, |times| times.first);
        report.keep(&format!("L2 without {name}"), &without);
        report.add(Row::new("L2", format!("  ablation: without {name}"), &without, Some(firsts.p50())));
    }
    // Drop in reverse order: each pool moved this process into a cgroup inside that of the previous pool.
    pools.into_iter().rev().for_each(drop);
    Ok(())
}
