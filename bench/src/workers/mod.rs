//! `bench workers`: rows L1 to L5 and L7 of docs/performance/benchmarks.md. Machines run in jailed workers from a pool like a node's. A
//! *shell* is a prebuilt worker.

mod batches;
mod cold;
mod memory;

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use types::{MachineId, MemorySize, PAGE_SIZE};
use vm::jail::{Jail, Mechanism};
use vm::pool::{ForkOptions, ForkTimes, Jailed, PoolError, Settings};
use vm::probe::{self, COMMAND_TIMEOUT, Command};
use vm::{Class, Host, Image, Pool};

use crate::report::{Report, Row, Samples, announce};
use crate::{beside, floor, proof};

/// Number of children in the smaller batch and in the memory measurement.
pub(crate) const BATCH: u32 = 100;
/// Number of pages that each child of a batch checksums.
const ANSWER_PAGES: u64 = 4;

type Measure = fn(&mut Report, &Jail, bool) -> Result<()>;
/// The measurements by row ID, in the order in which they run. L5 (memory per child) runs before the batches, because memory
/// that the kernel is still freeing after a large batch would distort it.
const ROWS: [(&str, Measure); 6] = [
    ("L1", single_forks),
    ("L1", ablations),
    ("L2", cold::run),
    ("L5", memory::run),
    ("L3", batches::hundreds),
    ("L4", batches::thousands),
];

pub(crate) fn run(
    json: Option<&Path>,
    quick: bool,
    others: &beside::Programs,
    without: &[String],
    rows: &[String],
) -> Result<()> {
    let host = floor::open_host()?;
    let mut report = Report::new(&host, quick);
    let jail = jail_without(without)?;
    if !without.is_empty() {
        report.note(format!("the jail was incomplete: without {}", without.join(", ")));
    }
    if !rustix::process::geteuid().is_root() {
        report.note("this user is not root: workers have no cgroups and no separate user IDs");
    }
    crate::local::warm_host_memory();
    for (_, measure) in ROWS.iter().filter(|(id, _)| rows.is_empty() || rows.iter().any(|row| row == id)) {
        measure(&mut report, &jail, quick)?;
    }
    beside::compare(&mut report, &jail, quick, others)?;
    report.finish(json)
}

static POOLS: AtomicU32 = AtomicU32::new(0);

pub(crate) fn pool(jail: &Jail, shells_max: u32) -> Result<Pool> {
    pool_on(floor::open_host()?, jail, shells_max)
}

/// Opens a worker pool, configured as on a node, that keeps at most `shells_max` shells (prebuilt workers).
pub(crate) fn pool_on(host: Host, jail: &Jail, shells_max: u32) -> Result<Pool> {
    open_pool(host, jail, 1, shells_max)
}

/// Opens a worker pool that never prepares workers for a specific image, so every batch is as slow as the first batch of an
/// image.
pub(crate) fn pool_for_any_image(host: Host, jail: &Jail, shells_max: u32) -> Result<Pool> {
    open_pool(host, jail, 0, shells_max)
}

fn open_pool(host: Host, jail: &Jail, shells_min: u32, shells_max: u32) -> Result<Pool> {
    Pool::open(host, settings(jail, shells_min, shells_max)?).map_err(with_remedy)
}

/// Opens a worker pool that prebuilds no workers, and that builds at most one worker per core at a time.
fn pool_of_few_builders(jail: &Jail) -> Result<Pool> {
    Pool::open(floor::open_host()?, Settings { helpers_per_builder: 0, ..settings(jail, 1, 0)? }).map_err(with_remedy)
}

fn settings(jail: &Jail, shells_min: u32, shells_max: u32) -> Result<Settings> {
    let program = std::env::current_exe()?;
    // Each pool needs its own name, because a pool kills whatever it finds in cgroups of its name.
    let number = POOLS.fetch_add(1, Ordering::Relaxed);
    let groups = rustix::process::geteuid().is_root().then(|| format!("bench-{}-{number}", std::process::id()));
    Ok(Settings { groups, jail: jail.clone(), shells_min, shells_max, ..Settings::new(program, [OsString::from("zygote")]) })
}

