//! The stored record of a paused machine. It is edited as JSON, so that fields of a newer version are kept.

use api::rules::{NAME_LABEL, is_machine_name};
use serde_json::{Map, Value};
use types::{Name, Secret};

/// The field that keeps a machine from being resumed.
const IS_HELD: &str = "is_held";

pub(crate) fn name(record: &Secret) -> Option<String> {
    let record: Value = serde_json::from_str(record.expose()).ok()?;
    let label = record["terms"]["labels"][NAME_LABEL].as_str()?;
    // Before machines had names, the label could have any value.
    (Name::parse(label).is_ok() && is_machine_name(label)).then(|| label.to_owned())
}

pub(crate) fn is_held(record: &Secret) -> bool {
    serde_json::from_str::<Value>(record.expose()).is_ok_and(|record| record[IS_HELD] == true)
}

/// Returns the record with another name, or `None` if it is invalid.
pub(crate) fn with_name(record: &Secret, name: &Name) -> Option<Secret> {
    let mut record: Value = serde_json::from_str(record.expose()).ok()?;
    record.pointer_mut("/terms/labels")?.as_object_mut()?.insert(NAME_LABEL.to_owned(), name.as_str().into());
    Some(record.to_string().into())
}

/// Returns the record as held or released, or `None` if it is invalid. A restored machine does not expire.
pub(crate) fn with_hold(record: &Secret, is_held: bool) -> Option<Secret> {
    let mut fields: Map<String, Value> = serde_json::from_str(record.expose()).ok()?;
    fields.insert(IS_HELD.to_owned(), is_held.into());
    fields.remove("paused_until_unix_ms");
    Some(Value::Object(fields).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_machine_does_not_expire() {
        let restored = with_hold(&r#"{"paused_until_unix_ms": 1}"#.to_owned().into(), true).unwrap();
        assert!(is_held(&restored) && !restored.expose().contains("paused_until"));
    }
}
