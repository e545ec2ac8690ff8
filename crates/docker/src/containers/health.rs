//! Runs a container's health check.

use std::time::{Duration, Instant};

use agent::protocol::{FromAgent, ToAgent};
use agent::sandbox::Spawn;

use crate::container_record::{Container, Health, Status};
use crate::engine::Engine;
use crate::error::Result;
use crate::{guest, times};

/// Docker's defaults.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRIES: u64 = 3;
/// Interval until the first result, unless the check has its own. Failures count only at the normal interval meanwhile.
const START_INTERVAL: Duration = Duration::from_secs(1);
const OUTPUT_BYTES_MAX: usize = 4096;

/// Returns the program and arguments of the check, if there is one.
pub(super) fn command(container: &Container) -> Option<Vec<String>> {
    let healthcheck = Some(dockerfile::HealthCheck { test: container.config.healthcheck.as_ref()?.test.clone()? });
    let shell = container.config.shell.clone().unwrap_or_default();
    dockerfile::Config { healthcheck, shell, ..dockerfile::Config::default() }.health_command()
}

/// Repeats the check, and records each change of its result. Returns at once if there is no check.
pub(super) async fn watch(engine: &Engine, container: &Container) {
    let (Some(arguments), Some(config), Some(mut health)) =
        (command(container), &container.config.healthcheck, container.run.health.clone())
    else {
        return;
    };
    let positive = |value: Option<i64>| u64::try_from(value?).ok().filter(|value| *value > 0);
    let duration = |nanos| positive(nanos).map(Duration::from_nanos);
    let (interval, timeout) = (duration(config.interval).unwrap_or(INTERVAL), duration(config.timeout).unwrap_or(TIMEOUT));
    let start_interval = duration(config.start_interval).unwrap_or(START_INTERVAL).min(interval);
    let counts_from_ns = container.run.started_ns.saturating_add(positive(config.start_period).unwrap_or(0));
    let mut counted = Instant::now();
    loop {
        tokio::time::sleep(if health.is_healthy.is_none() { start_interval } else { interval }).await;
        let (exit_code, output) =
            probe(engine, container, &arguments, timeout).await.unwrap_or_else(|error| (-1, error.message));
        if exit_code != 0 && (health.is_healthy.is_none() && times::now() < counts_from_ns || counted.elapsed() < interval) {
            continue;
        }
        counted = Instant::now();
        let failures = if exit_code == 0 { 0 } else { health.failures + 1 };
        let is_decided = exit_code == 0 || failures >= positive(config.retries).unwrap_or(RETRIES);
        let is_healthy = if is_decided { Some(exit_code == 0) } else { health.is_healthy };
        let new = Health { is_healthy, failures, checked_ns: times::now(), exit_code, output };
        if is_healthy != health.is_healthy {
            let is_current = |record: &Container| record.run.number == container.run.number && record.status == Status::Running;
            let change = |record: &mut Container| {
                record.run.health = Some(new.clone());
                is_current(record)
            };
            match engine.records.update(&container.id, change).await {
                Ok(Some(record)) if is_current(&record) => {
                    record.report(engine, &format!("health_status: {}", new.status()), &[])
                }
                _ => continue,
            }
        }
        health = new;
    }
}

async fn probe(engine: &Engine, container: &Container, arguments: &[String], timeout: Duration) -> Result<(i32, String)> {
    let (mut guest, mut output) = (guest::connect(&engine.client, &container.machine).await?, Vec::new());
    let deadline_ms = u64::try_from(timeout.as_millis()).ok();
    guest::ask(&mut guest, ToAgent::Spawn(Spawn { program: container.program(arguments.to_vec()), tag: None, deadline_ms }))
        .await?;
    loop {
        match guest.receiver.receive().await? {
            FromAgent::Stdout(bytes) | FromAgent::Stderr(bytes) => {
                output.extend(bytes.into_iter().take(OUTPUT_BYTES_MAX - output.len()))
            }
            FromAgent::Exited(exit) => return Ok((guest::exit_code(exit), String::from_utf8_lossy(&output).into_owned())),
            FromAgent::Overdue => return Ok((-1, format!("Health check exceeded timeout ({timeout:?})"))),
            _ => return Err(guest::unexpected()),
        }
    }
}
