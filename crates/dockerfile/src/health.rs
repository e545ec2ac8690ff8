//! Evaluates the instruction `HEALTHCHECK`. As in Docker, variables in its options are not expanded.

use crate::config::HealthCheck;
use crate::syntax::{Command, Instruction};

const SECOND: u128 = 1_000_000_000;
/// The units of a duration in nanoseconds. `ms` comes before `m`, with which it begins.
const UNITS: [(&str, u128); 7] =
    [("ns", 1), ("us", 1000), ("µs", 1000), ("ms", 1_000_000), ("s", SECOND), ("m", 60 * SECOND), ("h", 3600 * SECOND)];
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
    let duration = |name: &str| option(name, "a duration of at least 1ms, such as 1m30s", parse_duration);

    Ok(HealthCheck {
        test,
        interval: duration("interval")?,
        timeout: duration("timeout")?,
        start_period: duration("start-period")?,
        start_interval: duration("start-interval")?,
        retries: option("retries", "a number of attempts", |text| text.parse::<u32>().ok().map(i64::from))?,
    })
}

/// Parses a duration such as `1m30s` or `0.5s`, and returns it in nanoseconds.
fn parse_duration(text: &str) -> Option<i64> {
    let mut total = 0_u128;
    let mut rest = if text == "0" { "" } else { text };
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|one: char| !one.is_ascii_digit() && one != '.')?);
        let (unit, unit_ns) = UNITS.into_iter().find(|(unit, _)| after.starts_with(unit))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }

        let billionths: u128 = format!("{whole}{fraction:0<9.9}").parse().ok()?;
        total = total.checked_add(billionths.checked_mul(unit_ns)? / SECOND)?;
        rest = &after[unit.len()..];
    }
    i64::try_from(total).ok().filter(|total| *total == 0 || *total >= DURATION_NS_MIN)
}
