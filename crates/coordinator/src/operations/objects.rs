//! Lists the cluster's stored objects.

use api::Caller;
use api::wire::{ObjectReference, ObjectsAnswer, StoredObject};
use control::State;
use control::catalog::{Catalog, Content, Object, Reference};
use control::state::Life;
use types::{FullName, Name};

use super::paused::record_of;
use super::{OperationError, Operations};
use crate::member::placing::name_of;

impl Operations {
    /// Lists everything that the cluster stores for the caller's tenants.
    ///
    /// # Errors
    /// Fails outside a cluster, or without a quorum.
    pub async fn list_objects(&self, caller: &Caller) -> Result<ObjectsAnswer, OperationError> {
        let state = self.member()?.read().await?;
        let catalog = Catalog::of(&state);
        let mut objects = catalog.objects();
        objects.retain(|object| caller.sees(&object.tenant));
        objects.sort_by(|one, other| (&one.tenant, one.kind, &one.content).cmp(&(&other.tenant, other.kind, &other.content)));
        Ok(ObjectsAnswer { objects: objects.iter().map(|object| view(&state, &catalog, object)).collect() })
    }
}

fn view(state: &State, catalog: &Catalog<'_>, object: &Object) -> StoredObject {
    let full = |name: &Name| FullName { tenant: object.tenant.clone(), name: name.clone() }.to_string();
    let (name, size_bytes) = match &object.content {
        Content::Template(image) | Content::Volume(image) => (image.name.to_string(), object.bytes),
        Content::Paused(_, id) => (id.to_string(), record_of(&state.paused[id]).ok().and_then(|record| record.saved_bytes)),
        Content::Outputs(group) => (format!("{}@{}", group.job, name_of(state, group.node)), None),
    };
    let reference = |reference: &Reference| {
        let (kind, name) = match reference {
            Reference::Name(name) => ("name", full(name)),
            Reference::Tag(name) => ("tag", full(name)),
            Reference::Checkpoint(machine) => ("checkpoint_of", machine.to_string()),
            Reference::MergeBase(id) => ("merge_base", id.to_string()),
            Reference::Machine(machine) => ("machine", machine.to_string()),
            Reference::Volume(name) => ("volume", full(name)),
            Reference::Fallback(name) => ("fallback_of", full(name)),
            Reference::MountedOn(node) => ("mounted_on", name_of(state, *node)),
            Reference::Job(job) => ("job", job.to_string()),
        };
        ObjectReference { kind: kind.to_owned(), name }
    };
    let available = object.holders.iter().filter(|id| state.nodes.get(*id).is_some_and(|node| node.life != Life::Lost));
    StoredObject {
        kind: object.kind.to_string(),
        tenant: object.tenant.to_string(),
        name,
        size_bytes,
        references: object.references.iter().map(reference).collect(),
        nodes: available.map(|node| name_of(state, *node)).collect(),
        wanted_copies: catalog.wanted_copies(object) as u64,
    }
}
