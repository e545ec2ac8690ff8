//! Nodes that stop with `--on-stop preserve`, and lookups of machines while a node is silent.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use super::stage::Cluster;
use crate::linux::{self, in_time, sh};
use crate::support::{Node, connect, eventually, ids};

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
fn real_machines_leave_a_stopping_node_and_are_saved_without_a_quorum() {
    let mut cluster = preserving("leave", 3, 1);
    let machines = machines_on(&cluster, 1, "5");
    stop(&mut cluster, 1);
    assert_intact(&cluster, 0, &machines);
    assert_eq!(cluster.node(0).json(&["log", &machines[0]])["events"][1]["kind"], "move");

    let listed = cluster.node(0).cli(&["ls"]);
    assert!(listed.code == Some(0) && listed.err.is_empty(), "the stopped node hides no machine: {listed:?}");

    // Without a quorum, the machine is saved, and does not run until the voter is back.
    let saved = machines_on(&cluster, 2, "1");
    in_time("its memory has arrived", || cluster.node(2).json(&["show", &saved[0]])["residency"]["is_settled"] == true);
    cluster.crash(0);
    cluster.signal(2, Signal::TERM);
    in_time("the node saves its machines", || cluster.node(2).log().contains("only on this node's disk"));
    cluster.wait(2);
    cluster.start(2);
    let listed = cluster.node(2).cli(&["ls", "--quiet"]);
    assert!(listed.out.is_empty() && listed.err.contains("it resumes by itself"), "{listed:?}");

    cluster.start(0);
    in_time("the machine is resumed", || linux::exec(cluster.node(2), &saved[0], "true").code == Some(0));
    assert_intact(&cluster, 2, &saved);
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
        |host: usize| ids(&cluster.node(host).json(&["fork", "--guest", "probe", "--ram", "16MiB"])["children"]).remove(0);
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
    let lines = std::fs::read_to_string(&log).unwrap();
    assert!(lines.contains("timed out while moving and pausing") && lines.contains("could not preserve"), "{lines}");

    // The only voter has restarted, and still names the losses and their cause.
    let lost = membership::owned::lost_at_last_stop(&cluster.directory(0).join("data")).unwrap();
    let last = lost.last().expect("a machine was lost").id.to_string();
    cluster.start(0);
    let node = cluster.node(0);
    eventually("the loss is listed", || ids(&node.json(&["ls", "--all"])["machines"]).contains(&last));
    let shown = node.cli(&["show", &last]);
    assert!(format!("{}{}", shown.out, shown.err).contains("--preserve-timeout has passed"), "{shown:?}");
}

#[test]
fn real_stop_keeps_a_writer_that_waits_for_its_disk_rate() {
    let mut cluster = Cluster::unstarted("slow", 1);
    cluster.node_args = vec![linux::cpu(), "--on-stop=preserve".to_owned(), "--preserve-timeout=28s".to_owned()];
    let mut cluster = cluster.joined(1);
    let node = cluster.node(0);
    linux::provide(node, linux::BASE);
    node.json(&["volume", "create", "home", "--size", "64MiB"]);
    let mut fork = vec!["fork", "base", "-v", "home:/h", "--disk-rate", "64KiB"];
    if node.cli(&["fork", "--guest", "probe", "--ram", "16MiB", "--cpu-limit", "0.05"]).code == Some(0) {
        fork.extend(["--cpu-limit", "0.5"]);
    } else {
        println!("SKIPPED: the CPU limit, which needs control groups");
    }
    let writer = ids(&node.json(&fork)["children"]).remove(0);

    // At that rate the data takes longer than the stop may.
    sh(node, &writer, "head -c 3000000 /dev/zero >/h/file; echo end >>/h/file; sync >/dev/null 2>&1 &");
    stop(&mut cluster, 0);
    let log = std::fs::read_to_string(cluster.directory(0).join("log")).unwrap();
    assert!(!log.contains("neither moved nor paused"), "{log}");

    cluster.start(0);
    let node = cluster.node(0);
    in_time("the writer is resumed", || linux::exec(node, &writer, "true").code == Some(0));
    assert_eq!(sh(node, &writer, "tail -c 4 /h/file"), "end");
    assert_eq!(node.json(&["show", &writer])["machine"]["rate_limits"]["disk_bytes_per_second"], 64 << 10);
}

#[test]
fn real_full_store_and_corrupt_note_are_reported() {
    let mut cluster = Cluster::unstarted("losses", 2);
    cluster.node_args = ["--on-stop=preserve", "--preserve-timeout=30s"].map(str::to_owned).into();
    let mut cluster = cluster.joined(1);
    let fork = |node: &Node| ids(&node.json(&["fork", "--guest", "probe", "--ram", "16MiB"])["children"]).remove(0);
    let has_ended =
        |node: &Node, cause: &str| node.cli(&["events", "--no-follow", "--type", "machine.ended"]).out.contains(cause);

    let saved = fork(cluster.node(1));
    cluster.crash(0);
    stop(&mut cluster, 1);
    let note = cluster.directory(1).join(format!("data/store/NOTES/saved-machine-1.{saved}.json"));
    std::fs::File::options().write(true).open(note).unwrap().set_len(20).unwrap();

    // The voter's store has no room for a machine.
    cluster.start_with(0, &["--store-limit=1KiB"]);
    cluster.wait_for_nodes(1, 1);
    let lost = fork(cluster.node(0));
    stop(&mut cluster, 0);
    let report = membership::owned::lost_at_last_stop(&cluster.directory(0).join("data")).unwrap();
    assert!(report.len() == 1 && report[0].id.to_string() == lost, "{report:?}");
    assert!(report[0].ended.as_ref().unwrap().detail.contains("store"), "{report:?}");

    cluster.start(0);
    cluster.start(1);
    eventually("the full store is reported", || has_ended(cluster.node(0), "without preserving it"));
    eventually("the corrupt note is reported", || has_ended(cluster.node(1), "is corrupt"));
    assert!(cluster.node(1).cli(&["template", "ls"]).out.contains("saved-"));
}

