//! `bench local`: rows L6, L7 and L8 of docs/performance/benchmarks.md, in one process.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use types::{EXTENT_SIZE, MemorySize, PAGE_SIZE, PageIndex};
use vm::bare::{self, Touch};
use vm::probe::{self, COMMAND_TIMEOUT, Command, Probe};
use vm::{Class, Host, Image, Shell};

use crate::floor::{self, TOUCHED_PAGES};
use crate::peers::{Snapshot, Start, Vmm};
use crate::proof;
use crate::report::{Report, Row, Samples, announce};

pub(crate) fn run(json: Option<&Path>, quick: bool, firecracker: Option<&Path>) -> Result<()> {
    let host = floor::open_host()?;
    announce("correctness of forks (not timed)");
    proof::check(&host, Class::new(MemorySize::from_mib(64)?, 1)?)?;
    warm_host_memory();
    let mut report = Report::new(&host, quick);
    page_touches(&host, &mut report, quick)?;
    let fork_p50 = flatness(&host, &mut report, quick)?;
    match firecracker {
        None => report.note("Firecracker snapshot/load: control not run; name its binary with --firecracker PATH"),
        Some(binary) => {
            announce("L7: the Firecracker control");
            let snapshot = Snapshot::take(Vmm::Firecracker, binary)?;
            let samples = (0..if quick { 10 } else { 50 }).map(|_| Ok(snapshot.restore(1, Start::Nothing)?.0));
            let samples = Samples::of(&samples.collect::<Result<Vec<_>>>()?);
            report.keep("Firecracker snapshot/load, 512 MiB", &samples);
            let what = format!("{snapshot}: process start until its guest answers; 512 MiB; control: our fork as its control");
            report.add(Row::new("control", what, &samples, fork_p50));
        }
    }
    branches(&host, &mut report, quick)?;
    report.finish(json)
}

/// Touches 2 GiB of host memory before anything is timed, because the first touch is slow on virtual hosts.
pub(crate) fn warm_host_memory() {
    announce("warm-up of the host's memory (not timed)");
    let bytes = vec![1u8; 2 << 30];
    assert_eq!(bytes.iter().step_by(4096).map(|byte| u64::from(*byte)).sum::<u64>(), (2 << 30) / 4096);
}

/// Measures row L6: the cost of touching a page in a child. The baseline, measured alternately, is a guest on a plain private
/// mapping.
fn page_touches(host: &Host, report: &mut Report, quick: bool) -> Result<()> {
    let class = Class::new(MemorySize::from_mib(64)?, 1)?;
    let mut parent = proof::boot(host, class)?;
    // Touch the same guest addresses and the same number of pages as the baseline guest does.
    let first = PageIndex((16 << 20) / PAGE_SIZE);
    let count = u64::from(TOUCHED_PAGES);
    Probe::of(&parent).fill(first, count, 1)?;
    let image = parent.freeze(host)?.image;
    drop(parent);
    let n = if quick { 8 } else { 30 };
    for (name, touch) in [("read", Touch::Read), ("write", Touch::Write)] {
        announce(&format!("L6: page {name}s"));
        let (mut ours, mut raw) = (Vec::with_capacity(n), Vec::with_capacity(n));
        for _ in 0..n {
            let child = proof::fork(host, &image)?;
            let probe = Probe::of(&child);
            probe.call(Command::Ping)?;
            let command = match touch {
                Touch::Read => Command::TouchRead { first, count, stride: 1, shuffle: None },
                Touch::Write => Command::TouchWrite { first, count, stride: 1, shuffle: false, value: 9 },
            };
            let started = Instant::now();
            let [sum, touched, ..] = probe.call(command)?;
            ours.push(started.elapsed().as_secs_f64() * 1e6 / f64::from(TOUCHED_PAGES));
            let expected: u64 = match touch {
                Touch::Read => (first.0..first.0 + count).map(|page| probe::page_word(PageIndex(page), 1, 0) & 0xFF).sum(),
                Touch::Write => 0,
            };
            ensure!((sum, touched) == (expected, count), "the child returned a wrong sum or page count");
            drop(child);
            raw.push(
                bare::touch(host, class.memory().bytes(), TOUCHED_PAGES, touch)?.as_secs_f64() * 1e6 / f64::from(TOUCHED_PAGES),
            );
        }
        let (ours, raw) = (Samples::from_us(ours), Samples::from_us(raw));
        report.keep(&format!("L6 page {name}"), &ours);
        report.keep(&format!("L6 page {name}, raw"), &raw);
        let met = ours.p50() <= 1.1 * raw.p50();
        report.add(Row::new("L6", format!("page {name} in a child"), &ours, Some(raw.p50())).with_target("<= 1.1x raw", met));
    }
    Ok(())
}

