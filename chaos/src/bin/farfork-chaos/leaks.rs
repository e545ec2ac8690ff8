//! What must be gone once nothing runs any more: machines, processes, descriptors, interfaces, control groups, files, memory.
//! And how machines have ended: nothing that breaks around them may crash a guest.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use api::wire::{ImagesAnswer, KillAnswer, KillRequest, MachinesAnswer, RemovedAnswer};
use tokio::time::sleep;
use types::{MachineId, Reason};

use crate::cluster::{Cluster, Host};
use crate::shell::Shell;

/// How long processes and files may take to go.
const GONE_WITHIN: Duration = Duration::from_secs(20);
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How many more descriptors than at first a node may have open: connections come and go.
const DESCRIPTORS_MORE: usize = 40;
/// Descriptors for each worker in stock: its channel and its process.
const OF_WORKER: usize = 2;

/// How much more memory of its own than at first a node may have: its allocator keeps some of what was freed.
const MEMORY_MORE_KIB: usize = 128 << 10;

/// How no machine may end, whatever breaks: its guest has met something that it had not made itself.
const CRASHES: [Reason; 6] = [
    Reason::GuestShutdown,
    Reason::GuestTripleFault,
    Reason::GuestProtocol,
    Reason::GuestPanic,
    Reason::JailViolation,
    Reason::ImagePoisoned,
];

/// Prints descriptors, interfaces, control groups, half-written files and KiB of memory of the node `$1` with the data `$2`, then
/// all processes below it as PID:START.
const COUNT: &str = r#"
group=$(sed -n 's/^[0-9]*:memory://p' "/proc/$1/cgroup")
if [ -n "$group" ]; then group=/sys/fs/cgroup/memory$group; else group=/sys/fs/cgroup$(sed -n 's/^0:://p' "/proc/$1/cgroup"); fi
case $group in *farfork*) groups=$(find "${group%/*}" -type d | wc -l) ;; *) groups=0 ;; esac
ls "/proc/$1/fd" | wc -l
ip -o link | wc -l
echo "$groups"
find "$2" -type f \( -name '*.new' -o -name '*.part' -o -name '*.tmp' -o -name '.*' \) | wc -l
awk '/^RssAnon:/ { print $2 }' "/proc/$1/status"
zygote=$(pgrep -P "$1" || true)
for process in $zygote $(pgrep -P "${zygote:-0}" || true); do
    start=$(awk '{ print $22 }' "/proc/$process/stat" 2>/dev/null) && echo "$process:$start" || true
done
"#;
/// Prints those of the processes PID:START that still run.
const STILL_RUN: &str = r#"
for process; do
    [ "$(awk '{ print $22 }' "/proc/${process%:*}/stat" 2>/dev/null)" = "${process#*:}" ] && echo "$process" || true
done
"#;

/// What there is of each node when nothing runs.
pub(crate) struct Books {
    nodes: Vec<Node>,
    /// Machines whose crash was reported.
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
    /// The zygote, and all that it has forked.
    processes: BTreeSet<String>,
}

impl Books {
    /// Counts what there is now.
    pub(crate) async fn open(cluster: &Cluster) -> Result<Self> {
        let mut nodes = Vec::new();
        for host in 0..cluster.hosts.len() {
            nodes.push(count(cluster, host).await?);
        }
        Ok(Self { nodes, crashed: BTreeSet::new() })
    }

    /// Ends the machines that a round has left, and waits until there is no more than before. Returns what is too much, and which
    /// machines have crashed.
    pub(crate) async fn close(&mut self, cluster: &Cluster) -> Result<Vec<String>> {
        clear(cluster).await?;
        let crashes = self.crashes(cluster).await?;
        let began = Instant::now();
        loop {
            let mut leaks = Vec::new();
            for host in 0..cluster.hosts.len() {
                leaks.extend(self.compare(cluster, host).await?);
            }
            if leaks.is_empty() || began.elapsed() > GONE_WITHIN {
                return Ok([leaks, crashes].concat());
            }
            sleep(ASK_EVERY).await;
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
        let shells: usize = facts.pool.iter().map(|pool| (pool.ready + pool.building) as usize).sum();
        let mut leaks = now.beyond(&before, shells);
        if facts.counts.running > 0 {
            leaks.push(format!("{} machines still run", facts.counts.running));
        }
        if now.pid != before.pid {
            // All that the process before it had started has to have ended with it.
            let old: Vec<&str> = before.processes.iter().map(String::as_str).collect();
            let left = host.shell.run(STILL_RUN, &old).await?;
            if !left.is_empty() {
                leaks.push(format!("processes of a node that has ended still run: {}", left.replace('\n', " ")));
            }
            if leaks.is_empty() {
                self.nodes[index] = now;
            }
        }
        Ok(leaks.iter().map(|what| format!("{}: {what}", host.name)).collect())
    }
}

impl Node {
    async fn count(shell: &Shell, pid: u32, data: &Path) -> Result<Self> {
        let said = shell.run(COUNT, &[&pid.to_string(), &data.to_string_lossy()]).await?;
        let mut lines = said.lines();
        let mut number = || lines.next().and_then(|line| line.trim().parse().ok()).context("a number is missing");
        let (descriptors, interfaces, groups, unfinished, memory_kib) = (number()?, number()?, number()?, number()?, number()?);
        let processes = lines.map(str::to_owned).collect();
        Ok(Self { pid, descriptors, interfaces, groups, unfinished, memory_kib, processes })
    }

