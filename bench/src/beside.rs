//! `bench workers --firecracker PATH --cloud-hypervisor PATH`: rows P1, P2, P3 and P5, which are L1, L2, L3 and L5 beside what other
//! virtual machine monitors (VMMs) take to restore a snapshot, in turn on the same machine.
//!
//! A VM counts when it has said what its memory holds: farfork's child by a command, the others' by their serial port.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use vm::jail::Jail;
use vm::pool::Memory;

use crate::peers::{MEMORY_MIB, Restored, Snapshot, Start, Vmm};
use crate::report::{Report, Row, Samples, announce};
use crate::workers::{BATCH, end, fork_answered, half_full, pool, pool_for_any_image};

/// What has begun when VMs answer.
const COMING_TO_REST: Duration = Duration::from_secs(1);

/// The programs of others.
#[derive(Args)]
pub(crate) struct Programs {
    /// Also measure how this Firecracker binary restores a snapshot
    #[arg(long, value_name = "PATH")]
    firecracker: Option<PathBuf>,
    /// Also measure how this Cloud Hypervisor binary restores a snapshot
    #[arg(long, value_name = "PATH")]
    cloud_hypervisor: Option<PathBuf>,
}

pub(crate) fn compare(report: &mut Report, jail: &Jail, quick: bool, programs: &Programs) -> Result<()> {
    let mut snapshots = Vec::new();
    let cloud_hypervisor = programs.cloud_hypervisor.as_ref();
    for (vmm, program) in [
        (Vmm::Firecracker, programs.firecracker.as_ref()),
        (Vmm::CloudHypervisor, cloud_hypervisor),
        (Vmm::CloudHypervisorOnDemand, cloud_hypervisor),
    ] {
        if let Some(program) = program {
            snapshots.push(Snapshot::take(vmm, program)?);
        }
    }
    if snapshots.is_empty() {
        report.leave_out(&["P1", "P2", "P3", "P5"], "they take --firecracker PATH and --cloud-hypervisor PATH");
        return Ok(());
    }
    let singles = if quick { 10 } else { 50 };
    times(report, jail, &snapshots, ("P1", "one VM, process ready"), (1, singles), Start::Ready)?;
    times(report, jail, &snapshots, ("P2", "one VM, nothing prepared"), (1, singles), Start::Nothing)?;
    // On demand, each VM soon has all of its memory in a copy of its own: a hundred would be more than hosts have.
    snapshots.retain(|snapshot| snapshot.vmm() != Vmm::CloudHypervisorOnDemand);
    let batches = if quick { 2 } else { 5 };
    times(report, jail, &snapshots, ("P3", "100 VMs, processes ready"), (BATCH, batches), Start::Ready)?;
    times(report, jail, &snapshots, ("P3", "100 VMs, nothing prepared"), (BATCH, batches), Start::Nothing)?;
    memory(report, jail, &snapshots)
}

/// From the request until all of `count` VMs have answered, so many times in turn.
fn times(
    report: &mut Report,
    jail: &Jail,
    snapshots: &[Snapshot],
    (id, what): (&str, &str),
    (count, rounds): (u32, usize),
    start: Start,
) -> Result<()> {
    announce(&format!("{id}: {what}, beside others"));
    let shells = if start == Start::Ready { count } else { 0 };
    let pool = pool_for_any_image(crate::floor::open_host()?, jail, shells)?;
    let image = half_full(&pool, MEMORY_MIB)?;
    let mut ours = Vec::with_capacity(rounds);
    let mut theirs = vec![Vec::with_capacity(rounds); snapshots.len()];
    for _ in 0..rounds {
        let (took, children) = fork_answered(&pool, &image, count, shells > 0)?;
        ours.push(took);
        end(&pool, children, shells as usize)?;
        for (snapshot, theirs) in snapshots.iter().zip(&mut theirs) {
            theirs.push(snapshot.restore(count, start)?.0);
        }
    }
    let theirs: Vec<Samples> = theirs.iter().map(|took| Samples::of(took)).collect();
    add(report, (id, what), snapshots, &theirs, &Samples::of(&ours), |row| row);
    Ok(())
}

/// The memory of one of 100 idle VMs.
fn memory(report: &mut Report, jail: &Jail, snapshots: &[Snapshot]) -> Result<()> {
    announce("P5: memory, beside others");
    let pss =
        |each: Vec<Memory>| Samples::from_us(each.iter().map(|memory| memory.pss_bytes as f64 / f64::from(1 << 20)).collect());
    let pool = pool(jail, 0)?;
    let image = half_full(&pool, MEMORY_MIB)?;
    let (_, children) = fork_answered(&pool, &image, BATCH, false)?;
    std::thread::sleep(COMING_TO_REST);
    let ours = pss(children.iter().map(|(child, _)| child.memory()).collect::<std::io::Result<_>>()?);
    end(&pool, children, 0)?;
    let mut theirs = Vec::new();
    for snapshot in snapshots {
        let (_, mut vms) = snapshot.restore(BATCH, Start::Nothing)?;
        std::thread::sleep(COMING_TO_REST);
        theirs.push(pss(vms.iter().map(Restored::memory).collect::<Result<_>>()?));
        for vm in &mut vms {
            ensure!(vm.is_alive()?, "{snapshot}: a VM has ended");
        }
    }
    add(report, ("P5", "PSS of one of 100 idle VMs"), snapshots, &theirs, &ours, Row::in_mib);
    Ok(())
}

/// A row for each of the others, and one of farfork beside each.
fn add(
    report: &mut Report,
    (id, what): (&str, &str),
    snapshots: &[Snapshot],
    theirs: &[Samples],
    ours: &Samples,
    unit: fn(Row) -> Row,
) {
    report.keep(&format!("{id} {what}: farfork"), ours);
    for (snapshot, theirs) in snapshots.iter().zip(theirs) {
        report.keep(&format!("{id} {what}: {snapshot}"), theirs);
        report.add(unit(Row::new(id, format!("{what}: {snapshot}"), theirs, None)));
        let beside = format!("{what}: farfork vs. {snapshot}");
        report.add(unit(Row::new(id, beside, ours, Some(theirs.p50()))));
    }
}
