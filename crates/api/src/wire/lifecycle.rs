//! The states of a machine.

use serde::{Deserialize, Deserializer, Serialize};
use strum::{EnumString, IntoStaticStr};
use utoipa::ToSchema;

/// State in a machine's lifecycle: `running`, `pausing`, `paused`, `resuming`, `moving`, `replacing` (in a rollback or an
/// adoption) or `ended`. Later versions may add states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, EnumString, IntoStaticStr, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Lifecycle {
    /// The machine runs, and no operation is in progress.
    Running,
    /// The machine is being stopped and saved.
    Pausing,
    /// The machine is saved on disk.
    Paused,
    /// A node is starting the machine from its saved state.
    Resuming,
    /// The machine is being handed over to another node.
    Moving,
    /// The machine is part of a rollback or an adoption.
    Replacing,
    /// The machine has exited.
    Ended,
}

impl Lifecycle {
    /// Returns the state's name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Reads a state of a later version as absent.
pub(super) fn known_lifecycle<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Lifecycle>, D::Error> {
    Ok(Option::<String>::deserialize(from)?.and_then(|name| name.parse().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ClusterEvent;

    #[test]
    fn missing_or_unknown_lifecycle_is_read_as_absent() {
        let read = |text: &str| serde_json::from_str::<ClusterEvent>(text).unwrap().lifecycle;
        assert_eq!(read(r#"{"lifecycle": "pausing"}"#), Some(Lifecycle::Pausing));
        for text in ["{}", r#"{"lifecycle": null}"#, r#"{"lifecycle": "hibernating"}"#] {
            assert_eq!(read(text), None, "{text}");
        }
    }
}
