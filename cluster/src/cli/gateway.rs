//! The gateway for E2B's SDKs: where a node listens for them, and the certificate that it shows.

use std::net::SocketAddr;
use std::path::PathBuf;

use axum::http::uri::Authority;
use clap::Args;

use super::contexts::shown;
use super::error::CliError;
use super::https::{read_again_on_hangup, unusable};
use server::Tls;
use server::e2b::{Domain, Listener};

/// The flags of `farfork node` for the gateway.
#[derive(Debug, Args)]
pub(super) struct GatewayArguments {
    /// Serve E2B's SDKs at this address; their API keys are tokens of the cluster's users [default: do not]
    #[arg(long, value_name = "ADDRESS:PORT", help_heading = "E2B's SDKs")]
    e2b: Option<SocketAddr>,
    /// Certificate for that, for `*.DOMAIN`: a PEM file with the whole chain. Without one the address has to be of the loopback
    #[arg(long, value_name = "PATH", requires_all = ["e2b", "e2b_key"], help_heading = "E2B's SDKs")]
    e2b_certificate: Option<PathBuf>,
    /// Private key of that certificate: a PEM file
    #[arg(long, value_name = "PATH", requires = "e2b_certificate", help_heading = "E2B's SDKs")]
    e2b_key: Option<PathBuf>,
    /// Take plain HTTP from other hosts, too: for a load balancer that ends TLS
    #[arg(long, requires = "e2b", help_heading = "E2B's SDKs")]
    e2b_plain: bool,
    /// Domain under which clients reach the ports of sandboxes [default: from the name that a client uses, or the certificate]
    #[arg(long, value_name = "DOMAIN[:PORT]", requires = "e2b", value_parser = domain, help_heading = "E2B's SDKs")]
    e2b_domain: Option<String>,
}

impl GatewayArguments {
    /// Listens, if that is asked for.
    pub(super) fn listen(&self, is_member: bool) -> Result<Option<Listener>, CliError> {
        let Some(address) = self.e2b else { return Ok(None) };
        let usage = |message: String, remedy: &str| CliError::Usage { message, remedy: remedy.to_owned() };
        if !is_member {
            let message = "only a node of a cluster serves E2B's SDKs: their keys are its users'".to_owned();
            return Err(usage(message, "begin a cluster first: farfork cluster init"));
        }
        let mut of_certificate = None;
        let tls = match self.e2b_certificate.clone().zip(self.e2b_key.clone()) {
            Some((certificate, key)) => {
                of_certificate = shown(&certificate, &key)?.wildcard_domain();
                let read = move || identity::https::public_server(&shown(&certificate, &key)?).map_err(unusable);
                let tls = Tls::new(read()?);
                read_again_on_hangup(tls.clone(), read)?;
                Some(tls)
            }
            None if self.e2b_plain || address.ip().is_loopback() => None,
            None => {
                let remedy = "give --e2b-certificate and --e2b-key; or --e2b-plain, behind something that ends TLS";
                return Err(usage(format!("API keys would travel to {address} unencrypted"), remedy));
            }
        };
        let failed =
            |error| usage(format!("{address} cannot be listened on: {error}"), "give another address or port with --e2b");
        if self.e2b_plain && self.e2b_domain.is_none() {
            tracing::warn!(
                "SDKs are told a domain that is guessed from their requests; behind a load balancer, set --e2b-domain"
            );
        }
        let domain = Domain { configured: self.e2b_domain.clone(), of_certificate };
        Ok(Some(Listener::bind(address, tls, self.e2b_plain, domain).map_err(failed)?))
    }
}

fn domain(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte));
    if is_plain && text.parse::<Authority>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("write it as sandboxes.example.com or sandboxes.example.com:3000".to_owned())
    }
}
