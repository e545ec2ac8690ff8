//! The names of the build cache's entries, which are hidden templates.

use types::{Digest, Name};

const PREFIX: &str = "cache.";
/// Number of hex digits in an entry's name.
const DIGITS: usize = 40;

/// Returns the name of the entry whose key has this hash.
pub(crate) fn cache_name(hash: Digest) -> Name {
    Name::parse(&format!("{PREFIX}{:.DIGITS$}", hash.to_string())).expect("hex digits are a valid name")
}

/// Returns whether a template is an entry of the build cache. Listings leave those out.
pub(crate) fn is_cache_name(name: &Name) -> bool {
    name.as_str()
        .strip_prefix(PREFIX)
        .is_some_and(|hash| hash.len() == DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
}
