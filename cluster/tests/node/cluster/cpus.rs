//! Clusters that mix hosts with and without KVM, and images from different CPUs.

use std::fs;

use types::profile::CpuidEntry;
use vm::harness::{files, host, other_cpu};

use super::stage::Cluster;
use crate::linux::{exec, sh};
use crate::support::{eventually, ids};

#[test]
fn machines_are_placed_on_nodes_with_a_compatible_cpu() {
    let engine = |options: &str| vec!["--fake-engine".to_owned(), options.to_owned()];
    let mut cluster = Cluster::unstarted("cpus", 2);
    cluster.node_args = engine("in_software=0");
    cluster.init(0);
    cluster.node_args = engine("in_software=1");
    cluster.add_node(1, false);
    cluster.wait_for_nodes(2, 1);
    cluster.wait_for_log(1);
    assert_eq!([0, 1].map(|host| cluster.row(0, host)["cpu"]["kind"].clone()), ["kvm", "soft"]);
    let table = cluster.node(0).cli(&["node", "ls"]).out;
    assert!(table.contains(" CPU ") && table.contains(" soft "), "{table}");
    for (host, name) in [(0, "hard"), (1, "soft")] {
        cluster.template(host, name);
        let explained = cluster.node(0).json(&["explain", name, "-n", "3"]);
        for node in explained["nodes"].as_array().unwrap() {
            let (is_it, why) = (node["name"] == *format!("node-{host}"), node["why"].as_str().unwrap());
            assert_eq!((node["count"] == 3, why.contains("has a different CPU")), (is_it, !is_it), "{node}");
            assert!(is_it || why.contains("the software CPU"), "{node}");
        }
        // Placement does not depend on which node gets the request.
        let forked = cluster.node(1 - host).json(&["fork", name, "-n", "3"]);
        let on: Vec<_> = forked["children"].as_array().unwrap().iter().map(|child| child["node"].clone()).collect();
        assert_eq!(on, vec![cluster.row(0, host)["id"].clone(); 3]);
    }
    let shown = cluster.node(0).json(&["node", "show", "node-1"]);
    assert_eq!(shown["cpu"]["kind"], "soft");
}

/// The image was made before its host was updated, so it has a different CPUID. The other nodes must still be able to run it.
#[test]
fn images_from_before_a_host_update_run_on_all_nodes() {
    let here = host();
    if here.emulates_ring_0() && here.backend() == vm::Backend::Kvm {
        println!("skipped: guests of this KVM see the host's CPU whatever they are told");
        return;
    }
    let mut cluster = Cluster::new("cpus-before", 2, 1);
    cluster.template(0, "after");
    let directory = tempfile::tempdir().unwrap();
    let stored = directory.path().join("after");
    cluster.node(0).export("after", &stored);
    let import = |name: &str, change: &dyn Fn(&mut CpuidEntry)| {
        let (cpu, told) = other_cpu(&here, |told| told.iter_mut().for_each(change));
        let file = directory.path().join(name);
        fs::write(&file, files::with_head(&fs::read(&stored).unwrap(), |head| (head.cpu, head.cpuid) = (cpu, told))).unwrap();
        cluster.node(0).cli(&["template", "import", name, file.to_str().unwrap()])
    };
    // An image whose CPUID lacks POPCNT is accepted.
    let without = |answer: &mut CpuidEntry| answer.registers[2] &= !(u32::from(answer.leaf == 1) << 23);
    assert_eq!(import("before", &without).code, Some(0));
    // An image whose CPUID has PKS (supervisor protection keys) is rejected: KVM does not give that feature to guests.
    let refused =
        import("elsewhere", &|answer| answer.registers[2] |= u32::from(answer.leaf == 7 && answer.subleaf == 0) << 31);
    assert!(refused.err.contains("CPUID leaf 0x7.0, ECX 0x80000000"), "{refused:?}");

    let takes = |at: usize| {
        let explained = cluster.node(at).json(&["explain", "before", "-n", "4"]);
        explained["nodes"].as_array().unwrap().iter().all(|node| !node["why"].as_str().unwrap().contains("a different CPU"))
    };
    eventually("the other node knows the image's CPU profile", || takes(1));
    cluster.node(0).json(&["node", "cordon", "node-0"]);
    let there = |cluster: &Cluster| {
        let forked = cluster.node(0).json(&["fork", "before", "-n", "2"]);
        let on: Vec<_> = forked["children"].as_array().unwrap().iter().map(|child| child["node"].clone()).collect();
        assert_eq!(on, vec![cluster.row(0, 1)["id"].clone(); 2]);
    };
    there(&cluster);
    cluster.node(0).json(&["node", "uncordon", "node-0"]);

    // A restarted node finds the CPU profile in its store.
    cluster.crash(0);
    cluster.start(0);
    eventually("the restarted node accepts the image", || {
        let explained = cluster.node(0).cli(&["explain", "before", "-n", "4", "--output", "json"]);
        explained.code == Some(0) && !explained.out.contains("a different CPU")
    });
}

#[test]
fn a_new_cluster_builds_x86_64_v3_by_default_and_runs_both_models() {
    if !vm::host::can_emulate_v3() {
        println!("SKIPPED: this host's CPU has no AVX2");
        return;
    }
    let mut cluster = Cluster::unstarted("cpus-v3", 2);
    cluster.node_args = vec!["--cpu=soft".to_owned()];
    let cluster = cluster.joined(1);

    // The node that has joined takes the default from the cluster.
    let node = cluster.node(1);
    node.json(&["template", "build", "new", "--ram", "64MiB"]);
    node.json(&["template", "build", "old", "--ram", "64MiB", "--cpu-model", "x86-64-v2"]);

    for (template, has_avx2) in [("new", true), ("old", false)] {
        let parent = ids(&node.json(&["fork", template, "--on", "node-1"])["children"]).remove(0);
        let child = ids(&node.json(&["branch", &parent, "--on", "node-0"])["children"]).remove(0);
        assert_eq!(sh(node, &child, "cat /proc/cpuinfo").contains(" avx2"), has_avx2, "{template}");

        let killed = exec(node, &child, "kill -ILL $$");
        assert_eq!(killed.code, Some(132), "{killed:?}");
        assert_eq!(killed.err.contains("--cpu-model x86-64-v3"), !has_avx2, "{killed:?}");

        let job = node.cli(&["run", template, "--count", "1", "--", "sh", "-c", "exit 132"]);
        assert_eq!(job.code, Some(5), "{job:?}");
        assert_eq!(job.err.contains("--cpu-model x86-64-v3"), !has_avx2, "{job:?}");
    }

    let failed = node.cli(&["template", "build", "derived", "--from", "old", "--warm", "kill -ILL $$"]);
    assert!(failed.code != Some(0) && failed.err.contains("--cpu-model x86-64-v3"), "{failed:?}");
}
