//! Measures the CPU time of a test with all its processes. nextest starts each test through `xtask cpu-time`.

use std::ffi::OsString;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result};
use rustix::process::{self, Pid, WaitOptions};

/// Cargo's setting for a program that starts the test binaries.
const RUNNER: &str = "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER";
/// Time for the workers of a killed node to exit after the test.
const ORPHAN_TIMEOUT: Duration = Duration::from_millis(500);
/// Start of the line that reports the time in a test's output.
pub(crate) const MARKER: &str = "CPU seconds";

/// Makes nextest measure each test. This process must outlive nextest.
pub(crate) fn enable(nextest: &mut Command) {
    // The path of this program could contain spaces, and cargo may replace its file.
    nextest.env(RUNNER, format!("/proc/{}/exe cpu-time --", std::process::id()));
}

/// Runs a test, prints its CPU time on stderr, and returns whether it has passed.
pub(crate) fn run(command: &[OsString]) -> Result<bool> {
    let (program, arguments) = command.split_first().context("no program to run")?;

    // Tests kill their nodes. The orphaned workers count only if this process reaps them.
    process::set_child_subreaper(Some(process::getpid()))?;
    let test =
        Command::new(program).args(arguments).env_remove(RUNNER).spawn().with_context(|| program.display().to_string())?;

    let status = loop {
        if let Some((pid, status)) = process::wait(WaitOptions::empty())?
            && pid == Pid::from_child(&test)
        {
            break status;
        }
    };
    reap_orphans();

    if let Some(signal) = status.terminating_signal() {
        eprintln!("\nthe test was killed by signal {signal}");
    }
    eprintln!("\n{MARKER}: {:.2}", reaped_cpu_seconds()?);
    Ok(status.exit_status() == Some(0))
}

fn reap_orphans() {
    let deadline = Instant::now() + ORPHAN_TIMEOUT;
    while Instant::now() < deadline {
        match process::wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => thread::sleep(Duration::from_millis(5)),
            // No child is left.
            Err(_) => return,
        }
    }
}

/// Returns the sum of `cutime` and `cstime`; see proc_pid_stat(5).
fn reaped_cpu_seconds() -> Result<f64> {
    const FIELDS_BETWEEN_NAME_AND_CUTIME: usize = 13;

    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').context("cannot parse /proc/self/stat")?;

    let mut ticks = 0.0;
    for field in fields.split_whitespace().skip(FIELDS_BETWEEN_NAME_AND_CUTIME).take(2) {
        ticks += field.parse::<f64>()?;
    }
    Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
}
