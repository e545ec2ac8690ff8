//! `bench kvm`: rows K1 to K5 of docs/performance/benchmarks.md. Counts of page faults, exits and system calls do not depend on the hardware,
//! so they can be taken on the emulated host of `cargo xtask host`. The control is Firecracker with the same kernel and agent.

mod counters;
mod traced;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos::network::{Host, Network};
use clap::Args;
use serde_json::json;

use crate::beside_qemu::{RIVAL_GUEST, RIVAL_HOST, Shell, configure_rival_tap, download, grow_copy, write_disk};
use crate::daemon::{self, Daemon};
use crate::firecracker::{AgentSnapshot, Firecracker};
use crate::first_output::{self, Setup};
use crate::report::{Report, Row, Samples, announce};
use crate::{images, linux, rival};
use counters::{Counters, Counts};

const TEMPLATE: &str = "python";
const MEMORY_MIB: u64 = 512;
const DISK_MIB: u64 = 512;
/// The command of row K1, which both guests have run once before their snapshot.
const ECHO: &str = "read line < /proc/sys/kernel/hostname; echo $line";
/// Time in which the node prepares its next worker and its next spare child.
const REST: Duration = Duration::from_secs(1);

/// Options of `bench kvm`.
#[derive(Args)]
#[group(id = "counts")]
pub(crate) struct Arguments {
    #[command(flatten)]
    common: first_output::Arguments,
    /// The Firecracker binary; without it, rows K1 to K3 have no control
    #[arg(long, value_name = "PROGRAM", default_value = "firecracker")]
    firecracker: PathBuf,
    /// Measure only these rows (comma-separated)
    #[arg(long, value_name = "ROW", value_delimiter = ',', value_parser = ["K1", "K2", "K3", "K4", "K5"])]
    rows: Vec<String>,
    /// Fail if a count is over its budget, or cannot be measured
    #[arg(long)]
    budgets: bool,
}

/// The setup, the control and the results that all rows share.
struct Bed<'a> {
    setup: &'a Setup,
    host: &'a Host,
    control: Option<AgentSnapshot<'a>>,
    rounds: usize,
    /// Size of a transfer of row K3.
    mib: u64,
    /// The counts that are over their budgets.
    excesses: Vec<String>,
}

/// The target and the budget of a count.
struct Goal {
    /// The greatest count that meets the target, given that of the control.
    limit: fn(Option<f64>) -> Option<f64>,
    target: &'static str,
    /// The greatest count that is no regression.
    budget: f64,
}

pub(crate) fn run(json: Option<&Path>, quick: bool, arguments: &Arguments) -> Result<()> {
    let (setup, mut report) = Setup::open(quick, &arguments.common)?;
    let network = Network::new("bench", 1)?;
    let lacks_counters = setup.cpu_flag != "kvm" || setup.is_kernel_emulated || !counters::are_available();
    let mut rows: Vec<&str> = ["K1", "K2", "K3", "K4", "K5"].into();
    rows.retain(|row| arguments.rows.is_empty() || arguments.rows.iter().any(|named| named == row));
    for (ids, is_lacking, why) in [
        (&["K1", "K2", "K3", "K4", "K5"][..], network.why_shared().is_some(), "they need root and network namespaces"),
        (&["K1", "K2", "K3"], lacks_counters, "they need `--cpu kvm`, nested paging and debugfs"),
        (&["K4", "K5"], rival::version(Path::new("strace")).is_none(), "they need strace"),
    ] {
        let left_out: Vec<&str> = rows.extract_if(.., |row| is_lacking && ids.contains(row)).collect();
        if !left_out.is_empty() {
            ensure!(!arguments.budgets, "cannot measure {}: {why}", left_out.join(", "));
            report.leave_out(&left_out, why);
        }
    }
    if rows.is_empty() {
        return report.finish(json);
    }
    let (host, needs_control) = (network.host(0), rows.iter().any(|row| *row < "K4"));
    let version = rival::version(&arguments.firecracker).filter(|_| needs_control);
    let firecracker = version.as_ref().map(|_| Firecracker::new(&arguments.firecracker, &setup.guests)).transpose()?;
    version.iter().for_each(|version| report.note(format!("K1, K2, K3: the control is {version}, without its jailer.")));
    let control = firecracker.as_ref().map(|firecracker| snapshot(firecracker, host, &setup)).transpose()?;
    let (rounds, mib) = if quick { (3, 16) } else { (9, 256) };
    let mut bed = Bed { setup: &setup, host, control, rounds, mib, excesses: Vec::new() };
    bed.measure(&mut report, &rows)?;
    report.note(format!("K1 to K5: the guest is {}.", setup.guest(MEMORY_MIB)));
    report.finish(json)?;
    bed.excesses.extend(report.missed("K4"));
    ensure!(!arguments.budgets || bed.excesses.is_empty(), "over budget: {}", bed.excesses.join("; "));
    Ok(())
}

