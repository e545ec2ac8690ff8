//! Connects machines to the guest network and to their private networks.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::network_name::original_of;
use api::wire::NetworkJoin;
use network::{Attachment, Link, Membership, Plug, Rules};
use types::{MachineId, Tenant};
use vm::class::Devices;

use super::{ForkSpec, Machines};
use crate::engine::{EngineError, no_guest_network};
use crate::error::NodeError;
use crate::guest::blocking::AgentError;
use crate::guest::guest_error;
use crate::guest::identity::{self, Subject, hostname};
use crate::registry::{Machine, MachineGuard};
use crate::settings::{Namesake, Record, WayOut};

/// Time that an agent gets for giving its guest a new address.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The network of a machine that another is about to replace.
pub(super) struct Succession {
    /// `None` if the machine has no way out.
    pub(super) rules: Option<Rules>,
    /// The successor's new link, if the machine is on private networks. The successor was forked outside them.
    pub(super) plug: Option<Plug>,
}

impl Machines {
    /// Gives a registered machine its network, and the CA of its secrets, before its programs run. Without `rules` it has no way
    /// out. Returns `None` if it then has no private network either.
    pub(super) fn connect_network(&self, id: MachineId, rules: Option<&Rules>) -> Result<Option<Link>, EngineError> {
        let member = self.registry.inspect(id, |machine| machine.private_address.map(|_| machine.record())).flatten();
        let membership = member.as_ref().and_then(membership_of);
        if rules.is_none() && membership.is_none() {
            return Ok(None);
        }

        self.plug(id, self.engine.make_link(rules, membership)?, rules).map(Some)
    }

    /// Like [`Self::connect_network`], with a link that was created for these rules.
    pub(super) fn plug(&self, id: MachineId, plug: Plug, rules: Option<&Rules>) -> Result<Link, EngineError> {
        let link = self.engine.plug(id, plug)?;
        if let Some(rules) = rules {
            self.install_authority_early(id, rules);
        }
        Ok(link)
    }

    /// Creates the link of a group's member before its fork. Until it runs, packets for it wait or are lost. Without a link, their
    /// senders would be told that it is unreachable.
    ///
    /// # Errors
    /// [`NodeError`] if the node has no guest network, or cannot create another link.
    pub fn prepare_link(&self, spec: &ForkSpec) -> Result<(), NodeError> {
        let settings = &spec.settings;
        let address = settings.private_addresses.lock().last().copied();
        let (&[id], Some(address), Some(tenant)) = (settings.ids.as_slice(), address, &spec.tenant) else { return Ok(()) };

        let namesake = settings.original.clone().unwrap_or_else(|| Namesake { id, name: settings.name.clone() });
        let membership = Membership { address, networks: attachments(tenant, &namesake, settings.networks()) };
        let rules = spec.network.then(|| self.with_interception(settings.rules.clone().unwrap_or_default(), tenant));
        let plug = self.engine.make_link(rules.as_ref(), Some(membership))?;
        *settings.plug.lock() = Some(plug);
        Ok(())
    }

    /// Like [`Self::connect_network`], for a spare child, which may have its link already.
    pub(super) fn connect_spare(
        &self,
        id: MachineId,
        link: Option<Link>,
        rules: Option<&Rules>,
    ) -> Result<Option<Link>, EngineError> {
        let (Some(guest), Some(rules), Some(network)) = (link.and_then(|link| link.guest), rules, self.engine.guest_network())
        else {
            return self.connect_network(id, rules);
        };

        network.set_rules(guest, rules)?;
        self.install_authority_early(id, rules);
        Ok(link)
    }

    /// Prepares the network of a machine's successor. A new link takes the machine's place on its private networks at once.
    pub(super) fn prepare_succession(&self, old: &Record) -> Result<Succession, NodeError> {
        let rules = self.rules_of(old)?;
        let plug = membership_of(old).map(|membership| self.engine.make_link(rules.as_ref(), Some(membership))).transpose()?;
        Ok(Succession { rules, plug })
    }

    /// Checks that a machine can be put on private networks.
    ///
    /// # Errors
    /// [`NodeError`] if the node has no guest network, or the machine has no interface or is not ready.
    pub fn check_can_join(&self, machine: &Machine) -> Result<(), NodeError> {
        if !self.engine.has_guest_network() {
            let remedy = "start the node with --guest-router".to_owned();
            Err(EngineError { remedy, ..no_guest_network() }.into())
        } else if !matches!(machine.class.devices(), Devices::Linux { network: true, .. }) {
            Err(NodeError::NoNetworkCard { id: machine.image.to_string() })
        } else if machine.is_starting() {
            Err(NodeError::NotReady { id: machine.forked.id.to_string() })
        } else {
            Ok(())
        }
    }

