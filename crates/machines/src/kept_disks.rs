//! Finds and removes the disks that machines have left on this node. [`restarts`](crate::restarts) stores and boots them.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use control::state::{Cause, Life};
use membership::{LocalNode, OperationError};
use node::ShortId;
use node::kept::KeptDisk;
use types::{MachineId, NodeId, Tenant};

/// Time for which a disk is kept.
const TERM_MS: u64 = 24 * 3_600_000;
/// The budget of one tenant on one node. The oldest disks give way, and the newest always stays.
const DISKS_MAX: usize = 100;
const BYTES_MAX: u64 = 32 << 30;
const INTERVAL: Duration = Duration::from_secs(5);

/// Finds the disk of a caller's machine by its ID, or the end of that.
pub(crate) fn find(local: &LocalNode, caller: &Caller, given: &str) -> Option<KeptDisk> {
    let short = ShortId::parse(given).ok()?;
    let mut candidates = match short.full() {
        Some(id) => Vec::from_iter(KeptDisk::find(local.store(), MachineId::from_uuid(id))),
        None => KeptDisk::all(local.store()),
    };

    candidates.retain(|kept| short.matches(kept.record.id.as_uuid()) && caller.sees(&kept.record.tenant));
    candidates.pop().filter(|kept| candidates.is_empty() && !is_outdated(local, kept))
}

/// Returns the other node on which the log has a caller's machine ended. Only that node can have its disk.
pub(crate) fn other_node(local: &LocalNode, caller: &Caller, given: &str) -> Option<NodeId> {
    let state = local.stale_state();
    let short = ShortId::parse(given).ok()?;
    let end = membership::owned::matching(&state, caller, &short).find_map(|(_, listed)| listed.place.end())?;

    let node = state.current_id(end.node);
    let is_up = state.nodes.get(&node).is_some_and(|node| node.life == Life::Up);
    (end.cause == Cause::Exit && node != local.id() && is_up).then_some(node)
}

/// Removes the disk of a machine, if it has one.
pub(crate) async fn remove(local: &LocalNode, id: MachineId) -> Result<(), OperationError> {
    let removing = local.host().work(move |service| {
        let store = service.images().store();
        KeptDisk::find(store, id).map_or(Ok(()), |kept| kept.remove(store))
    });
    Ok(removing.await?)
}

/// Removes the disks of those of a caller's machines that have ended on this node. Returns these machines, and the other IDs.
pub(crate) async fn remove_selected(
    local: &LocalNode,
    caller: &Caller,
    ids: Vec<String>,
) -> Result<(Vec<MachineId>, Vec<String>), OperationError> {
    let machines = local.service().machines();
    let mut removed = Vec::new();
    let mut others = Vec::new();

    for given in ids {
        let is_live = machines.id_of(&given, caller.tenant()).is_ok_and(|id| machines.running(id).is_ok());
        let Some(id) = (!is_live).then(|| find(local, caller, &given)).flatten().map(|kept| kept.record.id) else {
            others.push(given);
            continue;
        };

        // A restart has the lock from its last check of the disk until its machine runs.
        let _guard = local.lock_machine(id).await;
        if machines.running(id).is_ok() {
            others.push(given);
        } else {
            remove(local, id).await?;
            removed.push(id);
        }
    }
    Ok((removed, others))
}

/// Removes the disks that are outdated or beyond the budget, until the runtime shuts down.
pub(crate) async fn run(local: Arc<LocalNode>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let machines = local.service().machines();
        let mut disks = KeptDisk::all(local.store());
        disks.retain(|kept| !machines.remains.contains(kept.record.id) && !machines.is_locked(kept.record.id));

        let mut unwanted = Vec::from_iter(disks.extract_if(.., |kept| is_outdated(&local, kept)).map(|kept| kept.record.id));
        unwanted.extend(beyond_budget(disks.iter().map(Size::of).collect(), node::now_ms()));
        for id in unwanted {
            if let Err(error) = remove(&local, id).await {
                tracing::warn!(machine = %id, %error, "cannot remove the disk of a machine that has ended; will retry");
            }
        }
    }
}

/// Returns whether a machine has continued since it has left a disk, by a rollback or from its standby.
fn is_outdated(local: &LocalNode, kept: &KeptDisk) -> bool {
    let id = kept.record.id;
    let state = local.stale_state();
    let is_elsewhere = state.owned.contains_key(&id) && !state.is_last_owner(id, local.id());
    is_elsewhere || local.machine(id).is_ok_and(|machine| machine.is_live())
}

/// The facts of a disk that count for the budget.
struct Size {
    machine: MachineId,
    tenant: Tenant,
    ended_unix_ms: u64,
    bytes: u64,
}

impl Size {
    fn of(kept: &KeptDisk) -> Self {
        let record = &kept.record;
        Self { machine: record.id, tenant: record.tenant.clone(), ended_unix_ms: kept.ended_unix_ms, bytes: kept.data_bytes }
    }
}

/// Returns the machines whose disks are too old, or beyond the budget of their tenant.
fn beyond_budget(mut disks: Vec<Size>, now_ms: u64) -> Vec<MachineId> {
    disks.sort_by_key(|disk| Reverse(disk.ended_unix_ms));

    let mut totals: HashMap<Tenant, (usize, u64)> = HashMap::new();
    let mut unwanted = Vec::new();
    for disk in disks {
        let (count, bytes) = totals.entry(disk.tenant).or_default();
        *count += 1;
        *bytes += disk.bytes;

        let is_over = *count > DISKS_MAX || *count > 1 && *bytes > BYTES_MAX;
        if is_over || now_ms.saturating_sub(disk.ended_unix_ms) >= TERM_MS {
            unwanted.push(disk.machine);
        }
    }
    unwanted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_disks_give_way_within_their_tenant() {
        let machine = |number| MachineId::from_uuid(uuid::Uuid::from_u128(number));
        let disk = |number: u128, tenant: &str, age_ms: u64, bytes| Size {
            machine: machine(number),
            tenant: tenant.parse().unwrap(),
            ended_unix_ms: TERM_MS - age_ms,
            bytes,
        };

        let disks = vec![disk(1, "a", 2, 1), disk(2, "a", 1, 2 * BYTES_MAX), disk(3, "b", 3, 1), disk(4, "b", TERM_MS, 1)];
        assert_eq!(beyond_budget(disks, TERM_MS), [machine(1), machine(4)]);

        let many = (0..=DISKS_MAX as u64).map(|age_ms| disk(age_ms.into(), "a", age_ms, 1)).collect();
        assert_eq!(beyond_budget(many, TERM_MS), [machine(DISKS_MAX as u128)]);
    }
}
