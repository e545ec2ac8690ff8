//! Capacity leases: the resources that a node may give to new machines without consulting the leader.

use serde_json::Value;

use super::stage::Cluster;
use crate::support::{eventually, ids};

const EACH: &str = "16MiB";
const FORK: [&str; 7] = ["fork", "--guest", "probe", "--ram", "16MiB", "--memory-limit", EACH];

/// Lengthens the timeout after which a node takes a slow leader for a lost quorum, and forks without a lease.
const PATIENT: &str = "--suspect-after=15s";

/// Restarts both voters with room for sixteen machines of size `EACH`.
fn small(mut cluster: Cluster) -> Cluster {
    for host in 0..2 {
        cluster.crash(host);
        cluster.start_with(host, &["--machine-memory", "256MiB"]);
    }
    cluster.wait_for_nodes(2, 2);
    eventually("both nodes have reported their capacity", || {
        (0..2).all(|host| cluster.row(0, host)["capacity"]["memory_bytes"] == 256 << 20)
    });
    cluster
}

#[test]
fn unplaced_forks_do_not_exceed_node_capacity() {
    let cluster = small(Cluster::new("capacity", 2, 2));
    let node = cluster.node(0);
    let fork = |count: &str| node.cli(&[&FORK[..], &["-n", count, "--output", "json"]].concat());
    let refused = fork("17");
    assert_eq!((refused.code, &*refused.error_code()), (Some(4), "NO_PLACE"), "{refused:?}");
    assert_eq!(node.machines().len(), 0);
    // Send six concurrent fork requests for four machines each. The node has room for only four of the requests.
    let codes: Vec<Option<i32>> = std::thread::scope(|scope| {
        let forks: Vec<_> = (0..6).map(|_| scope.spawn(|| fork("4").code)).collect();
        forks.into_iter().map(|fork| fork.join().unwrap()).collect()
    });
    let running = node.machines().len();
    let done = codes.iter().filter(|code| **code == Some(0)).count();
    assert_eq!(running, done * 4, "{codes:?}");
    assert!((1..=4).contains(&done), "{codes:?}");
    // The cluster counts each machine exactly once.
    eventually("the cluster counts the machines", || {
        let taken = cluster.row(1, 0)["taken"]["memory_bytes"].as_u64().unwrap_or_default();
        taken >= (running as u64) << 24 && taken <= 256 << 20
    });
    let branched = node.cli(&["branch", &node.machines()[0], "-n", "17", "--memory-limit", EACH, "--output", "json"]);
    assert_eq!((branched.code, &*branched.error_code()), (Some(4), "NO_PLACE"), "{branched:?}");
    // Released capacity can be used again.
    node.json(&["kill", "--all"]);
    assert_eq!(fork("8").code, Some(0));
}

#[test]
fn node_admits_only_as_many_vcpus_as_its_overcommit_ratio_allows() {
    let mut cluster = Cluster::with_fakes("overcommit", 1, 1);
    cluster.crash(0);
    cluster.start_with(0, &["--vcpu-overcommit", "2", PATIENT]);
    eventually("the node has registered again", || cluster.node(0).log().contains("incarnation=2"));
    let room = cluster.row(0, 0)["capacity"]["cpu_millis"].as_u64().unwrap() / 500;
    let fork = |count: u64| cluster.node(0).cli(&[&FORK[..], &["-n", &count.to_string(), "--output", "json"]].concat());
    assert_eq!(fork(room + 1).error_code(), "NO_PLACE");
    assert_eq!(fork(room).code, Some(0));
    assert_eq!(fork(1).error_code(), "NO_PLACE");
}

#[test]
fn real_branch_from_another_node_counts_all_its_vcpus() {
    let mut cluster = Cluster::unstarted("vcpus-remote", 2);
    cluster.node_args.extend(["--vcpu-overcommit=2", PATIENT].map(str::to_owned));
    let cluster = cluster.joined(1);
    let (node, cpus) = (cluster.node(0), cluster.row(0, 1)["capacity"]["cpu_millis"].as_u64().unwrap() / 1000);
    let parent = crate::support::ids(&node.json(&[&FORK[..], &["--vcpus", "2"]].concat())["children"]).remove(0);
    let branch = |count: u64| node.cli(&["branch", &parent, "--on", "node-1", "-n", &count.to_string(), "--output", "json"]);
    assert_eq!(branch(cpus + 1).error_code(), "NO_PLACE");
    assert_eq!(branch(cpus).code, Some(0));
}

