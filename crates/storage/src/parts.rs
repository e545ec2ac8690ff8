//! Templates that are parts of other objects. Removing such a template alone would break its object.

use api::ErrorCode;
use api::rules::{DOCKER_IMAGE_RECORDS, GROUP_SNAPSHOT_RECORDS};
use control::State;
use control::catalog::{Kind, names};
use membership::{Membership, OperationError};
use serde_json::Value;
use store::Store;
use types::{FullName, Secret};

use crate::saved::SavedMachine;
use crate::standby::Save;

/// Checks that no other object needs a template.
pub(crate) fn check_not_a_part(state: &State, name: &FullName) -> Result<(), OperationError> {
    let (whole, remedy) = if let Some(id) = names::paused_machine(&name.name).filter(|id| state.paused.contains_key(id)) {
        (format!("paused machine {id}"), "remove the machine with `farfork rm`")
    } else if let Some(snapshot) = group_snapshot_of(state, name) {
        (format!("the group's snapshot {snapshot}"), "remove the whole snapshot with `farfork network snapshots rm`")
    } else if is_of_docker_image(state, name) {
        ("a Docker image".to_owned(), "remove the image with `docker rmi`")
    } else if let Some(tag) = tag_of(state, name) {
        (format!("template {tag}"), "remove that template first")
    } else {
        return Ok(());
    };
    Err(OperationError::new(ErrorCode::Refused, format!("{name} is part of {whole}"), remedy))
}

/// Checks that a name is not the image of a machine that is paused or saved only on this node.
pub(crate) fn check_not_saved(store: &Store, name: &FullName) -> Result<(), OperationError> {
    let Some(id) = names::paused_machine(&name.name) else { return Ok(()) };
    let message = if SavedMachine::owns(store, name) {
        format!("{name} is part of paused machine {id}")
    } else if Save::owns(store, name) {
        format!("{name} is the last save of machine {id}")
    } else {
        return Ok(());
    };
    Err(OperationError::new(ErrorCode::Refused, message, "remove the machine with `farfork rm`"))
}

/// The templates of a group's snapshot are named `SNAPSHOT.SUFFIX.INDEX`, and its record has the suffix.
fn group_snapshot_of<'a>(state: &State, name: &'a FullName) -> Option<&'a str> {
    let (rest, index) = name.name.as_str().rsplit_once('.')?;
    let (snapshot, suffix) = rest.rsplit_once('.')?;
    let record = decode(state.records.values.get(&(name.tenant.clone(), format!("{GROUP_SNAPSHOT_RECORDS}{snapshot}")))?);

    let has_member = record["members"].get(index.parse::<usize>().ok()?).is_some();
    (has_member && record["suffix"] == suffix).then_some(snapshot)
}

fn is_of_docker_image(state: &State, name: &FullName) -> bool {
    // Clients write these records, so they protect only templates that have the names of Docker's.
    let own = name.name.as_str();
    let quoted = format!("{own}\"");
    let mut images = state.records.with_prefix(&name.tenant, DOCKER_IMAGE_RECORDS);
    own.starts_with("docker.") && images.any(|(_, record)| record.expose().contains(&quoted))
}

/// Returns a tag of an SDK's build or snapshot. Nodes store the image only under its generated name.
fn tag_of(state: &State, name: &FullName) -> Option<String> {
    let digest = Membership::template(state, name).filter(|_| Kind::of(&name.name).is_generated())?;
    let tag = state.templates.names_of(&name.tenant, digest).find(|other| Kind::of(other) == Kind::Template)?;
    Some(tag.to_string())
}

fn decode(record: &Secret) -> Value {
    serde_json::from_str(record.expose()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use types::Tenant;

    use super::*;

    #[test]
    fn only_the_templates_that_a_record_lists_are_parts() {
        let mut state = State::default();
        for (key, value) in [
            ("farfork.group-snapshot/my.shop", r#"{"suffix": "0a1b", "members": [{}, {}]}"#),
            ("docker/1/image/1", r#"{"template": "docker.image.one"}"#),
            ("docker/1/image/2", r#"{"template": "base"}"#),
        ] {
            state.records.values.insert((Tenant::default(), key.to_owned()), Arc::new(Secret::from(value.to_owned())));
        }

        for (name, is_part) in [
            ("my.shop.0a1b.0", true),
            ("my.shop.0a1b.1", true),
            ("my.shop.0a1b.2", false),
            ("my.shop.ffff.0", false),
            ("team/my.shop.0a1b.0", false),
            ("docker.image.one", true),
            ("docker.image.on", false),
            ("base", false),
        ] {
            assert_eq!(check_not_a_part(&state, &FullName::parse(name).unwrap()).is_err(), is_part, "{name}");
        }
    }
}
