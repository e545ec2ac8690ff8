//! A cluster of one's own: `farfork up`, and for each node's data a file system of its own, which can be full, stuck, broken or
//! lose what was not synced.
//!
//! ```text
//! DIRECTORY/up/            what `farfork up` made
//!   node-1/data            the mount point of node-1.ext4
//! DIRECTORY/node-1.ext4    a sparse file
//! ```

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;
use tempfile::TempDir;

use crate::cluster::{Cluster, GUEST_NETWORK, is_test_build};
use crate::shell::Shell;

/// Moves a data directory onto a disk of its own, and prints its device.
const ONTO_DISK: &str = r#"
image=$1 data=$2 size=$3
truncate -s "$size" "$image"
# Nothing is kept back for root, who runs the nodes.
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
# What is copied here is no test of the program.
sync -f "$data"
"#;

/// Set once this program has a mount namespace of its own.
const HAS_OWN_MOUNTS: &str = "FARFORK_CHAOS_HAS_OWN_MOUNTS";

/// Begins this program anew in a mount namespace of its own, where it may have one. Any container that starts on the host would
/// otherwise keep a copy of the disks' mounts, and a disk that has lost power could not recover.
pub(crate) fn keep_mounts_private() -> Result<()> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "slave", "--"]).env(HAS_OWN_MOUNTS, "1");
        command
    };
    if std::env::var_os(HAS_OWN_MOUNTS).is_some() || !unshare().arg("true").output().is_ok_and(|ran| ran.status.success()) {
        return Ok(());
    }
    Err(unshare().arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec()).context("unshare cannot be run")
}

/// Removes the cluster with all of its processes, mounts and files when it is dropped.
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
    /// Brings up a cluster of `count` nodes below `directory`, by the program `first`; nodes that are started again run `program`.
    pub(crate) async fn make(
        first: &Path,
        program: &Path,
        directory: &Path,
        count: u8,
        disk: &str,
        environment: BTreeMap<String, String>,
    ) -> Result<(Self, Cluster)> {
        let directory = tempfile::Builder::new().prefix("farfork-chaos-").tempdir_in(directory);
        let directory = directory.context("there is no place for a cluster; name one with --directory")?;
        let mut own = Self { directory, program: first.to_owned(), disks: Vec::new() };
        own.up(&["up", "--nodes", &count.to_string()], &environment)?;
        let mut cluster = Cluster::of_up(program, &own.place(), environment).await?;
        // Any other build would end at the signals that ask for faults.
        cluster.is_test_build &= is_test_build(first)?;
        let here = Shell::Here { namespace: None };
        let has_loop_devices = here.run("command -v mkfs.ext4 && losetup --find", &[]).await;
        if let Err(error) = &has_loop_devices {
            println!("nodes have no disks of their own: {error:#}");
        }
        if cluster.is_isolated() && geteuid().is_root() && has_loop_devices.is_ok() {
            own.up(&["down"], &cluster.environment)?;
            own.put_on_disks(&cluster, disk).await?;
            // An older program may not know the variable.
            if first == program && Path::new("/dev/net/tun").exists() {
                cluster.environment.insert(GUEST_NETWORK.to_owned(), "10.90.0.0/24".to_owned());
            }
            own.up(&["up"], &cluster.environment)?;
        }
        own.program = program.to_owned();
        Ok((own, cluster))
    }

    fn place(&self) -> PathBuf {
        self.directory.path().join("up")
    }

    async fn put_on_disks(&mut self, cluster: &Cluster, size: &str) -> Result<()> {
        for host in &cluster.hosts {
            let image = self.directory.path().join(format!("{}.ext4", host.name));
            // Before it is mounted, so that it is unmounted however far this comes.
            self.disks.push(Disk { mounted_at: host.data.clone(), device: None });
            let here = Shell::Here { namespace: None };
            let (image, data) = (image.to_string_lossy(), host.data.to_string_lossy());
            let device = here.run(ONTO_DISK, &[&image, &data, size]).await.context("a disk for a node cannot be made")?;
            self.disks.last_mut().context("it was just added")?.device = Some(device);
        }
        Ok(())
    }

    fn up(&self, arguments: &[&str], environment: &BTreeMap<String, String>) -> Result<()> {
        let mut command = Command::new(&self.program);
        command.args(arguments).arg("--data").arg(self.place()).envs(environment);
        let output = command.stdin(Stdio::null()).output();
        let output = output.with_context(|| format!("{} cannot be run", self.program.display()))?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`farfork {}` failed: {}", arguments.join(" "), said.trim());
        Ok(())
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        let left = |error| eprintln!("something is left in {}: {error}", self.place().display());
        self.up(&["down"], &BTreeMap::new()).unwrap_or_else(left);
        let run = |command: &mut Command| {
            let status = command.stderr(Stdio::null()).status();
            status.map(drop).unwrap_or_else(|error| eprintln!("a disk is left in {}: {error}", self.place().display()));
        };
        for Disk { mounted_at, device } in &self.disks {
            // Lazily: a worker may take a moment to end. The device goes once nobody has it open.
            run(Command::new("umount").arg("--lazy").arg(mounted_at));
            device.iter().for_each(|device| run(Command::new("losetup").arg("--detach").arg(device)));
        }
        self.up(&["down", "--purge"], &BTreeMap::new()).unwrap_or_else(left);
    }
}