#[test]
fn drained_node_releases_its_lease_and_isolated_node_keeps_forking() {
    let mut cluster = small(Cluster::with_fakes("lease", 2, 2));
    assert_eq!(cluster.node(0).cli(&FORK).code, Some(0));
    cluster.node(1).json(&["node", "drain", "node-0"]);
    let refused = cluster.node(0).cli(&[&FORK[..], &["-n", "15", "--output", "json"]].concat());
    assert_eq!((refused.code, &*refused.error_code()), (Some(4), "REFUSED"), "{refused:?}");
    // Running machines survive the drain. Once they are killed, the node has no capacity reserved.
    let machines = cluster.node(0).machines();
    cluster.node(0).json(&["kill", &machines[0]]);
    eventually("the node is empty", || {
        let row = cluster.row(1, 0);
        row["taken"]["machines"] == 0 && row["taken"]["memory_bytes"] == 0
    });
    cluster.node(1).json(&["node", "undrain", "node-0"]);
    // Without a quorum, the node can still fork locally: no leader can give the same capacity to other machines.
    cluster.crash(1);
    eventually("the quorum is lost", || cluster.node(0).cli(&["node", "ls"]).code == Some(4));
    let forked = cluster.node(0).json(&[&FORK[..], &["-n", "2"]].concat());
    assert_eq!(ids(&forked["children"]).len(), 2);
}

#[test]
fn single_local_forks_use_the_lease_and_are_placed_beyond_it() {
    let mut cluster = small(Cluster::with_fakes("single", 2, 2));
    cluster.template(0, "warm");
    let fork =
        |cluster: &Cluster| cluster.node(0).json(&["fork", "warm", "--memory-limit", EACH])["children"][0]["node"].clone();
    // The first fork is placed on the node with the image, which then requests a lease.
    let here = fork(&cluster);
    let on: Vec<Value> = (0..20).map(|_| fork(&cluster)).collect();
    let count_here = 1 + on.iter().filter(|node| **node == here).count();
    assert!(here.is_string() && (2..=16).contains(&count_here) && on.iter().all(Value::is_string), "{here}: {on:?}");
    // Leased capacity counts as `taken`, but not as `in_use` until machines run in it.
    eventually("the cluster counts the machines", || {
        let rows = [0, 1].map(|host| cluster.row(0, host));
        let sum = |what: &str| rows.iter().map(|row| row[what]["machines"].as_u64().unwrap()).sum::<u64>();
        sum("in_use") == 21 && sum("taken") > 21
    });
    cluster.node(0).json(&["kill", "--all"]);
    // Check that forks use the capacity lease. Without a quorum, only a fork from the lease has a node ID in its response.
    assert_eq!(fork(&cluster), here);
    cluster.crash(1);
    eventually("the quorum is lost", || cluster.node(0).cli(&["node", "ls"]).code == Some(4));
    assert_eq!(fork(&cluster), here);
    // A cordoned node starts nothing, although it has the image and may still have its lease.
    cluster.start_with(1, &["--machine-memory", "256MiB"]);
    cluster.wait_for_nodes(2, 2);
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    assert_eq!(cluster.row(0, 0)["is_cordoned"], true);
    // Retry the fork: node 1 has just restarted, so the first attempt may fail on a connection to its old process.
    let mut said = None;
    eventually("the fork succeeds", || {
        said = Some(cluster.node(0).cli(&["fork", "warm", "--memory-limit", EACH, "--output", "json"]));
        said.as_ref().is_some_and(|said| said.code == Some(0))
    });
    let forked: Value = serde_json::from_str(&said.unwrap().out).unwrap();
    assert_ne!(forked["children"][0]["node"], here);
}

/// A single-machine fork is forwarded to the node that has the image, which checks its own capacity without the leader.
#[test]
fn single_remote_forks_need_no_leader_and_avoid_cordoned_nodes() {
    let mut cluster = Cluster::with_fakes("beside", 3, 2);
    cluster.template(0, "warm");
    let fork = |cluster: &Cluster| cluster.node(2).json(&["fork", "warm"])["children"][0]["node"].clone();
    let there = cluster.row(0, 0)["id"].clone();
    assert!(there.is_string());
    assert_eq!(fork(&cluster), there);
    cluster.crash(1);
    eventually("the quorum is lost", || cluster.node(0).cli(&["node", "ls"]).code == Some(4));
    assert_eq!(fork(&cluster), there);
    cluster.start(1);
    cluster.wait_for_nodes(3, 2);
    for _ in 0..5 {
        cluster.node(0).json(&["node", "cordon", "node-0"]);
        // The cordoned node already knows that it is cordoned. The node that gets the fork request may not know yet.
        assert_eq!(cluster.row(0, 0)["is_cordoned"], true);
        assert_ne!(fork(&cluster), there);
        cluster.node(0).json(&["node", "uncordon", "node-0"]);
    }
}

