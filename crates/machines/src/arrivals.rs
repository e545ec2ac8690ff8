//! Room that this node keeps for machines that are about to move here. They wait for it while they still run on their old node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use membership::capacity::{Room, RoomRequest};
use membership::{LocalNode, OperationError};
use parking_lot::Mutex;
use tokio::time::Instant;
use types::MachineId;

use crate::POLL_INTERVAL;

/// Timeout for a machine to arrive, after which its reserved room is freed.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The reserved room of each expected machine.
#[derive(Default)]
pub(crate) struct Arrivals(Mutex<BTreeMap<MachineId, Expected>>);

struct Expected {
    room: Room,
    until: Instant,
}

impl Arrivals {
    /// Waits for room, and keeps it until the machine arrives, the timeout passes, or this node stops.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        local: &LocalNode,
        id: MachineId,
        request: RoomRequest,
    ) -> Result<(), OperationError> {
        // An earlier attempt must not compete with this one.
        drop(self.take(id));

        let member = Arc::clone(local.member()?);
        let room = member.reserve_or_request(request, || local.service().machines().taken()).await?;
        self.0.lock().insert(id, Expected { room, until: Instant::now() + ARRIVAL_TIMEOUT });

        let this = Arc::clone(self);
        tokio::spawn(async move {
            while this.keep_or_expire(id, member.capacity.is_closed()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });

        Ok(())
    }

    /// Returns the room that was kept for a machine, if any.
    pub(crate) fn take(&self, id: MachineId) -> Option<Room> {
        self.0.lock().remove(&id).map(|expected| expected.room)
    }

    /// Frees a machine's room if it is due. Returns whether the room is still kept.
    fn keep_or_expire(&self, id: MachineId, is_stopping: bool) -> bool {
        let mut machines = self.0.lock();
        let is_kept = !is_stopping && machines.get(&id).is_some_and(|expected| expected.until > Instant::now());
        if !is_kept {
            machines.remove(&id);
        }
        is_kept
    }
}
