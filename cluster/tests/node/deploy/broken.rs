//! `farfork-chaos` against a deployed cluster, as operators run it.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::lab::{self, Lab, cache};
use super::played::{inventory, packages, play};
use crate::support::{CliOutput, PROGRAM};

#[test]
fn chaos_over_ssh_loses_nothing() {
    lab::inside("deploy::broken::chaos_over_ssh_loses_nothing", |lab| {
        lab.start(&[("node-1", "bookworm"), ("node-2", "trixie"), ("node-3", "trixie")]);
        let listed = inventory(lab, &packages(lab, 1), &[("node-1", true), ("node-2", true), ("node-3", true)]);
        play(lab, &listed, "site", &[]).assert_ok();

        let of_two = hosts(lab, &["node-1", "node-2"]);
        let refused = chaos(&of_two, &["--yes"]);
        assert!(refused.code == Some(4) && refused.err.contains("node node-3 belongs to the cluster"), "{refused:?}");
        let all = hosts(lab, &["node-1", "node-2", "node-3"]);
        let refused = chaos(&all, &["--only", "kill"]);
        assert!(refused.code == Some(4) && refused.err.contains("--yes"), "{refused:?}");

        let broken = chaos(&all, &["--yes", "--only", "kill,wipe", "--seed", "3", "--rounds", "3"]);
        println!("{}", broken.out);
        assert!(broken.code == Some(0) && broken.out.contains("3 rounds, 0 violations"), "{broken:?}");
        for fault in ["cut", "pause", "zygote"] {
            let broken = chaos(&all, &["--yes", "--only", fault, "--seed", "1", "--rounds", "1"]);
            assert!(broken.code == Some(0) && broken.out.contains(" 0 violations"), "{broken:?}");
        }
        let node = lab.host("node-1");
        assert_eq!(node.json("node ls")["nodes"].as_array().unwrap().len(), 3);
        assert_eq!(node.json("template ls")["templates"].as_array().unwrap().len(), 0);
    });
}

/// Writes an inventory that includes the SSH settings, since `farfork-chaos` does not take them as flags.
fn hosts(lab: &Lab, names: &[&str]) -> std::path::PathBuf {
    let key = lab.path().join("key");
    let options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR";
    let mut text = format!(
        "farfork:\n  vars:\n    ansible_user: root\n    ansible_ssh_private_key_file: {}\n    ansible_ssh_common_args: {options}\n  hosts:\n",
        key.display()
    );
    for name in names {
        text += &format!("    {name}: {{ansible_host: {}}}\n", lab.host(name).address);
    }
    let path = lab.path().join(format!("of-{}.yml", names.len()));
    fs::write(&path, text).unwrap();
    path
}

fn chaos(inventory: &Path, more: &[&str]) -> CliOutput {
    let program = Path::new(PROGRAM);
    let path = format!("{}:{}", cache().join("ansible/bin").display(), std::env::var("PATH").unwrap());
    let mut command = Command::new(program.with_file_name("farfork-chaos"));
    command.args(["run", "--farfork", PROGRAM, "--inventory"]).arg(inventory).args(more).env("PATH", path);
    CliOutput::of(command.stdin(std::process::Stdio::null()).output().unwrap())
}
