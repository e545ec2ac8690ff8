//! Chooses the objects that a restore is asked for, those that they need, and the backup's gaps among both. No I/O happens here.
//!
//! | chosen | brings along |
//! |---|---|
//! | a build, a snapshot or one of their tags | all names of the image |
//! | a machine | its checkpoints, and the volumes that it writes to |
//! | a machine that was paused with its group | the other machines of that group |
//! | the record of a group's snapshot | its templates |
//! | a paused machine or a checkpoint | the bases of its diffs, its networks, the tenant's claims, and its guest's CA |
//! | a secret | that CA |

use std::collections::{BTreeSet, HashSet};

use api::ShortId;
use api::rules::machine_name;
use api::wire::{BackupProblem, History};
use control::catalog;
use machines::backups::is_from_backup;
use machines::checkpoints::decode_record;
use machines::groups::templates_of_snapshot;
use machines::networks::record_key;
use node::settings::{Record as MachineRecord, generate_secret};
use storage::import::VolumeRecord;
use types::{Digest, FullName, Tenant};
use uuid::Uuid;

use crate::manifest::{Gap, Item, Kind, Machines, Object, Record};
use crate::{BackupError, machine_record};

/// The part of a backup that a restore is asked for.
pub(crate) struct Filter<'a> {
    pub(crate) tenant: Option<&'a Tenant>,
    /// Names or IDs, each of which may begin with `KIND:`. Without any, all objects are chosen.
    pub(crate) only: &'a [String],
    pub(crate) machines: &'a Machines,
}

/// The result of a filter.
pub(crate) struct Selection {
    pub(crate) objects: Vec<Object>,
    /// The kinds and names of the objects that the request has named.
    named: BTreeSet<(Kind, String)>,
    /// The volumes that named machines write to. A machine resumes only with the backup's version of them.
    written_volumes: HashSet<String>,
    /// The objects that would have been chosen, but that the backup lacks wholly or in part.
    pub(crate) gaps: Vec<BackupProblem>,
}

/// The objects that the named ones bring along.
#[derive(Default)]
struct Needs {
    images: HashSet<(Tenant, Digest)>,
    /// IDs of checkpoints.
    bases: HashSet<String>,
    /// Names of volumes.
    volumes: HashSet<String>,
    /// Keys of the records of private networks.
    networks: HashSet<(Tenant, String)>,
    /// The templates of groups' snapshots.
    templates: HashSet<FullName>,
    authorities: HashSet<Tenant>,
    claims: HashSet<Tenant>,
}

