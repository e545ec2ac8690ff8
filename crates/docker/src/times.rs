//! Times, as nanoseconds since 1970, in Docker's formats.

use std::time::SystemTime;

use dockerfile::parse_duration;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

use crate::error::{Error, Result};

pub(crate) const SECOND: u64 = 1_000_000_000;

pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().ok().and_then(|since| u64::try_from(since.as_nanos()).ok()).unwrap_or(0)
}

/// Formats a time as in RFC 3339, with a fixed width. 0 stands for never.
pub(crate) fn text(unix_ns: u64) -> String {
    match Timestamp::from_nanosecond(unix_ns.into()) {
        Ok(at) if unix_ns > 0 => format!("{at:.9}"),
        _ => "0001-01-01T00:00:00Z".to_owned(),
    }
}

/// Parses `SECONDS[.FRACTION]`.
pub(crate) fn parse(text: &str) -> Result<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let parsed = || seconds.parse::<u64>().ok()?.checked_mul(SECOND)?.checked_add(format!("{fraction:0<9.9}").parse().ok()?);
    parsed().ok_or_else(|| Error::invalid(format!("invalid time {text:.40}: expected seconds since 1970")))
}

/// Parses the value of the filter `until`: seconds since 1970, a date with an optional time, or a duration before now.
pub(crate) fn parse_filter(text: &str) -> Result<u64> {
    let parsed = parse(text).ok().or_else(|| parse_date(text)).or_else(|| Some(now().saturating_sub(parse_duration(text)?)));
    parsed.ok_or_else(|| Error::invalid(format!("invalid time {text:.40}: expected, for example, 24h or 2026-12-31T18:00:00Z")))
}

/// Parses a date and time as in RFC 3339. The time may be omitted, and is in UTC unless it has an offset.
fn parse_date(text: &str) -> Option<u64> {
    let in_utc = || Offset::UTC.to_timestamp(text.trim_suffix('Z').parse::<DateTime>()?);
    // Go's layouts also let an offset follow a date alone.
    let at_midnight = || Some(format!("{}T00{}", text.get(..10)?, text.get(10..)?));

    let at = text.parse::<Timestamp>().ok().or_else(|| at_midnight()?.parse().ok()).or_else(|| in_utc().ok())?;
    u64::try_from(at.as_second()).ok()?.checked_mul(SECOND)
}

/// Describes the time since `unix_ns`, as `docker ps` does.
pub(crate) fn since(unix_ns: u64) -> String {
    match now().saturating_sub(unix_ns) / SECOND {
        0 => "Less than a second".to_owned(),
        1 => "1 second".to_owned(),
        seconds @ 2..60 => format!("{seconds} seconds"),
        60..120 => "About a minute".to_owned(),
        seconds @ 120..3600 => format!("{} minutes", seconds / 60),
        3600..5400 => "About an hour".to_owned(),
        seconds @ 5400..172_800 => format!("{} hours", (seconds + 1800) / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_parsed_and_formatted() {
        assert_eq!(text(parse("86461.05").unwrap()), "1970-01-02T00:01:01.050000000Z");
        assert!(["", "-1", "1.x", "99999999999999"].iter().all(|bad| parse(bad).is_err()));
    }

    #[test]
    fn filters_take_dates_and_durations() {
        for (given, seconds) in [
            ("86400", 86_400),
            ("1970-01-02", 86_400),
            ("1970-01-02T01:00:30.5+01:00", 86_430),
            ("1970-01-02T01", 90_000),
            ("1970-01-02T00:01Z", 86_460),
            ("1970-01-02Z", 86_400),
            ("1970-01-02-01:00", 90_000),
        ] {
            assert_eq!(parse_filter(given).unwrap(), seconds * SECOND, "{given}");
        }
        assert_eq!(parse_duration("1.5h30m20ms"), Some(7200 * SECOND + 20_000_000));
        assert!(["", "h", "1d", "1h2", "1970-13-01", "99999999999h"].iter().all(|bad| parse_filter(bad).is_err()));
    }
}
