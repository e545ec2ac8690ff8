//! Contexts: named targets for requests, either a socket on this host or a cluster over HTTPS. They are stored in
//! `config.toml`:
//!
//! ```text
//!  current = "prod"
//!
//!  [contexts.prod]
//!  urls = ["https://192.0.2.1:7118", "https://192.0.2.2:7118"]     the first reachable node is used
//!  authority = "5f…"            digest of the cluster's CA; or ca = "/path/ca.pem"
//!  token = "ffuser_…"           or certificate = "/path/me.pem" and key = "/path/me.key"
//!
//!  [contexts.lab]
//!  socket = "/run/lab/farfork.sock"
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper::Uri;
use identity::certificate::Fingerprint;
use identity::https::{self, Expected, Shown};
use identity::pem::{self, PemError};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio_rustls::rustls;
use types::text::decode;
use types::{Digest, Name, NameError, Secret};

use super::paths::{self, PathError};
use api::client::{Remote, Target, Url};
use types::document::{self, Wrong};

const DEFAULT_PORT: u16 = 7118;
/// Name of the context that `farfork up` adds. The Python and TypeScript clients follow it too.
pub(super) const UP: &str = "farfork-up";

/// Returns whether a node has the default socket.
pub(super) fn has_default_node() -> bool {
    paths::socket().is_ok_and(|socket| socket.exists())
}

/// A user's contexts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Contexts {
    /// The context that is used unless `--context` or `--socket` is given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// The contexts by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub contexts: BTreeMap<String, Entry>,
}

/// One context.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The socket of a node on this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket: Option<PathBuf>,
    /// The URLs of nodes of a cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// Digest of the cluster's certificate authority, used to verify its nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// PEM file with the CA that signed the nodes' HTTPS certificates, instead of `authority`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// Bearer token of the user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<Secret>,
    /// PEM file with the user's client certificate, instead of `token`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<PathBuf>,
}

/// Error in reading, writing or using a context.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ContextError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error("cannot access {}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}, line {line}: {field}: {why}", path.display())]
    Malformed { path: PathBuf, line: usize, field: String, why: String },
    #[error("invalid PEM file {}: {source}", path.display())]
    Pem { path: PathBuf, source: PemError },
    #[error("context {name} not found")]
    Unknown { name: String },
    #[error("context {name} already exists")]
    Exists { name: String },
    #[error("context {name}: {why}")]
    Bad { name: String, why: String },
    #[error("invalid context name: {0}")]
    Name(#[from] NameError),
}

impl ContextError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Path(error) => error.remedy().to_owned(),
            Self::File { .. } => "check the file's owner and permissions".to_owned(),
            Self::Pem { .. } => "use the original PEM file, or generate it again".to_owned(),
            Self::Malformed { .. } => {
                "fix the file, or move it away and add the contexts again with `farfork context add`".to_owned()
            }
            Self::Unknown { .. } => "list contexts with `farfork context ls`".to_owned(),
            Self::Exists { .. } => "choose another name, or remove the existing context with `farfork context rm`".to_owned(),
            Self::Bad { .. } => "see `farfork context add --help` for the required settings".to_owned(),
            Self::Name(error) => error.remedy().to_owned(),
        }
    }
}

impl Contexts {
    /// Reads this user's contexts. A missing file means no contexts.
    ///
    /// # Errors
    /// Fails if there is no configuration directory, or the file is unreadable or invalid.
    pub fn read() -> Result<Self, ContextError> {
        let path = paths::contexts()?;
        match std::fs::read(&path) {
            Ok(bytes) => Self::parse(bytes, &path),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(ContextError::File { path, source }),
        }
    }

    fn parse(bytes: Vec<u8>, path: &Path) -> Result<Self, ContextError> {
        let wrong = |line, field, why| ContextError::Malformed { path: path.to_owned(), line, field, why };
        let text =
            decode(&bytes).map_err(|error| wrong(error.line().unwrap_or(1), "the file".to_owned(), error.to_string()))?;
        // Parse errors never quote values from the file, because any value could be a token that was put in the wrong field.
        document::parse(&text, |_| false).map_err(|Wrong { line, field, why }| wrong(line, field, why))
    }