impl Filter<'_> {
    pub(crate) fn select(&self, mut objects: Vec<Object>, mut gaps: Vec<Gap>) -> Result<Selection, BackupError> {
        if let Some(tenant) = self.tenant {
            objects.retain(|object| object.item.tenant.as_ref() == Some(tenant));
            gaps.retain(|gap| gap.tenant.as_ref().is_none_or(|own| own == tenant));
            if objects.is_empty() && gaps.is_empty() {
                return Err(BackupError::Choice(format!("the backup has nothing of tenant {tenant}")));
            }
        }

        let mut named = BTreeSet::new();
        for given in self.only {
            let present = objects.iter().map(|object| (object.item.kind, &object.item.name));
            let all = present.chain(gaps.iter().map(|gap| (gap.kind, &gap.name)));
            let matching: Vec<_> = all.filter(|(kind, name)| self.is_match(given, *kind, name)).collect();
            if matching.is_empty() {
                return Err(BackupError::Choice(format!("the backup has no object {given:?}")));
            }
            named.extend(matching.into_iter().map(|(kind, name)| (kind, name.clone())));
        }

        let mut needs = Needs::default();
        if !self.only.is_empty() {
            let is_named = |kind: Kind, name: &str| named.contains(&(kind, name.to_owned()));
            let has_name = |object: &Object| is_named(object.item.kind, &object.item.name);
            let groups: HashSet<Uuid> = objects.iter().filter(|object| has_name(object)).filter_map(group_of).collect();
            let is_chosen = |object: &Object| has_name(object) || group_of(object).is_some_and(|group| groups.contains(&group));
            for object in objects.iter().filter(|object| is_chosen(object)) {
                needs.add(object);
            }
            objects.retain(|object| is_chosen(object) || needs.includes(object));

            // Format 1 does not say whose checkpoint is missing.
            let has_machine = objects.iter().any(|object| object.item.kind == Kind::Paused);
            let may_be_own = |gap: &Gap| has_machine && gap.kind == Kind::Checkpoint && !self.machines.contains_key(&gap.name);
            let is_needed = |gap: &Gap| match gap.kind {
                Kind::Volume => needs.volumes.contains(&gap.name),
                _ => needs.bases.contains(&gap.name),
            };
            gaps.retain(|gap| is_named(gap.kind, &gap.name) || is_needed(gap) || may_be_own(gap));
        }

        let problem = |gap: Gap| BackupProblem { kind: gap.kind.to_string(), name: gap.name, cause: gap.cause };
        Ok(Selection { objects, named, written_volumes: needs.volumes, gaps: gaps.into_iter().map(problem).collect() })
    }

    /// Returns whether a user's text names an object or its machine.
    fn is_match(&self, given: &str, kind: Kind, name: &str) -> bool {
        let machine = self.machines.get(name).filter(|_| matches!(kind, Kind::Paused | Kind::Checkpoint | Kind::Machine));
        let as_machine = given.strip_prefix("machine:").filter(|_| machine.is_some());
        let given = given.strip_prefix(&format!("{kind}:")).or(as_machine).unwrap_or(given);

        let tenant = self.tenant.cloned().unwrap_or_default();
        let is_name = |name: &str| name == given || format!("{tenant}/{given}") == name || format!("{tenant}/{name}") == given;
        if is_name(name) || machine.and_then(|machine| machine.full_name()).is_some_and(|name| is_name(&name)) {
            return true;
        }

        let Ok(short) = ShortId::parse(given) else { return false };
        let own_id = name.parse::<Uuid>().ok().filter(|_| matches!(kind, Kind::Paused | Kind::Checkpoint | Kind::Job));
        own_id.is_some_and(|id| short.matches(&id)) || machine.is_some_and(|machine| short.matches(machine.id.as_uuid()))
    }
}

impl Selection {
    /// Returns whether the request has named an object, or a machine that cannot resume without it.
    pub(crate) fn is_required(&self, item: &Item) -> bool {
        let is_written = item.kind == Kind::Volume && self.written_volumes.contains(&item.name);
        is_written || self.named.contains(&(item.kind, item.name.clone()))
    }

    /// Gives another name to the one template, volume or paused machine that the request has named.
    pub(crate) fn rename(&mut self, text: &str) -> Result<(), BackupError> {
        let named: Vec<_> = self.named.iter().filter(|(kind, _)| *kind != Kind::Checkpoint).cloned().collect();
        let [(kind, name)] = &named[..] else {
            return Err(BackupError::Rename(format!("{} objects that have a name are chosen", named.len())));
        };
        if matches!(kind, Kind::Template | Kind::Tag) {
            // The new template needs none of the image's other names.
            self.objects.retain(|object| object.item.kind == *kind && object.item.name == *name);
        }

        // If the backup lacks the object, it is among the gaps.
        if let Some(object) = self.objects.iter_mut().find(|object| object.item.kind == *kind && object.item.name == *name) {
            rename(object, text).map_err(BackupError::Rename)?;
            self.named.insert((object.item.kind, object.item.name.clone()));
        }
        Ok(())
    }
}

