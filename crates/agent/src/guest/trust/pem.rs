//! Files of certificates.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::sys;

/// The system's bundle in Debian and Alpine, in Fedora, and in SUSE.
pub(super) const BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

/// Metadata that changes with a file's content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

impl Stamp {
    pub(super) fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self { inode: metadata.ino(), bytes: metadata.len(), modified: (metadata.mtime(), metadata.mtime_nsec()) })
    }
}

/// Returns the real path of the system's bundle, if there is one.
pub(super) fn system_bundle() -> Option<PathBuf> {
    let has_content = |path: &&str| fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
    fs::canonicalize(BUNDLES.into_iter().find(has_content)?).ok()
}

/// Returns the text that adds a certificate to a bundle. Its comment tells it from a certificate that a user has added.
pub(super) fn addition(certificate: &str) -> Vec<u8> {
    format!("\n# The CA of farfork's proxy for secrets\n{certificate}").into_bytes()
}

pub(super) fn contains(content: &[u8], text: &[u8]) -> bool {
    position(content, text).is_some()
}

/// Removes every occurrence of `text`.
pub(super) fn without(mut content: Vec<u8>, text: &[u8]) -> Vec<u8> {
    while let Some(at) = position(&content, text) {
        content.drain(at..at + text.len());
    }
    content
}

/// Fails with `WouldBlock` if a program has the file open for writing.
pub(super) fn check_complete(path: &Path) -> io::Result<()> {
    if sys::has_writer(&File::open(path)?) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
}

fn position(content: &[u8], text: &[u8]) -> Option<usize> {
    let first = text.first()?;
    content.windows(text.len()).position(|window| window[0] == *first && window == text)
}
