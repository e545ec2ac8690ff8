//! Benchmarks remote forks between two running nodes on separate hosts. Measures only the report rows that need neither
//! dedicated links nor node restarts.
//!
//! A guest of the first node creates the image, since that node's disk may be on another host. Both nodes must be built with
//! `--features farfork/bench`, trust each other, and be idle.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use types::PAGE_SIZE;

use super::bed::Site;
use super::bytes::{counts, in_mib, mib, ratio};
use super::workload::{WorkingSet, written};
use crate::daemon::Daemon;
use crate::report::{Report, Row, Samples, announce};

/// A node's listen address and API socket.
#[derive(Clone, Debug)]
pub(super) struct Given {
    address: SocketAddr,
    socket: PathBuf,
}

pub(super) fn given(text: &str) -> Result<Given, String> {
    let (address, socket) = text.split_once('=').ok_or("expected HOST:PORT=SOCKET, where SOCKET is the node's API socket")?;
    let found = address.to_socket_addrs().map_err(|error| format!("{address}: {error}"))?.next();
    Ok(Given { address: found.ok_or_else(|| format!("{address} has no address"))?, socket: socket.into() })
}

pub(super) fn run(report: &mut Report, holder: &Given, runner: &Given, quick: bool) -> Result<()> {
    let [mut here, mut there] = [site(holder)?, site(runner)?];
    let outcome = measure(report, (holder, &mut here), (runner, &mut there), quick);
    // This benchmark did not start the nodes and will not stop them, so kill the machines that it created, even after an error.
    for site in [&mut here, &mut there] {
        site.kill_all()?;
    }
    outcome
}

fn measure(
    report: &mut Report,
    (holder, here): (&Given, &mut Site),
    (runner, there): (&Given, &mut Site),
    quick: bool,
) -> Result<()> {
    let size = if quick { 256 } else { 1024 };
    report.note(format!("between {} and {}, which were already running; {size} MiB", holder.address, runner.address));
    announce(&format!("making an image of {size} MiB"));
    let (image, digest) = here.make(size)?;
    let set = WorkingSet::of(size)?;
    let n = if quick { 3 } else { 20 };
    let before = there.stages("farfork_fault_seconds")?;
    announce("R8: faults with and without a record");
    let cold = counts(&[faults(there, here, &digest, &set)?]);
    forget(there, &digest)?;
    let recorded: Vec<u64> = (0..n)
        .map(|_| {
            let faults = faults(there, here, &digest, &set)?;
            forget(there, &digest)?;
            Ok(faults)
        })
        .collect::<Result<_>>()?;
    let recorded = counts(&recorded);

    announce("R1, R2, R3: remote forks until they run, are done, and are settled");
    let mut took = Timings::default();
    for _ in 0..n {
        here.await_shell_or_fork(&image, size)?;
        let local = here.fork(&image, 1)?;
        here.kill_all()?;
        there.await_shell(size)?;
        let began = Instant::now();
        let forked = here.fork_on(&image, there.address)?;
        there.touch(&forked.ids[0], &set)?;
        took.complete.push(began.elapsed());
        ensure!(local.had_shell && forked.had_shell, "the fork did not use a prebuilt worker");
        took.local.push(local.wall);
        took.local_first.extend(local.first_us);
        took.first.push(forked.wall);
        forget(there, &digest)?;
        // Measure a full copy: the first child touches nothing until the whole image has arrived.
        there.await_shell(size)?;
        let opened = there.open(&digest, &[here.address], 1)?.image;
        took.settled.push(there.settled(&opened)?);
        took.bytes.push(there.here(&opened)?.wire_bytes);
        there.await_shell(size)?;
        let one_more = there.fork(&opened, 1)?;
        took.one_more.push(one_more.wall);
        took.one_more_first.extend(one_more.first_us);
        let began = Instant::now();
        there.touch(&one_more.ids[0], &set)?;
        took.work.push(began.elapsed());
        forget(there, &digest)?;
    }

    let stages = there.stages("farfork_fault_seconds")?;
    here.daemon.request("DELETE", &format!("/v1/images/{image}"), "")?;

    took.report(report, size)?;
    report.keep("R8 faults, cold", &cold);
    let met = recorded.p50() <= 0.1 * cold.p50();
    let what = "faults until the working set is done, recorded, work begun at once; control: the first, beside its stream";
    report.add(Row::new("R8", what, &recorded, Some(cold.p50())).in_unit("faults").with_target("<= 0.1x", met));
    for stage in ["uffd_read", "queue", "wire", "verify", "publish", "wake", "total"] {
        let mean = Samples::from_us(vec![stages.mean_us_since(&before, stage)]);
        report.add(Row::new(
            "R7",
            format!("faults of all that, beside replay and stream: mean of the pager's stage {stage}"),
            &mean,
            None,
        ));
    }
    Ok(())
}

