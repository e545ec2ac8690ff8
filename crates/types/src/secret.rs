//! What must not be printed: tokens, and what errors of parsers quote of their input.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A text that shows who somebody is. It is printed only by whoever asks for it by [`Secret::expose`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// The text itself: to send it, or to give it to whom it is for.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl FromStr for Secret {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// An error of a parser that reads by serde, without the value that it quotes: of `invalid type: string "x", expected a map` the
/// `"x"` goes. Names of fields stay.
#[must_use]
pub fn without_values(message: &str) -> String {
    for kind in ["invalid type: ", "invalid value: ", "unknown variant "] {
        let Some((before, rest)) = message.split_once(kind) else { continue };
        // The value may have the same words in it, what follows it has not.
        let Some((found, expected)) = rest.rsplit_once(", expected ") else { return format!("{before}{}", kind.trim_end()) };
        let of: String = found.chars().take_while(|c| c.is_ascii_lowercase() || *c == ' ').collect();
        return format!("{before}{}, expected {expected}", format!("{kind}{of}").trim_end());
    }
    message.to_owned()
}

/// What tokens begin with, of users and of nodes that join.
const TOKENS: [&str; 2] = ["ffuser_", "ffjoin1-"];

/// Whether this is a token, or a part of a command line with one.
#[must_use]
pub fn is_token(text: &str) -> bool {
    TOKENS.iter().any(|token| text.contains(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_given_to_who_asks_for_it_alone() {
        let secret = Secret::from("hunter2".to_owned());
        assert_eq!((secret.expose(), format!("{secret:?}").as_str()), ("hunter2", "Secret(..)"));
    }

    #[test]
    fn errors_say_what_was_expected_and_not_what_was_found() {
        for (message, said) in [
            (
                "invalid type: string \"hunter2, expected x\", expected a map at line 1",
                "invalid type: string, expected a map at line 1",
            ),
            ("invalid value: integer `17`, expected u8", "invalid value: integer, expected u8"),
            ("invalid type: floating point `1.5`, expected u8", "invalid type: floating point, expected u8"),
            ("unknown variant `hunter2`, expected `a` or `b`", "unknown variant, expected `a` or `b`"),
            ("env: invalid type: sequence, expected a map", "env: invalid type: sequence, expected a map"),
            ("unknown field `retrys`, expected `retries`", "unknown field `retrys`, expected `retries`"),
        ] {
            assert_eq!(without_values(message), said);
        }
    }
}
