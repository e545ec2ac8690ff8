//! Host prerequisites. Each check is a function that compares what it finds with what is needed.

use std::path::Path;

use vm::Backend;
use vm::jail::SEE_DOCTOR;
use vm::pool::AFTER_VIOLATION;

use super::host::{Device, HostView};
use super::trial::Problem;
use super::{Item, Status};
use crate::cli::size;
use ::node::cpu::SLOWER;

/// File descriptors that the node needs per machine: the worker's socket, pipe, pidfd, console and doorbells.
const DESCRIPTORS_PER_MACHINE: u64 = 8;
/// Threads per single-vCPU machine: the worker's main thread, the vCPU thread, and helper threads.
const TASKS_PER_MACHINE: u64 = 4;
/// Recommended size of the send and receive buffers of a node's UDP sockets.
pub(super) const SOCKET_BUFFER_BYTES: u64 = 8 << 20;

/// The oldest kernel that farfork is tested on.
const OLDEST_TESTED_KERNEL: (u32, u32) = (6, 1);

pub(super) fn all(host: &HostView) -> Vec<Item> {
    vec![
        kvm(host),
        machine(host),
        kernel(host),
        userfaultfd(host),
        memory(host),
        overcommit(host),
        max_map_count(host),
        nofile(host),
        pids(host),
        namespaces(host),
        cgroups(host),
        seccomp(host),
        landlock(host),
        arp_entries(host),
        conntrack_entries(host),
        rmem_max(host),
        wmem_max(host),
        firewall(host),
        ping(host),
    ]
}

fn kvm(host: &HostView) -> Item {
    let needed = "a usable /dev/kvm";
    match &host.cpu {
        Ok((Backend::Kvm, _)) if host.is_directory(vm::host::EMULATES_RING_0) => item(
            "kvm",
            Status::Warn,
            "opens, but emulates guest kernels",
            needed,
            "on this host, Linux guests boot and run system calls faster on the software CPU: farfork node --cpu soft",
        ),
        Ok((Backend::Kvm, _)) => ok("kvm", "opens", needed),
        Ok((Backend::Soft, None)) => ok("kvm", "not requested: the software CPU will be used", needed),
        Ok((Backend::Soft, Some(why))) => {
            let found = format!("{why}: the software CPU will be used");
            item("kvm", Status::Warn, found, needed, &format!("{SLOWER}; to enable KVM: {}", why.remedy()))
        }
        Err(error) => item("kvm", Status::Fail, error.to_string(), needed, error.remedy()),
    }
}

/// The end-to-end check: whether a machine starts, forks, freezes and is restored.
fn machine(host: &HostView) -> Item {
    let needed = "a machine starts in its jail";
    match host.trial.as_ref().map(|trial| &trial.machine) {
        Some(Ok(took)) => ok("machine", format!("started in {} ms", took.as_millis()), needed),
        Some(Err(problem)) => {
            // A remedy that says to run `farfork doctor` is useless here, so point to the other checks.
            let remedy = if problem.denial.is_some() {
                "follow the remedy for namespaces"
            } else if problem.remedy == SEE_DOCTOR {
                "follow the other remedies, and look for the cause in the kernel log: journalctl -k"
            } else if problem.remedy == AFTER_VIOLATION {
                "report this system call as a bug of farfork, with the versions of Rust and the C library (ldd --version)"
            } else {
                &problem.remedy
            };
            item("machine", Status::Fail, problem.found.clone(), needed, remedy)
        }
        None => item("machine", Status::Fail, "not tried: no usable CPU back end", needed, "follow the remedy for kvm"),
    }
}

/// Reports the kernel. Distributions backport features, so its version matters only as a hint after the self-test has failed.
fn kernel(host: &HostView) -> Item {
    let needed = "the features of Linux 6.1";
    let Some(release) = host.text("/proc/sys/kernel/osrelease") else { return unknown("kernel", needed, "mount /proc") };

    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    let is_old = numbers.next().zip(numbers.next()).is_some_and(|version| version < OLDEST_TESTED_KERNEL);
    match host.trial.as_ref().map(|trial| &trial.machine) {
        Some(Err(Problem { denial: None, .. })) if is_old => {
            item("kernel", Status::Warn, release, needed, "install Linux 6.1 or newer, and reboot")
        }
        _ => ok("kernel", release, needed),
    }
}

