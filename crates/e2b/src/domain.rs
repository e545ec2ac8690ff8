//! The domain in sandboxes' host names. Without a domain from the gateway, an SDK would send its traffic to E2B's own domain.

use std::net::IpAddr;

use axum::http::uri::Authority;

/// Domain for clients that know the gateway only by its IP address. It never resolves (RFC 6761), but works in a `Host` header.
const NO_DOMAIN: &str = "farfork.invalid";

/// The node settings from which the domain in sandboxes' host names is chosen.
#[derive(Clone, Debug, Default)]
pub struct Domain {
    /// Domain that the administrator has configured, with a port if it needs one.
    pub configured: Option<String>,
    /// Domain of the gateway's wildcard certificate.
    pub of_certificate: Option<String>,
}

impl Domain {
    /// Returns the domain for a client that reached the control API with this `Host` header.
    pub(crate) fn for_host(&self, host: &str) -> String {
        if let Some(domain) = self.configured.as_deref().or(host.strip_prefix("api.")) {
            return domain.to_owned();
        }
        let Ok(authority) = host.parse::<Authority>() else { return NO_DOMAIN.to_owned() };
        let name = match (&self.of_certificate, authority.host().trim_matches(['[', ']']).parse::<IpAddr>()) {
            (Some(domain), _) => domain.as_str(),
            (None, Ok(address)) if address.is_loopback() => "localhost",
            (None, Ok(_)) => NO_DOMAIN,
            (None, Err(_)) => authority.host(),
        };
        authority.port_u16().map_or_else(|| name.to_owned(), |port| format!("{name}:{port}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_client_gets_a_domain_of_the_gateway() {
        let certified = Domain { configured: None, of_certificate: Some("boxes.test".to_owned()) };
        let configured = Domain { configured: Some("given.test".to_owned()), ..certified.clone() };
        for (domain, host, expected) in [
            (&Domain::default(), "127.0.0.1:3000", "localhost:3000"),
            (&Domain::default(), "[::1]:3000", "localhost:3000"),
            (&Domain::default(), "192.0.2.1:3000", "farfork.invalid:3000"),
            (&Domain::default(), "", "farfork.invalid"),
            (&Domain::default(), "node.test", "node.test"),
            (&certified, "api.other.test:8443", "other.test:8443"),
            (&certified, "192.0.2.1:3000", "boxes.test:3000"),
            (&configured, "api.other.test", "given.test"),
        ] {
            assert_eq!(domain.for_host(host), expected, "{host}");
        }
    }
}
