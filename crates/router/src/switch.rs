//! The members of private networks, by address and by name.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::dns::{A, Query};
use crate::protocol::{Attachment, LinkId, LinkSettings};

/// All private networks that have members, by tenant and name.
#[derive(Default)]
pub struct Switch(BTreeMap<String, BTreeMap<String, Network>>);

#[derive(Default)]
struct Network {
    members: BTreeMap<Ipv4Addr, Member>,
    addresses: BTreeMap<String, Replicas>,
}

/// The members that share a name.
#[derive(Default)]
struct Replicas {
    addresses: BTreeSet<Ipv4Addr>,
    /// The position of the address that the next response begins with. Clients connect to the first.
    turn: Cell<usize>,
}

struct Member {
    link: LinkId,
    names: Vec<String>,
}

impl Network {
    fn remove(&mut self, address: Ipv4Addr) {
        let Some(member) = self.members.remove(&address) else { return };
        for name in &member.names {
            let Some(replicas) = self.addresses.get_mut(name) else { continue };
            replicas.addresses.remove(&address);
            if replicas.addresses.is_empty() {
                self.addresses.remove(name);
            }
        }
    }
}

impl Switch {
    /// Adds a link to its networks. It replaces a link with the same address, whose machine has been rolled back or resumed.
    pub fn add(&mut self, link: LinkId, settings: &LinkSettings) {
        for Attachment { tenant, network, names, .. } in &settings.networks {
            let network = self.0.entry(tenant.clone()).or_default().entry(network.clone()).or_default();
            network.remove(settings.address);

            network.members.insert(settings.address, Member { link, names: names.clone() });
            for name in names {
                network.addresses.entry(name.clone()).or_default().addresses.insert(settings.address);
            }
        }
    }

    /// Removes a link from its networks.
    pub fn remove(&mut self, link: LinkId, settings: &LinkSettings) {
        for attachment in &settings.networks {
            let Some(networks) = self.0.get_mut(&attachment.tenant) else { continue };
            let Some(network) = networks.get_mut(&attachment.network) else { continue };
            if network.members.get(&settings.address).is_some_and(|member| member.link == link) {
                network.remove(settings.address);
            }

            if network.members.is_empty() {
                networks.remove(&attachment.network);
            }
            if networks.is_empty() {
                self.0.remove(&attachment.tenant);
            }
        }
    }

    /// Returns the link that has an address, if it shares a network with the sender.
    pub(crate) fn peer(&self, sender: &LinkSettings, address: Ipv4Addr) -> Option<LinkId> {
        self.networks_of(sender).find_map(|(_, network)| Some(network.members.get(&address)?.link))
    }

    /// Responds to a query for `NAME` or `NAME.NETWORK` of a member of the sender's networks, or for its address. Returns `None`
    /// for any other query.
    #[must_use]
    pub fn resolve(&self, sender: &LinkSettings, query: &Query, is_tcp: bool) -> Option<Vec<u8>> {
        if let Some(address) = query.reversed_address() {
            let name = self.networks_of(sender).find_map(|(_, network)| network.members.get(&address)?.names.first())?;
            return Some(query.name_response(name));
        }

        let name = query.name.to_ascii_lowercase();
        let replicas = self.networks_of(sender).find_map(|(suffix, network)| {
            let within = || network.addresses.get(name.strip_suffix(suffix)?.strip_suffix('.')?);
            network.addresses.get(&name).or_else(within)
        })?;

        let first = replicas.turn.get() % replicas.addresses.len();
        if query.kind == A {
            replicas.turn.set(first + 1);
        }
        let rotated = replicas.addresses.iter().skip(first).chain(replicas.addresses.iter().take(first));
        Some(query.address_response_over(rotated.copied(), is_tcp))
    }

    fn networks_of<'a>(&'a self, link: &'a LinkSettings) -> impl Iterator<Item = (&'a str, &'a Network)> {
        link.networks.iter().filter_map(|of| Some((of.domain.as_str(), self.0.get(&of.tenant)?.get(&of.network)?)))
    }
}
