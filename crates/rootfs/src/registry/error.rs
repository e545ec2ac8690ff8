//! Registry errors. They never quote a credentials file, and quote a response only for the reason of a rejected upload.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use thiserror::Error;
use types::ExitCode;

/// An error from a transfer to or from a registry.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum RegistryError {
    #[error("cannot connect to {host}: {source}")]
    Unreachable { host: String, source: io::Error },
    #[error("{host} is at a private or loopback address, which this user's builds may not reach")]
    Private { host: String },
    #[error("{url} {what}")]
    Url { url: String, what: String },
    #[error("cannot use the proxy for {host}: {what}")]
    Proxy { host: String, what: String },
    #[error("{host} timed out: little or no data for {} s", timeout.as_secs_f32())]
    Timeout { host: String, timeout: Duration },
    #[error("the certificate of {host} is not trusted: {why}")]
    Untrusted { host: String, registry: String, why: String },
    #[error("the certificate of {host} is not valid: {why}")]
    InvalidCertificate { host: String, why: String },
    #[error("{} cannot be used as a certificate for {host}: {why}", path.display())]
    Certificate { host: String, path: PathBuf, why: String },
    #[error("{host} redirects to {to} without TLS, which is not allowed")]
    Plain { host: String, to: String },
    #[error("the connection to {host} was interrupted {attempts} times, the last time after {received} bytes: {cause}")]
    Interrupted { host: String, attempts: u32, received: u64, cause: String },
    #[error("pulling {image} is blocked by the registry configuration in {}", file.display())]
    Blocked { image: String, file: PathBuf },
    #[error("{image} not found on {host}")]
    Unknown { host: String, image: String },
    #[error("{host} lists {part} as a part of {image}, but does not have it")]
    Missing { host: String, image: String, part: String },
    #[error("{image} requires authentication or does not exist on {host}")]
    Anonymous { host: String, image: String, login: String },
    #[error("{image} requires authentication or does not exist on {host}, and {why}")]
    HelperFailed { host: String, image: String, why: String },
    #[error("{host} denied access to {image} with the credentials in {}", file.display())]
    Denied { host: String, image: String, file: PathBuf, login: String },
    #[error("{host} denied access to {image} with the given credentials")]
    DeniedGiven { host: String, image: String, login: String },
    #[error("{host} rejected the upload of {part} with HTTP status {status}{}", reason.as_ref().map_or_else(String::new, |reason| format!(": {reason}")))]
    Rejected { host: String, part: &'static str, status: u16, reason: Option<String> },
    #[error("rate limit reached on {host} (HTTP 429, too many requests){}", after.map_or_else(String::new, |after| format!("; retry in {} s", after.as_secs())))]
    RateLimited { host: String, after: Option<Duration>, login: Option<String> },
    #[error("{host} responded with HTTP status {status}")]
    Status { host: String, status: u16 },
    #[error("invalid response from {host}: {what}")]
    InvalidResponse { host: String, what: &'static str },
    #[error("{part} from {host} is longer than the {bytes} bytes allowed")]
    TooLong { host: String, part: String, bytes: u64 },
    #[error("{part} from {host} has {found} bytes, expected {bytes}")]
    Length { host: String, part: String, bytes: u64, found: u64 },
    #[error("cannot store the download from {host}: {source}")]
    Disk { host: String, source: io::Error },
    #[error(transparent)]
    Credentials(#[from] CredentialError),
}

/// An error from reading registry credentials.
#[derive(Debug, Error)]
pub enum CredentialError {
    #[error("cannot read {}: {source}", file.display())]
    Io { file: PathBuf, source: io::Error },
    #[error("{} is not a valid registry credentials file: {why}", file.display())]
    File { file: PathBuf, why: String },
    #[error("{}: the auth entry for {registry} is not USER:PASSWORD in base64", file.display())]
    Entry { file: PathBuf, registry: String },
    /// The message omits the helper's name, because that setting may hold a secret by mistake.
    #[error("the credential helper for {registry} in {} {what}", file.display())]
    Helper { file: PathBuf, registry: String, what: String },
}

impl RegistryError {
    /// Whether a retry may succeed.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Timeout { .. } | Self::Interrupted { .. } => true,
            Self::Status { status, .. } => *status >= 500 || *status == 408,
            Self::RateLimited { after, .. } => after.is_none(),
            _ => false,
        }
    }

    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        match self {
            Self::Unreachable { .. } => {
                "check the registry's name and port, and HTTPS_PROXY if you use a proxy; TLS is required except on loopback addresses"
            }
            Self::Private { .. } => "build as an admin of all tenants, or start the nodes with --build-private-addresses",
            Self::Url { .. } => "check the URL",
            Self::Proxy { .. } => "set HTTPS_PROXY to the http://HOST:PORT of a proxy that can reach the registry, or add the registry to NO_PROXY",
            Self::Timeout { .. } | Self::Interrupted { .. } => "try again, or check whether the registry is overloaded",
            Self::Untrusted { registry, .. } => {
                return format!("if you trust the registry, put its certificate or its CA certificate in /etc/docker/certs.d/{registry}/ca.crt");
            }
            Self::InvalidCertificate { .. } => "check this host's clock and the registry's name, or have the certificate renewed",
            Self::Certificate { .. } => "replace the file with a PEM certificate, or remove it",
            Self::Plain { .. } => "tell the registry's administrator: without TLS the image can be read and modified in transit",
            Self::Blocked { .. } => "use another registry, or remove `blocked = true` from that file",
            Self::Unknown { .. } => "check the image name and tag",
            Self::Anonymous { login, .. } => return format!("check the image name, or log in with `{login}`"),
            Self::Denied { login, .. } | Self::DeniedGiven { login, .. } => {
                return format!("check the image name, or log in as another user with `{login}`");
            }
            Self::Rejected { .. } => "check that your login may write to the repository, and that it is within its quota and accepts OCI artifacts",
            Self::RateLimited { login: Some(login), .. } => return format!("wait, or log in with `{login}` for a higher limit"),
            Self::RateLimited { .. } => "wait, and try again",
            Self::Status { .. } if self.is_transient() => "try again later, or tell the registry's administrator",
            Self::Status { .. } | Self::InvalidResponse { .. } => "check that this address is a container registry",
            Self::Missing { .. } | Self::TooLong { .. } | Self::Length { .. } => "tell the registry's administrator: its content does not match its manifest",
            Self::Disk { .. } => "free some space in the temporary directory, or set TMPDIR to another one",
            Self::HelperFailed { .. } | Self::Credentials(CredentialError::Helper { .. }) => {
                "install or repair the helper (`docker-credential-NAME get` prints its error), or set REGISTRY_AUTH_FILE to a file that does not use it"
            }
            Self::Credentials(_) => "log in again, or set REGISTRY_AUTH_FILE to another file",
        }
        .to_owned()
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Self::Unreachable { .. } | Self::Proxy { .. } | Self::Timeout { .. } | Self::Interrupted { .. } => {
                ExitCode::Unreachable
            }
            Self::HelperFailed { .. } | Self::Credentials(_) | Self::Certificate { .. } | Self::Disk { .. } => ExitCode::Usage,
            _ => ExitCode::Refused,
        }
    }
}
