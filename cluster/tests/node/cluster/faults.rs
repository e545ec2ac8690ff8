//! Cluster guarantees under crashes, stalls, partitions and full disks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use vm::harness::{count, held, seed};

use super::stage::Cluster;
use crate::support::eventually;

/// Time allowed for a minority to report NO_QUORUM: five times the expected delay.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);

#[test]
fn killed_leader_is_replaced_without_losing_acknowledged_writes() {
    let mut rng = fastrand::Rng::with_seed(seed());
    let mut cluster = Cluster::with_fakes("killed", 3, 3);
    cluster.template(0, "warm");
    assert_eq!(cluster.row(0, 2)["version"], env!("CARGO_PKG_VERSION"));
    let rounds = count(2, 8);
    for _ in 0..rounds {
        let at = rng.usize(..3);
        let Some(leader) = cluster.leader(at) else { continue };
        let other = (leader + 1) % 3;
        let cordoned = format!("node-{}", rng.usize(..3));
        let subcommand = if rng.bool() { "cordon" } else { "uncordon" };
        assert_eq!(cluster.node(other).cli(&["node", subcommand, &cordoned]).code, Some(0));
        let killed = Instant::now();
        cluster.crash(leader);
        println!("a new leader responded after {:?}", cluster.time_to_quorum(other, killed));
        let number: usize = cordoned.strip_prefix("node-").unwrap().parse().unwrap();
        assert_eq!(cluster.row(other, number)["is_cordoned"], subcommand == "cordon", "an acknowledged write survives");
        cluster.start(leader);
        cluster.wait_for_nodes(3, 3);
    }
    held("leaders killed, with no acknowledged write lost", rounds);
}

#[test]
fn cluster_recovers_after_all_nodes_are_killed() {
    let mut cluster = Cluster::new("all", 3, 3);
    cluster.template(1, "warm");
    cluster.node(0).json(&["node", "cordon", "node-2"]);
    for host in 0..3 {
        cluster.crash(host);
    }
    let began = Instant::now();
    for host in 0..3 {
        cluster.start(host);
    }
    cluster.wait_for_nodes(3, 3);
    println!("all were back after {:?}", began.elapsed());
    assert_eq!(cluster.row(2, 2)["is_cordoned"], true);
    eventually("the template can be forked", || cluster.node(2).cli(&["fork", "warm"]).code == Some(0));
}

/// Stops a leader or a follower with SIGSTOP for three durations: briefly, until it is suspected, and until it is marked lost.
#[test]
fn stalled_node_recovers() {
    let cluster = Cluster::with_fakes_suspected_after(2, "still", 3, 3);
    for (seconds, is_leader) in [(1, true), (4, true), (4, false), (9, true)] {
        let leader = cluster.leader(0).unwrap();
        let (stopped, other) = if is_leader { (leader, (leader + 1) % 3) } else { ((leader + 1) % 3, leader) };
        let began = Instant::now();
        cluster.signal(stopped, Signal::STOP);
        let answered = cluster.time_to_quorum(other, began);
        // The cluster accepts a write while the node is stopped, and the node sees the write after it resumes.
        let subcommand = if is_leader { "cordon" } else { "uncordon" };
        cluster.node(other).json(&["node", subcommand, "node-0"]);
        if seconds == 4 {
            eventually("the node is suspected", || {
                cluster.row(other, stopped)["life"].as_str().is_some_and(|life| life != "up")
            });
        }
        if seconds == 9 {
            eventually("the node is marked lost", || cluster.row(other, stopped)["life"] == "lost");
            println!("marked lost after {:?}", began.elapsed());
        }
        std::thread::sleep(Duration::from_secs(seconds).saturating_sub(began.elapsed()));
        cluster.signal(stopped, Signal::CONT);
        let resumed = Instant::now();
        cluster.wait_for_nodes(3, 3);
        println!(
            "{seconds} s (leader: {is_leader}): the others responded after {answered:?}, and the node was up {:?} after SIGCONT",
            resumed.elapsed()
        );
        // The resumed node notices that it is no longer the leader, and serves current data.
        assert_eq!(cluster.row(stopped, 0)["is_cordoned"], is_leader);
    }
}

