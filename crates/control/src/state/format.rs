//! Formats of the Raft log, and the encoding of the state.
//!
//! | format | adds | a state is encoded as |
//! |---|---|---|
//! | 1 | | its other fields |
//! | 2 | paused machines | those, the byte 2, and the paused machines |
//! | 3 | volumes | those, the byte 3, the paused machines, and the volumes |
//!
//! A state is written in the oldest format that can hold it. It must come last in any encoding that contains one.

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use types::NodeId;

use super::{State, Volumes};

/// Name of the node label that gives the newest format that the node can read. A node without the label reads only format 1.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The first format with paused machines.
pub const WITH_PAUSED: u8 = 2;
/// The first format with volumes, and the newest one.
pub const WITH_VOLUMES: u8 = 3;

impl State {
    /// Returns a node that cannot read log entries of this format, if there is one.
    #[must_use]
    pub fn node_older_than(&self, format: u8) -> Option<NodeId> {
        let newest = |label: Option<&String>| label.and_then(|text| text.parse().ok()).unwrap_or(1);
        self.nodes.iter().find(|(_, node)| format > newest(node.facts.labels.get(LOG_FORMAT))).map(|(id, _)| *id)
    }
}

/// The fields of format 1.
#[derive(Serialize)]
struct Borrowed<'a>(#[serde(serialize_with = "State::serialize")] &'a State);

#[derive(Deserialize)]
struct Owned(#[serde(deserialize_with = "State::deserialize")] State);

impl Serialize for State {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if self.volumes != Volumes::default() {
            (Borrowed(self), WITH_VOLUMES, &self.paused, &self.volumes).serialize(to)
        } else if self.paused.is_empty() {
            (Borrowed(self),).serialize(to)
        } else {
            (Borrowed(self), WITH_PAUSED, &self.paused).serialize(to)
        }
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(4, Parts)
    }
}

struct Parts;

impl<'de> Visitor<'de> for Parts {
    type Value = State;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a cluster's state")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<State, A::Error> {
        let Owned(mut state) = parts.next_element()?.ok_or_else(|| Error::invalid_length(0, &self))?;
        // Reading a byte can fail only at the end of the input.
        let Ok(Some(format)) = parts.next_element::<u8>() else { return Ok(state) };
        if !(WITH_PAUSED..=WITH_VOLUMES).contains(&format) {
            return Err(Error::custom(format!("unsupported state format {format}")));
        }
        state.paused = parts.next_element()?.ok_or_else(|| Error::invalid_length(2, &self))?;
        if format == WITH_VOLUMES {
            state.volumes = parts.next_element()?.ok_or_else(|| Error::invalid_length(3, &self))?;
        }
        Ok(state)
    }
}
