//! Leads guests' connections to the hosts that have secrets to the node's proxy (decision 64).
//!
//! The DNS forwarder gives such a name an address in [`PROXIED`], and the table redirects that range. The address depends only on
//! the name, so a guest that has cached it can be forked or moved.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;

use api::wire::HeaderRules;
use ipnet::Ipv4Net;
use types::{Digest, Tenant};

use super::rules::matches_host;
use super::table::{CLOSED, PROXIED};
use super::{Nat, Rules, names};

/// The secrets of the cluster, as far as the NAT needs them.
pub trait Secrets: Send + Sync {
    /// Returns the certificate of a tenant's CA, and whether any of its secrets names a host.
    fn authority(&self, tenant: &Tenant) -> Option<(String, bool)>;

    /// Returns whether a tenant has a secret for a host.
    fn has_host(&self, tenant: &Tenant, host: &str) -> bool;
}

/// The owner of a guest whose requests are intercepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interception {
    /// The tenant whose secrets apply.
    pub tenant: Tenant,
    /// The certificate of its CA.
    pub certificate: String,
    /// The guest's own headers.
    pub headers: HeaderRules,
}

impl Nat {
    /// Starts intercepting. Returns the listener for guests' connections, on the first call.
    pub fn intercept(&self, secrets: Box<dyn Secrets>) -> Option<TcpListener> {
        self.secrets.get_or_init(|| secrets);
        self.proxy.lock().take()
    }

    pub(crate) fn with_interception(&self, mut rules: Rules, tenant: &Tenant) -> Rules {
        let authority = self.secrets.get().and_then(|secrets| secrets.authority(tenant));
        if let Some((certificate, _)) = authority.filter(|(_, has_hosts)| *has_hosts || !rules.headers.is_empty()) {
            let headers = std::mem::take(&mut rules.headers);
            rules.interception = Some(Arc::new(Interception { tenant: tenant.clone(), certificate, headers }));
        }
        rules
    }

    /// Returns the owner of the guest at an address, if its requests are intercepted.
    #[must_use]
    pub fn interception_of(&self, guest: Ipv4Addr) -> Option<Arc<Interception>> {
        self.intercepted.lock().get(&guest).cloned()
    }

    /// Returns the address that stands for a name, if the guest's requests to it are intercepted.
    pub(super) fn proxied_address(&self, guest: Ipv4Addr, name: &str) -> Option<Ipv4Addr> {
        let (of, name) = (self.interception_of(guest)?, name.to_ascii_lowercase());
        let is_wanted =
            of.headers.keys().any(|host| matches_host(host, &name)) || self.secrets.get()?.has_host(&of.tenant, &name);
        let hash = Digest::of(name.as_bytes());
        let offset = u32::from(u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])) & PROXIED.hostmask().to_bits();
        is_wanted.then(|| Ipv4Addr::from_bits(PROXIED.network().to_bits() | offset))
    }

    /// Checks that a guest may resolve a name.
    ///
    /// # Errors
    /// If its rules deny everything, and do not allow the name.
    pub fn check_name(&self, guest: Ipv4Addr, name: &str) -> io::Result<()> {
        if self.rules_of(guest).is_none_or(|rules| rules.may_look_up(name)) { Ok(()) } else { Err(denied()) }
    }

    /// Resolves a name for the proxy, and returns the addresses that the guest could reach by itself.
    ///
    /// # Errors
    /// If the name has no such address.
    pub async fn destinations(&self, guest: Ipv4Addr, name: &str) -> io::Result<Vec<Ipv4Addr>> {
        let rules = self.rules_of(guest).unwrap_or_default();
        self.check_name(guest, name)?;
        let mut addresses = names::look_up(&self.table.settings.name_servers, name).await;
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no IPv4 address"));
        }
        addresses.retain(|address| self.is_open(*address) && rules.allows(name, *address));
        if addresses.is_empty() { Err(denied()) } else { Ok(addresses) }
    }

    /// Applies the node's policy, like the chains `outwards` and `to_host` of the table.
    fn is_open(&self, address: Ipv4Addr) -> bool {
        let (settings, is_in) =
            (&self.table.settings, |ranges: &[Ipv4Net]| ranges.iter().any(|range| range.contains(&address)));
        let is_closed = self.table.guests.contains(&address) || is_in(&settings.closed) || is_own(address);
        !is_closed && (is_in(&settings.opened) || !is_in(&CLOSED))
    }
}

/// Returns whether an address belongs to this host: the route to such an address has it as the source.
fn is_own(address: Ipv4Addr) -> bool {
    let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .and_then(|socket| socket.connect(SocketAddr::from((address, 9))).and_then(|()| socket.local_addr()));
    // A secondary address has the primary one as its source, but can be bound.
    let may_bind_any = std::fs::read("/proc/sys/net/ipv4/ip_nonlocal_bind").is_ok_and(|setting| setting.starts_with(b"1"));
    let can_bind = !may_bind_any && UdpSocket::bind((address, 0)).is_ok();
    address.is_loopback() || can_bind || source.is_ok_and(|source| source.ip() == address)
}

fn denied() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the network rules of the machine or its node do not allow this host")
}
