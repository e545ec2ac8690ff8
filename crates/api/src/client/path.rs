//! Builds request paths. Every path segment and query value is percent-encoded here.

use std::fmt::Display;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Encoded path and query string of a request.
#[derive(derive_more::Deref)]
#[deref(forward)]
pub(super) struct RequestPath(String);

/// Returns the path with these segments under `/v1`.
pub(super) fn path(segments: &[&str]) -> RequestPath {
    let encoded: Vec<String> = segments.iter().copied().map(segment).collect();
    RequestPath(format!("/v1/{}", encoded.join("/")))
}

impl RequestPath {
    /// Appends a query parameter.
    pub(super) fn query(self, name: &str, value: impl Display) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        Self(format!("{}{separator}{name}={}", self.0, segment(&value.to_string())))
    }

    /// Appends a query parameter if it has a value.
    pub(super) fn optional(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }
}

/// Percent-encodes `text` as one path segment or query value.
#[must_use]
pub fn segment(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_are_percent_encoded() {
        assert_eq!(segment("a3d9e37c"), "a3d9e37c");
        assert_eq!(segment("name:warm"), "name%3Awarm");
        assert_eq!(segment("../x?y#z \0"), "..%2Fx%3Fy%23z%20%00");
    }

    #[test]
    fn names_and_values_cannot_change_the_route() {
        let built = path(&["templates", "team-7/a?b"]).optional("on", None::<u8>).query("label", "a=b&c").query("count", 3);
        assert_eq!(&*built, "/v1/templates/team-7%2Fa%3Fb?label=a%3Db%26c&count=3");
    }
}
