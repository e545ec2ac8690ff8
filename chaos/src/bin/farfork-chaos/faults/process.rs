//! Processes that end, stop or run short; and nodes that lose their data or their certificate.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::ClientError;
use api::wire::ClusterAnswer;
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::{Class, Done, Fault};
use crate::cluster::{ANSWER_WITHIN, Cluster, Leaving};

/// How long it may take until a node that has lost its data is out of the cluster.
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

const STARTED_WITHIN: Duration = Duration::from_secs(30);

const KILL: &str = r#"kill -KILL "$1""#;
const TERMINATE: &str = r#"kill -TERM "$1""#;
const PAUSE: &str = r#"kill -STOP "$1""#;
const GO_ON: &str = r#"kill -CONT "$1" 2>/dev/null || true"#;
const PANIC: &str = r#"kill -"$2" "$1""#;
/// What a test build takes for the order to lie about its images' memory, and to stop that.
const LIE: &str = r#"kill -40 "$1""#;
const BE_HONEST: &str = r#"kill -41 "$1" 2>/dev/null || true"#;
/// What a test build writes into its log when it has lied, and when its pager has panicked.
const HAS_LIED: &str = "this node has sent wrong bytes";
const HAS_PANICKED: &str = "a test asked for it";
/// Prints `T` for a stopped process, and nothing for one that has ended.
const STATE: &str = r#"ps -o state= -p "$1" | grep -v Z || true"#;
/// Prints by how many seconds the clock of a process is off, if it runs and was told so.
const CLOCK: &str = r#"cat "/proc/$1/environ" 2>/dev/null | tr '\0' '\n' | sed -n 's/^FARFORK_TEST_CLOCK_SECONDS=//p'"#;
/// The zygote is the node's only child, and forks all machines. Prints whom it killed.
const KILL_ZYGOTE: &str = r#"
zygote=$(pgrep -P "$1")
kill -KILL $zygote
echo $zygote
"#;
const KILL_MACHINES: &str = r#"
for machine in $(pgrep -P "$(pgrep -P "$1")" | awk 'NR % 2'); do kill -KILL "$machine" && echo "$machine" || true; done
"#;
const WIPE: &str = r#"
kill -KILL "$2" 2>/dev/null || true
find "$1" -mindepth 1 -delete
"#;
/// Where the memory of a node and of all its machines is counted, with control groups of either version.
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
case $group in *farfork*) ;; *) echo "the node's control group is not its own: $group" >&2; exit 1 ;; esac
"#;
const RUN_SHORT: &str = r#"
before=$(cat "$group/$limit") count=$(refused)
# Whoever puts things in order finds it there, also if this program is gone.
echo "$group/$limit $before" > "$3/farfork-chaos-memory"
# Refused if more is in use by then.
for try in $(seq 50); do
    { echo $(($(cat "$group/$usage") + $2)) > "$group/$limit"; } 2>/dev/null && break || sleep 0.02
done
[ "$(cat "$group/$limit")" != "$before" ]
echo "$count"
"#;
/// Takes away what the node has freed meanwhile.
const RUN_SHORTER: &str = r#"cat "$group/$usage" > "$group/$limit" 2>/dev/null || true"#;
/// Gives the node with the data `$1` its limit back. That is its group's, which may outlive it.
const RAISE_LIMIT: &str = r#"
if read -r limit before < "$1/farfork-chaos-memory"; then echo "$before" > "$limit" || true; fi 2>/dev/null
rm -f "$1/farfork-chaos-memory" 2>/dev/null || true
"#;
/// Prints how often the node `$1` was refused memory since it was `$2` times.
const HAVE_ENOUGH: &str = r#"
# A node that the kernel has killed for it is in no group of its own, even before it is gone.
groups=$(cat "/proc/$1/cgroup" 2>/dev/null || true)
echo "$groups" | grep -Eq '^(0:|[0-9]*:memory):.*farfork' || { echo 1; exit; }
"#;
const REFUSED: &str = r#"echo $(($(refused) - $2))"#;

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Done> {
    let mut done = Done::default();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let pid = cluster.pid(*victim).await.context("it was never started")?.to_string();
        if matches!(fault.class, Class::Pager | Class::Lies) {
            done.log_lengths.insert(*victim, cluster.log(*victim)?.metadata()?.len());
        }
        if fault.loses_data() {
            cluster.leaving.set(Some(Leaving { node: *victim, is_wiped: false }));
        }
        let said = match fault.class {
            Class::Kill | Class::KillAll | Class::Clock => host.shell.run(KILL, &[&pid]).await?,
            Class::Restart => host.shell.run(TERMINATE, &[&pid]).await?,
            Class::Pause => host.shell.run(PAUSE, &[&pid]).await?,
            Class::Zygote => host.shell.run(KILL_ZYGOTE, &[&pid]).await?,
            Class::Machines => host.shell.run(KILL_MACHINES, &[&pid]).await?,
            Class::Pager => host.shell.run(PANIC, &[&pid, panic_signal(fault)]).await?,
            Class::Lies => host.shell.run(LIE, &[&pid]).await?,
            Class::Memory => {
                let spare = (u64::from(fault.strength) << 14).to_string();
                host.shell.run(&format!("{GROUP}{RUN_SHORT}"), &[&pid, &spare, &host.data.to_string_lossy()]).await?
            }
            Class::Wipe => wipe(cluster, *victim).await.map(|()| String::new())?,
            Class::Revoke => revoke(cluster, *victim).await?,
            other => bail!("{other:?} is no matter of processes"),
        };
        let has_said = matches!(fault.class, Class::Zygote | Class::Machines | Class::Memory);
        done.notes.insert(*victim, if has_said { said } else { pid });
    }
    if fault.class == Class::Clock {
        let off = [-7200, -900, 900, 7200][fault.strength as usize % 4];
        let clock = BTreeMap::from([("FARFORK_TEST_CLOCK_SECONDS".to_owned(), format!("{off}"))]);
        // One that has not ended yet is not started again.
        ends(cluster, fault.victims[0], &done.notes[&fault.victims[0]]).await?;
        // It may be that the node can talk to nobody: nobody waits for it.
        let starting = cluster.starting(&clock)?;
        let began = Instant::now();
        while cluster.pid(fault.victims[0]).await.is_none_or(|pid| done.notes[&fault.victims[0]] == pid.to_string()) {
            ensure!(began.elapsed() < STARTED_WITHIN, "a node with a wrong clock does not start");
            sleep(Duration::from_millis(50)).await;
        }
        sleep(fault.lasts()).await;
        drop(starting);
    }
    Ok(done)
}

