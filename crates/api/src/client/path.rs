//! Builds request paths. Every path segment and query value is percent-encoded here.

use std::fmt::Display;
use std::ops::Deref;

/// Encoded path and query string of a request.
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

impl Deref for RequestPath {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Percent-encodes `text` as one path segment or query value.
#[must_use]
pub fn segment(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => encoded.push(char::from(byte)),
            other => encoded.push_str(&format!("%{other:02X}")),
        }
    }
    encoded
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
