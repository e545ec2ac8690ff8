//! Leak checks after each round: machines, processes, file descriptors, network interfaces, cgroups, files, memory and space in
//! the store. Also checks that no guest has crashed and that no store is damaged.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use api::wire::{ImagesAnswer, KillAnswer, KillRequest, MachinesAnswer, RemovedAnswer};
use tokio::time::sleep;
use types::{MachineId, Reason};

use crate::cluster::{Cluster, Host};
use crate::shell::Shell;
use crate::stores;

/// Timeout for processes and files to disappear.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Allowed growth in a node's open file descriptors, because connections come and go.
const DESCRIPTOR_SLACK: usize = 40;
/// File descriptors per pre-built worker: its channel, its pidfd, its userfaultfd, and its block log.
const DESCRIPTORS_PER_WORKER: usize = 4;

/// Allowed growth in a node's anonymous memory, because the allocator keeps some freed memory.
const MEMORY_SLACK_KIB: usize = 128 << 10;

/// Exit reasons that no fault may cause: they mean that the guest saw corrupt state.
const CRASHES: [Reason; 6] = [
    Reason::GuestShutdown,
    Reason::GuestTripleFault,
    Reason::GuestProtocol,
    Reason::GuestPanic,
    Reason::JailViolation,
    Reason::ImagePoisoned,
];

/// For the node with PID `$1` and data directory `$2`, prints the number of file descriptors, guests' interfaces, cgroups and
/// half-written files, the anonymous memory in KiB, and then all descendant processes as PID:START.
const COUNT: &str = r#"
group=$(sed -n 's/^[0-9]*:memory://p' "/proc/$1/cgroup")
if [ -n "$group" ]; then group=/sys/fs/cgroup/memory$group; else group=/sys/fs/cgroup$(sed -n 's/^0:://p' "/proc/$1/cgroup"); fi
case $group in *farfork*) groups=$(find "${group%/*}" -type d | wc -l) ;; *) groups=0 ;; esac
ls "/proc/$1/fd" | wc -l
grep -c '^ *ff' "/proc/$1/net/dev" || true
echo "$groups"
find "$2" -type f \( -name '*.new' -o -name '*.part' -o -name '*.tmp' -o -name '.*' \) | wc -l
awk '/^RssAnon:/ { print $2 }' "/proc/$1/status"
zygote=$(pgrep -P "$1" -f zygote || true)
for process in $zygote $(pgrep -P "${zygote:-0}" || true); do
    start=$(awk '{ print $22 }' "/proc/$process/stat" 2>/dev/null) && echo "$process:$start" || true
done
"#;
/// Prints those of the given PID:START processes that are still running.
const STILL_RUN: &str = r#"
for process; do
    [ "$(awk '{ print $22 }' "/proc/${process%:*}/stat" 2>/dev/null)" = "${process#*:}" ] && echo "$process" || true
done
"#;

/// Baseline of each node's resources while no machine is running.
pub(crate) struct LeakCheck {
    nodes: Vec<Node>,
    /// Machines whose crash has already been reported.
    crashed: BTreeSet<MachineId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Node {
    pid: u32,
    descriptors: usize,
    interfaces: usize,
    groups: usize,
    unfinished: usize,
    memory_kib: usize,
    /// The node's descendant processes, as `PID:START`: the zygote (which forks all machines) and its children.
    processes: BTreeSet<String>,
}

impl LeakCheck {
    /// Records each node's current resource use as the baseline for leak checks.
    pub(crate) async fn open(cluster: &Cluster) -> Result<Self> {
        let mut nodes = Vec::new();
        for host in 0..cluster.hosts.len() {
            nodes.push(count(cluster, host).await?);
        }
        Ok(Self { nodes, crashed: BTreeSet::new() })
    }

