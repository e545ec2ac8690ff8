//! The CA with which nodes terminate the TLS connections of a tenant's guests, in order to add secrets. Only those guests trust it.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use types::Tenant;

use crate::certificate::{IdentityError, provider};
use crate::clock;

/// Validity on either side of the present, since a guest's clock may be off.
const HOST_VALIDITY: Duration = Duration::from_hours(7 * 24);
const AUTHORITY_VALIDITY: Duration = Duration::from_hours(30 * 365 * 24);

/// Generates a tenant's CA. Returns its certificate and its key, as PEM.
///
/// # Errors
/// [`IdentityError`] if the random number generator fails.
pub fn generate(tenant: &Tenant) -> Result<(String, String), IdentityError> {
    let (key, mut parameters) = (KeyPair::generate().map_err(failed)?, parameters_of(tenant));
    parameters.not_before = (clock::wall() - HOST_VALIDITY).into();
    parameters.not_after = (clock::wall() + AUTHORITY_VALIDITY).into();
    Ok((parameters.self_signed(&key).map_err(failed)?.pem(), key.serialize_pem()))
}

/// Returns the TLS settings for posing as `host`, with HTTP/1.1.
///
/// # Errors
/// [`IdentityError`] if the CA's key or the host name is invalid.
pub fn server(tenant: &Tenant, authority_key: &str, host: &str) -> Result<ServerConfig, IdentityError> {
    let issuer = Issuer::new(parameters_of(tenant), KeyPair::from_pem(authority_key).map_err(failed)?);
    let (key, mut parameters) =
        (KeyPair::generate().map_err(failed)?, CertificateParams::new([host.to_owned()]).map_err(failed)?);
    parameters.distinguished_name = named(format!("{host:.64}"));
    parameters.not_before = (clock::wall() - HOST_VALIDITY).into();
    parameters.not_after = (clock::wall() + HOST_VALIDITY).into();
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // Python 3.13 requires this.
    parameters.use_authority_key_identifier_extension = true;
    let chain = vec![parameters.signed_by(&key, &issuer).map_err(failed)?.der().clone()];
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder.with_no_client_auth().with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())
        })
        .map_err(|error| IdentityError::Key { why: error.to_string() })?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Certificates refer to the CA by this name, so it must never change.
fn parameters_of(tenant: &Tenant) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = named(format!("farfork secrets of {:.40}", tenant.as_str()));
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    parameters
}

fn named(common_name: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn failed(source: rcgen::Error) -> IdentityError {
    IdentityError::Generate { source }
}
