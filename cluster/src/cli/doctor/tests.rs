//! Tests of each check against a fake file tree.

use std::path::Path;

use tempfile::TempDir;
use vm::{Backend, HostError};

use super::checks::{SOCKET_BUFFER_BYTES, all};
use super::host::HostView;
use super::trial::{Problem, Trial};
use super::{Item, Status, report, to_text};
use ::node::guest_network::firewall::{FirewallError, Obstacle};
use ::node::kvm::Denial;

/// Returns a host that passes every check, for a non-root user.
fn good() -> (TempDir, HostView) {
    let tree = tempfile::tempdir().unwrap();
    for (path, text) in [
        ("proc/sys/kernel/osrelease", "6.12.1-amd64"),
        ("dev/userfaultfd", ""),
        ("proc/meminfo", "MemTotal: 8388608 kB\nMemAvailable:    4194304 kB\nSwapTotal:             0 kB"),
        ("proc/sys/vm/overcommit_memory", "0"),
        ("proc/sys/vm/max_map_count", "262144"),
        ("proc/sys/kernel/pid_max", "4194304"),
        ("proc/self/cgroup", "0::/farfork.service"),
        ("sys/fs/cgroup/farfork.service/cgroup.controllers", "cpuset cpu io memory pids"),
        ("sys/fs/cgroup/farfork.service/pids.max", "max"),
        ("proc/sys/kernel/seccomp/actions_avail", "kill_process kill_thread trap errno allow"),
        ("sys/kernel/security/lsm", "capability,landlock,yama"),
        ("proc/sys/net/core/rmem_max", "8388608"),
        ("proc/sys/net/ipv4/neigh/default/gc_thresh3", "16384"),
        ("proc/sys/net/netfilter/nf_conntrack_max", "262144"),
        ("proc/sys/net/core/wmem_max", "8388608"),
    ] {
        write(tree.path(), path, text);
    }
    let root = tree.path().to_owned();
    let trial = Some(Trial {
        machine: Ok(std::time::Duration::from_millis(90)),
        groups: Ok(()),
        has_userfaultfd: true,
        can_track_writes: true,
    });
    let cpu = Ok((Backend::Kvm, None));
    (tree, HostView { root, uid: 1000, gids: vec![27, 1000], cpu, trial, nofile: Some(1 << 20), nproc: None, firewalls: None })
}

fn problem<T>(found: &str, remedy: &str) -> Result<T, Problem> {
    Err(Problem { found: found.to_owned(), remedy: remedy.to_owned(), denial: None })
}

fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, format!("{text}\n")).unwrap();
}

fn found(host: &HostView, id: &str) -> Item {
    all(host).into_iter().find(|item| item.id == id).unwrap()
}

#[test]
fn good_host_passes() {
    let (_tree, host) = good();
    for item in all(&host) {
        assert_eq!((item.status, &item.remedy), (Status::Ok, &None), "{item:?}");
    }
    assert_eq!(report(&host).status, Status::Ok);
}

#[test]
fn each_wrong_file_is_found_with_a_remedy() {
    let cases = [
        ("memory", "proc/meminfo", "MemAvailable: 1000 kB", Status::Fail),
        ("memory", "proc/meminfo", "MemAvailable: 900000 kB", Status::Warn),
        ("memory", "proc/meminfo", "nonsense", Status::Warn),
        ("overcommit", "proc/sys/vm/overcommit_memory", "2", Status::Fail),
        ("max_map_count", "proc/sys/vm/max_map_count", "65529", Status::Fail),
        ("max_map_count", "proc/sys/vm/max_map_count", "65530", Status::Warn),
        ("pids", "proc/sys/kernel/pid_max", "1000", Status::Fail),
        ("pids", "sys/fs/cgroup/farfork.service/pids.max", "4915", Status::Warn),
        ("pids", "sys/fs/cgroup/farfork.service/pids.max", "100", Status::Fail),
        ("pids", "sys/fs/cgroup/pids.max", "100", Status::Fail),
        ("seccomp", "proc/sys/kernel/seccomp/actions_avail", "kill_thread", Status::Fail),
        ("landlock", "sys/kernel/security/lsm", "capability,yama", Status::Warn),
        ("arp", "proc/sys/net/ipv4/neigh/default/gc_thresh3", "1024", Status::Warn),
        ("conntrack", "proc/sys/net/netfilter/nf_conntrack_max", "65536", Status::Warn),
        ("rmem_max", "proc/sys/net/core/rmem_max", "212992", Status::Warn),
        ("rmem_max", "proc/sys/net/core/rmem_max", "8388607", Status::Warn),
        ("wmem_max", "proc/sys/net/core/wmem_max", "212992", Status::Warn),
        ("wmem_max", "proc/sys/net/core/wmem_max", "", Status::Warn),
    ];
    for (id, path, text, status) in cases {
        let (tree, host) = good();
        write(tree.path(), path, text);
        let item = found(&host, id);
        assert_eq!(item.status, status, "{path} = {text}: {item:?}");
        assert!(item.remedy.as_ref().is_some_and(|remedy| !remedy.is_empty()), "{item:?}");
        let others = all(&host).into_iter().filter(|other| other.id != id && other.status != Status::Ok);
        assert_eq!(others.collect::<Vec<_>>(), [], "{path} = {text} touches one item");
        assert_eq!(report(&host).status, status);
        assert!(to_text(&report(&host)).contains(&format!("{id}: ")));
    }
}

