//! Health checks of a workload, and the rules by which their results change its health.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum number of bytes that are kept of a check's output.
pub const CHECK_OUTPUT_BYTES_MAX: usize = 4096;
/// Number of results that are kept.
const RESULTS_MAX: usize = 5;

/// A program that is run repeatedly beside the workload, with its user, variables and working directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Time between two checks.
    pub interval: Duration,
    /// Time between two checks until the health is known. Failures count only once in each `interval` meanwhile.
    pub start_interval: Duration,
    /// Time after the start in which failures do not count, unless a check has passed.
    pub start_period: Duration,
    /// Time after which a check is killed, and has failed.
    pub timeout: Duration,
    /// Number of consecutive failures that make the workload unhealthy.
    pub retries: u64,
}

/// The result of one check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// Time of its start, in nanoseconds since the Unix epoch.
    pub started_ns: u64,
    /// Time of its end.
    pub finished_ns: u64,
    /// Its exit code, or -1 if it has timed out or could not be started.
    pub exit_code: i32,
    /// The beginning of its output.
    pub output: String,
}

/// The health of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// `None` while the workload is starting.
    pub is_healthy: Option<bool>,
    /// Number of consecutive failures.
    pub failures: u64,
    /// The latest results, oldest first.
    pub results: Vec<CheckResult>,
    /// Age of the run at the latest result that has counted.
    counted_at: Duration,
}

impl HealthCheck {
    /// Returns the time until the next check.
    #[must_use]
    pub fn delay(&self, health: &Health) -> Duration {
        if health.is_healthy.is_none() { self.start_interval } else { self.interval }
    }

    /// Returns the result of a check that was killed.
    #[must_use]
    pub fn timed_out(&self) -> (i32, String) {
        (-1, format!("Health check exceeded timeout ({:?})", self.timeout))
    }

    /// Applies the result of a check that has ended when the run had the given age.
    pub fn apply(&self, health: &mut Health, result: CheckResult, age: Duration) {
        let has_passed = result.exit_code == 0;
        health.results.push(result);
        if health.results.len() > RESULTS_MAX {
            health.results.remove(0);
        }

        let is_excused = age < self.start_period || age.saturating_sub(health.counted_at) < self.interval;
        if !has_passed && health.is_healthy.is_none() && is_excused {
            return;
        }

        health.counted_at = age;
        health.failures = if has_passed { 0 } else { health.failures + 1 };
        if has_passed || health.failures >= self.retries {
            health.is_healthy = Some(has_passed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_count_after_the_start_period_and_once_in_each_interval() {
        let second = Duration::from_secs(1);
        let check = HealthCheck {
            arguments: Vec::new(),
            interval: 10 * second,
            start_interval: second,
            start_period: 30 * second,
            timeout: second,
            retries: 2,
        };

        let mut health = Health::default();
        for (age, exit_code, expected) in [
            (1, 1, (None, 0)),
            (29, 1, (None, 0)),
            (30, 1, (None, 1)),
            (31, 1, (None, 1)),
            (40, 1, (Some(false), 2)),
            (50, 0, (Some(true), 0)),
            (60, -1, (Some(true), 1)),
            (70, 1, (Some(false), 2)),
        ] {
            check.apply(&mut health, CheckResult { exit_code, ..CheckResult::default() }, age * second);
            assert_eq!((health.is_healthy, health.failures), expected, "after {age} s");
        }
        assert_eq!(health.results.len(), RESULTS_MAX);
    }
}
