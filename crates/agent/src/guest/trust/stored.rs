//! Removes the CA that earlier versions stored on the disks of templates.

use std::fs;
use std::io;
use std::path::Path;

use super::pem::{self, BUNDLES};
use crate::sandbox::VARIABLES;

const CERTIFICATES: &str = "usr/local/share/ca-certificates";
const NAMES: [&str; 4] = ["FARFORK_CA_FILE=", "NODE_EXTRA_CA_CERTS=", "SSL_CERT_FILE=", "REQUESTS_CA_BUNDLE="];

/// Removes the certificate, its copies in bundles and its variables from the file system at `root`, before /run is mounted.
pub(in crate::guest) fn remove_stored(root: &Path) -> io::Result<()> {
    let within = |path: &str| root.join(path.trim_start_matches('/'));
    for entry in fs::read_dir(root.join(CERTIFICATES)).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Some(digest) = name.strip_circumfix("farfork-", ".crt") else { continue };
        if digest.len() != 12 || !digest.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            continue;
        }
        let certificate = fs::read(entry.path())?;
        for bundle in BUNDLES.map(within) {
            let Ok(content) = fs::read(&bundle) else { continue };
            fs::write(&bundle, pem::without(content, &certificate))?;
        }
        fs::remove_file(entry.path())?;
        // This link exists only if `update-ca-certificates` has run since.
        fs::remove_file(root.join(format!("etc/ssl/certs/farfork-{digest}.pem"))).unwrap_or_default();
    }
    let variables = fs::read_to_string(within(VARIABLES)).unwrap_or_default();
    if !variables.contains(NAMES[0]) {
        return Ok(());
    }
    let others: String =
        variables.split_inclusive('\0').filter(|one| !NAMES.iter().any(|name| one.starts_with(name))).collect();
    if others.is_empty() { fs::remove_file(within(VARIABLES)) } else { fs::write(within(VARIABLES), others) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_an_earlier_version_stored_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("usr/local/share/ca-certificates/farfork-0123456789ab.crt", "CA\n", None),
            ("usr/local/share/ca-certificates/farfork-company.crt", "company\n", Some("company\n")),
            ("etc/ssl/certs/ca-certificates.crt", "roots\nCA\ncompany\n", Some("roots\ncompany\n")),
            ("run/farfork-variables", "FARFORK_CA_FILE=/a\0A=b\0NODE_EXTRA_CA_CERTS=/a\0", Some("A=b\0")),
        ];
        for (path, before, _) in files {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), before).unwrap();
        }
        remove_stored(root.path()).unwrap();
        for (path, _, after) in files {
            assert_eq!(fs::read_to_string(root.path().join(path)).ok().as_deref(), after, "{path}");
        }
    }
}
