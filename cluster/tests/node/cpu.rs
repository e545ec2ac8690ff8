//! Selection of the CPU backend, and where it is reported.

use std::process::Command;

use crate::support::{CPU, CliOutput, Node, PROGRAM, ids, is_root};

#[test]
fn node_reports_its_cpu_backend() {
    for (fake, kind) in [("", "kvm"), ("in_software=1", "soft")] {
        let node = Node::start(fake);
        let forked = node.json(&["fork", "--guest", "probe"]);
        assert_eq!(forked["image"]["cpu"]["kind"], kind);
        let (image, machine) = (forked["image"]["id"].as_str().unwrap(), forked["children"][0]["id"].as_str().unwrap());
        for asked in [&["show", machine][..], &["show", image], &["node", "show"]] {
            assert_eq!(node.json(asked)["cpu"]["kind"], kind, "{asked:?}");
            let said = node.cli(asked).out;
            assert_eq!(said.contains("processor the software CPU"), kind == "soft", "{said}");
        }
        assert_eq!(node.http("GET", "/v1/node", b"").json()["cpu"]["kind"], kind);
        let metrics = node.http("GET", "/metrics", b"").body;
        assert!(metrics.contains(&format!("farfork_cpu{{kind=\"{kind}\"}} 1")), "{metrics}");
    }
}

/// Returns a `farfork` command that runs with `/dev/kvm` hidden.
fn without_kvm() -> Command {
    let mut command = Command::new("unshare");
    command.env(CPU, "auto");
    command.args(["--mount", "sh", "-c", "mount --bind /dev/null /dev/kvm 2>/dev/null; exec \"$0\" \"$@\"", PROGRAM]);
    command
}

#[test]
fn explicit_kvm_does_not_fall_back() {
    if !is_root() {
        println!("SKIPPED: only root can hide /dev/kvm");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut node = without_kvm();
    node.args(["node", "--cpu", "kvm", "--data"]).arg(directory.path().join("data"));
    let said = CliOutput::of(node.arg("--socket").arg(directory.path().join("socket")).output().unwrap());
    assert_eq!(said.code, Some(3), "{said:?}");
    // The error names `/dev/kvm` and suggests a fix, whether the device is unusable or missing.
    assert!(said.err.contains("/dev/kvm") && said.err.contains("try: "), "{said:?}");
    // `FARFORK_CPU` also selects the CPU backend, and `--cpu` overrides that variable.
    let doctor = |more: &[&str]| {
        let said = without_kvm().env(CPU, "kvm").args(["doctor", "--output=json"]).args(more).output();
        let report: serde_json::Value = serde_json::from_str(&CliOutput::of(said.unwrap()).out).unwrap();
        report["items"].as_array().unwrap().iter().find(|item| item["id"] == "kvm").unwrap()["status"].clone()
    };
    assert_eq!([&[][..], &["--cpu=auto"], &["--cpu=soft"]].map(doctor), ["fail", "warn", "ok"]);
}

#[test]
fn without_kvm_machines_run_on_the_software_cpu() {
    if !is_root() {
        println!("SKIPPED: only root can hide /dev/kvm");
        return;
    }
    let node = Node::start_by(without_kvm(), tempfile::tempdir().unwrap(), &[]);
    assert!(node.log().contains("machines run on the software CPU"));
    let forked = node.json(&["fork", "--guest", "probe", "-n", "2", "--ram", "16MiB", "--verify"]);
    assert_eq!((ids(&forked["children"]).len(), &forked["image"]["cpu"]["kind"]), (2, &"soft".into()), "{forked}");
}

#[test]
fn kvm_runs_software_cpu_images_or_names_the_required_backend() {
    vm::harness::needs_kvm();
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu", "soft"]);
    let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    node.json(&["image", "save", forked["image"]["id"].as_str().unwrap(), "made"]);
    let node = Node::start_in(node.crash(), &["--cpu", "kvm"]);
    if vm::Host::open().unwrap().portable().is_ok() {
        assert_eq!(node.json(&["image", "load", "made"])["cpu"]["kind"], "soft");
        assert_eq!(node.json(&["fork", "made", "-n", "2"])["children"].as_array().unwrap().len(), 2);
        return;
    }
    let refused = node.cli(&["image", "load", "made", "--output", "json"]);
    assert_eq!((refused.code, refused.error_code().as_str()), (Some(4), "BAD_IMAGE"), "{refused:?}");
    for part in ["made", "the software CPU", "node ", "--cpu soft"] {
        assert!(refused.err.contains(part), "{refused:?}");
    }
    let node = Node::start_in(node.crash(), &["--cpu", "soft"]);
    assert_eq!(node.json(&["image", "load", "made"])["cpu"]["kind"], "soft");
}
