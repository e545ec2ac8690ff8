//! Counts the instructions of a program on the host by single-stepping it, which needs no performance counters.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::ptrace;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// Maximum number of instructions to single-step. The benchmark's program needs far fewer, so exceeding this limit is an error.
const STEPS_MAX: u64 = 50_000_000;

/// Counts the instructions of one round of a program whose argument is the number of rounds.
pub(super) fn instructions_per_round(program: &Path) -> Result<u64> {
    let [none, one] = [steps(program, 0)?, steps(program, 1)?];
    ensure!(one > none, "{} takes {none} steps for no round and {one} for one", program.display());
    Ok(one - none)
}

fn steps(program: &Path, rounds: u32) -> Result<u64> {
    // The shell stops itself until the tracer has attached, and then executes the program.
    let mut child = Command::new("/bin/sh")
        .args(["-c", "kill -STOP $$; exec \"$0\" \"$1\""])
        .arg(program)
        .arg(rounds.to_string())
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()?;
    let counted = watch(Pid::from_raw(child.id().cast_signed()));
    if counted.is_err() {
        child.kill().unwrap_or_default();
        child.wait().map(drop).unwrap_or_default();
    }
    counted.with_context(|| format!("counting the instructions of {}", program.display()))
}

fn watch(pid: Pid) -> Result<u64> {
    ensure!(
        matches!(waitpid(pid, Some(WaitPidFlag::WUNTRACED))?, WaitStatus::Stopped(..)),
        "the shell did not stop for the tracer"
    );
    ptrace::attach(pid)?;
    let mut status = waitpid(pid, None)?;
    for steps in 0..STEPS_MAX {
        match status {
            WaitStatus::Stopped(..) => ptrace::step(pid, None)?,
            WaitStatus::Exited(_, 0) => return Ok(steps),
            other => bail!("the program stopped unexpectedly: {other:?}"),
        }
        status = waitpid(pid, None)?;
    }
    bail!("the program took more than {STEPS_MAX} steps")
}