/// The node does not retry a failed fork, because the machine may already have run. Only the caller may retry.
#[test]
fn failed_fork_from_the_lease_is_not_retried() {
    let mut cluster = Cluster::unstarted("once", 1);
    cluster.node_args = vec!["--fake-engine".to_owned(), "fail_every=3".to_owned()];
    cluster.init(0);
    cluster.wait_for_nodes(1, 1);
    // Creating the template makes the engine's first fork, which acquires the lease.
    cluster.template(0, "warm");
    let forked: Vec<bool> = (0..6).map(|_| cluster.node(0).cli(&["fork", "warm"]).code == Some(0)).collect();
    assert_eq!(forked, [true, false, true, true, false, true]);
}

#[test]
fn one_cpu_admits_hundreds_of_forks_and_the_error_says_how_many_fit() {
    let mut cluster = Cluster::with_fakes("hundreds", 1, 1);
    cluster.crash(0);
    cluster.start_with(0, &["--machine-memory", "1GiB"]);
    cluster.wait_for_nodes(1, 1);
    eventually("the node has reported its capacity", || cluster.row(0, 0)["capacity"]["memory_bytes"] == 1 << 30);
    cluster.template(0, "warm");
    let said = cluster.node(0).cli(&["fork", "warm", "-n", "1000", "--memory-limit", "2MiB", "--output", "json"]);
    let forked: Value = serde_json::from_str(&said.out).unwrap_or_else(|_| panic!("{said:?}"));
    let count = ids(&forked["children"]).len();
    assert!((400..=512).contains(&count), "{count}");
    assert!(forked["failures"].to_string().contains(&format!("node-0 has room for {count}")), "{}", forked["failures"]);
}

#[test]
fn request_limits_apply_before_splitting_across_nodes() {
    let mut cluster = Cluster::with_fakes("counts", 2, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    let id = ids(&node.json(&["fork", "warm"])["children"]).remove(0);
    let branch = format!("/v1/machines/{id}/branch");
    for (path, body, code) in [
        ("/v1/forks", r#"{"from":{"template":"warm"},"count":10001}"#, "BAD_COUNT"),
        ("/v1/forks", r#"{"from":{"template":"warm"},"count":0}"#, "BAD_COUNT"),
        ("/v1/forks", r#"{"from":{"template":"warm"},"count":10001,"on":"node-1"}"#, "BAD_COUNT"),
        ("/v1/forks", r#"{"from":{"guest":"probe"},"count":18446744073709551615}"#, "BAD_COUNT"),
        ("/v1/forks", r#"{"from":{"template":"warm"},"count":2,"limit_bytes":0}"#, "BAD_LIMIT"),
        (branch.as_str(), r#"{"count":10001}"#, "BAD_COUNT"),
    ] {
        node.http("POST", path, body.as_bytes()).refused(400, code);
    }
    node.http("GET", "/v1/explain/warm?count=10001", b"").refused(400, "BAD_COUNT");
    assert_eq!(node.cli(&["fork", "warm", "--tenant", "other", "--output", "json"]).error_code(), "OTHER_TENANT");
    assert_eq!(node.machines(), [id]);
    cluster.crash(1);
    let listed = cluster.node(0).cli(&["ls"]);
    assert!(listed.err.contains("its machines are not listed"), "{listed:?}");
}

#[test]
fn measured_memory_is_reported_and_controls_admission() {
    let mut cluster = Cluster::unstarted("measured", 1);
    cluster.node_args = ["--fake-engine", "machine_mib=60", "--machine-memory", "256MiB", PATIENT].map(str::to_owned).to_vec();
    let cluster = cluster.joined(1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    // Each machine is expected to need 1 MiB.
    node.json(&["fork", "warm", "-n", "4"]);
    eventually("the cluster counts the measured memory", || {
        cluster.row(0, 0)["in_use"]["memory_bytes"].as_u64().is_some_and(|bytes| bytes >= 240 << 20)
    });
    assert_eq!(node.json(&["node", "show"])["memory"]["used_bytes"], 244 << 20);
    let refused = node.cli(&["fork", "warm", "--memory-limit", "32MiB", "--output", "json"]);
    assert_eq!((refused.code, &*refused.error_code()), (Some(4), "NO_PLACE"), "{refused:?}");
    assert_eq!(node.machines().len(), 4);
}