/// L7: the time from a fork call until the child's first instruction, with a shell (a prebuilt VM) ready and one machine alive.
/// Alternates between three memory sizes, with a bare fork in a new process as the control. Returns the median at 512 MiB.
fn flatness(host: &Host, report: &mut Report, quick: bool) -> Result<Option<f64>> {
    let n = if quick { 20 } else { 200 };
    let mut sizes = Vec::new();
    for mib in [64, 512, 4096] {
        let memory = MemorySize::from_mib(mib)?;
        if host.check_memory(memory).is_err() {
            report.note(format!("L7 at {mib} MiB: not measurable here: the host has less memory"));
            continue;
        }
        announce(&format!("L7: an image of {mib} MiB, half of it written"));
        sizes.push(Size {
            mib,
            image: half_full(host, Class::new(memory, 1)?)?,
            forks: Vec::new(),
            floors: Vec::new(),
            stages: Vec::new(),
        });
    }
    announce("L7: forks");
    for _ in 0..n {
        for size in &mut sizes {
            size.floors.push(floor::sample(size.mib, Duration::ZERO)?.total());
            size.measure(host)?;
        }
    }
    let mut medians = Vec::new();
    for size in &sizes {
        let (forks, floors) = (Samples::of(&size.forks), Samples::of(&size.floors));
        report.keep(&format!("L7 fork to first, {} MiB", size.mib), &forks);
        report.keep(&format!("L7 bare fork, {} MiB", size.mib), &floors);
        let met =
            forks.p50() <= 1.5 * floors.p50() && forks.p50() <= 600.0 && forks.percentile(99) <= 3.0 * floors.percentile(99);
        let what = format!("fork to first instruction, {} MiB", size.mib);
        let reach = "L1's: <= 1.5x floor, <= 600 us, p99 <= 3x floor's";
        report.add(Row::new("L7", what, &forks, Some(floors.p50())).with_target(reach, met));
        for (stage, of) in [("map", 0), ("restore", 1), ("start to first", 2)] {
            let durations: Vec<Duration> = size.stages.iter().map(|stages| stages[of]).collect();
            let samples = Samples::of(&durations);
            let what = format!("fork {} MiB: {stage}", size.mib);
            report.keep(&format!("L7 {what}"), &samples);
            report.add(Row::new("L7", what, &samples, None));
        }
        medians.push((size.mib, forks));
    }
    if let [(_, smallest), .., (mib, largest)] = &medians[..] {
        let met = largest.p50() <= 1.15 * smallest.p50();
        let what = format!("flatness: {mib} MiB vs. 64 MiB");
        report.add(Row::new("L7", what, largest, Some(smallest.p50())).with_target("<= 1.15x", met));
    }
    Ok(medians.iter().find(|(mib, _)| *mib == 512).map(|(_, forks)| forks.p50()))
}

struct Size {
    mib: u64,
    image: Arc<Image>,
    forks: Vec<Duration>,
    floors: Vec<Duration>,
    stages: Vec<[Duration; 3]>,
}

impl Size {
    fn measure(&mut self, host: &Host) -> Result<()> {
        let shell = Shell::build(host, self.image.class())?;
        let id = proof::new_id();
        let started = Instant::now();
        let mut child = shell.fork(&self.image, id)?;
        let forked = Instant::now();
        child.resume();
        let first = child.wait_for_first_exit(COMMAND_TIMEOUT).context("timed out waiting for a child's first instruction")?;
        self.forks.push(first - started);
        self.stages.push([child.stages().map, child.stages().restore, first - forked]);
        ensure!(Probe::of(&child).who()? == id, "a child reports the wrong ID");
        Ok(())
    }
}

