//! Repair of nodes whose Raft log is corrupt, truncated or missing.

use std::fs;
use std::path::Path;

use consensus::{Disk, StateMachine};
use serde_json::Value;
use vm::harness::seed;

use super::stage::Cluster;
use crate::support::{CliOutput, eventually, ids};

const REPAIR: [&str; 5] = ["cluster", "repair", "--from-peers", "--output", "json"];

fn repaired(said: &CliOutput) -> Value {
    assert_eq!(said.code, Some(0), "{said:?}");
    serde_json::from_str(&said.out).unwrap()
}

fn refused(said: &CliOutput, code: i32, words: &str) {
    assert!(said.code == Some(code) && said.err.contains(words), "{words}: {said:?}");
}

/// Reads every file in a directory except the lock file, which holds the last PID.
fn contents(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
    let named = files.map(|path| (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read(&path).unwrap()));
    let mut contents: Vec<_> = named.filter(|(name, _)| name != "lock").collect();
    contents.sort();
    contents
}

/// Corrupts a log, retrying until the damage is detectable: redb ignores changes in unused space.
fn damage(log: &Path, rng: &mut fastrand::Rng, cut: bool) {
    let good = fs::read(log).unwrap();
    let look = tempfile::tempdir().unwrap();
    let copy = look.path().join("copy.redb");
    let used = good.iter().rposition(|byte| *byte != 0).unwrap();
    loop {
        let mut bytes = good.clone();
        if cut {
            bytes.truncate(rng.usize(..used));
        } else {
            for _ in 0..rng.usize(1..32) {
                bytes[rng.usize(..used)] ^= rng.u8(1..);
            }
        }
        fs::write(&copy, &bytes).unwrap();
        // Opening the log may modify it and hide the damage, so accept only damage that makes three opens in a row fail.
        let is_good = || Disk::open(&copy).and_then(StateMachine::open).is_ok();
        if !is_good() && !is_good() && !is_good() {
            println!("{} of {} bytes are left", bytes.len(), good.len());
            return fs::write(log, &bytes).unwrap();
        }
    }
}

#[test]
fn repaired_node_gets_a_new_id_and_keeps_its_name_and_templates() {
    let mut cluster = Cluster::new("repair", 3, 3);
    cluster.template(2, "warm");
    let mut rng = fastrand::Rng::with_seed(seed());
    // Try truncated, corrupt, missing and foreign logs. Node 0 is a special case: it created the cluster and never joined it.
    for (host, kind) in [(2, "cut"), (0, "flipped"), (2, "gone"), (1, "foreign")] {
        let at = (host + 1) % 3;
        let before = cluster.row(at, host)["id"].clone();
        eventually("the node has persisted its peers' addresses", || {
            let place = fs::read_to_string(cluster.node(host).path().join("data/cluster.json")).unwrap();
            let place: Value = serde_json::from_str(&place).unwrap();
            place["seeds"].as_array().unwrap().iter().any(|seed| seed == &*cluster.address(at))
        });
        let running = cluster.node(host).path().join("data");
        let said = CliOutput::of(cluster.node(host).command(&REPAIR).arg("--data").arg(running).output().unwrap());
        refused(&said, 4, "another node");
        cluster.crash(host);
        let data = cluster.directory(host).join("data");
        refused(&cluster.offline(host, &REPAIR), 4, "nothing to repair");
        let log = data.join("raft.redb");
        match kind {
            "gone" => fs::remove_file(&log).unwrap(),
            "foreign" => fs::write(&log, b"another program's".repeat(1000)).unwrap(),
            kind => damage(&log, &mut rng, kind == "cut"),
        }
        let left = fs::read(&log).ok();
        let start = ["node", "--listen", "127.0.0.1:0", "--socket", "/nonexistent/s", "--output", "json"];
        refused(&cluster.offline(host, &start), 4, "cluster repair --from-peers");
        let became = repaired(&cluster.offline(host, &REPAIR));
        assert_eq!((&became["name"], &became["role"]), (&Value::from(format!("node-{host}")), &Value::from("voter")));
        assert_eq!(became["set_aside"].is_null(), left.is_none());
        if let Some(file) = became["set_aside"].as_str() {
            // Opening the Raft store may have modified the file, so its contents are not compared.
            assert!(!fs::read(file).unwrap().is_empty());
        }
        refused(&cluster.offline(host, &REPAIR), 4, "nothing to repair");
        cluster.start(host);
        cluster.wait_for_nodes(3, 3);
        eventually("the node has its new ID", || cluster.row(at, host)["id"] == became["node"]);
        assert_ne!(became["node"], before);
        // The template in node 2's store survives the repair. No other node has a copy.
        eventually("the template can be forked", || {
            let said = cluster.node(at).cli(&["fork", "warm", "--output", "json"]);
            let Ok(answer) = serde_json::from_str::<Value>(&said.out) else { return false };
            said.code == Some(0) && answer["children"].as_array().unwrap().len() == 1
        });
        cluster.node(at).json(&["kill", "--all"]);
    }
    // Every repaired node is a voter again, so any two nodes are a quorum.
    cluster.crash(1);
    eventually("the other nodes accept writes", || cluster.node(0).cli(&["node", "cordon", "node-1"]).code == Some(0));
}