/// A longer suspect timeout also makes heartbeats less frequent. The longer gaps must not trigger an election.
#[test]
fn long_suspect_timeout_tolerates_a_silent_node() {
    let cluster = Cluster::with_fakes_suspected_after(30, "patient", 3, 3);
    let leader = cluster.leader(0).unwrap();
    let (stopped, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.signal(stopped, Signal::STOP);
    let since = Instant::now();
    while since.elapsed() < Duration::from_secs(8) {
        assert_eq!(cluster.row(other, stopped)["life"], "up");
        assert_eq!(cluster.leader(other), Some(leader));
        std::thread::sleep(Duration::from_millis(500));
    }
    cluster.signal(stopped, Signal::CONT);
    cluster.wait_for_nodes(3, 3);
}

#[test]
fn minority_reports_no_quorum_and_majority_continues() {
    let mut cluster = Cluster::with_fakes("parts", 3, 3);
    if !cluster.is_isolated() {
        return println!("skipped: networks are cut in namespaces, which takes root");
    }
    cluster.template(0, "warm");
    cluster.node(0).json(&["fork", "warm", "--name", "named", "--on", "node-0"]);
    for is_leader in [true, false] {
        let leader = cluster.leader(0).unwrap();
        let cut = if is_leader { leader } else { (leader + 1) % 3 };
        let other = (0..3).find(|host| *host != cut).unwrap();
        let began = Instant::now();
        cluster.set_link(cut, false);
        let refused = cluster.node(cut).cli(&["node", "cordon", "node-0", "--output", "json"]);
        println!("the minority (leader: {is_leader}) refused after {:?}", began.elapsed());
        assert_eq!(refused.code, Some(4), "{refused:?}");
        assert!(["NO_QUORUM", "OUTCOME_UNKNOWN"].contains(&&*refused.error_code()), "{refused:?}");
        let asked = Instant::now();
        let read = cluster.node(cut).cli(&["node", "ls", "--output", "json"]);
        assert_eq!((read.code, &*read.error_code()), (Some(4), "NO_QUORUM"));
        assert!(asked.elapsed() < NO_QUORUM_TIMEOUT, "{:?}", asked.elapsed());
        assert!(cluster.list(cut, true).is_some(), "stale reads still work");
        // Local templates can be forked without a quorum.
        if cut == 0 {
            assert_eq!(cluster.node(0).cli(&["fork", "warm"]).code, Some(0));
            assert_eq!(cluster.node(0).cli(&["fork", "named"]).code, Some(0));
        }
        // The majority may have built a template since.
        for command in [&["fork"][..], &["template", "show"]].into_iter().filter(|_| is_leader) {
            let said = cluster.node(cut).cli(&[command, &["newer", "--output", "json"]].concat());
            assert_eq!(said.error_code(), "NO_QUORUM", "{command:?}: {said:?}");
        }
        println!("the majority responded after {:?}", cluster.time_to_quorum(other, began));
        assert_eq!(cluster.node(other).cli(&["node", "cordon", "node-1"]).code, Some(0));
        cluster.set_link(cut, true);
        let back = Instant::now();
        cluster.wait_for_nodes(3, 3);
        println!("the partition healed after {:?}", back.elapsed());
        assert_eq!(cluster.row(cut, 1)["is_cordoned"], true);
        cluster.node(other).json(&["node", "uncordon", "node-1"]);
    }
}

/// Three of five nodes are a quorum. A third failure loses the quorum until a node returns.
#[test]
fn five_nodes_survive_the_loss_of_two() {
    let mut cluster = Cluster::with_fakes("five", 5, 5);
    for host in [1, 2] {
        cluster.crash(host);
    }
    let lost = Instant::now();
    println!("three of five responded after {:?}", cluster.time_to_quorum(0, lost));
    assert_eq!(cluster.node(3).cli(&["node", "cordon", "node-4"]).code, Some(0));
    cluster.crash(3);
    eventually("two of five have no quorum", || {
        let said = cluster.node(0).cli(&["node", "uncordon", "node-4", "--output", "json"]);
        said.code == Some(4) && said.error_code() != "REFUSED"
    });
    cluster.start(1);
    let back = Instant::now();
    println!("three of five responded after {:?}", cluster.time_to_quorum(4, back));
}

#[test]
fn node_revoked_under_load_is_excluded_at_once() {
    let cluster = Cluster::new("revoked", 3, 3);
    cluster.template(2, "warm");
    let (is_over, cluster) = (AtomicBool::new(false), &cluster);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut forked = 0;
            while !is_over.load(Ordering::Relaxed) {
                forked += u32::from(cluster.node(0).cli(&["fork", "warm", "-n", "2"]).code == Some(0));
            }
            forked
        });
        eventually("forks run", || !cluster.node(1).machines().is_empty());
        let revoked = Instant::now();
        cluster.node(1).json(&["node", "revoke", "node-2"]);
        eventually("the node is no longer a member", || cluster.row(1, 2).is_null());
        eventually("the node cannot reach the others", || cluster.node(2).cli(&["node", "ls"]).code == Some(4));
        println!("excluded after {:?}", revoked.elapsed());
        is_over.store(true, Ordering::Relaxed);
        assert!(load.join().unwrap() > 0);
    });
    // The two remaining nodes have a quorum, but neither has the template's image.
    cluster.wait_for_nodes(2, 2);
    let gone = cluster.node(0).cli(&["fork", "warm", "--output", "json"]);
    assert_eq!((gone.code, &*gone.error_code()), (Some(4), "NO_PLACE"), "{gone:?}");
}

