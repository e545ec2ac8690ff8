//! Runs one round of each store fault against a temporary cluster. Needs `make guest`, and `farfork` next to `farfork-chaos`.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_farfork-chaos");
/// The faults, in the order in which [`SEED`] draws them.
const FAULTS: [&str; 5] = ["pack-corrupt", "bucket-lies", "kill-in-gc", "bucket-down", "disk-slow"];
const SEED: &str = "3";

/// A round fails if a check does, or if its fault has no effect.
#[test]
fn cluster_with_a_bucket_survives_each_store_fault() {
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: only root has disks to slow down");
    }
    let report = tempfile::tempdir().unwrap();
    let mut chaos = Command::new(PROGRAM);
    chaos.args(["run", "--new", "3", "--bucket", "--keep-going", "--rounds", "5", "--seed", SEED, "--only", &FAULTS.join(",")]);
    chaos.arg("--farfork").arg(Path::new(PROGRAM).with_file_name("farfork")).arg("--report").arg(report.path());
    let status = chaos.env("FARFORK_CPU", "soft").status().unwrap();
    assert!(status.success(), "farfork-chaos exited with {status}");
    let written: Value = serde_json::from_slice(&std::fs::read(report.path().join("report.json")).unwrap()).unwrap();
    let rounds = written["runs"][0]["rounds"].as_array().unwrap();
    let injected: Vec<&str> = rounds.iter().map(|round| round["faults"][0]["class"].as_str().unwrap()).collect();
    assert_eq!(injected, FAULTS, "choose a seed that draws each fault once");
}

/// Each round of `bucket-down` builds a template, so the second one removes the first template. With this seed, it also picks that
/// template for its work after the fault.
#[test]
fn round_removes_a_template_only_after_its_last_use() {
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: only root has disks to slow down");
    }
    let report = tempfile::tempdir().unwrap();
    let mut chaos = Command::new(PROGRAM);
    chaos.args(["run", "--new", "3", "--bucket", "--rounds", "2", "--seed", "10", "--only", "bucket-down"]);
    chaos.arg("--farfork").arg(Path::new(PROGRAM).with_file_name("farfork")).arg("--report").arg(report.path());
    let status = chaos.env("FARFORK_CPU", "soft").status().unwrap();
    assert!(status.success(), "farfork-chaos exited with {status}");
    let written = std::fs::read_to_string(report.path().join("report.json")).unwrap();
    assert!(!written.contains("template build:"), "a build was refused, so no template was removed: {written}");
}