#[test]
fn real_node_outside_a_cluster_keeps_its_machines_by_default_or_reports_them() {
    let start = |directory, flags: &[&str]| {
        let mut command = std::process::Command::new(crate::support::PROGRAM);
        command.env_remove("FARFORK_ON_STOP");
        Node::start_by(command, directory, &[&[linux::cpu().as_str()], flags].concat())
    };
    let stop = |mut node: Node| {
        node.signal(Signal::TERM);
        (node.wait().code(), node.log(), node.crash())
    };

    let mut node = start(tempfile::tempdir().unwrap(), &[]);
    linux::provide(&node, linux::BASE);
    let id = ids(&node.json(&["fork", "base", "--name", "work", "--publish", "0:80"])["children"]).remove(0);
    let published = |node: &Node| node.json(&["show", "work"])["machine"]["published"].take();
    let ports = published(&node);
    for (note, next_flags) in [("one", &[][..]), ("two", &["--store-limit=1KiB"])] {
        linux::sh(&node, "work", &format!("echo {note} >>/tmp/note"));
        let (code, log, directory) = stop(node);
        assert_eq!(code, Some(0), "{log}");
        node = start(directory, next_flags);
    }

    assert_eq!(linux::sh(&node, "work", "cat /tmp/note"), "one\ntwo");
    assert_eq!(published(&node), ports);
    eventually("the saved state is deleted", || !has_saved_state(&node));
    let (code, log, _) = stop(node);
    assert_eq!(code, Some(5), "the store has no room");
    assert!(log.lines().any(|line| line.contains("killing a machine") && line.contains(&id)), "{log}");
}

fn has_saved_state(node: &Node) -> bool {
    crate::stored::Stored::of(node.path()).names().iter().any(|name| name.starts_with("paused."))
}

fn fork_probe(node: &Node, name: &str, more: &[&str]) -> String {
    ids(&node.json(&[&["fork", "--guest", "probe", "--ram", "16MiB", "--name", name], more].concat())["children"]).remove(0)
}

fn paused_ids(node: &Node) -> Vec<String> {
    ids(&node.json(&["ls", "--paused"])["machines"])
}

/// Returns the files of the notes that keep the saved states of resumed machines.
fn resume_notes(directory: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(directory.join("data/store/NOTES")).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.file_name().unwrap().to_str().unwrap().starts_with("resumed-machine")).collect()
}

/// Resumes a machine, and stops its node's process at once. Returns whether the node still keeps the machine's saved state. It
/// may not on a busy host, and then runs on.
fn resume_and_freeze(node: &Node, id: &str) -> bool {
    assert_eq!(node.http("POST", &format!("/v1/paused/{id}/resume"), b"{}").status, 200);
    node.signal(Signal::STOP);

    let is_kept = !resume_notes(node.path()).is_empty();
    if !is_kept {
        node.signal(Signal::CONT);
    }
    is_kept
}

#[test]
fn real_node_outside_a_cluster_pauses_machines_and_keeps_them_through_a_crash() {
    let node = Node::start_in(tempfile::tempdir().unwrap(), &[]);
    let work = fork_probe(&node, "work", &[]);
    let expiring = fork_probe(&node, "expiring", &["--lifetime", "1s", "--at-end", "pause"]);
    eventually("the lifetime has expired", || paused_ids(&node) == [expiring.as_str()]);
    assert!(node.cli(&["exec", "expiring", "--", "true"]).err.contains("`farfork resume`"));
    let image = crate::stored::Stored::of(node.path()).names().into_iter().find(|name| name.starts_with("paused.")).unwrap();
    assert_eq!(node.cli(&["template", "rm", &image, "--output", "json"]).error_code(), "REFUSED");
    assert_eq!(node.json(&["log", "expiring"])["id"], expiring.as_str());

    eventually("the node is frozen before it lets go of the saved state", || {
        node.json(&["pause", "work"]);
        resume_and_freeze(&node, &work)
    });
    let node = Node::start_in(node.crash(), &[]);
    assert_eq!(paused_ids(&node), [work.as_str(), expiring.as_str()]);

    node.json(&["resume", "work"]);
    node.json(&["rm", "expiring"]);
    assert_eq!(node.machines(), [work.as_str()]);
    eventually("the saved states are deleted", || !has_saved_state(&node));
}

#[test]
fn real_single_node_that_crashes_during_a_resume_keeps_a_checkpoint() {
    let mut cluster = Cluster::new("lonecrash", 1, 1);
    let work = fork_probe(cluster.node(0), "work", &[]);
    eventually("the node is frozen before it lets go of the saved state", || {
        cluster.node(0).json(&["pause", "work"]);
        resume_and_freeze(cluster.node(0), &work)
    });

    cluster.crash(0);
    cluster.start(0);
    cluster.wait_for_nodes(1, 1);
    let node = cluster.node(0);
    eventually("the machine is restored", || node.cli(&["rollback", "work"]).code == Some(0));
    assert_eq!(node.machines(), [work.as_str()]);
    eventually("the saved state is deleted", || !has_saved_state(node));
}

#[test]
fn follower_of_events_does_not_hold_up_a_stop() {
    let mut node = Node::start("");
    let mut follower = connect(&node.socket);
    follower.write_all(b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut status = [0; 12];
    follower.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    node.signal(Signal::TERM);
    assert!(node.wait().success());
    assert!(!node.log().contains("did not finish in time"), "{}", node.log());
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
