//! Local clusters started by `farfork up`, and their cleanup.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos::launcher::LocalCluster;
use chaos::network::Network;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{CPU, CliOutput, DEADLINE, PROGRAM, eventually, ids, is_root, wait};

/// Data directory of a local cluster. The cluster is stopped on drop.
struct Local(TempDir);

impl Local {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> PathBuf {
        self.0.path().canonicalize().unwrap().join("local")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let cluster = LocalCluster { directory: self.path(), config: self.0.path().join("config.toml") };
        let mut command = cluster.command(Path::new(PROGRAM), arguments);
        command.args(["--output", "json"]);
        // These clusters run in the host's network namespace, whose firewall the tests leave alone.
        command.env(CPU, vm::harness::backend().to_string()).env("FARFORK_NO_GUEST_NETWORK", "1");
        command
    }

    fn run(&self, arguments: &[&str]) -> CliOutput {
        CliOutput::of(self.command(arguments).output().unwrap())
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let said = self.run(arguments);
        assert_eq!(said.code, Some(0), "{arguments:?}: {said:?}");
        serde_json::from_str(&said.out).unwrap()
    }

    /// Runs a command against a node. It must succeed.
    fn request(&self, node: &str, arguments: &[&str]) -> String {
        let socket = self.path().join(node).join("farfork.sock");
        let said = CliOutput::of(Command::new(PROGRAM).args(arguments).arg("--socket").arg(socket).output().unwrap());
        assert_eq!(said.code, Some(0), "{arguments:?}: {said:?}");
        said.out
    }

    /// Returns the contents of `up.json`, or null if there is none.
    fn state(&self) -> Value {
        let text = std::fs::read(self.path().join("up.json")).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Asserts that there are `count` nodes, all up and voting, and returns their IDs.
    fn voter_ids(&self, count: usize) -> Vec<String> {
        let socket = self.path().join("node-1/farfork.sock");
        let said = Command::new(PROGRAM).args(["node", "ls", "--output", "json", "--socket"]).arg(socket).output();
        let said = CliOutput::of(said.unwrap());
        let list: Value = serde_json::from_str(&said.out).unwrap_or_else(|error| panic!("{error}: {said:?}"));
        let nodes = list["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), count, "{list}");
        assert!(nodes.iter().all(|node| node["life"] == "up" && node["votes"] == true), "{list}");
        ids(&list["nodes"])
    }

    /// Runs `up` and signals it as soon as it has started node `node` (zero-based). Returns its exit code.
    fn interrupt_up_after(&self, node: usize, signal: Signal, flags: &[&str]) -> Option<i32> {
        let mut up = self.command(&[&["up"], flags].concat()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        eventually("the node was started", || self.state()["nodes"][node]["process"]["pid"].is_number());
        // Only one `up` can run at a time.
        let second = self.run(&["up"]);
        assert_eq!((second.code, &*second.error_code()), (Some(4), "BUSY"), "{second:?}");
        kill_process(Pid::from_child(&up), signal).unwrap();
        wait(&mut up).code()
    }

    /// Asserts that no process has this directory on its command line, and that no namespace has the prefix `namespaces`.
    fn assert_nothing_runs(&self, namespaces: &Value) {
        let directory = self.path().display().to_string();
        let runs = || {
            let processes = std::fs::read_dir("/proc").unwrap().flatten();
            let lines = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
            lines.filter(|line| String::from_utf8_lossy(line).contains(&directory)).count()
        };
        // Wait, because a node process that `up` had not yet recorded in `up.json` is not killed but exits by itself.
        eventually("no process is left", || runs() == 0);
        if let Some(prefix) = namespaces.as_str() {
            let names = std::fs::read_dir("/run/netns").unwrap().flatten();
            let left: Vec<_> = names.filter(|name| name.file_name().to_string_lossy().starts_with(prefix)).collect();
            assert!(left.is_empty(), "{left:?}");
        }
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in 1..=9 {
                let log = std::fs::read_to_string(self.path().join(format!("node-{node}/log")));
                log.into_iter().for_each(|log| eprintln!("the log of node {node}:\n{log}"));
            }
        }
        let _ = self.command(&["down", "--purge"]).output();
    }
}

/// Returns `--no-namespaces` if the test runs as root but cannot create network namespaces, and no flags otherwise.
fn flags() -> &'static [&'static str] {
    let may_isolate = !is_root() || Network::new("may", 1).unwrap().is_isolated();
    if may_isolate { &[] } else { &["--no-namespaces"] }
}

fn pids(up: &Value) -> Vec<i64> {
    up["nodes"].as_array().unwrap().iter().map(|node| node["pid"].as_i64().unwrap()).collect()
}

fn runs(pid: i64) -> bool {
    let status = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && !line.contains('Z'))
}

