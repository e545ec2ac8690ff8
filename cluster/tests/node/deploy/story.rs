//! The life of a cluster: installation, upgrades, the loss of its majority, and its restore into another cluster.

use control::state::format::NEWEST;
use serde_json::Value;

use super::lab;
use super::played::{inventory, inventory_of_terraform, packages, play};

/// Number of tasks in the job, chosen so that the job is still running when the upgrade ends.
const TASKS: u64 = 5000;

#[test]
fn cluster_is_installed_upgraded_under_load_resized_and_restored() {
    lab::inside("deploy::story::cluster_is_installed_upgraded_under_load_resized_and_restored", |lab| {
        lab.start(&[("node-1", "bookworm"), ("node-2", "trixie"), ("node-3", "bookworm"), ("node-4", "trixie")]);
        let (first, newer) = (packages(lab, 1), packages(lab, 2));
        let hosts = [("node-1", true), ("node-2", true), ("node-3", true), ("node-4", false)];
        let listed = inventory_of_terraform(lab, &first, &hosts);
        play(lab, &listed, "site", &[]).assert_ok();
        let again = play(lab, &listed, "site", &[]).assert_ok();
        assert!(again.changed().len() == 4 && again.changed().values().all(|count| *count == 0), "{}", again.log);

        let node = lab.host("node-1");
        node.sh("farfork template build base --rootfs base --ram 64MiB");
        let command = format!("farfork run base -n {TASKS} --max-parallel 8 --detach -- sh -c 'sleep 1; echo {{index}}'");
        let job = node.sh(&command).trim().to_owned();
        let sandbox = node.sh("farfork fork base --on node-2 --output json");
        let sandbox = serde_json::from_str::<Value>(&sandbox).unwrap()["children"][0]["id"].as_str().unwrap().to_owned();
        node.sh(&format!("farfork exec {sandbox} -- sh -c 'echo kept >/dev/shm/note'"));
        play(lab, &inventory(lab, &newer, &hosts), "upgrade", &[]).assert_ok();
        assert_eq!(node.sh(&format!("farfork exec {sandbox} -- cat /dev/shm/note")), "kept\n");
        node.sh(&format!("farfork kill {sandbox}"));
        for host in lab.hosts() {
            let program = host.sh("readlink /proc/$(systemctl show --property MainPID --value farfork)/exe");
            assert_eq!(program, "/usr/bin/farfork\n", "{} runs the installed binary", host.name);
            assert_eq!(host.sh("dpkg-query --show --showformat '${Version}' farfork"), "0.1.0~2");
        }
        assert_eq!(
            node.json(&format!("job show {job}"))["job"]["is_ended"],
            false,
            "the job must keep running throughout the upgrade"
        );
        node.sh(&format!("farfork job cancel {job}; farfork job wait {job} --quiet || true"));
        results(&node.sh(&format!("farfork job results {job}")));

        // Remove one node and add another.
        let listed = inventory(lab, &newer, &hosts);
        play(lab, &listed, "remove", &["-e", "node=node-4"]).assert_ok();
        assert_eq!(node.said("farfork node ls").out.matches("node-4").count(), 0);
        lab.start(&[("node-5", "trixie")]);
        let listed = inventory(lab, &newer, &[("node-1", true), ("node-2", true), ("node-3", true), ("node-5", false)]);
        play(lab, &listed, "site", &[]).assert_ok();
        let backup = format!("backup={}", lab.path().join("backup").display());
        let passphrase = lab.path().join("passphrase");
        lab.host("node-1").sh("farfork user add ann --tenant default --level submit >/dev/null");
        play(lab, &listed, "backup", &["-e", &backup, "-e", &format!("passphrase_to={}", passphrase.display())]).assert_ok();
        play(lab, &listed, "backup", &["-e", &backup]).assert_ok();

        // Lose the majority, and continue with one voter. A voter that is only stopped is no reason to.
        lab.host("node-1").sh("systemctl stop farfork");
        let refused = play(lab, &listed, "recover", &["-e", "node=node-1", "-e", "sure=true"]);
        assert!(refused.log.contains("nothing to recover"), "{}", refused.log);
        lab.host("node-1").sh("systemctl start farfork");
        for name in ["node-2", "node-3"] {
            lab.host(name).sh("systemctl kill --signal KILL farfork; systemctl stop farfork");
        }
        play(lab, &listed, "recover", &["-e", "node=node-1", "-e", "sure=true"]).assert_ok();
        play(lab, &listed, "site", &[]).assert_ok();
        let done = lab.host("node-2").sh("farfork run base -n 3 --quiet -- true");
        assert_eq!(done.matches(r#""is_success":true"#).count(), 3, "{done}");

        // Restore into a new cluster on a fresh host.
        for host in lab.hosts() {
            host.sh("systemctl stop farfork");
        }
        lab.start(&[("other-1", "bookworm")]);
        let listed = inventory(lab, &newer, &[("other-1", true)]);
        play(lab, &listed, "site", &[]).assert_ok();
        play(lab, &listed, "restore", &["-e", &backup]).assert_ok();
        let other = lab.host("other-1");
        let done = other.sh("farfork run base -n 3 --quiet -- echo {index}");
        assert_eq!(done.matches(r#""is_success":true"#).count(), 3, "{done}");
        assert!(!other.sh("farfork user ls").contains("ann"));
        play(lab, &listed, "restore", &["-e", &backup, "-e", &format!("passphrase_from={}", passphrase.display())]).assert_ok();
        assert!(other.sh("farfork user ls").contains("ann"));
        play(lab, &listed, "uninstall", &["-e", "sure=true", "-e", "purge=true"]).assert_ok();
        assert_eq!(other.said("command -v farfork; ls -d /var/lib/farfork /etc/farfork").out, "");

        lab.assert_no_secret_logged();
    });
}

#[test]
fn upgrades_of_a_single_node_keep_its_machine() {
    lab::inside("deploy::story::upgrades_of_a_single_node_keep_its_machine", |lab| {
        lab.start(&[("node-1", "bookworm")]);
        let hosts = [("node-1", true)];
        let node = lab.host("node-1");
        let killing = r#"{"farfork_flags": "--cpu soft --on-stop kill"}"#;
        play(lab, &inventory(lab, &packages(lab, 1), &hosts), "site", &["-e", killing]).assert_ok();

        node.sh("farfork template build base --rootfs base --ram 64MiB");
        let sandbox = node.json("fork base")["children"][0]["id"].as_str().unwrap().to_owned();
        node.sh(&format!("farfork exec {sandbox} -- sh -c 'echo kept >/dev/shm/note'"));
        let note = || node.sh(&format!("farfork exec {sandbox} -- cat /dev/shm/note"));
        let process = || node.sh("systemctl show --property MainPID --value farfork");
        let version = || node.sh("dpkg-query --show --showformat '${Version}' farfork");

        // All packages of this build have one log format, so override the number that the playbook has read from them.
        let listed = inventory(lab, &packages(lab, 2), &hosts);
        let next_format = format!("farfork_new_format={}", NEWEST + 1);
        let first_process = process();
        let refused = play(lab, &listed, "upgrade", &["-e", &next_format]);
        refused.refused(&format!("the nodes have log format {NEWEST}, and the packages have log format {}", NEWEST + 1));
        refused.refused("-e at_once=true");
        play(lab, &listed, "upgrade", &["-e", &next_format, "-e", "at_once=true", "--check"]).assert_ok();
        assert_eq!(version(), "0.1.0~1");
        assert_eq!(process(), first_process);

        // This node kills its machines when it stops, so the playbook must pause them.
        play(lab, &listed, "upgrade", &["-e", &next_format, "-e", "at_once=true"]).assert_ok();
        let second_process = process();
        assert_eq!(version(), "0.1.0~2");
        assert_ne!(second_process, first_process, "the node was not restarted");
        assert_eq!(note(), "kept\n");

        // A changed setting restarts the nodes one at a time. The machine has no other node to move to, so it is paused.
        play(lab, &listed, "upgrade", &["-e", r#"{"farfork_labels": {"zone": "a"}}"#]).assert_ok();
        assert_ne!(process(), second_process, "the node was not restarted");
        assert_eq!(note(), "kept\n");
    });
}

/// Asserts that each task has one result, and that only cancelled tasks failed.
fn results(lines: &str) {
    let results: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let tasks: Vec<_> = results.iter().map(|result| result["task"].as_u64().unwrap()).collect();
    assert_eq!(tasks, (0..TASKS).collect::<Vec<_>>());
    let (done, cancelled): (Vec<_>, Vec<_>) = results.iter().partition(|result| result["is_success"] == true);
    assert!(done.len() > 8 && done.iter().all(|result| result["stdout"] == format!("{}\n", result["task"])));
    let other = cancelled.iter().find(|result| result["reason"] != "KILLED");
    assert!(other.is_none(), "{other:?}");
}
