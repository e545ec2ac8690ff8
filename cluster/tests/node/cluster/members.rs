//! Nodes that come and go, and what the cluster knows about their machines.

use serde_json::{Value, json};

use super::stage::Cluster;
use crate::support::{Node, eventually, ids};

fn fork_on(node: &Node, on: &str, label: &str) -> String {
    ids(&node.json(&["fork", "--guest", "probe", "--on", on, "--label", label])["children"]).remove(0)
}

/// Forks a machine on this node. It has a name, so that the cluster lists it at once.
fn fork_listed(node: &Node, name: &str, label: &str) -> String {
    ids(&node.json(&["fork", "--guest", "probe", "--name", name, "--label", label])["children"]).remove(0)
}

fn listed(node: &Node, id: &str) -> Value {
    let all = node.json(&["ls", "--all"])["machines"].take();
    all.as_array().unwrap().iter().find(|machine| machine["id"] == id).cloned().unwrap_or_default()
}

#[test]
fn machines_of_a_lost_or_restarted_node_end_with_a_reason() {
    let mut cluster = Cluster::with_fakes_suspected_after(2, "lostones", 4, 3);
    let [of_leader, of_restarted, of_stopped] =
        [0, 2, 3].map(|host| fork_listed(cluster.node(host), &format!("on-{host}"), "team=a"));
    cluster.crash(2);
    cluster.start(2);
    eventually("the restart is noticed", || listed(cluster.node(1), &of_restarted)["ended"]["reason"] == "NODE_LOST");
    eventually("the error says that the node is back", || {
        cluster.node(1).cli(&["show", &of_restarted]).err.contains("the node is up again")
    });
    cluster.crash(0);
    cluster.signal(3, rustix::process::Signal::STOP);
    let node = cluster.node(1);
    for id in [&of_leader, &of_stopped] {
        eventually("the loss is listed", || listed(node, id)["ended"]["reason"] == "NODE_LOST");
        eventually("the loss has an event", || {
            let events =
                node.cli(&["events", "--after", "0", "--no-follow", "--type", "machine.ended", "--output", "json"]).out;
            events.lines().any(|line| line.contains(id) && line.contains("NODE_LOST"))
        });
    }
    for command in ["show", "logs", "kill", "explain", "resume"] {
        let refused = node.cli(&[command, &of_leader[28..]]);
        assert!(refused.err.contains("was lost, because node node-0 stopped"), "{command}: {refused:?}");
    }
    node.http("DELETE", &format!("/v1/machines/{of_leader}"), b"").refused(404, "UNKNOWN_MACHINE");
    let absent = node.cli(&["rm", "--force", "absent"]);
    assert!(absent.code == Some(3) && absent.err.contains("node node-0 is down"), "{absent:?}");

    let usage = serde_json::from_str::<Value>(&node.cli(&["usage", "--label", "team", "--output", "json"]).out).unwrap();
    assert!(usage["rows"][0]["value"] == "a" && usage["rows"][0]["starts"] == 2, "{usage}");
    let events = |after: &str| node.cli(&["events", "--after", after, "--no-follow", "--output", "json"]).out;
    let before = serde_json::from_str::<Value>(events("0").lines().last().unwrap()).unwrap()["id"].take();
    let removed = node.cli(&["node", "rm", "node-0"]);
    assert!(removed.code == Some(0) && removed.err.contains(&of_leader), "{removed:?}");
    eventually("a reader that resumes learns of the gap", || {
        events(before.as_str().unwrap()).contains("node-0 has left the cluster")
    });

    // A node that was only cut off still runs its machines.
    cluster.signal(3, rustix::process::Signal::CONT);
    eventually("the machine is back", || listed(node, &of_stopped)["state"] == "running");
}

#[test]
fn every_listing_that_lacks_a_node_says_so_and_exits_with_5() {
    // Each listing, the JSON field that names a silent node, the one that names a lost node, and one of its other rows.
    const LISTINGS: [(&str, &str, &str, &str); 8] = [
        ("ls", "unheard", "lost", "here"),
        ("ls --all", "unheard", "lost", "here"),
        ("ls --quiet", "unheard", "lost", "here"),
        ("tree", "unheard", "lost", "here"),
        ("network ls", "unheard", "lost", "shop"),
        ("template ls", "unheard", "unheard", "warm"),
        ("top --once", "troubles", "troubles", "warm"),
        ("events --no-follow", "UNREACHABLE", "UNREACHABLE", "here"),
    ];

    let mut cluster = Cluster::with_fakes_suspected_after(3, "gaps", 2, 1);
    cluster.template(0, "warm");
    cluster.node(0).json(&["fork", "warm", "--on", "node-0", "--name", "here"]);
    cluster.node(0).json(&["network", "create", "shop", "--internal"]);
    let list = |node: &Node, line: &str| node.cli(&line.split(' ').chain(["--output", "json"]).collect::<Vec<_>>());
    for (line, ..) in LISTINGS {
        let said = list(cluster.node(0), line);
        assert!(said.code == Some(0) && said.err.is_empty(), "{line}: {said:?}");
    }

    let check = |node: &Node| {
        for (line, silent, lost, row) in LISTINGS {
            let said = list(node, line);
            // The node may be declared lost at any time.
            let names_node = [format!("\"{silent}\":[\""), format!("\"{lost}\":[\""), format!(":\"{silent}\"")];
            assert!(names_node.iter().any(|text| said.out.contains(text)) && said.out.contains(row), "{line}: {said:?}");
            assert!(said.code == Some(5) && said.err.contains("warning: "), "{line}: {said:?}");
        }
    };
    cluster.crash(1);
    check(cluster.node(0));
    eventually("the node is lost", || cluster.row(0, 1)["life"] == "lost");
    check(cluster.node(0));
}

