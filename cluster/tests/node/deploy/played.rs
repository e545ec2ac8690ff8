//! Runs playbooks as an operator would, and parses their output.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::DEPLOY;
use super::lab::{Lab, cache, run};
use crate::linux;
use crate::support::{CliOutput, PROGRAM};

/// Builds packages of this build with the given version suffix. A higher number is newer.
pub(super) fn packages(lab: &Lab, version: u32) -> PathBuf {
    let out = lab.path().join(format!("packages-{version}"));
    // Package only the guests that these tests run.
    let guests = lab.path().join("guests");
    if fs::create_dir(&guests).is_ok() {
        for part in ["vmlinux", "initrd", "base.ext4"] {
            std::os::unix::fs::symlink(linux::guests().join(part), guests.join(part)).unwrap();
        }
    }
    let mut build = Command::new(format!("{DEPLOY}/package/build.sh"));
    build.arg(PROGRAM).arg(&guests).arg(&out).env("ZSTD_CLEVEL", "1").env("VERSION", format!("0.1.0~{version}"));
    run(&mut build);
    out
}

/// An Ansible inventory of lab hosts, and the packages to install on them.
pub(super) struct Inventory {
    path: PathBuf,
    packages: PathBuf,
}

/// Writes an inventory from pairs of host name and whether the host votes.
pub(super) fn inventory(lab: &Lab, packages: &Path, hosts: &[(&str, bool)]) -> Inventory {
    let mut text = "farfork:\n  vars:\n    ansible_user: root\n  hosts:\n".to_owned();
    for (name, votes) in hosts {
        text += &format!("    {name}: {{ansible_host: {}, farfork_votes: {votes}}}\n", lab.host(name).address);
    }
    keep(lab, packages, &text)
}

/// Generates the inventory with Terraform, or falls back to [`inventory`] if Terraform is not installed.
pub(super) fn inventory_of_terraform(lab: &Lab, packages: &Path, hosts: &[(&str, bool)]) -> Inventory {
    let field =
        |(name, votes): &(&str, bool)| ((*name).to_owned(), json!({ "address": lab.host(name).address, "votes": votes }));
    let described = lab.path().join("hosts.json");
    fs::write(&described, Value::Object(hosts.iter().map(field).collect()).to_string()).unwrap();
    let mut apply = Command::new(format!("{DEPLOY}/terraform/test.sh"));
    apply.arg("apply").arg(&described).arg(lab.path().join("key")).env("HOME", lab.path());
    apply.env("XDG_CACHE_HOME", cache().parent().unwrap());
    let said = CliOutput::of(apply.output().unwrap());
    if said.code == Some(77) {
        println!("{}", said.out);
        return inventory(lab, packages, hosts);
    }
    assert_eq!(said.code, Some(0), "{said:?}");
    keep(lab, packages, &said.out)
}

fn keep(lab: &Lab, packages: &Path, text: &str) -> Inventory {
    let path = lab.path().join("hosts.yml");
    fs::write(&path, text).unwrap();
    Inventory { path, packages: packages.to_owned() }
}

/// Result of a playbook run.
#[derive(Debug)]
pub(super) struct PlaybookRun {
    pub(super) is_success: bool,
    pub(super) log: String,
}

impl PlaybookRun {
    /// Returns the number of tasks that reported a change, per host.
    pub(super) fn changed(&self) -> BTreeMap<&str, u32> {
        let (_, recap) = self.log.split_once("PLAY RECAP").unwrap_or_else(|| panic!("{}", self.log));
        recap.lines().filter_map(|line| Some((line.split_whitespace().next()?, number(line, "changed=")?))).collect()
    }

    pub(super) fn assert_ok(self) -> Self {
        assert!(self.is_success, "{}", self.log);
        assert!(!self.log.contains("[DEPRECATION WARNING]"), "{}", self.log);
        self
    }

    /// Asserts that the run failed and that its output contains `with`.
    pub(super) fn refused(&self, with: &str) {
        assert!(!self.is_success && self.log.contains(with), "{with}: {}", self.log);
    }
}

fn number(line: &str, after: &str) -> Option<u32> {
    line.split_once(after)?.1.split_whitespace().next()?.parse().ok()
}

/// Returns the command that runs a playbook verbosely.
pub(super) fn playbook(lab: &Lab, inventory: &Inventory, name: &str, more: &[&str]) -> Command {
    let settings = json!({
        "farfork_packages": inventory.packages,
        "farfork_flags": "--cpu soft",
        "farfork_drain_seconds": 120,
        "farfork_move_seconds": 10,
    });
    let mut command = Command::new(cache().join("ansible/bin/ansible-playbook"));
    command.arg("--inventory").arg(&inventory.path).arg(format!("{DEPLOY}/ansible/{name}.yml")).arg("-vv");
    command.arg("--private-key").arg(lab.path().join("key")).args(["-e", &settings.to_string()]).args(more);
    command.env("ANSIBLE_SSH_COMMON_ARGS", "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR");
    command.env("ANSIBLE_HOME", lab.path().join("ansible")).env("ANSIBLE_NOCOLOR", "1").env("HOME", lab.path());
    command.env("ANSIBLE_FORKS", "10").stdin(Stdio::null());
    command
}

pub(super) fn play(lab: &Lab, inventory: &Inventory, name: &str, more: &[&str]) -> PlaybookRun {
    let output = playbook(lab, inventory, name, more).output().unwrap();
    let log = String::from_utf8(output.stdout).unwrap() + &String::from_utf8_lossy(&output.stderr);
    lab.note(&log);
    PlaybookRun { is_success: output.status.success(), log }
}
