//! The cgroups of a node's machines.

use vm::jail::cgroup::Groups;

use crate::DataDirectory;

/// Opens the node's cgroups and returns their name, or `None` if cgroups are unavailable.
pub(super) fn open(data: &DataDirectory) -> Option<String> {
    let name = groups_of(data);
    match Groups::open(&name) {
        Ok(_) => Some(name),
        Err(error) => {
            tracing::warn!(%error, remedy = error.remedy(), "cgroups are unavailable: workers are limited by rlimits only");
            None
        }
    }
}

/// Returns the name of a node's cgroups: the last 12 hex digits of the node ID. The leading digits are a timestamp, which nodes
/// may share.
fn groups_of(data: &DataDirectory) -> String {
    data.node().simple().to_string().split_off(20)
}

/// Removes the cgroups of a node that was killed and will not start again.
pub fn remove_groups(data: &DataDirectory) {
    // If cgroups are unavailable, there is nothing to remove.
    if let Ok(groups) = Groups::open(&groups_of(data)) {
        groups.close();
    }
}