/// The majority keeps working while one node can receive but not send. Tested with the leader, then with a follower.
#[test]
fn one_way_partition_does_not_block_the_majority() {
    let cluster = Cluster::with_fakes("oneway", 3, 3);
    if !cluster.is_isolated() {
        return println!("skipped: networks are cut in namespaces, which takes root");
    }
    let leader = cluster.leader(0).unwrap();
    let others: Vec<usize> = (0..3).filter(|host| *host != leader).collect();
    others.iter().for_each(|other| cluster.set_one_way(leader, *other, false));
    let began = Instant::now();
    println!("with a mute leader the others responded after {:?}", cluster.time_to_quorum(others[0], began));
    assert_eq!(cluster.node(others[1]).cli(&["node", "cordon", "node-0"]).code, Some(0));
    others.iter().for_each(|other| cluster.set_one_way(leader, *other, true));
    cluster.wait_for_nodes(3, 3);
    assert_eq!(cluster.row(leader, 0)["is_cordoned"], true);
    // A follower that can only receive: the others continue and mark it lost.
    let leader = cluster.leader(0).unwrap();
    let mute = (leader + 1) % 3;
    let others: Vec<usize> = (0..3).filter(|host| *host != mute).collect();
    others.iter().for_each(|other| cluster.set_one_way(mute, *other, false));
    assert_eq!(cluster.node(leader).cli(&["node", "uncordon", "node-0"]).code, Some(0));
    eventually("the node is marked lost", || cluster.row(leader, mute)["life"] == "lost");
    let refused = cluster.node(mute).cli(&["node", "ls", "--output", "json"]);
    assert_eq!((refused.code, &*refused.error_code()), (Some(4), "NO_QUORUM"));
    others.iter().for_each(|other| cluster.set_one_way(mute, *other, true));
    cluster.wait_for_nodes(3, 3);
}

#[test]
fn node_with_a_full_disk_reports_it_and_recovers() {
    if !crate::support::is_root() {
        return println!("skipped: a small disk is mounted, which takes root");
    }
    let mut cluster = Cluster::unstarted_with_fakes("full", 3);
    let disk = cluster.on_small_disk(2, "16m");
    cluster.init(0);
    cluster.add_node(1, true);
    cluster.add_node(2, true);
    cluster.wait_for_nodes(3, 3);
    disk.fill();
    // The other nodes keep working, whether the node with the full disk is leader or follower. Acknowledged writes survive.
    let mut turn = 0;
    eventually("the node cannot write its Raft log", || {
        turn += 1;
        cluster.node(0).cli(&["node", ["uncordon", "cordon"][turn % 2], "node-1"]);
        let said = cluster.node(2).cli(&["node", "ls", "--output", "json"]);
        said.code == Some(4) && said.error_code() == "LOG_FAILED"
    });
    eventually("the node logs the failure", || cluster.node(2).log().contains("no longer takes part in its cluster"));
    eventually("the other nodes accept writes", || cluster.node(0).cli(&["node", "cordon", "node-1"]).code == Some(0));
    // Once its disk has free space again, the node catches up with the cluster.
    cluster.crash(2);
    disk.make_room();
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
    assert_eq!(cluster.row(2, 1)["is_cordoned"], true);
}

/// The template is saved while the node is still announcing its restart to the cluster.
#[test]
fn restarted_node_accepts_templates_at_once() {
    let mut cluster = Cluster::with_fakes("again", 2, 1);
    for round in 0..3 {
        cluster.crash(0);
        cluster.start(0);
        cluster.template(0, &format!("template-{round}"));
    }
}

#[test]
fn drain_that_cannot_finish_names_its_causes() {
    let cluster = Cluster::with_fakes("stuck", 2, 1);
    let node = cluster.node(0);
    node.json(&["node", "cordon", "node-0"]);
    cluster.template(1, "warm");
    let forked = cluster.node(1).json(&["fork", "warm", "--on", "node-1"]);
    let machine = forked["children"][0]["id"].as_str().unwrap();
    node.json(&["node", "drain", "node-1"]);
    let causes = [
        format!("machine {machine} cannot move: no other node is open"),
        "template warm cannot be copied: no other node is open".to_owned(),
    ];
    for command in [&["node", "ls"][..], &["node", "show", "node-1"]] {
        eventually("the causes are shown", || {
            let said = node.cli(command);
            causes.iter().all(|cause| said.out.contains(cause.as_str()))
        });
    }
    node.json(&["node", "undrain", "node-1"]);
    eventually("no cause is left", || {
        cluster.row(0, 1)["is_draining"] == false && cluster.row(0, 1)["drain_waits_for"].is_null()
    });
}
