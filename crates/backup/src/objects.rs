//! Lists the objects of a cluster's state. No I/O happens here.

use std::collections::BTreeSet;

use control::State;
use control::catalog::{self, names};
use control::state::Claim;
use machines::backups::is_staged;
use membership::Membership;
use storage::import::{CheckpointRecord, VolumeRecord};
use types::{Digest, FullName, Name, Tenant};
use uuid::Uuid;

use crate::machine_record;
use crate::manifest::{Item, Kind, Machine, Machines, Object, Record};

/// Returns everything but running machines, the build cache and unfinished jobs, in the order of the kinds. Items lack their mounted volumes and parts.
pub(crate) fn of(state: &State, now_unix_ms: u64) -> Vec<Object> {
    let mut objects = settings(state, now_unix_ms);
    let generated = state.templates.iter().filter(|((_, name), _)| catalog::Kind::of(name).is_generated());
    let generated: BTreeSet<(&Tenant, &Digest)> = generated.map(|((tenant, _), digest)| (tenant, digest)).collect();
    for ((tenant, name), digest) in &state.templates {
        match catalog::Kind::of(name) {
            catalog::Kind::Template if generated.contains(&(tenant, digest)) => {
                objects.push(object(Kind::Tag, Some(tenant), full(tenant, name), Some(*digest), Record::Tag(name.clone())));
            }
            kind if kind.is_template() => objects.push(template(tenant, name, *digest)),
            _ => {}
        }
    }
    for ((tenant, name), volume) in &state.volumes.named {
        let record = Record::Volume(name.clone(), VolumeRecord { id: volume.id, token: volume.token.clone() });
        objects.push(object(Kind::Volume, Some(tenant), full(tenant, name), Some(volume.digest), record));
    }
    for (id, paused) in &state.paused {
        let record = Record::Paused(*id, paused.record.clone());
        objects.push(object(Kind::Paused, Some(&paused.image.tenant), id.to_string(), Some(paused.image.digest), record));
    }
    for (id, checkpoint) in state.histories.checkpoints.iter().filter(|(id, checkpoint)| !is_staged(**id, checkpoint)) {
        let Some(digest) = Membership::template(state, &names::checkpoint(&checkpoint.tenant, *id)) else { continue };
        let kind = if checkpoint.is_base() { Kind::Base } else { Kind::Checkpoint };
        let record =
            Record::Checkpoint(*id, CheckpointRecord { machine: checkpoint.machine, history: checkpoint.history.clone() });
        objects.push(object(kind, Some(&checkpoint.tenant), id.to_string(), Some(digest), record));
    }
    for (id, job) in state.jobs.iter().filter(|(_, job)| job.ended.is_some()) {
        objects.push(object(Kind::Job, Some(&job.spec.image.tenant), id.to_string(), None, Record::Job(*id)));
    }
    objects.sort_by_key(|object| object.item.kind);
    objects
}

/// Returns the machines of the paused machines and checkpoints, which must be in this order. Only paused machines have names.
pub(crate) fn machines(objects: &[Object]) -> Machines {
    let mut machines = Machines::new();
    for Object { item, record } in objects {
        let (id, name) = match record {
            Record::Paused(id, record) => (*id, machine_record::name(record)),
            Record::Checkpoint(_, CheckpointRecord { machine: Some(id), .. }) => {
                (*id, machines.get(&id.to_string()).and_then(|machine| machine.name.clone()))
            }
            _ => continue,
        };
        machines.insert(item.name.clone(), Machine { id, tenant: item.tenant.clone().unwrap_or_default(), name });
    }
    machines
}

pub(crate) fn checkpoint(tenant: &Tenant, id: Uuid, digest: Digest, record: CheckpointRecord) -> Object {
    object(Kind::Checkpoint, Some(tenant), id.to_string(), Some(digest), Record::Checkpoint(id, record))
}

pub(crate) fn template(tenant: &Tenant, name: &Name, digest: Digest) -> Object {
    object(Kind::Template, Some(tenant), full(tenant, name), Some(digest), Record::Template(name.clone()))
}

/// Returns the objects that have no data.
fn settings(state: &State, now_unix_ms: u64) -> Vec<Object> {
    let mut objects = Vec::new();
    for (name, user) in &state.users {
        let expires_unix_ms = user.until.map(|until| now_unix_ms.saturating_add(until.0.saturating_sub(state.time.0)));
        let record =
            Record::User { name: name.clone(), credential: user.credential, rights: user.rights.clone(), expires_unix_ms };
        objects.push(object(Kind::User, user.rights.tenant.as_ref(), name.to_string(), None, record));
    }
    for (tenant, quota) in &state.tenants.quotas {
        let name = tenant.as_ref().map_or_else(|| "*".to_owned(), Tenant::to_string);
        objects.push(object(Kind::Quota, tenant.as_ref(), name, None, Record::Quota(*quota)));
    }
    for tenant in &state.tenants.submit_builds {
        objects.push(object(Kind::Quota, Some(tenant), format!("{tenant}/submit-builds"), None, Record::SubmitBuilds));
    }
    for (tenant, secrets) in &state.tenants.secrets {
        let record = Record::SecretsAuthority { certificate: secrets.certificate.clone(), key: secrets.key.clone() };
        objects.push(object(Kind::SecretsAuthority, Some(tenant), tenant.to_string(), None, record));
        for (name, secret) in &secrets.named {
            let shown = if *tenant == Tenant::default() { name.clone() } else { format!("{tenant}/{name}") };
            objects.push(object(
                Kind::Secret,
                Some(tenant),
                shown,
                None,
                Record::Secret(name.clone(), Box::new(secret.clone())),
            ));
        }
    }
    for ((tenant, key), value) in &state.records.values {
        objects.push(object(Kind::Record, Some(tenant), key.clone(), None, Record::Value(key.clone(), (**value).clone())));
    }
    let claims: Vec<_> = state.histories.claims.iter().map(|(key, claim)| (key.clone(), Claim::clone(claim))).collect();
    for own in claims.chunk_by(|(one, _), (next, _)| one.tenant == next.tenant) {
        let tenant = &own[0].0.tenant;
        objects.push(object(Kind::Claims, Some(tenant), tenant.to_string(), None, Record::Claims(own.to_vec())));
    }
    objects
}

fn object(kind: Kind, tenant: Option<&Tenant>, name: String, image: Option<Digest>, record: Record) -> Object {
    Object {
        item: Item { kind, tenant: tenant.cloned(), name, images: image.into_iter().collect(), parts: Vec::new() },
        record,
    }
}

fn full(tenant: &Tenant, name: &Name) -> String {
    FullName { tenant: tenant.clone(), name: name.clone() }.to_string()
}
