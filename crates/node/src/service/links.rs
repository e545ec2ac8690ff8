//! Connects machines to the guest network and to their private networks.

use network::{Attachment, Link, Membership, Rules};
use types::MachineId;

use super::Machines;
use crate::engine::EngineError;
use crate::guest::identity::hostname;
use crate::registry::Machine;

impl Machines {
    /// Gives a registered machine its network, and the CA of its secrets, before its programs run. Without `rules` it has no way
    /// out. Returns `None` if it then has no private network either.
    pub(super) fn connect_network(&self, id: MachineId, rules: Option<&Rules>) -> Result<Option<Link>, EngineError> {
        let membership = self.registry.inspect(id, membership_of).flatten();
        if rules.is_none() && membership.is_none() {
            return Ok(None);
        }

        let link = self.engine.plug(id, rules, membership)?;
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
}

fn membership_of(machine: &Machine) -> Option<Membership> {
    let address = machine.private_address?;

    let mut networks = Vec::new();
    for join in &machine.terms.networks {
        let mut names = Vec::from_iter(machine.name.as_ref().map(ToString::to_string));
        names.extend(join.aliases.iter().map(|alias| alias.to_ascii_lowercase()));
        names.push(hostname(machine.forked.id));
        networks.push(Attachment { tenant: machine.tenant.to_string(), network: join.name.clone(), names });
    }
    Some(Membership { address, networks })
}