/// Checks that images can be read on demand. KVM needs `/dev/userfaultfd` for that; the software CPU needs it only where the
/// `userfaultfd` system call is refused.
fn userfaultfd(host: &HostView) -> Item {
    let needed = "userfaultfd, to read images on demand";
    match host.trial.as_ref().filter(|trial| trial.has_userfaultfd) {
        Some(trial) if trial.can_track_writes => return ok("userfaultfd", "available", needed),
        Some(_) => {
            let found = "cannot track writes: branches are slower after scattered writes".to_owned();
            return item("userfaultfd", Status::Warn, found, needed, "use Linux 6.7 or newer");
        }
        None => {}
    }

    let warn = |found: &str, remedy| {
        item(
            "userfaultfd",
            Status::Warn,
            format!("{found}: images are loaded whole before a fork, and branches are slower"),
            needed,
            remedy,
        )
    };
    match host.device("/dev/userfaultfd") {
        Device::Opens if host.trial.is_some() => {
            warn("its ioctls fail", "allow userfaultfd in the sandbox or the security policy that confines farfork")
        }
        Device::Opens => ok("userfaultfd", "available", needed),
        Device::Forbidden => warn(
            "permission denied",
            "run as root, or grant one of this user's groups access with a udev rule: KERNEL==\"userfaultfd\", GROUP=\"kvm\", MODE=\"0660\"",
        ),
        Device::Missing => warn(
            "missing",
            "use Linux 6.1 or newer with CONFIG_USERFAULTFD, and mount devtmpfs on /dev (a container has to be given the device)",
        ),
    }
}

fn memory(host: &HostView) -> Item {
    let needed = "1 GiB available";
    let info = host.text("/proc/meminfo").unwrap_or_default();
    let bytes = |name: &str| {
        let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line?.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib << 10)
    };
    let Some(available) = bytes("MemAvailable") else { return unknown("memory", needed, "mount /proc") };
    let swap = bytes("SwapTotal").unwrap_or_default();
    let found = format!("{} available, {} swap", size::bytes(available), size::bytes(swap));
    let remedy = "stop other programs that use memory, or use a larger host";
    match available {
        0..0x1000_0000 => item("memory", Status::Fail, found, needed, remedy),
        0x1000_0000..0x4000_0000 => item("memory", Status::Warn, found, needed, remedy),
        _ => ok("memory", found, needed),
    }
}

fn overcommit(host: &HostView) -> Item {
    let needed = "vm.overcommit_memory 0 or 1";
    match host.number("/proc/sys/vm/overcommit_memory") {
        None => unknown("overcommit", needed, "mount /proc"),
        Some(2) => item(
            "overcommit",
            Status::Fail,
            "2: each child's full RAM is committed up front",
            needed,
            "sysctl vm.overcommit_memory=0: children share nearly all of their RAM",
        ),
        Some(mode) => ok("overcommit", mode.to_string(), needed),
    }
}

fn max_map_count(host: &HostView) -> Item {
    let needed = "vm.max_map_count 65530, better 262144";
    let remedy = "sysctl vm.max_map_count=262144";
    match host.number("/proc/sys/vm/max_map_count") {
        None => unknown("max_map_count", needed, "mount /proc"),
        Some(count @ 0..65_530) => item("max_map_count", Status::Fail, count.to_string(), needed, remedy),
        Some(count @ 65_530..262_144) => item("max_map_count", Status::Warn, count.to_string(), needed, remedy),
        Some(count) => ok("max_map_count", count.to_string(), needed),
    }
}

fn nofile(host: &HostView) -> Item {
    let needed = "a hard limit of 65536 file descriptors";
    let remedy = "raise LimitNOFILE= in the systemd unit, or nofile in /etc/security/limits.conf";
    let Some(limit) = host.nofile else { return ok("nofile", "unlimited", needed) };
    let found = format!("{limit}, for {} machines", limit / DESCRIPTORS_PER_MACHINE);
    match limit {
        0..4096 => item("nofile", Status::Fail, found, needed, remedy),
        4096..65_536 => item("nofile", Status::Warn, found, needed, remedy),
        _ => ok("nofile", found, needed),
    }
}

