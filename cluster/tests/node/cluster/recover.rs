//! Recovery of a cluster that has lost its majority.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::stored::Stored;
use crate::support::{Node, eventually, ids};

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
    keep_only_the_store(&cluster, 1);
    cluster.add_node(1, true);
    cluster.wait_for_nodes(2, 2);
    assert_eq!(cluster.node(1).json(&["user", "ls"])["users"][0]["name"], "ann");
    eventually("the other machine can be resumed", || cluster.node(1).cli(&["resume", &elsewhere]).code == Some(0));
    cluster.crash(0);
    cluster.start(0);
    cluster.wait_for_nodes(2, 2);
}

#[test]
fn real_store_that_rejoins_brings_back_its_machines_and_writes() {
    let mut cluster = Cluster::unstarted("rejoin", 2);
    cluster.node_args = vec![linux::cpu(), "--on-stop=preserve".to_owned(), "--template-copies=2".to_owned()];
    let mut cluster = cluster.joined(1);
    let node = cluster.node(0);
    linux::provide(node, linux::BASE);
    let mut volume_ids = Vec::new();
    for volume in ["unchanged", "changed", "removed", "old", "mounted"] {
        node.json(&["volume", "create", volume, "--size", "16MiB"]);
        volume_ids.push(volumes(node).into_iter().find(|listed| listed["name"] == volume).unwrap()["id"].clone());
    }
    let ended = fork(node, "--on node-1 -v unchanged:/a -v changed:/b -v removed:/c -v old:/d");
    let saved = fork(node, "--on node-1 -v mounted:/m --name work");
    let restored = fork(node, "--on node-1");
    node.json(&["checkpoint", &restored]);
    let has_checkpoint = || Stored::of(node.path()).names().iter().any(|name| name.starts_with("farfork-checkpoint"));
    in_time("the voter has the checkpoint", has_checkpoint);

    // The log learns of none of this.
    cluster.crash(0);
    let node = cluster.node(1);
    sh(node, &ended, "for path in /a /b /c /d; do echo late >$path/file; done; sync");
    node.json(&["kill", &ended]);
    sh(node, &saved, "echo late | tee /m/file >/tmp/note");
    sh(node, &restored, "echo late >/tmp/note");
    cluster.signal(1, Signal::TERM);
    in_time("the node saves its machines", || node.log().contains("only on this node's disk"));
    cluster.wait(1);

    // Earlier releases recorded no lineage.
    let lineage = format!("data/store/NOTES/volume-lineage-1.{}.json", volume_ids[3].as_str().unwrap());
    fs::remove_file(cluster.directory(1).join(lineage)).unwrap();

    // The cluster goes on without the node.
    let said = cluster.offline(0, &["cluster", "recover", "--yes"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    let node = cluster.node(0);
    in_time("the machine is restored", || node.cli(&["rollback", &restored]).code == Some(0));
    in_time("the template is known", || node.cli(&["fork", "base", "--name", "work"]).code == Some(0));
    let other = fork(node, "-v changed:/b");
    sh(node, &other, "echo newer >/b/file");
    node.json(&["kill", &other]);
    node.json(&["volume", "rm", "removed"]);

    keep_only_the_store(&cluster, 1);
    cluster.add_node(1, false);
    let node = cluster.node(1);
    in_time("the saved writer is resumed", || linux::exec(node, &saved, "true").code == Some(0));
    assert_eq!(sh(node, &saved, "cat /m/file /tmp/note"), "late\nlate");

    let names: Vec<String> = volumes(node).iter().map(|listed| listed["name"].as_str().unwrap().to_owned()).collect();
    let [changed, removed, old] = ["changed", "removed", "old"].map(|volume| {
        let recovered = names.iter().find(|name| name.starts_with(&format!("{volume}.recovered-")));
        recovered.unwrap_or_else(|| panic!("{volume}: {names:?}"))
    });
    assert_eq!(names.len(), 7, "{names:?}");
    let reader = fork(node, &format!("-v unchanged:/a -v {changed}:/b -v {removed}:/c -v {old}:/d -v changed:/e"));
    assert_eq!(sh(node, &reader, "cat /[a-e]/file"), "late\nlate\nlate\nlate\nnewer");

    // The name and the ID stay with the machines that have taken them.
    for kind in ["volume.recovered", "machine.unnamed", "machine.superseded"] {
        eventually(kind, || node.cli(&["events", "--no-follow", "--type", kind]).out.contains(kind));
    }
    assert_ne!(node.json(&["show", "work"])["machine"]["id"], saved);
    sh(node, &restored, "test ! -e /tmp/note");
    let template = Stored::of(node.path()).names().into_iter().find(|name| name.starts_with("saved-")).unwrap();
    assert_eq!(sh(node, &ids(&node.json(&["fork", &template])["children"])[0], "cat /tmp/note"), "late");
}

#[test]
fn real_machine_returns_whose_pause_the_recovered_voter_has_missed() {
    let mut cluster = Cluster::unstarted("missed", 2);
    cluster.node_args = vec!["--on-stop=preserve".to_owned()];
    let mut cluster = cluster.joined(1);
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    let machines = ids(&cluster.node(1).json(&["fork", "--guest", "probe", "--ram", "16MiB"])["children"]);

    cluster.crash(0);
    let data = cluster.directory(0).join("data");
    let earlier = cluster.directory(0).join("earlier");
    assert!(Command::new("cp").arg("-a").args([&data, &earlier]).status().unwrap().success());
    cluster.start(0);
    eventually("the worker has a quorum", || cluster.list(1, false).is_some());
    cluster.signal(1, Signal::TERM);
    cluster.wait(1);
    assert_eq!(ids(&cluster.node(0).json(&["ls", "--paused"])["machines"]), machines);

    cluster.crash(0);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&earlier, &data).unwrap();
    let said = cluster.offline(0, &["cluster", "recover", "--yes"]);
    assert_eq!(said.code, Some(0), "{said:?}");
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);

    keep_only_the_store(&cluster, 1);
    cluster.add_node(1, false);
    eventually("the machine is resumed", || cluster.node(1).machines() == machines);
}

fn fork(node: &Node, flags: &str) -> String {
    let arguments: Vec<&str> = ["fork", "base"].into_iter().chain(flags.split(' ')).collect();
    ids(&node.json(&arguments)["children"]).remove(0)
}

fn volumes(node: &Node) -> Vec<Value> {
    node.json(&["volume", "ls"])["volumes"].as_array().unwrap().clone()
}

fn keep_only_the_store(cluster: &Cluster, host: usize) {
    let data = cluster.directory(host).join("data");
    let aside = cluster.directory(host).join("old");
    fs::rename(&data, &aside).unwrap();
    fs::create_dir(&data).unwrap();
    fs::rename(aside.join("store"), data.join("store")).unwrap();
}