    /// What there is too much of, beside `before` and with so many prepared workers.
    fn beyond(&self, before: &Self, shells: usize) -> Vec<String> {
        let mut leaks = Vec::new();
        let mut check = |is_leak: bool, what: String| leaks.extend(is_leak.then_some(what));
        let others = self.processes.len().saturating_sub(1);
        check(others > shells, format!("{others} processes for {shells} prepared workers"));
        check(self.interfaces > before.interfaces, format!("{} interfaces, not {}", self.interfaces, before.interfaces));
        check(self.unfinished > before.unfinished, format!("{} half-written files", self.unfinished));
        if self.pid == before.pid {
            let workers = self.processes.len().saturating_sub(before.processes.len());
            let most = before.descriptors + DESCRIPTORS_MORE + OF_WORKER * workers;
            check(self.descriptors > most, format!("{} descriptors, not {}", self.descriptors, before.descriptors));
            let has_grown = self.memory_kib > before.memory_kib + MEMORY_MORE_KIB;
            check(has_grown, format!("{} KiB of memory, not {}", self.memory_kib, before.memory_kib));
            let most = before.groups.max(shells + 3);
            check(self.groups > most, format!("{} control groups, not {}", self.groups, before.groups));
        }
        leaks
    }
}

async fn count(cluster: &Cluster, index: usize) -> Result<Node> {
    let host = &cluster.hosts[index];
    let pid = cluster.pid(index).await.context("it was never started")?;
    Node::count(&host.shell, pid.unsigned_abs(), &host.data).await
}

/// Ends whatever runs, since the cluster is there for this alone, and removes the images that forks of machines have left.
pub(crate) async fn clear(cluster: &Cluster) -> Result<()> {
    let client = &cluster.hosts[0].client;
    let machines = client.get::<MachinesAnswer>("/v1/machines").await?.value.machines;
    let ids: Vec<String> = machines.iter().map(|machine| machine.id.to_string()).collect();
    if !ids.is_empty() {
        client.post::<KillAnswer>("/v1/machines/kill", &KillRequest { ids, all: false }).await?;
    }
    for Host { client, .. } in &cluster.hosts {
        // Those of templates are not frozen from a child.
        let images = client.get::<ImagesAnswer>("/v1/images").await?.value.images;
        for image in images.iter().filter(|image| image.depth > 0 && image.name.is_none()) {
            // One that is still read by another node goes with the next round.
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
    async fn memory_descriptors_and_half_written_files_of_a_process_are_seen() {
        let (here, data) = (Shell::Here { namespace: None }, tempfile::tempdir().unwrap());
        let count = async || Node::count(&here, std::process::id(), data.path()).await.unwrap();
        let before = count().await;
        // The shell that counts is a child of this process, and other tests may change the host's interfaces and groups.
        let leaks = async || Node { processes: BTreeSet::new(), interfaces: 0, groups: 0, ..count().await }.beyond(&before, 0);
        let is_only = |leaks: Vec<String>, what: &str| matches!(&leaks[..], [leak] if leak.contains(what));

        let memory = black_box(vec![1u8; (MEMORY_MORE_KIB + (16 << 10)) << 10]);
        assert!(is_only(leaks().await, "KiB of memory"));
        drop(memory);
        let files: Vec<File> = (0..2 * DESCRIPTORS_MORE).map(|_| File::open(data.path()).unwrap()).collect();
        assert!(is_only(leaks().await, "descriptors"));
        drop(files);
        assert_eq!(leaks().await, [""; 0]);
        File::create(data.path().join("image.part")).unwrap();
        assert!(is_only(leaks().await, "1 half-written"));
    }
}