impl Needs {
    fn add(&mut self, Object { item, record }: &Object) {
        let Some(tenant) = &item.tenant else { return };
        let history: Option<History> = match record {
            Record::Template(_) | Record::Tag(_) => {
                self.images.extend(item.images.first().map(|image| (tenant.clone(), *image)));
                return;
            }
            Record::Secret(..) => {
                self.authorities.insert(tenant.clone());
                return;
            }
            Record::Value(key, value) => {
                self.templates.extend(templates_of_snapshot(tenant, key, value.expose()));
                return;
            }
            Record::Paused(_, text) => {
                let Ok(record) = serde_json::from_str::<MachineRecord>(text.expose()) else { return };
                self.add_volumes(tenant, &record);
                self.add_networks(tenant, &record);
                record.history
            }
            Record::Checkpoint(_, checkpoint) => {
                if let Some(record) = decode_record(&checkpoint.history) {
                    self.add_networks(tenant, &record);
                    if is_from_backup(&checkpoint.history) {
                        self.add_volumes(tenant, &record);
                    }
                }
                serde_json::from_str(checkpoint.history.expose()).ok().flatten()
            }
            _ => return,
        };

        self.authorities.insert(tenant.clone());
        self.claims.insert(tenant.clone());
        self.bases.extend(history.iter().flat_map(|history| node::history::bases(tenant, history)).map(|id| id.to_string()));
    }

    fn add_volumes(&mut self, tenant: &Tenant, machine: &MachineRecord) {
        let written = machine.written_versions.keys().filter_map(|name| FullName::parse_of(name, tenant).ok());
        self.volumes.extend(written.map(|name| name.to_string()));
    }

    fn add_networks(&mut self, tenant: &Tenant, machine: &MachineRecord) {
        self.networks.extend(machine.terms.networks.iter().map(|join| (tenant.clone(), record_key(&join.name))));
    }

    fn includes(&self, Object { item, record }: &Object) -> bool {
        let Some(tenant) = &item.tenant else { return false };
        let has_image = item.images.first().is_some_and(|image| self.images.contains(&(tenant.clone(), *image)));
        match record {
            Record::Tag(_) => has_image,
            Record::Template(name) => {
                has_image && catalog::Kind::of(name).is_generated()
                    || self.templates.contains(&FullName { tenant: tenant.clone(), name: name.clone() })
            }
            Record::Volume(..) => self.volumes.contains(&item.name),
            Record::Checkpoint(..) => self.bases.contains(&item.name),
            Record::SecretsAuthority { .. } => self.authorities.contains(tenant),
            Record::Claims(_) => self.claims.contains(tenant),
            Record::Value(key, _) => self.networks.contains(&(tenant.clone(), key.clone())),
            _ => false,
        }
    }
}

/// Returns the value that a paused machine shares with the others of its group.
fn group_of(object: &Object) -> Option<Uuid> {
    let Record::Paused(_, text) = &object.record else { return None };
    serde_json::from_str::<MachineRecord>(text.expose()).ok()?.paused_with
}

