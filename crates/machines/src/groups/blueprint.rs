//! The settings that the copy of a group's member keeps of its original.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::ErrorCode;
use api::network_name::{of_copy, original_of};
use api::rules::{KEEP_PAUSED_LABEL, SERVICE_LABEL, TEMPLATE_LABEL};
use api::wire::{AtEnd, Egress, ForkRequest, ForkSource, GroupMember, NetworkJoin, RateLimits, Terms};
use membership::OperationError;
use node::registry::Machine;
use node::service::ForkSpec;
use node::settings::Namesake;
use node::{MachineSettings, NodeError};
use serde::{Deserialize, Serialize};
use types::{MachineId, NodeId, Tenant};

use crate::fork::spec_of;

/// The settings of a member's copies. A snapshot keeps them in a record, which any client of its tenant may have written, so they
/// hold nothing that such a client could not ask for in a fork.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Blueprint {
    original: Namesake,
    service_label: Option<String>,
    template: Option<String>,
    /// If set, a copy that is given a lifetime is paused at its end, and kept for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keep_paused: Option<String>,
    networks: Vec<NetworkJoin>,
    address: Ipv4Addr,
    has_way_out: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_way_out_borrowed: bool,
    allow: Vec<String>,
    deny: Vec<String>,
    limit_bytes: Option<u64>,
    rate_limits: RateLimits,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    survive: Option<bool>,
}

impl Blueprint {
    /// Returns `None` for a machine without a private address.
    pub(super) fn of(machine: &Machine) -> Option<Self> {
        let Egress { allow, deny, .. } = machine.egress_lists().unwrap_or_default();
        Some(Self {
            original: machine.record().namesake(),
            service_label: machine.terms.labels.get(SERVICE_LABEL).cloned(),
            template: machine.terms.template(),
            keep_paused: machine.terms.labels.get(KEEP_PAUSED_LABEL).cloned(),
            networks: machine.terms.networks.clone(),
            address: machine.private_address?,
            has_way_out: machine.is_connected(),
            is_way_out_borrowed: machine.is_way_out_borrowed,
            allow,
            deny,
            limit_bytes: machine.limit_bytes,
            rate_limits: machine.terms.rate_limits,
            survive: machine.terms.survive,
        })
    }

    pub(super) fn is_valid(&self) -> bool {
        node::guest_network::is_private(self.address) && !self.networks.is_empty()
    }

    pub(super) fn service(&self) -> String {
        self.original.service(&self.terms())
    }

    pub(super) fn view(&self, machine: MachineId, node: NodeId) -> GroupMember {
        GroupMember { service: self.service(), machine, node: Some(node), address: self.address }
    }

    /// Returns the fork of the copy `id`, whose networks have this suffix.
    pub(super) fn spec(&self, id: MachineId, tenant: &Tenant, from: ForkSource, suffix: &str) -> Result<ForkSpec, NodeError> {
        let mut terms = self.terms();
        for join in &mut terms.networks {
            join.name = of_copy(&join.name, suffix);
        }
        let mut settings = MachineSettings::for_copy(id, self.original.clone(), self.address, terms)?;
        settings.is_way_out_borrowed = self.is_way_out_borrowed;

        let tenant = Some(tenant.to_string());
        let request = ForkRequest { limit_bytes: self.limit_bytes, network: self.has_way_out, tenant, ..ForkRequest::of(from) };
        Ok(ForkSpec { settings, ..spec_of(request)? })
    }

    fn terms(&self) -> Terms {
        let labels =
            [(SERVICE_LABEL, &self.service_label), (TEMPLATE_LABEL, &self.template), (KEEP_PAUSED_LABEL, &self.keep_paused)];
        let lists = Egress { allow: self.allow.clone(), deny: self.deny.clone(), ..Egress::default() };
        Terms {
            labels: labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value.clone()?))).collect(),
            egress: (lists != Egress::default()).then_some(lists),
            rate_limits: self.rate_limits,
            survive: self.survive,
            networks: self.networks.clone(),
            at_end: if self.keep_paused.is_some() { AtEnd::Pause } else { AtEnd::Kill },
            ..Terms::default()
        }
    }
}

/// Checks that the copies of a group's networks would have different names.
pub(super) fn check_networks_stay_apart(members: &[Blueprint]) -> Result<(), OperationError> {
    let mut by_original = BTreeMap::new();
    for NetworkJoin { name, .. } in members.iter().flat_map(|member| &member.networks) {
        if let Some(other) = by_original.insert(original_of(name).unwrap_or(name), name).filter(|other| *other != name) {
            let message = format!("the group has the networks {other} and {name}, which would be one network in a copy");
            let remedy = "disconnect the machines that connect them, with `farfork network disconnect`";
            return Err(OperationError::new(ErrorCode::Refused, message, remedy));
        }
    }
    Ok(())
}
