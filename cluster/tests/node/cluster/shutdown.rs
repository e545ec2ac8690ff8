//! Nodes that stop with `--on-stop preserve`, and lookups of machines while a node is silent.

use rustix::process::Signal;

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::support::{Node, ids};

fn preserving(name: &str, nodes: usize, voters: usize) -> Cluster {
    let mut cluster = Cluster::unstarted(name, nodes);
    cluster.node_args = vec![linux::cpu(), "--on-stop=preserve".to_owned()];
    let cluster = cluster.joined(voters);
    linux::provide(cluster.node(0), linux::BASE);
    cluster
}

/// Forks machines that each have their own ID in a file that exists only in memory.
fn machines_on(cluster: &Cluster, host: usize, count: &str) -> Vec<String> {
    let node = cluster.node(host);
    let machines = ids(&node.json(&["fork", "base", "-n", count, "--on", &format!("node-{host}")])["children"]);
    machines.iter().for_each(|id| drop(sh(node, id, &format!("echo {id} >/tmp/note"))));
    machines
}

fn assert_intact(cluster: &Cluster, at: usize, machines: &[String]) {
    machines.iter().for_each(|id| assert_eq!(&sh(cluster.node(at), id, "cat /tmp/note"), id));
}

fn stop(cluster: &mut Cluster, host: usize) {
    cluster.signal(host, Signal::TERM);
    cluster.wait(host);
}

#[test]
fn real_restart_of_a_single_node_keeps_its_machines() {
    let mut cluster = preserving("restart", 1, 1);
    let mut machines = machines_on(&cluster, 0, "6");
    let paused = machines.pop().unwrap();
    cluster.node(0).json(&["pause", &paused]);
    cluster.node(0).json(&["quota", "set", "default", "--stored", "1MiB"]);
    for is_cordoned in [false, true] {
        if is_cordoned {
            cluster.node(0).json(&["node", "cordon", "node-0"]);
        }
        stop(&mut cluster, 0);
        cluster.start(0);
        if is_cordoned {
            in_time("a resume is refused", || cluster.node(0).log().contains("cannot resume a machine"));
            cluster.node(0).json(&["node", "uncordon", "node-0"]);
        }
        in_time("the machines are resumed", || cluster.node(0).log().matches(" resumed ").count() >= machines.len());
        in_time("all of them run", || cluster.node(0).machines().len() == machines.len());
        assert_intact(&cluster, 0, &machines);
    }
    assert_eq!(ids(&cluster.node(0).json(&["ls", "--paused"])["machines"]), [paused], "the user's pause stays");
}

#[test]
fn real_machines_leave_a_stopping_node_and_are_killed_without_a_quorum() {
    let mut cluster = preserving("leave", 3, 1);
    let machines = machines_on(&cluster, 1, "5");
    stop(&mut cluster, 1);
    assert_intact(&cluster, 0, &machines);
    assert_eq!(cluster.node(0).json(&["log", &machines[0]])["events"][1]["kind"], "move");

    let lost = machines_on(&cluster, 2, "1").remove(0);
    cluster.crash(0);
    cluster.signal(2, Signal::TERM);
    let is_named =
        || cluster.node(2).log().lines().any(|line| line.contains("neither moved nor paused") && line.contains(&lost));
    in_time("the node gives up", is_named);
    cluster.wait(2);
}

#[test]
fn real_cluster_that_stops_at_once_keeps_its_machines() {
    let mut cluster = preserving("all", 3, 3);
    // The other two have nothing to save, but are needed for the quorum.
    let machines = machines_on(&cluster, 0, "6");
    (0..3).rev().for_each(|host| cluster.signal(host, Signal::TERM));
    (0..3).for_each(|host| cluster.wait(host));
    (0..3).for_each(|host| cluster.start(host));
    in_time("the machines are resumed", || machines.iter().all(|id| linux::exec(cluster.node(0), id, "true").code == Some(0)));
    assert_intact(&cluster, 1, &machines);
}

