//! Checkpoints, rollbacks, moves and claims of Linux guests, on clusters of real nodes.

use std::io::{Read, Write};
use std::net::TcpListener;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::diffs::{branch, changes};
use super::disks::only_child;
use super::network::NET;
use super::{BASE, exec, in_time, provide, sh};
use crate::cluster::stage::Cluster;
use crate::stored::Stored;
use crate::support::Node;

/// Counts upwards in memory, so that a lost or restarted process shows.
const COUNTER: &str = "i=0; while :; do i=$((i+1)); echo $i >/tmp/next; mv /tmp/next /tmp/count; sleep 0.05; done";

fn kinds(node: &Node, machine: &str) -> String {
    let log = node.json(&["log", machine]);
    log["events"].as_array().unwrap().iter().map(|event| event["kind"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn checkpoint(node: &Node, machine: &str, message: &str) -> String {
    node.json(&["checkpoint", machine, "-m", message])["id"].as_str().unwrap().to_owned()
}

fn host_of(cluster: &Cluster, machine: &str) -> usize {
    let node = cluster.node(0).json(&["show", machine])["machine"]["node"].take();
    let listed = cluster.node(0).json(&["ls"])["machines"].take();
    let places: Vec<&Value> =
        listed.as_array().unwrap().iter().filter(|of| of["id"] == machine).map(|of| &of["node"]).collect();
    assert_eq!(places.len(), 1, "{node} {listed}");
    (0..3).find(|host| cluster.row(0, *host)["id"] == *places[0]).unwrap()
}

fn assert_counts(node: &Node, machine: &str) {
    sh(node, machine, "old=$(cat /tmp/count); until test $(cat /tmp/count) -gt $old; do sleep 0.05; done");
}

#[test]
fn real_history_follows_a_machine_through_rollbacks_nodes_and_restarts() {
    let mut cluster = Cluster::for_linux("history", 3, 3);
    let [first, second, third] = [0, 1, 2].map(|host| cluster.node(host));
    provide(first, BASE);
    let id = only_child(&first.json(&["fork", BASE.name, "--on", "node-0", "--label", "a=b"]));
    let hostname = sh(first, &id, "echo one | tee /file >/tmp/memory; hostname");
    let one = checkpoint(second, &id, "first\nstate");
    sh(first, &id, "echo two | tee /file >/tmp/memory");
    let two = checkpoint(first, &id, "second");
    assert_eq!(changes(&third.json(&["diff", &one, &two])), ["changed /file", "changed /tmp/memory"]);
    assert_eq!(first.json(&["template", "ls"])["templates"].as_array().unwrap().len(), 1);

    let state = "cat /file /tmp/memory; hostname";
    let randoms = [(); 2].map(|()| {
        third.json(&["rollback", &id, &one]);
        assert_eq!(sh(second, &id, state), format!("one\none\n{hostname}"));
        sh(second, &id, "head -c 16 /dev/urandom | md5sum")
    });
    assert_ne!(randoms[0], randoms[1]);
    assert!(second.cli(&["log", &id]).out.contains("second (left behind)"));
    exec(first, &id, "poweroff -f");
    in_time("the machine has ended", || first.machines().is_empty());
    second.json(&["rollback", &id, &two]);
    assert_eq!(sh(second, &id, state), format!("two\ntwo\n{hostname}"));
    assert_eq!((first.machines(), &first.json(&["show", &id])["machine"]["labels"]), (vec![id.clone()], &json!({ "a": "b" })));

    // The state at the branch stays available when the child crashes.
    let crashed = branch(first, &id);
    sh(first, &crashed, "touch /before-crash");
    let last = checkpoint(first, &crashed, "last");
    exec(first, &crashed, "poweroff -f");
    in_time("the child has ended", || first.machines().len() == 1);
    first.json(&["rollback", &crashed]);
    assert_eq!(changes(&second.json(&["diff", &crashed])), ["added /before-crash"]);
    first.json(&["checkpoint", "--remove", &last]);
    first.json(&["kill", &crashed]);

    // The state at the branch stays available when the child moves and is paused.
    let child = only_child(&first.json(&["branch", &id, "--on", "node-1"]));
    sh(first, &child, "echo child >/of-child");
    sh(first, &id, "echo parent >/of-parent");
    assert_eq!(changes(&third.json(&["diff", &child])), ["added /of-child"]);
    let later = branch(first, &id);
    assert_eq!(changes(&first.json(&["merge", &two, "--into", &later])), [""; 0], "an ancestor has nothing to add");
    first.json(&["kill", &later]);
    first.json(&["move", &child, "--on", "node-2"]);
    first.json(&["pause", &child]);
    assert_eq!(kinds(second, &child), "fork checkpoint checkpoint rollback branch move");
    first.json(&["resume", &child, "--on", "node-1"]);
    assert_eq!(changes(&third.json(&["merge", &child, "--into", &id])), ["added /of-child"]);
    third.json(&["adopt", &child, "--as", &id]);
    assert_eq!((sh(third, &id, "ls /of-*"), host_of(&cluster, &id)), ("/of-child".to_owned(), 0));
    let logs = [first, second, third].map(|node| node.json(&["log", &id]));
    assert!(logs[0] == logs[1] && logs[1] == logs[2] && logs[0]["events"][0]["message"] == BASE.name, "{logs:?}");

    let stranger = only_child(&first.json(&["fork", BASE.name]));
    assert!(first.cli(&["rollback", &stranger, &one]).err.contains("another lineage"));
    assert!(first.cli(&["adopt", &stranger, "--as", &id]).err.contains("same lineage"));
    first.json(&["claim", &id, "once"]);
    assert_eq!(first.cli(&["rollback", &stranger, "--output", "json"]).error_code(), "UNKNOWN_CHECKPOINT");
    let heir = branch(first, &stranger);
    let left = checkpoint(first, &stranger, "before the adoption");
    first.json(&["adopt", &heir, "--as", &stranger]);
    let said = first.cli(&["rollback", &stranger]);
    assert!(said.err.contains("was left behind") && !said.err.contains(&left), "the adoption has made a newer one: {said:?}");
    first.json(&["rollback", &stranger, &left]);
    first.json(&["checkpoint", "--remove", &one]);
    let is_stored =
        |host: usize| Stored::of(cluster.node(host).path()).names().iter().any(|name| name.ends_with(&one.replace('-', "")));
    in_time("the checkpoint's image is removed", || !(0..3).any(is_stored));

    (0..3).for_each(|host| cluster.crash(host));
    (0..3).for_each(|host| cluster.start(host));
    // Until a node has registered again, the list shows its state from before the crash.
    in_time("the nodes register", || (0..3).all(|host| cluster.node(host).log().contains("registered incarnation")));
    cluster.wait_for_nodes(3, 3);
    let node = cluster.node(2);
    assert_eq!(kinds(node, &id), "fork checkpoint checkpoint rollback merge checkpoint", "up to the adoption");
    let template = node.json(&["log", &id])["checkpoints"][0]["template"].take();
    let revived = only_child(&node.json(&["fork", template.as_str().unwrap()]));
    assert_eq!(
        (sh(node, &revived, "cat /tmp/memory"), node.cli(&["claim", &revived, "once"]).code),
        ("two".to_owned(), Some(6))
    );
}

#[test]
fn real_bases_of_diffs_live_as_long_as_a_machine_or_checkpoint_refers_to_them() {
    let mut cluster = Cluster::for_linux("bases", 3, 1);
    provide(cluster.node(0), BASE);
    let bases_after_gc = |cluster: &Cluster| {
        cluster.node(0).json(&["store", "gc"]);
        let objects = cluster.node(0).json(&["store", "ls"])["objects"].take();
        objects.as_array().unwrap().iter().filter(|object| object["references"][0]["kind"] == "merge_base").count()
    };
    let node = cluster.node(0);
    let parent = only_child(&node.json(&["fork", BASE.name, "--on", "node-0"]));
    sh(node, &parent, "touch /of-parent");
    let child = branch(node, &parent);
    sh(node, &child, "touch /of-child");
    for machine in [&parent, &child] {
        node.json(&["pause", machine]);
    }
    // Two of the three nodes have the template's file.
    let without = (1..3).find(|host| !Stored::of(cluster.node(*host).path()).names().contains(&BASE.name.to_owned())).unwrap();
    cluster.node(without).json(&["template", "rm", BASE.name]);
    assert_eq!(bases_after_gc(&cluster), 2, "paused machines refer to the template and to the state at the branch");

    for (machine, change) in [(&parent, "added /of-parent"), (&child, "added /of-child")] {
        node.json(&["resume", machine, "--on", "node-1"]);
        assert_eq!(bases_after_gc(&cluster), 2, "a machine runs on another node");
        assert_eq!(changes(&node.json(&["diff", machine])), [change]);
    }
    let saved = checkpoint(node, &parent, "last");
    node.json(&["kill", "--all"]);
    assert_eq!(bases_after_gc(&cluster), 1, "the parent's checkpoint refers to the template");

    cluster.crash(2);
    cluster.node(0).json(&["checkpoint", "--remove", &saved]);
    assert_eq!(bases_after_gc(&cluster), 1, "a silent node may have machines");
    cluster.start(2);
    in_time("the base is removed", || bases_after_gc(&cluster) == 0);
    in_time("the stores are empty", || (0..3).all(|host| Stored::of(cluster.node(host).path()).names().is_empty()));
}

#[test]
fn real_moved_machine_runs_in_one_place_and_outlives_its_drained_node() {
    let mut cluster = Cluster::for_linux("moves", 3, 3);
    let node = cluster.node(0);
    provide(node, BASE);
    let id = only_child(&node.json(&["fork", BASE.name, "--on", "node-0", "--lifetime", "1h", "--publish", "0:80"]));
    let published = || node.json(&["show", &id])["machine"]["published"].take();
    let ports = published();
    sh(node, &id, &format!("({COUNTER}) >/dev/null 2>&1 &"));
    let digest =
        sh(node, &id, "until test -e /tmp/count; do sleep 0.1; done; head -c 9000000 /dev/urandom | tee /tmp/data | md5sum");
    let ends = || node.json(&["show", &id])["machine"]["ends_unix_ms"].as_u64().unwrap();
    let before = ends();

    // A destination that hangs gets the request only after the source has given up. The listing opens the connection.
    assert_eq!(node.machines(), [id.as_str()]);
    cluster.signal(2, Signal::STOP);
    assert_eq!(node.cli(&["move", &id, "--on", "node-2", "--output", "json"]).error_code(), "NO_ANSWER");
    assert_counts(node, &id);
    cluster.signal(2, Signal::CONT);
    cluster.wait_for_nodes(3, 3);
    assert_eq!((host_of(&cluster, &id), published()), (0, ports));

    // A destination that cannot publish the ports never runs the machine.
    if cluster.is_isolated() {
        let pinned = only_child(&node.json(&["fork", BASE.name, "--on", "node-0", "--publish", "8080:80"]));
        let _taken = cluster.run_on(1, || TcpListener::bind("127.0.0.1:8080").unwrap());
        let starts = || node.json(&["usage"])["rows"][0]["starts"].as_u64().unwrap();
        let before = starts();
        assert!(node.cli(&["move", &pinned, "--on", "node-1"]).err.contains("8080"));
        assert_eq!((starts(), sh(node, &pinned, "echo runs").as_str()), (before, "runs"));
        node.json(&["kill", &pinned]);
    } else {
        println!("SKIPPED: a port that is in use on one host only, which needs network namespaces");
    }

    for host in [1, 2, 0, 1] {
        cluster.node(2).json(&["move", &id, "--on", &format!("node-{host}")]);
        assert_counts(node, &id);
        assert_eq!(host_of(&cluster, &id), host);
    }
    assert!(ends().abs_diff(before) < 60_000, "the lifetime continues");
    let others: Vec<String> = (0..3).map(|_| branch(node, &id)).collect();

    node.json(&["node", "drain", "node-1"]);
    in_time("the node is drained", || node.cli(&["node", "ls"]).out.contains("up, drained"));
    cluster.crash(1);
    for machine in others.iter().chain([&id]) {
        assert_eq!(sh(cluster.node(0), machine, "md5sum </tmp/data"), digest);
        assert_counts(cluster.node(0), machine);
    }
}

#[test]
fn real_effects_are_recorded_and_one_branch_wins_each_claim() {
    let mut cluster = Cluster::unstarted("effects", 3);
    if !cluster.is_isolated() {
        return println!("SKIPPED: NAT takes network namespaces");
    }
    let server = cluster.host_address(2);
    let flags = format!("--guest-network=10.90.0.0/24 --guest-nat --guest-dns=127.0.0.1:5353 --guest-open={server}/32");
    cluster.node_args = flags.split(' ').map(str::to_owned).chain([super::cpu()]).collect();
    let cluster = cluster.joined(3);
    let std::net::IpAddr::V4(address) = server else { panic!("{server}") };
    (0..2).for_each(|host| {
        super::world::name_server(cluster.run_on(host, || std::net::UdpSocket::bind("127.0.0.1:5353").unwrap()), address)
    });
    let listener = cluster.run_on(2, || TcpListener::bind("0.0.0.0:25").unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            stream.read_exact(&mut [0; 5]).and_then(|()| stream.write_all(b"ok")).unwrap();
        }
    });
    let node = cluster.node(0);
    provide(node, NET);
    let parent = only_child(&node.json(&["fork", NET.name, "--network", "--on", "node-0"]));
    let mail = "echo mail | nc mail.test 25";
    sh(node, &parent, &format!("{mail}; nc {server} 26 || true"));
    checkpoint(node, &parent, "one mail");
    let effect = |machine: &str, count: u64| {
        json!({
            "machine": machine, "name": "mail.test", "address": server, "port": 25, "protocol": "tcp",
            "connections": count, "sent_bytes": 5 * count, "received_bytes": 2 * count,
        })
    };
    let children: Vec<String> = ["node-0", "node-1", "node-1", "node-0"]
        .map(|on| only_child(&node.json(&["branch", &parent, "--network", "--on", on])))
        .into();
    let post = |path: &str, body: &str| format!("wget -q -O- --post-data '{body}' http://169.254.0.53/{path}");
    let once = format!("{} && {mail} && {}", post("claims/a%20mail", ""), post("results/a%20mail", "sent"));
    let attempts: Vec<_> =
        children.iter().map(|child| node.command(&["exec", child, "--", "sh", "-c", &once]).spawn().unwrap()).collect();
    let won = attempts
        .into_iter()
        .zip(&children)
        .filter_map(|(mut attempt, child)| attempt.wait().unwrap().success().then_some(child));
    let [winner] = won.collect::<Vec<_>>()[..] else { panic!("not exactly one claim has won") };
    let loser = children.iter().find(|child| *child != winner).unwrap();
    let seen: Value = serde_json::from_str(&sh(node, loser, "wget -q -O- http://169.254.0.53/claims/a%20mail")).unwrap();
    assert_eq!((&seen["machine"], &seen["result"]), (&json!(winner), &json!("sent")));
    assert_eq!(node.cli(&["claim", &parent, "a mail"]).code, Some(6));
    assert_eq!(node.cli(&["claim", loser, "a mail", "--result", "forged"]).code, Some(4));
    let stranger = only_child(&node.json(&["fork", NET.name]));
    assert_eq!(node.json(&["claim", &stranger, "a mail"])["is_won"], true);

    assert_eq!(node.json(&["log", loser])["effects"], json!([effect(&parent, 1)]));
    assert_eq!(node.json(&["diff", winner])["effects"], json!([effect(winner, 1)]));
    assert_eq!(node.json(&["merge", winner, "--into", &parent])["effects"], json!([effect(winner, 1)]));
    sh(node, &parent, &format!("{mail}; {mail}"));
    let rolled_back = node.json(&["rollback", &parent]);
    assert_eq!(rolled_back["effects"], json!([effect(&parent, 2), effect(winner, 1)]));
    assert_eq!(rolled_back["claims"], json!([seen]));
    node.json(&["move", &parent, "--on", "node-1"]);
    assert_eq!(sh(node, &parent, mail), "ok");
    assert_eq!(node.json(&["log", &parent])["effects"], json!([effect(&parent, 4), effect(winner, 1)]));

    let heir = only_child(&node.json(&["branch", &parent, "--network", "--on", "node-1"]));
    sh(node, &heir, mail);
    node.json(&["merge", &heir, "--into", &parent]);
    node.json(&["adopt", &heir, "--as", &parent]);
    sh(node, &parent, mail);
    assert_eq!(node.json(&["log", &parent])["effects"], json!([effect(&parent, 5), effect(winner, 1), effect(&heir, 1)]));
}
