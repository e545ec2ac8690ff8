//! Setup of the HTTPS listener, and loading of TLS certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use identity::Identity;
use identity::https::Shown;
use identity::pem::{self, PemError};
use tokio::signal::unix::{SignalKind, signal};
use tokio_rustls::rustls::ServerConfig;

use super::error::StartError;
use super::settings::{CertificateFiles, HttpsSettings};
use crate::server::{Https, Tls};

const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Binds the HTTPS listener. Must be called within the node's runtime.
pub(super) fn listen(settings: &HttpsSettings, identity: &Arc<Identity>) -> Result<Https, StartError> {
    let address = settings.address;
    let config = tls_config(identity, settings.certificate.as_ref())?;
    let https = Https::bind(address, config).map_err(|source| StartError::Listen { address, flag: "--https", source })?;
    if let Some(files) = settings.certificate.clone() {
        let identity = Arc::clone(identity);
        reload_on_renewal(https.tls(), files.clone(), move || tls_config(&identity, Some(&files)))?;
    }
    Ok(https)
}

pub(super) fn read_certificate(files: &CertificateFiles) -> Result<Shown, StartError> {
    Ok(Shown { certificates: read_pem(&files.chain, pem::certificates)?, key: read_pem(&files.key, pem::key)? })
}

/// Reloads a certificate on each SIGHUP and when its files have changed, so that it can be renewed without a restart. A node
/// without certificate files keeps the default action for SIGHUP, and exits.
pub(super) fn reload_on_renewal(
    tls: Tls,
    files: CertificateFiles,
    load: impl Fn() -> Result<ServerConfig, StartError> + Send + 'static,
) -> Result<(), StartError> {
    let mut hangups = signal(SignalKind::hangup()).map_err(StartError::Runtime)?;
    let modified = move || [&files.chain, &files.key].map(|path| path.metadata().and_then(|of| of.modified()).ok());
    let mut loaded = modified();
    tokio::spawn(async move {
        loop {
            match tokio::time::timeout(RENEWAL_CHECK_INTERVAL, hangups.recv()).await {
                Ok(None) => return,
                Err(_) if modified() == loaded => continue,
                _ => loaded = modified(),
            }
            match load() {
                Ok(new) => {
                    tls.replace(new);
                    tracing::info!("reloaded the TLS certificate");
                }
                Err(error) => tracing::error!(%error, "cannot reload the TLS certificate; keeping the old one"),
            }
        }
    });
    Ok(())
}

fn tls_config(identity: &Identity, files: Option<&CertificateFiles>) -> Result<ServerConfig, StartError> {
    let certificate = files.map(read_certificate).transpose()?;
    Ok(identity::https::server(identity, certificate.as_ref())?)
}

fn read_pem<T>(path: &Path, parse: fn(&[u8]) -> Result<T, PemError>) -> Result<T, StartError> {
    let bytes = std::fs::read(path).map_err(|source| StartError::CertificateFile { path: path.to_owned(), source })?;
    parse(&bytes).map_err(|source| StartError::CertificatePem { path: path.to_owned(), source })
}