pub(crate) fn jail_without(names: &[String]) -> Result<Jail> {
    let named = |name: &String| -> Result<Vec<Mechanism>> {
        if name == "all" {
            return Ok(Mechanism::ALL.to_vec());
        }
        let found = Mechanism::ALL.iter().copied().find(|mechanism| format!("{mechanism:?}").eq_ignore_ascii_case(name));
        Ok(vec![found.with_context(|| format!("unknown jail mechanism {name}; expected one of {:?}", Mechanism::ALL))?])
    };
    let left_out: Vec<Vec<Mechanism>> = names.iter().map(named).collect::<Result<_>>()?;
    Ok(Jail::without(left_out.into_iter().flatten()))
}

fn with_remedy(error: PoolError) -> anyhow::Error {
    anyhow!("{error}; {}", error.remedy())
}

/// Creates an image with half of its memory written.
pub(crate) fn half_full(pool: &Pool, mib: u64) -> Result<Arc<Image>> {
    let memory = MemorySize::from_mib(mib)?;
    let parent = pool.boot_probe(Class::new(memory, 1)?, proof::new_id()).map_err(with_remedy)?;
    let count = probe::work_pages(memory).min(memory.bytes() / PAGE_SIZE / 2);
    let [filled, ..] =
        parent.call(0, Command::Fill { first: probe::first_work_page(), count, epoch: 1 }).map_err(with_remedy)?;
    ensure!(filled == count, "the parent filled {filled} of {count} pages");
    Ok(parent.freeze().map_err(with_remedy)?.image)
}

pub(crate) fn fork(pool: &Pool, image: &Arc<Image>, count: u32) -> Result<Vec<(Jailed, ForkTimes)>> {
    let ids: Vec<MachineId> = (0..count).map(|_| proof::new_id()).collect();
    let forked = pool.fork(image, &ids, ForkOptions::default());
    forked.into_iter().map(|forked| forked.map_err(with_remedy)).collect()
}

/// Waits until the pool has prepared a worker for the image. A node normally has such a worker for every fork of an image but
/// the first.
pub(crate) fn prepare(pool: &Pool, image: &Arc<Image>) -> Result<()> {
    pool.expect(image.class(), 1);
    if !pool.wait_for_prepared(image, Duration::ZERO) {
        check_answers(&fork(pool, image, 1)?)?;
    }
    ensure!(pool.wait_for_prepared(image, COMMAND_TIMEOUT), "timed out waiting for a prepared worker");
    // Let the worker go to sleep before the clock starts, as on a node that is not refilling its pool.
    std::thread::sleep(Duration::from_millis(2));
    Ok(())
}

/// Waits until the pool has a generic prebuilt worker, which is not prepared for any specific image.
fn prepare_shell(pool: &Pool, image: &Arc<Image>) -> Result<()> {
    pool.expect(image.class(), 1);
    ensure!(pool.wait_for_shells(image.class(), 1, COMMAND_TIMEOUT), "timed out waiting for a shell");
    std::thread::sleep(Duration::from_millis(2));
    Ok(())
}

/// Computes the checksum that each child must return for its first pages.
fn expected_answer() -> u64 {
    let first = probe::first_work_page().0;
    let bytes: Vec<u8> = (first..first + ANSWER_PAGES).flat_map(|page| probe::fill_page(types::PageIndex(page), 1)).collect();
    probe::checksum(&bytes)
}

pub(crate) fn check_answers(children: &[(Jailed, ForkTimes)]) -> Result<()> {
    let checksum = Command::Checksum { first: probe::first_work_page(), count: ANSWER_PAGES };
    for (child, _) in children {
        child.post(0, checksum).map_err(with_remedy)?;
    }
    let expected = expected_answer();
    for (child, _) in children {
        let [sum, ..] = child.answer(0).map_err(with_remedy)?;
        ensure!(sum == expected, "a child's memory differs from its image");
    }
    Ok(())
}

