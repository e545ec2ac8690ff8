//! A node that restarts before connections to it time out.

use super::stage::Cluster;
use crate::support::{eventually, ids};

#[test]
fn first_fork_on_a_restarted_node_succeeds() {
    let mut cluster = Cluster::with_fakes("back", 2, 1);
    cluster.template(0, "warm");
    let fork = |cluster: &Cluster| ids(&cluster.node(0).json(&["fork", "warm", "--on", "node-1"])["children"]).len();
    assert_eq!(fork(&cluster), 1);
    cluster.crash(1);
    // Restart with a different capacity, so that the test can tell when the cluster has seen the restart.
    cluster.start_with(1, &["--machine-memory", "1GiB"]);
    eventually("the node is up again", || cluster.row(0, 1)["capacity"]["memory_bytes"] == 1 << 30);
    assert_eq!(fork(&cluster), 1);
}
