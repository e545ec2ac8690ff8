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
//! | 8 | a checkpoint and its image in one entry | those, the byte 8, and the parts of format 7 |
//! | 9 | the owners of machines | those, the byte 9, the parts of format 7, and the owned machines |
//! | 10 | the standbys of machines | those, the byte 10, the parts of format 9, and the standbys |
//!
//! A state is always written in the newest format. It must come last in any encoding that contains one.

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{NodeFacts, State};

/// Name of the node label that gives the node's log format. The first release, with format 1, did not have it.
pub const LOG_FORMAT: &str = "farfork-log-format";
/// The format of this build. All running nodes of a cluster have the same format.
pub const NEWEST: u8 = WITH_STANDBYS;
/// The remedy for a node whose format differs from its cluster's.
pub const UPGRADE_ALL_NODES: &str = "give all nodes the same version of farfork: pause all machines unless the nodes preserve them, \
    stop all nodes, replace the program, and start them";

const FIRST: u8 = 1;
const WITH_PAUSED: u8 = 2;
const WITH_VOLUMES: u8 = 3;
const WITH_HISTORIES: u8 = 4;
const WITH_TENANTS: u8 = 5;
pub(crate) const WITH_CATALOG: u8 = 6;
pub(crate) const WITH_KEY_REMOVAL: u8 = 7;
pub(crate) const WITH_OWNERS: u8 = 9;
const WITH_STANDBYS: u8 = 10;

impl State {
    /// Returns whether all nodes have registered with at least this format. The rules that a format has added apply only from then
    /// on, so that replaying an old log gives the state that its writers had.
    pub(crate) fn follows_rules_of(&self, format: u8) -> bool {
        self.nodes.values().all(|node| node.facts.log_format() >= format)
    }
}

impl NodeFacts {
    /// Returns the node's log format.
    #[must_use]
    pub fn log_format(&self) -> u8 {
        self.labels.get(LOG_FORMAT).and_then(|text| text.parse().ok()).unwrap_or(FIRST)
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
        let added = (&volumes.checkpointed, &tenants.submit_builds);

        (
            Borrowed(self),
            NEWEST,
            paused,
            volumes,
            histories,
            tenants,
            output_copies,
            recovered_by,
            pools,
            records,
            added,
            &self.owned,
            (&self.protections, &volumes.displaced),
        )
            .serialize(to)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(13, Parts)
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
        }
        if format >= WITH_OWNERS {
            state.owned = parts.next_element()?.ok_or_else(|| Error::invalid_length(11, &self))?;
        }
        if format >= WITH_STANDBYS {
            let (protections, displaced) = parts.next_element()?.ok_or_else(|| Error::invalid_length(12, &self))?;
            state.protections = protections;
            state.volumes.displaced = displaced;
        }
        Ok(state)
    }
}
