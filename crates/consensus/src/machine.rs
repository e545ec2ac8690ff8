//! The replicated state machine. The state is in memory, with a snapshot on disk. After a restart, openraft replays the entries
//! that were committed since the snapshot.

use std::io;
use std::sync::Arc;

use control::{CommandResponse, State, apply};
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use super::{Disk, DiskError, EntryResult, Types};

pub(crate) const SNAPSHOT: &str = "snapshot";

/// The state machine. Clones share one state.
#[derive(Clone)]
pub struct StateMachine {
    disk: Disk,
    applied: Arc<RwLock<Applied>>,
    /// Held while writing a snapshot, so that an older snapshot never replaces a newer one.
    snapshot_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The cluster state, together with the ID of the last log entry that was applied to it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) last: Option<LogIdOf<Types>>,
    pub(crate) membership: StoredMembershipOf<Types>,
    pub(crate) state: Arc<State>,
}

impl StateMachine {
    /// Loads the last snapshot, or starts with an empty state if there is none.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn open(disk: Disk) -> Result<Self, DiskError> {
        let applied: Applied = disk.record(SNAPSHOT)?.unwrap_or_default();
        Ok(Self { disk, applied: Arc::new(RwLock::new(applied)), snapshot_lock: Arc::default() })
    }

    /// Returns an immutable view of the current state. Entries that are applied later do not affect the view.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.applied().state)
    }

    /// Returns the current state, and the index of the last entry applied to it.
    #[must_use]
    pub fn state_and_index(&self) -> (Arc<State>, Option<u64>) {
        let applied = self.applied();
        (applied.state, applied.last.map(|last| last.index))
    }

    fn applied(&self) -> Applied {
        self.applied.read().clone()
    }

    /// Writes a snapshot, unless the snapshot on disk is at least as recent.
    async fn save_snapshot(&self, applied: Applied) -> io::Result<()> {
        let _one_at_a_time = self.snapshot_lock.lock().await;
        let write = move |disk: &Disk| {
            let before: Option<Applied> = disk.record(SNAPSHOT)?;
            if before.is_some_and(|before| before.last >= applied.last) {
                return Ok(());
            }
            disk.write(|writing| writing.put_record(SNAPSHOT, &applied))
        };
        self.disk.run(write).await
    }
}

impl Applied {
    fn meta(&self) -> SnapshotMetaOf<Types> {
        SnapshotMetaOf::<Types> { last_log_id: self.last, last_membership: self.membership.clone() }
    }

    fn snapshot(&self) -> SnapshotOf<Types, Vec<u8>> {
        let bytes = postcard::to_vec(&*self.state).expect("postcard can encode the state");
        SnapshotOf::<Types, Vec<u8>> { meta: self.meta(), snapshot: bytes }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = self.applied();
        Ok((applied.last, applied.membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = {
                let mut applied = self.applied.write();
                applied.last = Some(entry.log_id);
                match entry.payload {
                    EntryPayload::Blank => None,
                    EntryPayload::Normal(entry) => Some(apply(Arc::make_mut(&mut applied.state), &entry)),
                    EntryPayload::Membership(membership) => {
                        applied.membership = StoredMembershipOf::<Types>::new(Some(entry.log_id), membership);
                        Some(CommandResponse::Done)
                    }
                }
            };
            if let Some(responder) = responder {
                responder.send(EntryResult(answer));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, snapshot: Vec<u8>) -> io::Result<()> {
        let state = match postcard::take_from_bytes(&snapshot) {
            Ok((state, [])) => Arc::new(state),
            Ok(_) => return Err(io::Error::new(io::ErrorKind::InvalidData, "the snapshot has trailing bytes")),
            Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        };
        let applied = Applied { last: meta.last_log_id, membership: meta.last_membership.clone(), state };
        self.save_snapshot(applied.clone()).await?;
        *self.applied.write() = applied;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Vec<u8>>>> {
        let read = self.disk.run(|disk| disk.record::<Applied>(SNAPSHOT)).await?;
        Ok(read.map(|applied| applied.snapshot()))
    }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Vec<u8>>> {
        let applied = self.applied();
        self.save_snapshot(applied.clone()).await?;
        Ok(applied.snapshot())
    }
}
