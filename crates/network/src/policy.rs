//! Decides where a guest's flow goes. The router's flows and those of the proxy for secrets are decided here; for taps, `nat::table`
//! expresses the same rules in nftables.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::str::FromStr;

use agent::sandbox::NAME_SERVER;
use ipnet::Ipv4Net;
use router::dns;
use router::protocol::Protocol;

use crate::rules::{Lists, is_in};

/// Ranges blocked by default: private networks, multicast, and cloud metadata services (168.63.129.16 is Azure's).
pub(crate) const CLOSED: [Ipv4Net; 11] = [
    range([0, 0, 0, 0], 8),
    range([10, 0, 0, 0], 8),
    range([100, 64, 0, 0], 10),
    range([127, 0, 0, 0], 8),
    range([168, 63, 129, 16], 32),
    range([169, 254, 0, 0], 16),
    range([172, 16, 0, 0], 12),
    range([192, 0, 0, 0], 24),
    range([192, 168, 0, 0], 16),
    range([198, 18, 0, 0], 15),
    range([224, 0, 0, 0], 3),
];
/// The addresses that stand for hosts whose requests get secrets.
pub(crate) const PROXIED: Ipv4Net = range([169, 254, 64, 0], 18);
/// The addresses that stand for the names that are left to the operator's proxy.
pub(crate) const BY_NAME: Ipv4Net = range([169, 254, 192, 0], 18);
/// The address at which guests reach the host's loopback, if the operator has opened it.
pub(crate) const LOOPBACK_ALIAS: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);
/// The name at which guests reach the host's loopback.
pub const LOOPBACK_NAME: &str = "host.farfork.internal";
/// The port of the name server's address that serves claims.
pub(crate) const CLAIMS_PORT: u16 = 80;

/// The administrator's settings, which apply to all guests of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySettings {
    /// Private ranges that guests may reach. They do not open the host itself.
    pub opened: Vec<Ipv4Net>,
    /// Additional ranges that guests may not reach.
    pub closed: Vec<Ipv4Net>,
    /// Addresses and ports of the host that guests may reach.
    pub opened_on_host: Vec<HostService>,
    /// Upstream DNS servers. If empty, the host's are used.
    pub name_servers: Vec<SocketAddr>,
}

impl PolicySettings {
    pub(crate) fn opens_loopback(&self) -> bool {
        self.opened_on_host.iter().any(|service| service.address.is_loopback())
    }
}

/// One of the host's own addresses, or one TCP and UDP port of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostService {
    pub(crate) address: Ipv4Addr,
    pub(crate) port: Option<u16>,
}

/// Parses `ADDRESS[:PORT]`.
impl FromStr for HostService {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let service = match (text.parse::<SocketAddrV4>(), text.parse::<Ipv4Addr>()) {
            (Ok(both), _) if both.port() != 0 => Self { address: *both.ip(), port: Some(both.port()) },
            (_, Ok(address)) => Self { address, port: None },
            _ => return Err("write an IPv4 address with an optional port, such as 127.0.0.1:8080".to_owned()),
        };

        let address = service.address;
        if address.is_loopback() && address != Ipv4Addr::LOCALHOST {
            return Err("of the loopback addresses, only 127.0.0.1 can be opened".to_owned());
        }
        if address.is_unspecified() || address.is_multicast() || address.is_broadcast() {
            return Err("name one address of this host, such as 127.0.0.1".to_owned());
        }
        Ok(service)
    }
}

/// The place that a flow goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The node's DNS forwarder.
    NameServer,
    /// The node's server for claims.
    Claims,
    /// The node's proxy for secrets.
    SecretProxy,
    /// The host or an opened range, which the operator's proxy is not for.
    Direct(SocketAddrV4),
    Internet(SocketAddrV4),
    Denied,
}

pub(crate) struct Policy {
    pub(crate) settings: PolicySettings,
    /// The addresses of other guests, if they have taps.
    pub(crate) taps: Option<Ipv4Net>,
}