/// Checks the lowest of the task limits of the kernel, this cgroup and this user.
fn pids(host: &HostView) -> Item {
    let needed = "32768 tasks";
    let own = [own_cgroup(host, "pids"), own_cgroup(host, "")].into_iter().flatten();
    let with_all_above = own.flat_map(|path| Path::new(&path).ancestors().map(Path::to_owned).collect::<Vec<_>>());
    let of_cgroup = with_all_above.filter_map(|path| Some((host.number(&format!("{}/pids.max", path.display()))?, path))).min();
    // systemd nests a user's units in a slice with its own task limit, so the remedy depends on which cgroup has the limit.
    let raise_tasks = of_cgroup.as_ref().map_or_else(String::new, |(_, path)| raise_tasks(path));
    // The kernel does not enforce `RLIMIT_NPROC` for root.
    let of_user = host.nproc.filter(|_| !host.is_root());
    let bounds = [
        ("kernel.pid_max", host.number("/proc/sys/kernel/pid_max"), "sysctl kernel.pid_max=4194304"),
        ("pids.max of the cgroup", of_cgroup.map(|(bound, _)| bound), &raise_tasks),
        ("RLIMIT_NPROC", of_user, "raise LimitNPROC= in the systemd unit, or nproc in /etc/security/limits.conf"),
    ];
    let least = bounds.into_iter().filter_map(|(name, bound, remedy)| Some((bound?, name, remedy))).min();
    let Some((bound, name, remedy)) = least else { return unknown("pids", needed, "mount /proc") };
    let found = format!("{bound} ({name}), for {} machines", bound / TASKS_PER_MACHINE);
    match bound {
        0..1024 => item("pids", Status::Fail, found, needed, remedy),
        1024..32_768 => item("pids", Status::Warn, found, needed, remedy),
        _ => ok("pids", found, needed),
    }
}

/// Returns the advice on how to raise a cgroup's task limit. Users can change the limits of their own systemd units without
/// root.
fn raise_tasks(group: &Path) -> String {
    let name = |path: &Path| path.file_name().and_then(|name| name.to_str()).unwrap_or_default().to_owned();
    let unit = name(group);
    if !unit.contains('.') {
        return "raise pids.max of the node's cgroup".to_owned();
    }
    let is_users = group.ancestors().skip(1).any(|above| name(above).starts_with("user@"));
    let ask = if is_users { "systemctl --user" } else { "as root: systemctl" };
    format!("{ask} set-property {unit} TasksMax=infinity")
}

fn namespaces(host: &HostView) -> Item {
    let needed = "namespaces for the workers' jail";
    match host.trial.as_ref().map(|trial| &trial.machine) {
        Some(Ok(_)) if host.is_root() => ok("namespaces", "root may create them", needed),
        Some(Ok(_)) => ok("namespaces", "this user may create them", needed),
        Some(Err(Problem { denial: Some(denial), .. })) => {
            item("namespaces", Status::Fail, denial.cause.clone(), needed, &denial.remedy)
        }
        Some(Err(_)) | None => item("namespaces", Status::Warn, "unknown", needed, "follow the remedy for machine"),
    }
}

/// Checks cgroup support. Machines also run without cgroups, but then one machine can starve the others.
fn cgroups(host: &HostView) -> Item {
    let needed = "cgroups that limit each machine";
    match host.trial.as_ref().map(|trial| &trial.groups) {
        Some(Ok(())) => ok("cgroups", "created and removed a test cgroup", needed),
        Some(Err(problem)) => item(
            "cgroups",
            Status::Warn,
            format!("the kernel does not limit single machines: {}", problem.found),
            needed,
            &problem.remedy,
        ),
        None => item("cgroups", Status::Warn, "not tried", needed, "follow the remedy for kvm"),
    }
}

fn seccomp(host: &HostView) -> Item {
    let needed = "filters that can kill a process";
    match host.text("/proc/sys/kernel/seccomp/actions_avail") {
        Some(actions) if actions.split(' ').any(|action| action == "kill_process") => ok("seccomp", "filters", needed),
        Some(actions) => item("seccomp", Status::Fail, actions, needed, "use a kernel with CONFIG_SECCOMP_FILTER"),
        None => item("seccomp", Status::Fail, "none", needed, "use a kernel with CONFIG_SECCOMP_FILTER"),
    }
}

fn landlock(host: &HostView) -> Item {
    let needed = "Landlock, a second sandbox for workers";
    match host.text("/sys/kernel/security/lsm") {
        Some(list) if list.split(',').any(|name| name == "landlock") => ok("landlock", "on", needed),
        Some(list) => {
            let found = format!("off (only {list})");
            item("landlock", Status::Warn, found, needed, "boot with lsm=landlock,... (CONFIG_SECURITY_LANDLOCK)")
        }
        None => unknown("landlock", needed, "mount securityfs on /sys/kernel/security to see it"),
    }
}

fn arp_entries(host: &HostView) -> Item {
    table_size(host, "arp", "net.ipv4.neigh.default.gc_thresh3", 8192, "8192 ARP entries, for 5,000 machines with a network")
}

fn conntrack_entries(host: &HostView) -> Item {
    table_size(host, "conntrack", "net.netfilter.nf_conntrack_max", 262_144, "262144 tracked connections, for as many with NAT")
}