#[test]
fn ping_is_reported_without_a_warning() {
    for (range, expected) in [("1\t0", "cannot ping"), ("0\t2147483647", "can ping"), ("27\t27", "can ping"), ("", "be read")] {
        let (tree, host) = good();
        write(tree.path(), "proc/sys/net/ipv4/ping_group_range", range);

        let item = found(&host, "ping");
        assert!(item.status == Status::Ok && item.found.contains(expected), "{range}: {item:?}");
    }
}

#[test]
fn missing_kvm_has_a_remedy() {
    let (_tree, mut host) = good();
    host.cpu = Err(HostError::Missing { path: "/dev/kvm" });
    let item = found(&host, "kvm");
    assert_eq!(item.status, Status::Fail);
    assert!(item.remedy.unwrap().contains("kvm_intel"));
    // If KVM is missing, the report mentions the fallback to the software CPU and its cost in speed.
    host.cpu = Ok((Backend::Soft, Some(HostError::Missing { path: "/dev/kvm" })));
    let item = found(&host, "kvm");
    assert_eq!((item.status, item.found.contains("software CPU")), (Status::Warn, true));
    assert!(item.remedy.is_some_and(|remedy| remedy.contains("3 to 10 times") && remedy.contains("kvm_intel")));
    host.cpu = Ok((Backend::Soft, None));
    assert_eq!(found(&host, "kvm").status, Status::Ok);
}

#[test]
fn kvm_that_emulates_kernels_warns() {
    let (tree, mut host) = good();
    std::fs::create_dir_all(tree.path().join("sys/module/kvm_pvm")).unwrap();
    let item = found(&host, "kvm");
    assert_eq!(item.status, Status::Warn);
    assert!(item.remedy.is_some_and(|remedy| remedy.contains("--cpu soft")));
    host.cpu = Ok((Backend::Soft, None));
    assert_eq!(found(&host, "kvm").status, Status::Ok, "the advice was followed");
}

#[test]
fn rlimits_are_checked() {
    let (_tree, mut host) = good();
    for (nofile, status) in
        [(Some(1024), Status::Fail), (Some(4096), Status::Warn), (Some(65_536), Status::Ok), (None, Status::Ok)]
    {
        host.nofile = nofile;
        assert_eq!(found(&host, "nofile").status, status, "{nofile:?}");
    }
    host.nproc = Some(500);
    assert_eq!(found(&host, "pids").status, Status::Fail);
    host.uid = 0;
    assert_eq!(found(&host, "pids").status, Status::Ok, "root is not counted");
}

#[test]
fn userfaultfd_needs_its_device_or_the_software_cpu() {
    let (tree, mut host) = good();
    host.trial.as_mut().unwrap().can_track_writes = false;
    assert_eq!(found(&host, "userfaultfd").status, Status::Warn, "the kernel is older than 6.7");
    host.trial.as_mut().unwrap().has_userfaultfd = false;
    assert_eq!(found(&host, "userfaultfd").status, Status::Warn, "the device opens, but does not work");

    std::fs::remove_file(tree.path().join("dev/userfaultfd")).unwrap();
    // KVM needs `/dev/userfaultfd` even for root and for users who may make the `userfaultfd` system call.
    write(tree.path(), "proc/sys/vm/unprivileged_userfaultfd", "1");
    host.uid = 0;
    let missing = found(&host, "userfaultfd");
    assert_eq!(missing.status, Status::Warn, "local forks do not need it");
    assert!(missing.remedy.unwrap().contains("Linux 6.1"));
    std::fs::create_dir(tree.path().join("dev/userfaultfd")).unwrap();
    let forbidden = found(&host, "userfaultfd");
    assert_eq!(forbidden.status, Status::Warn, "there, but does not open");
    assert!(forbidden.remedy.unwrap().contains("udev"));
    host.trial.as_mut().unwrap().has_userfaultfd = true;
    host.trial.as_mut().unwrap().can_track_writes = true;
    assert_eq!(found(&host, "userfaultfd").status, Status::Ok, "the software CPU uses the system call");
}

#[test]
fn buffer_size_matches_the_transport() {
    assert_eq!(SOCKET_BUFFER_BYTES, u64::from(pages::endpoint::Tuning::default().socket_buffer_bytes));
}

