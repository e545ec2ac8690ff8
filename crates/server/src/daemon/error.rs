//! Errors that keep a node from starting.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use ::node::audit::AuditError;
use ::node::engine::{EngineError, ErrorKind};
use ::node::quic::JoinError;
use ::node::{DataError, NodeError, TrustError};
use coordinator::startup::StartupError;
use identity::https::TlsError;
use identity::pem::PemError;
use jobs::outputs::StoreError;
use membership::files::MemberFilesError;
use thiserror::Error;
use types::ExitCode;

use crate::socket::SocketError;

/// Cause of a node's failure to start or to keep serving.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages document the variants and their fields")]
pub enum StartError {
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Network(#[from] JoinError),
    #[error(transparent)]
    Membership(#[from] MemberFilesError),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Audit(#[from] AuditError),
    #[error(transparent)]
    Outputs(#[from] StoreError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("cannot read {}: {source}", path.display())]
    CertificateFile { path: PathBuf, source: io::Error },
    #[error("invalid PEM file {}: {source}", path.display())]
    CertificatePem { path: PathBuf, source: PemError },
    #[error("neither XDG_CONFIG_HOME nor HOME is set, so there is no default path for the CA passphrase file")]
    NoPassphrasePath,
    #[error("{} belongs to a cluster, but the node has no address at which other nodes can reach it", data.display())]
    NotListening { data: PathBuf },
    #[error("--https requires a cluster, since users belong to the cluster")]
    HttpsWithoutCluster,
    #[error("--e2b requires a cluster, since API keys belong to the cluster's users")]
    GatewayWithoutCluster,
    #[error("the E2B gateway on {0} has no TLS certificate, so clients would send their API keys unencrypted")]
    UnencryptedGateway(SocketAddr),
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, flag: &'static str, source: io::Error },
    #[error("cannot set up the process of the node daemon: {0}")]
    Runtime(io::Error),
    #[error("the node has stopped, and has killed {count} of its machines, which it could not preserve")]
    MachinesLost { count: usize },
}

impl StartError {
    /// Returns the error code for JSON output.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Data(_) => "DATA_DIRECTORY",
            Self::Socket(_) => "SOCKET",
            Self::Engine(_) => "ENGINE",
            Self::Network(_) => "NETWORK",
            Self::Membership(_) => "CLUSTER",
            Self::Node(error) => error.code().as_str(),
            Self::Audit(_) => "AUDIT",
            Self::Outputs(_) => "OUTPUTS",
            Self::CertificateFile { .. } | Self::CertificatePem { .. } => "CONTEXT",
            Self::NoPassphrasePath => "NO_PATH",
            Self::Tls(_)
            | Self::NotListening { .. }
            | Self::HttpsWithoutCluster
            | Self::GatewayWithoutCluster
            | Self::UnencryptedGateway(_)
            | Self::Listen { .. } => "USAGE",
            Self::Runtime(_) => "RUNTIME",
            Self::MachinesLost { .. } => types::Reason::NodeLost.code(),
        }
    }

    /// Returns one line that says how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> String {
        let fixed = match self {
            Self::Data(error) => error.remedy(),
            Self::Socket(error) => error.remedy(),
            Self::Engine(error) => return error.remedy.clone(),
            Self::Network(error) => return error.remedy(),
            Self::Membership(error) => error.remedy(),
            Self::Node(error) => return error.remedy(),
            Self::Audit(error) => error.remedy(),
            Self::Outputs(error) => error.remedy(),
            Self::Tls(_) => "pass PEM files with a certificate and the matching private key",
            Self::CertificateFile { .. } => "check that the file exists and that this user may read it",
            Self::CertificatePem { .. } => "pass the unmodified PEM file, or create it again",
            Self::NoPassphrasePath => "set HOME, or pass --ca-passphrase-file",
            Self::NotListening { .. } => "start it with --listen ADDRESS:PORT",
            Self::HttpsWithoutCluster | Self::GatewayWithoutCluster => "create a cluster first: farfork cluster init",
            Self::UnencryptedGateway(_) => {
                "pass --e2b-certificate and --e2b-key, or --e2b-plain behind a proxy that terminates TLS"
            }
            Self::Listen { flag, .. } => return format!("choose another address or port with {flag}"),
            Self::MachinesLost { .. } => {
                "the log above names them; in a cluster, so does `farfork ls --all` after the next start"
            }
            Self::Runtime(_) => "check the limits on processes and file descriptors (`farfork doctor`)",
        };
        fixed.to_owned()
    }

    /// Returns the exit code of the process.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::Engine(EngineError { kind: ErrorKind::Host, .. }) => ExitCode::Unreachable,
            Self::MachinesLost { .. } => ExitCode::Partial,
            Self::Data(_)
            | Self::Socket(_)
            | Self::Engine(_)
            | Self::Network(_)
            | Self::Membership(_)
            | Self::Node(_)
            | Self::Audit(_)
            | Self::Outputs(_)
            | Self::Runtime(_) => ExitCode::Refused,
            Self::Tls(_)
            | Self::CertificateFile { .. }
            | Self::CertificatePem { .. }
            | Self::NoPassphrasePath
            | Self::NotListening { .. }
            | Self::HttpsWithoutCluster
            | Self::GatewayWithoutCluster
            | Self::UnencryptedGateway(_)
            | Self::Listen { .. } => ExitCode::Usage,
        }
    }
}

impl From<TrustError> for StartError {
    fn from(error: TrustError) -> Self {
        Self::Node(error.into())
    }
}

impl From<StartupError> for StartError {
    fn from(error: StartupError) -> Self {
        match error {
            StartupError::Membership(error) => Self::Membership(error),
            StartupError::Outputs(error) => Self::Outputs(error),
        }
    }
}