    /// Writes the file atomically. Only this user can read it, since it contains tokens.
    ///
    /// # Errors
    /// Fails if the file cannot be written; the old file is then unchanged.
    pub fn write(&self) -> Result<(), ContextError> {
        let path = paths::contexts()?;
        let directory = path.parent().map_or_else(PathBuf::new, Path::to_owned);
        let failed = |source| ContextError::File { path: path.clone(), source };
        std::fs::create_dir_all(&directory).map_err(failed)?;
        let text = toml::to_string_pretty(self).expect("contexts serialize to TOML");
        // Temporary files are created with mode 0600.
        let mut file = tempfile::NamedTempFile::new_in(&directory).map_err(failed)?;
        io::Write::write_all(&mut file, text.as_bytes()).and_then(|()| file.as_file().sync_all()).map_err(failed)?;
        file.persist(&path).map_err(|error| failed(error.error))?;
        Ok(())
    }

    /// Adds a context and makes it the current one.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or the entry is invalid; nothing is added then.
    pub fn add(&mut self, name: &str, entry: Entry) -> Result<(), ContextError> {
        Name::parse(name)?;
        if self.contexts.contains_key(name) {
            return Err(ContextError::Exists { name: name.to_owned() });
        }
        entry.target(name)?;
        self.contexts.insert(name.to_owned(), entry);
        self.current = Some(name.to_owned());
        Ok(())
    }

    /// Returns the target of the named context.
    ///
    /// # Errors
    /// Fails if the context is not found or is invalid, or its PEM files cannot be read.
    pub fn target(&self, name: &str) -> Result<Target, ContextError> {
        let entry = self.contexts.get(name).ok_or_else(|| ContextError::Unknown { name: name.to_owned() })?;
        entry.target(name)
    }
}

impl Entry {
    fn target(&self, name: &str) -> Result<Target, ContextError> {
        let bad = |why: String| ContextError::Bad { name: name.to_owned(), why };
        if let Some(socket) = &self.socket {
            let others = Self { socket: None, ..self.clone() };
            return if others == Self::default() {
                Ok(Target::Socket(socket.clone()))
            } else {
                Err(bad("socket cannot be combined with other settings".to_owned()))
            };
        }
        if self.urls.is_empty() {
            return Err(bad("neither socket nor urls is set".to_owned()));
        }
        let urls = self.urls.iter().map(|text| url(text).map_err(&bad)).collect::<Result<Vec<_>, _>>()?;
        let expected = match (&self.authority, &self.ca) {
            (Some(digest), None) => {
                let digest: Digest = digest.parse().map_err(|_| bad("authority must be 64 hex digits".to_owned()))?;
                Expected::Authority(Fingerprint(digest))
            }
            (None, Some(ca)) => Expected::Roots(pem(ca, pem::certificates)?),
            _ => return Err(bad("exactly one of authority and ca must be set".to_owned())),
        };
        let shown = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => Some(shown(certificate, key)?),
            (None, None) => None,
            _ => return Err(bad("certificate and key must be set together".to_owned())),
        };
        if self.token.is_some() == shown.is_some() {
            return Err(bad("exactly one of token and certificate must be set".to_owned()));
        }
        let tls: rustls::ClientConfig = https::client(&expected, shown.as_ref()).map_err(|error| bad(error.to_string()))?;
        Ok(Target::Users(Arc::new(Remote { name: name.to_owned(), urls, tls: Arc::new(tls), token: self.token.clone() })))
    }
}

/// Loads a client certificate and its private key from PEM files.
fn shown(certificate: &Path, key: &Path) -> Result<Shown, ContextError> {
    Ok(Shown { certificates: pem(certificate, pem::certificates)?, key: pem(key, pem::key)? })
}

fn pem<T>(path: &Path, read: fn(&[u8]) -> Result<T, PemError>) -> Result<T, ContextError> {
    let bytes = std::fs::read(path).map_err(|source| ContextError::File { path: path.to_owned(), source })?;
    read(&bytes).map_err(|source| ContextError::Pem { path: path.to_owned(), source })
}

