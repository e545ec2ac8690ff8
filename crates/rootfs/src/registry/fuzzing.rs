//! A fuzz target for files with credentials.

use std::path::Path;

use super::credentials::{Credentials, Kept, look};
use super::reference::Reference;

/// What is refused is not quoted: no error has a line that is not its own.
///
/// # Panics
/// If an error is longer than what it can say by itself, or names no file.
pub fn credentials(bytes: &[u8]) {
    for image in ["registry.example:5000/team/app", "python"] {
        let image = Reference::parse(image).expect("a right name");
        match look(bytes, Path::new("auth.json"), &image) {
            Ok(Some(Kept::Here(Credentials::Identity(secret)))) => assert!(!secret.expose().is_empty()),
            Ok(Some(Kept::By(program))) => assert!(!program.is_empty()),
            Ok(Some(Kept::Here(Credentials::Password { .. })) | None) => {}
            Err(error) => {
                let said = error.to_string();
                assert!(said.starts_with("auth.json") && said.len() < 300, "{said}");
            }
        }
    }
}

/// Files for the corpus.
pub(crate) fn seeds() -> Vec<(&'static str, &'static str, Vec<u8>)> {
    let docker = r#"{"auths":{"https://index.docker.io/v1/":{"auth":"YTpi"},"registry.example:5000":{"identitytoken":"t"}}}"#;
    let programs = r#"{"auths":{"registry.example:5000/team":{"username":"a","password":"b"}},"credHelpers":{"docker.io":"pass"},"credsStore":"secretservice"}"#;
    [("docker", docker), ("programs", programs)].map(|(name, text)| ("credentials", name, text.as_bytes().to_vec())).to_vec()
}
