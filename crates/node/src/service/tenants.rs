//! Queries about the resources, usage and events of tenants on this node.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use control::quota::{Amounts, Holdings};
use types::Tenant;

use super::{ForkFrom, ForkSpec, Machines, Service};
use crate::error::NodeError;
use crate::events::EventLog;
use crate::registry::Metered;

impl Machines {
    /// Returns the events of this node.
    #[must_use]
    pub fn events(&self) -> &EventLog {
        self.registry.events()
    }

    /// Returns the resources of a tenant's machines, and the capacity that everything else on this node uses.
    #[must_use]
    pub fn held_by(&self, tenant: &Tenant) -> Holdings {
        let mut held = self.registry.held_by(tenant);
        let millis = self.vcpu_millis.load(Ordering::Relaxed);
        for resources in [&mut held.own.reserved, &mut held.tasks.reserved, &mut held.others] {
            resources.cpu_millis *= millis;
        }

        held.others.memory_bytes = held.others.memory_bytes.saturating_add(self.accounts().uncounted_bytes());
        held
    }

    /// Returns the usage of all tenants since the last call.
    #[must_use]
    pub fn take_usage(&self) -> BTreeMap<Tenant, Metered> {
        self.registry.take_usage()
    }
}

impl Service {
    /// Returns the tenant that will own the children of a fork.
    #[must_use]
    pub fn tenant_of(&self, spec: &ForkSpec) -> Tenant {
        let of_source = || match &spec.from {
            ForkFrom::Template(name) => Some(name.tenant.clone()),
            ForkFrom::Image(given) => self.images.registry.image(given).ok().map(|image| image.facts.tenant),
            ForkFrom::Machine(id) => self.machines.registry.machine(*id).ok().map(|machine| machine.tenant),
            ForkFrom::Guest(..) | ForkFrom::Remote { .. } | ForkFrom::Patch(_) => None,
        };
        spec.tenant.clone().or_else(of_source).unwrap_or_default()
    }

    /// Returns the resources that each child of a fork counts for. Opens its image if necessary.
    ///
    /// # Errors
    /// [`NodeError`] if the source is not found or cannot be opened.
    pub fn amounts_of(&self, spec: &ForkSpec) -> Result<Amounts, NodeError> {
        let class = match &spec.from {
            ForkFrom::Guest(_, class) => *class,
            ForkFrom::Machine(id) => self.machines.registry.machine(*id)?.class,
            _ => self.origin_of(spec)?.0.facts.class,
        };
        let (memory_bytes, vcpus) = (class.memory().bytes(), class.vcpu_count().into());
        Ok(Amounts { reserved: self.claim_of(spec), memory_bytes, vcpus, builds: 0 })
    }

    /// Returns the bytes that a tenant has in this node's store, and the bytes that are free there.
    #[must_use]
    pub fn stored_by(&self, tenant: &Tenant) -> (u64, u64) {
        (self.images.store().stored_bytes(tenant), self.images.store().free_bytes().unwrap_or(0))
    }
}
