//! Redaction of secrets: tokens, and input values quoted in parser errors.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A credential. `Debug` redacts it; only [`Secret::expose`] and serialization reveal it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug, derive_more::From)]
#[serde(transparent)]
#[debug("Secret(..)")]
pub struct Secret(String);

impl Secret {
    /// Returns the plain text, to send it or to show it to its owner.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl FromStr for Secret {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, !> {
        Ok(Self(text.to_owned()))
    }
}

/// Removes the quoted value from a serde error, such as the `"x"` in `invalid type: string "x", expected a map`. Field names
/// are kept.
#[must_use]
pub fn without_values(message: &str) -> String {
    for kind in ["invalid type: ", "invalid value: ", "unknown variant "] {
        let Some((before, rest)) = message.split_once(kind) else { continue };
        // Split at the last match: the value may contain the same words, but the text after it does not.
        let Some((found, expected)) = rest.rsplit_once(", expected ") else { return format!("{before}{}", kind.trim_end()) };
        let of: String = found.chars().take_while(|c| c.is_ascii_lowercase() || *c == ' ').collect();
        return format!("{before}{}, expected {expected}", format!("{kind}{of}").trim_end());
    }
    message.to_owned()
}

/// Prefixes of user tokens and join tokens.
const TOKENS: [&str; 2] = ["ffuser_", "ffjoin1-"];

/// Returns whether `text` contains a token.
#[must_use]
pub fn is_token(text: &str) -> bool {
    TOKENS.iter().any(|token| text.contains(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_redacts_the_secret() {
        let secret = Secret::from("hunter2".to_owned());
        assert_eq!((secret.expose(), format!("{secret:?}").as_str()), ("hunter2", "Secret(..)"));
    }

    #[test]
    fn values_are_removed_from_errors() {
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
