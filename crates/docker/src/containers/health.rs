//! The settings of a container's health check.

use std::time::Duration;

use agent::protocol::workload::HealthCheck;

use crate::container_record::Container;

/// Docker's defaults.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(30);
const RETRIES: u64 = 3;
/// Interval until the first result, unless the check has its own.
const START_INTERVAL: Duration = Duration::from_secs(1);
/// Docker's shortest interval.
const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Returns the container's check, if it has one.
pub(super) fn check_of(container: &Container) -> Option<HealthCheck> {
    let config = container.config.healthcheck.as_ref()?;
    let healthcheck = Some(dockerfile::HealthCheck { test: config.test.clone()?, ..dockerfile::HealthCheck::default() });
    let shell = container.config.shell.clone().unwrap_or_default();
    let arguments = dockerfile::Config { healthcheck, shell, ..dockerfile::Config::default() }.health_command()?;

    let positive = |value: Option<i64>| u64::try_from(value?).ok().filter(|value| *value > 0);
    let duration = |nanos: Option<i64>| positive(nanos).map(|nanos| Duration::from_nanos(nanos).max(INTERVAL_MIN));
    let interval = duration(config.interval).unwrap_or(INTERVAL);
    Some(HealthCheck {
        arguments,
        interval,
        start_interval: duration(config.start_interval).unwrap_or(START_INTERVAL).min(interval),
        start_period: duration(config.start_period).unwrap_or_default(),
        timeout: duration(config.timeout).unwrap_or(TIMEOUT),
        retries: positive(config.retries).unwrap_or(RETRIES),
    })
}
