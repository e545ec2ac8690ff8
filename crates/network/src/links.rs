//! Connects guests, through a tap, through the router, or through both.
//!
//! | node | guest | its card is connected to | way out |
//! |---|---|---|---|
//! | taps | on no private network | a tap | the host's routing |
//! | taps | a member | the router | a tap |
//! | router | any | the router | sockets that the node opens |

use std::os::fd::OwnedFd;
use std::sync::Arc;

use router::addresses::{GATEWAY, GUEST, PRIVATE_GATEWAY, PRIVATE_PREFIX};
use router::protocol::{Attachment, Exit, LinkSettings};
use vm::Framing;

use crate::error::NetworkError;
use crate::gateway::Gateway;
use crate::link::{GuestId, Link, Membership, Plug};
use crate::listeners;
use crate::policy::{Policy, PolicySettings};
use crate::proxy::HttpProxy;
use crate::range::{GuestRange, Subnet, TAP_PREFIX};
use crate::rules::Rules;
use crate::supervisor::Supervisor;
use crate::taps::Taps;

/// The way in which a node connects its guests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuestSettings {
    /// Through taps. Routing and filtering are left to the administrator.
    Taps(GuestRange),
    /// Through taps, with the node's own nftables rules.
    Nat(GuestRange, PolicySettings),
    /// Through the router, and for TCP optionally through a proxy.
    Router(PolicySettings, Option<HttpProxy>),
}

/// The guest network of a node.
pub struct GuestNetwork {
    taps: Option<Arc<Taps>>,
    gateway: Option<Arc<Gateway>>,
    supervisor: Arc<Supervisor>,
}

impl GuestNetwork {
    /// Sets the network up. `spare_taps_max` limits the taps that are created before a fork needs them. Must be called within a
    /// Tokio runtime. The running executable also serves as the router.
    ///
    /// # Errors
    /// If guests could spoof addresses, or taps, rules or the router cannot be set up.
    pub fn open(settings: &GuestSettings, spare_taps_max: usize) -> Result<Self, NetworkError> {
        match settings {
            GuestSettings::Taps(range) => {
                let taps = Taps::open(*range, spare_taps_max, false)?;
                taps.check_path_filter()?;
                Ok(Self { taps: Some(taps), gateway: None, supervisor: Supervisor::new(None) })
            }
            // The NAT table drops spoofed packets itself.
            GuestSettings::Nat(range, policy) => {
                let taps = Taps::open(*range, spare_taps_max, policy.opens_loopback())?;
                let gateway = listeners::start_nat(range.range(), policy.clone())?;
                let supervisor = Supervisor::new(Some(Arc::clone(&gateway)));
                Ok(Self { taps: Some(taps), gateway: Some(gateway), supervisor })
            }
            GuestSettings::Router(policy, proxy) => {
                let gateway = Gateway::new(Policy { settings: policy.clone(), taps: None }, None, proxy.clone());
                let supervisor = Supervisor::new(Some(Arc::clone(&gateway)));
                supervisor.start()?;
                Ok(Self { taps: None, gateway: Some(gateway), supervisor })
            }
        }
    }

    /// Returns the gateway, if this node filters its guests' traffic and gives them internet access.
    #[must_use]
    pub fn gateway(&self) -> Option<&Gateway> {
        self.gateway.as_deref()
    }

    /// Whether the guests' way out is the router.
    #[must_use]
    pub fn is_routed(&self) -> bool {
        self.taps.is_none()
    }

    /// Creates a link. A guest without `rules` has no way out.
    ///
    /// # Errors
    /// If the node is out of addresses or descriptors, or its rules cannot be changed.
    pub fn connect(&self, rules: Option<&Rules>, membership: Option<Membership>) -> Result<Plug, NetworkError> {
        let tap = self.taps.as_ref().zip(rules).map(|(taps, rules)| self.make_tap(taps, rules)).transpose()?;
        let (exit, tap) = match tap {
            Some((descriptor, Subnet { host, guest })) if membership.is_none() => {
                let link = Link {
                    guest: Some(GuestId::Tap(guest)),
                    address: guest,
                    prefix: TAP_PREFIX,
                    gateway: host,
                    in_router: None,
                };
                return Ok(Plug { link, descriptor, framing: Framing::Single });
            }
            Some((descriptor, Subnet { host, guest })) => (Exit::Tap { guest, host }, Some(descriptor)),
            None if rules.is_some() => (Exit::Sockets, None),
            None => (Exit::None, None),
        };

        let (prefix, settings) = match membership {
            Some(Membership { address, networks }) => {
                (PRIVATE_PREFIX, LinkSettings { address, gateway: PRIVATE_GATEWAY, exit, networks })
            }
            None => (TAP_PREFIX, LinkSettings { address: GUEST, gateway: GATEWAY, exit, networks: Vec::new() }),
        };
        let mut link = Link { guest: None, address: settings.address, prefix, gateway: settings.gateway, in_router: None };
        let (id, descriptor) = self.supervisor.attach(settings, tap)?;
        link.in_router = Some(id);

        // The guest cannot send yet, and the gateway refuses guests that it does not know.
        match (exit, self.gateway.as_ref().zip(rules)) {
            (Exit::Tap { guest, .. }, _) => link.guest = Some(GuestId::Tap(guest)),
            (Exit::Sockets, Some((gateway, rules))) => {
                gateway.add(GuestId::Routed(id), rules)?;
                link.guest = Some(GuestId::Routed(id));
            }
            _ => {}
        }
        Ok(Plug { link, descriptor, framing: Framing::Batched })
    }

    fn make_tap(&self, taps: &Arc<Taps>, rules: &Rules) -> Result<(OwnedFd, Subnet), NetworkError> {
        let (tap, subnet) = taps.take().map_err(NetworkError::Tap)?;
        if let Some(gateway) = &self.gateway {
            gateway.add(GuestId::Tap(subnet.guest), rules)?;
        }
        Ok((tap.into(), subnet))
    }

    /// Replaces a guest's rules. They also apply to its open connections.
    ///
    /// # Errors
    /// If the firewall cannot be changed. The previous rules stay in effect.
    pub fn set_rules(&self, guest: GuestId, rules: &Rules) -> Result<(), NetworkError> {
        if let Some(gateway) = &self.gateway {
            gateway.set(guest, rules)?;
        }
        if let GuestId::Routed(link) = guest {
            self.supervisor.apply_rules(link);
        }
        Ok(())
    }

    /// Replaces the private networks of a link that was created with a [`Membership`]. Blocks until the router has been told.
    pub fn set_networks(&self, link: Link, networks: Vec<Attachment>) {
        if let Some(id) = link.in_router {
            self.supervisor.set_networks(id, networks);
        }
    }

    /// Stops the router, and reverts the changes to the host. All guests must have exited.
    pub fn stop(&self) {
        self.supervisor.stop();
        if let Some(nat) = self.gateway.as_ref().and_then(|gateway| gateway.nat.as_ref()) {
            nat.stop();
        }
    }
}