fn snapshot<'a>(firecracker: &'a Firecracker<'a>, host: &'a Host, setup: &Setup) -> Result<AgentSnapshot<'a>> {
    announce("K1: Firecracker's snapshot");
    let directory = tempfile::tempdir_in("/dev/shm")?;
    grow_copy(&setup.guests, &directory.path().join("rootfs"), DISK_MIB)?;
    firecracker.snapshot_with_agent(host, directory, MEMORY_MIB, &[":", ECHO])
}

impl Bed<'_> {
    fn measure(&mut self, report: &mut Report, rows: &[&str]) -> Result<()> {
        announce("the template");
        let program = self.setup.program.to_str().context("a path is not UTF-8")?;
        let flags = ["--cpu", self.setup.cpu_flag, "--guest-network", "10.90.0.0/24", "--guest-nat"];
        // Without NAT, guests may reach the host's own ports.
        let plain = &flags[..4];
        let mut node = Daemon::start(self.host.command(program), plain)?;
        let mut build = linux::build_request(&self.setup.guests, TEMPLATE, MEMORY_MIB, ("warm", ECHO))?;
        build["disk_bytes"] = json!(DISK_MIB << 20);
        node.request("POST", "/v1/templates", &build.to_string())?;
        let restart = |node: Daemon, command: Command, flags: &[&str]| -> Result<Daemon> {
            let mut node = node.restart(command, flags)?;
            images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}})).map(|()| node)
        };
        if rows.contains(&"K2") || rows.contains(&"K3") {
            self.work(report, &mut node, rows)?;
        }
        if rows.contains(&"K1") {
            let control = self.control.as_ref().map(|control| self.restores(control)).transpose()?;
            images::make_hot(&mut node, &json!({"from": {"template": TEMPLATE}}))?;
            self.forks(report, &mut node, "no spare children", control.as_deref(), [800.0, 900.0])?;
            let mut with_spares = self.host.command("env");
            with_spares.args(daemon::with_spare_children(&self.setup.program).get_args());
            node = restart(node, with_spares, plain)?;
            self.forks(report, &mut node, "template forked shortly before", control.as_deref(), [250.0, 350.0])?;
        }
        if rows.contains(&"K4") || rows.contains(&"K5") {
            node = restart(node, self.host.command(program), &flags)?;
        }
        if rows.contains(&"K4") {
            traced::locks(report, self, &mut node)?;
        }
        if rows.contains(&"K5") {
            traced::slow_store(report, self, &mut node)?;
        }
        Ok(())
    }

    fn add(&mut self, report: &mut Report, (id, what): (&str, &str), [ours, theirs]: [Vec<f64>; 2], goal: &Goal) {
        let (ours, control) = (Samples::from_us(ours), (!theirs.is_empty()).then(|| Samples::from_us(theirs)));
        report.keep(&format!("{id} {what}"), &ours);
        control.iter().for_each(|control| report.keep(&format!("{id} {what}: control"), control));
        let control = control.map(|control| control.p50());
        let limit = (goal.limit)(control);
        let row = Row::new(id, what, &ours, control.filter(|control| *control > 0.0)).in_unit("");
        report.add(row.with_target(goal.target, limit.is_some_and(|limit| ours.p50() <= limit)).measurable(limit.is_some()));
        if ours.p50() > goal.budget {
            self.excesses.push(format!("{what}: {:.0} instead of {}", ours.p50(), goal.budget));
        }
    }

    /// Counts from the restore of Firecracker's snapshot until the command has exited.
    fn restores(&self, control: &AgentSnapshot<'_>) -> Result<Vec<Counts>> {
        let restore = |_| {
            let mut guest = control.restore()?;
            ensure!(!guest.run(ECHO)?.is_empty(), "Firecracker's guest printed nothing");
            let after = Counters::read()?;
            drop(guest);
            Ok(after.of(after.wait_for_exit()?))
        };
        (0..self.rounds).map(restore).collect()
    }

    /// Measures row K1: from a fork request until the command has exited.
    fn forks(
        &mut self,
        report: &mut Report,
        node: &mut Daemon,
        state: &str,
        control: Option<&[Counts]>,
        budgets: [f64; 2],
    ) -> Result<()> {
        announce(&format!("K1: {state}"));
        let mut ours = Vec::new();
        for _ in 0..self.rounds {
            std::thread::sleep(REST);
            let before = Counters::read()?;
            let child = linux::id_of(&linux::fork(node, TEMPLATE)?)?;
            first_output::echo_hostname(node, &child)?;
            let after = Counters::read()?;
            linux::kill(node, &child)?;
            let vm = after.wait_for_exit()?;
            ours.push(after.of(vm) - before.of(vm));
        }
        let faults: fn(&Counts) -> u64 = |counts| counts.faults;
        let kinds = [("page faults", faults), ("all exits", |counts| counts.exits)];
        for ((kind, count), budget) in kinds.into_iter().zip(budgets) {
            let samples = [&ours[..], control.unwrap_or_default()].map(|all| all.iter().map(|one| count(one) as f64).collect());
            let goal = Goal { limit: |control| Some(control? / 3.0), target: "<= 0.33x", budget };
            self.add(report, ("K1", &format!("{kind} of a fork and an `echo`, {state}")), samples, &goal);
        }
        Ok(())
    }

    /// Measures rows K2 and K3 in one child, and then in Firecracker's guest.
    fn work(&mut self, report: &mut Report, node: &mut Daemon, rows: &[&str]) -> Result<()> {
        announce("K2, K3: farfork");
        let forked =
            node.request("POST", "/v1/forks", &json!({"from": {"template": TEMPLATE}, "network": true}).to_string())?;
        let child = linux::id_of(&forked["children"][0])?;
        let address: Ipv4Addr = forked["children"][0]["address"].as_str().context("the child has no address")?.parse()?;
        let mut in_child = |script: &str| {
            Ok(String::from_utf8(linux::run_program(&mut linux::agent(node, &child)?, &["/bin/sh", "-c", script])?)?)
        };
        let ours = self.count_work(Ipv4Addr::from(u32::from(address) - 1), &mut in_child, rows)?;
        linux::kill(node, &child)?;
        let mut theirs = Vec::new();
        if let Some(control) = &self.control {
            announce("K2, K3: Firecracker");
            let mut guest = control.restore()?;
            configure_rival_tap(self.host)?;
            guest.run(&format!("ip addr add {RIVAL_GUEST}/30 dev eth0; ip link set eth0 up"))?;
            theirs = self.count_work(RIVAL_HOST, &mut |script| guest.run(script), rows)?;
        }
        for (index, (id, what, count, goal)) in ours.into_iter().enumerate() {
            self.add(report, (id, &what), [vec![count], theirs.get(index).map(|row| row.2).into_iter().collect()], &goal);
        }
        Ok(())
    }

    fn count_work(&self, gateway: Ipv4Addr, shell: Shell<'_>, rows: &[&str]) -> Result<Vec<(&'static str, String, f64, Goal)>> {
        const FRESH_MIB: u64 = 256;
        let count = |work: &mut dyn FnMut() -> Result<()>| -> Result<Counts> {
            let before = Counters::read()?;
            work()?;
            let after = Counters::read()?;
            let vm = after.busiest_since(&before)?;
            Ok(after.of(vm) - before.of(vm))
        };
        let (mut counted, mib) = (Vec::new(), self.mib);
        shell("python3 -c 'import mmap, os, socket'")?;
        if rows.contains(&"K2") {
            let touch = format!(
                "python3 -c 'import mmap; print(len(mmap.mmap(-1, {FRESH_MIB} << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)))'"
            );
            let faults = count(&mut || shell(&touch).map(drop))?.faults;
            let goal = Goal { limit: |_| Some(2621.0), target: "<= 2621", budget: 280_000.0 };
            counted.push((
                "K2",
                "page faults for each GiB of fresh memory".to_owned(),
                (faults * 1024 / FRESH_MIB) as f64,
                goal,
            ));
        }
        if !rows.contains(&"K3") {
            return Ok(counted);
        }
        let mut retransmitted = 0;
        let received = count(&mut || download(self.host, gateway, mib, shell).map(drop))?;
        let sent = count(&mut || upload(self.host, gateway, mib, shell).map(|segments| retransmitted = segments))?;
        let written = count(&mut || write_disk(mib, shell).map(drop))?;
        shell("echo 1 >/proc/sys/vm/drop_caches")?;
        let read = count(&mut || shell("dd if=/data of=/dev/null bs=1M 2>/dev/null").map(drop))?;
        for (what, counts, budget) in [
            ("read from disk", read, 10.0),
            ("written to disk", written, 10.0),
            ("sent", sent, 75.0),
            ("received", received, 25.0),
        ] {
            let (what, goal) = (
                format!("exits to user space for each MiB {what}"),
                Goal { limit: |control| control, target: "<= 1x", budget },
            );
            counted.push(("K3", what, counts.user_exits as f64 / mib as f64, goal));
        }
        let goal = Goal { limit: |_| Some(0.0), target: "0", budget: 0.0 };
        counted.push(("K3", format!("segments retransmitted in an upload of {mib} MiB"), retransmitted.into(), goal));
        Ok(counted)
    }
}

/// Has the guest send data to the host. Returns the number of segments that the guest has retransmitted since it booted.
fn upload(host: &Host, gateway: Ipv4Addr, mib: u64, shell: Shell<'_>) -> Result<u32> {
    let listener = host.run_in(|| TcpListener::bind((gateway, 0)))?;
    let port = listener.local_addr()?.port();
    let server = std::thread::spawn(move || std::io::copy(&mut listener.accept()?.0, &mut std::io::sink()));
    let retransmitted = shell(&format!(
        "python3 -c \"import socket; s = socket.socket(); s.connect(('{gateway}', {port})); b = bytes(1 << 20); \
         [s.sendall(b) for _ in range({mib})]; s.shutdown(1); s.recv(1)\" && awk '/^Tcp: [0-9]/ {{ print $13 }}' /proc/net/snmp"
    ))?;
    let received = server.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    ensure!(received == mib << 20, "the host has received only {received} bytes");
    Ok(retransmitted.trim().parse()?)
}
