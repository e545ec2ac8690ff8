//! Fuzz target for registry credentials files.

use std::path::Path;

use super::credentials::{Credentials, Location, lookup};
use super::reference::Reference;
use super::rejection::parse_reason;

/// Parses a credentials file and checks that errors do not quote its content. Also parses the input as a registry's error.
///
/// # Panics
/// If an error is 300 bytes or longer, or does not start with the file name.
pub fn credentials(bytes: &[u8]) {
    std::hint::black_box(parse_reason(bytes));
    for image in ["registry.example:5000/team/app", "python"] {
        let image = Reference::parse(image).expect("a valid reference");
        match lookup(bytes, Path::new("auth.json"), &image) {
            Ok(Some(Location::Inline(Credentials::Identity(secret)))) => assert!(!secret.expose().is_empty()),
            Ok(Some(Location::Helper(program))) => assert!(!program.is_empty()),
            Ok(Some(Location::Inline(Credentials::Password { .. })) | None) => {}
            Err(error) => {
                let message = error.to_string();
                assert!(message.starts_with("auth.json") && message.len() < 300, "{message}");
            }
        }
    }
}

/// Returns corpus seeds as (target, name, bytes).
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let docker = r#"{"auths":{"https://index.docker.io/v1/":{"auth":"YTpi"},"registry.example:5000":{"identitytoken":"t"}}}"#;
    let programs = r#"{"auths":{"registry.example:5000/team":{"username":"a","password":"b"}},"credHelpers":{"docker.io":"pass"},"credsStore":"secretservice"}"#;
    [("docker", docker), ("programs", programs)].map(|(name, text)| ("credentials", name, text.as_bytes().to_vec())).to_vec()
}
