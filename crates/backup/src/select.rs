//! Chooses the objects that a restore is asked for, and those that they need.

use std::collections::HashSet;

use api::ShortId;
use api::wire::History;
use node::settings::Record as MachineRecord;
use types::{Digest, MachineId, Tenant};
use uuid::Uuid;

use crate::BackupError;
use crate::manifest::{Kind, Object, Record};

/// Keeps the objects of `tenant`, and of those the ones that `only` names.
///
/// | chosen | brings along |
/// |---|---|
/// | a build, a snapshot or one of their tags | all names of the image |
/// | a machine | its checkpoints |
/// | a paused machine or a checkpoint | the bases of its diffs, the tenant's claims, and the CA that its guest trusts |
/// | a secret | that CA |
pub(crate) fn select(mut objects: Vec<Object>, tenant: Option<&Tenant>, only: &[String]) -> Result<Vec<Object>, BackupError> {
    if let Some(tenant) = tenant {
        objects.retain(|object| object.item.tenant.as_ref() == Some(tenant));
        if objects.is_empty() {
            return Err(BackupError::Choice(format!("the backup has nothing of tenant {tenant}")));
        }
    }
    if only.is_empty() {
        return Ok(objects);
    }
    if let Some(given) = only.iter().find(|given| !objects.iter().any(|object| is_named(object, tenant, given))) {
        return Err(BackupError::Choice(format!("the backup has no object {given:?}")));
    }
    let is_chosen = |object: &Object| only.iter().any(|given| is_named(object, tenant, given));
    let mut images = HashSet::<(Option<Tenant>, Digest)>::new();
    let mut bases = HashSet::<Uuid>::new();
    let mut settings = HashSet::<(Tenant, &str)>::new();
    for Object { item, record } in objects.iter().filter(|object| is_chosen(object)) {
        let Some(tenant) = &item.tenant else { continue };
        let history: Option<History> = match record {
            Record::Template(_) | Record::Tag(_) => {
                images.extend(item.images.first().map(|image| (item.tenant.clone(), *image)));
                continue;
            }
            Record::Secret(..) => {
                settings.insert((tenant.clone(), "authority"));
                continue;
            }
            Record::Paused(_, text) => serde_json::from_str::<MachineRecord>(text.expose()).ok().and_then(|of| of.history),
            Record::Checkpoint(_, checkpoint) => serde_json::from_str(checkpoint.history.expose()).ok().flatten(),
            _ => continue,
        };
        settings.extend([(tenant.clone(), "authority"), (tenant.clone(), "claims")]);
        bases.extend(history.iter().flat_map(|history| node::history::bases(tenant, history)));
    }
    objects.retain(|object| {
        let Object { item, record } = object;
        let has_image = || item.images.first().is_some_and(|image| images.contains(&(item.tenant.clone(), *image)));
        let needs = |what| item.tenant.clone().is_some_and(|tenant| settings.contains(&(tenant, what)));
        is_chosen(object)
            || match record {
                Record::Tag(_) => has_image(),
                Record::Template(name) => control::catalog::Kind::of(name).is_generated() && has_image(),
                Record::Checkpoint(id, _) => bases.contains(id),
                Record::SecretsAuthority { .. } => needs("authority"),
                Record::Claims(_) => needs("claims"),
                _ => false,
            }
    });
    Ok(objects)
}

/// Returns whether a user's text names an object, or the machine of a checkpoint. It may begin with `KIND:`.
fn is_named(Object { item, record }: &Object, tenant: Option<&Tenant>, given: &str) -> bool {
    let given = given.strip_prefix(&format!("{}:", item.kind)).unwrap_or(given);
    let ids: Vec<Uuid> = match record {
        Record::Paused(id, _) => vec![*id.as_uuid()],
        Record::Checkpoint(id, checkpoint) if item.kind == Kind::Checkpoint => {
            checkpoint.machine.iter().map(MachineId::as_uuid).copied().chain([*id]).collect()
        }
        Record::Job(id) => vec![id.0],
        _ => Vec::new(),
    };
    let with_tenant = |tenant: &Tenant| format!("{tenant}/{given}") == item.name || format!("{tenant}/{}", item.name) == given;
    item.name == given
        || with_tenant(tenant.unwrap_or(&Tenant::default()))
        || ShortId::parse(given).is_ok_and(|short| ids.iter().any(|id| short.matches(id)))
}
