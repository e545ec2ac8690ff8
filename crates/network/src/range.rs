//! The range of IPv4 addresses for taps, in which each machine has its own four-address subnet.
//!
//! ```text
//! 10.90.0.4/30   10.90.0.4  the network
//!                10.90.0.5  the host's end, which is the guest's gateway
//!                10.90.0.6  the guest
//!                10.90.0.7  broadcast
//! ```

use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use thiserror::Error;

/// Number of addresses in a machine's subnet.
const ADDRESSES: u32 = 4;
/// The prefix length of a machine's subnet.
pub const TAP_PREFIX: u8 = 30;

/// The addresses at both ends of the link between the host and a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subnet {
    /// The host's address, which is the guest's gateway.
    pub(crate) host: Ipv4Addr,
    /// The guest's address.
    pub(crate) guest: Ipv4Addr,
}

/// The address range from which a node assigns guest addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub struct GuestRange(Ipv4Net);

/// An error parsing the address range of a guest network.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the error messages describe the variants and fields")]
pub enum GuestRangeError {
    #[error("invalid IPv4 address range {0:?}")]
    Malformed(String),
    #[error("invalid prefix length {0}: must be 8 to {TAP_PREFIX}")]
    Prefix(u8),
    #[error("{given} is not the network address of its range, which starts at {first}")]
    NotFirst { given: Ipv4Addr, first: Ipv4Addr },
}

impl GuestRangeError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "use an otherwise unused range such as 10.90.0.0/16; each machine takes four addresses"
    }
}

impl GuestRange {
    /// Returns the whole address range.
    #[must_use]
    pub fn range(self) -> Ipv4Net {
        self.0
    }

    /// Returns the number of machine subnets in the range.
    pub(crate) fn subnet_count(self) -> u32 {
        (1 << (32 - self.0.prefix_len())) / ADDRESSES
    }

    /// Returns the addresses of the subnet with this zero-based index.
    pub(crate) fn subnet(self, index: u32) -> Subnet {
        let network = self.0.network().to_bits() + index % self.subnet_count() * ADDRESSES;
        Subnet { host: Ipv4Addr::from(network + 1), guest: Ipv4Addr::from(network + 2) }
    }
}

impl FromStr for GuestRange {
    type Err = GuestRangeError;

    fn from_str(text: &str) -> Result<Self, GuestRangeError> {
        let range: Ipv4Net = text.parse().map_err(|_| GuestRangeError::Malformed(text.chars().take(64).collect()))?;
        if !(8..=TAP_PREFIX).contains(&range.prefix_len()) {
            return Err(GuestRangeError::Prefix(range.prefix_len()));
        }
        if range.addr() != range.network() {
            return Err(GuestRangeError::NotFirst { given: range.addr(), first: range.network() });
        }
        Ok(Self(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_subnets_do_not_overlap() {
        let network: GuestRange = "10.90.0.0/24".parse().unwrap();
        assert_eq!((network.subnet_count(), network.to_string().as_str()), (64, "10.90.0.0/24"));
        let mut seen = std::collections::BTreeSet::new();
        for index in 0..network.subnet_count() {
            let Subnet { host, guest } = network.subnet(index);
            assert!(seen.insert(u32::from(host) / ADDRESSES));
            assert_eq!((u32::from(host) % ADDRESSES, u32::from(guest) % ADDRESSES), (1, 2));
            assert_eq!(guest.octets()[..3], [10, 90, 0]);
        }
        assert_eq!(network.subnet(64), network.subnet(0));
        assert_eq!("255.255.255.252/30".parse::<GuestRange>().unwrap().subnet_count(), 1);
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        for text in
            ["", "10.90.0.0", "10.90.0.0/", "/16", "10.90.0/16", "::/16", "10.90.0.0/16/1", "10.90.0.0/x", "10.0.0.0/33"]
        {
            assert!(matches!(text.parse::<GuestRange>(), Err(GuestRangeError::Malformed(_))), "{text}");
        }
        for prefix in [0, 7, 31, 32] {
            assert_eq!(format!("10.0.0.0/{prefix}").parse::<GuestRange>(), Err(GuestRangeError::Prefix(prefix)));
        }
        let not_first = "10.90.0.4/16".parse::<GuestRange>().unwrap_err();
        assert!(not_first.to_string().contains("10.90.0.0"), "{not_first}");
    }
}
