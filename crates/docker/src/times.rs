//! Times, as nanoseconds since 1970, in Docker's formats.

use std::time::SystemTime;

use time::OffsetDateTime;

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
}
