//! The user and group IDs under which a node that runs as root starts its workers and the helpers of builds.

use std::ops::Range;
use std::sync::LazyLock;

/// IDs of workers. They lie above regular accounts and the subordinate IDs that useradd assigns, and below 2^31, since some
/// programs treat higher IDs as negative.
const WORKERS: Range<u32> = 0x6000_0000..0x8000_0000;
/// IDs of helpers.
const HELPERS: Range<u32> = 0x5F00_0000..WORKERS.start;
/// IDs for both in a user namespace that lacks those above. A rootless container usually has 65,536 IDs, of which its accounts
/// take the lowest and the highest.
const IN_CONTAINERS: Range<u32> = 20_000..60_000;
/// Number of IDs reserved for each worker pool. A pool that has started more workers than this reuses IDs.
const UIDS_OF_POOL: u32 = 1 << 20;
/// Number of pools that can have distinct IDs.
const POOLS: u32 = (WORKERS.end - WORKERS.start) / UIDS_OF_POOL;

static AVAILABLE: LazyLock<Available> = LazyLock::new(|| {
    match (std::fs::read_to_string("/proc/self/uid_map"), std::fs::read_to_string("/proc/self/gid_map")) {
        (Ok(users), Ok(groups)) => Available::in_namespace(&users, &groups),
        // If these IDs do not exist, changing the user fails, so no process keeps root's ID by accident.
        _ => Available::ALL,
    }
});

/// Returns the ID for the build helpers of the tenant with this hash.
#[must_use]
pub fn uid_of_helper(tenant_hash: u32) -> u32 {
    nth(&AVAILABLE.helpers, tenant_hash)
}

/// Returns the ID for a worker. Pools of two nodes on one host share IDs in 1 of 512 cases, and IDs repeat sooner in a rootless
/// container. Namespaces still separate the workers then.
pub(crate) fn uid_of_worker(pool: u32, worker: u64) -> u32 {
    nth(&AVAILABLE.workers, worker_index(pool, worker))
}

/// Returns the ID for the router: the last of a pool, which workers reach last.
pub(super) fn uid_of_router() -> u32 {
    uid_of_worker(0, (UIDS_OF_POOL - 1).into())
}

fn worker_index(pool: u32, worker: u64) -> u32 {
    // Multiply the PID by 37, so that nodes with consecutive PIDs get different ID ranges even if each has several pools.
    let share = std::process::id().wrapping_mul(37).wrapping_add(pool) % POOLS;
    share * UIDS_OF_POOL + u32::try_from(worker % u64::from(UIDS_OF_POOL)).expect("below 2^20")
}

/// Returns the ID at `index`, wrapping around. Without any, a process keeps the node's ID, as it does on an unprivileged node.
fn nth(ids: &Range<u32>, index: u32) -> u32 {
    if ids.is_empty() { 0 } else { ids.start + index % (ids.end - ids.start) }
}

/// The IDs that exist in this process's user namespace, both as users and as groups.
#[derive(Debug, PartialEq, Eq)]
struct Available {
    helpers: Range<u32>,
    workers: Range<u32>,
}

impl Available {
    const ALL: Self = Self { helpers: HELPERS, workers: WORKERS };

    fn in_namespace(uid_map: &str, gid_map: &str) -> Self {
        let mapped = |wanted: &Range<u32>| longest_mapped(gid_map, &longest_mapped(uid_map, wanted));
        let all = HELPERS.start..WORKERS.end;
        if mapped(&all) == all {
            return Self::ALL;
        }

        let ids = mapped(&IN_CONTAINERS);
        let first_worker = ids.start + (ids.end - ids.start) / 4;
        Self { helpers: ids.start..first_worker, workers: first_worker..ids.end }
    }
}

/// Returns the longest part of `wanted` that one line of an ID map covers (user_namespaces(7)).
fn longest_mapped(map: &str, wanted: &Range<u32>) -> Range<u32> {
    let overlap = |line: &str| {
        let mut fields = line.split_whitespace();
        let first: u32 = fields.next()?.parse().ok()?;
        let count: u32 = fields.nth(1)?.parse().ok()?;
        Some(first.max(wanted.start)..first.saturating_add(count).min(wanted.end))
    };
    map.lines().filter_map(overlap).filter(|ids| ids.start < ids.end).max_by_key(|ids| ids.end - ids.start).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn live_workers_have_distinct_uids() {
        let mut uids = BTreeSet::new();
        for pool in 0..POOLS {
            for worker in [0, 1, 77, u64::from(UIDS_OF_POOL) - 1] {
                let uid = nth(&WORKERS, worker_index(pool, worker));
                assert!(WORKERS.contains(&uid) && uids.insert(uid), "{uid}");
            }
        }
    }

    #[test]
    fn ids_exist_in_the_user_namespace() {
        let host = "         0          0 4294967295\n";
        let rootless = "0 1000 1\n1 100000 65536\n";
        assert_eq!(Available::in_namespace(host, host), Available::ALL);
        assert_eq!(Available::in_namespace(rootless, rootless), Available { helpers: 20_000..30_000, workers: 30_000..60_000 });
        assert_eq!(Available::in_namespace(host, "0 5 24000"), Available { helpers: 20_000..21_000, workers: 21_000..24_000 });

        let single = Available::in_namespace("0 1000 1", "0 1000 1");
        assert_eq!([nth(&single.helpers, 7), nth(&single.workers, 7)], [0, 0]);
    }
}
