//! Tests of `farfork-chaos`. It must leave a healthy cluster healthy, even when it is interrupted.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{CliOutput, PROGRAM, eventually};

fn chaos(arguments: &[&str]) -> Command {
    let mut command = Command::new(Path::new(PROGRAM).with_file_name("farfork-chaos"));
    command.args(["run", "--farfork", PROGRAM]).args(arguments).env("FARFORK_CPU", "soft").stdin(Stdio::null());
    command
}

#[test]
fn new_cluster_survives_power_loss_and_is_removed() {
    run_on_new_cluster("power-all");
}

#[test]
fn new_cluster_survives_a_partition_and_a_wiped_node() {
    run_on_new_cluster("apart");
    run_on_new_cluster("wipe");
}

/// Runs one round of a fault on a new cluster, which must survive it and be removed.
fn run_on_new_cluster(fault: &str) {
    if !geteuid().is_root() {
        return println!("SKIPPED: only root has disks and networks to break");
    }
    let place = tempfile::tempdir().unwrap();
    let (directory, report) = (place.path().to_str().unwrap(), place.path().join("report"));
    let only = ["--only", fault, "--seed", "6", "--rounds", "1"];
    let more = ["--new", "3", "--directory", directory, "--report", report.to_str().unwrap()];
    let mut command = chaos(&[&more[..], &only].concat());
    command.env("FARFORK_CONFIG", place.path().join("config.toml"));
    let running = std::thread::spawn(move || command.output().unwrap());
    let mut are_disks_seen = false;
    while !running.is_finished() {
        are_disks_seen |= std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(directory);
        std::thread::sleep(Duration::from_millis(200));
    }
    let said = CliOutput::of(running.join().unwrap());
    assert!(!are_disks_seen, "a container that starts on this host would hold the nodes' disks");
    println!("{}", said.out);
    assert_eq!(said.code, Some(0), "{said:?}");
    let written: Value = serde_json::from_slice(&std::fs::read(report.join("report.json")).unwrap()).unwrap();
    assert_eq!(written["runs"][0]["rounds"].as_array().unwrap().len(), 1);
    let left: Vec<_> = std::fs::read_dir(place.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["report"]);
}

/// Three nodes started by `farfork up`. They stop on drop.
struct Up(TempDir);

impl Up {
    fn start() -> Self {
        let up = Self(tempfile::tempdir().unwrap());
        let started = up.farfork(&["up", "--nodes", "3", "--no-guest-network"]);
        assert_eq!(started.code, Some(0), "{started:?}");
        up
    }

    fn data(&self) -> PathBuf {
        self.0.path().join("up")
    }

    fn farfork(&self, arguments: &[&str]) -> CliOutput {
        let mut command = Command::new(if geteuid().is_root() { "unshare" } else { PROGRAM });
        if geteuid().is_root() {
            command.args(["--net", PROGRAM]);
        }
        command.env("FARFORK_CONFIG", self.0.path().join("config.toml"));
        CliOutput::of(command.args(arguments).arg("--data").arg(self.data()).env("FARFORK_CPU", "soft").output().unwrap())
    }

    fn state(&self) -> Value {
        serde_json::from_slice(&std::fs::read(self.data().join("up.json")).unwrap()).unwrap()
    }

    /// Returns the output of `farfork WHAT ls` on the first node, if that node responds.
    fn list(&self, what: &str) -> Option<Vec<Value>> {
        let mut command = Command::new(PROGRAM);
        command.arg("--socket").arg(self.data().join("node-1/farfork.sock")).args([what, "ls", "--output", "json"]);
        let said: Value = serde_json::from_slice(&command.output().unwrap().stdout).ok()?;
        said[format!("{what}s")].as_array().cloned()
    }

    /// Starts `farfork-chaos` with one kind of fault, and waits until its first round of faults begins.
    fn begin(&self, fault: &str, more: &[&str]) -> Child {
        let mut command = chaos(&["--up", self.data().to_str().unwrap(), "--yes", "--only", fault, "--seed", "1"]);
        command.args(more).stdout(Stdio::piped()).stderr(std::fs::File::create(self.0.path().join("log")).unwrap());
        let running = command.spawn().unwrap();
        eventually("a round has begun", || self.log().contains(&format!(" 1 {fault}")));
        running
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.0.path().join("log")).unwrap()
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let ended = self.farfork(&["down", "--purge"]);
        assert!(ended.code == Some(0) || std::thread::panicking(), "{ended:?}");
    }
}

