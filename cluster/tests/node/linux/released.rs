//! Templates and a paused machine stored by commit 1edf0eb, with its agent and kernel, work on this build.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use chaos::network::Network;
use serde_json::Value;

use super::{in_time, sh};
use crate::support::{Node, PROGRAM, ids};

/// The data directory of a node at 127.0.0.1:7117 on the software CPU, and an exported template.
const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/data-1edf0eb.tar.zst");
/// A time at which the certificates in `DATA` are valid: 2026-12-26.
const WRITTEN_S: u64 = 1_798_275_600;

#[test]
fn real_templates_and_paused_machines_of_the_second_release_run() {
    let network = Network::new("released", 1).unwrap();
    if let Some(why) = network.why_shared() {
        return println!("SKIPPED: {why}");
    }
    let home = tempfile::tempdir().unwrap();
    let mut unpack = Command::new("tar");
    unpack.args(["--use-compress-program", "zstd --long=27", "-xf", DATA, "--directory"]).arg(home.path());
    assert!(unpack.status().unwrap().success());
    std::fs::rename(home.path().join("farfork"), home.path().join("data")).unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let mut command = network.host(0).command(PROGRAM);
    command.env("FARFORK_TEST_CLOCK_SECONDS", (i128::from(WRITTEN_S) - i128::from(now)).to_string());
    let node = Node::start_by(command, home, &["--cpu=soft", "--listen=127.0.0.1:7117"]);
    in_time("the node serves its templates", || node.cli(&["explain", "checkpoint"]).code == Some(0));

    let paused = ids(&node.json(&["ls", "--paused"])["machines"]).remove(0);
    node.json(&["resume", &paused]);
    let branch = ids(&node.json(&["branch", &paused])["children"]).remove(0);
    assert_eq!([&paused, &branch].map(|machine| sh(&node, machine, "cat /root/note")), ["kept in a pause"; 2]);
    let child = ids(&node.json(&["fork", "checkpoint"])["children"]).remove(0);
    assert_eq!(sh(&node, &child, "cat /root/note"), "kept in a snapshot");

    let job = node.json(&["job", "ls"])["jobs"][0].take();
    let results = node.cli(&["job", "results", job["id"].as_str().unwrap()]).out;
    assert_eq!(Some(results.lines().count() as u64), job["counts"]["succeeded"].as_u64(), "{results}");
    node.json(&["template", "import", "imported", node.path().join("base.img").to_str().unwrap()]);
    let script = r#"printf %s "$FARFORK_INPUT" | cat - "$FARFORK_INPUT_FILE""#;
    let said = node.cli(&["run", "imported", "--input", "$(a)", "--quiet", "--", "sh", "-c", script]);
    assert_eq!(serde_json::from_str::<Value>(&said.out).unwrap()["stdout"], "$(a)$(a)", "{said:?}");
}
