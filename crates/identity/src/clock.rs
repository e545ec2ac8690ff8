//! The host's wall clock, for certificate validity and display. Use a monotonic clock where time must not go backwards.

use std::time::SystemTime;

/// The current time of this host.
#[cfg(not(feature = "testing"))]
#[must_use]
pub fn wall() -> SystemTime {
    SystemTime::now()
}

/// The current time of this host, offset by `FARFORK_TEST_CLOCK_SECONDS` if set.
///
/// # Panics
/// If the variable is not an integer.
#[cfg(feature = "testing")]
#[must_use]
pub fn wall() -> SystemTime {
    use std::sync::OnceLock;
    use std::time::Duration;

    static OFF: OnceLock<i64> = OnceLock::new();
    let off = *OFF.get_or_init(|| match std::env::var("FARFORK_TEST_CLOCK_SECONDS") {
        Ok(text) => text.parse().expect("FARFORK_TEST_CLOCK_SECONDS is a number of seconds"),
        Err(_) => 0,
    });
    let by = Duration::from_secs(off.unsigned_abs());
    if off < 0 { SystemTime::now() - by } else { SystemTime::now() + by }
}

/// The time of [`wall`] in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    unix_ms(wall())
}

/// Converts a time to milliseconds since the Unix epoch.
#[must_use]
pub fn unix_ms(time: SystemTime) -> u64 {
    types::time::milliseconds(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}
