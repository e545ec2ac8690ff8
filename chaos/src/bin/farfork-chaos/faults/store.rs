//! Faults of a node's store: corrupt packs, a kill during garbage collection, and a bucket that fails.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::wire::{CollectAnswer, ScrubAnswer};
use chaos::proxy::{Behavior, Proxy};
use tokio::time::{sleep, timeout};

use super::process::{KILL, RESUME, wait_for_exit};
use super::{Class, Fault, Injected};
use crate::cluster::{Cluster, Starter};

/// Time for a response to arrive that a node sent just before it was paused.
const RESPONSE_DELAY: Duration = Duration::from_millis(200);

/// Overwrites `$2` places of 512 bytes in each pack of the data directory `$1`. `$3` shifts the places.
const DAMAGE: &str = r#"
for pack in "$1"/store/*/packs/*.pack; do
    # The collector may delete a pack at any time.
    blocks=$(($(stat -c %s "$pack" 2>/dev/null || echo 0) / 512))
    [ "$blocks" -gt 0 ] || continue
    for place in $(seq "$2"); do
        at=$(((blocks * place / $2 + $3 * 37) % blocks))
        dd if=/dev/urandom of="$pack" bs=512 count=1 seek="$at" conv=notrunc,nocreat 2>/dev/null || true
    done
done
"#;
const LIST_PACKS: &str = r#"set -- "$1"/store/*/packs/*.pack; echo "$*""#;
/// Waits until the packs of the data directory `$1` differ from the list `$2`, counts to `$4`, and pauses the process `$3`. It uses
/// only builtins, because a collection may be over in milliseconds.
const PAUSE_ON_CHANGE: &str = r#"
data=$1 before=$2 node=$3 count=$4
while set -- "$data"/store/*/packs/*.pack; [ "$*" = "$before" ]; do :; done
while [ "$count" -gt 0 ]; do count=$((count - 1)); done
kill -STOP "$node"
"#;

pub(super) async fn why_unsupported(class: Class, cluster: &Cluster) -> Result<Option<String>> {
    if class == Class::KillInGc && matches!(cluster.starter, Starter::Services) {
        return Ok(Some("a collection is too short to interrupt over ssh".to_owned()));
    }
    if matches!(class, Class::BucketDown | Class::BucketLies) && cluster.bucket.is_none() {
        return Ok(Some("needs --new with --bucket".to_owned()));
    }
    Ok((!cluster.all_have_stores().await?).then(|| "a node runs a release without a store".to_owned()))
}

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Injected> {
    let victim = fault.victims[0];
    let note = match fault.class {
        Class::PackCorrupt => {
            let before = corrupt_records(cluster, victim).await?;
            corrupt_packs(fault, cluster).await?;
            Some(before.to_string())
        }
        Class::KillInGc => kill_in_collection(fault, cluster).await?,
        Class::BucketDown | Class::BucketLies => {
            let before = proxy(cluster)?.faults();
            proxy(cluster)?.set(if fault.class == Class::BucketDown { Behavior::Down } else { Behavior::Corrupt });
            if fault.corrupts_packs() {
                // The node reads from the bucket only what it lacks, and the scrub makes it look for all of that.
                corrupt_packs(fault, cluster).await?;
                cluster.scrub(victim).await?;
            }
            Some(before.to_string())
        }
        other => bail!("{other:?} is not a store fault"),
    };
    Ok(Injected { notes: note.map(|note| (victim, note)).into_iter().collect(), ..Injected::default() })
}

async fn corrupt_packs(fault: &Fault, cluster: &Cluster) -> Result<()> {
    let host = &cluster.hosts[fault.victims[0]];
    let (places, shift) = ((1 + fault.strength / 4).to_string(), fault.strength.to_string());
    host.shell.run(DAMAGE, &[&host.data.to_string_lossy(), &places, &shift]).await.map(drop)
}

/// Starts a collection, and kills the node once its packs change. Returns its PID, or `None` if the collection finished first.
async fn kill_in_collection(fault: &Fault, cluster: &Cluster) -> Result<Option<String>> {
    let host = &cluster.hosts[fault.victims[0]];
    let pid = cluster.pid(fault.victims[0]).await.context("the node was never started")?.to_string();
    let (data, count) = (host.data.to_string_lossy(), (fault.strength * 20).to_string());
    let packs = host.shell.run(LIST_PACKS, &[&data]).await?;
    let arguments = [&*data, packs.as_str(), pid.as_str(), count.as_str()];
    let mut collection = pin!(async {
        // Let the script start first.
        sleep(Duration::from_millis(30)).await;
        host.client.post::<CollectAnswer>("/v1/store/gc", &()).await
    });
    let is_interrupted = tokio::select! {
        paused = host.shell.run(PAUSE_ON_CHANGE, &arguments) => {
            paused?;
            timeout(RESPONSE_DELAY, &mut collection).await.is_err()
        }
        _ = &mut collection => false,
    };
    host.shell.run(if is_interrupted { KILL } else { RESUME }, &[&pid]).await?;
    Ok(is_interrupted.then_some(pid))
}

/// Whether the fault has had an effect. If a collection finished too soon, this starts another.
pub(super) async fn has_taken_effect(fault: &Fault, cluster: &Cluster, done: &mut Injected) -> Result<bool> {
    if done.notes.is_empty() {
        *done = inject(fault, cluster).await?;
    }
    Ok(match (fault.class, done.notes.get(&fault.victims[0])) {
        (Class::BucketDown | Class::BucketLies, Some(before)) => proxy(cluster)?.faults() > before.parse::<u64>()?,
        (_, note) => note.is_some(),
    })
}

/// Undoes the fault. The checks after the round report any damage that a scrub has not repaired.
pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Injected) -> Result<String> {
    restore(cluster);
    let victim = fault.victims[0];
    let name = &cluster.hosts[victim].name;
    let note = done.notes.get(&victim).context("every collection finished before the node was killed")?;
    match fault.class {
        Class::KillInGc => {
            wait_for_exit(cluster, victim, note).await?;
            Ok(format!("{name} was killed during a collection"))
        }
        Class::PackCorrupt => {
            let by_reads = corrupt_records(cluster, victim).await?.saturating_sub(note.parse()?);
            let ScrubAnswer { corrupt_records: by_scrub, repaired, .. } = cluster.scrub(victim).await?;
            ensure!(by_reads + by_scrub > 0, "{name} found no corrupt record");
            Ok(format!(
                "reads found {by_reads} corrupt records; a scrub found {by_scrub} and repaired {} images",
                repaired.len()
            ))
        }
        _ => {
            if fault.corrupts_packs() {
                cluster.scrub(victim).await?;
            }
            let faults = proxy(cluster)?.faults().saturating_sub(note.parse()?);
            ensure!(faults > 0, "no node used the bucket");
            Ok(format!("{faults} {}", if fault.class == Class::BucketDown { "connections closed" } else { "bytes corrupted" }))
        }
    }
}

pub(super) fn restore(cluster: &Cluster) {
    if let Some(bucket) = &cluster.bucket {
        bucket.proxy.set(Behavior::Pass);
    }
}

fn proxy(cluster: &Cluster) -> Result<&Proxy> {
    Ok(&cluster.bucket.as_ref().context("the cluster has no bucket")?.proxy)
}

async fn corrupt_records(cluster: &Cluster, host: usize) -> Result<u64> {
    let totals = cluster.store(host).await?.and_then(|store| store.totals);
    Ok(totals.context("the node reports no totals of its store")?.corrupt_records)
}
