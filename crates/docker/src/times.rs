//! Times, as nanoseconds since 1970, in Docker's formats.

use std::time::SystemTime;

use dockerfile::parse_duration;
use regex_lite::Regex;
use time::{Date, Month, OffsetDateTime};

use crate::error::{Error, Result};

pub(crate) const SECOND: u64 = 1_000_000_000;

pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().ok().and_then(|since| u64::try_from(since.as_nanos()).ok()).unwrap_or(0)
}

/// Formats a time as in RFC 3339, with a fixed width. 0 stands for never.
pub(crate) fn text(unix_ns: u64) -> String {
    let Some(at) = OffsetDateTime::from_unix_timestamp_nanos(unix_ns.into()).ok().filter(|_| unix_ns > 0) else {
        return "0001-01-01T00:00:00Z".to_owned();
    };
    format!("{}T{:02}:{:02}:{:02}.{:09}Z", at.date(), at.hour(), at.minute(), at.second(), at.nanosecond())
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
    let pattern = r"^(\d{4})-(\d\d)-(\d\d)(?:T(\d\d)(?::(\d\d)(?::(\d\d)(?:\.\d+)?)?)?)?(?:Z|([+-])(\d\d):(\d\d))?$";
    let parts = Regex::new(pattern).expect("the pattern is valid").captures(text)?;
    let small = |index: usize| parts.get(index).and_then(|part| part.as_str().parse::<u8>().ok()).unwrap_or(0);

    let date = Date::from_calendar_date(parts[1].parse().ok()?, Month::try_from(small(2)).ok()?, small(3)).ok()?;
    let local = date.with_hms(small(4), small(5), small(6)).ok()?.assume_utc().unix_timestamp();
    let offset = i64::from(small(8)) * 3600 + i64::from(small(9)) * 60;
    let is_west = parts.get(7).is_some_and(|sign| sign.as_str() == "-");
    u64::try_from(if is_west { local + offset } else { local - offset }).ok()?.checked_mul(SECOND)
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
        for (given, seconds) in [("86400", 86_400), ("1970-01-02", 86_400), ("1970-01-02T01:00:30.5+01:00", 86_430)] {
            assert_eq!(parse_filter(given).unwrap(), seconds * SECOND, "{given}");
        }
        assert_eq!(parse_duration("1.5h30m20ms"), Some(7200 * SECOND + 20_000_000));
        assert!(["", "h", "1d", "1h2", "1970-13-01", "99999999999h"].iter().all(|bad| parse_filter(bad).is_err()));
    }
}