#[test]
fn errors_name_what_the_given_word_is() {
    let cluster = Cluster::with_fakes("words", 2, 1);
    let node = cluster.node(0);
    for (name, on) in [("runs", "node-0"), ("near", "node-0"), ("far", "node-1")] {
        node.json(&["fork", "--guest", "probe", "--on", on, "--name", name]);
    }
    node.json(&["kill", "near", "far"]);

    for (line, expected) in [
        ("resume near", "has ended: KILLED"),
        ("resume far", "has ended: KILLED"),
        ("resume runs", "is running, not paused"),
        ("checkpoint ls", "farfork log MACHINE"),
    ] {
        let said = node.cli(&line.split(' ').collect::<Vec<_>>());
        assert!(said.code != Some(0) && said.err.contains(expected), "{line}: {said:?}");
    }
}

#[test]
fn listing_is_filtered_and_paged_across_nodes() {
    let cluster = Cluster::with_fakes("paged", 3, 1);
    let fork =
        |number: usize| fork_on(cluster.node(number % 3), &format!("node-{}", number % 3), ["odd=no", "odd=a&b"][number % 2]);
    let odd: Vec<String> = (0..10).map(fork).collect::<Vec<_>>().into_iter().skip(1).step_by(2).collect();
    let (mut found, mut after) = (Vec::new(), Vec::new());
    for expected in [2, 2, 1] {
        let more: Vec<&str> = after.iter().map(String::as_str).collect();
        let page = cluster.node(1).json(&[&["ls", "--label", "odd=a&b", "--limit", "2"], &more[..]].concat());
        assert_eq!((ids(&page["machines"]).len(), page["next"].is_string()), (expected, expected == 2), "{page}");
        found.extend(ids(&page["machines"]));
        after = vec!["--after".to_owned(), page["next"].as_str().unwrap_or_default().to_owned()];
    }
    assert_eq!(found, odd);
}

#[test]
fn node_with_an_old_replica_does_not_call_a_new_member_unknown() {
    let mut cluster = Cluster::unstarted_with_fakes("behind", 3);
    cluster.init(0);
    cluster.add_node(1, false);
    cluster.wait_for_nodes(2, 1);
    cluster.crash(1);
    cluster.add_node(2, false);
    eventually("node-2 is up", || cluster.row(0, 2)["life"] == "up");

    // Node 1 cannot learn of node 2 while the only voter is stopped.
    cluster.signal(0, rustix::process::Signal::STOP);
    cluster.start(1);
    let node = cluster.node(1);
    let commands: [&[&str]; 4] = [
        &["fork", "--guest", "probe", "--on", "node-2"],
        &["image", "rm", "0123abcd", "--on", "node-2"],
        &["store", "gc", "--on", "node-2"],
        &["store", "scrub", "--on", "node-2"],
    ];
    std::thread::scope(|scope| {
        for command in commands {
            scope.spawn(move || {
                let refused = node.cli(&[command, &["--output", "json"]].concat());
                assert_eq!(refused.error_code(), "NO_QUORUM", "{command:?}: {refused:?}");
            });
        }
        node.http("GET", "/v1/nodes/node-2", b"").refused(503, "NO_QUORUM");
    });

    cluster.signal(0, rustix::process::Signal::CONT);
    eventually("node 1 forks on node 2", || {
        let forked = node.cli(commands[0]);
        assert!(!forked.err.contains("not found"), "{forked:?}");
        forked.code == Some(0)
    });
}

