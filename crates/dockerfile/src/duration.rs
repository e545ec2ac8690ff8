//! Durations as Docker writes them, in Dockerfiles and in filters.

const SECOND: u128 = 1_000_000_000;
/// The units of a duration in nanoseconds. `ms` comes before `m`, with which it begins.
const UNITS: [(&str, u128); 7] =
    [("ns", 1), ("us", 1000), ("µs", 1000), ("ms", 1_000_000), ("s", SECOND), ("m", 60 * SECOND), ("h", 3600 * SECOND)];

/// Parses a duration such as `1m30s` or `0.5s`, and returns it in nanoseconds.
#[must_use]
pub fn parse_duration(text: &str) -> Option<u64> {
    if text.is_empty() {
        return None;
    }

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
    u64::try_from(total).ok()
}
