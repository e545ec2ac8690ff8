//! Names of private networks. The copy of a network is named `ORIGINAL@SUFFIX`, which no network that a user creates can be.

use std::fmt;

use types::{Digest, FullName, NameError, Tenant};
use uuid::Uuid;

const SEPARATOR: char = '@';
/// Number of hexadecimal digits in a suffix.
const SUFFIX_DIGITS: usize = 12;

/// The name of a network or of its copy, with its tenant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetworkName {
    /// The tenant that owns the network.
    pub tenant: Tenant,
    /// The name, without the tenant.
    pub name: String,
}

impl NetworkName {
    /// Parses `name` or `tenant/name`. A bare name belongs to `tenant`.
    ///
    /// # Errors
    /// [`NameError`] names the rule that `text` breaks.
    pub fn parse_of(text: &str, tenant: &Tenant) -> Result<Self, NameError> {
        let original = original_of(text).unwrap_or(text);
        let FullName { tenant, name } = FullName::parse_of(original, tenant)?;
        Ok(Self { tenant, name: format!("{name}{}", &text[original.len()..]) })
    }
}

impl fmt::Display for NetworkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tenant != Tenant::default() {
            write!(f, "{}/", self.tenant)?;
        }
        f.write_str(&self.name)
    }
}

/// Returns the network that a user has created, if `name` is that of a copy.
#[must_use]
pub fn original_of(name: &str) -> Option<&str> {
    name.split_once(SEPARATOR).filter(|(_, suffix)| is_suffix(suffix)).map(|(original, _)| original)
}

/// Returns the name of a network's copy. Copies of copies are named after the first original.
#[must_use]
pub fn of_copy(name: &str, suffix: &str) -> String {
    format!("{}{SEPARATOR}{suffix}", original_of(name).unwrap_or(name))
}

/// Returns a random suffix for the networks of one copy.
#[must_use]
pub fn new_suffix() -> String {
    format!("{:.SUFFIX_DIGITS$}", Digest::of(Uuid::now_v7().as_bytes()).to_string())
}

/// Returns whether [`new_suffix`] could have returned this text.
#[must_use]
pub fn is_suffix(text: &str) -> bool {
    text.len() == SUFFIX_DIGITS && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_named_after_the_first_original() {
        let copy = of_copy(&of_copy("shop", &new_suffix()), "0123456789ab");
        assert_eq!(copy, "shop@0123456789ab");
        assert_eq!((original_of(&copy), original_of("shop")), (Some("shop"), None));

        let parse = |text: &str| NetworkName::parse_of(text, &Tenant::default());
        for good in ["shop", "shop@0123456789ab", "team/shop@0123456789ab"] {
            assert_eq!(parse(good).unwrap().to_string(), good);
        }
        for bad in ["shop@", "shop@1", "@0123456789ab", "Shop@0123456789ab", "a@0123456789ab@0123456789ab"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
