//! Rows R6 and R7: the latency of one page fault on remote memory, during bulk traffic (R6) and broken down into its steps
//! (R7).

use std::time::Duration;

use anyhow::{Result, ensure};
use types::{EXTENT_SIZE, PAGE_SIZE};
use vm::bare;

use super::Run;
use super::bed::{Bed, Site};
use super::path;
use super::workload::WorkingSet;
use crate::floor;
use crate::report::{Report, Row, Samples, announce};

const MIB: u64 = 1024;
/// Approximate time between the end of one fault of R7 and the next.
const BETWEEN_FAULTS: Duration = Duration::from_micros(300);

/// Measures row R6: page fault latency while the image streams in the background, and on an idle link.
pub(super) fn during_stream(report: &mut Report, bed: &Bed, run: &Run) -> Result<()> {
    let [mut here, mut lazy, mut eager, mut one] =
        bed.sites([&[], &["--no-stream", "--no-replay"], &["--no-replay"], &["--no-replay", "--one-connection"]])?;
    let (_, digest) = here.load(&bed.images, MIB)?;
    let n = run.n(100, 150);
    let holder = here.address;
    let able = path::bulk_read(bed.network.host(1), &mut here, holder, &digest, MIB)?.mbit();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate of a few thousand Mbit/s")]
    let rate = run.rate_mbit.min((able / 1.3) as u64 / 50 * 50).max(50);
    bed.set_rate(4, Some(rate))?;
    // Faults start at the end of memory and the stream at its beginning. Pace the faults so that the two do not meet.
    let streamed = Duration::from_secs_f64(512.0 * 8.388_608 / f64::from(u32::try_from(rate)?));
    let pause = streamed.mul_f64(0.4) / u32::try_from(n)?;
    let mut quiet = Vec::new();
    let mut busy = Vec::new();
    let mut shared = Vec::new();
    let mut trips = Vec::new();
    for round in 0..run.n(1, 6) {
        announce(&format!("R6: faults at {rate} Mbit/s, round {}", round + 1));
        let set = WorkingSet::singles_from_the_end(MIB, n as u64)?;
        let (took, _) = faults(&mut lazy, &here, &digest, &set, pause)?;
        quiet.extend(took);
        let streaming = eager.open(&digest, &[holder], 1)?;
        for _ in 0..n {
            std::thread::sleep(pause);
            // Ignore a failed round trip, because a saturated link may drop a datagram.
            trips.extend(path::round_trips(bed.network.host(2), bed.network.host(0), 1).unwrap_or_default());
        }
        let streamed = eager.here(&streaming.image)?;
        if streamed.resident_bytes == streamed.data_bytes {
            report.note(format!("R6: in round {} the stream had ended before the last datagram", round + 1));
        }
        eager.close(&streaming.image)?;
        for (site, faulted) in [(&mut eager, &mut busy), (&mut one, &mut shared)] {
            let (took, resident) = faults(site, &here, &digest, &set, pause)?;
            faulted.extend(took);
            ensure!(resident < 0.95, "the stream had ended before the last fault: {resident:.2} of the image had arrived");
            if resident < 0.2 {
                report.note(format!("R6: only {:.0} % had been streamed when the last fault came", resident * 100.0));
            }
        }
    }
    bed.set_rate(4, None)?;
    let [quiet, busy, shared] = [quiet, busy, shared].map(Samples::from_us);
    report.keep("R6 fault, nothing else", &quiet);
    report.keep("R6 fault beside a stream", &busy);
    report.keep("R6 fault beside a stream on the same connection", &shared);
    let [p99, quiet_p99] = [busy.percentile(99), quiet.percentile(99)];
    let what = format!("fault of one extent during a stream, {rate} Mbit/s, p99; control: p99 without a stream");
    report
        .add(Row::new("R6", what, &Samples::from_us(vec![p99]), Some(quiet_p99)).with_target("<= 2x", p99 <= 2.0 * quiet_p99));
    report.add(Row::new("R6", "  all faults during a stream; control: without a stream", &busy, Some(quiet.p50())));
    report.add(Row::new("R6", "  all faults without a stream", &quiet, None));
    let what = "  all faults during a stream on the same connection; control: two connections";
    report.add(Row::new("R6", what, &shared, Some(busy.p50())));
    let trips = Samples::of(&trips);
    report.keep("R6 round trip of a datagram beside a stream", &trips);
    report.add(Row::new("R6", "  raw: round trip of a datagram during a stream", &trips, None));
    Ok(())
}

/// Times faulting touches, with `pause` before each, and subtracts the time of touching a resident page. Also returns the share
/// of the image that was resident after the last touch.
fn faults(site: &mut Site, holder: &Site, digest: &str, set: &WorkingSet, pause: Duration) -> Result<(Vec<f64>, f64)> {
    let forked = site.open(digest, &[holder.address], 1)?;
    let child = &forked.ids[0];
    let mut took = Vec::new();
    let before = site.here(&forked.image)?;
    if pause.is_zero() {
        took = site.touch(child, set)?;
    } else {
        for one in set.each() {
            std::thread::sleep(pause);
            took.extend(site.touch(child, &one)?);
        }
    }
    let after = site.here(&forked.image)?;
    let there = site.touch(child, set)?;
    let overhead = Samples::from_us(there).p50();
    ensure!(after.faults - before.faults >= set.extents, "{before:?}, {after:?}: not every touch faulted");
    site.close(&forked.image)?;
    #[expect(clippy::cast_precision_loss, reason = "bytes of an image, far below 2^52")]
    let resident = after.resident_bytes as f64 / after.data_bytes as f64;
    Ok((took.into_iter().map(|us| us - overhead).collect(), resident))
}

