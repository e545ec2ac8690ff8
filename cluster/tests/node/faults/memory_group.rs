//! A cgroup that limits the memory of a node.

use std::path::PathBuf;
use std::process::Command;

use crate::support::Node;

pub(super) struct MemoryGroup(PathBuf);

impl MemoryGroup {
    /// Returns `None` without root or cgroup v1.
    pub(super) fn new(limit: &str) -> Option<Self> {
        // A node would leave a cgroup whose name begins with `farfork-`, taking it for that of another node.
        let group = Self(format!("/sys/fs/cgroup/memory/test-of-farfork-{}", uuid::Uuid::now_v7().simple()).into());
        let is_made =
            std::fs::create_dir(&group.0).is_ok() && std::fs::write(group.0.join("memory.limit_in_bytes"), limit).is_ok();
        is_made.then_some(group)
    }

    /// Moves the node into this cgroup, which is then charged for the node's new allocations.
    pub(super) fn add(&self, node: &Node) {
        std::fs::write(self.0.join("cgroup.procs"), node.pid().as_raw_pid().to_string()).unwrap();
    }

    /// Returns a command that runs its arguments in this cgroup. A node that starts there knows the limit.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]).arg(&self.0);
        command
    }
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // The cgroup can be removed once its node has exited.
        std::fs::remove_dir(&self.0).unwrap_or_default();
    }
}
