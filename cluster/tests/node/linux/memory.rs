//! Memory returns to the host: pages that a guest frees, and the memory of idle machines when the node is short of it.

use std::process::Command;

use serde_json::Value;

use super::disks::only_child;
use super::{Shared, fork, in_time, node, provide, sh};
use crate::cluster::stage::Cluster;
use crate::support::Node;

const MIB: u64 = 1 << 20;
pub(super) const ROOMY: Shared = Shared { name: "roomy", arguments: &["--rootfs", "base", "--ram", "256MiB"] };
const SUM: &str = "md5sum </dev/shm/data";

fn usage(node: &Node, machine: &str) -> Value {
    node.json(&["show", machine])["usage"].clone()
}

fn private_bytes(node: &Node, machine: &str) -> u64 {
    usage(node, machine)["private_bytes"].as_u64().unwrap()
}

/// Fills `/dev/shm/data` with bytes that no other machine has, and returns their checksum. The host computes that, which is faster.
fn fill(node: &Node, machine: &str, mib: u64) -> String {
    let copies = format!("for _ in $(seq {}); do cat seed; done", mib * 8);
    sh(node, machine, &format!("cd /dev/shm; head -c 131071 /dev/urandom >seed; {copies} >data"));
    let directory = tempfile::tempdir().unwrap();
    let copied = node.cli(&["cp", &format!("{machine}:/dev/shm/seed"), directory.path().to_str().unwrap()]);
    assert_eq!(copied.code, Some(0), "{copied:?}");
    let sum = Command::new("sh").args(["-c", &format!("{copies} | md5sum")]).current_dir(directory.path()).output().unwrap();
    String::from_utf8(sum.stdout).unwrap().trim().to_owned()
}

#[test]
fn real_machine_over_its_memory_limit_is_killed_and_one_within_it_is_not() {
    let node = node(&[]);
    provide(&node, ROOMY);
    let [modest, forked] = [(); 2].map(|()| only_child(&node.json(&["fork", ROOMY.name, "--memory-limit", "24MiB"])));
    let kept = fill(&node, &modest, 16);
    let branched = only_child(&node.json(&["branch", &modest]));

    for greedy in [forked, branched] {
        // On the software CPU, this fits into the worker's cgroup. The machine may end before or after the command does.
        let written = node.cli(&["exec", &greedy, "dd", "if=/dev/zero", "of=/dev/shm/more", "bs=1M", "count=90"]);
        println!("{written:?}");
        in_time("the machine is killed", || node.cli(&["show", &greedy]).out.contains("OOM"));
    }
    assert_eq!(sh(&node, &modest, SUM), kept);
}

#[test]
fn real_commands_that_lose_their_machine_name_the_cause() {
    let node = node(&[]);
    provide(&node, ROOMY);
    let causes = [
        ("--memory-limit=8MiB", "yes >/dev/shm/data; sleep 600", "OOM"),
        ("--lifetime=3s", "sleep 600", "lifetime expired"),
        ("--memory-limit=64MiB", "poweroff -f", "GUEST_SHUTDOWN"),
    ];

    for (flag, command, cause) in causes {
        let fork = || only_child(&node.json(&["fork", ROOMY.name, flag]));
        let body = serde_json::json!({ "command": ["sh", "-c", command] }).to_string();
        let mut errors = vec![
            ("exec", super::exec(&node, &fork(), command).err),
            ("HTTP", node.http("POST", &format!("/v1/machines/{}/exec", fork()), body.as_bytes()).json().to_string()),
        ];
        // `run` has no lifetime.
        if !flag.starts_with("--lifetime") {
            errors.push(("run", node.cli(&["run", "--rm", flag, ROOMY.name, "sh", "-c", command]).err));
        }

        for (way, error) in errors {
            assert!(error.contains(cause), "{way}, {cause}: {error}");
        }
    }
}