#[test]
fn machine_on_a_silent_node_is_not_reported_as_gone() {
    let cluster = Cluster::with_fakes_suspected_after(10, "silent", 3, 1);
    let fork =
        |host: usize| ids(&cluster.node(host).json(&["fork", "--guest", "probe", "--memory", "16MiB"])["children"]).remove(0);
    let (reachable, hidden) = (fork(1), fork(2));
    cluster.signal(2, Signal::STOP);
    let node = cluster.node(0);
    let failing = ["show", "kill"].map(|command| {
        node.command(&[command, &hidden, "--output", "json"])
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap()
    });
    assert_eq!(node.json(&["show", &reachable])["machine"]["id"], reachable);
    for command in failing {
        assert_eq!(crate::support::CliOutput::of(command.wait_with_output().unwrap()).error_code(), "UNREACHABLE");
    }
    cluster.signal(2, Signal::CONT);
    in_time("the machine is found again", || node.cli(&["kill", &hidden]).code == Some(0));
    assert_eq!(node.cli(&["kill", "0123abcd", "--output", "json"]).error_code(), "UNKNOWN_MACHINE");
}

#[test]
fn real_stop_preserves_by_priority_and_keeps_its_timeout() {
    let mut cluster = Cluster::unstarted("priority", 1);
    cluster.node_args = ["--on-stop=preserve", "--cores=2"].map(str::to_owned).into();
    let mut cluster = cluster.joined(1);
    cluster.template(0, "app");
    cluster.node(0).json(&["fork", "app", "-n", "8"]);
    let newest = ids(&cluster.node(0).json(&["fork", "app", "--label", "priority=1"])["children"]).remove(0);
    let log = cluster.node(0).path().join("log");
    stop(&mut cluster, 0);
    let lines = std::fs::read_to_string(&log).unwrap();
    let position = lines.lines().filter(|line| line.contains("pausing a machine")).position(|line| line.contains(&newest));
    assert!(position.is_some_and(|position| position < 4), "{lines}");

    cluster.start_with(0, &["--preserve-timeout=1ms"]);
    in_time("the machines are resumed", || cluster.node(0).machines().len() == 9);
    stop(&mut cluster, 0);
    assert!(std::fs::read_to_string(&log).unwrap().contains("timed out while moving and pausing"));
}

#[test]
fn real_workers_that_stop_together_finish_their_tasks_and_leave_their_data() {
    let mut cluster = preserving("together", 3, 1);
    let node = cluster.node(0);
    node.json(&["node", "cordon", "node-0"]);
    let parent = machines_on(&cluster, 1, "1").remove(0);
    node.json(&["snapshot", &parent, "saved"]);
    node.json(&["pause", &parent]);
    // Each worker runs one task, and the third never starts.
    let script = "echo begun; sleep 999";
    let cancelled = node.cli(&["run", "base", "--detach", "-n", "3", "--max-parallel", "2", "--", "sh", "-c", script]).out;
    let cancelled = cancelled.trim();
    let have_begun =
        |node: &Node| ["0", "1"].iter().all(|task| node.cli(&["job", "logs", cancelled, task]).out.contains("begun"));
    in_time("both tasks have begun", || have_begun(node));
    let mut job = node.command(&["run", "base", "-n", "4", "--retries", "0", "--", "sh", "-c", "sleep 4; echo result-{index}"]);
    let job = job.stdout(std::process::Stdio::piped()).spawn().unwrap();
    in_time("a further task runs", || node.machines().len() > 2);
    node.json(&["node", "uncordon", "node-0"]);
    node.cli(&["job", "cancel", cancelled]);
    (1..3).for_each(|host| cluster.signal(host, Signal::TERM));
    (1..3).for_each(|host| cluster.wait(host));

    let said = crate::support::CliOutput::of(job.wait_with_output().unwrap());
    assert!(said.code == Some(0) && said.out.matches("result-").count() == 4, "{said:?}");
    let node = cluster.node(0);
    in_time("the workers are down", || (1..3).all(|host| cluster.row(0, host)["life"] != "up"));
    assert!(have_begun(node), "the outputs of the cancelled job have left with the workers");
    let backup = tempfile::tempdir().unwrap();
    node.json(&["backup", backup.path().to_str().unwrap()]);
    node.json(&["resume", &parent]);
    for machine in [&parent, &ids(&node.json(&["fork", "saved"])["children"])[0]] {
        assert_eq!(sh(node, machine, "cat /tmp/note"), parent);
    }
}
