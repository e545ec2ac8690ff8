//! Names of saved images and templates. They become file names in a node's store, so only this module decides what a name may
//! contain.

use std::fmt;
use std::str::FromStr;

use derive_more::{Display, Into};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::Tenant;

/// A valid name: 1 to 64 bytes of `a-z 0-9 . _ -` that begin with a letter or digit and have no two dots in a row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, Into)]
#[serde(try_from = "String", into = "String")]
pub struct Name(String);

impl Name {
    /// Maximum length of a name in bytes.
    pub const BYTES_MAX: usize = 64;

    /// Validates `text` as a name.
    ///
    /// # Errors
    /// [`NameError`] names the rule that `text` breaks.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let Some(first) = text.chars().next() else { return Err(NameError::Empty) };
        if text.len() > Self::BYTES_MAX {
            return Err(NameError::TooLong { bytes: text.len() });
        }
        for (position, character) in text.chars().enumerate() {
            match character {
                'a'..='z' | '0'..='9' | '.' | '_' | '-' => {}
                '\0' => return Err(NameError::Nul { position }),
                '/' | '\\' => return Err(NameError::Separator { position }),
                other => return Err(NameError::Character { character: other, position }),
            }
        }
        if !first.is_ascii_alphanumeric() {
            return Err(NameError::Start { character: first });
        }
        if text.contains("..") {
            return Err(NameError::DotDot);
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns the name as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::parse(text)
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        Self::parse(&text)
    }
}

/// Separator between tenant and name in a file name. Neither can contain it.
const FILE_SEPARATOR: char = '@';

/// A name with its tenant. Written as the name alone if the tenant is the default one, and as `tenant/name` otherwise.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FullName {
    /// The tenant that owns the named image or template.
    pub tenant: Tenant,
    /// The name, without the tenant prefix.
    pub name: Name,
}

impl FullName {
    /// Parses `name` or `tenant/name`. A bare name belongs to the default tenant.
    ///
    /// # Errors
    /// [`NameError`] names the rule that `text` breaks.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        Self::parse_of(text, &Tenant::default_tenant())
    }

    /// Parses `name` or `tenant/name`. A bare name belongs to `tenant`.
    ///
    /// # Errors
    /// [`NameError`] names the rule that `text` breaks.
    pub fn parse_of(text: &str, tenant: &Tenant) -> Result<Self, NameError> {
        let (tenant, name) = match text.split_once('/') {
            Some((tenant, name)) => (tenant.parse().map_err(|_| NameError::Tenant)?, name),
            None => (tenant.clone(), text),
        };
        Ok(Self { tenant, name: Name::parse(name)? })
    }
}

impl FullName {
    /// Returns the file name without its extension.
    #[must_use]
    pub fn file_stem(&self) -> String {
        let Self { tenant, name } = self;
        if *tenant == Tenant::default_tenant() { name.to_string() } else { format!("{tenant}{FILE_SEPARATOR}{name}") }
    }

    /// Inverse of [`FullName::file_stem`]. Returns `None` if no name has this stem.
    #[must_use]
    pub fn of_file_stem(stem: &str) -> Option<Self> {
        let full = match stem.split_once(FILE_SEPARATOR) {
            Some((tenant, name)) => Self { tenant: tenant.parse().ok()?, name: Name::parse(name).ok()? },
            None => Self::from(Name::parse(stem).ok()?),
        };
        // Accept only the stem that `file_stem` produces, so that each name has exactly one file.
        (full.file_stem() == stem).then_some(full)
    }
}

impl From<Name> for FullName {
    fn from(name: Name) -> Self {
        Self { tenant: Tenant::default_tenant(), name }
    }
}

impl fmt::Display for FullName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.tenant != Tenant::default_tenant() {
            write!(f, "{}/", self.tenant)?;
        }
        self.name.fmt(f)
    }
}

/// Error parsing a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum NameError {
    #[error("the name is empty")]
    Empty,
    #[error("the name is too long: {bytes} bytes (maximum 64)")]
    TooLong { bytes: usize },
    #[error("the name has a path separator at position {position}")]
    Separator { position: usize },
    #[error("the name has a NUL at position {position}")]
    Nul { position: usize },
    #[error("the name has {character:?} at position {position}; a-z 0-9 . _ - are allowed")]
    Character { character: char, position: usize },
    #[error("the name begins with {character:?}, but must begin with a letter or digit")]
    Start { character: char },
    #[error("the name has two dots in a row")]
    DotDot,
    #[error("the tenant name before the slash is invalid")]
    Tenant,
}

impl NameError {
    /// Returns a one-line suggested fix.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use 1 to 64 characters from a-z 0-9 . _ - and begin with a letter or digit"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_are_accepted() {
        for good in ["a", "0", "python-3.12_warm", &"a".repeat(64)] {
            assert_eq!(Name::parse(good).unwrap().as_str(), good);
        }
    }

    #[test]
    fn each_rule_has_its_error() {
        let errors = [
            ("", NameError::Empty),
            (&"a".repeat(65), NameError::TooLong { bytes: 65 }),
            ("a/b", NameError::Separator { position: 1 }),
            ("a\\b", NameError::Separator { position: 1 }),
            ("../../etc/passwd", NameError::Separator { position: 2 }),
            ("a\0", NameError::Nul { position: 1 }),
            ("Python", NameError::Character { character: 'P', position: 0 }),
            ("ä", NameError::Character { character: 'ä', position: 0 }),
            ("a b", NameError::Character { character: ' ', position: 1 }),
            (".", NameError::Start { character: '.' }),
            ("..", NameError::Start { character: '.' }),
            ("-rf", NameError::Start { character: '-' }),
            ("a..b", NameError::DotDot),
        ];
        for (text, error) in errors {
            assert_eq!(Name::parse(text), Err(error), "{text:?}");
            assert!(!error.remedy().is_empty());
        }
    }

    #[test]
    fn file_stem_includes_the_tenant() {
        for (text, stem) in [("warm", "warm"), ("team-7/warm", "team-7@warm")] {
            let name = FullName::parse(text).unwrap();
            assert_eq!((name.to_string().as_str(), name.file_stem().as_str()), (text, stem));
            assert_eq!(FullName::of_file_stem(stem), Some(name));
        }
        assert_eq!(FullName::parse("default/warm").unwrap().to_string(), "warm");
        let team: Tenant = "team-7".parse().unwrap();
        assert_eq!(FullName::parse_of("warm", &team).unwrap().to_string(), "team-7/warm");
        for bad in ["default@warm", "@warm", "a@b@c", "a@", "../x@warm"] {
            assert_eq!(FullName::of_file_stem(bad), None, "{bad}");
        }
        assert_eq!(FullName::parse("Team/warm"), Err(NameError::Tenant));
        assert_eq!(FullName::parse("a/b/c"), Err(NameError::Separator { position: 1 }));
    }

    #[test]
    fn deserialized_names_are_validated() {
        let read = |text: &str| postcard::from_bytes::<Name>(&postcard::to_vec(text).unwrap());
        assert!(read("warm").is_ok());
        assert!(read("a/b").is_err());
    }
}
