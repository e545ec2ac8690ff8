//! A temporary cluster, started by `farfork up`. Each node's data is on its own file system, which can be filled, frozen,
//! broken or made to lose unsynced data.
//!
//! ```text
//! DIRECTORY/up/            data directory of `farfork up`
//!   node-1/data            the mount point of node-1.ext4
//! DIRECTORY/node-1.ext4    a sparse file
//! ```

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use chaos::launcher::LocalCluster;
use rustix::process::geteuid;
use tempfile::TempDir;

use crate::cluster::{Cluster, GUEST_NETWORK};
use crate::shell::Shell;

/// Moves a data directory onto its own loop device, and prints the device.
const MOVE_TO_DISK: &str = r#"
image=$1 data=$2 size=$3
truncate -s "$size" "$image"
# Reserve no blocks for root, because the nodes run as root.
mkfs.ext4 -q -m 0 "$image"
mv "$data" "$data.before"
mkdir -m 700 "$data"
device=$(losetup --find --show "$image")
echo "$device"
mount "$device" "$data"
rmdir "$data/lost+found"
chmod 700 "$data"
cp -a "$data.before/." "$data/"
rm -rf "$data.before"
# Sync, so that a power loss does not affect this copy.
sync -f "$data"
"#;

/// Environment variable that is set once this program runs in its own namespaces.
const HAS_OWN_NAMESPACES: &str = "FARFORK_CHAOS_HAS_OWN_NAMESPACES";

/// Re-executes this program in its own mount and network namespaces, if permitted. Otherwise the guests' interfaces would be
/// the host's, and any container that starts on the host would keep a copy of the disks' mounts, so that a disk could not
/// recover from a power loss.
pub(crate) fn enter_own_namespaces() -> Result<()> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--net", "--propagation", "slave", "--"]).env(HAS_OWN_NAMESPACES, "1");
        command.args(["sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"]);
        command
    };
    if std::env::var_os(HAS_OWN_NAMESPACES).is_some() || !unshare().arg("true").output().is_ok_and(|ran| ran.status.success()) {
        return Ok(());
    }
    Err(unshare().arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec()).context("failed to run unshare")
}

/// A temporary cluster. Dropping it removes all of its processes, mounts and files.
pub(crate) struct Own {
    directory: TempDir,
    program: PathBuf,
    disks: Vec<Disk>,
}

struct Disk {
    mounted_at: PathBuf,
    device: Option<String>,
}

impl Own {
    /// Starts a cluster of `count` nodes under `directory` with the farfork binary `program`.
    pub(crate) async fn make(
        program: &Path,
        directory: &Path,
        count: u8,
        disk: &str,
        environment: BTreeMap<String, String>,
    ) -> Result<(Self, Cluster)> {
        let directory = tempfile::Builder::new().prefix("farfork-chaos-").tempdir_in(directory);
        let directory = directory.context("failed to create the cluster's directory; choose another with --directory")?;
        let mut own = Self { directory, program: program.to_owned(), disks: Vec::new() };
        own.up(&["up", "--nodes", &count.to_string()], &environment)?;
        let mut cluster = Cluster::of_up(program, &own.place(), environment).await?;
        let here = Shell::Here { namespace: None };
        let has_loop_devices = here.run("command -v mkfs.ext4 && losetup --find", &[]).await;
        if let Err(error) = &has_loop_devices {
            println!("cannot give the nodes separate disks: {error:#}");
        }
        if cluster.is_isolated() && geteuid().is_root() && has_loop_devices.is_ok() {
            own.up(&["down"], &cluster.environment)?;
            own.put_on_disks(&cluster, disk).await?;
            if Path::new("/dev/net/tun").exists() {
                cluster.environment.insert(GUEST_NETWORK.to_owned(), "10.90.0.0/20".to_owned());
            }
            own.up(&["up"], &cluster.environment)?;
        }
        Ok((own, cluster))
    }

    fn place(&self) -> PathBuf {
        self.directory.path().join("up")
    }

    async fn put_on_disks(&mut self, cluster: &Cluster, size: &str) -> Result<()> {
        for host in &cluster.hosts {
            let image = self.directory.path().join(format!("{}.ext4", host.name));
            // Record the disk before mounting it, so that it is unmounted even after a partial failure.
            self.disks.push(Disk { mounted_at: host.data.clone(), device: None });
            let here = Shell::Here { namespace: None };
            let (image, data) = (image.to_string_lossy(), host.data.to_string_lossy());
            let device = here.run(MOVE_TO_DISK, &[&image, &data, size]).await.context("failed to create a disk for a node")?;
            self.disks.last_mut().context("the list of disks is empty")?.device = Some(device);
        }
        Ok(())
    }

    fn up(&self, arguments: &[&str], environment: &BTreeMap<String, String>) -> Result<()> {
        let cluster = LocalCluster { directory: self.place(), config: self.directory.path().join("config.toml") };
        let output = cluster.command(&self.program, arguments).envs(environment).output();
        let output = output.with_context(|| format!("failed to run {}", self.program.display()))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`farfork {}` failed: {}", arguments.join(" "), stderr.trim());
        Ok(())
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        let left = |error| eprintln!("failed to clean up {}: {error}", self.place().display());
        self.up(&["down"], &BTreeMap::new()).unwrap_or_else(left);
        let run = |command: &mut Command| {
            let status = command.stderr(Stdio::null()).status();
            status
                .map(drop)
                .unwrap_or_else(|error| eprintln!("failed to remove a disk in {}: {error}", self.place().display()));
        };
        for Disk { mounted_at, device } in &self.disks {
            // Unmount lazily, because a worker may take a moment to exit. The device is detached once it is no longer open.
            run(Command::new("umount").arg("--lazy").arg(mounted_at));
            device.iter().for_each(|device| run(Command::new("losetup").arg("--detach").arg(device)));
        }
        self.up(&["down", "--purge"], &BTreeMap::new()).unwrap_or_else(left);
    }
}