#[test]
fn repaired_node_keeps_the_only_copy_of_a_paused_machine() {
    let mut cluster = Cluster::new("repaused", 2, 1);
    // A cordoned node gets no copies.
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    cluster.template(1, "probe");
    let machine = ids(&cluster.node(1).json(&["fork", "probe", "--on", "node-1"])["children"]).remove(0);
    assert_eq!(cluster.node(1).json(&["pause", &machine])["copies"].as_array().unwrap().len(), 1);
    cluster.crash(1);
    fs::remove_file(cluster.directory(1).join("data/raft.redb")).unwrap();
    let became = repaired(&cluster.offline(1, &REPAIR));
    cluster.start(1);
    cluster.wait_for_nodes(2, 1);
    assert_eq!(cluster.node(0).json(&["ls", "--paused"])["machines"][0]["copies"][0], became["node"]);
    eventually("the machine is resumed", || cluster.node(0).cli(&["resume", &machine]).code == Some(0));
    eventually("the file is deleted, with a line in the log", || {
        cluster.node(1).log().lines().any(|line| line.contains("deleted a file") && line.contains("paused."))
    });
}

#[test]
fn repair_without_a_quorum_leaves_the_node_unchanged() {
    let mut cluster = Cluster::with_fakes("unrepaired", 3, 2);
    let begun = [1, 2].map(|host| {
        cluster.crash(host);
        cluster.directory(host).join("data")
    });
    for data in &begun {
        fs::remove_file(data.join("raft.redb")).unwrap();
    }
    // Repair fails without a quorum: a voter receives the request but cannot carry it out.
    let said = cluster.offline(2, &REPAIR);
    refused(&said, 3, "no voter could handle the request");
    let asked = begun[1].join("repair.json");
    let plan = fs::read(&asked).unwrap();
    // Repair fails if no voter is reachable, and leaves the data directory unchanged.
    let before = contents(&begun[0]);
    cluster.crash(0);
    refused(&cluster.offline(1, &REPAIR), 3, "cannot reach any voter");
    assert_eq!(contents(&begun[0]), before, "the directory is unchanged");
    // Without its key the node cannot prove its identity, and no new key is generated.
    let key = fs::read(begun[0].join("node.key")).unwrap();
    fs::remove_file(begun[0].join("node.key")).unwrap();
    refused(&cluster.offline(1, &REPAIR), 4, "node.key");
    fs::write(begun[0].join("node.key"), key).unwrap();
    assert_eq!(fs::read(&asked).unwrap(), plan, "a retry requests the same ID and key");
}

#[test]
fn refusal_of_a_learner_does_not_read_as_a_change() {
    let cluster = Cluster::with_fakes("learner", 4, 3);
    for command in ["revoke", "drain", "cordon", "uncordon"] {
        let output = cluster.node(3).cli(&["node", command, "node-0"]);
        assert!(output.code != Some(0) && output.err.contains("it may not make the change"), "{output:?}");
    }
}

#[test]
fn learner_is_repaired_and_revoked_or_removed_node_is_rejected() {
    let mut cluster = Cluster::with_fakes("outcast", 4, 3);
    let lose_log = |cluster: &mut Cluster, host| {
        cluster.crash(host);
        fs::remove_file(cluster.directory(host).join("data/raft.redb")).unwrap();
    };
    lose_log(&mut cluster, 3);
    assert_eq!(repaired(&cluster.offline(3, &REPAIR))["role"], "learner");
    cluster.start(3);
    cluster.wait_for_nodes(4, 3);
    lose_log(&mut cluster, 3);
    lose_log(&mut cluster, 2);
    cluster.node(0).json(&["node", "revoke", "node-2"]);
    refused(&cluster.offline(2, &REPAIR), 4, "was revoked");
    eventually("the node is marked lost", || cluster.row(0, 3)["life"] == "lost");
    cluster.node(0).json(&["node", "rm", "node-3"]);
    refused(&cluster.offline(3, &REPAIR), 4, "no node");
    cluster.wait_for_nodes(2, 2);
}
