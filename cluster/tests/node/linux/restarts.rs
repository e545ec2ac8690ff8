//! Guests that reboot, and the disks of machines that end unasked.

use std::fs;

use serde_json::Value;

use super::memory::ROOMY;
use super::sleep::{get_page, published_address};
use super::{BASE, cpu, exec, in_time, node, provide, sh};
use crate::support::{Node, eventually};

const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

fn end_of(node: &Node, machine: &str) -> Value {
    node.json(&["show", machine])["machine"]["ended"].take()
}

/// Runs a command that reboots a guest, and waits for the new boot.
pub(crate) fn reboot(node: &Node, machine: &str, command: &str) {
    let reboots = || node.cli(&["log", machine]).out.matches("reboot").count();
    let before = reboots();

    exec(node, machine, command);
    in_time("the machine has rebooted", || reboots() > before);
}

fn image_count(node: &Node) -> usize {
    node.http("GET", "/v1/store", b"").json()["tenants"][0]["images"].as_array().unwrap().len()
}

#[test]
fn real_guest_reboots_from_its_disk_a_bounded_number_of_times() {
    let node = node(&[]);
    provide(&node, BASE);
    node.json(&["fork", "base", "--name", "parent", "--env", "COLOR=red"]);
    let branched = node.json(&["branch", "parent", "--name", "m", "--publish", "0:80", "--lifetime", "1h"]);
    let address = published_address(&branched);

    let identity = sh(&node, "m", "echo page > /root/index.html; touch /dev/shm/gone; hostname");
    let first_boot = sh(&node, "m", BOOT_ID);
    reboot(&node, "m", "reboot");

    assert_ne!(sh(&node, "m", BOOT_ID), first_boot);
    assert_eq!(sh(&node, "m", "hostname; echo $COLOR; ls /dev/shm"), format!("{identity}\nred"));
    sh(&node, "m", "httpd -h /root");
    assert_eq!(get_page(&address), "page");

    let shown = node.json(&["show", "m"])["machine"].take();
    assert!(shown["id"] == branched["children"][0]["id"] && shown["ends_unix_ms"].is_u64(), "{shown}");
    assert!(!node.cli(&["events", "--no-follow"]).out.contains("machine.ended"));

    for _ in 1..5 {
        reboot(&node, "m", "reboot -f");
    }
    assert_eq!(image_count(&node), 1, "a reboot has left its disk in the store");

    exec(&node, "m", "reboot -f");
    in_time("the machine has ended", || end_of(&node, "m").is_object());
    assert!(end_of(&node, "m")["detail"].as_str().unwrap().contains("has had 5 in 10 minutes"));

    // A machine that is killed during its reboot stays dead, and leaves nothing.
    node.cli(&["exec", "parent", "--detach", "reboot", "-f"]);
    in_time("the disk is stored", || image_count(&node) == 2);
    node.json(&["kill", "parent"]);
    in_time("the boot is over", || image_count(&node) == 1);
    assert!(node.machines().is_empty());
}

#[test]
fn real_machine_that_ends_unasked_keeps_its_disk() {
    let flags = [cpu(), "--survive=on".to_owned()];
    let start = |directory| Node::start_in(directory, &flags.each_ref().map(String::as_str));
    let mut node = start(tempfile::tempdir().unwrap());
    provide(&node, ROOMY);

    node.json(&["fork", ROOMY.name, "--name", "hungry", "--memory-limit", "24MiB", "--env", "COLOR=red"]);
    node.json(&["fork", ROOMY.name, "--name", "off"]);
    node.json(&["fork", ROOMY.name, "--name", "declined", "--survive", "off"]);
    sh(&node, "hungry", "echo work > /root/note; sync");

    exec(&node, "hungry", "yes > /dev/shm/data");
    for machine in ["off", "declined"] {
        exec(&node, machine, "poweroff");
    }
    in_time("the machines have ended", || node.machines().is_empty());
    assert_eq!(end_of(&node, "hungry")["reason"], "OOM");

    let refused = node.cli(&["start", "declined"]);
    assert!(refused.err.contains("its disk is not kept"), "{refused:?}");

    eventually("the store lists both disks", || node.cli(&["store"]).out.matches("kept disk").count() == 2);

    let copy = tempfile::NamedTempFile::new().unwrap();
    let copied = node.cli(&["cp", "hungry:/root/note", copy.path().to_str().unwrap()]);
    assert_eq!((copied.code, fs::read_to_string(copy.path()).unwrap().as_str()), (Some(0), "work\n"), "{copied:?}");
    assert!(node.machines().is_empty(), "the temporary machine still runs");

    // The disks outlast their node's process, and a kill frees one.
    node = start(node.crash());
    node.json(&["kill", "off"]);
    assert_eq!(node.cli(&["start", "off"]).code, Some(4));

    node.json(&["start", "hungry"]);
    assert_eq!(sh(&node, "hungry", "cat /root/note; echo $COLOR"), "work\nred");
    assert!(node.cli(&["start", "hungry"]).err.contains("is running"));

    node.json(&["kill", "hungry"]);
    eventually("only the template is left in the store", || image_count(&node) == 1);
}
