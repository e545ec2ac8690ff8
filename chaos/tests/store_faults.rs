//! Runs one round of each store fault against a temporary cluster. Needs `make guest`, and `farfork` next to `farfork-chaos`.

use std::path::Path;
use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_farfork-chaos");

/// Runs the round, which fails if a check does or if the fault has no effect.
fn survives(fault: &str, more: &[&str]) {
    let mut chaos = Command::new(PROGRAM);
    chaos.args(["run", "--new", "3", "--rounds", "1", "--only", fault]).args(more);
    let status = chaos.arg("--farfork").arg(Path::new(PROGRAM).with_file_name("farfork")).env("FARFORK_CPU", "soft").status();
    assert!(status.unwrap().success(), "the output above has the seed and the violation");
}

#[test]
fn corrupt_packs_are_repaired() {
    survives("pack-corrupt", &[]);
}

#[test]
fn kill_during_a_collection_loses_nothing() {
    survives("kill-in-gc", &[]);
}

#[test]
fn slow_disk_loses_nothing() {
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: only root has disks to slow down");
    }
    survives("disk-slow", &[]);
}

#[test]
fn template_is_uploaded_after_the_bucket_was_down() {
    survives("bucket-down", &["--bucket"]);
}

#[test]
fn wrong_data_from_the_bucket_reaches_no_guest() {
    survives("bucket-lies", &["--bucket"]);
}
