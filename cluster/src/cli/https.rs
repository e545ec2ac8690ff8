//! HTTPS of a node: where it listens, and the certificate that it shows.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use identity::Identity;
use tokio::signal::unix::{SignalKind, signal};
use tokio_rustls::rustls::ServerConfig;

use super::contexts::shown;
use super::error::CliError;
use server::{Https, Tls};

/// The flags of `farfork node` for HTTPS.
#[derive(Clone, Debug, Args)]
pub(super) struct HttpsArguments {
    /// Serve users of the cluster at this address, over HTTPS (`farfork user`) [default: do not]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "Cluster")]
    https: Option<SocketAddr>,
    /// Certificate for HTTPS: a PEM file with the whole chain. The default is the node's own, which only `farfork` can check
    #[arg(long, value_name = "PATH", requires_all = ["https", "https_key"], help_heading = "Cluster")]
    https_certificate: Option<PathBuf>,
    /// Private key of that certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "https_certificate", help_heading = "Cluster")]
    https_key: Option<PathBuf>,
}

impl HttpsArguments {
    pub(super) fn is_asked_for(&self) -> bool {
        self.https.is_some()
    }

    /// Whether users are shown another certificate than the node's own.
    pub(super) fn has_other_certificate(&self) -> bool {
        self.https_certificate.is_some()
    }

    /// Listens, if that is asked for. Must be called within the node's runtime.
    pub(super) fn listen(&self, identity: &Arc<Identity>) -> Result<Option<Https>, CliError> {
        let Some(address) = self.https else { return Ok(None) };
        let https = Https::bind(address, self.certificate(identity)?).map_err(|error| CliError::Usage {
            message: format!("{address} cannot be listened on: {error}"),
            remedy: "give another address or port with --https".to_owned(),
        })?;
        if self.https_certificate.is_some() {
            let (own, identity) = (self.clone(), Arc::clone(identity));
            read_again_on_hangup(https.tls(), move || own.certificate(&identity))?;
        }
        Ok(Some(https))
    }

    fn certificate(&self, identity: &Identity) -> Result<ServerConfig, CliError> {
        let given = match (&self.https_certificate, &self.https_key) {
            (Some(certificate), Some(key)) => Some(shown(certificate, key)?),
            _ => None,
        };
        identity::https::server(identity, given.as_ref()).map_err(unusable)
    }
}

pub(super) fn unusable(error: identity::https::TlsError) -> CliError {
    CliError::Usage { message: error.to_string(), remedy: "give PEM files of a certificate and its own key".to_owned() }
}

/// Certificates are renewed while machines run, which a restart would end. A node without one of its own is ended by SIGHUP, as
/// programs are.
pub(super) fn read_again_on_hangup(
    tls: Tls,
    read: impl Fn() -> Result<ServerConfig, CliError> + Send + 'static,
) -> Result<(), CliError> {
    let mut hangups = signal(SignalKind::hangup()).map_err(CliError::Runtime)?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            match read() {
                Ok(new) => {
                    tls.replace(new);
                    tracing::info!("the certificate for HTTPS was read again");
                }
                Err(error) => tracing::error!(%error, "the certificate for HTTPS stays as it was"),
            }
        }
    });
    Ok(())
}
