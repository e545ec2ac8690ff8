//! Rows D4 to D7: the cost of a machine that writes to its disk, and of pausing and resuming it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use super::cold::time_first_fork;
use super::lab::{self, CLUSTER_TEMPLATE, Lab, TEMPLATE, at_most, mib_row, ratio_at_most};
use crate::daemon::Daemon;
use crate::first_output::{PAUSE, echo_file};
use crate::host::{self, mib};
use crate::linux;
use crate::report::Report;

/// Writes and syncs 8 MiB of random data, and prints its checksum.
const WRITE: &str = "head -c 8388608 /dev/urandom > /written; md5sum /written > /token; sync; cat /token";
/// Prints the checksum of that data, as read from the disk.
const READ: &str = "echo 1 > /proc/sys/vm/drop_caches; md5sum /written";

/// Python program that writes as many distinct, incompressible extents as its argument says. It then reads some of them back from
/// the disk, and prints how many were right.
const LARGE_WRITE: &str = "
import os, sys
count, block = int(sys.argv[1]), os.urandom(65528)
extent = lambda number: number.to_bytes(8, 'little') + block
file = os.open('/written', os.O_RDWR | os.O_CREAT)
for number in range(count):
    os.write(file, extent(number))
os.fsync(file)
right = 0
for number in range(count - 1, -1, -(count // 64)):
    os.posix_fadvise(file, number << 16, 1 << 16, os.POSIX_FADV_DONTNEED)
    right += os.pread(file, 1 << 16, number << 16) == extent(number)
print(right)
";

/// The samples of machines that wrote 8 MiB. Sizes are in MiB.
#[derive(Default)]
struct Pauses {
    stored: Vec<f64>,
    pause: Vec<Duration>,
    /// A local branch, plus writing and syncing as many bytes as the pause stored.
    pause_control: Vec<Duration>,
    resume: Vec<Duration>,
    memory_before: Vec<f64>,
    memory_after: Vec<f64>,
}

/// Measures rows D4 to D6. Pausing needs a cluster; it has one node, so no second copy is made.
pub(super) fn pause_and_resume(report: &mut Report, lab: &Lab) -> Result<()> {
    let (image_mib, large_mib, n) = (lab.sizes.image_mib, lab.sizes.large_mib, lab.sizes.slow_samples);
    let row = mib_row(report, "D4", "stored by a snapshot of a machine that wrote 8 MiB", snapshots(lab)?, None);
    lab.add(report, at_most(row, 30.0, "30 MiB"));
    let small = pauses(lab, image_mib, true)?;
    let row = mib_row(report, "D4", "stored by a pause of a machine that wrote 8 MiB", small.stored, None);
    lab.add(report, at_most(row, 30.0, "30 MiB"));

    let what = "that pause; control: a local branch, plus writing and syncing as many bytes";
    lab.add_times(report, "D5", what, [&small.pause, &small.pause_control], Some(1.5));
    let unprepared = (0..n).map(|_| time_first_fork(lab, image_mib, false)).collect::<Result<Vec<_>>>()?;
    let what = "resume to first output, template hot; control: a fork with nothing prepared";
    lab.add_times(report, "D5", what, [&small.resume, &unprepared], Some(1.5));
    let what = "host memory of the resumed machine; control: before the pause";
    let row = ratio_at_most(mib_row(report, "D6", what, small.memory_after, Some(small.memory_before)), 1.1, "1.1x");

    let large = pauses(lab, large_mib, false);
    if let Ok(large) = &large {
        let sizes = format!("{} MiB of files; control: {} MiB", lab.files_mib(large_mib), lab.files_mib(image_mib));
        lab.add_times(report, "D5", &format!("flatness: pause, {sizes}"), [&large.pause, &small.pause], Some(1.15));
        lab.add_times(report, "D5", &format!("flatness: resume, {sizes}"), [&large.resume, &small.resume], Some(1.15));
    }
    lab.add(report, row);
    large.map(drop)
}

/// Returns the growth of the store in MiB by snapshots of machines that wrote 8 MiB.
fn snapshots(lab: &Lab) -> Result<Vec<f64>> {
    let mut node = lab.node(lab.sizes.image_mib, &[])?;
    let (data, mut stored) = (lab::data_of(&node)?, Vec::new());
    for number in 0..lab.sizes.slow_samples {
        let (machine, name) = (lab::fork(&mut node, TEMPLATE)?, format!("snapshot-{number}"));
        let checksum = lab::shell(&node, &machine, WRITE)?;
        let before = lab::stored_bytes(&mut node, &data)?;
        node.request("POST", &format!("/v1/machines/{machine}/snapshot"), &json!({"name": name}).to_string())?;
        stored.push(mib(host::store_bytes(&data)?.saturating_sub(before)));
        linux::kill(&mut node, &machine)?;
        let child = lab::fork(&mut node, &name)?;
        ensure!(lab::shell(&node, &child, READ)? == checksum, "a child of the snapshot read other data than its parent wrote");
        linux::kill(&mut node, &child)?;
    }
    Ok(stored)
}

fn pauses(lab: &Lab, image_mib: u64, measures_memory: bool) -> Result<Pauses> {
    let (nodes, _) = lab.cluster(image_mib, 1, Vec::new())?;
    let (mut node, data) = (Daemon::attach(&nodes.socket(0))?, nodes.data(0));
    lab::make_hot(&mut node, CLUSTER_TEMPLATE)?;
    let memory = || if measures_memory { host::settled_memory_mib() } else { Ok(0.0) };
    let mut samples = Pauses::default();
    for _ in 0..lab.sizes.slow_samples {
        let branch = time_branch(&mut node)?;
        let stored_before = lab::stored_bytes(&mut node, &data)?;
        let without_machine = memory()?;
        let machine = lab::fork(&mut node, CLUSTER_TEMPLATE)?;
        let checksum = lab::shell(&node, &machine, WRITE)?;
        std::thread::sleep(PAUSE);
        samples.memory_before.push(host::memory_mib()? - without_machine);

        let started = Instant::now();
        node.request("POST", &format!("/v1/machines/{machine}/pause"), "")?;
        samples.pause.push(started.elapsed());
        let stored = host::store_bytes(&data)?.saturating_sub(stored_before);
        samples.stored.push(mib(stored));
        samples.pause_control.push(branch + host::write_and_sync(stored)?);
        std::thread::sleep(PAUSE);

        let started = Instant::now();
        node.request("POST", &format!("/v1/paused/{machine}/resume"), "{}")?;
        // The shell prints the words of the line with single spaces.
        samples.resume.push(echo_file(&node, &machine, "/token", &checksum.replace("  ", " "))? - started);
        // Reading the file from the guest's page cache brings back the memory that the machine had before the pause.
        ensure!(lab::shell(&node, &machine, "md5sum /written")? == checksum, "the resumed machine has other data in memory");
        samples.memory_after.push(memory()? - without_machine);
        ensure!(lab::shell(&node, &machine, READ)? == checksum, "the resumed machine has other data on its disk");
        linux::kill(&mut node, &machine)?;
    }
    Ok(samples)
}

/// Times a local branch of a new machine that wrote 8 MiB, until the response.
fn time_branch(node: &mut Daemon) -> Result<Duration> {
    let parent = lab::fork(node, CLUSTER_TEMPLATE)?;
    let checksum = lab::shell(node, &parent, WRITE)?;
    std::thread::sleep(PAUSE);
    let started = Instant::now();
    let branched = node.request("POST", &format!("/v1/machines/{parent}/branch"), "{}")?;
    let took = started.elapsed();
    let child = linux::id_of(&branched["children"][0])?;
    ensure!(lab::shell(node, &child, "cat /token")? == checksum, "the branch lacks its parent's data");
    linux::kill(node, &child)?;
    linux::kill(node, &parent)?;
    node.request("DELETE", &format!("/v1/images/{}", linux::id_of(&branched["image"])?), "")?;
    Ok(took)
}

/// Measures row D7: the host memory of a machine that wrote more to its disk than it has RAM.
pub(super) fn large_write(report: &mut Report, lab: &Lab) -> Result<()> {
    let (memory_mib, written_mib) = (lab.sizes.memory_mib, lab.sizes.written_mib);
    let mut node = lab.node(lab.sizes.image_mib, &[])?;
    lab::make_hot(&mut node, TEMPLATE)?;
    let before = host::settled_memory_mib()?;
    let machine = lab::fork(&mut node, TEMPLATE)?;
    let extents = ((written_mib << 20) / types::EXTENT_SIZE).to_string();
    let right = linux::run_program(&mut linux::agent(&node, &machine)?, &["python3", "-c", LARGE_WRITE, &extents])?;
    ensure!(right == b"64\n", "the machine read back {} of 64 extents", String::from_utf8_lossy(&right).trim());
    let what = format!("host memory of a machine that wrote {written_mib} MiB to its disk; control: its RAM");
    let ram = mib(memory_mib << 20);
    let row = mib_row(report, "D7", &what, vec![host::settled_memory_mib()? - before], Some(vec![ram]));
    lab.add(report, at_most(row, ram + 128.0, "RAM + 128 MiB"));
    Ok(())
}
