//! `bench workers --firecracker PATH --cloud-hypervisor PATH`: rows P1, P2, P3 and P5. They repeat L1, L2, L3 and L5,
//! alternating with snapshot restores by other virtual machine monitors (VMMs) on the same machine.
//!
//! A VM counts once it has reported a value from its memory: farfork's child in reply to a command, the others on their serial
//! port.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use vm::jail::Jail;
use vm::pool::Memory;

use crate::peers::{MEMORY_MIB, Restored, Snapshot, Start, Vmm};
use crate::report::{Report, Row, Samples, announce};
use crate::workers::{BATCH, end, fork_answered, half_full, pool, pool_for_any_image};

/// Pause that lets startup work finish before memory is read.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Binaries of the other VMMs.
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
        report.leave_out(&["P1", "P2", "P3", "P5"], "they need --firecracker PATH and --cloud-hypervisor PATH");
        return Ok(());
    }
    let singles = if quick { 10 } else { 50 };
    times(report, jail, &snapshots, ("P1", "one VM, process ready"), (1, singles), Start::Ready)?;
    times(report, jail, &snapshots, ("P2", "one VM, nothing prepared"), (1, singles), Start::Nothing)?;
    // Skip Cloud Hypervisor's on-demand mode: each such VM soon has a private copy of all its memory, so 100 VMs would not fit
    // on the host.
    snapshots.retain(|snapshot| snapshot.vmm() != Vmm::CloudHypervisorOnDemand);
    let batches = if quick { 2 } else { 5 };
    times(report, jail, &snapshots, ("P3", "100 VMs, processes ready"), (BATCH, batches), Start::Ready)?;
    times(report, jail, &snapshots, ("P3", "100 VMs, nothing prepared"), (BATCH, batches), Start::Nothing)?;
    memory(report, jail, &snapshots)
}

/// Times `count` VMs from the request until all have answered, alternating between the VMMs for `rounds` rounds.
fn times(
    report: &mut Report,
    jail: &Jail,
    snapshots: &[Snapshot],
    (id, what): (&str, &str),
    (count, rounds): (u32, usize),
    start: Start,
) -> Result<()> {
    announce(&format!("{id}: {what}, with other VMMs"));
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

/// Measures row P5: the memory use (proportional set size, PSS) of each of 100 idle VMs.
fn memory(report: &mut Report, jail: &Jail, snapshots: &[Snapshot]) -> Result<()> {
    announce("P5: memory, with other VMMs");
    let pss =
        |each: Vec<Memory>| Samples::from_us(each.iter().map(|memory| memory.pss_bytes as f64 / f64::from(1 << 20)).collect());
    let pool = pool(jail, 0)?;
    let image = half_full(&pool, MEMORY_MIB)?;
    let (_, children) = fork_answered(&pool, &image, BATCH, false)?;
    std::thread::sleep(SETTLE_TIME);
    let ours = pss(children.iter().map(|(child, _)| child.memory()).collect::<std::io::Result<_>>()?);
    end(&pool, children, 0)?;
    let mut theirs = Vec::new();
    for snapshot in snapshots {
        let (_, mut vms) = snapshot.restore(BATCH, Start::Nothing)?;
        std::thread::sleep(SETTLE_TIME);
        theirs.push(pss(vms.iter().map(Restored::memory).collect::<Result<_>>()?));
        for vm in &mut vms {
            ensure!(vm.is_alive()?, "{snapshot}: a VM has exited");
        }
    }
    add(report, ("P5", "PSS of one of 100 idle VMs"), snapshots, &theirs, &ours, Row::in_mib);
    Ok(())
}

/// Adds two report rows per VMM: one with that VMM's samples, and one that compares farfork's samples with them.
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
