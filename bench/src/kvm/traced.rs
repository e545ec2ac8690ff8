//! Rows K4 and K5, which watch and delay the node's system calls with `strace`.

use std::fs;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{Bed, TEMPLATE};
use crate::daemon::Daemon;
use crate::failover::eventually;
use crate::first_output::{echo_hostname, keep};
use crate::linux;
use crate::process::Process;
use crate::report::{Report, Row, Samples, announce};

/// Time in which the node replaces what a fork has used.
const REST: Duration = Duration::from_secs(1);
/// Reads one block from each of `count` extents at once, past the guest's cache, and prints the microseconds that this took. It does
/// that `rounds` times, and never reads the same extent twice in a row.
const READS: &str = "
import _thread, mmap, os, sys, time
count, rounds = map(int, sys.argv[1:])
file = os.open('/usr/bin/python3.11', os.O_RDONLY | os.O_DIRECT)
def read(extent, start, done):
    buffer = mmap.mmap(-1, 4096)
    buffer[0] = 1
    start.acquire()
    if os.preadv(file, [buffer], extent << 17) == 4096:
        done.release()
for round in range(rounds):
    locks = [(_thread.allocate_lock(), _thread.allocate_lock()) for _ in range(count)]
    for index, (start, done) in enumerate(locks):
        start.acquire(), done.acquire()
        _thread.start_new_thread(read, (round % 2 * 20 + index, start, done))
    time.sleep(0.02 * (count - 1))
    began = time.monotonic_ns()
    [start.release() for start, _ in locks]
    assert all(done.acquire(timeout=60) for _, done in locks)
    print((time.monotonic_ns() - began) // 1000)
";

/// `strace`, attached to some processes and their future children.
struct Strace {
    /// Killed on drop, since `strace` that is asked to exit waits for every tracee to stop, without a timeout.
    _process: Process,
    output: tempfile::NamedTempFile,
}

impl Strace {
    fn attach(pids: &[u32], options: &[&str]) -> Result<Self> {
        let (mut command, output) = (Command::new("strace"), tempfile::NamedTempFile::new()?);
        command.args(["-f", "-qq", "-y", "-o"]).arg(output.path()).args(options).stdin(Stdio::null());
        command.args(pids.iter().map(|pid| format!("--attach={pid}")));
        let strace = Self { _process: Process(command.spawn().context("starting strace")?), output };
        let is_traced = |task: fs::DirEntry| {
            fs::read_to_string(task.path().join("status")).is_ok_and(|text| !text.contains("TracerPid:\t0"))
        };
        for pid in pids {
            eventually("strace is attached", || {
                Ok(fs::read_dir(format!("/proc/{pid}/task"))?.flatten().all(is_traced).then_some(()))
            })?;
        }
        Ok(strace)
    }

    /// Returns the traced calls so far. Each line begins with the ID of its thread.
    fn text(&self) -> Result<String> {
        Ok(fs::read_to_string(self.output.path())?)
    }

    /// Returns the number of traced calls so far that contain all these texts.
    fn count(&self, texts: &[&str]) -> Result<usize> {
        Ok(self.text()?.lines().filter(|line| texts.iter().all(|text| line.contains(text))).count())
    }
}

fn zygote_of(node: u32) -> Result<u32> {
    let is_zygote = |process: &procfs::process::Process| {
        process.stat().is_ok_and(|stat| stat.ppid.cast_unsigned() == node)
            && process.cmdline().is_ok_and(|words| words.iter().any(|word| word == "zygote"))
    };
    Ok(procfs::process::all_processes()?.flatten().find(is_zygote).context("the node has no zygote")?.pid.cast_unsigned())
}

/// Returns the ID of the thread that checks the node's firewall table every two seconds.
fn table_checker_of(node: u32) -> Result<i32> {
    let mut tasks = procfs::process::Process::new(node.cast_signed())?.tasks()?.flatten();
    let checker = tasks.find(|task| task.stat().is_ok_and(|stat| stat.comm == "nat"));
    Ok(checker.context("the node has no thread that checks its table")?.tid)
}

/// Counts the programs that a trace shows starting, except those of the thread `checker`. Those are counted by their input:
/// the thread writes once to the pipe of each `nft` that it runs.
fn count_programs(trace: &str, checker: i32) -> usize {
    let prefix = format!("{checker} ");
    let is_check = |line: &&str| line.starts_with(&prefix) && line.contains("write(") && line.contains("<pipe:");

    let all = trace.lines().filter(|line| line.contains("execve") && line.contains(" = 0")).count();
    all.saturating_sub(trace.lines().filter(is_check).count())
}

/// Measures row K4: the steps of a fork with an allow list that take host-wide locks.
pub(super) fn locks(report: &mut Report, bed: &Bed<'_>, node: &mut Daemon) -> Result<()> {
    announce("K4: forks with an allow list");
    let (pid, egress) = (node.pid()?, json!({"allow": ["203.0.113.1"], "deny": ["0.0.0.0/0"]}));
    let request = json!({"from": {"template": TEMPLATE}, "network": true, "terms": {"egress": egress}}).to_string();
    let strace = Strace::attach(&[pid, zygote_of(pid)?], &["-e", "trace=execve,write"])?;
    let checker = table_checker_of(pid)?;
    let programs = || Ok::<_, anyhow::Error>(count_programs(&strace.text()?, checker));
    let joins = || strace.count(&["write(", "/cgroup.procs>"]);

    let mut counts: [Vec<f64>; 3] = Default::default();
    for round in 0..=bed.rounds {
        let (before, interfaces) = ([programs()?, joins()?], fs::read_to_string(format!("/proc/{pid}/net/dev"))?);
        let child = node.request("POST", "/v1/forks", &request)?["children"][0].take();
        let started = programs()?.saturating_sub(before[0]);
        let address: Ipv4Addr = child["address"].as_str().context("the child has no address")?.parse()?;
        let tap = format!("ff{:08x}", u32::from(address));
        let chain = bed.host.command("nft").args(["list", "chain", "ip", "farfork_0a5a0000", &tap]).output()?;
        ensure!(String::from_utf8_lossy(&chain.stdout).contains("203.0.113.1"), "the child has no allow list");
        std::thread::sleep(REST);
        let joined = joins()? - before[1];
        linux::kill(node, &linux::id_of(&child)?)?;
        // The first fork has no predecessor.
        if round > 0 {
            let all = [started, usize::from(!interfaces.contains(&tap)), joined];
            counts.iter_mut().zip(all).for_each(|(counts, count)| counts.push(count as f64));
        }
    }
    let is_v2 = fs::exists("/sys/fs/cgroup/cgroup.controllers")?;
    let labels =
        [("programs started", true), ("taps created", true), ("writes to `cgroup.procs`, also for the next worker", is_v2)];
    for ((what, is_measurable), counts) in labels.into_iter().zip(counts) {
        let (what, counts) = (format!("a fork with an allow list: {what}"), Samples::from_us(counts));
        report.keep(&format!("K4 {what}"), &counts);
        let row = Row::new("K4", what, &counts, None).in_unit("").with_target("0", counts.p50() == 0.0);
        report.add(row.measurable(is_measurable));
    }
    Ok(())
}

/// Measures row K5: reads from a store that takes 50 ms for each.
pub(super) fn slow_store(report: &mut Report, bed: &Bed<'_>, node: &mut Daemon) -> Result<()> {
    announce("K5: reads from a slow store");
    let child = linux::id_of(&linux::fork(node, TEMPLATE)?)?;
    let (pid, node) = (node.pid()?, &*node);
    let reads = |count: usize, rounds: usize| -> Result<Vec<Duration>> {
        let program = ["python3", "-S", "-c", READS, &count.to_string(), &rounds.to_string()];
        let output = String::from_utf8(linux::run_program(&mut linux::agent(node, &child)?, &program)?)?;
        output.lines().map(|line| Ok(Duration::from_micros(line.parse()?))).collect()
    };
    let echoes = || -> Result<Vec<Duration>> {
        let echo = |_| {
            std::thread::sleep(Duration::from_millis(37));
            let started = Instant::now();
            Ok(echo_hostname(node, &child)? - started)
        };
        (0..bed.rounds * 3).map(echo).collect()
    };
    // The programs' own files get into the guest's cache.
    reads(16, 2)?;
    echoes()?;
    let _strace = Strace::attach(&[pid], &["-e", "trace=pread64", "-e", "inject=pread64:delay_exit=50000"])?;
    let (one, sixteen, usual) = (reads(1, bed.rounds * 2)?, reads(16, bed.rounds * 2)?, echoes()?);
    ensure!(Samples::of(&one).p50() >= 50_000.0, "the reads were not delayed");
    let is_done = AtomicBool::new(false);
    let meanwhile = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                reads(1, 200)?;
            }
            Ok::<_, anyhow::Error>(())
        });
        std::thread::sleep(REST);
        let meanwhile = echoes();
        is_done.store(true, Ordering::Relaxed);
        reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(meanwhile)
    })?;
    for (what, times, control, ratio) in [
        ("16 parallel reads, with 50 ms added to each read of the store; control: one read", sixteen, one, 2.0),
        ("`echo` during such reads; control: without reads", meanwhile, usual, 1.5),
    ] {
        let row = keep(report, "K5", what, &times, &control, Some(ratio));
        report.add(row);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_of_the_periodic_check_are_not_counted() {
        let run_by = |thread: i32| {
            format!(
                "393   execve(\"/usr/sbin/nft\", [\"nft\"], 0x7ffd5c38d648) = 0\n\
                 {thread}   write(45<pipe:[3035]>, \"list tables ip\", 15) = 15\n"
            )
        };

        assert_eq!(count_programs(&run_by(334).repeat(2), 334), 0);
        assert_eq!(count_programs(&(run_by(334) + &run_by(3340)), 334), 1);
    }
}
