//! Disks that are full, stuck or broken, and power that is lost: of file systems that hold a node's data and nothing else.

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;

use super::{Class, Done, Fault};
use crate::cluster::{Cluster, Host};

/// Prints the mount point if the directory `$1` is one, and its file system can be shut down.
const IS_MOUNTED: &str = r#"
command -v perl fsfreeze findmnt >/dev/null
[ "$(findmnt -no FSTYPE -M "$1")" = ext4 ]
"#;
/// Takes all room. A node may have given some back until the last write.
const FILL: &str = r#"
free=$(df --output=avail -B1 "$1" | tail -1)
fallocate -l "$free" "$1/farfork-chaos.fill" 2>/dev/null || true
! dd if=/dev/zero of="$1/farfork-chaos.rest" bs=4096 2>/dev/null
"#;
/// No write comes back until `$2` seconds are over, or it is undone. Prints the process that tries one.
const FREEZE: &str = r#"
fsfreeze -f "$1"
(sleep "$2"; fsfreeze -u "$1") >/dev/null 2>&1 &
(echo > "$1/farfork-chaos.try") >/dev/null 2>&1 &
echo $!
"#;
const IS_STUCK: &str = r#"kill -0 "$1" && echo yes"#;
const THAW: &str = r#"fsfreeze -u "$1" 2>/dev/null || true"#;
const MAKE_ROOM: &str = r#"rm -f "$1"/farfork-chaos.*"#;
/// The file system writes nothing more, not even what waits in memory, and fails whatever it is asked for (FS_IOC_SHUTDOWN).
const SHUT_DOWN: &str = r#"
perl -e 'my $how = pack("L", 2); open(my $place, "<", $ARGV[0]) or die "$ARGV[0]: $!\n";
ioctl($place, 0x8004587d, $how) or die "$ARGV[0]: $!\n"' "$1"
[ -z "${2-}" ] || kill -KILL "$2"
"#;
/// Ends the node `$2`, if it runs, and has the file system recover from its journal as after a loss of power. While another mount
/// namespace has a copy of the mount, as any new one does, `mount` gives back the file system that was shut down.
const MOUNT_ANEW: &str = r#"
kill -KILL "$2" 2>/dev/null || true
device=$(findmnt -no SOURCE -M "$1")
for try in $(seq 200); do
    if ! findmnt -M "$1" >/dev/null || umount "$1" 2>/dev/null; then
        mount "$device" "$1" && echo 2>/dev/null > "$1/farfork-chaos.try" && exec rm "$1/farfork-chaos.try"
    fi
    sleep 0.1
done
echo "$device is still held, probably by a container that has started meanwhile: end that, and mount it at $1" >&2
exit 1
"#;
const FAILS: &str = r#"if echo 2>/dev/null > "$1/farfork-chaos.try"; then rm "$1/farfork-chaos.try"; else echo yes; fi"#;
/// The longest that a disk may be stuck, should nobody come to undo it.
const STUCK_AT_MOST_S: &str = "10";

pub(super) async fn impossible(cluster: &Cluster) -> Result<Option<String>> {
    for host in &cluster.hosts {
        if host.shell.run(IS_MOUNTED, &[&data(host)]).await.is_err() {
            return Ok(Some(format!(
                "the data of {} has no ext4 file system of its own, or perl or util-linux is missing",
                host.name
            )));
        }
    }
    Ok(None)
}

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Done> {
    let each = fault.victims.iter().map(async |victim| {
        let host = &cluster.hosts[*victim];
        let data = data(host);
        let pid = cluster.pid(*victim).await.context("it was never started")?.to_string();
        let said = match fault.class {
            Class::DiskFull => host.shell.run(FILL, &[&data]).await?,
            Class::DiskStuck => return Ok((*victim, host.shell.run(FREEZE, &[&data, STUCK_AT_MOST_S]).await?)),
            Class::DiskBroken => host.shell.run(SHUT_DOWN, &[&data]).await?,
            Class::Power | Class::PowerAll => host.shell.run(SHUT_DOWN, &[&data, &pid]).await?,
            other => bail!("{other:?} is no matter of disks"),
        };
        drop(said);
        anyhow::Ok((*victim, pid))
    });
    // All at once, as power is lost.
    Ok(Done { notes: try_join_all(each).await?.into_iter().collect(), ..Done::default() })
}

pub(super) async fn undo(fault: &Fault, cluster: &Cluster, done: &Done) -> Result<String> {
    let mut did = 0;
    for victim in &fault.victims {
        let host = &cluster.hosts[*victim];
        let data = data(host);
        let pid = done.notes.get(victim).context("it was never done")?;
        let is_so = match fault.class {
            Class::DiskStuck => host.shell.run(IS_STUCK, &[pid]).await,
            _ => host.shell.run(FAILS, &[&data]).await,
        };
        did += usize::from(is_so.is_ok_and(|said| said == "yes"));
        match fault.class {
            Class::DiskStuck => drop(host.shell.run(THAW, &[&data]).await?),
            Class::DiskFull => {}
            _ => drop(host.shell.run(MOUNT_ANEW, &[&data, pid]).await?),
        }
        host.shell.run(MAKE_ROOM, &[&data]).await?;
    }
    if did < fault.victims.len() {
        bail!("only {did} of {} disks failed a write", fault.victims.len());
    }
    Ok(format!("{did} disks failed or held up a write"))
}

pub(super) async fn restore(cluster: &Cluster) -> Result<()> {
    if impossible(cluster).await?.is_some() {
        return Ok(());
    }
    for (index, host) in cluster.hosts.iter().enumerate() {
        let data = data(host);
        host.shell.run(THAW, &[&data]).await?;
        host.shell.run(MAKE_ROOM, &[&data]).await?;
        if host.shell.run(FAILS, &[&data]).await? == "yes" {
            let pid = cluster.pid(index).await.map(|pid| pid.to_string()).unwrap_or_default();
            host.shell.run(MOUNT_ANEW, &[&data, &pid]).await?;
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

    /// Runs the scripts `$2` and `$3` on a new disk in `$1`, of whose mount another namespace has a copy for two seconds.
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
    async fn a_disk_recovers_although_another_mount_namespace_has_it_for_a_while() {
        let (here, place) = (Shell::Here { namespace: None }, tempfile::tempdir().unwrap());
        if !rustix::process::geteuid().is_root() || here.run("command -v mkfs.ext4 && losetup --find", &[]).await.is_err() {
            return println!("SKIPPED: this takes root and loop devices");
        }
        let arguments = [HELD, "sh", place.path().to_str().unwrap(), SHUT_DOWN, MOUNT_ANEW];
        assert_eq!(here.run(r#"unshare --mount sh -euc "$@""#, &arguments).await.unwrap(), "works");
    }
}
