//! Jobs on clusters in which some nodes cannot open the image.

use serde_json::json;

use super::{check, ended, job, results, submit_ok, with};
use crate::cluster::stage::Cluster;

#[test]
fn tasks_leave_nodes_that_cannot_open_their_image_and_failures_name_the_cause() {
    let mut cluster = Cluster::unstarted_with_fakes("jobs-unfit", 3);
    cluster.init(0);
    cluster.node_args = vec!["--fake-engine".to_owned(), "store_full=1".to_owned()];
    (1..3).for_each(|host| cluster.add_node(host, false));
    cluster.wait_for_nodes(3, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    // Each node has room for four tasks.
    let cpu_millis = std::thread::available_parallelism().unwrap().get() * 250;
    let id = submit_ok(node, &with(job(24, &["sleep", "300"]), json!({ "cpu_millis": cpu_millis, "retries": 1 })));
    ended(node, &id);
    let all = results(node, &id);
    check(&all, 24, |_, result| result["is_success"] == true);
    assert!(all.iter().any(|result| result["run"]["attempt"] == 1), "{all:?}");
    let explained = node.cli(&["explain", "warm"]).out;
    assert_eq!(explained.matches("could not open the image").count(), 2, "{explained}");

    // Without retries, the tasks that went to such a node say why they failed.
    cluster.template(0, "other");
    let request = json!({ "template": "other", "cpu_millis": cpu_millis, "retries": 0 });
    let id = submit_ok(node, &with(job(12, &["sleep", "300"]), request));
    ended(node, &id);
    let failed: Vec<_> = results(node, &id).into_iter().filter(|result| result["is_success"] == false).collect();
    assert!(!failed.is_empty() && failed.iter().all(|result| result.to_string().contains("the store is full")), "{failed:?}");
}