#[test]
fn local_cluster_starts_stops_and_restarts_with_its_state() {
    let (local, flags) = (Local::new(), flags());
    let up = local.json(&[&["up", "--nodes", "3"], flags].concat());
    assert_eq!(up["was_up"], false);
    let first = local.voter_ids(3);
    let namespaces = local.state()["namespaces"].clone();
    assert_eq!(namespaces.is_string(), is_root() && flags.is_empty());
    // A second `up` reports the running cluster unchanged.
    let again = local.json(&["up"]);
    assert_eq!((&again["was_up"], &again["nodes"]), (&true.into(), &up["nodes"]));
    let fewer = local.run(&["up", "--nodes", "2"]);
    assert_eq!((fewer.code, &*fewer.error_code()), (Some(2), "USAGE"), "{fewer:?}");
    let other = CliOutput::of(local.command(&["up"]).args(["--", "--on-stop", "preserve"]).output().unwrap());
    assert!(other.code == Some(2) && other.err.contains("farfork down --data"), "{other:?}");
    assert!(!fewer.err.contains("--purge") && !other.err.contains("--purge"), "{fewer:?} {other:?}");
    // A killed node is restarted, and the others are left alone.
    let before = pids(&up);
    kill_process(Pid::from_raw(before[2].try_into().unwrap()).unwrap(), Signal::KILL).unwrap();
    eventually("the node has exited", || !runs(before[2]));
    let restarted = pids(&local.json(&["up"]));
    assert!(restarted[..2] == before[..2] && restarted[2] != before[2], "{before:?} {restarted:?}");
    assert_eq!(local.voter_ids(3), first);
    // `down` is idempotent.
    let down = local.json(&["down"]);
    assert_eq!((down["stopped"].as_array().unwrap().len(), &down["killed"]), (3, &Value::Array(Vec::new())), "{down}");
    local.assert_nothing_runs(&namespaces);
    let nothing = local.json(&["down"]);
    assert_eq!((&nothing["stopped"], &nothing["is_purged"]), (&Value::Array(Vec::new()), &false.into()));
    // The nodes keep their IDs.
    let back = local.json(&["up"]);
    assert!(back["was_up"] == false && local.voter_ids(3) == first, "{back}");
    assert_eq!(local.json(&["down", "--purge"])["is_purged"], true);
    assert!(!local.path().exists());
    local.assert_nothing_runs(&namespaces);
    assert_eq!(local.json(&["down", "--purge"])["is_purged"], false);
}

#[test]
fn interrupted_up_is_cleaned_up_or_resumed() {
    let (local, flags) = (Local::new(), flags());
    assert_eq!(local.interrupt_up_after(0, Signal::KILL, flags), None);
    let namespaces = local.state()["namespaces"].clone();
    local.json(&["down"]);
    local.assert_nothing_runs(&namespaces);
    // After Ctrl-C, `up` cleans up by itself.
    assert_eq!(local.interrupt_up_after(0, Signal::INT, &[]), Some(130));
    local.assert_nothing_runs(&namespaces);
    assert_eq!(local.interrupt_up_after(1, Signal::KILL, &[]), None);
    let up = local.json(&["up"]);
    assert_eq!(up["was_up"], false);
    local.voter_ids(3);
    local.json(&["down", "--purge"]);
    local.assert_nothing_runs(&namespaces);
}