/// Kills children, and waits until only `left` workers remain.
pub(crate) fn end(pool: &Pool, children: Vec<(Jailed, ForkTimes)>, left: usize) -> Result<()> {
    drop(children);
    ensure!(pool.wait_for_workers(left, COMMAND_TIMEOUT), "timed out waiting for workers to exit");
    Ok(())
}

/// Measures rows L1 and L7: one fork at a time, with a prebuilt worker ready and one machine running. The baseline, measured
/// alternately, is a fork made of only the raw system calls.
fn single_forks(report: &mut Report, jail: &Jail, quick: bool) -> Result<()> {
    let n = if quick { 20 } else { 200 };
    // Keep two shells (prebuilt workers): one that suits any image, and one prepared for a specific image.
    let with_shells = pool(jail, 2)?;
    let with_one = pool(jail, 1)?;
    let mut sizes = Vec::new();
    for mib in [64, 512, 4096] {
        if with_shells.host().check_memory(MemorySize::from_mib(mib)?).is_err() {
            report.note(format!("L1 at {mib} MiB: not measurable here: the host has less memory"));
            continue;
        }
        announce(&format!("L1: an image of {mib} MiB, half of it written"));
        sizes.push(Size { mib, image: half_full(&with_shells, mib)?, forks: Vec::new(), floors: Vec::new() });
    }
    announce("L1: forks with a shell ready");
    let mut unprepared = Vec::new();
    for _ in 0..n {
        for size in &mut sizes {
            size.floors.push(floor::sample(size.mib, Duration::ZERO)?.total());
            prepare(&with_shells, &size.image)?;
            let children = fork(&with_shells, &size.image, 1)?;
            size.forks.push(children[0].1);
            ensure!(children[0].1.was_prepared, "the fork did not use the prepared worker");
            check_answers(&children)?;
            if size.mib == 512 {
                prepare_shell(&with_one, &size.image)?;
                let children = fork(&with_one, &size.image, 1)?;
                ensure!(children[0].1.had_shell && !children[0].1.was_prepared, "the fork did not use the unprepared shell");
                unprepared.push(children[0].1.first);
                check_answers(&children)?;
            }
            let shells: u32 = with_shells.shelves().iter().map(|shelf| shelf.ready + shelf.building).sum();
            drop(children);
            ensure!(
                with_shells.wait_for_workers(shells as usize + 1, COMMAND_TIMEOUT),
                "timed out waiting for workers to exit"
            );
        }
    }
    let mut medians = Vec::new();
    for size in &sizes {
        medians.push((size.mib, size.report(report)));
    }
    if let [(_, smallest), .., (mib, largest)] = &medians[..] {
        let met = largest.p50() <= 1.15 * smallest.p50();
        report.add(
            Row::new("L7", format!("flatness: {mib} MiB vs. 64 MiB"), largest, Some(smallest.p50()))
                .with_target("<= 1.15x", met),
        );
    }
    let Some(size) = sizes.iter().find(|size| size.mib == 512) else { return Ok(()) };
    let (unprepared, floors) = (Samples::of(&unprepared), Samples::of(&size.floors));
    report.keep("L1 fork to first, shell prepared for no image", &unprepared);
    let what = "  512 MiB: first fork of an image, shell not prepared for it";
    report.add(Row::new("L1", what, &unprepared, Some(floors.p50())));
    Ok(())
}