fn half_full(host: &Host, class: Class) -> Result<Arc<Image>> {
    let memory = class.memory();
    let mut parent = proof::boot(host, class)?;
    Probe::of(&parent).fill(probe::first_work_page(), probe::work_pages(memory).min(memory.bytes() / PAGE_SIZE / 2), 1)?;
    Ok(parent.freeze(host)?.image)
}

/// Measures row L8: the time to branch a machine that is rewriting a set of pages as fast as it can.
fn branches(host: &Host, report: &mut Report, quick: bool) -> Result<()> {
    let class = Class::new(MemorySize::from_mib(512)?, 1)?;
    let n = if quick { 5 } else { 40 };
    // Measure a plain fork first, because the target time for a branch is defined to include the time of one fork.
    let image = half_full(host, class)?;
    let mut size = Size { mib: 512, image, forks: Vec::new(), floors: Vec::new(), stages: Vec::new() };
    for _ in 0..n {
        size.measure(host)?;
    }
    let fork_p50 = Samples::of(&size.forks).p50();
    for (pages, has_read_all) in [(100u32, false), (2000, false), (20_000, false), (2000, true)] {
        announce(&format!("L8: branches of a machine that writes {pages} pages"));
        let mut parent = proof::fork(host, &size.image)?;
        if has_read_all {
            // Make the parent read all of the image's data, so that its page tables are fully populated. A branch forks a
            // helper process to copy the parent's memory, and that fork then has to copy these page tables.
            let read = Command::TouchRead { first: probe::first_work_page(), count: 65_000, stride: 1, shuffle: None };
            ensure!(Probe::of(&parent).call(read)?[1] == 65_000, "the parent read the wrong number of pages");
        }
        let mut branches = Branches::default();
        for _ in 0..n {
            branches.measure(host, &mut parent, u64::from(pages))?;
        }
        branches.report(report, pages, has_read_all, fork_p50);
    }
    Ok(())
}

#[derive(Default)]
struct Branches {
    stalls: Vec<Duration>,
    stages: Vec<[Duration; 5]>,
    bare_copies: Vec<Duration>,
    copies_at_rest: Vec<Duration>,
    firsts: Vec<Duration>,
    /// For each branch, the time from the end of the freeze until the child's first VM exit. `handovers` holds the time that
    /// the freeze took beyond stalling the parent and copying its memory.
    forks: Vec<Duration>,
    handovers: Vec<Duration>,
    /// For each branch, the target time excluding the fork: the parent's stall plus a plain memory copy of as many extents as
    /// the branch copied.
    allowances: Vec<Duration>,
    rewrites: Vec<Duration>,
    rewrites_after: Vec<Duration>,
}

impl Branches {
    fn measure(&mut self, host: &Host, parent: &mut vm::Machine, pages: u64) -> Result<()> {
        let first = probe::first_work_page();
        let rewrite = Command::TouchWrite { first, count: pages, stride: 1, shuffle: false, value: 5 };
        let timed_rewrite = |parent: &vm::Machine| -> Result<Duration> {
            let started = Instant::now();
            ensure!(Probe::of(parent).call(rewrite)?[1] == pages, "the parent wrote the wrong number of pages");
            Ok(started.elapsed())
        };
        timed_rewrite(parent)?;
        self.rewrites.push(timed_rewrite(parent)?);
        let writing = Probe::of(parent).post(Command::Epochs { first, count: pages })?;
        let shell = Shell::build(host, parent.class())?;
        std::thread::sleep(Duration::from_millis(2));

        let started = Instant::now();
        let frozen = parent.freeze(host)?;
        let was_frozen = Instant::now();
        let mut child = shell.fork(&frozen.image, proof::new_id())?;
        // The child continues its parent's write loop. Once told to stop, it exits after one more page.
        Probe::of(&child).tell_to_stop()?;
        child.resume();
        let first_seen =
            child.wait_for_first_exit(COMMAND_TIMEOUT).context("timed out waiting for a child's first instruction")?;
        self.firsts.push(first_seen - started);
        self.forks.push(first_seen - was_frozen);
        self.handovers.push((was_frozen - started).saturating_sub(frozen.report.stall + frozen.report.copy));
        let inherited = Probe::of(&child).inherited(Command::Epochs { first, count: pages })?;
        let [epoch, ..] = Probe::of(&child).wait(inherited)?;
        ensure!(epoch > 0, "the child of a branch did not continue its parent's work");
        drop(child);

        let report = frozen.report;
        ensure!(report.dirty_pages >= pages, "{} dirty pages where {pages} were written", report.dirty_pages);
        self.stalls.push(parent.last_stall(COMMAND_TIMEOUT).context("the parent did not resume")?);
        self.stages.push([report.rest, report.capture, report.scan, report.instant, report.copy]);
        let bare_copy = bare::copy(report.copied_extents * EXTENT_SIZE)?;
        self.bare_copies.push(bare_copy);
        self.allowances.push(report.stall + bare_copy);
        ensure!(Probe::of(parent).stop(writing)?[0] > 0, "the parent did not resume");

        // Time the same copy with the parent paused, so that its writes cause no copy-on-write faults meanwhile.
        parent.pause()?;
        self.copies_at_rest.push(parent.freeze(host)?.report.copy);
        parent.resume();
        // Time the parent's slowdown after a branch: it rewrites all its pages while the copying process still shares them.
        let freezing = parent.begin_freeze(host)?;
        self.rewrites_after.push(timed_rewrite(parent)?);
        freezing.finish()?;
        Ok(())
    }

