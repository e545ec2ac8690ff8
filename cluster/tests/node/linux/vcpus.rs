//! Linux guests with several vCPUs. `vcpus_oracle.c` checks memory, atomics, modified code, interrupts and clocks in the guest.

use std::process::Command;

use super::disks::only_child;
use super::{BASE, Shared, exec, fork, node_with, provide, sh};
use crate::cluster::stage::Cluster;
use crate::support::Node;

const FOUR: Shared = Shared { name: "four", arguments: &["--rootfs", "base", "--ram", "96MiB", "--vcpus", "4"] };
/// Boots on one vCPU. Where KVM emulates kernels, a boot on more vCPUs than the host has CPUs takes ten times as long.
const FOUR_STARTED_LATE: Shared = Shared {
    name: "four-late",
    arguments: &[
        "--rootfs",
        "base",
        "--ram",
        "96MiB",
        "--kernel-arguments",
        "maxcpus=1",
        "--warm",
        "for cpu in 1 2 3; do echo 1 >/sys/devices/system/cpu/cpu$cpu/online; done",
        "--vcpus",
        "4",
    ],
};
const EIGHT: Shared = Shared { name: "eight", arguments: &["--rootfs", "base", "--ram", "128MiB", "--vcpus", "8"] };

/// Compiles the oracle and copies it into a machine.
fn install_oracle(node: &Node, machine: &str) {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("oracle");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/linux/vcpus_oracle.c");
    let flags = ["-O2", "-Wall", "-Wextra", "-Werror", "-static", "-pthread", "-s", source, "-o"];
    assert!(Command::new("cc").args(flags).arg(&program).status().unwrap().success());
    let copied = node.cli(&["cp", program.to_str().unwrap(), &format!("{machine}:/root")]);
    assert_eq!(copied.code, Some(0), "{copied:?}");
}

/// Branches a machine that runs the oracle, alternately on its own node and on the other one. Every third child replaces it.
fn branch_under_load(cluster: &Cluster, template: Shared, branches: usize) {
    let (node, vcpus) = (cluster.node(0), template.arguments.last().unwrap().parse::<u8>().unwrap());
    let check = |node, machine: &str| {
        assert_eq!(sh(node, machine, "/root/oracle check || dmesg | tail"), format!("{vcpus} CPUs are correct"));
    };
    provide(node, template);
    let (mut parent, mut host) = (only_child(&node.json(&["fork", template.name, "--on", "node-0"])), 0);
    let topology = "nproc; cd /sys/devices/system/cpu/cpu3/topology; cat core_id package_cpus_list thread_siblings_list";
    assert_eq!(sh(node, &parent, topology), format!("{vcpus}\n3\n0-{}\n3", vcpus - 1));
    install_oracle(node, &parent);
    sh(node, &parent, "setsid /root/oracle run </dev/null >/dev/null 2>&1 &");
    check(node, &parent);
    for number in 1..=branches {
        let target = (host + number) % 2;
        let mut child = only_child(&cluster.node(host).json(&["branch", &parent, "--on", &format!("node-{target}")]));
        check(node, &child);
        check(node, &parent);
        if number % 3 == 0 {
            std::mem::swap(&mut parent, &mut child);
            host = target;
        }
        node.json(&["kill", &child]);
    }
    node.json(&["pause", &parent]);
    node.json(&["resume", &parent]);
    check(node, &parent);
    let complaints = sh(node, &parent, "dmesg | grep -i -E 'stall|unstable|BUG:|WARNING:' || true");
    assert_eq!(complaints, "");
}

#[test]
fn real_four_vcpus_stay_correct_through_branches_and_a_pause() {
    branch_under_load(&Cluster::for_linux("vcpus", 2, 1), FOUR, 4);
}

#[test]
fn real_four_vcpus_stay_correct_through_a_hundred_branches() {
    branch_under_load(&Cluster::for_linux("vcpus-many", 2, 1), FOUR, 100);
}

#[test]
fn real_eight_vcpus_stay_correct() {
    branch_under_load(&Cluster::for_linux("vcpus-eight", 2, 1), EIGHT, 4);
}

#[test]
fn real_four_vcpus_stay_correct_on_kvm() {
    vm::harness::needs_kvm();
    branch_under_load(&Cluster::new("vcpus-kvm", 2, 1), FOUR_STARTED_LATE, 4);
}

#[test]
fn real_32_bit_code_ends_its_process_and_not_the_machine() {
    let node = node_with(BASE);
    let machine = &fork(&node, BASE, 1)[0];
    install_oracle(&node, machine);
    // SIGSEGV on the software CPU. Hardware runs the loop until the program's alarm.
    let said = exec(&node, machine, "/root/oracle 32; echo $?");
    assert!(["139", "142"].contains(&said.out.trim()), "{said:?}");
    assert_eq!(sh(&node, machine, "echo alive"), "alive");
}

#[test]
fn real_process_whose_first_thread_has_exited_is_frozen_too() {
    let node = node_with(BASE);
    let [machine, sibling] = &fork(&node, BASE, 2)[..] else { unreachable!() };
    install_oracle(&node, machine);
    let start = "setsid /root/oracle leaderless </dev/null >/dev/null 2>&1 & while grep -q 'State:.[^Z]' /proc/$!/status; do :; done; echo $!";
    let groups = format!("cat /proc/{}/task/*/cgroup", sh(&node, machine, start));
    assert_eq!(sh(&node, machine, &groups), "0::/init.scope\n0::/init.scope");
    // A merge stops processes as the gate does: by moving them out of the agent's group.
    node.json(&["merge", sibling, "--into", machine]);
    assert!(sh(&node, machine, &groups).contains("0::/farfork-programs"));
}

#[test]
fn real_cpu_and_disk_limits_slow_forks_and_branches() {
    // Only lower bounds on the time are checked: a slow host cannot break them.
    let node = node_with(BASE);
    let start = |how: [&str; 2]| only_child(&node.json(&[&how[..], &["--disk-rate", "1MiB", "--cpu-limit", "0.5"]].concat()));
    let parent = start(["fork", BASE.name]);
    let child = start(["branch", &parent]);
    for machine in [&parent, &child] {
        let shown = node.json(&["show", machine]);
        assert_eq!(shown["machine"]["rate_limits"]["disk_bytes_per_second"], 1 << 20, "{shown}");
        let began = std::time::Instant::now();
        sh(&node, machine, "dd if=/dev/vda of=/dev/null bs=256k count=12 iflag=direct");
        assert!(began.elapsed().as_millis() > 1500, "3 MiB were read in {:?}", began.elapsed());
    }
    let cpu_us = || node.json(&["show", &child])["usage"]["cpu_us"].as_u64().unwrap();
    let (began, before) = (std::time::Instant::now(), cpu_us());
    sh(&node, &child, "timeout 2 sh -c 'while :; do :; done'; true");
    let used_us = u128::from(cpu_us() - before);
    assert!(used_us * 10 < began.elapsed().as_micros() * 6, "{used_us} us of CPU time in {:?}", began.elapsed());
}