    /// Replaces the private networks of a running machine. A member must keep its `address`.
    ///
    /// # Errors
    /// [`NodeError`] if the machine needs a new link, and cannot get it or its agent does not respond.
    pub fn set_networks(
        &self,
        guard: &MachineGuard,
        networks: Vec<NetworkJoin>,
        address: Ipv4Addr,
        way_out: WayOut,
    ) -> Result<(), NodeError> {
        let has_way_out = way_out != WayOut::None;
        let machine = self.registry.running_machine(guard.id())?;
        let link = machine.readiness.as_ref().and_then(|readiness| readiness.link);
        let mut record = machine.record();
        let keeps_link = record.private_address.is_some() && record.is_connected == has_way_out;

        record.terms.networks = networks;
        record.private_address = Some(address);
        record.is_connected = has_way_out;
        record.is_way_out_borrowed = way_out == WayOut::Borrowed;
        let Some(link) = link.filter(|_| keeps_link) else { return self.replace_link(guard, record, link) };

        self.set_attachments(link, attachments(&record.tenant, &record.namesake(), &record.terms.networks));
        self.registry.change(guard, |machine| {
            Arc::make_mut(&mut machine.terms).networks = record.terms.networks;
            machine.is_way_out_borrowed = record.is_way_out_borrowed;
        })
    }

    /// Gives a running machine the address, the networks and the way out of `record`.
    fn replace_link(&self, guard: &MachineGuard, mut record: Record, old: Option<Link>) -> Result<(), NodeError> {
        let id = guard.id();
        let failed = |error: AgentError| guest_error("setting the machine's address", &error, &self.console_of(id));
        if record.is_connected {
            record.terms.egress = record.terms.egress.take().or(record.offline_egress.take());
            if record.terms.egress.is_some() && self.engine.gateway().is_none() {
                return Err(NodeError::NoNat);
            }
        }
        let rules = self.rules_of(&record)?;

        // The old link cannot be restored, so an agent that does not respond must be found out first.
        let client = self.greet_agent(id, ADDRESS_TIMEOUT).map_err(failed)?;
        let link = self.engine.plug(id, self.engine.make_link(rules.as_ref(), membership_of(&record))?)?;
        if let Some(old) = old {
            // The router notices only later that the link is closed.
            self.set_attachments(old, Vec::new());
        }

        let subject = Subject { id, namesake: record.namesake().id };
        self.registry.change(guard, |machine| {
            let terms = Arc::make_mut(&mut machine.terms);
            terms.networks = record.terms.networks;
            terms.egress = record.terms.egress;
            machine.offline_egress = record.offline_egress;
            machine.private_address = record.private_address;
            machine.is_way_out_borrowed = record.is_way_out_borrowed;
            if let Some(readiness) = &mut machine.readiness {
                Arc::make_mut(readiness).link = Some(link);
            }
        })?;

        identity::update(client, subject, Some(link), Instant::now()).map_err(failed)?;
        if let Some(rules) = &rules {
            self.install_authority(&[id], rules);
        }
        Ok(())
    }

    fn set_attachments(&self, link: Link, networks: Vec<Attachment>) {
        if let Some(network) = self.engine.guest_network() {
            network.set_networks(link, networks);
        }
    }

    /// Returns the rules of a machine, if it has a way out.
    fn rules_of(&self, machine: &Record) -> Result<Option<Rules>, NodeError> {
        let rules = machine.terms.egress.as_ref().map(Rules::of).transpose()?.unwrap_or_default();
        Ok(machine.is_connected.then(|| self.with_interception(rules, &machine.tenant)))
    }
}

fn membership_of(machine: &Record) -> Option<Membership> {
    let address = machine.private_address?;
    Some(Membership { address, networks: attachments(&machine.tenant, &machine.namesake(), &machine.terms.networks) })
}

fn attachments(tenant: &Tenant, namesake: &Namesake, joins: &[NetworkJoin]) -> Vec<Attachment> {
    let mut networks = Vec::new();
    for join in joins {
        let mut names = Vec::from_iter(namesake.name.as_ref().map(ToString::to_string));
        names.extend(join.aliases.iter().map(|alias| alias.to_ascii_lowercase()));
        names.push(hostname(namesake.id));

        let domain = original_of(&join.name).unwrap_or(&join.name).to_owned();
        networks.push(Attachment { tenant: tenant.to_string(), network: join.name.clone(), domain, names });
    }
    networks
}