    fn report(&self, report: &mut Report, pages: u32, has_read_all: bool, fork_p50: f64) {
        let read_all = if has_read_all { ", all data read" } else { "" };
        let name = |what: &str| format!("L8 {pages} pages{read_all}: {what}");
        let stalls = Samples::of(&self.stalls);
        let limit = 5000.0 + 0.3 * f64::from(pages);
        report.keep(&name("stall"), &stalls);
        let what = format!("branch, {pages} pages being written{read_all}: vCPU stall");
        report.add(
            Row::new("L8", what, &stalls, Some(limit))
                .with_target("<= 5 ms + 0.3 us a dirty page", stalls.percentile(99) <= limit),
        );
        let bare_copy = Samples::of(&self.bare_copies);
        report.keep(&name("bare copy"), &bare_copy);
        for (at, stage) in ["of it: rest", "of it: capture", "of it: scan", "of it: instant", "then: copy"].iter().enumerate() {
            let samples = Samples::of(&self.stages.iter().map(|stages| stages[at]).collect::<Vec<_>>());
            report.keep(&name(stage), &samples);
            report.add(Row::new("L8", format!("  {stage}"), &samples, (at == 4).then(|| bare_copy.p50())));
        }
        let at_rest = Samples::of(&self.copies_at_rest);
        report.keep(&name("copy, parent at rest"), &at_rest);
        report.add(Row::new("L8", "  the same copy, parent at rest", &at_rest, Some(bare_copy.p50())));
        let firsts = Samples::of(&self.firsts);
        let allowed = Samples::of(&self.allowances).p50() + fork_p50;
        report.keep(&name("to the child's first instruction"), &firsts);
        report.keep(&name("stall and bare copy"), &Samples::of(&self.allowances));
        let what = format!("branch, {pages} pages{read_all}: call to the child's first exit");
        report.add(
            Row::new("L8", what, &firsts, Some(allowed)).with_target("<= stall + L1 + bare copy", firsts.p50() <= allowed),
        );
        for (stage, times, control) in [
            ("of it: the fork, while the parent writes and the copier ends", &self.forks, Some(fork_p50)),
            ("of it: making and sealing the layer, waking the parent", &self.handovers, None),
        ] {
            let samples = Samples::of(times);
            report.keep(&name(stage), &samples);
            report.add(Row::new("L8", format!("  {stage}"), &samples, control));
        }
        let (before, after) = (Samples::of(&self.rewrites), Samples::of(&self.rewrites_after));
        report.keep(&name("rewrite before"), &before);
        report.keep(&name("rewrite after"), &after);
        report.add(Row::new(
            "L8",
            format!("copy-on-write tail: rewriting {pages} pages{read_all} right after a branch"),
            &after,
            Some(before.p50()),
        ));
    }
}
