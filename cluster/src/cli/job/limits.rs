//! Limits of a job and parsers of its settings, shared by flags and job files.

use std::ops::Range;
use std::time::Duration;

use api::placeholders::{Piece, pieces};

use crate::cli::names::full_name;
use crate::cli::size;

/// Maximum number of tasks in a job.
pub const TASKS_MAX: u32 = 1_000_000;
/// Maximum size of one input, in bytes.
pub const INPUT_MAX: usize = 32 << 10;
/// Maximum total size of the uploaded files, in bytes.
pub const FILES_MAX: u64 = 24 << 20;
/// Maximum size of a request, in bytes.
pub const REQUEST_MAX: usize = 64 << 20;
/// Maximum size of a task's stored output, in bytes.
pub const OUTPUT_MAX: u64 = 16 << 20;

/// Returns whether a template's name has placeholders.
pub(in crate::cli) fn has_placeholders(template: &str) -> bool {
    pieces(template).any(|piece| !matches!(piece, Piece::Text(_)))
}

/// Validates a template's name or a `docker://` image. With placeholders, each task's value is validated later.
pub(in crate::cli) fn template(text: &str) -> Result<String, String> {
    if has_placeholders(text) {
        return Ok(text.to_owned());
    }
    if crate::cli::builds::is_image(text) {
        return rootfs::RegistryReference::from_url(text).map(|_| text.to_owned()).map_err(|error| error.to_string());
    }
    full_name(text).map_err(|error| crate::cli::builds::with_image_hint(text, error.to_string()))
}

pub(in crate::cli) fn name(text: &str) -> Result<String, String> {
    at_most(text, 64)
}

pub(in crate::cli) fn key(text: &str) -> Result<String, String> {
    at_most(text, 128)
}

fn at_most(text: &str, most: usize) -> Result<String, String> {
    match text.len() {
        0 => Err("must not be empty".to_owned()),
        bytes if bytes > most => Err(format!("the value is too long: {bytes} bytes; at most {most} are allowed")),
        _ => Ok(text.to_owned()),
    }
}

/// Parses `NAME=VALUE`.
pub(in crate::cli) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    named(name)?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Validates the `NAME` part of a `NAME=VALUE` pair.
pub(super) fn named(name: &str) -> Result<(), String> {
    match name {
        "" => Err("the name must not be empty".to_owned()),
        name if name.contains(['=', '\0']) => Err(format!("{name:?} contains `=` or a NUL byte")),
        _ => Ok(()),
    }
}

pub(in crate::cli) fn count(count: i64) -> Result<u32, String> {
    let found = u32::try_from(count).ok().filter(|count| (1..=TASKS_MAX).contains(count));
    found.ok_or_else(|| format!("{count} tasks; a job has 1 to {TASKS_MAX}"))
}

/// Parses `A..B`, which excludes B.
pub(in crate::cli) fn range(text: &str) -> Result<Range<i64>, String> {
    let malformed = || format!("{text:?} is not a range; write 0..300, which ends with 299");
    let (first, end) = text.split_once("..").ok_or_else(malformed)?;
    let number = |text: &str| text.parse::<i64>().map_err(|_| malformed());
    let range = number(first)?..number(end)?;
    match range.end.checked_sub(range.start) {
        Some(count) => self::count(count).map(|_| range),
        None => Err(malformed()),
    }
}

/// Validates a path inside the guest: it must be absolute and must not contain `..`.
pub(in crate::cli) fn guest_path(text: &str) -> Result<String, String> {
    if !text.starts_with('/') {
        return Err(format!("{text:?} is not an absolute path in the machine"));
    }
    if text.contains('\0') || text.split('/').any(|part| part == "..") {
        return Err(format!("{text:?} must not contain `..` or a NUL byte"));
    }
    Ok(text.to_owned())
}

pub(in crate::cli) fn output_limit(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    if bytes > OUTPUT_MAX { Err(format!("{text} is more than {}", size::bytes(OUTPUT_MAX))) } else { Ok(bytes) }
}