/// Repeats row L1 (a single fork) at 512 MiB, alternately with and without the jail. Also measures the time that hashing the
/// image would add to a fork.
fn ablations(report: &mut Report, jail: &Jail, quick: bool) -> Result<()> {
    announce("L1: without the jail, and with a hash of the image");
    let [whole, bare] = [pool(jail, 2)?, pool(&Jail::without(Mechanism::ALL.to_vec()), 2)?];
    let image = half_full(&whole, 512)?;
    let mut firsts = [Vec::new(), Vec::new()];
    for _ in 0..if quick { 20 } else { 200 } {
        for (pool, firsts) in [&whole, &bare].into_iter().zip(&mut firsts) {
            prepare(pool, &image)?;
            let children = fork(pool, &image, 1)?;
            firsts.push(children[0].1.first);
            check_answers(&children)?;
        }
    }
    let [with, without] = firsts.map(|firsts| Samples::of(&firsts));
    report.keep("L1 ablations: whole", &with);
    report.keep("L1 ablations: without the jail", &without);
    report.add(Row::new("L1", "  ablation: 512 MiB without the jail; control: with the jail", &without, Some(with.p50())));
    let mut hashes = Vec::new();
    for _ in 0..if quick { 2 } else { 10 } {
        let image = half_full(&whole, 512)?;
        let began = Instant::now();
        image.manifest()?;
        hashes.push(began.elapsed());
    }
    let hashes = Samples::of(&hashes);
    report.keep("L1 ablations: hashing the image", &hashes);
    report.add(Row::new("L1", "  ablation: hashing 512 MiB, half written, before the fork", &hashes, Some(with.p50())));
    Ok(())
}

type Stage = (&'static str, fn(&ForkTimes) -> Duration);
/// The timed stages of a fork that finds a prebuilt worker ready.
pub(crate) const STAGES: [Stage; 5] = [
    ("taking the shell", |times| times.shell),
    ("sending the image", |times| times.send),
    ("mapping", |times| times.map),
    ("restoring", |times| times.restore),
    ("to the first exit", |times| times.run),
];

struct Size {
    mib: u64,
    image: Arc<Image>,
    forks: Vec<ForkTimes>,
    floors: Vec<Duration>,
}

impl Size {
    fn report(&self, report: &mut Report) -> Samples {
        let of = |stage: fn(&ForkTimes) -> Duration| Samples::of(&self.forks.iter().map(stage).collect::<Vec<_>>());
        let (firsts, floors) = (of(|times| times.first), Samples::of(&self.floors));
        report.keep(&format!("L1 fork to first, {} MiB", self.mib), &firsts);
        report.keep(&format!("L1 bare fork, {} MiB", self.mib), &floors);
        let met =
            firsts.p50() <= 1.5 * floors.p50() && firsts.p50() <= 600.0 && firsts.percentile(99) <= 3.0 * floors.percentile(99);
        let what = format!("one fork, shell ready, to first instruction, {} MiB", self.mib);
        let reach = "<= 1.5x floor, <= 600 us, p99 <= 3x floor's";
        report.add(Row::new("L1", what, &firsts, Some(floors.p50())).with_target(reach, met));
        let object = of(|times| times.shell + times.send + times.map + times.restore);
        report.keep(&format!("L1 {} MiB: object", self.mib), &object);
        report.add(Row::new("L1", format!("  {} MiB: all stages except the run", self.mib), &object, None));
        for (stage, samples) in STAGES.map(|(stage, duration)| (stage, of(duration))) {
            report.keep(&format!("L1 {} MiB: {stage}", self.mib), &samples);
            report.add(Row::new("L1", format!("  {} MiB: {stage}", self.mib), &samples, None));
        }
        firsts
    }
}

/// Forks a batch of children into prebuilt workers. Returns the time until all children have answered, and the children.
pub(crate) fn batch(pool: &Pool, image: &Arc<Image>) -> Result<(Duration, Vec<(Jailed, ForkTimes)>)> {
    fork_answered(pool, image, BATCH, true)
}

/// Forks `count` children, with or without prebuilt workers. Returns the time until all children have answered, and the
/// children.
pub(crate) fn fork_answered(
    pool: &Pool,
    image: &Arc<Image>,
    count: u32,
    into_shells: bool,
) -> Result<(Duration, Vec<(Jailed, ForkTimes)>)> {
    if into_shells {
        pool.expect(image.class(), count);
        ensure!(pool.wait_for_shells(image.class(), count, COMMAND_TIMEOUT), "timed out waiting for shells");
        std::thread::sleep(Duration::from_millis(20));
    }
    let started = Instant::now();
    let children = fork(pool, image, count)?;
    check_answers(&children)?;
    let took = started.elapsed();
    ensure!(!into_shells || children.iter().all(|(_, times)| times.had_shell), "a fork found no shell");
    Ok((took, children))
}