#[test]
fn existing_cluster_is_restored_when_chaos_is_interrupted() {
    let up = Up::start();
    let unconfirmed = CliOutput::of(chaos(&["--up", up.data().to_str().unwrap()]).output().unwrap());
    assert!(unconfirmed.code == Some(4) && unconfirmed.err.contains("--yes"), "{unconfirmed:?}");

    let proc_files = |file: &str| -> Vec<String> {
        let read = |node: &Value| std::fs::read(format!("/proc/{}/{file}", node["process"]["pid"])).unwrap_or_default();
        up.state()["nodes"].as_array().unwrap().iter().map(|node| String::from_utf8_lossy(&read(node)).into_owned()).collect()
    };
    let is_stopped = || proc_files("status").iter().any(|status| status.contains("(stopped)"));
    let has_clock_offset = || proc_files("environ").iter().any(|variables| variables.contains("FARFORK_TEST_CLOCK_SECONDS"));
    let is_wiped = || ["node-2", "node-3"].iter().any(|node| !up.data().join(node).join("data/cluster.json").exists());
    let is_revoked = || up.list("node").is_some_and(|nodes| nodes.len() < 3);
    let faults = [
        ("pause", &is_stopped as &dyn Fn() -> bool),
        ("clock", &has_clock_offset),
        ("wipe", &is_wiped),
        ("revoke", &is_revoked),
    ];
    for (fault, has_struck) in faults {
        let mut running = up.begin(fault, &["--rounds", "50"]);
        eventually(fault, has_struck);
        kill_process(Pid::from_child(&running), Signal::INT).unwrap();
        assert_eq!(running.wait().unwrap().code(), Some(130), "{}", up.log());
        assert!(!has_struck(), "{fault} was not undone");
    }

    let lives: Vec<Value> = up.list("node").unwrap().iter().map(|node| node["life"].clone()).collect();
    assert_eq!(lives, ["up"; 3]);
    for what in ["template", "job"] {
        assert_eq!(up.list(what), Some(Vec::new()), "a {what} is left");
    }
}

#[test]
fn leaked_tap_fails_its_round_and_the_report_shows_how_to_reproduce() {
    if !geteuid().is_root() {
        return println!("SKIPPED: only root's nodes have networks of their own");
    }
    let up = Up::start();
    let report = up.0.path().join("report");
    let running = up.begin("pause", &["--rounds", "2", "--report", report.to_str().unwrap()]);
    let node = up.state()["nodes"][1]["process"]["pid"].to_string();
    let made = Command::new("nsenter").args(["--net", "--target", &node, "ip", "tuntap", "add", "ff0", "mode", "tap"]).status();
    let said = CliOutput::of(running.wait_with_output().unwrap());
    assert!(made.unwrap().success());
    assert_eq!(said.code, Some(1), "{said:?}: {}", up.log());

    let written: Value = serde_json::from_slice(&std::fs::read(report.join("report.json")).unwrap()).unwrap();
    let [round] = &written["runs"][0]["rounds"].as_array().unwrap()[..] else {
        panic!("chaos continued after the violation: {written}")
    };
    // The nodes share their interfaces.
    let [_, violation, _] = &round["violations"].as_array().unwrap()[..] else { panic!("{round}") };
    let violation = violation.as_str().unwrap();
    assert!(violation.starts_with("node-2: ") && violation.contains("interfaces"), "{violation}");
    for shown in [said.out, std::fs::read_to_string(report.join("report.html")).unwrap()] {
        assert!(shown.contains(violation) && shown.contains("--seed 1 --only pause --first 1 --rounds 1"), "{shown}");
    }
    for node in ["node-1", "node-2", "node-3"] {
        assert!(std::fs::metadata(report.join(format!("round-1/{node}.log"))).unwrap().len() > 0);
    }
}
