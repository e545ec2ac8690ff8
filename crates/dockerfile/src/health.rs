//! Evaluates the instruction `HEALTHCHECK`. As in Docker, variables in its options are not expanded.

use crate::config::HealthCheck;
use crate::duration::parse_duration;
use crate::syntax::{Command, Instruction};

/// Docker's shortest duration other than 0, which stands for the default.
const DURATION_NS_MIN: i64 = 1_000_000;

/// Returns the check of an instruction. Without a command, it turns the base image's check off.
pub(crate) fn evaluate(instruction: &Instruction, command: Option<&Command>) -> Result<HealthCheck, String> {
    let test = match command {
        None => vec!["NONE".to_owned()],
        Some(Command::Shell(text)) => vec!["CMD-SHELL".to_owned(), text.clone()],
        Some(Command::Exec(arguments)) => [&["CMD".to_owned()], &arguments[..]].concat(),
    };

    let option = |name: &str, expected: &str, parse: fn(&str) -> Option<i64>| -> Result<Option<i64>, String> {
        let Some(text) = instruction.flag(name).map(|text| text.trim_matches(['"', '\''])) else { return Ok(None) };
        let value = if text.is_empty() { Some(0) } else { parse(text) };
        let value = value.ok_or_else(|| format!("HEALTHCHECK --{name}={text:.40} is not {expected}"))?;
        Ok((value != 0).then_some(value))
    };
    let duration = |name: &str| option(name, "a duration of at least 1ms, such as 1m30s", parse_setting);

    Ok(HealthCheck {
        test,
        interval: duration("interval")?,
        timeout: duration("timeout")?,
        start_period: duration("start-period")?,
        start_interval: duration("start-interval")?,
        retries: option("retries", "a number of attempts", |text| text.parse::<u32>().ok().map(i64::from))?,
    })
}

/// Parses a duration that is 0 or at least Docker's shortest, and returns it in nanoseconds.
fn parse_setting(text: &str) -> Option<i64> {
    i64::try_from(parse_duration(text)?).ok().filter(|nanos| *nanos == 0 || *nanos >= DURATION_NS_MIN)
}