/// Measures row R7: the latency of one remote page fault, and separately the cost of each of its steps.
pub(super) fn parts(report: &mut Report, bed: &Bed, run: &Run) -> Result<()> {
    let only_faults: &[&str] = &["--no-stream", "--no-replay"];
    let mut sites = [bed.site(0, &[])?, bed.site(1, only_faults)?, bed.site_without_verification(2, only_faults)?];
    super::bed::trust_each_other(&mut sites)?;
    let [mut here, mut lazy, mut unverifying] = sites;
    let (_, digest) = here.load(&bed.images, MIB)?;
    let n = run.n(200, 1000);
    let host = floor::open_host()?;
    announce("R7: the raw parts");
    let (from, to) = (bed.network.host(1), bed.network.host(0));
    let quic = Samples::of(&path::quic_reads(from, to, EXTENT_SIZE, n, Duration::ZERO)?);
    let rested = Samples::of(&path::quic_reads(from, to, EXTENT_SIZE, n, BETWEEN_FAULTS)?);
    let page = Samples::of(&path::quic_reads(from, to, PAGE_SIZE, n, Duration::ZERO)?);
    let raw: Vec<bare::BareFault> = (0..run.n(10, 50)).map(|_| bare::fault(&host, 100)).collect::<Result<_, _>>()?;
    let fault = Samples::of(&raw.iter().map(|raw| raw.fault).collect::<Vec<_>>());
    let publication = Samples::of(&raw.iter().map(|raw| raw.publication).collect::<Vec<_>>());
    announce("R7: faults");
    let before = lazy.stages("farfork_fault_seconds")?;
    let (mut took, mut unverified) = (Vec::new(), Vec::new());
    for _ in 0..n.div_ceil(200) {
        let set = WorkingSet::singles_from_the_end(MIB, 200)?;
        took.extend(faults(&mut lazy, &here, &digest, &set, Duration::ZERO)?.0);
        unverified.extend(faults(&mut unverifying, &here, &digest, &set, Duration::ZERO)?.0);
    }
    let after = lazy.stages("farfork_fault_seconds")?;
    let (took, unverified) = (Samples::from_us(took), Samples::from_us(unverified));
    for (what, samples) in [
        ("fault", &took),
        ("fault, verification off", &unverified),
        ("raw QUIC 64 KiB", &quic),
        ("raw QUIC 64 KiB after a pause", &rested),
        ("raw QUIC 4 KiB", &page),
        ("raw uffd fault", &fault),
        ("publication of 16 pages", &publication),
    ] {
        report.keep(&format!("R7 {what}"), samples);
    }
    let sum = quic.p50() + fault.p50() + publication.p50();
    let what = "fault of one remote extent, as seen by the child; control: the sum of its raw parts";
    report.add(Row::new("R7", what, &took, Some(sum)).with_target("<= 1.3x", took.p50() <= 1.3 * sum));
    report.add(Row::new("R7", "  the same with verification off; control: with verification", &unverified, Some(took.p50())));
    let set = WorkingSet::of(MIB)?;
    let by_pages = total(set.pages, page.p50() + fault.p50());
    let by_extents = total(set.extents, sum);
    report.keep("R7 working set by demands of 64 KiB, reckoned", &Samples::from_us(vec![by_extents]));
    report.keep("R7 working set by demands of 4 KiB, reckoned", &Samples::from_us(vec![by_pages]));
    let what = "  working set by demands of 4 KiB, sum of raw parts; control: the same by demands of 64 KiB";
    report.add(Row::new("R7", what, &Samples::from_us(vec![by_pages]), Some(by_extents)));
    report.add(Row::new("R7", "  raw: 64 KiB by QUIC", &quic, None));
    report.add(Row::new("R7", "  raw: 4 KiB by QUIC", &page, None));
    let what = format!("  raw: 64 KiB by QUIC, {BETWEEN_FAULTS:?} apart, as faults are");
    report.add(Row::new("R7", what, &rested, None));
    report.add(Row::new("R7", "  raw: fault handled by another thread, one page placed", &fault, None));
    report.add(Row::new("R7", "  raw: placing 16 pages", &publication, None));
    for stage in ["uffd_read", "queue", "wire", "verify", "publish", "wake", "total"] {
        let mean = Samples::from_us(vec![after.mean_us_since(&before, stage)]);
        report.keep(&format!("R7 mean of stage {stage}"), &mean);
        report.add(Row::new("R7", format!("  mean of the pager's stage {stage}"), &mean, None));
    }
    Ok(())
}

/// Returns the total time of `count` operations of `us` microseconds each.
#[expect(clippy::cast_precision_loss, reason = "pages of a working set")]
fn total(count: u64, us: f64) -> f64 {
    count as f64 * us
}
