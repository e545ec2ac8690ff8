//! Row R2: compares a fork on another host with copying the whole image there first. Times both until the child runs and until
//! it has finished its work.
//!
//! The full copy transfers all non-zero extents, pipelined over the same QUIC transport, and then forks locally. It is measured
//! in two ways, and the faster one is the control: by a node (opened, streamed until settled, verified), and by the bare page
//! client, which neither verifies nor places anything.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Run;
use super::bed::{Bed, Site, await_working_set_report};
use super::path;
use super::workload::WorkingSet;
use crate::report::{Report, Row, Samples, announce};

const MIB: u64 = 1024;
pub(super) fn run(report: &mut Report, bed: &Bed, run: &Run) -> Result<()> {
    let set = WorkingSet::of(MIB)?;
    let [mut here, mut there, mut cold] = bed.sites([&[], &[], &["--no-replay"]])?;
    let (_, digest) = here.load(&bed.images, MIB)?;
    announce("R2: recording what children touch");
    let began = Instant::now();
    let forked = cold.open(&digest, &[here.address], 1)?;
    cold.touch(&forked.ids[0], &set)?;
    await_working_set_report(began);
    cold.close(&forked.image)?;
    let without_delay = !run.quick || run.delay.is_zero();
    if !without_delay {
        report.note("R2 without added delay: left out: --quick");
    }
    for delay in [Duration::ZERO, run.delay].into_iter().skip(usize::from(!without_delay)) {
        let relay = (!delay.is_zero()).then(|| bed.relay(0, here.address, delay)).transpose()?;
        let holder = relay.as_ref().map_or(here.address, |relay| relay.address());
        bed.set_rate(3, None)?;
        announce(&format!("R2: throughput of the path, {delay:?} added"));
        let open = path::bulk_read(bed.network.host(1), &mut here, holder, &digest, MIB)?;
        let able = open.mbit();
        let wanted = run.rate_mbit;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate of a few thousand Mbit/s")]
        let rate = wanted.min((able / 1.3) as u64 / 50 * 50).max(50);
        let place = format!("{rate} Mbit/s, {} ms added", delay.as_secs_f64() * 1e3);
        if rate < wanted {
            report.note(format!(
                "R2 at {wanted} Mbit/s, {} ms added: not measurable here: the path carries {able:.0} Mbit/s at most, less than \
                 1.3x; measured at {rate} Mbit/s instead",
                delay.as_secs_f64() * 1e3
            ));
        }
        bed.set_rate(3, Some(rate))?;
        let mut took = Timings::default();
        for round in 0..run.n(1, 5) {
            announce(&format!("R2 at {place}, round {}", round + 1));
            took.flat.push(path::bulk_read(bed.network.host(1), &mut here, holder, &digest, MIB)?.took);
            took.full_copy(&mut there, &digest, holder, &set)?;
            let (first, complete) = remote_fork(&mut there, &digest, holder, &set)?;
            took.first.push(first);
            took.complete.push(complete);
            took.cold.push(remote_fork(&mut cold, &digest, holder, &set)?.1);
        }
        took.report(report, &place, rate == wanted);
    }
    bed.set_rate(3, None)
}

/// Returns the times until a child runs and until its work is done.
fn remote_fork(there: &mut Site, digest: &str, holder: SocketAddr, set: &WorkingSet) -> Result<(Duration, Duration)> {
    there.await_shell(MIB)?;
    let began = Instant::now();
    let forked = there.open(digest, &[holder], 1)?;
    there.touch(&forked.ids[0], set)?;
    let complete = began.elapsed();
    ensure!(forked.had_shell, "the fork did not use a prebuilt worker");
    there.close(&forked.image)?;
    Ok((forked.took, complete))
}

#[derive(Default)]
struct Timings {
    /// Times to read the whole image with only the page client, which neither verifies nor stores the pages.
    flat: Vec<Duration>,
    settled: Vec<Duration>,
    /// Times of a fork after the whole image was copied. `local_work` holds the times of that child's work.
    local_first: Vec<Duration>,
    local_work: Vec<Duration>,
    first: Vec<Duration>,
    complete: Vec<Duration>,
    /// Times until the child's work is done, as in `complete`, but without prefetching a recorded working set.
    cold: Vec<Duration>,
}

impl Timings {
    /// Measures a full copy by the node. The first child touches nothing until the whole image has arrived.
    fn full_copy(&mut self, there: &mut Site, digest: &str, holder: SocketAddr, set: &WorkingSet) -> Result<()> {
        let opened = there.open(digest, &[holder], 1)?;
        self.settled.push(there.settled(&opened.image)?);
        there.await_shell(MIB)?;
        let local = there.fork(&opened.image, 1)?;
        self.local_first.push(local.took);
        let began = Instant::now();
        there.touch(&local.ids[0], set)?;
        self.local_work.push(began.elapsed());
        there.close(&opened.image)
    }

    fn report(self, report: &mut Report, place: &str, is_wanted: bool) {
        let of = |parts: &[&[Duration]]| {
            let sums = (0..parts[0].len()).map(|number| parts.iter().map(|part| part[number]).sum()).collect::<Vec<Duration>>();
            Samples::of(&sums)
        };
        let (flat, settled) = (Samples::of(&self.flat), Samples::of(&self.settled));
        let copied = if flat.p50() <= settled.p50() { &self.flat } else { &self.settled };
        let (copy_first, first) = (of(&[copied, &self.local_first]), Samples::of(&self.first));
        let copy_complete = of(&[copied, &self.local_first, &self.local_work]);
        let (complete, cold) = (Samples::of(&self.complete), Samples::of(&self.cold));
        for (what, samples) in [
            ("full copy, bare client", &flat),
            ("full copy, until settled", &settled),
            ("full copy, then first", &copy_first),
            ("full copy, then complete", &copy_complete),
            ("remote fork, first", &first),
            ("remote fork, complete", &complete),
            ("remote fork, complete, no replay", &cold),
        ] {
            report.keep(&format!("R2 {place}: {what}"), samples);
        }
        let [to_first, to_complete] = [copy_first.p50() / first.p50(), copy_complete.p50() / complete.p50()];
        let row =
            Row::new("R2", format!("remote fork to first, {place}; control: the full copy"), &first, Some(copy_first.p50()));
        report.add(row.with_target(format!("copy >= 20x ({to_first:.1}x)"), to_first >= 20.0).measurable(is_wanted));
        let what = format!("remote fork to working set done, {place}; control: the full copy");
        let row = Row::new("R2", what, &complete, Some(copy_complete.p50()));
        report.add(row.with_target(format!("copy >= 4x ({to_complete:.2}x)"), to_complete >= 4.0).measurable(is_wanted));
        let to_cold = copy_complete.p50() / cold.p50();
        let row = Row::new("R2", format!("  the same, {place}, without replay"), &cold, Some(copy_complete.p50()));
        report.add(row.with_target(format!("copy >= 1x ({to_cold:.2}x)"), to_cold >= 1.0));
        report.add(Row::new(
            "R2",
            format!("  full copy by the node until settled, {place}; control: the bare client"),
            &settled,
            Some(flat.p50()),
        ));
    }
}