pub(in crate::cli) fn memory(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    if bytes == 0 { Err("the memory size must be more than 0".to_owned()) } else { Ok(bytes) }
}

/// Parses a number of CPUs such as `0.5`, and returns it in thousandths of a CPU.
pub(in crate::cli) fn cpus(text: &str) -> Result<u64, String> {
    const MOST: u64 = 1_024;
    let malformed = || format!("{text:?} is not a valid number of CPUs; write 0.5 or 2, from 0.001 to {MOST}");
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |text: &str, most| (1..=most).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(whole, 4) || !is_number(part, 3) {
        return Err(malformed());
    }
    let number = |text: &str| text.parse::<u64>().map_err(|_| malformed());
    let millis = number(whole)? * 1_000 + number(&format!("{part:0<3}"))?;
    if (1..=MOST * 1_000).contains(&millis) { Ok(millis) } else { Err(malformed()) }
}

pub(in crate::cli) fn replicas(number: i64) -> Result<u8, String> {
    u8::try_from(number)
        .ok()
        .filter(|number| (1..=16).contains(number))
        .ok_or_else(|| format!("{number} is not within 1 to 16"))
}

pub(in crate::cli) fn retries(number: i64) -> Result<u32, String> {
    u32::try_from(number).ok().filter(|number| *number <= 100).ok_or_else(|| format!("{number} is not within 0 to 100"))
}

pub(in crate::cli) fn max_parallel(number: i64) -> Result<u32, String> {
    let found = u32::try_from(number).ok().filter(|number| *number > 0);
    found.ok_or_else(|| format!("{number} is not within 1 to {}", u32::MAX))
}

pub(in crate::cli) fn deadline(text: &str) -> Result<Duration, String> {
    size::long_duration(text).map_err(|error| error.to_string())
}

/// Parses a whole number on the command line, with the same bounds as in a job file.
pub(in crate::cli) fn whole<T>(text: &str, read: impl FnOnce(i64) -> Result<T, String>) -> Result<T, String> {
    read(text.parse::<i64>().map_err(|_| format!("{text:?} is not an integer"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_parsed_in_thousandths() {
        for (text, millis) in [("0.5", 500), ("2", 2_000), ("0.001", 1), ("1.25", 1_250), ("1024", 1_024_000)] {
            assert_eq!(cpus(text), Ok(millis), "{text}");
        }
        for bad in ["", ".", "0", "0.0", "1.", ".5", "-1", "0.0001", "1025", "1024.001", "1e3", "99999999999", "NaN", "inf"] {
            assert!(cpus(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn range_excludes_its_end() {
        assert_eq!(range("0..300"), Ok(0..300));
        assert_eq!(range("-2..1"), Ok(-2..1));
        assert_eq!(range("0..1000000"), Ok(0..1_000_000));
        for bad in ["", "..", "0..", "..3", "3", "3..3", "3..2", "0..=3", "0..1000001", "a..b", "0...3"] {
            assert!(range(bad).is_err(), "{bad:?}");
        }
        assert!(range(&format!("{}..{}", i64::MIN, i64::MAX)).is_err());
    }

    #[test]
    fn guest_paths_must_be_absolute_without_dot_dot() {
        assert_eq!(guest_path("/srv/in"), Ok("/srv/in".to_owned()));
        for bad in ["", "srv", "/srv/../etc", "/..", "/a\0b"] {
            assert!(guest_path(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn numbers_have_bounds() {
        assert_eq!((count(1), count(1_000_000)), (Ok(1), Ok(1_000_000)));
        assert!(count(0).is_err() && count(1_000_001).is_err() && count(i64::MIN).is_err());
        assert!(replicas(0).is_err() && replicas(17).is_err() && retries(101).is_err() && retries(-1).is_err());
        assert!(max_parallel(0).is_err() && output_limit("17MiB").is_err() && memory("0KiB").is_err());
        assert!(name("").is_err() && name(&"n".repeat(65)).is_err() && key(&"k".repeat(129)).is_err());
        assert!(pair("A=b=c").is_ok() && pair("=b").is_err() && pair("A").is_err());
    }
}