/// For the pager's thread, or for one task of each image that it fetches.
fn panic_signal(fault: &Fault) -> &'static str {
    if fault.strength.is_multiple_of(2) { "USR1" } else { "USR2" }
}

/// Whether a fault has found something to harm. One that takes only an instant is done again if it has not.
pub(super) async fn has_struck(fault: &Fault, cluster: &Cluster, done: &mut Done) -> Result<bool> {
    let victim = fault.victims[0];
    let note = done.notes.get(&victim).context("it was never done")?;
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
            let pid = cluster.pid(victim).await.context("it was never started")?.to_string();
            cluster.hosts[victim].shell.run(&format!("{GROUP}{RUN_SHORTER}"), &[&pid]).await?;
            false
        }
        _ => true,
    })
}

/// Whether any of the nodes that suffer has logged these words since the fault began.
fn have_logged(cluster: &Cluster, done: &Done, words: &str) -> Result<bool> {
    done.log_lengths.iter().try_fold(false, |have, (victim, length)| Ok(have || has_logged(cluster, *victim, *length, words)?))
}

fn has_logged(cluster: &Cluster, victim: usize, after_bytes: u64, words: &str) -> Result<bool> {
    let (mut log, mut since) = (cluster.log(victim)?, Vec::new());
    log.seek(SeekFrom::Start(after_bytes))?;
    log.read_to_end(&mut since)?;
    Ok(String::from_utf8_lossy(&since).contains(words))
}

/// How often a node was refused memory, beyond the times `before`.
async fn refused_memory(cluster: &Cluster, victim: usize, before: &str) -> Result<String> {
    let pid = cluster.pid(victim).await.context("it was not started again")?.to_string();
    cluster.hosts[victim].shell.run(&format!("{HAVE_ENOUGH}{GROUP}{REFUSED}"), &[&pid, before]).await
}

pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Done) -> Result<String> {
    let mut said = Vec::new();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let note = done.notes.get(victim).context("it was never done")?;
        said.push(match fault.class {
            Class::Pause => {
                let state = host.shell.run(STATE, &[note]).await?;
                host.shell.run(GO_ON, &[note]).await?;
                ensure!(state == "T", "{} was not stopped but {state:?}", host.name);
                format!("{} stood still", host.name)
            }
            Class::Zygote | Class::Machines => {
                ensure!(!note.is_empty(), "{} had no such process", host.name);
                format!("{} lost {} processes", host.name, note.split_whitespace().count())
            }
            Class::Memory => {
                host.shell.run(RAISE_LIMIT, &[&host.data.to_string_lossy()]).await?;
                let refused = refused_memory(cluster, *victim, note).await?;
                ensure!(refused != "0", "{} had enough memory", host.name);
                format!("{} was refused memory {refused} times", host.name)
            }
            Class::Clock => {
                let off = end_if_clock_is_off(cluster, *victim).await?;
                ensure!(!off.is_empty(), "the clock of {} was right", host.name);
                format!("the clock of {} was {off} s off", host.name)
            }
            Class::Pager => {
                ensure!(have_logged(cluster, done, HAS_PANICKED)?, "the pager of {} had nothing to fetch", host.name);
                format!("the pager of {} panicked", host.name)
            }
            Class::Lies => {
                host.shell.run(BE_HONEST, &[note]).await?;
                ensure!(have_logged(cluster, done, HAS_LIED)?, "nobody read memory of {}", host.name);
                let has_lied = has_logged(cluster, *victim, done.log_lengths[victim], HAS_LIED)?;
                format!("{} {}", host.name, if has_lied { "lied" } else { "was not asked" })
            }
            Class::Wipe => {
                see_out(cluster).await?;
                format!("{} lost its data", host.name)
            }
            Class::Revoke => {
                see_out(cluster).await?;
                format!("{} was shut out", host.name)
            }
            _ => {
                ends(cluster, *victim, note).await?;
                format!("{} ended", host.name)
            }
        });
    }
    Ok(said.join(", "))
}

