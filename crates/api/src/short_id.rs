//! Abbreviated IDs. IDs are version 7 UUIDs, which start with a timestamp that all children of a fork share, so the short form
//! is the **suffix**: tables show the last 8 hex digits, and commands accept any suffix of at least 4 digits.

use thiserror::Error;
use uuid::Uuid;

/// An ID suffix or a full ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShortId {
    /// Number of hex digits given, 4 to 32.
    digits: usize,
    /// The value of the digits, in the lowest bits.
    value: u128,
}

impl ShortId {
    /// Number of hex digits shown in tables.
    pub const SHOWN: usize = 8;
    /// Minimum number of hex digits in a suffix.
    pub const MIN: usize = 4;
    const FULL: usize = 32;

    /// Parses an ID or ID suffix, with or without dashes, in upper or lower case.
    ///
    /// # Errors
    /// [`ShortIdError`] if the text is not 4 to 32 hex digits.
    pub fn parse(text: &str) -> Result<Self, ShortIdError> {
        let given = || text.chars().take(64).collect::<String>();
        let digits: String = text.chars().filter(|c| *c != '-').map(|c| c.to_ascii_lowercase()).collect();
        if digits.is_empty() || text.starts_with('-') || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ShortIdError::NotHex { given: given() });
        }
        match digits.len() {
            Self::MIN..=Self::FULL => {
                let value = u128::from_str_radix(&digits, 16).map_err(|_| ShortIdError::NotHex { given: given() })?;
                Ok(Self { digits: digits.len(), value })
            }
            digits => Err(ShortIdError::Length { given: given(), digits }),
        }
    }

    /// Whether `id` ends with these digits.
    #[must_use]
    pub fn matches(&self, id: &Uuid) -> bool {
        let mask = u128::MAX >> ((Self::FULL - self.digits) * 4);
        id.as_u128() & mask == self.value
    }

    /// Returns the ID if it was given in full.
    #[must_use]
    pub fn full(&self) -> Option<Uuid> {
        (self.digits == Self::FULL).then(|| Uuid::from_u128(self.value))
    }

    /// Returns the value of the last eight digits, if that many were given.
    #[must_use]
    pub fn last_digits(&self) -> Option<u32> {
        (self.digits >= 8).then(|| Self::last_digits_of(&Uuid::from_u128(self.value)))
    }

    /// Returns the value of an ID's last eight digits.
    #[must_use]
    pub fn last_digits_of(id: &Uuid) -> u32 {
        id.as_bytes().last_chunk().copied().map_or(0, u32::from_be_bytes)
    }

    /// Returns the short form for tables.
    #[must_use]
    pub fn of(id: &Uuid) -> String {
        let text = id.simple().to_string();
        text[Self::FULL - Self::SHOWN..].to_owned()
    }
}

impl From<Uuid> for ShortId {
    fn from(id: Uuid) -> Self {
        Self { digits: Self::FULL, value: id.as_u128() }
    }
}

/// An error parsing an ID.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum ShortIdError {
    #[error("invalid ID {given:?}: expected hex digits")]
    NotHex { given: String },
    #[error("invalid ID {given:?}: it has {digits} hex digits, expected 4 to 32")]
    Length { given: String, digits: usize },
}

impl ShortIdError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use the full ID or at least its last 4 hex digits; `farfork ls` and `farfork image ls` show the last 8"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffix_matches_an_id() {
        let id = Uuid::try_parse("01a1fc33-17d1-75d3-91ee-7033a3d9e37c").unwrap();
        assert_eq!(ShortId::of(&id), "a3d9e37c");
        for end in ["e37c", "E37C", "a3d9e37c", "91ee-7033a3d9e37c", "01a1fc33-17d1-75d3-91ee-7033a3d9e37c"] {
            assert!(ShortId::parse(end).unwrap().matches(&id), "{end}");
        }
        assert!(!ShortId::parse("01a1fc33").unwrap().matches(&id), "a prefix does not match");
        assert_eq!(ShortId::parse(&id.to_string()).unwrap().full(), Some(id));
        assert_eq!(ShortId::parse("a3d9e37c").unwrap().full(), None);
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for bad in ["", "-", "----", "zzzz", "e37c\0", "../e37c", "-e37c", "ä"] {
            assert!(matches!(ShortId::parse(bad), Err(ShortIdError::NotHex { .. })), "{bad:?}");
        }
        for (bad, digits) in [("e37", 3), (&"0".repeat(33), 33), (&"0".repeat(10_000), 10_000)] {
            let error = ShortId::parse(bad).unwrap_err();
            assert!(matches!(error, ShortIdError::Length { digits: found, .. } if found == digits), "{error}");
            assert!(error.to_string().len() < 200);
        }
    }
}
