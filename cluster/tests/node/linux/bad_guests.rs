//! Invalid and misbehaving guests. The user is told the cause, and other machines are unaffected.

use std::fs;

use serde_json::json;

use super::{BASE, exec, fork, guests, in_time, node_with, sh};
use crate::support::{CliOutput, Node, is_root};

fn refused(said: &CliOutput, code: &str, words: &[&str]) {
    assert!(matches!(said.code, Some(2 | 4)), "{said:?}");
    assert_eq!(said.error_code(), code, "{said:?}");
    for word in words {
        assert!(said.err.contains(word), "{word:?} is not in {said:?}");
    }
}

fn build(node: &Node, name: &str, more: &[&str]) -> CliOutput {
    node.cli(&[&["template", "build", name, "--ram", "64MiB", "--output", "json"], more].concat())
}

#[test]
fn real_invalid_guest_files_are_rejected_before_boot() {
    let node = super::node(&[]);
    let here = tempfile::tempdir().unwrap();
    let file = |name: &str, bytes: &[u8]| {
        let path = here.path().join(name);
        fs::write(&path, bytes).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let vmlinux = fs::read(guests().join("vmlinux")).unwrap();
    let text = file("text", b"not a kernel");
    refused(&build(&node, "t", &["--kernel", &text]), "GUEST", &["neither an ELF vmlinux nor a bzImage"]);
    let mut other = vmlinux.clone();
    other[18] = 183;
    let other = file("arm", &other[..1 << 20]);
    refused(&build(&node, "t", &["--kernel", &other]), "GUEST", &["64-bit Arm"]);
    let cut = file("cut", &vmlinux[..vmlinux.len() / 2]);
    refused(&build(&node, "t", &["--kernel", &cut]), "GUEST", &["corrupt or truncated"]);
    let large = here.path().join("large");
    fs::File::create(&large).unwrap().set_len(1 << 30).unwrap();
    refused(&build(&node, "t", &["--initrd", large.to_str().unwrap()]), "GUEST", &["initrd", "does not fit"]);
    refused(&build(&node, "t", &["--rootfs", &text]), "ROOTFS", &["is not an ext4 image"]);
    refused(&build(&node, "t", &["--rootfs", "/dev/null"]), "ROOTFS", &["is not an ext4 image"]);
    refused(&build(&node, "t", &["--rootfs", "/nonexistent.ext4"]), "INPUT", &["/nonexistent.ext4"]);
    refused(&build(&node, "t", &["--disk", "2MiB"]), "UNFIT", &["does not fit on a disk of 2 MiB"]);
    let too_large = build(&node, "t", &["--disk", "258GiB"]);
    assert!(too_large.code == Some(2) && too_large.err.contains("256 GiB"), "{too_large:?}");
    let [kernel, initrd, rootfs] = ["vmlinux", "initrd", "base.ext4"].map(|file| guests().join(file));
    let request = json!({ "name": "t", "memory_bytes": 64 << 20, "disk_bytes": 258_u64 << 30, "kernel": kernel, "initrd": initrd, "rootfs": rootfs });
    node.http("POST", "/v1/templates", request.to_string().as_bytes()).refused(400, "BAD_MEMORY");
    assert_eq!(build(&node, "t", &["--vcpus", "33"]).code, Some(2));
    refused(&build(&node, "t", &["--kernel-arguments", &"x".repeat(2048)]), "GUEST", &["command line"]);
    refused(&node.cli(&["fork", "nosuch", "--output", "json"]), "UNKNOWN_TEMPLATE", &[]);
    refused(&node.cli(&["template", "rm", "nosuch", "--output", "json"]), "UNKNOWN_TEMPLATE", &[]);
    let templates = node.json(&["template", "ls"]);
    assert_eq!(templates["templates"].as_array().unwrap().len(), 0, "{templates}");
    assert_eq!(node.json(&["image", "ls"])["images"].as_array().unwrap().len(), 0);
}

/// Each case boots once: an initrd without an agent, and warm-ups that fail, hang or leave a secret.
#[test]
fn real_guests_that_never_become_ready_report_why() {
    let node = super::node(&[]);
    let here = tempfile::tempdir().unwrap();
    let empty = here.path().join("empty");
    fs::write(&empty, [0; 512]).unwrap();
    let no_agent = build(&node, "t", &["--initrd", empty.to_str().unwrap()]);
    refused(&no_agent, "GUEST", &["booting", "GUEST_PANIC", "Kernel panic", "last console output"]);
    let fails = build(&node, "t", &["--warm", "echo it is broken >&2; exit 3"]);
    refused(&fails, "GUEST", &["exited with status 3", "it is broken"]);
    let hangs = build(&node, "t", &["--warm", "sleep 1000", "--deadline", "15"]);
    refused(&hangs, "GUEST", &["warming up", "did not respond within 15000 ms"]);
    let secret = build(&node, "t", &["--warm", "mkdir -p /root/.ssh; echo x > /root/.ssh/id_ed25519"]);
    refused(&secret, "GUEST", &["/root/.ssh/id_ed25519", "--allow-secrets"]);
    in_time("no template is left", || node.json(&["template", "ls"])["templates"].as_array().unwrap().is_empty());
    assert!(node.machines().is_empty());
    if is_root() {
        in_time("only shells (pre-built workers) are left", || crate::real::has_only_shells(&node));
    }
}

#[test]
fn real_misbehaving_guests_do_not_affect_others() {
    let node = node_with(BASE);
    let children = fork(&node, BASE, 5);
    let [resets, panics, floods, chatty, sibling] = &children[..] else { unreachable!() };
    let ended = |machine: &str| node.json(&["show", machine])["machine"]["ended"]["reason"].as_str().map(str::to_owned);

    // Power one guest off, and try to make another panic. The agent is PID 1, so the kernel panics if the agent exits.
    exec(&node, resets, "poweroff -f");
    in_time("the guest has ended", || ended(resets).as_deref() == Some("GUEST_SHUTDOWN"));
    sh(&node, panics, "echo 1 > /proc/sys/kernel/panic_on_oops 2>/dev/null; true");
    exec(&node, panics, "echo c > /proc/sysrq-trigger 2>/dev/null || kill -9 1; sleep 1; exit 0");
    let spare = ended(panics);
    assert!(spare.is_none() || spare.as_deref() == Some("GUEST_PANIC"), "{spare:?}");

    // One guest floods its console, and another writes output that is never read.
    node.cli(&["exec", floods, "--detach", "--", "sh", "-c", "while true; do echo flood flood flood > /dev/console; done"]);
    node.cli(&["exec", chatty, "--detach", "--", "sh", "-c", "while true; do cat /proc/kallsyms /etc/passwd; done"]);
    let printed = || node.json(&["show", floods])["console"]["tail"].as_str().unwrap().len();
    in_time("the console is flooded", || printed() > 1000);
    assert!(printed() <= 64 << 10);
    let much = node.cli(&["exec", chatty, "--", "head", "-c", "3000000", "/dev/zero"]);
    assert_eq!((much.code, much.out.len()), (Some(0), 3_000_000));
    assert_eq!(sh(&node, sibling, "echo well"), "well");
    let logs = node.cli(&["logs", floods]);
    let expected = if logs.err.contains("were dropped") { 5 } else { 0 };
    assert!(logs.code == Some(expected) && logs.out.contains("flood"), "{:?}", logs.code);
    assert_eq!(node.cli(&["exec", resets, "--", "true"]).code, Some(125), "the machine has exited");
}
