//! The program that breaks clusters on purpose: what it finds whole it leaves whole, also when it is told to stop in the middle.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};
use serde_json::Value;

use crate::support::{PROGRAM, Said, eventually};

fn chaos(arguments: &[&str]) -> Command {
    let mut command = Command::new(Path::new(PROGRAM).with_file_name("farfork-chaos"));
    command.args(["run", "--farfork", PROGRAM]).args(arguments).env("FARFORK_CPU", "soft").stdin(Stdio::null());
    command
}

#[test]
fn a_new_cluster_bears_the_loss_of_power_and_of_links_and_is_removed() {
    if !geteuid().is_root() {
        return println!("SKIPPED: only root has disks and networks to break");
    }
    let place = tempfile::tempdir().unwrap();
    let (directory, report) = (place.path().to_str().unwrap(), place.path().join("report"));
    let only = ["--only", "power-all,wipe,apart", "--seed", "6", "--rounds", "3"];
    let more = ["--new", "3", "--directory", directory, "--report", report.to_str().unwrap()];
    let mut command = chaos(&[&more[..], &only].concat());
    let running = std::thread::spawn(move || command.output().unwrap());
    let mut are_disks_seen = false;
    while !running.is_finished() {
        are_disks_seen |= std::fs::read_to_string("/proc/self/mountinfo").unwrap().contains(directory);
        std::thread::sleep(Duration::from_millis(200));
    }
    let said = Said::of(running.join().unwrap());
    assert!(!are_disks_seen, "a container that starts on this host would hold the nodes' disks");
    println!("{}", said.out);
    assert_eq!(said.code, Some(0), "{said:?}");
    let written: Value = serde_json::from_slice(&std::fs::read(report.join("report.json")).unwrap()).unwrap();
    assert_eq!(written["runs"][0]["rounds"].as_array().unwrap().len(), 3);
    let left: Vec<_> = std::fs::read_dir(place.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["report"]);
}

#[test]
fn a_cluster_that_was_there_is_as_before_when_chaos_is_interrupted() {
    let place = tempfile::tempdir().unwrap();
    let up = place.path().join("up");
    let farfork = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAM);
        Said::of(command.args(arguments).arg("--data").arg(&up).env("FARFORK_CPU", "soft").output().unwrap())
    };
    let started = farfork(&["up", "--nodes", "3"]);
    assert_eq!(started.code, Some(0), "{started:?}");
    let asks_nobody = Said::of(chaos(&["--up", up.to_str().unwrap()]).output().unwrap());
    assert!(asks_nobody.code == Some(4) && asks_nobody.err.contains("--yes"), "{asks_nobody:?}");

    let of_nodes = |file: &str| -> Vec<String> {
        let state: Value = serde_json::from_slice(&std::fs::read(up.join("up.json")).unwrap()).unwrap();
        let read = |node: &Value| std::fs::read(format!("/proc/{}/{file}", node["process"]["pid"])).unwrap_or_default();
        state["nodes"].as_array().unwrap().iter().map(|node| String::from_utf8_lossy(&read(node)).into_owned()).collect()
    };
    let is_stopped = || of_nodes("status").iter().any(|status| status.contains("(stopped)"));
    let is_off = || of_nodes("environ").iter().any(|variables| variables.contains("FARFORK_TEST_CLOCK_SECONDS"));
    let is_wiped = || ["node-2", "node-3"].iter().any(|node| !up.join(node).join("data/cluster.json").exists());
    for (fault, has_struck) in [("pause", &is_stopped as &dyn Fn() -> bool), ("clock", &is_off), ("wipe", &is_wiped)] {
        let log = place.path().join("log");
        let mut command = chaos(&["--up", up.to_str().unwrap(), "--yes", "--only", fault, "--seed", "1", "--rounds", "50"]);
        command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
        let mut running = command.spawn().unwrap();
        eventually("a round has begun", || std::fs::read_to_string(&log).unwrap().contains(&format!(" 1 {fault}")));
        eventually(fault, has_struck);
        kill_process(Pid::from_child(&running), Signal::INT).unwrap();
        assert_eq!(running.wait().unwrap().code(), Some(130), "{}", std::fs::read_to_string(&log).unwrap());
        assert!(!has_struck(), "{fault} was not undone");
    }

    let socket = up.join("node-1/farfork.sock");
    let ask = |arguments: &[&str]| {
        let said = Said::of(Command::new(PROGRAM).arg("--socket").arg(&socket).args(arguments).output().unwrap());
        assert_eq!(said.code, Some(0), "{said:?}");
        serde_json::from_str::<Value>(&said.out).unwrap()
    };
    let nodes = ask(&["node", "ls", "--output", "json"])["nodes"].clone();
    assert!(nodes.as_array().unwrap().iter().all(|node| node["life"] == "up"), "{nodes}");
    for (list, what) in [("template", "templates"), ("job", "jobs")] {
        assert_eq!(ask(&[list, "ls", "--output", "json"])[what].as_array().unwrap().len(), 0, "{what} are left");
    }
    assert_eq!(farfork(&["down", "--purge"]).code, Some(0));
}
