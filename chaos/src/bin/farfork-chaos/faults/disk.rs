//! Disk faults (full, slow, stuck, broken) and power loss, on file systems that hold only a node's data.

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;

use super::{Class, Fault, Injected};
use crate::cluster::{Cluster, Host};

/// Succeeds if the directory `$1` is an ext4 mount point and the required tools are installed.
const IS_MOUNTED: &str = r#"
command -v perl fsfreeze findmnt >/dev/null
[ "$(findmnt -no FSTYPE -M "$1")" = ext4 ]
"#;
/// Shell script that fills the file system with `fallocate`, and then uses `dd` to take any space that the node has freed
/// meanwhile. It fails unless a write has found the disk full.
const FILL: &str = r#"
free=$(df --output=avail -B1 "$1" | tail -1)
fallocate -l "$free" "$1/farfork-chaos.fill" 2>/dev/null || true
LC_ALL=C dd if=/dev/zero of="$1/farfork-chaos.rest" bs=4096 2>&1 | grep -q 'No space left'
"#;
/// Freezes the file system for `$2` seconds, or until it is thawed. Prints the PID of a process that attempts a write.
const FREEZE: &str = r#"
fsfreeze -f "$1"
(sleep "$2"; fsfreeze -u "$1") >/dev/null 2>&1 &
(echo > "$1/farfork-chaos.try") >/dev/null 2>&1 &
echo $!
"#;
/// Freezes the file system `$2` times for `$3` seconds each, with short breaks. Prints how many writes had to wait.
const STUTTER: &str = r#"
waited=0
for turn in $(seq "$2"); do
    fsfreeze -f "$1"
    (echo > "$1/farfork-chaos.try") >/dev/null 2>&1 &
    sleep "$3"
    [ -e "$1/farfork-chaos.try" ] || waited=$((waited + 1))
    fsfreeze -u "$1"
    wait
    rm -f "$1/farfork-chaos.try"
    sleep 0.01
done
echo "$waited"
"#;
const IS_STUCK: &str = r#"kill -0 "$1" && echo yes"#;
const THAW: &str = r#"fsfreeze -u "$1" 2>/dev/null || true"#;
const FREE_SPACE: &str = r#"rm -f "$1"/farfork-chaos.*"#;
/// Shuts the file system down (FS_IOC_SHUTDOWN): unsynced data is lost, and every operation fails. Kills the process `$2`, if
/// given.
const SHUT_DOWN: &str = r#"
perl -e 'my $how = pack("L", 2); open(my $place, "<", $ARGV[0]) or die "$ARGV[0]: $!\n";
ioctl($place, 0x8004587d, $how) or die "$ARGV[0]: $!\n"' "$1"
[ -z "${2-}" ] || kill -KILL "$2"
"#;
/// Kills the node `$2` if it is running, and remounts the file system, which recovers from its journal as after a power loss.
/// Retries, because `mount` returns the shut-down file system while another mount namespace still has a copy of the mount.
const REMOUNT: &str = r#"
kill -KILL "$2" 2>/dev/null || true
device=$(findmnt -no SOURCE -M "$1")
for try in $(seq 200); do
    if ! findmnt -M "$1" >/dev/null || umount "$1" 2>/dev/null; then
        mount "$device" "$1" && echo 2>/dev/null > "$1/farfork-chaos.try" && exec rm "$1/farfork-chaos.try"
    fi
    sleep 0.1
done
echo "$device is still in use, probably by a new container: stop the container, then mount the device at $1" >&2
exit 1
"#;
const WRITE_FAILS: &str = r#"if echo 2>/dev/null > "$1/farfork-chaos.try"; then rm "$1/farfork-chaos.try"; else echo yes; fi"#;
/// Maximum time in seconds that a disk stays frozen if the fault is never undone.
const FREEZE_TIMEOUT_S: &str = "10";

