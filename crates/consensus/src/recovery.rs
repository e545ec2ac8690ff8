//! Reads the log of a stopped member, and writes the log of a new cluster that continues its state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use control::{State, apply};
use openraft::type_config::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};
use openraft::{BasicNode, EntryPayload, Membership};
use types::NodeId;

use super::log::{COMMITTED, PURGED, VOTE};
use super::machine::{Applied, SNAPSHOT};
use super::{Disk, DiskError, Member, Types};

/// Number of bytes of entries that are read at once.
const BATCH_BYTES: usize = 8 << 20;

/// Everything that one member's log has.
pub struct Replayed {
    /// The state after the last entry.
    pub state: State,
    /// The members of Raft at that entry.
    pub members: BTreeSet<NodeId>,
    last: LogIdOf<Types>,
    vote: VoteOf<Types>,
}

impl Replayed {
    /// Applies all entries, also those that are not known to be committed: a follower learns of a commit after the client does.
    /// Returns `None` if the log is empty.
    ///
    /// # Errors
    /// Fails if the log is damaged or cannot be read.
    pub fn read(disk: &Disk) -> Result<Option<Self>, DiskError> {
        let Applied { mut last, membership, state } = disk.record(SNAPSHOT)?.unwrap_or_default();
        let (mut state, mut membership) = (Arc::unwrap_or_clone(state), membership.membership().clone());
        loop {
            let next = last.map_or(0, |last| last.index + 1);
            let entries: Vec<EntryOf<Types>> = disk.entries(next, u64::MAX, BATCH_BYTES)?;
            match entries.first() {
                None => break,
                Some(first) if first.log_id.index != next => {
                    return Err(DiskError::Damaged { what: format!("entry {next} is missing") });
                }
                Some(_) => {}
            }
            for entry in entries {
                last = Some(entry.log_id);
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Normal(entry) => drop(apply(&mut state, &entry)),
                    EntryPayload::Membership(changed) => membership = changed,
                }
            }
        }
        let members = membership.nodes().map(|(member, _)| member.0).collect();
        Ok(last.zip(disk.record(VOTE)?).map(|(last, vote)| Self { state, members, last, vote }))
    }

    /// Returns the term and the index of the last entry.
    #[must_use]
    pub fn last_entry(&self) -> (u64, u64) {
        (self.last.leader_id.term, self.last.index)
    }

    /// Writes the state to an empty log, of which `node` is the only member. It has no entries, so later members get a snapshot.
    ///
    /// # Errors
    /// Fails if the log cannot be written.
    ///
    /// # Panics
    /// Never: the only voter has an address.
    pub fn write(self, disk: &Disk, node: NodeId, address: &str) -> Result<(), DiskError> {
        let (voters, nodes) = (BTreeSet::from([Member(node)]), BTreeMap::from([(Member(node), BasicNode::new(address))]));
        let membership = Membership::new(vec![voters], nodes).expect("the voter has an address");
        let last = Some(self.last);
        let applied =
            Applied { last, membership: StoredMembershipOf::<Types>::new(last, membership), state: self.state.into() };
        disk.write(|writing| {
            writing.put_record(SNAPSHOT, &applied)?;
            writing.put_record(PURGED, &self.last)?;
            writing.put_record(COMMITTED, &last)?;
            writing.put_record(VOTE, &self.vote)
        })
    }
}