#[test]
fn startup_failure_names_the_node_and_its_log_and_stops_the_others() {
    let local = Local::new();
    let up = local.json(&["up", "--nodes", "2", "--no-namespaces"]);
    local.voter_ids(2);
    local.json(&["down"]);

    let record = local.path().join("node-2/data/cluster.json");
    let sound = std::fs::read(&record).unwrap();
    std::fs::write(&record, "?").unwrap();
    let failed = local.run(&["up"]);
    assert_eq!((failed.code, &*failed.error_code()), (Some(4), "NODE_ENDED"), "{failed:?}");
    for expected in ["node-2 exited", up["nodes"][1]["log"].as_str().unwrap(), "is damaged", "restore the file"] {
        assert!(failed.err.contains(expected), "{expected}: {failed:?}");
    }
    local.assert_nothing_runs(&Value::Null);
    std::fs::write(&record, sound).unwrap();

    // One of two voters is no quorum, whichever is missing.
    for name in ["node-1", "node-2"] {
        let aside = local.0.path().join("aside");
        std::fs::rename(local.path().join(name), &aside).unwrap();
        let failed = local.run(&["up"]);
        assert!(failed.code == Some(4) && failed.err.contains(&format!("the data of {name} is gone")), "{failed:?}");
        local.assert_nothing_runs(&Value::Null);
        std::fs::rename(&aside, local.path().join(name)).unwrap();
    }
    local.json(&["up"]);
    local.voter_ids(2);
}

#[test]
fn cluster_survives_taken_ports_and_the_loss_of_its_first_node() {
    let local = Local::new();
    let up = local.json(&["up", "--no-namespaces"]);
    let before = local.voter_ids(3);
    local.json(&["down"]);

    // A port that cannot be bound is taken as well.
    let _taken = [0, 1, 2].map(|node| UdpSocket::bind(up["nodes"][node]["address"].as_str().unwrap()));
    local.json(&["up"]);
    assert_eq!(local.voter_ids(3), before);
    local.json(&["down"]);

    std::fs::remove_dir_all(local.path().join("node-1")).unwrap();
    let refused = local.run(&["up"]);
    assert!(refused.code == Some(4) && refused.err.contains("farfork node revoke node-1"), "{refused:?}");
    assert!(!local.path().join("node-1").exists(), "no second cluster was created");

    local.request("node-2", &["node", "revoke", "node-1"]);
    local.json(&["up"]);
    assert_eq!(local.voter_ids(3).iter().filter(|id| before.contains(id)).count(), 2);
}

