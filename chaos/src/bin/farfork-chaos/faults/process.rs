//! Process faults (kill, pause, memory pressure), and nodes that lose their data or their certificate.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::ClientError;
use api::wire::ClusterAnswer;
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::{Class, Fault, Injected};
use crate::cluster::{Cluster, Leaving, REQUEST_TIMEOUT};

/// Timeout for removing a node that has lost its data from the cluster.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

const START_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const KILL: &str = r#"kill -KILL "$1""#;
const TERMINATE: &str = r#"kill -TERM "$1""#;
const PAUSE: &str = r#"kill -STOP "$1""#;
pub(super) const RESUME: &str = r#"kill -CONT "$1" 2>/dev/null || true"#;
const PANIC: &str = r#"kill -"$2" "$1""#;
/// Signals that make a test build start and stop serving corrupt image memory.
const LIE: &str = r#"kill -40 "$1""#;
const BE_HONEST: &str = r#"kill -41 "$1" 2>/dev/null || true"#;
/// Log messages of a test build that has served corrupt memory, and of one whose pager has panicked.
const HAS_LIED: &str = "this node has sent wrong bytes";
const HAS_PANICKED: &str = "a test asked for it";
/// Prints a process's state: `T` if it is stopped, and nothing if it has exited.
const STATE: &str = r#"ps -o state= -p "$1" | grep -v Z || true"#;
/// Prints the clock offset in seconds that a running process was started with, if any.
const CLOCK: &str = r#"cat "/proc/$1/environ" 2>/dev/null | tr '\0' '\n' | sed -n 's/^FARFORK_TEST_CLOCK_SECONDS=//p'"#;
/// Kills the zygote (the child of the node that forks all machines) and prints its PID.
const KILL_ZYGOTE: &str = r#"
zygote=$(pgrep -P "$1" -f zygote)
kill -KILL $zygote
echo $zygote
"#;
const KILL_MACHINES: &str = r#"
for machine in $(pgrep -P "$(pgrep -P "$1" -f zygote)" | awk 'NR % 2'); do kill -KILL "$machine" && echo "$machine" || true; done
"#;
const WIPE: &str = r#"
kill -KILL "$2" 2>/dev/null || true
find "$1" -mindepth 1 -delete
"#;
/// Finds the cgroup (v1 or v2) that accounts for the memory of a node and all its machines.
const GROUP: &str = r#"
groups=${groups-$(cat "/proc/$1/cgroup")}
group=$(echo "$groups" | sed -n 's/^[0-9]*:memory://p')
if [ -n "$group" ]; then
    group=/sys/fs/cgroup/memory${group%/*} limit=memory.limit_in_bytes usage=memory.usage_in_bytes
    refused() { cat "$group/memory.failcnt"; }
else
    group=/sys/fs/cgroup$(echo "$groups" | sed -n 's/^0:://p')
    group=${group%/*} limit=memory.max usage=memory.current
    refused() { sed -n 's/^max //p' "$group/memory.events"; }
fi
case $group in *farfork*) ;; *) echo "the node has no cgroup of its own: $group" >&2; exit 1 ;; esac
"#;
const LOWER_LIMIT: &str = r#"
before=$(cat "$group/$limit") count=$(refused)
# Save the old limit, so that a later run can restore it even if this program is killed.
echo "$group/$limit $before" > "$3/farfork-chaos-memory"
# The kernel rejects the limit if usage has grown meanwhile.
for try in $(seq 50); do
    { echo $(($(cat "$group/$usage") + $2)) > "$group/$limit"; } 2>/dev/null && break || sleep 0.02
done
[ "$(cat "$group/$limit")" != "$before" ]
echo "$count"
"#;
/// Shell script that lowers the cgroup's memory limit to its current usage, in case the node has freed memory.
const TIGHTEN_LIMIT: &str = r#"cat "$group/$usage" > "$group/$limit" 2>/dev/null || true"#;
/// Restores the memory limit of the node with the data directory `$1`. The limit belongs to the cgroup, which may outlive the
/// node.
const RAISE_LIMIT: &str = r#"
if read -r limit before < "$1/farfork-chaos-memory"; then echo "$before" > "$limit" || true; fi 2>/dev/null
rm -f "$1/farfork-chaos-memory" 2>/dev/null || true
"#;
/// Prints 1 and exits if the node with PID `$1` has been OOM-killed. The script continues with `REFUSED`, which prints how many
/// more times the memory limit was hit than the earlier count `$2`.
const CHECK_OOM_KILLED: &str = r#"
# An OOM-killed node leaves its cgroup even before its process is gone.
groups=$(cat "/proc/$1/cgroup" 2>/dev/null || true)
echo "$groups" | grep -Eq '^(0:|[0-9]*:memory):.*farfork' || { echo 1; exit; }
"#;
const REFUSED: &str = r#"echo $(($(refused) - $2))"#;

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Injected> {
    let mut done = Injected::default();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let pid = cluster.pid(*victim).await.context("the node was never started")?.to_string();
        if matches!(fault.class, Class::Pager | Class::Lies) {
            done.log_lengths.insert(*victim, cluster.log(*victim)?.metadata()?.len());
        }
        if fault.loses_data() {
            cluster.leaving.set(Some(Leaving { node: *victim, is_wiped: false }));
        }
        let text = match fault.class {
            Class::Kill | Class::KillAll | Class::Clock => host.shell.run(KILL, &[&pid]).await?,
            Class::Restart => host.shell.run(TERMINATE, &[&pid]).await?,
            Class::Pause => host.shell.run(PAUSE, &[&pid]).await?,
            Class::Zygote => host.shell.run(KILL_ZYGOTE, &[&pid]).await?,
            Class::Machines => host.shell.run(KILL_MACHINES, &[&pid]).await?,
            Class::Pager => host.shell.run(PANIC, &[&pid, panic_signal(fault)]).await?,
            Class::Lies => host.shell.run(LIE, &[&pid]).await?,
            Class::Memory => {
                let spare = (u64::from(fault.strength) << 14).to_string();
                host.shell.run(&format!("{GROUP}{LOWER_LIMIT}"), &[&pid, &spare, &host.data.to_string_lossy()]).await?
            }
            Class::Wipe => wipe(cluster, *victim).await.map(|()| String::new())?,
            Class::Revoke => revoke(cluster, *victim).await?,
            other => bail!("{other:?} is not a process fault"),
        };
        let keeps_output = matches!(fault.class, Class::Zygote | Class::Machines | Class::Memory);
        done.notes.insert(*victim, if keeps_output { text } else { pid });
    }
    if fault.class == Class::Clock {
        let off = [-7200, -900, 900, 7200][fault.strength as usize % 4];
        let clock = BTreeMap::from([("FARFORK_TEST_CLOCK_SECONDS".to_owned(), format!("{off}"))]);
        // Wait for the old process to exit, because `farfork up` does not restart a node that is still running.
        wait_for_exit(cluster, fault.victims[0], &done.notes[&fault.victims[0]]).await?;
        // Do not wait for `farfork up`: the node may be unable to reach any peer.
        let starting = cluster.starting(&clock)?;
        let began = Instant::now();
        while cluster.pid(fault.victims[0]).await.is_none_or(|pid| done.notes[&fault.victims[0]] == pid.to_string()) {
            ensure!(began.elapsed() < START_TIMEOUT, "timed out starting a node with a wrong clock");
            sleep(Duration::from_millis(50)).await;
        }
        sleep(fault.lasts()).await;
        drop(starting);
    }
    Ok(done)
}

/// Returns the signal that makes a test build panic, either in the pager's thread or in one async task per image being fetched.
fn panic_signal(fault: &Fault) -> &'static str {
    if fault.strength.is_multiple_of(2) { "USR1" } else { "USR2" }
}

/// Whether the fault has had an effect. If a one-off fault, such as a signal, had no effect, this injects it again.
pub(super) async fn has_taken_effect(fault: &Fault, cluster: &Cluster, done: &mut Injected) -> Result<bool> {
    let victim = fault.victims[0];
    let note = done.notes.get(&victim).context("the fault was never injected")?;
    Ok(match fault.class {
        Class::Lies => have_logged(cluster, done, HAS_LIED)?,
        Class::Pager if !have_logged(cluster, done, HAS_PANICKED)? => {
            cluster.hosts[victim].shell.run(PANIC, &[note, panic_signal(fault)]).await?;
            false
        }
        Class::Machines if note.is_empty() => {
            *done = inject(fault, cluster).await?;
            false
        }
        Class::Memory if refused_memory(cluster, victim, note).await? == "0" => {
            let pid = cluster.pid(victim).await.context("the node was never started")?.to_string();
            cluster.hosts[victim].shell.run(&format!("{GROUP}{TIGHTEN_LIMIT}"), &[&pid]).await?;
            false
        }
        _ => true,
    })
}

/// Whether any affected node has logged this text since the fault began.
fn have_logged(cluster: &Cluster, done: &Injected, words: &str) -> Result<bool> {
    done.log_lengths.iter().try_fold(false, |have, (victim, length)| Ok(have || has_logged(cluster, *victim, *length, words)?))
}

fn has_logged(cluster: &Cluster, victim: usize, after_bytes: u64, words: &str) -> Result<bool> {
    let (mut log, mut since) = (cluster.log(victim)?, Vec::new());
    log.seek(SeekFrom::Start(after_bytes))?;
    log.read_to_end(&mut since)?;
    Ok(String::from_utf8_lossy(&since).contains(words))
}

/// Returns how many more times a node has hit its memory limit than the earlier count `before`.
async fn refused_memory(cluster: &Cluster, victim: usize, before: &str) -> Result<String> {
    let pid = cluster.pid(victim).await.context("the node was not restarted")?.to_string();
    cluster.hosts[victim].shell.run(&format!("{CHECK_OOM_KILLED}{GROUP}{REFUSED}"), &[&pid, before]).await
}

pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Injected) -> Result<String> {
    let mut text = Vec::new();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let note = done.notes.get(victim).context("the fault was never injected")?;
        text.push(match fault.class {
            Class::Pause => {
                let state = host.shell.run(STATE, &[note]).await?;
                host.shell.run(RESUME, &[note]).await?;
                ensure!(state == "T", "{} was not paused; its state was {state:?}", host.name);
                format!("{} was paused", host.name)
            }
            Class::Zygote | Class::Machines => {
                ensure!(!note.is_empty(), "{} had no process to kill", host.name);
                format!("{} lost {} processes", host.name, note.split_whitespace().count())
            }
            Class::Memory => {
                host.shell.run(RAISE_LIMIT, &[&host.data.to_string_lossy()]).await?;
                let refused = refused_memory(cluster, *victim, note).await?;
                ensure!(refused != "0", "{} never hit its memory limit", host.name);
                format!("{} hit its memory limit {refused} times", host.name)
            }
            Class::Clock => {
                let off = kill_if_clock_is_off(cluster, *victim).await?;
                ensure!(!off.is_empty(), "the clock of {} had no offset", host.name);
                format!("the clock of {} was {off} s off", host.name)
            }
            Class::Pager => {
                ensure!(have_logged(cluster, done, HAS_PANICKED)?, "the pager of {} had nothing to fetch", host.name);
                format!("the pager of {} panicked", host.name)
            }
            Class::Lies => {
                host.shell.run(BE_HONEST, &[note]).await?;
                ensure!(have_logged(cluster, done, HAS_LIED)?, "no node read memory from {}", host.name);
                let has_lied = has_logged(cluster, *victim, done.log_lengths[victim], HAS_LIED)?;
                format!("{} {}", host.name, if has_lied { "served corrupt memory" } else { "got no request" })
            }
            Class::Wipe => {
                finish_removal(cluster).await?;
                format!("{} lost its data", host.name)
            }
            Class::Revoke => {
                finish_removal(cluster).await?;
                format!("{} was revoked", host.name)
            }
            _ => {
                wait_for_exit(cluster, *victim, note).await?;
                format!("{} exited", host.name)
            }
        });
    }
    Ok(text.join(", "))
}

pub(super) async fn restore(cluster: &Cluster) -> Result<()> {
    for (index, host) in cluster.hosts.iter().enumerate() {
        host.shell.run(RAISE_LIMIT, &[&host.data.to_string_lossy()]).await?;
        if let Some(pid) = cluster.pid(index).await.map(|pid| pid.to_string()) {
            host.shell.run(RESUME, &[&pid]).await?;
            if cluster.is_test_build {
                // Only test builds handle this signal; it would kill any other build.
                host.shell.run(BE_HONEST, &[&pid]).await?;
                kill_if_clock_is_off(cluster, index).await?;
            }
        }
    }
    finish_removal(cluster).await
}

/// Kills a node that was started with a wrong clock. Returns the offset in seconds, or an empty string if there was none.
async fn kill_if_clock_is_off(cluster: &Cluster, node: usize) -> Result<String> {
    let (shell, pid) = (&cluster.hosts[node].shell, cluster.pid(node).await.context("the node was never started")?.to_string());
    let off = shell.run(CLOCK, &[&pid]).await?;
    if !off.is_empty() {
        shell.run(KILL, &[&pid]).await?;
        wait_for_exit(cluster, node, &pid).await?;
    }
    Ok(off)
}

/// Wipes the leaving node's data and removes it from the cluster, so that it can rejoin.
async fn finish_removal(cluster: &Cluster) -> Result<()> {
    let Some(Leaving { node, is_wiped }) = cluster.leaving.get() else { return Ok(()) };
    if !is_wiped {
        wipe(cluster, node).await?;
    }
    remove(cluster, node).await?;
    cluster.leaving.set(None);
    Ok(())
}

async fn wipe(cluster: &Cluster, node: usize) -> Result<()> {
    let (host, pid) = (&cluster.hosts[node], cluster.pid(node).await.map(|pid| pid.to_string()).unwrap_or_default());
    host.shell.run(WIPE, &[&host.data.to_string_lossy(), &pid]).await?;
    cluster.leaving.set(Some(Leaving { node, is_wiped: true }));
    Ok(())
}

/// Stops nodes that failed to write the Raft log: they take no part in consensus until they are restarted.
pub(super) async fn stop_failed_nodes(cluster: &Cluster) -> Result<()> {
    for (index, host) in cluster.hosts.iter().enumerate() {
        let asked = timeout(REQUEST_TIMEOUT, host.client.get::<ClusterAnswer>("/v1/cluster")).await;
        let Ok(Err(error)) = asked else { continue };
        if let (true, Some(pid)) = (error.body().code == "LOG_FAILED", cluster.pid(index).await) {
            host.shell.run(TERMINATE, &[&pid.to_string()]).await?;
            wait_for_exit(cluster, index, &pid.to_string()).await?;
        }
    }
    Ok(())
}

/// Waits until a signalled process has exited.
pub(super) async fn wait_for_exit(cluster: &Cluster, victim: usize, pid: &str) -> Result<()> {
    let (began, host) = (Instant::now(), &cluster.hosts[victim]);
    while !host.shell.run(STATE, &[pid]).await?.is_empty() {
        ensure!(began.elapsed() < Duration::from_secs(30), "timed out waiting for {} to exit", host.name);
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn revoke(cluster: &Cluster, victim: usize) -> Result<String> {
    let path = format!("/v1/nodes/{}/revoke", cluster.hosts[victim].name);
    via_other_node(cluster, victim, async |client| client.post::<ClusterAnswer>(&path, &()).await).await?;
    Ok(String::new())
}

/// Removes a node from the cluster. A lost node is refused if it writes to a volume or has its only copy, and is then revoked.
async fn remove(cluster: &Cluster, victim: usize) -> Result<()> {
    let name = &cluster.hosts[victim].name;
    let path = format!("/v1/nodes/{name}");
    let remove_or_revoke = async |client: &api::client::RawClient| {
        let nodes = client.get::<ClusterAnswer>("/v1/cluster").await?.value.nodes;
        let is_lost = nodes.iter().any(|node| node.name == *name && node.life == "lost");
        match client.delete::<ClusterAnswer>(&path).await {
            Err(error) if is_lost && error.body().code == "REFUSED" => client.post(&format!("{path}/revoke"), &()).await,
            removed => removed,
        }
    };
    via_other_node(cluster, victim, remove_or_revoke).await
}

/// Sends a request to the other nodes in turn until one succeeds. "Not found" counts as success.
async fn via_other_node<T>(
    cluster: &Cluster,
    victim: usize,
    ask: impl AsyncFn(&api::client::RawClient) -> Result<T, ClientError>,
) -> Result<()> {
    let began = Instant::now();
    let mut others = cluster.hosts.iter().enumerate().filter(|(index, _)| *index != victim).cycle();
    loop {
        let (_, other) = others.next().context("the cluster has only one node")?;
        let error = match timeout(REQUEST_TIMEOUT, ask(&other.client)).await {
            Ok(Ok(_) | Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. })) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "request timed out".to_owned(),
        };
        ensure!(began.elapsed() < REMOVE_TIMEOUT, "failed to remove {}: {error}", cluster.hosts[victim].name);
        sleep(Duration::from_millis(100)).await;
    }
}