#[test]
fn real_memory_limit_holds_across_pauses_and_moves() {
    let cluster = Cluster::for_linux("limits", 2, 1);
    let node = cluster.node(0);
    provide(node, ROOMY);
    let write = |machine: &str, file: usize| {
        super::exec(
            node,
            machine,
            &format!("yes | head -c 65536 >/tmp/y; cat $(yes /tmp/y | head -n 192) >/dev/shm/{file}; sleep 1"),
        )
    };

    // Each schedule says whether the even and the odd rounds end with a move or with a pause. The first fails if either starts
    // the limit again.
    let schedules = [[false, true], [false, false], [true, true]];
    for schedule in &schedules[..usize::try_from(vm::harness::count(1, 3)).unwrap()] {
        let [modest, greedy] =
            [(); 2].map(|()| only_child(&node.json(&["fork", ROOMY.name, "--memory-limit=32MiB", "--on=node-0"])));
        let renew = |machine: &str, round: usize| {
            let moves = (0..=round).filter(|round| schedule[round % 2]).count();
            let on = format!("--on=node-{}", moves % 2);
            if schedule[round % 2] {
                return node.cli(&["move", machine, &on]);
            }
            node.cli(&["pause", machine]);
            node.cli(&["resume", machine, &on])
        };

        // Each round writes 12 MiB: to a new file in one machine, and to the same file in the other.
        let end = (0..12).find(|round| write(&greedy, *round).code != Some(0) || renew(&greedy, *round).code != Some(0));
        assert!(end.is_some_and(|round| round >= 2), "{schedule:?} ended in round {end:?}");
        in_time("the machine is killed", || node.cli(&["show", &greedy]).out.contains("OOM"));
        for round in 0..=end.unwrap() {
            assert_eq!((write(&modest, 0).code, renew(&modest, round).code), (Some(0), Some(0)), "{schedule:?}, round {round}");
        }

        super::sh(node, &modest, "echo before >/dev/console");
        node.json(&["checkpoint", &modest]);
        for round in [end.unwrap() + 1, end.unwrap() + 2] {
            assert_eq!(renew(&modest, round).code, Some(0));
        }
        node.json(&["rollback", &modest]);
        super::sh(node, &modest, "echo after >/dev/console");
        in_time("the console has both lines", || node.cli(&["logs", &modest]).out.ends_with("before\nafter\n"));
    }
}

#[test]
fn real_memory_that_a_guest_frees_returns_to_the_host() {
    let node = node(&[]);
    provide(&node, ROOMY);
    let machine = &fork(&node, ROOMY, 1)[0];
    let kept = fill(&node, machine, 2);
    let before = private_bytes(&node, machine);
    sh(&node, machine, "dd if=/dev/zero of=/dev/shm/freed bs=1M count=100");
    assert!(private_bytes(&node, machine) > before + 95 * MIB);
    sh(&node, machine, "rm /dev/shm/freed");
    in_time("the host has 80 % back", || private_bytes(&node, machine) < before + 20 * MIB);
    let child = only_child(&node.json(&["branch", machine]));
    assert_eq!([sh(&node, machine, SUM), sh(&node, &child, SUM)], [kept.clone(), kept]);
}

#[test]
fn real_connections_and_memory_survive_a_page_out() {
    use std::io::{BufRead, BufReader, Write};
    let node = node(&[]);
    provide(&node, ROOMY);
    let forked = node.json(&["fork", ROOMY.name, "--publish", "0:7"]);
    let (machine, address) = (only_child(&forked), forked["children"][0]["published"][0]["address"].as_str().unwrap());
    let sum = fill(&node, &machine, 24);
    sh(
        &node,
        &machine,
        "setsid nc -l -p 7 -e cat </dev/null >/dev/null 2>&1 & until netstat -ltn | grep -q :7; do sleep 0.1; done",
    );
    let mut connection = BufReader::new(std::net::TcpStream::connect(address).unwrap());
    connection.get_ref().set_read_timeout(Some(super::GUEST_TIMEOUT)).unwrap();
    for text in ["before\n", "after\n"] {
        let mut echoed = String::new();
        connection.get_mut().write_all(text.as_bytes()).unwrap();
        connection.read_line(&mut echoed).unwrap();
        assert_eq!(echoed, text);
        let usage = &node.http("POST", &format!("/v1/machines/{machine}/page-out"), b"").json()["usage"];
        assert!(usage["paged_out_bytes"].as_u64() > Some(24 * MIB), "{usage}");
    }
    assert_eq!(sh(&node, &machine, SUM), sum);
}

