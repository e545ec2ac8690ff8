//! Row L5: the memory cost of one idle child, measured while 100 children are running.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use procfs::process::{MMapPath, MemoryMaps, Process};
use procfs::{Current, Meminfo};
use vm::jail::Jail;
use vm::pool::Memory;

use super::{BATCH, check_answers, end, fork, half_full, pool};
use crate::report::{Report, Row, Samples, announce};

/// Number of readings of available memory, before and again after the forks.
const READINGS: u32 = 20;
const READING_INTERVAL: Duration = Duration::from_millis(100);
/// Pause that lets the children's startup work finish.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Maximum relative uncertainty of the result at which the report still says whether the memory target is met. The report also
/// gives no verdict if the result is closer to the target than the uncertainty.
const UNCERTAINTY_MAX: f64 = 0.1;
/// The `/proc/meminfo` counters that grow with each child.
const KINDS: [&str; 7] = ["AnonPages", "PageTables", "SecPageTables", "Slab", "VmallocUsed", "Percpu", "KernelStack"];

pub(super) fn run(report: &mut Report, jail: &Jail, _quick: bool) -> Result<()> {
    let pool = &pool(jail, 0)?;
    let image = &half_full(pool, 512)?;
    announce("L5: memory of idle children");
    let slot_bytes = image.class().memory().bytes();
    // Keep one child alive before the first reading, so that shared memory is not counted.
    let first = fork(pool, image, 1)?;
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let began = Instant::now();
    let before = Trend::of(&available(began)?);
    let kinds_before = kinds()?;
    let last = began.elapsed();
    let children = fork(pool, image, BATCH)?;
    std::thread::sleep(SETTLE_TIME);
    let kinds_after = kinds()?;
    let then = began.elapsed();
    let after = Trend::of(&available(began)?);
    // Compare the trend lines from before and after the forks at the time midway between the two series of readings, where both
    // lines are most accurate.
    let at = (last + then).as_secs_f64() / 2.0;
    let taken_mib = before.at(at) - after.at(at);
    // If memory use drifts at a different rate after the forks, the children may be the cause, so add that difference to the
    // uncertainty.
    let until_end = began.elapsed().as_secs_f64() - at;
    let unsure_mib = before.farthest + after.farthest + (before.slope - after.slope).abs() * until_end;
    let limit = 0.6 * 1e6 / 1048576.0 + mib(slot_bytes) / 400.0;
    let is_decided = (taken_mib / f64::from(BATCH) - limit).abs() >= unsure_mib / f64::from(BATCH);
    let is_known = unsure_mib <= UNCERTAINTY_MAX * taken_mib && is_decided;
    report.note(format!(
        "L5, all memory: {BATCH} children took {taken_mib:.0} MiB +/- {unsure_mib:.0}; MemAvailable drifted by {:.1} MiB a second \
         before them and {:.1} after, which is not counted{}",
        before.slope,
        after.slope,
        if is_known { "" } else { ": not measurable this time" }
    ));
    let each: Vec<Memory> =
        children.iter().map(|(child, _)| child.memory()).collect::<std::io::Result<_>>().context("reading /proc")?;
    let of = |get: fn(&Memory) -> u64| Samples::from_us(each.iter().map(|memory| mib(get(memory))).collect());
    let (pss, tables) = (of(|memory| memory.pss_bytes), of(|memory| memory.page_table_bytes));
    let all = Samples::from_us(vec![taken_mib.max(0.0) / f64::from(BATCH)]);
    let kernel = Samples::from_us(vec![(all.p50() - pss.p50()).max(0.0)]);
    for (name, samples) in [("PSS", &pss), ("page tables", &tables), ("all", &all), ("kernel", &kernel)] {
        report.keep(&format!("L5 {name}, MiB"), samples);
    }
    report.add(
        Row::new("L5", "PSS of an idle child", &pss, None)
            .in_mib()
            .with_target("<= 0.15 MB", pss.p50() <= 0.15 * 1e6 / 1048576.0),
    );
    let pid = children[0].0.pid().context("a child has no process")?;
    for (part, size) in pss_by_part(Process::new(pid)?.smaps()?) {
        add_kib(report, &format!("  of one child's PSS: {part}"), size);
    }
    report.add(Row::new("L5", "page tables of an idle child", &tables, None).in_mib());
    let of_what = if is_known { "" } else { " (not measurable this time)" };
    let what = format!("host memory per child: drop in MemAvailable / 100{of_what}");
    let row = Row::new("L5", what, &all, Some(limit)).in_mib();
    report.add(if is_known { row.with_target("<= 0.6 MB + 0.25 % of the slot", all.p50() <= limit) } else { row });
    let what = format!("  part outside PSS: page tables, and KVM's tables for the slot{of_what}");
    report.add(Row::new("L5", what, &kernel, None).in_mib());
    for ((kind, before), after) in KINDS.iter().zip(kinds_before).zip(kinds_after) {
        add_kib(report, &format!("  by the kernel's counters: {kind}"), (after - before).max(0.0) / f64::from(BATCH));
    }
    check_answers(&children)?;
    drop(first);
    end(pool, children, 0)
}

