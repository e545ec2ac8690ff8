//! Parsing and formatting of sizes and durations. Sizes accept only binary units: decimal ones differ by 5 to 10 %, and guest
//! memory must be exact.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use thiserror::Error;

const UNITS: [(&str, u32); 4] = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];

/// Parses a size such as `64MiB` or `1.5GiB`, rounding down to whole bytes.
///
/// # Errors
/// Fails if the number or the binary unit is missing or invalid, or the size overflows.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    if whole.is_empty() || part.is_empty() || part.contains('.') {
        return Err(SizeError::NoNumber { given: shortened(text) });
    }
    let unit = unit.trim_start();
    let Some((_, shift)) = UNITS.into_iter().find(|(name, _)| *name == unit) else {
        let first = unit.chars().next().map(|c| c.to_ascii_uppercase());
        let meant = UNITS.into_iter().find(|(name, _)| name.chars().next() == first);
        return Err(match meant {
            _ if unit.starts_with(',') => {
                SizeError::Comma { given: shortened(text), meant: shortened(&text.replacen(',', ".", 1)) }
            }
            Some((unit, _)) => SizeError::Decimal { given: shortened(text), meant: format!("{}{unit}", shortened(number)) },
            None => SizeError::NoUnit { given: shortened(text) },
        });
    };
    let too_large = || SizeError::TooLarge { given: shortened(text) };
    // Keep 12 decimal places. Later digits change the size by at most about a byte.
    let part = &part[..part.len().min(12)];
    let part = (part.parse::<u128>().map_err(|_| too_large())? << shift) / 10_u128.pow(u32::try_from(part.len()).unwrap_or(12));
    let whole = u128::from(whole.parse::<u64>().map_err(|_| too_large())?) << shift;
    u64::try_from(whole + part).map_err(|_| too_large())
}

/// Formats a size, such as `64 MiB` or `1.5 GiB`.
#[must_use]
pub fn bytes(bytes: u64) -> String {
    let unit = UNITS.into_iter().rev().find(|(_, shift)| bytes >> shift > 0);
    let Some((name, shift)) = unit else { return format!("{bytes} B") };
    let tenths = (u128::from(bytes) * 10) >> shift;
    if tenths.is_multiple_of(10) {
        format!("{} {name}", tenths / 10)
    } else {
        format!("{}.{} {name}", tenths / 10, tenths % 10)
    }
}

/// Parses a duration such as `30s`, `500ms`, `2m` or `1h30m`.
///
/// # Errors
/// Fails if the text is invalid, or the duration is zero or longer than a day.
pub fn duration(text: &str) -> Result<Duration, DurationError> {
    at_most(text, Duration::from_hours(24), "a day")
}

/// Like [`duration`], for durations of up to ten years, such as `12h` or `30d`.
///
/// # Errors
/// Fails if the text is invalid, or the duration is zero or longer than ten years.
pub fn long_duration(text: &str) -> Result<Duration, DurationError> {
    at_most(text, Duration::from_hours(10 * 365 * 24), "ten years")
}

fn at_most(text: &str, most: Duration, most_in_words: &'static str) -> Result<Duration, DurationError> {
    let read = parse_duration(text).filter(|time| *time >= Duration::from_millis(1) && *time <= most);
    read.ok_or_else(|| DurationError { given: shortened(text), most: most_in_words })
}