#[test]
fn real_node_refuses_a_move_that_exceeds_its_memory() {
    let mut cluster = Cluster::for_linux("arrival", 2, 1);
    cluster.crash(1);
    cluster.start_with(1, &["--machine-memory", "96MiB"]);
    cluster.wait_for_nodes(2, 1);
    let node = cluster.node(0);
    provide(node, ROOMY);
    let [small, large] = [(); 2].map(|()| only_child(&node.json(&["fork", ROOMY.name, "--on", "node-0"])));
    sh(node, &large, "yes | head -c 65536 >/tmp/y; cat $(yes /tmp/y | head -n 1600) >/dev/shm/data");
    assert_eq!(node.cli(&["move", &large, "--on", "node-1", "--output", "json"]).error_code(), "EXHAUSTED");
    node.json(&["move", &small, "--on", "node-1"]);
    assert_eq!([&small, &large].map(|machine| sh(node, machine, "ls /dev/shm")), ["", "data"]);
}

#[test]
fn real_cluster_pages_out_before_it_refuses_a_machine() {
    let mut cluster = Cluster::unstarted("pageable", 1);
    cluster.node_args = vec![super::cpu(), "--machine-memory=256MiB".to_owned(), "--drop-caches-after=none".to_owned()];
    let cluster = cluster.joined(1);
    let node = cluster.node(0);
    provide(node, ROOMY);
    // Paging out must not look like work, which a save would bring back into memory.
    let idle = only_child(&node.json(&["fork", ROOMY.name, "--survive", "on"]));
    // Its memory must count even though its worker was forked under another ID.
    node.json(&["checkpoint", &idle]);
    node.json(&["rollback", &idle]);
    let write = "yes | head -c 65536 >/tmp/y; cat $(yes /tmp/y | head -n 1700) >/dev/shm/data";
    sh(node, &idle, write);
    let in_use_bytes = || cluster.row(0, 0)["in_use"]["memory_bytes"].as_u64().unwrap();
    in_time("the cluster counts what the busy machine has written", || {
        sh(node, &idle, write).is_empty() && in_use_bytes() > 100 * MIB
    });
    let large = only_child(&node.json(&["fork", ROOMY.name, "--memory-limit", "160MiB", "--wait", "60s"]));
    sh(node, &large, write);
    in_time("the idle machine is paged out", || usage(node, &idle)["paged_out_bytes"].as_u64() > Some(0));
    assert_eq!(node.machines().len(), 2);
}

/// Machines write `mib_each` in turn on a node that has `limit_mib` for them, and are then asked for their checksums.
fn overcommit(limit_mib: u64, count: u64, mib_each: u64) {
    let node = node(&["--machine-memory", &format!("{limit_mib}MiB")]);
    provide(&node, ROOMY);
    let start = |_| {
        let machine = fork(&node, ROOMY, 1).remove(0);
        let sum = fill(&node, &machine, mib_each);
        (machine, sum)
    };
    let machines: Vec<(String, String)> = (0..count).map(start).collect();
    let (first, first_sum) = &machines[0];
    in_time("the first machine is paged out", || usage(&node, first)["private_bytes"].as_u64() < Some(mib_each / 2 * MIB));
    for (machine, sum) in &machines {
        assert_eq!(&sh(&node, machine, SUM), sum);
    }
    assert_eq!(node.machines().len(), machines.len());
    // The image of a branch cannot be paged out, so other machines make room for it.
    for (machine, _) in &machines[machines.len() / 2..] {
        node.json(&["kill", machine]);
    }
    assert!(usage(&node, first)["paged_out_bytes"].as_u64() > Some(mib_each / 2 * MIB));
    let child = only_child(&node.json(&["branch", first]));
    assert_eq!(&sh(&node, &child, SUM), first_sum, "a branch of a machine that is paged out");
}

#[test]
fn real_idle_machines_are_paged_out_and_keep_their_memory() {
    overcommit(112, 4, 24);
}

#[test]
fn real_machines_that_wrote_ten_times_the_limit_all_stay_alive() {
    // The limit also has to hold the template, the active machine, and about 7 MiB that each idle machine keeps.
    overcommit(400, 42, 96);
}
