//! Linux machines that survive the loss of their node. The simulation has the races of the protocol.

use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::stage::Cluster;
use crate::linux::restarts::reboot;
use crate::linux::sleep::wait_until_asleep;
use crate::linux::{self, BASE, in_time, sh};
use crate::real::family;
use crate::support::{CliOutput, Node, PROGRAM, eventually, http};

fn show(node: &Node, machine: &str) -> Value {
    node.json(&["show", machine])
}

fn wait_until_protected(node: &Node, machine: &str) {
    in_time("the machine is protected", || show(node, machine)["protection"]["is_protected"] == true);
}

fn wait_until_running(node: &Node, machine: &str) {
    in_time("the machine runs again", || linux::exec(node, machine, "true").code == Some(0));
}

#[test]
fn real_machine_continues_elsewhere_after_a_crash_and_a_hang() {
    let mut cluster = Cluster::unstarted("survival", 3);
    cluster.node_args = vec![linux::cpu(), "--survive=on".to_owned()];
    let mut cluster = cluster.joined(3);
    linux::provide(cluster.node(0), BASE);
    let node = cluster.node(0);

    node.json(&["fork", "base", "--name", "a", "--on", "node-1"]);
    sh(node, "a", "echo hello > note");
    node.json(&["branch", "a", "--name", "b", "--on", "node-2"]);
    node.json(&["kill", "a"]);
    wait_until_protected(node, "b");

    // Two more machines are lost with it: one writes to a volume and has rebooted, and one is asleep.
    node.json(&["volume", "create", "home", "--size", "16MiB"]);
    node.json(&["fork", "base", "--name", "writer", "--volume", "home:/home", "--on", "node-2"]);
    node.json(&["fork", "base", "--name", "sleeper", "--idle", "1s", "--on", "node-2"]);
    sh(node, "sleeper", "echo dream > /tmp/note");
    sh(node, "writer", "echo booted > /home/log");
    reboot(node, "writer", "reboot");
    assert_eq!(node.cli(&["fork", "base", "--volume", "home:/home", "--output", "json"]).error_code(), "VOLUME_IN_USE");
    wait_until_protected(node, "writer");
    sh(node, "writer", "echo flushed >> /home/log; sync; echo cached >> /home/log");
    wait_until_asleep(node, "sleeper");

    // The file in /tmp and the process exist only in memory.
    let process = sh(node, "b", "echo last > /tmp/note; sleep 1000 >/dev/null 2>&1 & echo $!");
    let socket = node.socket.clone();
    let request = json!({ "command": ["sh", "-c", "touch /tmp/began; sleep 1000"] }).to_string();
    let interrupted = std::thread::spawn(move || http(&socket, "POST", "/v1/machines/b/exec", request.as_bytes()));
    let mut command = node.command(&["exec", "b", "sh", "-c", "touch /tmp/too; sleep 1000"]);
    let command = std::thread::spawn(move || CliOutput::of(command.output().unwrap()));
    in_time("the requests have begun", || linux::exec(node, "b", "ls /tmp/began /tmp/too").code == Some(0));

    cluster.crash(2);
    assert_eq!(interrupted.join().unwrap().json()["error"]["code"], "OUTCOME_UNKNOWN");
    let command = command.join().unwrap();
    assert!(command.err.contains("has returned to its state of"), "{command:?}");

    let node = cluster.node(0);
    wait_until_running(node, "b");
    assert_eq!(sh(node, "b", &format!("cat note /tmp/note /proc/{process}/comm")), "hello\nlast\nsleep");
    assert!(node.cli(&["log", "b"]).out.contains("recover"));
    assert!(node.cli(&["events", "--no-follow", "--type", "machine.recovered"]).out.contains("node node-2 has lost it"));

    assert_eq!(sh(node, "sleeper", "cat /tmp/note"), "dream");
    sh(node, "writer", "echo recovered >> /home/log");
    node.json(&["kill", "writer", "sleeper"]);
    node.json(&["fork", "base", "--name", "reader", "--volume", "home:/home:ro", "--survive", "off"]);
    assert_eq!(sh(node, "reader", "cat /home/log"), "booted\nflushed\ncached\nrecovered");

    // The workers of a node that hangs keep running, so they must stop their guests by themselves.
    cluster.start(2);
    cluster.wait_for_nodes(3, 3);
    let node = cluster.node(0);
    node.json(&["move", "b", "--on", "node-2"]);
    sh(node, "b", "echo moved > /tmp/note; (while :; do :; done) >/dev/null 2>&1 &");
    wait_until_protected(node, "b");

    cluster.signal(2, Signal::STOP);
    in_time("the machine is taken over", || node.cli(&["events", "--no-follow"]).out.matches("machine.recovered").count() == 3);
    let ticks = cpu_ticks(cluster.node(2));
    wait_until_running(node, "b");
    assert_eq!(sh(node, "b", "sleep 1; cat /tmp/note"), "moved");
    assert!(cpu_ticks(cluster.node(2)) < ticks + 5, "the old copy still runs");

    cluster.signal(2, Signal::CONT);
    in_time("the old copy has ended", || cluster.node(2).log().contains("freed a suspended machine"));
    assert_eq!(sh(cluster.node(2), "b", "cat /tmp/note"), "moved");
}

#[test]
fn real_machines_of_a_single_node_return_after_its_crash() {
    let start = |directory| {
        let mut command = Command::new(PROGRAM);
        command.env_remove("FARFORK_SURVIVE");
        Node::start_by(command, directory, &[&linux::cpu()])
    };
    let mut node = start(tempfile::tempdir().unwrap());
    linux::provide(&node, BASE);

    for flags in [&["kept"][..], &["killed"], &["declined", "--survive", "off"]] {
        node.json(&[&["fork", "base", "--name"], flags].concat());
    }
    wait_until_protected(&node, "kept");
    wait_until_protected(&node, "killed");
    assert!(node.cli(&["show", "declined"]).out.contains("no: it was forked with --survive off"));

    let id = show(&node, "kept")["machine"]["id"].take();
    sh(&node, "kept", "echo first > /tmp/note");
    node.json(&["kill", "killed"]);

    let mut random = Vec::new();
    for round in 0..2 {
        sh(&node, "kept", &format!("echo {round} >> /tmp/note"));
        node = start(node.crash());

        wait_until_running(&node, "kept");
        random.push(sh(&node, "kept", "head -c 16 /dev/urandom | md5sum"));
    }

    assert_eq!(sh(&node, "kept", "cat /tmp/note"), "first\n0\n1");
    assert_ne!(random[0], random[1]);
    assert_eq!(node.machines(), [id.as_str().unwrap()]);

    node.json(&["kill", "kept"]);
    let images = || node.http("GET", "/v1/store", b"").json()["tenants"][0]["images"].as_array().unwrap().len();
    eventually("only the template is left in the store", || images() == 1);
}

/// Returns the CPU time of a node's processes, in hundredths of a second.
fn cpu_ticks(node: &Node) -> u64 {
    let of_process = |stat: String| {
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>()
    };
    let processes = family(node.pid().as_raw_pid()).into_iter();
    processes.filter_map(|pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()).map(of_process).sum()
}