/// Parses numbers with units in descending order. Months and years are refused, since their length varies.
fn parse_duration(text: &str) -> Option<Duration> {
    // The parser takes a comma for a decimal mark, and would read `1,500s` as 1.5 s.
    if text.contains(',') {
        return None;
    }

    let span = SpanParser::new().parse_span(text).ok()?;
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

/// Formats the time since `unix_ms`: `3s`, `12m`, `5h`, `9d`.
#[must_use]
pub fn age(unix_ms: u64, now: SystemTime) -> String {
    in_short(now.duration_since(UNIX_EPOCH + Duration::from_millis(unix_ms)).unwrap_or_default())
}

/// Formats the time until `unix_ms` like [`age`]; `0s` if it has passed.
#[must_use]
pub fn left(unix_ms: u64, now: SystemTime) -> String {
    in_short((UNIX_EPOCH + Duration::from_millis(unix_ms)).duration_since(now).unwrap_or_default())
}

/// Formats a duration like [`age`].
#[must_use]
pub fn in_short(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Reason why a size is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum SizeError {
    #[error("size {given:?} has no number; write a size such as 64MiB or 1GiB")]
    NoNumber { given: String },
    #[error("{given:?} has no unit; write KiB, MiB, GiB or TiB after the number")]
    NoUnit { given: String },
    #[error("{given:?} has a decimal or unclear unit; did you mean {meant}?")]
    Decimal { given: String, meant: String },
    #[error("{given:?} has a comma; did you mean {meant}?")]
    Comma { given: String, meant: String },
    #[error("{given:?} is too large")]
    TooLarge { given: String },
}

/// An invalid duration.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{given:?} is not a valid duration; write whole numbers with units, such as 500ms, 30s, 2m or 1h30m, up to {most}")]
pub struct DurationError {
    given: String,
    most: &'static str,
}

pub(super) fn shortened(text: &str) -> String {
    text.chars().take(32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_units_are_read() {
        assert_eq!(parse("64MiB"), Ok(64 << 20));
        assert_eq!(parse("1 GiB"), Ok(1 << 30));
        assert_eq!(parse("0KiB"), Ok(0));
        assert_eq!(parse("3TiB"), Ok(3 << 40));
        assert_eq!(parse("1.5GiB"), Ok(3 << 29));
        assert_eq!((parse("0.25 KiB"), parse("0.1KiB")), (Ok(256), Ok(102)));
        assert_eq!(parse("0.9999999999999999999999999KiB"), Ok(1023));
    }

    #[test]
    fn everything_else_is_refused_with_a_hint() {
        for decimal in ["64M", "64MB", "64mb", "64mib", "64Mi"] {
            let error = parse(decimal).unwrap_err();
            assert!(error.to_string().ends_with("did you mean 64MiB?"), "{error}");
        }
        assert!(matches!(parse("64"), Err(SizeError::NoUnit { .. })));
        assert!(matches!(parse("64 parsecs"), Err(SizeError::NoUnit { .. })));
        assert!(matches!(parse(""), Err(SizeError::NoNumber { .. })));
        assert!(matches!(parse("-1MiB"), Err(SizeError::NoNumber { .. })));
        for bad in [".5GiB", "1.GiB", "1.2.3GiB", "."] {
            assert!(matches!(parse(bad), Err(SizeError::NoNumber { .. })), "{bad}");
        }
        assert!(parse("1,5GiB").unwrap_err().to_string().ends_with("did you mean 1.5GiB?"));
        assert!(parse("1.5GB").unwrap_err().to_string().ends_with("did you mean 1.5GiB?"));
        assert!(matches!(parse("99999999999999999999MiB"), Err(SizeError::TooLarge { .. })));
        assert!(matches!(parse("18446744073709551615KiB"), Err(SizeError::TooLarge { .. })));
        assert!(parse(&"9".repeat(100_000)).unwrap_err().to_string().len() < 200);
    }

    #[test]
    fn durations_need_a_unit_and_are_bounded() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("1440m"), Ok(Duration::from_secs(86_400)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5_400)));
        assert_eq!(duration("1m0s5ms"), Ok(Duration::from_millis(60_005)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1_500)));
        let overflowing = ["99999999999999999999s", "18446744073709551615m", "18446744073709551615ms1s"];
        let malformed = ["", "s", "30", "0s", "-1s", "1441m", "25h", "30m1h", "1m1m", "1h30", "1hm", "1us", "1,500s"];
        for bad in overflowing.into_iter().chain(malformed) {
            assert!(duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn long_durations_have_hours_and_days() {
        assert_eq!(long_duration("30d"), Ok(Duration::from_secs(30 * 86_400)));
        assert_eq!(long_duration("12h"), Ok(Duration::from_secs(12 * 3_600)));
        assert_eq!(long_duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(long_duration("1d12h"), Ok(Duration::from_secs(36 * 3_600)));
        for bad in ["0d", "h", "-1h", "3651d", "99999999999999999999d", "1mo"] {
            assert!(long_duration(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn sizes_and_ages_are_short() {
        assert_eq!(bytes(0), "0 B");
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(64 << 20), "64 MiB");
        assert_eq!(bytes(3 << 29), "1.5 GiB");
        assert_eq!(bytes(u64::MAX), "16777215.9 TiB");
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        assert_eq!(age(1_000, at(4)), "3s");
        assert_eq!(age(0, at(600)), "10m");
        assert_eq!(age(0, at(86_400)), "24h");
        assert_eq!(age(0, at(864_000)), "10d");
        assert_eq!(age(10_000, at(1)), "0s", "a clock that went back");
        assert_eq!((left(864_000_000, at(0)), left(0, at(1))), ("10d".to_owned(), "0s".to_owned()));
    }
}
