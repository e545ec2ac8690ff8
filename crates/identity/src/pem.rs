//! Parsing of user-supplied PEM files. Errors never quote the file, which may contain a private key.

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use thiserror::Error;
use types::text::{self, TextError};

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";
/// Section labels that an error may name when the wrong kind of file is supplied.
const KNOWN: [&str; 10] = [
    "ENCRYPTED PRIVATE KEY",
    "OPENSSH PRIVATE KEY",
    "PRIVATE KEY",
    "RSA PRIVATE KEY",
    "EC PRIVATE KEY",
    "EC PARAMETERS",
    "PUBLIC KEY",
    "CERTIFICATE REQUEST",
    "CERTIFICATE",
    "X509 CRL",
];

/// Error parsing a PEM file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the fields")]
pub enum PemError {
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("no -----BEGIN {wanted}----- line found")]
    Missing { wanted: &'static str },
    #[error("expected a {wanted} section, found {found}")]
    Other { found: &'static str, wanted: &'static str },
    #[error("line breaks are escaped as \\n; replace them with real line breaks")]
    Escaped,
    #[error("line breaks are missing: BEGIN and END must be on their own lines")]
    OneLine,
    #[error("unexpected text, such as a quote, before -----BEGIN")]
    Around,
    #[error("the file is truncated: BEGIN has no matching END line")]
    Cut,
    #[error("the key is encrypted with a passphrase; decrypt it with `openssl pkey -in FILE -out NEW`")]
    Encrypted,
    #[error("the PEM data between the BEGIN and END lines is corrupt")]
    Damaged,
}

/// Returns the certificates in a PEM file, in order. The result is never empty.
///
/// # Errors
/// [`PemError`] if the file is malformed or contains no certificate.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    const WANTED: &str = "CERTIFICATE";
    let text = lines(pem)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let all = all.map_err(|error| cause(&text, &error, WANTED))?;
    if all.is_empty() { Err(cause(&text, &Error::NoItemsFound, WANTED)) } else { Ok(all) }
}

/// Returns the private key in a PEM file.
///
/// # Errors
/// [`PemError`] if the file is malformed or contains no unencrypted private key.
pub fn key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    let text = lines(pem)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| cause(&text, &error, "PRIVATE KEY"))
}

/// Decodes the file, normalizes its line endings and trims whitespace added by copy and paste.
fn lines(pem: &[u8]) -> Result<String, PemError> {
    let text = text::decode(pem)?;
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn cause(text: &str, error: &Error, wanted: &'static str) -> PemError {
    let Some(first) = text.lines().find(|line| line.contains(BEGIN)) else { return PemError::Missing { wanted } };
    let label = first.strip_circumfix(BEGIN, DASHES);
    match label {
        _ if text.contains("\\n") => PemError::Escaped,
        None if !first.starts_with(BEGIN) => PemError::Around,
        None => PemError::OneLine,
        Some(label) if label.contains(DASHES) => PemError::OneLine,
        Some("ENCRYPTED PRIVATE KEY") => PemError::Encrypted,
        Some(_) if text.lines().any(|line| line.starts_with("Proc-Type:") && line.ends_with("ENCRYPTED")) => {
            PemError::Encrypted
        }
        Some(label) => match error {
            Error::MissingSectionEnd { .. } | Error::IllegalSectionStart { .. } => PemError::Cut,
            Error::NoItemsFound => match KNOWN.into_iter().find(|known| *known == label) {
                Some(found) if found != wanted => PemError::Other { found, wanted },
                _ => PemError::Missing { wanted },
            },
            _ => PemError::Damaged,
        },
    }
}

#[cfg(test)]
mod tests {
    use types::NodeId;
    use uuid::Uuid;

    use super::*;
    use crate::certificate::{Identity, Role};

    fn own() -> (String, String) {
        let identity = Identity::generate(NodeId::from_uuid(Uuid::from_u128(7)), Role::Voter).unwrap();
        (identity.certificate_pem().to_owned(), identity.key_pem().to_owned())
    }

    #[test]
    fn key_parses_in_any_text_encoding() {
        let (_, pem) = own();
        let clean = key(pem.as_bytes()).unwrap();
        let utf16: Vec<u8> = format!("\u{FEFF}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (name, bytes) in [
            ("Windows", pem.replace('\n', "\r\n").into_bytes()),
            ("an old Mac", pem.replace('\n', "\r").into_bytes()),
            ("a byte order mark", format!("\u{FEFF}{pem}").into_bytes()),
            ("UTF-16", utf16),
            ("indented", pem.replace('\n', "\n    ").into_bytes()),
            ("twice", pem.repeat(2).into_bytes()),
        ] {
            assert_eq!(key(&bytes).as_ref(), Ok(&clean), "{name}");
        }
    }

    #[test]
    fn errors_name_the_cause() {
        let (certificate, pem) = own();
        let end = pem.rfind("-----END").unwrap();
        let labelled = |label: &str| pem.replace("PRIVATE KEY", label);
        for (bytes, error) in [
            (pem.replace('\n', ""), PemError::OneLine),
            (pem.replace('\n', " "), PemError::OneLine),
            (pem.replace('\n', "\\n"), PemError::Escaped),
            (format!("\"{pem}\""), PemError::Around),
            (pem[..end].to_owned(), PemError::Cut),
            (pem[..end - 20].to_owned(), PemError::Cut),
            (pem.replacen("M", "*", 1), PemError::Damaged),
            (labelled("ENCRYPTED PRIVATE KEY"), PemError::Encrypted),
            (labelled("SECRET"), PemError::Missing { wanted: "PRIVATE KEY" }),
            (certificate, PemError::Other { found: "CERTIFICATE", wanted: "PRIVATE KEY" }),
            (String::new(), PemError::Missing { wanted: "PRIVATE KEY" }),
        ] {
            assert_eq!(key(bytes.as_bytes()).unwrap_err(), error, "{bytes}");
        }
        let no_certificate = PemError::Other { found: "PRIVATE KEY", wanted: "CERTIFICATE" };
        assert_eq!(certificates(pem.as_bytes()), Err(no_certificate));
    }
}