fn url(text: &str) -> Result<Url, String> {
    // Omit the URL's `user:password@` part from error messages, because it may contain a password.
    let shown = text.rsplit_once('@').map_or(text, |(_, host)| host);
    let uri: Uri = text.parse().map_err(|_| format!("{shown} is not a valid URL"))?;
    let host =
        uri.host().filter(|_| uri.scheme_str() == Some("https") && matches!(uri.path(), "" | "/") && uri.query().is_none());
    let host = host.ok_or_else(|| format!("{shown} does not have the form https://HOST:PORT"))?;
    let bare = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    Ok(Url { host: bare, port: uri.port_u16().unwrap_or(DEFAULT_PORT) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<Target, String> {
        let contexts =
            Contexts::parse(text.as_bytes().to_vec(), Path::new("config.toml")).map_err(|error| error.to_string())?;
        contexts.target("x").map_err(|error| format!("{error}"))
    }

    #[test]
    fn invalid_ca_file_is_rejected_on_add() {
        let at = tempfile::tempdir().unwrap();
        let authority = identity::Authority::generate().unwrap();
        let add = |name: &str, pem: &str| {
            let ca = at.path().join(name);
            std::fs::write(&ca, pem).unwrap();
            let urls = vec!["https://farfork.example.org".to_owned()];
            let token = Some(Secret::from("ffuser_1".to_owned()));
            let entry = Entry { urls, ca: Some(ca), token, ..Entry::default() };
            Contexts::default().add("x", entry).map_err(|error| error.to_string())
        };
        add("good.pem", authority.root_pem()).unwrap();
        add("windows.pem", &format!("\u{FEFF}{}", authority.root_pem().replace('\n', "\r\n"))).unwrap();
        for (name, pem, why) in [
            ("empty.pem", "", "no -----BEGIN CERTIFICATE----- line found"),
            ("key.pem", &*authority.key_pem(), "expected a CERTIFICATE section, found PRIVATE KEY"),
            ("page.html", "<html>Not found</html>", "no -----BEGIN CERTIFICATE----- line found"),
        ] {
            let error = add(name, pem).unwrap_err();
            assert!(error.contains(name) && error.ends_with(why), "{error}");
        }
    }

    #[test]
    fn context_needs_a_target_and_a_credential() {
        let digest = Digest::of(b"authority");
        let whole = format!(
            "[contexts.x]\nurls = ['https://192.0.2.1:7118', 'https://[2001:db8::1]']\nauthority = '{digest}'\ntoken = 'ffuser_1'\n"
        );
        let Ok(Target::Users(remote)) = of(&whole) else { panic!("{:?}", of(&whole).err()) };
        let urls: Vec<(&str, u16)> = remote.urls.iter().map(|url| (url.host.as_str(), url.port)).collect();
        assert_eq!(urls, [("192.0.2.1", 7118), ("2001:db8::1", 7118)]);
        assert!(matches!(of("[contexts.x]\nsocket = '/run/x'\n"), Ok(Target::Socket(_))));
        for (bad, why) in [
            (whole.replace("https", "http"), "https://HOST:PORT"),
            (whole.replace("7118", "7118/v1"), "https://HOST:PORT"),
            (whole.replace("token = 'ffuser_1'", ""), "token and certificate"),
            (whole.replace("authority", "# "), "authority and ca"),
            (whole.replace(&digest.to_string(), "5f"), "64 hex"),
            (whole.clone() + "key = '/k'\n", "set together"),
            (whole.clone() + "ca = '/k'\n", "authority and ca"),
            (whole.clone() + "socket = '/k'\n", "cannot be combined"),
            (whole.clone() + "tokn = 'x'\n", "tokn"),
            (whole.replace("contexts.x", "contexts.y"), "context x not found"),
            ("[contexts.x]\n".to_owned(), "neither"),
        ] {
            let error = of(&bad).err().unwrap_or_else(|| panic!("accepted: {bad}"));
            assert!(error.contains(why), "{bad}: {error}");
        }
    }
}
