//! Formats of the Raft log, and the encoding of the state.
//!
//! | format | adds | a state is encoded as |
//! |---|---|---|
//! | 1 | | its other fields |
//! | 2 | paused machines | those, the byte 2, and the paused machines |
//! | 3 | volumes | those, the byte 3, the paused machines, and the volumes |
//! | 4 | checkpoints, claims, handovers | those, the byte 4, the paused machines, the volumes, and the histories |
//! | 5 | quotas, secrets | those, the byte 5, the parts of format 4, and the tenants |
//! | 6 | trimming, later copies of outputs, outputs of stopped tasks, restores, pools, records | those, the byte 6, the parts of format 5, those copies, the last recovery, the pools, and the records |
//! | 7 | the removal of idempotency keys; copies and checkpoints of machines that write to volumes; steps of groups; builds by `submit` users | those, the byte 7, the parts of format 6, the versions of those checkpoints, and the tenants with such builds |
//!
//! A state is written in the oldest format that can hold it. It must come last in any encoding that contains one.

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use types::NodeId;

use super::{Histories, Node, NodeFacts, Pools, State, Tenants, Volumes};

/// Name of the node label that gives the newest format that the node can read. A node without the label reads only format 1.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The format of the first release.
const FIRST: u8 = 1;
/// The first format with paused machines.
pub const WITH_PAUSED: u8 = 2;
/// The first format with volumes.
pub const WITH_VOLUMES: u8 = 3;
/// The first format with checkpoints, claims and handovers.
pub const WITH_HISTORIES: u8 = 4;
/// The first format with quotas and secrets.
pub const WITH_TENANTS: u8 = 5;
/// The first format with the steps of the catalog.
pub const WITH_CATALOG: u8 = 6;
/// The first format that removes idempotency keys. Nodes that read it also let machines wait for the capacity of tasks,
/// keep the copies of related images together, and fork the images of machines that write to volumes.
pub const WITH_KEY_REMOVAL: u8 = 7;
/// The newest format, which this version announces.
pub const NEWEST: u8 = WITH_KEY_REMOVAL;

impl State {
    /// Returns the oldest format that can hold this state. A node that does not read it cannot replicate the log.
    #[must_use]
    pub fn format(&self) -> u8 {
        if self.has_format_7_entries {
            WITH_KEY_REMOVAL
        } else if !self.output_copies.is_empty()
            || self.recovered_by.is_some()
            || self.pools != Pools::default()
            || !self.records.values.is_empty()
        {
            WITH_CATALOG
        } else if self.tenants != Tenants::default() {
            WITH_TENANTS
        } else if self.histories != Histories::default() {
            WITH_HISTORIES
        } else if self.volumes != Volumes::default() {
            WITH_VOLUMES
        } else if !self.paused.is_empty() {
            WITH_PAUSED
        } else {
            FIRST
        }
    }

    /// Returns a node that cannot read log entries of this format, if there is one.
    #[must_use]
    pub fn node_older_than(&self, format: u8) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| !node.reads(format)).map(|(id, _)| *id)
    }
}

impl Node {
    /// Returns whether the node can read log entries of this format.
    #[must_use]
    pub fn reads(&self, format: u8) -> bool {
        self.facts.reads(format)
    }
}

impl NodeFacts {
    /// Like [`Node::reads`], for a node that may not be registered.
    #[must_use]
    pub fn reads(&self, format: u8) -> bool {
        format <= self.labels.get(LOG_FORMAT).and_then(|text| text.parse().ok()).unwrap_or(FIRST)
    }
}

/// The fields of format 1.
#[derive(Serialize)]
struct Borrowed<'a>(#[serde(serialize_with = "State::serialize")] &'a State);

#[derive(Deserialize)]
struct Owned(#[serde(deserialize_with = "State::deserialize")] State);

impl Serialize for State {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { paused, volumes, histories, tenants, output_copies, recovered_by, pools, records, .. } = self;
        let first = Borrowed(self);

        match self.format() {
            FIRST => (first,).serialize(to),
            WITH_PAUSED => (first, WITH_PAUSED, paused).serialize(to),
            WITH_VOLUMES => (first, WITH_VOLUMES, paused, volumes).serialize(to),
            WITH_HISTORIES => (first, WITH_HISTORIES, paused, volumes, histories).serialize(to),
            WITH_TENANTS => (first, WITH_TENANTS, paused, volumes, histories, tenants).serialize(to),
            WITH_CATALOG => {
                (first, WITH_CATALOG, paused, volumes, histories, tenants, output_copies, recovered_by, pools, records)
                    .serialize(to)
            }
            format => {
                let added = (&volumes.checkpointed, &tenants.submit_builds);
                (first, format, paused, volumes, histories, tenants, output_copies, recovered_by, pools, records, added)
                    .serialize(to)
            }
        }
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(11, Parts)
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
        if !(WITH_PAUSED..=NEWEST).contains(&format) {
            return Err(Error::custom(format!("unsupported state format {format}")));
        }
        state.paused = parts.next_element()?.ok_or_else(|| Error::invalid_length(2, &self))?;
        if format >= WITH_VOLUMES {
            state.volumes = parts.next_element()?.ok_or_else(|| Error::invalid_length(3, &self))?;
        }
        if format >= WITH_HISTORIES {
            state.histories = parts.next_element()?.ok_or_else(|| Error::invalid_length(4, &self))?;
        }
        if format >= WITH_TENANTS {
            state.tenants = parts.next_element()?.ok_or_else(|| Error::invalid_length(5, &self))?;
        }
        if format >= WITH_CATALOG {
            state.output_copies = parts.next_element()?.ok_or_else(|| Error::invalid_length(6, &self))?;
            state.recovered_by = parts.next_element()?.ok_or_else(|| Error::invalid_length(7, &self))?;
            state.pools = parts.next_element()?.ok_or_else(|| Error::invalid_length(8, &self))?;
            state.records = parts.next_element()?.ok_or_else(|| Error::invalid_length(9, &self))?;
        }
        if format >= WITH_KEY_REMOVAL {
            let (checkpointed, submit_builds) = parts.next_element()?.ok_or_else(|| Error::invalid_length(10, &self))?;
            state.volumes.checkpointed = checkpointed;
            state.tenants.submit_builds = submit_builds;
            state.has_format_7_entries = true;
        }
        Ok(state)
    }
}