#[test]
fn workers_join_with_one_token_and_expire() {
    let mut cluster = Cluster::unstarted_with_fakes("pool", 4);
    cluster.node_args.extend(["--suspect-after=2s", "--cores=192"].map(str::to_owned));
    cluster.init(0);
    let token = cluster.node(0).cli(&["cluster", "pool", "add", "spot", "--expire-after", "1s"]).out;
    (1..3).for_each(|host| cluster.join_with(host, token.trim()));
    cluster.wait_for_nodes(3, 1);
    let pools = |cluster: &Cluster| cluster.node(0).json(&["cluster", "pool", "ls"])["pools"].take();
    assert_eq!(pools(&cluster), json!([{ "name": "spot", "expire_after_s": 1, "workers": 2 }]));
    cluster.node(2).json(&["fork", "--guest", "probe"]);
    cluster.crash(1);
    cluster.signal(2, rustix::process::Signal::STOP);
    eventually("the workers are removed", || pools(&cluster)[0]["workers"] == 0);
    cluster.start(1);
    cluster.signal(2, rustix::process::Signal::CONT);
    cluster.wait_for_nodes(3, 1);
    assert!(cluster.node(2).machines().is_empty(), "an expired worker's machine could run twice");
    cluster.node(0).json(&["cluster", "pool", "rm", "spot"]);
    let refused = cluster.offline(3, &["cluster", "join", token.trim()]);
    assert!(refused.code != Some(0) && refused.err.contains("token is invalid"), "{refused:?}");
    assert!(!cluster.node(0).log().contains(token.trim()));
}

#[test]
fn usage_outlives_workers_that_stop_or_are_killed() {
    let mut cluster = Cluster::unstarted_with_fakes("spotusage", 4);
    cluster.node_args.push("--suspect-after=2s".to_owned());
    cluster.init(0);
    let token = cluster.node(0).cli(&["cluster", "pool", "add", "spot", "--expire-after", "1s"]).out;
    (1..4).for_each(|host| cluster.join_with(host, token.trim()));
    cluster.wait_for_nodes(4, 1);
    let copies = cluster.node(0).path().join("data/usage/copies");
    eventually("the voter has a copy of each worker", || std::fs::read_dir(&copies).is_ok_and(|nodes| nodes.count() == 3));
    let fork = |cluster: &Cluster, host: usize, label: &str| fork_listed(cluster.node(host), &label.replace('=', "-"), label);
    let ended = fork(&cluster, 1, "kind=ended");
    cluster.node(1).json(&["kill", &ended]);
    fork(&cluster, 1, "kind=lost");
    // A report makes the nodes write their usage before the minute is over.
    cluster.node(0).json(&["usage"]);
    fork(&cluster, 1, "kind=late");
    fork(&cluster, 2, "kind=stopped");
    cluster.signal(2, rustix::process::Signal::TERM);
    [1, 3].into_iter().for_each(|host| cluster.crash(host));
    eventually("the workers are removed", || cluster.node(0).json(&["cluster", "pool", "ls"])["pools"][0]["workers"] == 0);
    eventually("each machine counts once", || {
        let rows = cluster.node(0).json(&["usage", "--label", "kind"])["rows"].take();
        let starts: Vec<Value> = rows.as_array().unwrap().iter().map(|row| json!([row["value"], row["starts"]])).collect();
        json!(starts) == json!([["ended", 1], ["late", 1], ["lost", 1], ["stopped", 1]])
    });
}

#[test]
fn usage_is_copied_to_new_voters_and_names_one_that_cannot_read_it() {
    let mut cluster = Cluster::unstarted_with_fakes("badcopy", 4);
    cluster.init(0);
    cluster.add_node(3, false);
    cluster.wait_for_nodes(2, 1);
    let worker = cluster.row(0, 3)["id"].as_str().unwrap().to_owned();
    let copy_at = |cluster: &Cluster, host| cluster.node(host).path().join("data/usage/copies").join(&worker);
    let has_copy = |cluster: &Cluster, host| std::fs::read_dir(copy_at(cluster, host)).is_ok_and(|days| days.count() > 0);
    eventually("the first voter has a copy", || has_copy(&cluster, 0));
    (1..3).for_each(|host| cluster.add_node(host, true));
    cluster.wait_for_nodes(4, 3);
    let (voter, promoted) = (cluster.row(0, 1)["id"].take(), std::time::Instant::now());
    eventually("each voter has a copy", || (1..3).all(|host| has_copy(&cluster, host)));
    assert!(promoted.elapsed().as_secs() < 40, "the new voters had to wait for the copy that is made once a minute");
    cluster.signal(3, rustix::process::Signal::TERM);
    cluster.wait(3);
    cluster.node(0).json(&["node", "revoke", "node-3"]);
    assert_eq!(cluster.node(0).json(&["usage"])["unheard"], json!([]));
    std::fs::write(copy_at(&cluster, 1).join("2999-01-01.json"), "damaged").unwrap();
    let usage = cluster.node(0).cli(&["usage", "--output", "json"]);
    assert_eq!((usage.code, &serde_json::from_str::<Value>(&usage.out).unwrap()["unheard"]), (Some(5), &json!([voter])));
}
