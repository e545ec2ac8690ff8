//! Runs the workload's health check.

use std::fs::File;
use std::io::{self, Read};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags};
use rustix::process::{Pid, Signal, kill_process_group};

use super::super::streams::{should_retry, wait_for};
use super::super::{Guest, exec};
use super::{State, unix_ns};
use crate::protocol::workload::{CHECK_OUTPUT_BYTES_MAX, CheckResult, HealthCheck};
use crate::protocol::{Exec, Exit, PIECE};

/// Repeats the check until the run has ended.
pub(super) fn check_repeatedly(guest: &Guest, run: u64) {
    let workload = &guest.workload;
    let is_current = |state: &mut State| state.status.run == run && state.status.is_running();
    let began = Instant::now();
    let launch = workload.state.lock().launch.clone();
    let Some(check) = &launch.health_check else { return };
    let program = Exec { arguments: check.arguments.clone(), terminal: None, has_input: false, ..launch.start.program.clone() };

    loop {
        let mut state = workload.state.lock();
        let Some(delay) = state.status.health.as_ref().map(|health| check.delay(health)) else { return };
        workload.changed.wait_while_for(&mut state, is_current, delay);
        workload.changed.wait_while(&mut state, |state| is_current(state) && state.status.is_suspended);
        if !is_current(&mut state) {
            return;
        }
        let version = state.version;
        drop(state);

        let started_ns = unix_ns();
        let (exit_code, output) = probe(guest, check, &program).unwrap_or_else(|error| (-1, error.to_string()));
        let result = CheckResult { started_ns, finished_ns: unix_ns(), exit_code, output };

        // A check that was suspended or killed with the workload says nothing about it.
        let mut state = workload.state.lock();
        if state.version == version
            && let Some(health) = &mut state.status.health
        {
            check.apply(health, result, began.elapsed());
            workload.publish(&mut state);
        }
    }
}

/// Runs the check once, and returns its exit code and output.
fn probe(guest: &Guest, check: &HealthCheck, program: &Exec) -> io::Result<(i32, String)> {
    let started = exec::start_attached(guest, program, &guest.workload.isolation()?)?;
    let deadline = Instant::now().checked_add(check.timeout);
    let mut pipes: Vec<File> = started.outputs.into_iter().flatten().collect();
    let mut output = Vec::new();

    let has_exited = loop {
        let mut fds = vec![PollFd::new(&started.end, PollFlags::IN)];
        fds.extend(pipes.iter().map(|pipe| PollFd::new(pipe, PollFlags::IN)));
        let has_exited = wait_for(&mut fds, deadline) && !fds[0].revents().is_empty();

        pipes.retain_mut(|pipe| read_some(pipe, &mut output));
        if has_exited || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            break has_exited;
        }
    };

    if !has_exited && let Some(group) = Pid::from_raw(started.pid) {
        // The check may just have exited.
        let _ = kill_process_group(group, Signal::KILL);
    }
    let exit_code = match guest.reaper.wait(started.pid) {
        _ if !has_exited => return Ok(check.timed_out()),
        Exit::Status(status) => status,
        Exit::Signal(signal) => 128 + signal,
    };

    // Each invalid byte grows to three.
    let mut output = String::from_utf8_lossy_owned(output);
    output.truncate(output.floor_char_boundary(CHECK_OUTPUT_BYTES_MAX));
    Ok((exit_code, output))
}

/// Reads what a pipe has, and keeps the beginning. Returns whether the pipe is still open.
fn read_some(pipe: &mut File, output: &mut Vec<u8>) -> bool {
    let mut buffer = vec![0; PIECE];
    match pipe.read(&mut buffer) {
        Ok(count) => {
            output.extend(&buffer[..count.min(CHECK_OUTPUT_BYTES_MAX - output.len())]);
            count > 0
        }
        Err(error) => should_retry(&error),
    }
}