#[test]
fn the_limit_of_a_cgroup_of_version_1_counts_too() {
    let (tree, host) = good();
    std::fs::remove_dir_all(tree.path().join("sys/fs/cgroup")).unwrap();
    write(tree.path(), "proc/self/cgroup", "8:pids:/a\n4:memory:/a\n2:cpu,cpuacct:/a\n0::/a");
    write(tree.path(), "sys/fs/cgroup/pids/a/pids.max", "100");
    assert_eq!(found(&host, "pids").status, Status::Fail);
}

#[test]
fn host_fails_if_no_machine_starts() {
    let (_tree, mut host) = good();
    let refused = "the worker cannot be confined: dropping capabilities for good failed: Operation not permitted (os error 1)";
    host.trial.as_mut().unwrap().machine = problem(refused, vm::jail::SEE_DOCTOR);
    let item = found(&host, "machine");
    assert_eq!((item.status, item.found.as_str()), (Status::Fail, refused));
    assert!(item.remedy.is_some_and(|remedy| !remedy.contains("farfork doctor")), "the remedy must not point back to doctor");
    assert_eq!(report(&host).status, Status::Fail);

    let denial = Denial { cause: "a limit is 0".to_owned(), remedy: "raise it".to_owned() };
    host.trial.as_mut().unwrap().machine.as_mut().unwrap_err().denial = Some(denial.clone());
    let item = found(&host, "namespaces");
    assert_eq!((item.status, item.found, item.remedy), (Status::Fail, denial.cause, Some(denial.remedy)));
}

#[test]
fn the_kernel_version_counts_only_after_a_failure() {
    for (release, after_failure) in [("5.14.0-503.el9", Status::Warn), ("6.1.0-60-amd64", Status::Ok), ("custom", Status::Ok)] {
        let (tree, mut host) = good();
        write(tree.path(), "proc/sys/kernel/osrelease", release);
        assert_eq!(report(&host).status, Status::Ok, "{release}");

        host.trial.as_mut().unwrap().machine = problem("memfd_create failed", vm::jail::SEE_DOCTOR);
        assert_eq!(found(&host, "kernel").status, after_failure, "{release}");
    }
}

#[test]
fn missing_cgroups_only_warn() {
    let (_tree, mut host) = good();
    host.trial.as_mut().unwrap().groups = problem("writing cgroup.procs failed", "systemd-run --scope");
    let item = found(&host, "cgroups");
    assert_eq!((item.status, item.remedy.as_deref()), (Status::Warn, Some("systemd-run --scope")));
}

#[test]
fn a_firewall_that_drops_is_a_warning_with_its_commands() {
    let (_tree, mut host) = good();
    host.firewalls = Some(Ok(Vec::new()));
    assert_eq!(found(&host, "firewall").status, Status::Ok);
    let commands = vec!["ufw allow in on ff+".to_owned()];
    host.firewalls = Some(Ok(vec![Obstacle { firewall: "ufw".to_owned(), dropped: vec!["DNS queries"], commands }]));
    let item = found(&host, "firewall");
    assert_eq!((item.status, item.found.as_str()), (Status::Warn, "ufw drops guests' DNS queries"));
    assert!(item.remedy.unwrap().ends_with(": ufw allow in on ff+"));
    host.firewalls = Some(Err(FirewallError { program: "nft", cause: "Operation not permitted".to_owned() }));
    let item = found(&host, "firewall");
    assert!(item.status == Status::Warn && item.found.contains("not permitted"), "{item:?}");
}

#[test]
fn empty_tree_does_not_panic() {
    let tree = tempfile::tempdir().unwrap();
    let host = HostView {
        root: tree.path().to_owned(),
        gids: Vec::new(),
        uid: 1000,
        cpu: Err(HostError::Missing { path: "/dev/kvm" }),
        trial: None,
        nofile: None,
        nproc: None,
        firewalls: None,
    };
    let report = report(&host);
    assert_eq!(report.status, Status::Fail);
    for item in report.items.iter().filter(|item| !matches!(item.id, "nofile" | "firewall" | "arp" | "conntrack" | "ping")) {
        assert_ne!(item.status, Status::Ok, "{item:?}");
        assert!(item.remedy.is_some());
    }
}

#[test]
fn task_limit_remedy_names_the_unit() {
    let remedy = |group: &str| {
        let (tree, host) = good();
        let own = "user.slice/user-7.slice/user@7.service/app.slice/run-1.scope";
        write(tree.path(), "proc/self/cgroup", &format!("0::/{own}"));
        write(tree.path(), &format!("sys/fs/cgroup/{own}/pids.max"), "max");
        write(tree.path(), &format!("sys/fs/cgroup/{group}/pids.max"), "4915");
        found(&host, "pids").remedy.unwrap()
    };
    assert_eq!(remedy("user.slice/user-7.slice"), "as root: systemctl set-property user-7.slice TasksMax=infinity");
    let own = remedy("user.slice/user-7.slice/user@7.service/app.slice/run-1.scope");
    assert_eq!(own, "systemctl --user set-property run-1.scope TasksMax=infinity");
}