impl Policy {
    /// Decides a flow of a guest with these lists. `is_own` says whether an address belongs to the host.
    pub(crate) fn route(&self, lists: &Lists, protocol: Protocol, to: SocketAddrV4, is_own: fn(Ipv4Addr) -> bool) -> Route {
        let address = *to.ip();
        let is_chosen_server = || is_in(&self.settings.opened, address) || is_in(&lists.name_servers(), address);

        if protocol != Protocol::Ping && to.port() == dns::PORT && (address == NAME_SERVER || !is_chosen_server()) {
            Route::NameServer
        } else if protocol == Protocol::Tcp && to == SocketAddrV4::new(NAME_SERVER, CLAIMS_PORT) {
            Route::Claims
        } else if protocol == Protocol::Tcp && PROXIED.contains(&address) {
            Route::SecretProxy
        } else {
            self.route_outside(lists, to, is_own)
        }
    }

    /// Like [`Self::route`], for a flow that is not for one of the node's services.
    pub(crate) fn route_outside(&self, lists: &Lists, to: SocketAddrV4, is_own: fn(Ipv4Addr) -> bool) -> Route {
        let address = self.unaliased(*to.ip());
        let to = SocketAddrV4::new(address, to.port());
        if !lists.allows(address) {
            return Route::Denied;
        }

        if is_own(address) {
            let opens = |service: &HostService| service.address == address && service.port.is_none_or(|port| port == to.port());
            return if self.settings.opened_on_host.iter().any(opens) { Route::Direct(to) } else { Route::Denied };
        }

        if self.taps.is_some_and(|taps| taps.contains(&address)) || is_in(&self.settings.closed, address) {
            Route::Denied
        } else if is_in(&self.settings.opened, address) {
            Route::Direct(to)
        } else if is_in(&CLOSED, address) {
            Route::Denied
        } else {
            Route::Internet(to)
        }
    }

    /// Returns the address that a guest means. Its lists apply to the result.
    pub(crate) fn unaliased(&self, address: Ipv4Addr) -> Ipv4Addr {
        if address == LOOPBACK_ALIAS && self.settings.opens_loopback() { Ipv4Addr::LOCALHOST } else { address }
    }
}

const fn range(address: [u8; 4], prefix: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::from_octets(address), prefix)
}

#[cfg(test)]
mod tests {
    use api::wire::Egress;

    use super::*;
    use crate::rules::Rules;

    #[test]
    fn only_the_operator_opens_the_host_and_closed_ranges() {
        let settings = PolicySettings {
            opened: vec!["10.7.0.0/16".parse().unwrap(), "127.0.0.0/8".parse().unwrap()],
            closed: vec!["10.7.9.0/24".parse().unwrap()],
            opened_on_host: vec!["127.0.0.1:81".parse().unwrap(), "10.7.0.2".parse().unwrap()],
            name_servers: Vec::new(),
        };
        let policy = Policy { settings, taps: None };
        let everything = Rules::of(&Egress { allow: vec![Egress::ALL.to_owned()], ..Egress::default() }).unwrap();
        let is_own =
            |address: Ipv4Addr| address.is_loopback() || matches!(address.octets(), [10, 7, 0, 1 | 2] | [192, 0, 2, 1]);
        let direct = |to: &str| Route::Direct(to.parse().unwrap());

        for (to, expected) in [
            ("203.0.113.1:80", Route::Internet("203.0.113.1:80".parse().unwrap())),
            ("203.0.113.1:53", Route::NameServer),
            ("10.7.0.9:53", direct("10.7.0.9:53")),
            ("10.7.9.9:80", Route::Denied),
            ("10.8.0.9:80", Route::Denied),
            ("10.7.0.1:80", Route::Denied),
            ("10.7.0.1:53", Route::Denied),
            ("10.7.0.2:80", direct("10.7.0.2:80")),
            ("192.0.2.1:80", Route::Denied),
            ("127.0.0.1:80", Route::Denied),
            ("169.254.0.1:80", Route::Denied),
            ("169.254.0.1:81", direct("127.0.0.1:81")),
            ("169.254.0.53:80", Route::Claims),
            ("169.254.0.53:81", Route::Denied),
            ("169.254.64.7:443", Route::SecretProxy),
        ] {
            assert_eq!(policy.route(&Lists::new(&everything), Protocol::Tcp, to.parse().unwrap(), is_own), expected, "{to}");
        }
    }

    #[test]
    fn host_service_is_one_address_of_the_host() {
        for bad in ["", "localhost:80", "127.0.0.1:0", "127.0.0.53", "0.0.0.0:80", "10.0.0.0/8", "[::1]:80", "224.0.0.1"] {
            assert!(bad.parse::<HostService>().is_err(), "{bad}");
        }
    }
}
