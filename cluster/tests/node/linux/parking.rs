//! Machines without a process: parked ones, and children that start at their first use.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::disks::only_child;
use super::{BASE, PYTHON, Shared, cpu, eval, fork, in_time, node, provide, provide_with, sh};
use crate::cluster::stage::Cluster;
use crate::support::{Node, ids};

const EAGER: &str = "--park-after=300ms";

fn usage(node: &Node, machine: &str) -> Value {
    node.json(&["show", machine])["usage"].clone()
}

fn is_parked(node: &Node, machine: &str) -> bool {
    usage(node, machine)["is_parked"].as_bool().unwrap()
}

fn wait_until_parked(node: &Node, machine: &str) {
    in_time("the machine is parked", || is_parked(node, machine));
}

/// Provides a template, and makes the node read all of it. Machines whose memory is still in the store are not parked.
fn provide_resident(node: &Node, template: Shared) {
    provide(node, template);
    fork(node, template, 2);
    node.json(&["kill", "--all"]);
}

fn unix_time() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

#[test]
fn real_parked_machine_keeps_its_state_through_every_operation() {
    let node = node(&[EAGER]);
    provide_resident(&node, PYTHON);
    let machine = fork(&node, PYTHON, 1).remove(0);
    eval(&node, &machine, "import time; kept = random.getrandbits(64); skew = time.time() - time.monotonic()");
    sh(&node, &machine, "mount -o remount,rw / && echo written >/file && sync && echo printed >/dev/console");
    let kept = eval(&node, &machine, "kept");
    let assert_is_whole = |machine: &str| {
        assert_eq!(eval(&node, machine, "kept"), kept);
        assert_eq!(sh(&node, machine, "echo 3 >/proc/sys/vm/drop_caches; cat /file"), "written");
    };

    // Looking at it does not wake it.
    wait_until_parked(&node, &machine);
    let parked = usage(&node, &machine);
    assert!(parked["private_bytes"].as_u64().unwrap() < 1 << 20 && parked["cpu_us"].as_u64().unwrap() > 0, "{parked}");
    assert!(node.cli(&["logs", &machine]).out.contains("printed"));
    assert!(is_parked(&node, &machine));

    // Both clocks include the time for which it was parked.
    std::thread::sleep(std::time::Duration::from_secs(2));
    let before = unix_time();
    let clock: f64 = eval(&node, &machine, "time.monotonic() + skew").parse().unwrap();
    assert!((before - 0.5..unix_time() + 0.5).contains(&clock), "{clock} {before}");
    assert!(node.cli(&["logs", &machine]).out.contains("printed"));

    wait_until_parked(&node, &machine);
    let branch = only_child(&node.json(&["branch", &machine]));
    wait_until_parked(&node, &branch);
    assert_eq!(sh(&node, &branch, "hostname"), format!("m-{}", &branch[24..]));
    assert_is_whole(&branch);

    wait_until_parked(&node, &machine);
    node.json(&["pause", &machine]);
    node.json(&["resume", &machine]);
    assert_is_whole(&machine);
    assert!(!node.cli(&["logs", &branch]).out.contains("stall"));
}

#[test]
fn real_timers_and_packets_wake_parked_machines() {
    let mut cluster = Cluster::unstarted("parking", 1);
    cluster.node_args = [super::cpu().as_str(), EAGER, "--guest-router"].map(str::to_owned).to_vec();
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide_resident(node, PYTHON);

    let sleeper = fork(node, PYTHON, 1).remove(0);
    let timer = "import threading, time\nbegan = time.monotonic()\n\
                 def ring(): open('/dev/console', 'w').write(f'rang after {time.monotonic() - began:.0f}\\n')\n\
                 threading.Timer(18, ring).start()";
    eval(node, &sleeper, timer);
    wait_until_parked(node, &sleeper);

    node.json(&["network", "create", "private"]);
    let join = |name: &str| only_child(&node.json(&["fork", PYTHON.name, "--join", "private", "--name", name]));
    let server = join("server");
    let client = join("client");
    let serve = "import threading\nlistener = socket.create_server(('', 80))\n\
                 def serve():\n  peer = listener.accept()[0]\n  while data := peer.recv(100): peer.sendall(data.upper())\n\
                 threading.Thread(target=serve).start()";
    eval(node, &server, serve);

    // Neither keeps it from being parked.
    node.json(&["checkpoint", &server]);
    let backups = tempfile::tempdir().unwrap();
    node.json(&["backup", backups.path().to_str().unwrap()]);

    // The first packet opens a connection, which then outlasts both processes.
    wait_until_parked(node, &server);
    eval(node, &client, "connection = socket.create_connection(('server', 80))");
    wait_until_parked(node, &server);
    wait_until_parked(node, &client);
    assert_eq!(eval(node, &client, "connection.sendall(b'hello'); connection.recv(100)"), "b'HELLO'");

    // Reading the console is no request to the guest.
    in_time("the timer fires", || node.cli(&["logs", &sleeper]).out.contains("rang after"));
    let console = node.cli(&["logs", &sleeper]).out;
    assert!(["after 18", "after 19"].iter().any(|time| console.contains(time)), "{console}");
}