fn add_kib(report: &mut Report, what: &str, kib: f64) {
    let samples = Samples::from_us(vec![kib]);
    report.keep(&format!("L5 {}, KiB", what.trim()), &samples);
    report.add(Row::new("L5", what, &samples, None).in_unit("KiB"));
}

/// Returns the host's current amount of each of [`KINDS`], in KiB.
fn kinds() -> Result<[f64; KINDS.len()]> {
    let Meminfo { anon_pages, page_tables, secondary_page_tables, slab, vmalloc_used, per_cpu, kernel_stack, .. } =
        Meminfo::current()?;
    let bytes = [anon_pages, page_tables, secondary_page_tables, Some(slab), Some(vmalloc_used), per_cpu, kernel_stack];
    Ok(bytes.map(|bytes| bytes.unwrap_or(0) as f64 / 1024.0))
}

/// Splits the PSS of a process by kind of mapping, in KiB.
fn pss_by_part(smaps: MemoryMaps) -> BTreeMap<&'static str, f64> {
    let mut parts = BTreeMap::new();
    for mapping in smaps {
        let part = match &mapping.pathname {
            MMapPath::Heap => "the worker's heap",
            MMapPath::Path(path) if path.to_string_lossy().starts_with("/memfd:") => "the guest's memory",
            MMapPath::Path(path) if path.is_absolute() => "program and libraries",
            _ => "stacks, and the rest",
        };
        *parts.entry(part).or_default() += mapping.extension.map.get("Pss").copied().unwrap_or(0) as f64 / 1024.0;
    }
    parts
}

/// Reads available memory repeatedly, as pairs of seconds and MiB. It drifts, because the kernel frees the memory of dead
/// machines lazily and a hypervisor may reclaim some.
fn available(began: Instant) -> Result<Vec<(f64, f64)>> {
    let mut seen = Vec::new();
    for _ in 0..READINGS {
        // Each CPU keeps a list of free pages, up to hundreds of MiB, which `MemAvailable` leaves out.
        let zones = std::fs::read_to_string("/proc/zoneinfo")?;
        let listed: f64 = zones.lines().filter_map(|line| line.trim().strip_prefix("count:")?.trim().parse::<f64>().ok()).sum();
        let bytes = vm::host::available_memory()? as f64 + listed * 4096.0;
        seen.push((began.elapsed().as_secs_f64(), bytes / f64::from(1 << 20)));
        std::thread::sleep(READING_INTERVAL);
    }
    Ok(seen)
}

/// A least-squares line through the readings of available memory over time.
struct Trend {
    start: f64,
    slope: f64,
    /// Largest distance of a reading from the line.
    farthest: f64,
}

impl Trend {
    fn of(seen: &[(f64, f64)]) -> Self {
        let count = seen.len() as f64;
        let mean = |of: fn(&(f64, f64)) -> f64| seen.iter().map(of).sum::<f64>() / count;
        let (time, value) = (mean(|seen| seen.0), mean(|seen| seen.1));
        let sum = |of: &dyn Fn(&(f64, f64)) -> f64| seen.iter().map(of).sum::<f64>();
        let slope = sum(&|seen| (seen.0 - time) * (seen.1 - value)) / sum(&|seen| (seen.0 - time).powi(2));
        let line = Self { start: value - slope * time, slope, farthest: 0.0 };
        let farthest = seen.iter().map(|seen| (seen.1 - line.at(seen.0)).abs()).fold(0.0, f64::max);
        Self { farthest, ..line }
    }

    fn at(&self, time: f64) -> f64 {
        self.start + self.slope * time
    }
}

#[cfg(test)]
mod tests {
    use procfs::FromRead;

    use super::*;

    #[test]
    fn pss_is_split_by_mapping() {
        let smaps = "1-2 rw-p 0 00:00 0 [heap]\nPss: 8 kB\nPss_Dirty: 8 kB\n2-3 rw-p 0 00:00 0 \nPss: 4 kB\nVmFlags: rd\n\
                     3-4 rw-p 0 00:01 7 /memfd:ram (deleted)\nPss: 2 kB\n4-5 rw-p 0 00:00 0 [stack]\nPss: 12 kB\n";
        let parts = [("stacks, and the rest", 16.0), ("the guest's memory", 2.0), ("the worker's heap", 8.0)];
        assert_eq!(pss_by_part(MemoryMaps::from_read(smaps.as_bytes()).unwrap()), BTreeMap::from(parts));
    }

    #[test]
    fn trend_follows_drift_and_reports_outliers() {
        let seen: Vec<(f64, f64)> = (0..20).map(f64::from).map(|at| (at / 10.0, 1000.0 - 3.0 * at / 10.0)).collect();
        let line = Trend::of(&seen);
        assert!((line.slope + 3.0).abs() < 1e-9 && (line.at(10.0) - 970.0).abs() < 1e-6 && line.farthest < 1e-9);
        let mut off = seen;
        off[7].1 += 40.0;
        let line = Trend::of(&off);
        assert!(line.farthest > 30.0 && line.farthest < 40.0, "{}", line.farthest);
    }
}
