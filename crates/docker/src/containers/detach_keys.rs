//! The keys with which a client leaves a terminal whose program keeps running.

use crate::error::{Error, Result};

const DEFAULT: &str = "ctrl-p,ctrl-q";
const KEYS_MAX: usize = 16;

/// Finds the keys in a client's input.
pub(crate) struct DetachKeys {
    keys: Vec<u8>,
    /// The latest input, if it is the beginning of the keys.
    held: Vec<u8>,
}

impl DetachKeys {
    /// Parses a list such as `ctrl-a,x`.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self> {
        let text = text.filter(|text| !text.is_empty()).unwrap_or(DEFAULT);
        let code = |key: &str| match key.as_bytes() {
            [character] => Some(*character),
            b"DEL" => Some(0x7F),
            [b'c', b't', b'r', b'l', b'-', character @ (b'a'..=b'z' | b'@' | b'['..=b'_')] => Some(character & 0x1F),
            _ => None,
        };

        let keys: Option<Vec<u8>> = text.split(',').map(code).collect();
        let keys = keys.filter(|keys| keys.len() <= KEYS_MAX);
        let keys = keys.ok_or_else(|| Error::invalid(format!("Invalid detach keys ({text:.80}) provided")))?;
        Ok(Self { keys, held: Vec::new() })
    }

    /// Returns the input that the program gets now, and whether the client has detached.
    pub(crate) fn filter(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        let mut passed = Vec::new();
        for byte in typed {
            self.held.push(*byte);
            while !self.keys.starts_with(&self.held) {
                passed.push(self.held.remove(0));
            }
            if self.held == self.keys {
                return (passed, true);
            }
        }
        (passed, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_sequence_is_taken_from_the_input() {
        let mut keys = DetachKeys::parse(None).unwrap();
        assert_eq!(keys.filter(b"a\x10"), (b"a".to_vec(), false));
        assert_eq!(keys.filter(b"b\x10\x10"), (b"\x10b\x10".to_vec(), false));
        assert_eq!(keys.filter(b"\x11c"), (Vec::new(), true));

        assert_eq!(DetachKeys::parse(Some("ctrl-@,x,ctrl-_")).unwrap().keys, [0, b'x', 31]);
        assert!(["ctrl-", "ctrl-1", "ab", "a,"].iter().all(|text| DetachKeys::parse(Some(text)).is_err()));
    }
}
