//! A node that is back sooner than connections to it time out.

use super::stage::Cluster;
use crate::support::{eventually, ids};

#[test]
fn the_first_fork_on_a_node_that_was_killed_and_is_back_succeeds() {
    let mut cluster = Cluster::of_fakes("back", 2, 1);
    cluster.template(0, "warm");
    let fork = |cluster: &Cluster| ids(&cluster.node(0).json(&["fork", "warm", "--on", "node-1"])["children"]).len();
    assert_eq!(fork(&cluster), 1);
    cluster.crash(1);
    // Another capacity shows that the cluster knows of this start.
    cluster.start_with(1, &["--machine-memory", "1GiB"]);
    eventually("it is back", || cluster.row(0, 1)["capacity"]["memory_bytes"] == 1 << 30);
    assert_eq!(fork(&cluster), 1);
}
