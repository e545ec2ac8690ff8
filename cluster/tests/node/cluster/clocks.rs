//! Hosts with wrong wall clocks. Consensus does not depend on wall clocks, but certificate validity does.

use std::fs;

use super::stage::Cluster;
use crate::support::eventually;

const TWO_HOURS: i64 = 2 * 60 * 60;
/// Far longer than a test runs, and far shorter than the clock offsets used here.
const HALF_AN_HOUR_MS: u64 = 30 * 60 * 1000;

#[test]
fn join_with_clock_skew_is_rejected_and_the_token_stays_valid() {
    let mut cluster = Cluster::unstarted_with_fakes("off", 2);
    cluster.init(0);
    let token = cluster.token(0, "node-1", true);
    for (seconds, how) in [(TWO_HOURS, "2 h 0 min ahead of"), (-TWO_HOURS, "2 h 0 min behind")] {
        cluster.set_clock(1, seconds);
        let refused = cluster.offline(1, &["cluster", "join", &token, "--output", "json"]);
        println!("{}", refused.err);
        assert_eq!((refused.code, &*refused.error_code()), (Some(4), "CLOCKS_DIFFER"), "{refused:?}");
        assert!(refused.err.contains(how) && refused.err.contains("set the clocks"), "{refused:?}");
        let files: Vec<String> = fs::read_dir(cluster.directory(1).join("data"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        assert!(!files.iter().any(|file| ["cluster.json", "ca.pem", "raft.redb"].contains(&&**file)), "{files:?}");
    }
    // Joining succeeds with a clock skew of 15 minutes, despite the files left by the failed attempts.
    cluster.set_clock(1, 15 * 60);
    let joined = cluster.offline(1, &["cluster", "join", &token]);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    cluster.start(1);
    cluster.wait_for_nodes(2, 2);
}

/// A member that cannot connect logs why and does not block the others. It rejoins once its clock is correct.
#[test]
fn member_with_clock_skew_participates_or_logs_why_not() {
    let mut cluster = Cluster::with_fakes("wrong", 3, 3);
    // A node whose clock is ahead can still connect, because certificates are valid for 90 days.
    cluster.crash(2);
    cluster.set_clock(2, TWO_HOURS);
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
    cluster.node(2).json(&["node", "cordon", "node-0"]);
    assert_eq!(cluster.row(1, 0)["is_cordoned"], true);
    // A node whose clock is behind rejects the other nodes' new certificates as not yet valid.
    cluster.crash(2);
    cluster.set_clock(2, -TWO_HOURS);
    cluster.start(2);
    eventually("the node logs the cause", || {
        cluster.node(2).log().contains("not yet valid according to the clock of this host")
    });
    eventually("a peer logs whose clock is wrong", || {
        [0, 1].iter().any(|node| cluster.node(*node).log().contains("not yet valid according to the clock of the other host"))
    });
    let refused = cluster.node(2).cli(&["node", "ls", "--output", "json"]);
    assert_eq!((refused.code, &*refused.error_code()), (Some(4), "NO_QUORUM"), "{refused:?}");
    eventually("the node is marked lost", || cluster.row(0, 2)["life"] == "lost");
    assert_eq!(cluster.node(1).cli(&["node", "uncordon", "node-0"]).code, Some(0));
    cluster.crash(2);
    cluster.set_clock(2, 0);
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
    assert_eq!(cluster.row(2, 0)["is_cordoned"], false);
}

/// The leader advances cluster time from the last committed value, using a monotonic clock.
#[test]
fn leader_with_clock_skew_does_not_shift_cluster_time() {
    let mut cluster = Cluster::unstarted("ahead", 4);
    cluster.init(0);
    cluster.add_node(1, true);
    cluster.add_node(2, true);
    cluster.wait_for_nodes(3, 3);
    cluster.template(0, "warm");
    let time = |cluster: &Cluster, at: usize| cluster.list(at, false).map(|list| list["time_ms"].as_u64().unwrap());
    let began = time(&cluster, 0).unwrap();
    // Set both followers' clocks two hours ahead, so that the next leader has a wrong clock whichever follower is elected.
    let right = cluster.leader(0).unwrap();
    let others = [(right + 1) % 3, (right + 2) % 3];
    for other in others {
        cluster.crash(other);
        cluster.set_clock(other, TWO_HOURS);
        cluster.start(other);
        cluster.wait_for_nodes(3, 3);
    }
    if cluster.leader(right) == Some(right) {
        cluster.crash(right);
        eventually("another node is leader", || cluster.leader(others[0]).is_some());
        cluster.start(right);
        cluster.wait_for_nodes(3, 3);
    }
    let leader = cluster.leader(right).unwrap();
    assert!(others.contains(&leader));
    let led = time(&cluster, right).unwrap();
    assert!((began..began + HALF_AN_HOUR_MS).contains(&led), "from {began} to {led} ms");
    // Create a token and fork under this leader. Then hand over to a leader with a correct clock.
    let token = cluster.token(right, "node-3", false);
    eventually("forks run", || cluster.node(leader).cli(&["fork", "warm", "-n", "2"]).code == Some(0));
    let follower = others[usize::from(others[0] == leader)];
    for wrong in [follower, leader] {
        cluster.crash(wrong);
        eventually("the other nodes have a leader", || cluster.leader(right).is_some());
        cluster.set_clock(wrong, 0);
        cluster.start(wrong);
        cluster.wait_for_nodes(3, 3);
    }
    let after = time(&cluster, right).unwrap();
    assert!((led..led + HALF_AN_HOUR_MS).contains(&after), "from {led} to {after} ms");
    let joined = cluster.offline(3, &["cluster", "join", &token]);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    cluster.start(3);
    cluster.wait_for_nodes(4, 3);
    eventually("forks run", || cluster.node(3).cli(&["fork", "warm", "-n", "2"]).code == Some(0));
}