pub(super) async fn why_unsupported(cluster: &Cluster) -> Result<Option<String>> {
    for host in &cluster.hosts {
        if host.shell.run(IS_MOUNTED, &[&data(host)]).await.is_err() {
            return Ok(Some(format!(
                "the data directory of {} is not a separate ext4 file system, or perl or util-linux is missing",
                host.name
            )));
        }
    }
    Ok(None)
}

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Injected> {
    let each = fault.victims.iter().map(async |victim| {
        let host = &cluster.hosts[*victim];
        let data = data(host);
        let pid = cluster.pid(*victim).await.context("the node was never started")?.to_string();
        let text = match fault.class {
            Class::DiskFull => host.shell.run(FILL, &[&data]).await?,
            Class::DiskStuck => return Ok((*victim, host.shell.run(FREEZE, &[&data, FREEZE_TIMEOUT_S]).await?)),
            Class::DiskSlow => {
                let delay_ms = 100 + 4 * u64::from(fault.strength);
                let (turns, seconds) = (fault.lasts_ms.div_ceil(delay_ms).to_string(), format!("0.{delay_ms}"));
                return Ok((*victim, host.shell.run(STUTTER, &[&data, &turns, &seconds]).await?));
            }
            Class::DiskBroken => host.shell.run(SHUT_DOWN, &[&data]).await?,
            Class::Power | Class::PowerAll => host.shell.run(SHUT_DOWN, &[&data, &pid]).await?,
            other => bail!("{other:?} is not a disk fault"),
        };
        drop(text);
        anyhow::Ok((*victim, pid))
    });
    // Inject on all hosts at once, as in a real power loss.
    Ok(Injected { notes: try_join_all(each).await?.into_iter().collect(), ..Injected::default() })
}

pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Injected) -> Result<String> {
    if fault.class == Class::DiskSlow {
        let waited = done.notes.get(&fault.victims[0]).filter(|waited| *waited != "0").context("no write had to wait")?;
        return Ok(format!("the disk delayed writes {waited} times"));
    }
    let mut affected = 0;
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let data = data(host);
        let pid = done.notes.get(victim).context("the fault was never injected")?;
        let probe = match fault.class {
            Class::DiskStuck => host.shell.run(IS_STUCK, &[pid]).await,
            // `FILL` has seen a write fail. By now the node may have made room by collecting garbage.
            Class::DiskFull => Ok("yes".to_owned()),
            _ => host.shell.run(WRITE_FAILS, &[&data]).await,
        };
        affected += usize::from(probe.is_ok_and(|text| text == "yes"));
        match fault.class {
            Class::DiskStuck => drop(host.shell.run(THAW, &[&data]).await?),
            Class::DiskFull => {}
            _ => drop(host.shell.run(REMOUNT, &[&data, pid]).await?),
        }
        host.shell.run(FREE_SPACE, &[&data]).await?;
    }
    if affected < fault.victims.len() {
        bail!("the disk fault made writes fail on only {affected} of {} target disks", fault.victims.len());
    }
    Ok(format!("{affected} disks failed or blocked a write"))
}

pub(super) async fn restore(cluster: &Cluster) -> Result<()> {
    if why_unsupported(cluster).await?.is_some() {
        return Ok(());
    }
    for (index, host) in cluster.hosts.iter().enumerate() {
        let data = data(host);
        host.shell.run(THAW, &[&data]).await?;
        host.shell.run(FREE_SPACE, &[&data]).await?;
        if host.shell.run(WRITE_FAILS, &[&data]).await? == "yes" {
            let pid = cluster.pid(index).await.map(|pid| pid.to_string()).unwrap_or_default();
            host.shell.run(REMOUNT, &[&data, &pid]).await?;
        }
    }
    Ok(())
}

fn data(host: &Host) -> String {
    host.data.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::Shell;

    /// Runs the scripts `$2` and `$3` on a new disk in `$1`, while another namespace holds a copy of the mount for two seconds.
    const HELD: &str = r#"
truncate -s 16M "$1/image"; mkfs.ext4 -q "$1/image"; mkdir "$1/data"
device=$(losetup --find --show "$1/image")
trap 'losetup --detach "$device"' EXIT
mount "$device" "$1/data"
unshare --mount sh -c 'sleep 2 >/dev/null 2>&1 </dev/null &'
sh -euc "$2" sh "$1/data"
sh -euc "$3" sh "$1/data" ""
echo works > "$1/data/file"; cat "$1/data/file"
"#;

    #[tokio::test]
    async fn disk_recovers_while_another_mount_namespace_holds_it() {
        let (here, place) = (Shell::Here { namespace: None }, tempfile::tempdir().unwrap());
        if !rustix::process::geteuid().is_root() || here.run("command -v mkfs.ext4 && losetup --find", &[]).await.is_err() {
            return println!("SKIPPED: this takes root and loop devices");
        }
        let arguments = [HELD, "sh", place.path().to_str().unwrap(), SHUT_DOWN, REMOUNT];
        assert_eq!(here.run(r#"unshare --mount sh -euc "$@""#, &arguments).await.unwrap(), "works");
    }
}
