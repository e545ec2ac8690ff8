//! Nodes on older kernels, in containers, and on hosts that cannot run machines.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use chaos::launcher;
use serde_json::Value;
use vm::harness::kernels;

use crate::support::{CPU, CliOutput, Node, PROGRAM, eventually, ids, is_root};

/// Forks, branches, saves and loads a probe guest, and verifies the memory of a child of the branch.
fn use_machines(node: &Node) {
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB", "--verify"]);
    let branched = node.json(&["branch", &ids(&forked["children"])[0]]);
    let image = branched["image"]["id"].as_str().unwrap();
    let verified = node.json(&["fork", "--from", image, "--verify"]);
    assert_eq!(verified["children"][0]["verified_pages"], 1024, "{verified}");

    node.json(&["image", "save", image, "branch"]);
    node.json(&["image", "load", "branch"]);
}

/// Asserts that a node exits before it is ready, and that it and `doctor` name the cause and the remedy.
fn assert_refused(farfork: impl Fn() -> Command, cause: &str, remedy: &str) {
    let directory = tempfile::tempdir().unwrap();
    let mut node = farfork();
    node.env(CPU, "soft").arg("node").arg("--data").arg(directory.path().join("data"));
    let refused = CliOutput::of(node.arg("--socket").arg(directory.path().join("socket")).output().unwrap());
    assert_eq!(refused.code, Some(3), "{refused:?}");
    assert!(refused.err.contains(cause) && refused.err.contains(remedy) && !refused.err.contains(" ready"), "{refused:?}");

    let report = CliOutput::of(farfork().env(CPU, "soft").arg("doctor").output().unwrap());
    assert!(report.code == Some(4) && report.out.contains(cause) && report.out.contains(remedy), "{report:?}");
}

#[test]
fn a_node_works_without_the_calls_that_linux_6_1_lacks() {
    kernels::imitate_linux_6_1();
    use_machines(&Node::start_in(tempfile::tempdir().unwrap(), &[]));
}

#[test]
fn the_self_test_leaves_no_trace() {
    let node = Node::start_in(tempfile::tempdir().unwrap(), &[]);
    assert_eq!(node.json(&["ls", "--all"])["machines"], Value::Array(Vec::new()));
    assert_eq!(node.json(&["image", "ls"])["images"], Value::Array(Vec::new()));
    assert_eq!(crate::real::family(node.pid().as_raw_pid()).len(), 2, "only the node and its zygote run");
}

#[test]
fn a_node_that_cannot_freeze_does_not_start() {
    kernels::break_pagemap();
    assert_refused(|| Command::new(PROGRAM), "reading the pagemap failed", "dmesg");
}

#[test]
fn doctor_names_a_forbidden_system_call() {
    kernels::forbid_a_call_of_workers();

    let report = CliOutput::of(Command::new(PROGRAM).env(CPU, "soft").arg("doctor").output().unwrap());
    assert_eq!(report.code, Some(4), "{report:?}");
    assert!(report.out.contains("forbidden system call mremap") && report.out.contains("as a bug"), "{report:?}");
    assert!(!report.out.contains("fork again"), "{report:?}");
}

#[test]
fn dockers_seccomp_filter_is_named() {
    kernels::imitate_docker();
    assert_refused(|| Command::new(PROGRAM), "a seccomp filter", "--security-opt seccomp=unconfined");
}

#[test]
fn a_low_limit_on_open_files_is_named() {
    let limited = || {
        let mut command = Command::new("prlimit");
        command.args(["--nofile=1024", "unshare", "--user", "--map-root-user", PROGRAM]);
        command
    };
    assert_refused(limited, "setrlimit failed", "--nofile=65536");
}

#[test]
fn each_limit_on_namespaces_is_named() {
    for kind in ["user", "mnt", "pid", "net", "ipc", "uts"] {
        // The limit applies only within the new user namespace.
        let script = format!("echo 0 >/proc/sys/user/max_{kind}_namespaces && exec \"$0\" \"$@\"");
        let limited = || {
            let mut command = Command::new("unshare");
            command.args(["--user", "--map-root-user", "sh", "-c", &script, PROGRAM]);
            command
        };
        let setting = format!("user.max_{kind}_namespaces");
        assert_refused(limited, &format!("{setting} is 0"), &format!("sudo sysctl {setting}=65536"));
    }
}

/// A user namespace with 65,536 IDs, none of which is the host's root.
struct RootlessContainer {
    /// The process that keeps the namespace. It exits when its input closes.
    holder: Child,
}

impl RootlessContainer {
    const FIRST_ID: u32 = 3_000_000;

    fn start() -> Self {
        let container = Self { holder: Command::new("unshare").args(["--user", "cat"]).stdin(Stdio::piped()).spawn().unwrap() };
        let maps = ["uid_map", "gid_map"].map(|name| format!("/proc/{}/{name}", container.holder.id()));
        eventually("the namespace exists", || fs::read(&maps[0]).unwrap().is_empty());

        for map in maps {
            fs::write(map, format!("0 {} 65536", Self::FIRST_ID)).unwrap();
        }
        container
    }

    /// Starts a cluster of one node.
    fn node(&self, capabilities: &str) -> Node {
        let home = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(home.path(), Some(Self::FIRST_ID), Some(Self::FIRST_ID)).unwrap();
        let address = launcher::free_address().unwrap().to_string();
        launcher::init_cluster(self.farfork(capabilities, home.path()), Path::new("data"), "rootless", &address).unwrap();

        // The test's own user has the overflow ID in the container.
        let command = self.farfork(capabilities, home.path());
        let node = Node::start_by(command, home, &["--listen", &address, "--allow-uid", "65534"]);
        eventually("the node is leader", || node.cli(&["node", "ls"]).code == Some(0));
        node
    }

    /// Returns a `farfork` command that runs as the container's root, with this change to its capabilities.
    fn farfork(&self, capabilities: &str, home: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--user", "--target", &self.holder.id().to_string(), "setpriv", "--bounding-set", capabilities]);
        // The directories above the program may be closed to the container.
        command.arg("/proc/self/fd/0").stdin(fs::File::open(PROGRAM).unwrap());
        command.current_dir(home).env("HOME", home).env("FARFORK_CA_PASSPHRASE_FILE", home.join("passphrase"));
        command.env(CPU, "soft");
        command
    }
}

impl Drop for RootlessContainer {
    fn drop(&mut self) {
        // Waiting closes the holder's input. Its status does not matter.
        let _ = self.holder.wait();
    }
}

#[test]
fn a_node_works_in_a_rootless_container() {
    if !is_root() {
        println!("SKIPPED: only root can map a range of IDs");
        return;
    }

    let container = RootlessContainer::start();
    for capabilities in ["+sys_admin", "-sys_admin"] {
        let node = container.node(capabilities);
        use_machines(&node);
        // The jailed helper of builds writes the volume.
        node.json(&["volume", "create", "empty", "--size", "64MiB"]);
    }
}