/// Renames an object within its tenant, or returns the reason why that is impossible.
fn rename(Object { item, record }: &mut Object, text: &str) -> Result<(), String> {
    let tenant = item.tenant.clone().unwrap_or_default();
    let new = FullName::parse_of(text, &tenant).map_err(|error| error.to_string())?;
    if new.tenant != tenant {
        return Err(format!("the object must stay in tenant {tenant}"));
    }

    match record {
        Record::Template(_) | Record::Tag(_) => {
            if catalog::Kind::of(&new.name) != catalog::Kind::Template {
                return Err(format!("{new} has the form of the names that farfork generates"));
            }
            item.kind = Kind::Template;
            item.name = new.to_string();
            *record = Record::Template(new.name);
        }
        Record::Volume(..) => {
            // The original may still exist, and its token must not open the copy.
            item.name = new.to_string();
            *record = Record::Volume(new.name, VolumeRecord { id: Uuid::now_v7(), token: generate_secret() });
        }
        Record::Paused(_, stored) => {
            machine_name(text, &tenant).map_err(|error| error.to_string())?;
            *stored = machine_record::with_name(stored, &new.name).ok_or("the machine's record is invalid")?;
        }
        _ => return Err(format!("{} {} cannot be renamed", item.kind, item.name)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::MachineId;

    use super::*;
    use crate::manifest::Machine;

    #[test]
    fn paused_machine_brings_its_volume_and_its_network_along() {
        let id = MachineId::from_uuid(Uuid::from_u128(0xaaaa));
        let record = serde_json::json!({
            "id": id, "tenant": "default", "secret": "", "created_unix_ms": 0, "memory_bytes": 0, "vcpus": 1,
            "terms": { "networks": [{ "name": "back" }] },
            "is_connected": false, "written_versions": { "data": Digest::of(b"version") },
        });
        let object = |kind, name: String, record| Object {
            item: Item { kind, tenant: Some(Tenant::default()), name, images: Vec::new(), parts: Vec::new() },
            record,
        };
        let volume = |name: &str| {
            let record = VolumeRecord { id: Uuid::nil(), token: generate_secret() };
            object(Kind::Volume, name.to_owned(), Record::Volume(FullName::parse(name).unwrap().name, record))
        };
        let machine = object(Kind::Paused, id.to_string(), Record::Paused(id, record.to_string().into()));
        let network = |name| object(Kind::Record, record_key(name), Record::Value(record_key(name), String::new().into()));
        let objects = vec![volume("other"), volume("data"), network("back"), machine, network("other")];

        let filter = Filter { tenant: None, only: &[id.to_string()], machines: &Machines::new() };
        let selection = filter.select(objects.clone(), Vec::new()).unwrap();
        assert_eq!(selection.objects, objects[1..4]);
        assert!(selection.is_required(&objects[1].item) && !selection.is_required(&objects[0].item));
    }

    #[test]
    fn paused_machine_brings_its_group_along() {
        let machine = |number: u128, group: Option<u128>| {
            let id = MachineId::from_uuid(Uuid::from_u128(number));
            let record = serde_json::json!({
                "id": id, "tenant": "default", "secret": "", "created_unix_ms": 0, "memory_bytes": 0, "vcpus": 1,
                "terms": {}, "is_connected": false, "paused_with": group.map(Uuid::from_u128),
            });
            let tenant = Some(Tenant::default());
            let item = Item { kind: Kind::Paused, tenant, name: id.to_string(), images: Vec::new(), parts: Vec::new() };
            Object { item, record: Record::Paused(id, record.to_string().into()) }
        };
        let objects = vec![machine(1, Some(7)), machine(2, Some(7)), machine(3, Some(8)), machine(4, None), machine(5, None)];

        for (named, expected) in [(1, 0..2), (3, 3..4)] {
            let filter = Filter { tenant: None, only: &[objects[named].item.name.clone()], machines: &Machines::new() };
            assert_eq!(filter.select(objects.clone(), Vec::new()).unwrap().objects, objects[expected]);
        }
    }

    #[test]
    fn every_way_to_choose_an_object_names_its_gaps() {
        let team: Tenant = "team".parse().unwrap();
        let id = MachineId::from_uuid(Uuid::from_u128(0xaaaa));
        let paused = id.to_string();
        let checkpoint = Uuid::from_u128(0xbbbb).to_string();
        let machine = Machine { id, tenant: team.clone(), name: Some("work".to_owned()) };
        let machines = Machines::from([(paused.clone(), machine.clone()), (checkpoint.clone(), machine)]);
        let gap = |kind, tenant: &Tenant, name: &str| Gap {
            kind,
            tenant: Some(tenant.clone()),
            name: name.to_owned(),
            cause: String::new(),
        };

        for (tenant, only, expected) in [
            (None, "", "volume paused checkpoint"),
            (None, "data", "volume"),
            (None, "volume:default/data", "volume"),
            (None, "team/work", "paused checkpoint"),
            (None, "aaaa", "paused checkpoint"),
            (None, "data bbbb", "volume checkpoint"),
            (Some(&team), "", "paused checkpoint"),
            (Some(&team), "paused:work", "paused"),
        ] {
            let gaps = vec![
                gap(Kind::Volume, &Tenant::default(), "data"),
                gap(Kind::Paused, &team, &paused),
                gap(Kind::Checkpoint, &team, &checkpoint),
            ];
            let only: Vec<String> = only.split_whitespace().map(str::to_owned).collect();
            let selection = Filter { tenant, only: &only, machines: &machines }.select(Vec::new(), gaps).unwrap();
            let kinds: Vec<String> = selection.gaps.into_iter().map(|gap| gap.kind).collect();
            assert_eq!(kinds.join(" "), expected, "{tenant:?} {only:?}");
        }
    }
}
