//! Linux guests on KVM, regardless of the backend that the other Linux tests use.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;
use std::{fs, io};

use super::{BASE, exec, fork, provide, sh};
use crate::support::{Node, ids};

#[test]
fn a_linux_guest_forks_and_branches_on_kvm() {
    vm::harness::needs_kvm();
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=kvm"]);
    provide(&node, BASE);
    let parent = fork(&node, BASE, 2).remove(0);
    sh(&node, &parent, "echo before > /root/file");
    let branched = node.json(&["branch", &parent, "-n", "1"]);
    let child = ids(&branched["children"]).remove(0);
    sh(&node, &child, "echo after >> /root/file");
    assert_eq!([&parent, &child].map(|machine| exec(&node, machine, "cat /root/file").out), ["before\n", "before\nafter\n"]);
    assert!(sh(&node, &parent, "uname -n").starts_with("m-"));
    assert_eq!(node.json(&["show", &parent])["cpu"]["kind"], "kvm");

    // The timers of a spare child work after its clocks were set back.
    let (spare, _) = super::spares::take_spare(&node, BASE, &[], Duration::from_secs(2));
    assert_eq!(sh(&node, spare["id"].as_str().unwrap(), "sleep 0.2; echo awake"), "awake");
}

/// A template built for the portable CPU model x86-64-v2 can be forked on KVM and on the software CPU. If KVM cannot provide
/// that model, the build fails and suggests `--cpu soft`.
#[test]
fn a_template_with_the_portable_cpu_moves_from_kvm_to_the_software_cpu() {
    vm::harness::needs_kvm();
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=kvm"]);
    let built = node.cli(&["template", "build", "portable", "--ram", "64MiB", "--cpu-model", "x86-64-v2"]);
    if let Err(error) = vm::Host::open().unwrap().portable() {
        assert!(
            built.code != Some(0) && built.err.contains(&error.to_string()) && built.err.contains("--cpu soft"),
            "{built:?}"
        );
        return;
    }
    assert_eq!(built.code, Some(0), "{built:?}");
    let greet = |node: &Node| {
        let child = ids(&node.json(&["fork", "portable"])["children"]).remove(0);
        sh(node, &child, "grep -c avx /proc/cpuinfo || echo $((6 * 7))")
    };
    assert_eq!(greet(&node), "0\n42");
    let node = Node::start_in(node.crash(), &["--cpu=soft"]);
    assert_eq!(greet(&node), "0\n42");
}

#[test]
fn a_guest_with_two_vcpus_uses_paravirtual_spinlocks_and_the_deadline_timer() {
    vm::harness::needs_kvm();
    if vm::Host::open().unwrap().emulates_ring_0() {
        println!("skipped: where KVM emulates guests' kernels, a hypercall crashes them");
        return;
    }

    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=kvm"]);
    node.json(&["template", "build", "two", "--ram", "128MiB", "--vcpus", "2"]);
    let child = ids(&node.json(&["fork", "two"])["children"]).remove(0);
    let log = sh(&node, &child, "dmesg");
    assert!(log.contains("PV spinlocks enabled") && log.contains("TSC deadline timer available"), "{log}");
}

/// An idle child waits for events, not timer ticks, so hundreds of them do not load the host. This test runs alone
/// (`.config/nextest.toml`).
#[test]
fn an_idle_child_exits_to_kvm_at_most_5_times_a_second() {
    vm::harness::needs_kvm();
    const SECONDS: u64 = 10;
    const TRIES: u64 = 6;
    if vm::Host::open().unwrap().emulates_ring_0() {
        println!("skipped: where KVM emulates guests' kernels, exits are not what they cost");
        return;
    }
    let Ok(others) = exits() else {
        println!("skipped: exits are counted in debugfs, which is not mounted or not for this user");
        return;
    };
    let node = Node::start_in(tempfile::tempdir().unwrap(), &["--cpu=kvm", "--park-after=none"]);
    provide(&node, BASE);
    let child = fork(&node, BASE, 1).remove(0);
    sh(&node, &child, "true");
    // For the first few seconds the guest kernel reseeds its random generator.
    let mut made = Vec::new();
    for _ in 0..TRIES {
        let before = exits().unwrap();
        std::thread::sleep(Duration::from_secs(SECONDS));
        let after = exits().unwrap();
        // Sum the VM exits of all this node's VMs. That includes its pre-built workers, which add nothing while they are idle.
        let of_node = before.iter().filter(|(vm, _)| !others.contains_key(*vm));
        let each: Vec<u64> = of_node.filter_map(|(vm, count)| Some(after.get(vm)? - count)).collect();
        assert!(!each.is_empty(), "found none of the node's VMs");
        made.push(each.iter().sum::<u64>());
        if made.last().is_some_and(|made| *made <= 5 * SECONDS) {
            println!("exits in {SECONDS} s each: {made:?}");
            return;
        }
    }
    panic!("exits in {SECONDS} s each: {made:?}");
}

/// Returns the exit count of each VM on this host.
fn exits() -> io::Result<BTreeMap<OsString, u64>> {
    let mut counts = BTreeMap::new();
    for vm in fs::read_dir("/sys/kernel/debug/kvm")? {
        let vm = vm?;
        // Skip a VM that has exited meanwhile.
        if vm.file_type()?.is_dir()
            && let Ok(count) = fs::read_to_string(vm.path().join("exits"))
        {
            counts.insert(vm.file_name(), count.trim().parse().map_err(io::Error::other)?);
        }
    }
    Ok(counts)
}
