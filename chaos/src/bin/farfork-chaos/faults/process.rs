//! Processes that end, stop or run short; and nodes that lose their data or their certificate.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::ClientError;
use api::wire::ClusterAnswer;
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::{Class, Done, Fault};
use crate::cluster::{ANSWER_WITHIN, Cluster};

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
/// Prints `T` for a stopped process, and nothing for one that has ended.
const STATE: &str = r#"ps -o state= -p "$1" | grep -v Z || true"#;
/// The zygote is the node's only child, and forks all machines. Prints whom it killed.
const KILL_ZYGOTE: &str = r#"
zygote=$(pgrep -P "$1")
kill -KILL $zygote
echo $zygote
"#;
const KILL_MACHINES: &str = r#"
for machine in $(pgrep -P "$(pgrep -P "$1")" | awk 'NR % 2'); do kill -KILL "$machine" && echo "$machine"; done
"#;
const WIPE: &str = r#"
kill -KILL "$2" 2>/dev/null || true
find "$1" -mindepth 1 -delete
"#;
/// Where the memory of a node and of all its machines is counted, with control groups of either version.
const GROUP: &str = r#"
group=$(sed -n 's/^[0-9]*:memory://p' "/proc/$1/cgroup")
if [ -n "$group" ]; then
    group=/sys/fs/cgroup/memory${group%/*} limit=memory.limit_in_bytes usage=memory.usage_in_bytes
    refused() { cat "$group/memory.failcnt"; }
else
    group=/sys/fs/cgroup$(sed -n 's/^0:://p' "/proc/$1/cgroup")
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
/// Gives the node with the data `$1` its limit back. That is its group's, which may outlive it.
const RAISE_LIMIT: &str = r#"
if read -r limit before < "$1/farfork-chaos-memory"; then echo "$before" > "$limit" || true; fi 2>/dev/null
rm -f "$1/farfork-chaos-memory" 2>/dev/null || true
"#;
/// Prints how often the node `$1` was refused memory since it was `$2` times.
const HAVE_ENOUGH: &str = r#"
[ -e "/proc/$1" ] || { echo 1; exit; }
"#;
const REFUSED: &str = r#"echo $(($(refused) - $2))"#;

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Done> {
    let mut done = Done::default();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let pid = cluster.pid(*victim).await.context("it was never started")?.to_string();
        let said = match fault.class {
            Class::Kill | Class::KillAll | Class::Clock => host.shell.run(KILL, &[&pid]).await?,
            Class::Restart => host.shell.run(TERMINATE, &[&pid]).await?,
            Class::Pause => host.shell.run(PAUSE, &[&pid]).await?,
            Class::Zygote => host.shell.run(KILL_ZYGOTE, &[&pid]).await?,
            Class::Machines => host.shell.run(KILL_MACHINES, &[&pid]).await?,
            Class::Pager => {
                let signal = if fault.strength.is_multiple_of(2) { "USR1" } else { "USR2" };
                host.shell.run(PANIC, &[&pid, signal]).await?
            }
            Class::Lies => host.shell.run(LIE, &[&pid]).await?,
            Class::Memory => {
                let spare = (u64::from(fault.strength) << 14).to_string();
                host.shell.run(&format!("{GROUP}{RUN_SHORT}"), &[&pid, &spare, &host.data.to_string_lossy()]).await?
            }
            Class::Wipe => host.shell.run(WIPE, &[&host.data.to_string_lossy(), &pid]).await?,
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

pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Done) -> Result<String> {
    let mut said = Vec::new();
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let note = done.notes.get(victim).context("it was never done")?;
        let now = async || cluster.pid(*victim).await.context("it was not started again").map(|pid| pid.to_string());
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
                let refused = host.shell.run(&format!("{HAVE_ENOUGH}{GROUP}{REFUSED}"), &[&now().await?, note]).await?;
                ensure!(refused != "0", "{} had enough memory", host.name);
                format!("{} was refused memory {refused} times", host.name)
            }
            Class::Clock => {
                let read = r#"tr '\0' '\n' < "/proc/$1/environ" | sed -n 's/^FARFORK_TEST_CLOCK_SECONDS=//p'"#;
                let now = now().await?;
                let off = host.shell.run(read, &[&now]).await?;
                host.shell.run(KILL, &[&now]).await?;
                ensure!(!off.is_empty(), "the clock of {} was right", host.name);
                format!("the clock of {} was {off} s off", host.name)
            }
            Class::Pager => format!("{} was told", host.name),
            Class::Lies => {
                host.shell.run(BE_HONEST, &[note]).await?;
                format!("{} lied", host.name)
            }
            Class::Wipe => {
                remove(cluster, *victim).await?;
                format!("{} lost its data", host.name)
            }
            Class::Revoke => {
                host.shell.run(WIPE, &[&host.data.to_string_lossy(), note]).await?;
                remove(cluster, *victim).await?;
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
            }
        }
    }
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
