//! Why an image did not come out of a registry. What a registry or a file with credentials says is never quoted: a secret may be in it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;
use types::ExitCode;

/// Why an image did not come out of a registry.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum RegistryError {
    #[error("{host} cannot be reached: {source}")]
    Unreachable { host: String, source: io::Error },
    #[error("the proxy for {host} cannot be used: {what}")]
    Proxy { host: String, what: String },
    #[error("{host} sends nothing, or next to nothing, for {} s", within.as_secs_f32())]
    Silent { host: String, within: Duration },
    #[error("{host} cannot be trusted: {why}")]
    Untrusted { host: String, registry: String, why: String },
    #[error("the certificate of {host} is not valid: {why}")]
    InvalidCertificate { host: String, why: String },
    #[error("{} cannot be used as a certificate for {host}: {why}", path.display())]
    Certificate { host: String, path: PathBuf, why: String },
    #[error("{host} would have the rest asked of {to} without TLS")]
    Plain { host: String, to: String },
    #[error("{host} broke off {times} times, the last time after {got} bytes: {cause}")]
    BrokenOff { host: String, times: u32, got: u64, cause: String },
    #[error("{image} is blocked by {}", file.display())]
    Blocked { image: String, file: PathBuf },
    #[error("{host} has no {image}")]
    Unknown { host: String, image: String },
    #[error("{host} lists {part} as a part of {image}, but does not have it")]
    Missing { host: String, image: String, part: String },
    #[error("{host} gives {image} only to users that it knows, or does not have it")]
    Anonymous { host: String, image: String, login: String },
    #[error("{host} gives {image} only to users that it knows, or does not have it, and {why}")]
    Unhelped { host: String, image: String, why: String },
    #[error("{host} does not give {image} to the user in {}", file.display())]
    Denied { host: String, image: String, file: PathBuf, login: String },
    #[error("{host} has answered too many requests{}", after.map_or_else(String::new, |after| format!("; it will again in {} s", after.as_secs())))]
    Limited { host: String, after: Option<Duration>, login: Option<String> },
    #[error("{host} answers with the HTTP status {status}")]
    Status { host: String, status: u16 },
    #[error("the answer of {host} is not understood: {what}")]
    Answer { host: String, what: &'static str },
    #[error("{part} of {host} is longer than the {bytes} bytes that it may have")]
    Long { host: String, part: String, bytes: u64 },
    #[error("{part} of {host} has {found} bytes, and {bytes} were promised")]
    Length { host: String, part: String, bytes: u64, found: u64 },
    #[error("there is no room for what comes from {host}: {source}")]
    Disk { host: String, source: io::Error },
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

/// Why a file with credentials is of no use.
#[derive(Debug, Error)]
pub enum CredentialError {
    #[error("{} cannot be read: {source}", file.display())]
    Io { file: PathBuf, source: io::Error },
    #[error("{} is no file with credentials for registries: {why}", file.display())]
    File { file: PathBuf, why: String },
    #[error("{}: what it has for {registry} is not USER:PASSWORD in base64", file.display())]
    Entry { file: PathBuf, registry: String },
    /// The program is not named: what stands in its place may be a secret.
    #[error("the program that {} names for credentials of {registry} {what}", file.display())]
    Helper { file: PathBuf, registry: String, what: String },
}

impl RegistryError {
    /// Whether a retry may succeed.
    pub(super) fn is_passing(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Silent { .. } | Self::BrokenOff { .. } => true,
            Self::Status { status, .. } => *status >= 500 || *status == 408,
            Self::Limited { after, .. } => after.is_none(),
            _ => false,
        }
    }

    /// What to do about it, in one line.
    pub(crate) fn remedy(&self) -> String {
        match self {
            Self::Unreachable { .. } => {
                "look at the registry's name and port, and at HTTPS_PROXY if there is a proxy; only loopback addresses are asked without TLS"
            }
            Self::Proxy { .. } => "set HTTPS_PROXY to http://HOST:PORT of one that passes on to it, or name the registry in NO_PROXY",
            Self::Silent { .. } | Self::BrokenOff { .. } => "try again, or look whether it is overloaded",
            Self::Untrusted { registry, .. } => {
                return format!("if you trust it, put its certificate or its CA's into /etc/docker/certs.d/{registry}/ca.crt");
            }
            Self::InvalidCertificate { .. } => "check this host's clock and the registry's name, or have the certificate renewed",
            Self::Certificate { .. } => "put a certificate in PEM there, or take the file away",
            Self::Plain { .. } => "tell its administrator: an image that comes without TLS can be read and changed on the way",
            Self::Blocked { .. } => "use another registry, or remove `blocked = true` from that file",
            Self::Unknown { .. } => "look at the name and the tag",
            Self::Anonymous { login, .. } => return format!("look at the name, or log in with `{login}`"),
            Self::Denied { login, .. } => return format!("look at the name, or log in as another user with `{login}`"),
            Self::Limited { login: Some(login), .. } => return format!("wait, or log in with `{login}`: users may ask for more"),
            Self::Limited { .. } => "wait, and try again",
            Self::Status { .. } if self.is_passing() => "try again later, or tell its administrator",
            Self::Status { .. } | Self::Answer { .. } => "look whether there is a registry at this address",
            Self::Missing { .. } | Self::Long { .. } | Self::Length { .. } => "tell its administrator: what it has is not what it says it has",
            Self::Disk { .. } => "make room where temporary files are, or name another place with TMPDIR",
            Self::Unhelped { .. } | Self::Credentials(CredentialError::Helper { .. }) => {
                "install or repair it (`docker-credential-NAME get` prints its own error), or name a file without it with REGISTRY_AUTH_FILE"
            }
            Self::Credentials(_) => "log in again, or name another file with REGISTRY_AUTH_FILE",
        }
        .to_owned()
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Unreachable { .. } | Self::Proxy { .. } | Self::Silent { .. } | Self::BrokenOff { .. } => {
                ExitCode::Unreachable
            }
            Self::Unhelped { .. } | Self::Credentials(_) | Self::Certificate { .. } | Self::Disk { .. } => ExitCode::Usage,
            _ => ExitCode::Refused,
        }
    }
}