    /// Kills the machines that a round has left, and waits for resource use to return to the baseline. Returns the leaks,
    /// the crashed machines and the damaged images.
    pub(crate) async fn close(&mut self, cluster: &Cluster) -> Result<Vec<String>> {
        clear(cluster).await?;
        let faults = [self.crashes(cluster).await?, stores::damage(cluster).await?].concat();
        let began = Instant::now();
        loop {
            let mut leaks = Vec::new();
            for host in 0..cluster.hosts.len() {
                leaks.extend(self.compare(cluster, host).await?);
            }
            if leaks.is_empty() || began.elapsed() > CLEANUP_TIMEOUT {
                return Ok([leaks, faults].concat());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn crashes(&mut self, cluster: &Cluster) -> Result<Vec<String>> {
        let ended = cluster.hosts[0].client.get::<MachinesAnswer>("/v1/machines?state=ended").await?.value.machines;
        let mut crashes = Vec::new();
        for machine in ended {
            let Some(ended) = machine.ended else { continue };
            if CRASHES.iter().any(|crash| crash.code() == ended.reason) && self.crashed.insert(machine.id) {
                crashes.push(format!("machine {} crashed: {}, {}", machine.id, ended.reason, ended.detail));
            }
        }
        Ok(crashes)
    }

    async fn compare(&mut self, cluster: &Cluster, index: usize) -> Result<Vec<String>> {
        let (host, before) = (&cluster.hosts[index], self.nodes[index].clone());
        let now = count(cluster, index).await?;
        let facts = cluster.node(index).await?;
        let shells: usize = facts.pool.iter().map(|pool| (pool.ready + pool.building + pool.spare_children) as usize).sum();
        let mut leaks = now.leaks_since(&before, shells);
        if facts.counts.running > 0 {
            leaks.push(format!("{} machines are still running", facts.counts.running));
        }
        if now.pid != before.pid {
            // The node was restarted, so all children of its previous process must have exited.
            let old: Vec<&str> = before.processes.iter().map(String::as_str).collect();
            let left = host.shell.run(STILL_RUN, &old).await?;
            if !left.is_empty() {
                leaks.push(format!("children of an exited node are still running: {}", left.replace('\n', " ")));
            }
            if leaks.is_empty() {
                self.nodes[index] = now;
            }
        }
        leaks.extend(stores::leaks(cluster, index).await?);
        Ok(leaks.iter().map(|what| format!("{}: {what}", host.name)).collect())
    }
}

impl Node {
    async fn count(shell: &Shell, pid: u32, data: &Path) -> Result<Self> {
        let stdout = shell.run(COUNT, &[&pid.to_string(), &data.to_string_lossy()]).await?;
        let mut lines = stdout.lines();
        let mut number = || {
            lines.next().and_then(|line| line.trim().parse().ok()).context("the output of the counting script is incomplete")
        };
        let (descriptors, interfaces, groups, unfinished, memory_kib) = (number()?, number()?, number()?, number()?, number()?);
        let processes = lines.map(str::to_owned).collect();
        Ok(Self { pid, descriptors, interfaces, groups, unfinished, memory_kib, processes })
    }

    /// Returns the resources that exceed the baseline `before`, given the number of idle workers, including spare children.
    fn leaks_since(&self, before: &Self, shells: usize) -> Vec<String> {
        let mut leaks = Vec::new();
        let mut check = |is_leak: bool, what: String| leaks.extend(is_leak.then_some(what));
        let others = self.processes.len().saturating_sub(1);
        check(others > shells, format!("{others} processes for {shells} prepared workers"));
        check(
            self.interfaces > before.interfaces,
            format!("{} network interfaces, expected {}", self.interfaces, before.interfaces),
        );
        check(self.unfinished > before.unfinished, format!("{} half-written files", self.unfinished));
        if self.pid == before.pid {
            let workers = self.processes.len().saturating_sub(before.processes.len());
            let most = before.descriptors + DESCRIPTOR_SLACK + DESCRIPTORS_PER_WORKER * workers;
            check(self.descriptors > most, format!("{} file descriptors, expected at most {most}", self.descriptors));
            let has_grown = self.memory_kib > before.memory_kib + MEMORY_SLACK_KIB;
            check(has_grown, format!("{} KiB of memory, expected {}", self.memory_kib, before.memory_kib));
            let most = before.groups.max(shells + 3);
            check(self.groups > most, format!("{} cgroups, expected {}", self.groups, before.groups));
        }
        leaks
    }
}

async fn count(cluster: &Cluster, index: usize) -> Result<Node> {
    let host = &cluster.hosts[index];
    let pid = cluster.pid(index).await.context("the node was never started")?;
    Node::count(&host.shell, pid.unsigned_abs(), &host.data).await
}

/// Kills all machines (the cluster is dedicated to this tool), and removes the images left by forks of machines.
pub(crate) async fn clear(cluster: &Cluster) -> Result<()> {
    let client = &cluster.hosts[0].client;
    let machines = client.get::<MachinesAnswer>("/v1/machines").await?.value.machines;
    let ids: Vec<String> = machines.iter().map(|machine| machine.id.to_string()).collect();
    if !ids.is_empty() {
        client.post::<KillAnswer>("/v1/machines/kill", &KillRequest { ids, all: false }).await?;
    }
    for Host { client, .. } in &cluster.hosts {
        // Keep the images of templates, which have a name or depth 0.
        let images = client.get::<ImagesAnswer>("/v1/images").await?.value.images;
        for image in images.iter().filter(|image| image.depth > 0 && image.name.is_none()) {
            // An image that another node is still reading is removed in the next round.
            client.delete::<RemovedAnswer>(&format!("/v1/images/{}", image.id)).await.map(drop).unwrap_or_default();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::hint::black_box;

    use super::*;

    #[tokio::test]
    async fn leaked_memory_descriptors_and_files_are_detected() {
        let (here, data) = (Shell::Here { namespace: None }, tempfile::tempdir().unwrap());
        let count = async || Node::count(&here, std::process::id(), data.path()).await.unwrap();
        let before = count().await;
        // Ignore processes, interfaces and cgroups: the shell that counts them is itself a child of this process, and other
        // tests may change the host's interfaces and cgroups.
        let leaks =
            async || Node { processes: BTreeSet::new(), interfaces: 0, groups: 0, ..count().await }.leaks_since(&before, 0);
        let is_only = |leaks: Vec<String>, what: &str| matches!(&leaks[..], [leak] if leak.contains(what));

        let memory = black_box(vec![1u8; (MEMORY_SLACK_KIB + (16 << 10)) << 10]);
        assert!(is_only(leaks().await, "KiB of memory"));
        drop(memory);
        let files: Vec<File> = (0..2 * DESCRIPTOR_SLACK).map(|_| File::open(data.path()).unwrap()).collect();
        assert!(is_only(leaks().await, "descriptors"));
        drop(files);
        assert_eq!(leaks().await, [""; 0]);
        File::create(data.path().join("image.part")).unwrap();
        assert!(is_only(leaks().await, "1 half-written"));
    }

    #[test]
    fn descriptors_of_additional_workers_are_no_leak() {
        let node = |workers: usize, descriptors| {
            // The first process is the zygote.
            let processes = (0..=workers).map(|pid| format!("{pid}:0")).collect();
            Node { pid: 1, descriptors, interfaces: 0, groups: 0, unfinished: 0, memory_kib: 0, processes }
        };
        let before = node(5, 77);

        assert_eq!(node(15, 140).leaks_since(&before, 15), [""; 0]);
        assert_eq!(node(5, 140).leaks_since(&before, 5), ["140 file descriptors, expected at most 117"]);
    }
}
