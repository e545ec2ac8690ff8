//! The settings of the software CPU's translator, and a host that forbids it.

use std::fs;
use std::process::Command;

use super::{PYTHON, eval, fork, provide, sh};
use crate::real::family;
use crate::support::{Node, PROGRAM, ids};

/// Runs a program under a seccomp filter that refuses anonymous executable mappings, as SELinux does without `execmem`.
const WITHOUT_EXECUTABLE_MEMORY: &str = include_str!("without_execmem.py");

/// Starts a thread that computes digests until it is told to stop, and checks each against the first.
const START: &str = "
import hashlib, json, threading
digest = lambda: hashlib.sha256(json.dumps(sorted({i * i % 1009 / 7 for i in range(3000)})).encode()).hexdigest()
digests, stop = [digest()], threading.Event()
def work():
    while not stop.is_set():
        digests.append(digest())
thread = threading.Thread(target=work)
thread.start()
";
const FINISH: &str = "stop.set(); thread.join(); print(*set(digests + [digest()]))";
const DIGEST: &str = "c96f5f9c927d7e3f005713e5e07d7f5e71192e32a63c8631f2d722b31ca15578";

/// Returns the permissions of the workers' executable mappings that are not a program's file.
fn generated_code(node: &Node) -> Vec<String> {
    let maps =
        family(node.pid().as_raw_pid()).into_iter().filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/maps")).ok());
    let maps: String = maps.collect();

    let mut permissions: Vec<String> = maps
        .lines()
        .filter(|line| line.ends_with("(deleted)") && (line.contains("/dev/zero") || line.contains("/memfd:farfork-code")))
        .map(|line| line.split_whitespace().nth(1).unwrap().to_owned())
        .filter(|permissions| permissions.contains('x'))
        .collect();
    permissions.sort();
    permissions.dedup();
    permissions
}

/// Branches a child in the middle of its work. The template has been built with the default setting.
fn check_work_across_a_branch(node: &Node) {
    provide(node, PYTHON);
    let parent = fork(node, PYTHON, 1).remove(0);
    eval(node, &parent, START);
    let branch = ids(&node.json(&["branch", &parent])["children"]).remove(0);

    for machine in [&parent, &branch] {
        assert_eq!(eval(node, machine, FINISH), DIGEST);
        assert_eq!(sh(node, machine, "seq 100 | gzip | zcat | tail -1"), "100");
    }
}

fn node(flags: &[&str]) -> Node {
    Node::start_in(tempfile::tempdir().unwrap(), &[&["--cpu=soft"], flags].concat())
}

/// Builds the template on a node with the default setting, unless it is cached.
fn build_template() {
    provide(&node(&[]), PYTHON);
}

#[test]
fn every_setting_runs_the_same_image_with_the_same_result() {
    build_template();

    for (setting, translates) in [("on", true), ("stress", true), ("off", false)] {
        let node = node(&["--translator", setting]);
        check_work_across_a_branch(&node);

        let permissions = generated_code(&node);
        assert_eq!(permissions.contains(&"r-xs".to_owned()), translates, "{setting}: {permissions:?}");
        assert_eq!(permissions.is_empty(), !translates, "{setting}: {permissions:?}");
        assert!(permissions.iter().all(|permissions| !permissions.contains('w')), "{setting}: {permissions:?}");
        assert!(!node.log().contains("forbids executable memory"), "{setting}");
    }
}

#[test]
fn a_host_that_forbids_executable_memory_interprets_and_says_so() {
    build_template();

    let mut command = Command::new("python3");
    command.args(["-c", WITHOUT_EXECUTABLE_MEMORY, PROGRAM]);
    let node = Node::start_by(command, tempfile::tempdir().unwrap(), &["--cpu=soft"]);
    check_work_across_a_branch(&node);

    let log = node.log();
    assert!(log.contains("forbids executable memory") && log.contains("--translator off"), "{log}");
    assert_eq!(generated_code(&node), [""; 0]);
}
