//! Byte strings and lists with a maximum length in their type. Longer input fails to decode, without allocating beyond the
//! limit.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use thiserror::Error;

/// A byte string of at most `MAX` bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Debug, derive_more::Deref)]
// Prints only the length: some blobs are secret, and most are long.
#[debug("Blob({} bytes)", _0.len())]
#[deref(forward)]
pub struct Blob<const MAX: usize>(Bytes);

/// A list of at most `MAX` elements.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Deref, Serialize)]
#[deref(forward)]
#[serde(transparent)]
pub struct List<T, const MAX: usize>(Vec<T>);

/// Error for a byte string or list that exceeds its maximum length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("a message field is too long: its length {count} exceeds the maximum of {most}")]
pub struct TooMany {
    /// Actual length.
    pub count: usize,
    /// Maximum length.
    pub most: usize,
}

fn check_len(count: usize, most: usize) -> Result<(), TooMany> {
    if count <= most { Ok(()) } else { Err(TooMany { count, most }) }
}

impl<const MAX: usize> Blob<MAX> {
    /// Wraps the bytes after checking their length.
    ///
    /// # Errors
    /// [`TooMany`] if there are more than `MAX` bytes.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, TooMany> {
        let bytes = bytes.into();
        check_len(bytes.len(), MAX).map(|()| Self(bytes))
    }

    /// The bytes, without a copy.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

impl<const MAX: usize> Serialize for Blob<MAX> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de, const MAX: usize> Deserialize<'de> for Blob<MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bounded<const MAX: usize>;
        impl<const MAX: usize> Visitor<'_> for Bounded<MAX> {
            type Value = Blob<MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "at most {MAX} bytes")
            }

            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
                check_len(bytes.len(), MAX).map_err(E::custom)?;
                Ok(Blob(Bytes::copy_from_slice(bytes)))
            }
        }
        deserializer.deserialize_bytes(Bounded)
    }
}

impl<T, const MAX: usize> List<T, MAX> {
    /// Wraps the elements after checking their number.
    ///
    /// # Errors
    /// [`TooMany`] if there are more than `MAX` elements.
    pub fn new(elements: Vec<T>) -> Result<Self, TooMany> {
        check_len(elements.len(), MAX).map(|()| Self(elements))
    }

    /// Builds a list from the first `MAX` elements, and ignores the rest.
    pub fn first_of(elements: impl IntoIterator<Item = T>) -> Self {
        Self(elements.into_iter().take(MAX).collect())
    }

    /// Returns the elements as a `Vec`.
    #[must_use]
    pub fn into_vec(self) -> Vec<T> {
        self.0
    }
}

impl<T, const MAX: usize> Default for List<T, MAX> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bounded<T, const MAX: usize>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Bounded<T, MAX> {
            type Value = List<T, MAX>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "at most {MAX} elements")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Self::Value, A::Error> {
                // The announced length is untrusted: reject it if it is too large, and never preallocate from it.
                if let Some(announced) = sequence.size_hint() {
                    check_len(announced, MAX).map_err(A::Error::custom)?;
                }
                let mut elements = Vec::new();
                while let Some(element) = sequence.next_element()? {
                    check_len(elements.len() + 1, MAX).map_err(A::Error::custom)?;
                    elements.push(element);
                }
                Ok(List(elements))
            }
        }
        deserializer.deserialize_seq(Bounded(PhantomData))
    }
}
