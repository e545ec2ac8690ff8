//! Recovery of a cluster that has lost its majority.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::support::{eventually, ids};

#[test]
fn real_cluster_continues_from_a_copy_of_one_voter_and_fences_the_old_members() {
    let mut cluster = Cluster::unstarted("recover", 4);
    cluster.init(0);
    (1..3).for_each(|host| cluster.add_node(host, true));
    cluster.wait_for_nodes(3, 3);
    let node = cluster.node(0);
    node.json(&["user", "add", "ann", "--tenant", "default", "--level", "submit"]);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);
    cluster.template(0, "app");
    let kept = ids(&node.json(&["fork", "app", "--on", "node-0"])["children"]).remove(0);
    node.json(&["pause", &kept]);
    // A cordoned node gets no copies.
    node.json(&["node", "cordon", "node-0"]);
    let elsewhere = ids(&node.json(&["fork", "app", "--on", "node-1"])["children"]).remove(0);
    node.json(&["pause", &elsewhere]);
    node.json(&["ls", "--paused"]);
    (0..3).for_each(|host| cluster.crash(host));
    let (original, copy) = (cluster.directory(0).join("data"), cluster.directory(3).join("data"));
    assert!(Command::new("cp").arg("-a").args([&original, &copy]).status().unwrap().success());

    let recover = |more: &[&str]| cluster.offline(3, &[&["cluster", "recover", "--output", "json"], more].concat());
    let said = recover(&[]);
    let report: Value = serde_json::from_str(&said.out).unwrap();
    assert!(said.code == Some(2) && said.err.contains("--yes") && report["node"].is_null(), "{said:?}");
    assert_eq!(
        (&report["revoked"], &report["elsewhere"]),
        (&json!(["node-1", "node-2"]), &json!([format!("paused machine {elsewhere}")]))
    );
    assert_eq!(fs::read(copy.join("node.pem")).unwrap(), fs::read(original.join("node.pem")).unwrap());
    let said = recover(&["--yes"]);
    assert_eq!(said.code, Some(0), "{said:?}");

    // The recovered node takes the old address, and the two old voters come back.
    fs::remove_dir_all(&original).unwrap();
    fs::rename(&copy, &original).unwrap();
    (0..3).for_each(|host| cluster.start(host));
    cluster.wait_for_nodes(1, 1);
    eventually("the old voters have a quorum of their own", || cluster.node(1).cli(&["user", "rm", "ann"]).code == Some(0));
    let node = cluster.node(0);
    assert_eq!(node.json(&["node", "ls"])["nodes"].as_array().unwrap().len(), 1);
    assert_eq!(node.json(&["user", "ls"])["users"][0]["name"], "ann");
    assert_eq!(node.json(&["volume", "ls"])["volumes"][0]["copies"], json!(["node-0"]));
    eventually("the template can be forked", || node.cli(&["fork", "app"]).code == Some(0));
    eventually("the machine can be resumed", || node.cli(&["resume", &kept]).code == Some(0));

    // An old node joins anew with its store, which brings back what only it had. It gets the state as a snapshot.
    (1..3).for_each(|host| cluster.crash(host));
    let (data, aside) = (cluster.directory(1).join("data"), cluster.directory(1).join("old"));
    fs::rename(&data, &aside).unwrap();
    fs::create_dir(&data).unwrap();
    fs::rename(aside.join("store"), data.join("store")).unwrap();
    cluster.add_node(1, true);
    cluster.wait_for_nodes(2, 2);
    assert_eq!(cluster.node(1).json(&["user", "ls"])["users"][0]["name"], "ann");
    eventually("the other machine can be resumed", || cluster.node(1).cli(&["resume", &elsewhere]).code == Some(0));
    cluster.crash(0);
    cluster.start(0);
    cluster.wait_for_nodes(2, 2);
}
