//! Derives the status of a running container whose agent is from an earlier release, and runs its health check.

use std::time::Duration;

use agent::protocol::workload::{CHECK_OUTPUT_BYTES_MAX, CheckResult, End, Health, HealthCheck, Status, TAG};
use agent::protocol::{Exit, FromAgent, ToAgent};
use agent::sandbox::{ProgramSelector, Spawn};
use tokio::sync::mpsc;

use super::health;
use crate::container_record::{self, Container};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest::{self, ESRCH, Guest, KILLED, SIGKILL};
use crate::times;

/// Time within which the agent reports a program that has already exited.
const EXIT_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends the container's status after each change, until its program has exited.
pub(super) async fn watch(engine: &Engine, container: &Container, guest: Guest, statuses: &mpsc::Sender<Status>) -> Result<()> {
    let check = health::check_of(container);
    let mut health = Health::default();
    health.is_healthy = container.run.health.as_ref().and_then(|recorded| recorded.is_healthy);
    let mut status = Status {
        run: container.run.in_guest(),
        pid: container.run.pid,
        started_ns: container.run.started_ns,
        health: check.as_ref().map(|_| health),
        ..Status::default()
    };

    let mut exit = std::pin::pin!(wait_for_exit(engine, container, guest));
    let mut is_first = true;
    loop {
        let waiting = async {
            match check.as_ref().zip(status.health.as_mut()) {
                _ if is_first => tokio::time::sleep(EXIT_TIMEOUT).await,
                Some((check, health)) => check_once(engine, container, check, health).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            end = &mut exit => status.end = Some(end?),
            () = waiting => is_first = false,
        }

        // Only the record says whether the programs are suspended.
        let record = engine.records.get::<Container>(&container.id).await?;
        status.is_suspended =
            record.is_some_and(|record| record.status == container_record::Status::Paused && !record.is_saved);
        if statuses.send(status.clone()).await.is_err() || status.end.is_some() {
            return Ok(());
        }
    }
}

/// Waits for the program by its tag, since the guest's run has another number after a rollback.
async fn wait_for_exit(engine: &Engine, container: &Container, mut guest: Guest) -> Result<End> {
    guest.request(&ToAgent::Show(ProgramSelector::Tag(TAG.to_owned()))).await?;
    let exit = loop {
        match guest.receiver.receive().await.map_err(Error::from) {
            Ok(FromAgent::Exited(exit)) => break exit,
            Ok(_) => {}
            Err(error) if error.errno == Some(ESRCH) => break Exit::Signal(SIGKILL),
            Err(error) => return Err(error),
        }
    };

    let is_oom =
        exit.code() == KILLED && !guest::connect(&engine.client, &container.machine).await?.oom_kills().await?.is_empty();
    Ok(End { run: container.run.in_guest(), exit, is_oom, finished_ns: times::now() })
}

async fn check_once(engine: &Engine, container: &Container, check: &HealthCheck, health: &mut Health) {
    tokio::time::sleep(check.delay(health)).await;
    let started_ns = times::now();
    let (exit_code, output) = probe(engine, container, check).await.unwrap_or_else(|error| (-1, error.message));

    let finished_ns = times::now();
    let age = Duration::from_nanos(finished_ns.saturating_sub(container.run.started_ns));
    check.apply(health, CheckResult { started_ns, finished_ns, exit_code, output }, age);
}

async fn probe(engine: &Engine, container: &Container, check: &HealthCheck) -> Result<(i32, String)> {
    let mut guest = guest::connect(&engine.client, &container.machine).await?;
    let deadline_ms = u64::try_from(check.timeout.as_millis()).ok();
    let spawn = Spawn { program: container.program(check.arguments.clone()), tag: None, deadline_ms };
    guest::ask(&mut guest, ToAgent::Spawn(spawn)).await?;

    let mut output = Vec::new();
    loop {
        match guest.receiver.receive().await? {
            FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) => {
                output.extend(bytes.into_iter().take(CHECK_OUTPUT_BYTES_MAX - output.len()));
            }
            FromAgent::Exited(exit) => return Ok((exit.code(), String::from_utf8_lossy_owned(output))),
            FromAgent::Overdue => return Ok(check.timed_out()),
            _ => return Err(guest::unexpected()),
        }
    }
}