#[derive(Default)]
struct Timings {
    local: Vec<Duration>,
    local_first: Vec<f64>,
    first: Vec<Duration>,
    complete: Vec<Duration>,
    /// Times until the whole image has been copied. The following fields hold the times of a fork after that copy, and of its
    /// child's work.
    settled: Vec<Duration>,
    one_more: Vec<Duration>,
    one_more_first: Vec<f64>,
    work: Vec<Duration>,
    bytes: Vec<u64>,
}

impl Timings {
    fn report(self, report: &mut Report, size: u64) -> Result<()> {
        let copies: Vec<[Duration; 2]> = (0..self.settled.len())
            .map(|number| {
                let first = self.settled[number] + self.one_more[number];
                [first, first + self.work[number]]
            })
            .collect();
        let of = |which: usize| Samples::of(&copies.iter().map(|copy| copy[which]).collect::<Vec<_>>());
        let (copy_first, copy_complete) = (of(0), of(1));
        let [local, first, complete] = [&self.local, &self.first, &self.complete].map(|took| Samples::of(took));
        let [local_first, one_more] = [self.local_first, self.one_more_first].map(Samples::from_us);
        for (what, samples) in [
            ("local fork", &local),
            ("remote fork, first", &first),
            ("remote fork, complete", &complete),
            ("full copy, then first", &copy_first),
            ("full copy, then complete", &copy_complete),
            ("one more child, to first", &one_more),
            ("local fork, to first", &local_first),
            ("bytes until settled", &counts(&self.bytes)),
        ] {
            report.keep(what, samples);
        }
        let what = "fork on the other node, nothing open there: as its own node timed it; control: 3 local forks, no round trips added";
        let met = first.p50() <= 3.0 * local.p50();
        report.add(Row::new("R1", what, &first, Some(3.0 * local.p50())).with_target("<= 1x", met));
        let to_first = copy_first.p50() / first.p50();
        let row = Row::new(
            "R2",
            "the same; control: a full copy by the node (nothing else going on), and a fork",
            &first,
            Some(copy_first.p50()),
        );
        report.add(row.with_target(format!("copy >= 20x ({to_first:.1}x)"), to_first >= 20.0));
        let to_complete = copy_complete.p50() / complete.p50();
        let row = Row::new(
            "R2",
            "working set done, as recorded before; control: the full copy",
            &complete,
            Some(copy_complete.p50()),
        );
        report.add(row.with_target(format!("copy >= 4x ({to_complete:.2}x)"), to_complete >= 4.0));
        let (data, wire) =
            (written(size)?.1 * PAGE_SIZE, self.bytes.iter().copied().max().context("no image was fetched completely")?);
        let row = Row::new("R3", "bytes of extents until settled; control: those not zero", &mib(wire), Some(in_mib(data)));
        report.add(row.in_mib().with_target("<= 1.02x", ratio(wire, data) <= 1.02));
        let what = "one more child where all has arrived, to first; control: one of the image's own node";
        let row = Row::new("R4", what, &one_more, Some(local_first.p50()));
        report.add(row.with_target("<= 1.2x", one_more.p50() <= 1.2 * local_first.p50()));
        Ok(())
    }
}

fn site(given: &Given) -> Result<Site> {
    let daemon = Daemon::attach(&given.socket)?;
    let mut site = Site::of(daemon, given.address)?;
    let machines = site.daemon.request("GET", "/v1/machines", "")?;
    let is_idle = machines["machines"].as_array().is_some_and(Vec::is_empty);
    ensure!(is_idle, "{} is running machines: use an idle node, because the benchmark kills all of them", given.address);
    Ok(site)
}

/// Forks a child that starts its work at once, and returns how many page faults it waited for.
fn faults(there: &mut Site, here: &Site, digest: &str, set: &WorkingSet) -> Result<u64> {
    let forked = there.open(digest, &[here.address], 1)?;
    there.touch(&forked.ids[0], set)?;
    Ok(there.here(&forked.image)?.faults)
}

fn forget(there: &mut Site, digest: &str) -> Result<()> {
    let image = there.only_image_of(digest)?;
    there.close(&image)
}