pub(super) async fn restore(cluster: &Cluster) -> Result<()> {
    for (index, host) in cluster.hosts.iter().enumerate() {
        host.shell.run(RAISE_LIMIT, &[&host.data.to_string_lossy()]).await?;
        if let Some(pid) = cluster.pid(index).await.map(|pid| pid.to_string()) {
            host.shell.run(GO_ON, &[&pid]).await?;
            if cluster.is_test_build {
                // Any other would end at this signal.
                host.shell.run(BE_HONEST, &[&pid]).await?;
                end_if_clock_is_off(cluster, index).await?;
            }
        }
    }
    see_out(cluster).await
}

/// Ends a node that was started with a wrong clock. Returns by how many seconds that was off, or nothing.
async fn end_if_clock_is_off(cluster: &Cluster, node: usize) -> Result<String> {
    let (shell, pid) = (&cluster.hosts[node].shell, cluster.pid(node).await.context("it was never started")?.to_string());
    let off = shell.run(CLOCK, &[&pid]).await?;
    if !off.is_empty() {
        shell.run(KILL, &[&pid]).await?;
        ends(cluster, node, &pid).await?;
    }
    Ok(off)
}

/// Takes the node that is leaving out of the cluster, and its data with it, so that it can join anew.
async fn see_out(cluster: &Cluster) -> Result<()> {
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

/// Ends nodes that could not write the cluster's log: they take no part in decisions until somebody starts them again.
pub(super) async fn end_stopped(cluster: &Cluster) -> Result<()> {
    for (index, host) in cluster.hosts.iter().enumerate() {
        let asked = timeout(ANSWER_WITHIN, host.client.get::<ClusterAnswer>("/v1/cluster")).await;
        let Ok(Err(error)) = asked else { continue };
        if let (true, Some(pid)) = (error.body().code == "LOG_FAILED", cluster.pid(index).await) {
            host.shell.run(TERMINATE, &[&pid.to_string()]).await?;
            ends(cluster, index, &pid.to_string()).await?;
        }
    }
    Ok(())
}

/// Waits until a process has ended that was told to.
async fn ends(cluster: &Cluster, victim: usize, pid: &str) -> Result<()> {
    let (began, host) = (Instant::now(), &cluster.hosts[victim]);
    while !host.shell.run(STATE, &[pid]).await?.is_empty() {
        ensure!(began.elapsed() < Duration::from_secs(30), "{} has not ended", host.name);
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn revoke(cluster: &Cluster, victim: usize) -> Result<String> {
    let path = format!("/v1/nodes/{}/revoke", cluster.hosts[victim].name);
    by_another(cluster, victim, async |client| client.post::<ClusterAnswer>(&path, &()).await).await?;
    Ok(String::new())
}

/// Has the others forget a node that will not come back as it was.
async fn remove(cluster: &Cluster, victim: usize) -> Result<()> {
    let path = format!("/v1/nodes/{}", cluster.hosts[victim].name);
    by_another(cluster, victim, async |client| client.delete::<ClusterAnswer>(&path).await).await
}

/// Asks the others in turn until one has done it. That a node is not there is as good.
async fn by_another<T>(
    cluster: &Cluster,
    victim: usize,
    ask: impl AsyncFn(&api::client::Client) -> Result<T, ClientError>,
) -> Result<()> {
    let began = Instant::now();
    let mut others = cluster.hosts.iter().enumerate().filter(|(index, _)| *index != victim).cycle();
    loop {
        let (_, other) = others.next().context("a cluster of one has no other")?;
        let error = match timeout(ANSWER_WITHIN, ask(&other.client)).await {
            Ok(Ok(_) | Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. })) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        ensure!(began.elapsed() < REMOVED_WITHIN, "{} cannot be removed: {error}", cluster.hosts[victim].name);
        sleep(Duration::from_millis(100)).await;
    }
}