#[test]
fn real_children_start_at_their_first_use_only_if_their_template_has_nothing_to_do() {
    let node = node(&["--park-after=1h"]);
    // The agent records the file in the background.
    provide_with(&node, "written", &["--rootfs", "base", "--ram", "64MiB", "--warm", "touch /file"]);
    let children = ids(&node.json(&["fork", "written", "-n", "12"])["children"]);
    assert_eq!(children.iter().filter(|child| is_parked(&node, child)).count(), 11);

    let who = "hostname; cat /proc/sys/kernel/random/uuid";
    let answers: Vec<String> = children[..4].iter().map(|child| sh(&node, child, who)).collect();
    assert_eq!(answers.iter().flat_map(|answer| answer.lines()).collect::<BTreeSet<_>>().len(), 8, "{answers:?}");
    assert!(answers[3].starts_with(&format!("m-{}", &children[3][24..])));

    let branch = only_child(&node.json(&["branch", &children[4]]));
    assert_eq!(sh(&node, &branch, "echo runs"), "runs");
    assert_eq!(node.json(&["kill", "--all"])["killed"].as_array().unwrap().len(), 13);

    provide_with(&node, "waiting", &["--rootfs", "base", "--ram", "64MiB", "--warm", "(sleep 3000 >/dev/null 2>&1 &)"]);
    let children = ids(&node.json(&["fork", "waiting", "-n", "9"])["children"]);
    assert!(!children.iter().any(|child| is_parked(&node, child)));
}

#[test]
fn real_fork_needs_room_only_for_the_children_that_start() {
    const LIMIT: &str = "--machine-memory=128MiB";
    let mut cluster = Cluster::unstarted("unstarted", 1);
    cluster.node_args.extend([cpu(), LIMIT.to_owned()]);
    let cluster = cluster.joined(1);
    let member = cluster.node(0);
    let alone = node(&[LIMIT]);

    provide(member, BASE);
    provide(&alone, BASE);

    for (node, placement) in [(member, &[][..]), (member, &["--on", "node-0"]), (&alone, &[])] {
        let fork = |more: &[&'static str]| [&["fork", BASE.name, "-n", "130"], placement, more].concat();

        let children = ids(&node.json(&fork(&[]))["children"]);
        assert_eq!(children.len(), 130);
        assert_eq!(sh(node, &children[129], "hostname"), format!("m-{}", &children[129][24..]));
        node.json(&["kill", "--all"]);

        // A memory limit is reserved in full.
        assert_ne!(node.cli(&fork(&["--memory-limit", "64MiB"])).code, Some(0));
        node.cli(&["kill", "--all"]);
    }

    provide_with(&alone, "waiting", &["--rootfs", "base", "--ram", "64MiB", "--warm", "(sleep 3000 >/dev/null 2>&1 &)"]);
    let refused = alone.cli(&["fork", "waiting", "-n", "130"]);
    assert!(refused.code != Some(0) && refused.err.contains("the fork needs 130 MiB"), "{refused:?}");
    assert_eq!(alone.machines(), Vec::<String>::new());
}

#[test]
fn real_machines_that_all_wake_take_turns_in_memory_that_holds_only_some() {
    let node = node(&["--park-after=1h", "--machine-memory=96MiB"]);
    provide(&node, BASE);
    let children = fork(&node, BASE, 24);

    std::thread::scope(|scope| {
        for some in children.chunks(6) {
            scope.spawn(|| {
                some.iter().for_each(|child| assert_eq!(sh(&node, child, "head -c 300000 /dev/urandom >/tmp/own"), ""))
            });
        }
    });
    assert!(children.iter().any(|child| is_parked(&node, child)));
    assert_eq!(node.machines().len(), 24, "{}", node.log());
    assert_eq!(sh(&node, &children[0], "wc -c </tmp/own"), "300000");

    // Children with variables all start at once. Another fork is refused until the node is within its limit again.
    node.json(&["kill", "--all"]);
    let children = ids(&node.json(&["fork", BASE.name, "-n", "28", "-e", "A=b"])["children"]);
    in_time("a machine is parked", || children.iter().any(|child| usage(&node, child)["is_parked"] == true));
    in_time("the node has room again", || node.cli(&["fork", BASE.name]).code == Some(0));
    assert_eq!(node.machines().len(), 29, "{}", node.log());
}
