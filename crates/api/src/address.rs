//! Node addresses in text form: `host:port`, `192.0.2.7:7117`, `[2001:db8::7]:7117`.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A host and a port. A host name is resolved by the node each time the address is used, not by the client that supplied it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeAddress {
    host: String,
    port: u16,
}

impl NodeAddress {
    /// Maximum length of a DNS name.
    const HOST_BYTES_MAX: usize = 253;

    /// Returns the socket address if the host is an IP address, which needs no DNS lookup.
    #[must_use]
    pub fn literal(&self) -> Option<SocketAddr> {
        self.host.parse::<IpAddr>().ok().map(|host| SocketAddr::new(host, self.port))
    }

    /// Resolves the host name. Returns at least one address.
    ///
    /// # Errors
    /// [`AddressError::Unknown`] if the name cannot be resolved.
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let unknown = |detail: String| AddressError::Unknown { host: self.host.clone(), detail };
        let found = (self.host.as_str(), self.port).to_socket_addrs().map_err(|error| unknown(error.to_string()))?;
        let found: Vec<SocketAddr> = found.collect();
        if found.is_empty() { Err(unknown("no addresses found".to_owned())) } else { Ok(found) }
    }
}

impl FromStr for NodeAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let malformed = || AddressError::Malformed { given: text.chars().take(64).collect() };
        let (host, port) = text.rsplit_once(':').ok_or_else(malformed)?;
        let is_digits = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let port: u16 = port.parse().ok().filter(|port| is_digits && *port > 0).ok_or_else(malformed)?;
        let host = match host.strip_circumfix('[', ']') {
            Some(inner) => inner.parse::<Ipv6Addr>().map_err(|_| malformed())?.to_string(),
            None => host.to_owned(),
        };
        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let is_address = host.parse::<IpAddr>().is_ok() && (!host.contains(':') || text.starts_with('['));
        let has_name = !host.is_empty() && host.len() <= Self::HOST_BYTES_MAX && host.bytes().all(is_name);
        if is_address || has_name { Ok(Self { host, port }) } else { Err(malformed()) }
    }
}

impl From<SocketAddr> for NodeAddress {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl TryFrom<String> for NodeAddress {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<NodeAddress> for String {
    fn from(address: NodeAddress) -> Self {
        address.to_string()
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// An error parsing or resolving a node address.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum AddressError {
    #[error("invalid address {given:?}: expected HOST:PORT")]
    Malformed { given: String },
    #[error("cannot resolve host {host}: {detail}")]
    Unknown { host: String, detail: String },
}

impl AddressError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Malformed { .. } => "use the form node-7:7117, 192.0.2.7:7117 or [2001:db8::7]:7117",
            Self::Unknown { .. } => "use a host name that this node can resolve, or an IP address",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_round_trip() {
        for good in ["node-7:7117", "192.0.2.7:1", "[2001:db8::7]:65535", "a.b.example:80", "[::1]:7117"] {
            assert_eq!(good.parse::<NodeAddress>().unwrap().to_string(), good);
        }
        assert_eq!("127.0.0.1:7".parse::<NodeAddress>().unwrap().resolve(), Ok(vec!["127.0.0.1:7".parse().unwrap()]));
        assert_eq!("[::1]:7".parse::<NodeAddress>().unwrap().resolve(), Ok(vec!["[::1]:7".parse().unwrap()]));
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let long = format!("{}:7117", "x".repeat(300));
        for bad in ["", ":", "host", "host:", ":7117", "host:0", "host:65536", "host:+7", "host:-1", "host:7a", "::1:7117"] {
            assert!(matches!(bad.parse::<NodeAddress>(), Err(AddressError::Malformed { .. })), "{bad}");
        }
        for bad in ["[::1:7117", "::1]:7117", "[host]:7117", "a/b:7", "a b:7", "ä:7", "a\0:7", "user@host:7", &long] {
            let error = bad.parse::<NodeAddress>().unwrap_err();
            assert!(error.to_string().len() < 400, "{error}");
        }
    }
}
