//! Connects machines to the guest network and to their private networks.

use network::{Attachment, Link, Membership, Plug, Rules};
use types::MachineId;

use super::Machines;
use crate::engine::{EngineError, no_guest_network};
use crate::error::NodeError;
use crate::guest::identity::hostname;
use crate::settings::Record;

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

        let link = self.engine.plug(id, self.make_link(rules, membership)?)?;
        if let Some(rules) = rules {
            self.install_authority_early(id, rules);
        }
        Ok(Some(link))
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
        let rules = old.terms.egress.as_ref().map(Rules::of).transpose()?.unwrap_or_default();
        let rules = old.is_connected.then(|| self.with_interception(rules, &old.tenant));
        let plug = membership_of(old).map(|membership| self.make_link(rules.as_ref(), Some(membership))).transpose()?;
        Ok(Succession { rules, plug })
    }

    fn make_link(&self, rules: Option<&Rules>, membership: Option<Membership>) -> Result<Plug, EngineError> {
        Ok(self.engine.guest_network().ok_or_else(no_guest_network)?.connect(rules, membership)?)
    }
}

fn membership_of(machine: &Record) -> Option<Membership> {
    let address = machine.private_address?;

    let mut networks = Vec::new();
    for join in &machine.terms.networks {
        let mut names = Vec::from_iter(machine.name.as_ref().map(ToString::to_string));
        names.extend(join.aliases.iter().map(|alias| alias.to_ascii_lowercase()));
        names.push(hostname(machine.id));
        networks.push(Attachment { tenant: machine.tenant.to_string(), network: join.name.clone(), names });
    }
    Some(Membership { address, networks })
}