#[test]
fn node_gets_another_port_if_its_own_is_taken_during_startup() {
    // In a new cluster, the first node creates it and the second joins it. At a restart, both start at once.
    for (node, is_restart) in [(0, false), (1, false), (1, true)] {
        // An attempt does not count if the node has bound its port before the test.
        let is_tested = (0..10).any(|_| {
            let local = Local::new();
            let arguments = ["up", "--nodes", "2", "--no-namespaces"];
            if is_restart {
                local.json(&arguments);
                local.json(&["down"]);
            }
            let up = local.command(&arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

            // `up` has checked the ports when it starts the first node. `eventually` would poll too slowly.
            let deadline = Instant::now() + DEADLINE;
            while !local.state()["nodes"][0]["process"]["pid"].is_number() {
                assert!(Instant::now() < deadline, "no node was started");
                std::thread::sleep(Duration::from_millis(1));
            }
            let address = local.state()["nodes"][node]["address"].clone();
            let taken = UdpSocket::bind(address.as_str().unwrap());

            let said = CliOutput::of(up.wait_with_output().unwrap());
            assert_eq!(said.code, Some(0), "{said:?}");
            local.voter_ids(2);
            taken.is_ok()
        });
        assert!(is_tested, "node {node} always bound its port first");
    }
}

#[test]
fn down_saves_machines_in_place_and_up_resumes_them() {
    let local = Local::new();
    local.json(&["up", "--nodes", "2", "--no-namespaces"]);
    local.request("node-1", &["fork", "--guest", "probe", "--ram", "16MiB", "--name", "work"]);
    let place = || {
        let shown: Value = serde_json::from_str(&local.request("node-2", &["show", "work", "--output=json"])).unwrap();
        let machine = &shown["machine"];
        (machine["id"].clone(), machine["node"].clone(), machine["state"].clone())
    };
    let before = place();

    for _ in 0..2 {
        assert_eq!(local.json(&["down"])["killed_machines"], 0);
        local.json(&["up"]);
        assert_eq!(place(), before);
    }
}

#[test]
fn down_reports_the_machines_that_it_kills_or_loses() {
    let local = Local::new();
    local.json(&["up", "--nodes", "1", "--no-namespaces"]);
    local.request("node-1", &["fork", "--guest", "probe", "-n", "2"]);
    assert_eq!(local.json(&["down", "--kill"])["killed_machines"], 2);

    // The first store has no room for a machine.
    let note = local.path().join("node-1/data/store/NOTES/stop-report-1.lost.json");
    let mut first_loss = Vec::new();
    for (store_limit, code, lost) in [("1KiB", 5, 1), ("1GiB", 0, 0)] {
        let mut up = local.command(&["up"]);
        up.args(["--", "--store-limit", store_limit]);
        if lost > 0 {
            up.args(["--preserve-timeout", "1s"]);
        }
        let said = CliOutput::of(up.output().unwrap());
        assert_eq!(said.code, Some(0), "{said:?}");
        local.request("node-1", &["fork", "--guest", "probe"]);

        let said = local.run(&["down"]);
        assert_eq!(said.code, Some(code), "{said:?}");
        let report: Value = serde_json::from_str(&said.out).unwrap();
        assert!(report["killed_machines"] == 0 && ids(&report["lost_machines"]).len() == lost, "{report}");
        if lost > 0 {
            first_loss = std::fs::read(&note).unwrap();
        }
    }

    // A node that stops right after its start still has the report of an earlier stop.
    assert!(local.command(&["up"]).output().unwrap().status.success());
    eventually("the node has passed on its report", || !note.exists());
    std::fs::write(&note, first_loss).unwrap();
    assert_eq!(ids(&local.json(&["down"])["lost_machines"]).len(), 0);
}

#[test]
fn nodes_that_a_recovery_has_revoked_do_not_start_with_their_old_logs() {
    let local = Local::new();
    local.json(&["up", "--nodes", "2", "--no-namespaces"]);
    local.json(&["down"]);

    let mut recover = Command::new(PROGRAM);
    recover.args(["cluster", "recover", "--yes", "--data"]).arg(local.path().join("node-1/data"));
    recover.arg("--ca-passphrase-file").arg(local.path().join("ca-passphrase"));
    let said = CliOutput::of(recover.output().unwrap());
    assert_eq!(said.code, Some(0), "{said:?}");

    let refused = local.run(&["up"]);
    assert!(refused.code == Some(4) && refused.err.contains("has revoked node-2,"), "{refused:?}");

    let data = local.path().join("node-2/data");
    let aside = local.0.path().join("aside");
    std::fs::rename(&data, &aside).unwrap();
    std::fs::create_dir(&data).unwrap();
    std::fs::rename(aside.join("store"), data.join("store")).unwrap();
    local.json(&["up"]);
    local.voter_ids(2);
}

#[test]
fn long_path_is_the_only_complaint() {
    let directory = tempfile::tempdir().unwrap();
    let mut up = Command::new(PROGRAM);
    up.args(["up", "--no-guest-network", "--data"]).arg(directory.path().join("x".repeat(100)));
    let said = CliOutput::of(up.output().unwrap());
    assert!(said.code == Some(2) && said.err.starts_with("error: socket path"), "{said:?}");
}

#[test]
fn flags_reach_every_node() {
    let local = Local::new();
    let mut up = local.command(&["up", "--nodes", "2", "--no-namespaces"]);
    let said = CliOutput::of(up.args(["--", "--machine-memory", "256MiB", "--https", "127.0.0.1:0"]).output().unwrap());
    assert_eq!(said.code, Some(0), "{said:?}");
    let mut list = Command::new(PROGRAM);
    list.args(["node", "ls", "--socket"]).arg(local.path().join("node-1/farfork.sock"));
    eventually("both nodes report the limit", || CliOutput::of(list.output().unwrap()).out.matches("of 256 MiB").count() == 2);
}