/// Checks a table of the kernel in which each machine with a network has entries.
fn table_size(host: &HostView, id: &'static str, setting: &str, least: u64, needed: &'static str) -> Item {
    match host.number(&format!("/proc/sys/{}", setting.replace('.', "/"))) {
        Some(count) if count < least => item(id, Status::Warn, count.to_string(), needed, &format!("sysctl {setting}={least}")),
        Some(count) => ok(id, count.to_string(), needed),
        None => ok(id, "not visible here", needed),
    }
}

fn rmem_max(host: &HostView) -> Item {
    let remedy = "sysctl net.core.rmem_max=8388608: a smaller buffer drops packets, which looks like network loss";
    socket_buffer(host, "rmem_max", "net.core.rmem_max 8 MiB, for receiving images", remedy)
}

fn wmem_max(host: &HostView) -> Item {
    let remedy = "sysctl net.core.wmem_max=8388608: a smaller buffer makes this node send in small bursts";
    socket_buffer(host, "wmem_max", "net.core.wmem_max 8 MiB, for serving images", remedy)
}

fn socket_buffer(host: &HostView, id: &'static str, needed: &'static str, remedy: &str) -> Item {
    match host.number(&format!("/proc/sys/net/core/{id}")) {
        None => unknown(id, needed, "mount /proc; inside a network namespace, check on the host"),
        Some(bytes @ 0..SOCKET_BUFFER_BYTES) => item(id, Status::Warn, size::bytes(bytes), needed, remedy),
        Some(bytes) => ok(id, size::bytes(bytes), needed),
    }
}

/// Checks whether a firewall drops guests' traffic. Only guests with a network are affected, so this check warns but never
/// fails.
fn firewall(host: &HostView) -> Item {
    let needed = "passes the traffic of --guest-nat";
    match &host.firewalls {
        None => ok("firewall", "not checked: needs root", needed),
        Some(Ok(obstacles)) if obstacles.is_empty() => ok("firewall", "does not drop it", needed),
        Some(Ok(obstacles)) => {
            let found: Vec<String> = obstacles.iter().map(ToString::to_string).collect();
            let scripts: Vec<String> = obstacles.iter().map(|obstacle| obstacle.script()).collect();
            let remedy = format!("if you use --guest-nat, run this and make it permanent: {}", scripts.join(" && "));
            item("firewall", Status::Warn, found.join("; "), needed, &remedy)
        }
        Some(Err(error)) => item("firewall", Status::Warn, error.to_string(), needed, error.remedy()),
    }
}

/// Reports whether the router may open ICMP sockets. Guests need them only for `ping`, so this check never warns.
fn ping(host: &HostView) -> Item {
    let text = host.text("/proc/sys/net/ipv4/ping_group_range").unwrap_or_default();
    let bounds: Vec<u32> = text.split_whitespace().map_while(|bound| bound.parse().ok()).collect();

    let found = match bounds[..] {
        [first, last] if host.gids.iter().any(|gid| (first..=last).contains(gid)) => "guests can ping",
        [_, _] => "guests cannot ping through --guest-router",
        _ => "cannot be read",
    };
    ok("ping", found, "optional: a group in net.ipv4.ping_group_range")
}

/// Returns the path of this process's cgroup for `controller`, or for cgroup v2 if `controller` is empty.
fn own_cgroup(host: &HostView, controller: &str) -> Option<String> {
    let text = host.text("/proc/self/cgroup")?;
    let path = text.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (names, path) = (parts.next()?, parts.next()?);
        names.split(',').any(|name| name == controller).then_some(path)
    })?;
    let path = path.trim_end_matches('/');
    let mounts = match controller {
        "" => vec!["/sys/fs/cgroup".to_owned(), "/sys/fs/cgroup/unified".to_owned()],
        name => vec![format!("/sys/fs/cgroup/{name}"), "/sys/fs/cgroup/cpu,cpuacct".to_owned()],
    };
    // In a container the path may be relative to the host's hierarchy; the mount point itself is then this process's cgroup.
    let places = mounts.iter().map(|mount| format!("{mount}{path}")).chain(mounts.iter().cloned());
    places.into_iter().find(|place| host.is_directory(place))
}

fn ok(id: &'static str, found: impl Into<String>, needed: &'static str) -> Item {
    Item { id, status: Status::Ok, found: found.into(), needed, remedy: None }
}

fn unknown(id: &'static str, needed: &'static str, remedy: &str) -> Item {
    item(id, Status::Warn, "cannot be read", needed, remedy)
}

fn item(id: &'static str, status: Status, found: impl Into<String>, needed: &'static str, remedy: &str) -> Item {
    Item { id, status, found: found.into(), needed, remedy: Some(remedy.to_owned()) }
}
