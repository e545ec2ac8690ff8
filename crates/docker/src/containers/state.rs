//! Derives a container's record from the state of its machine, without I/O.

use agent::protocol::workload::{self, CHECK_OUTPUT_BYTES_MAX};

use crate::container_record::{Container, Health, Run, Status};
use crate::guest::KILLED;

/// Returns the record of a container whose agent reports `status`.
pub(super) fn with_status(old: &Container, status: &workload::Status, now_ns: u64) -> Container {
    if status.run == 0 {
        return without_program(old, "the machine was rolled back to before the container's start", now_ns);
    }

    let mut new = Container { is_saved: false, written_bytes: status.written_bytes, ..old.clone() };
    let is_same = old.run.in_guest() == status.run && old.run.started_ns == status.started_ns;
    let has_returned = status.is_running() && !old.has_program() || status.is_restarting && !old.is_running();
    if !is_same || has_returned {
        new.run = next_run(old, status);
    } else if !old.is_running() {
        // The record may have the error of a later start.
        return new;
    }

    new.run.restarts = status.restarts;
    new.run.is_restarting = status.is_restarting;
    new.run.health = status.health.as_ref().map(|health| with_health(new.run.health.take(), health));
    match status.end.filter(|_| !status.is_running()) {
        None => {
            new.status = if status.is_suspended { Status::Paused } else { Status::Running };
            new.run.pid = status.pid;
        }
        Some(end) => {
            new.status = Status::Running;
            new.run = Run { pid: 0, exit_code: end.exit.code(), is_oom: end.is_oom, finished_ns: end.finished_ns, ..new.run };
            if !status.is_restarting {
                stop(&mut new, now_ns);
            }
        }
    }
    new
}

/// Returns the record of a container whose machine is paused.
pub(super) fn with_paused_machine(old: &Container) -> Container {
    let status = if old.is_running() { Status::Paused } else { old.status };
    Container { status, is_saved: true, ..old.clone() }
}

/// Returns the record of a container whose program, if it had one, has vanished for this reason.
pub(super) fn without_program(old: &Container, reason: &str, now_ns: u64) -> Container {
    let mut new = Container { is_saved: false, ..old.clone() };
    if old.is_running() {
        new.run =
            Run { pid: 0, exit_code: KILLED, error: reason.to_owned(), finished_ns: now_ns, is_restarting: false, ..new.run };
        stop(&mut new, now_ns);
    }
    new
}

fn stop(container: &mut Container, now_ns: u64) {
    container.status = Status::Exited;
    container.used_ns = now_ns;
    container.run.ports.clear();
}

/// Begins the run that `status` describes. It may be an earlier one of the guest, to which a rollback has returned.
fn next_run(old: &Container, status: &workload::Status) -> Run {
    let number = old.run.number.saturating_add(1).max(status.run);
    let previous = status.end.filter(|end| end.run >= old.run.in_guest());
    let unseen_exit_code = previous.map_or(KILLED, |end| end.exit.code());
    Run {
        number,
        number_in_guest: Some(status.run).filter(|run| *run != number),
        previous_exit_code: if old.has_program() { unseen_exit_code } else { old.run.exit_code },
        started_ns: status.started_ns,
        finished_ns: previous.map_or(old.run.finished_ns, |end| end.finished_ns),
        ports: old.run.ports.clone(),
        ..Run::default()
    }
}

/// Keeps the recorded health unless the verdict has changed, so that each check does not write to the cluster's log.
fn with_health(recorded: Option<Health>, health: &workload::Health) -> Health {
    if let Some(recorded) = recorded.filter(|recorded| recorded.is_healthy == health.is_healthy) {
        return recorded;
    }

    let result = health.results.last().cloned().unwrap_or_default();
    Health {
        is_healthy: health.is_healthy,
        failures: health.failures,
        checked_ns: result.finished_ns,
        exit_code: result.exit_code,
        output: result.output.chars().take(CHECK_OUTPUT_BYTES_MAX).collect(),
    }
}

#[cfg(test)]
mod tests {
    use agent::protocol::Exit;
    use agent::protocol::workload::End;

    use super::*;

    /// A record as the first release with containers has written it.
    const CREATED: &str = r#"{"id":"a","name":"a","created_ns":1,"image_id":"i","config":{},"host":{},
        "size":{"memory_bytes":1,"vcpus":1},"mounts":[{"kind":"volume","source":"v","target":"/v","is_read_only":false}],
        "networks":{},"hosts":[],"ports":[],"machine":"m","status":"created","is_saved":false,"socket":"s","used_ns":1,
        "run":{"number":0,"pid":0,"started_ns":0,"finished_ns":0,"exit_code":0,"is_oom":false,"error":"","is_kept":false,
        "ports":[],"health":null}}"#;

    fn running(run: u64) -> workload::Status {
        workload::Status { run, pid: 7, started_ns: run, ..workload::Status::default() }
    }

    fn ended(run: u64, is_restarting: bool) -> workload::Status {
        let end = Some(End { run, exit: Exit::Status(3), is_oom: false, finished_ns: 9 });
        workload::Status { end, is_restarting, ..running(run) }
    }

    #[test]
    fn record_follows_restarts_and_rollbacks() {
        let mut record: Container = serde_json::from_str(CREATED).unwrap();
        assert!(!record.is_pid_1);

        for (step, status, expected) in [
            ("created", workload::Status::default(), ("created", 0, 0, 0)),
            ("start", running(1), ("running", 1, 1, 0)),
            ("pause", workload::Status { is_suspended: true, ..running(1) }, ("paused", 1, 1, 0)),
            ("exit", ended(1, true), ("restarting", 1, 1, 3)),
            ("unseen restarts", running(4), ("running", 4, 4, 0)),
            ("rollback to an earlier run", running(1), ("running", 5, 1, 0)),
            ("stop", ended(1, false), ("exited", 5, 1, 3)),
            ("rollback to before the stop", running(1), ("running", 6, 1, 0)),
            ("rollback to before the start", workload::Status::default(), ("exited", 6, 1, 137)),
            ("a whole unseen run", ended(7, false), ("exited", 7, 7, 3)),
        ] {
            record = with_status(&record, &status, 10);
            assert_eq!((record.state(), record.run.number, record.run.in_guest(), record.run.exit_code), expected, "{step}");

            // A pause of the machine, and another socket that reports the same, change nothing for good.
            assert!(with_status(&with_paused_machine(&record), &status, 10) == record, "{step}");
        }
    }
}
