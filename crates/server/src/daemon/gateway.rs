//! Setup of the listener for E2B's SDKs.

use e2b::Domain;
use tokio_rustls::rustls::ServerConfig;

use super::error::StartError;
use super::https::{read_certificate, reload_on_renewal};
use super::settings::{CertificateFiles, GatewaySettings};
use crate::gateway::Listener;
use crate::server::Tls;

/// Binds the gateway's listener. Must be called within the node's runtime.
pub(super) fn listen(settings: &GatewaySettings, is_member: bool) -> Result<Listener, StartError> {
    let GatewaySettings { address, allows_plain_http, .. } = *settings;
    if !is_member {
        return Err(StartError::GatewayWithoutCluster);
    }
    let mut domain = Domain { configured: settings.domain.clone(), of_certificate: None };
    let tls = match settings.certificate.clone() {
        Some(files) => {
            domain.of_certificate = read_certificate(&files)?.wildcard_domain();
            let tls = Tls::new(tls_config(&files)?);
            reload_on_renewal(tls.clone(), files.clone(), move || tls_config(&files))?;
            Some(tls)
        }
        None if allows_plain_http || address.ip().is_loopback() => None,
        None => return Err(StartError::UnencryptedGateway(address)),
    };
    if allows_plain_http && domain.configured.is_none() {
        tracing::warn!("the domain of sandboxes is guessed from each request; behind a load balancer, set --e2b-domain");
    }
    Listener::bind(address, tls, allows_plain_http, domain).map_err(|source| StartError::Listen {
        address,
        flag: "--e2b",
        source,
    })
}

fn tls_config(files: &CertificateFiles) -> Result<ServerConfig, StartError> {
    Ok(identity::https::public_server(&read_certificate(files)?)?)
}
