//! The lab: Debian hosts to deploy to, each in namespaces with systemd as PID 1, sshd and its own address. All hosts live
//! inside one outer set of namespaces, which is isolated from other networks and disappears however the test exits.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::{FlockOperation, flock};
use serde_json::Value;

use crate::support::{CliOutput, eventually};

/// Environment variable that passes the lab directory to the test inside the lab's namespaces.
const INSIDE: &str = "FARFORK_TEST_LAB";
/// Address range reserved for network tests (RFC 2544).
const NETWORK: &str = "198.18.7";

/// Returns the directory where `make setup` stores the dependencies of the deployment tests.
pub(super) fn cache() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("farfork")
}

/// Runs a test in its own lab by re-executing the test binary. `name` must be the test's full path.
pub(super) fn inside(name: &str, test: impl FnOnce(&mut Lab)) {
    if let Some(directory) = std::env::var_os(INSIDE) {
        return test(&mut Lab::new(directory.into()));
    }
    if !rustix::process::geteuid().is_root() {
        return println!("SKIPPED: only root makes hosts to deploy to");
    }
    if !cache().join("hosts/bookworm").exists() || !cache().join("ansible").exists() {
        return println!("SKIPPED: there are no hosts to deploy to, or no Ansible: `make setup-deploy` gets them");
    }
    let place = LabDirectory::new();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation", "private"]);
    command.arg(std::env::current_exe().unwrap()).args(["--exact", name, "--nocapture"]).env(INSIDE, &place.directory);
    let status = command.status().unwrap();
    assert!(status.success(), "{name}, in its lab: {status}");
}

/// Resources of a lab outside its namespaces: files and cgroups.
struct LabDirectory {
    directory: PathBuf,
    _lock: File,
}

impl LabDirectory {
    fn new() -> Self {
        // Put the lab next to the cached Debian root file systems. Each host's root is an overlayfs mount, and other locations
        // may be on a file system that cannot be an upper layer.
        let all = cache().join("hosts");
        for entry in fs::read_dir(&all).unwrap().map(|entry| entry.unwrap().path()) {
            let lock = File::open(entry.join("lock"));
            // A lab directory whose lock is not held was left behind by a killed test, so remove it.
            if lock.is_ok_and(|lock| flock(lock, FlockOperation::NonBlockingLockExclusive).is_ok()) {
                Self::remove(&entry);
            }
        }
        let directory = tempfile::Builder::new().prefix("lab-").tempdir_in(all).unwrap().keep();
        let lock = File::create(directory.join("lock")).unwrap();
        flock(&lock, FlockOperation::LockExclusive).unwrap();
        Self { directory, _lock: lock }
    }

    fn remove(directory: &Path) {
        for group in groups(directory) {
            // Retry the removal, because the cgroup's processes may still be exiting.
            for _ in 0..100 {
                if remove_group(&group) {
                    break;
                }
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
        }
        let _ = fs::remove_dir_all(directory);
    }
}

impl Drop for LabDirectory {
    fn drop(&mut self) {
        Self::remove(&self.directory);
    }
}

/// Returns the lab's cgroup in each hierarchy, below the cgroup of this process. A host's systemd sees only its own subtree.
fn groups(directory: &Path) -> Vec<PathBuf> {
    let name = format!("farfork-{}", directory.file_name().unwrap().to_str().unwrap());
    let own = fs::read_to_string("/proc/self/cgroup").unwrap();
    let group = |line: &str| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next().unwrap(), parts.next().unwrap());
        let hierarchy = if controllers.is_empty() { "unified" } else { controllers.trim_start_matches("name=") };
        let mount = Path::new("/sys/fs/cgroup").join(hierarchy);
        let mount = if mount.is_dir() { mount } else { "/sys/fs/cgroup".into() };
        mount.join(path.trim_start_matches('/')).join(&name)
    };
    own.lines().map(group).collect()
}

/// Creates a cgroup that processes can join.
fn make_group(group: &Path) {
    fs::create_dir_all(group).unwrap();
    for file in ["cpuset.cpus", "cpuset.mems"] {
        // In cgroup v1, a new cpuset has no CPUs and no memory nodes.
        if group.join("cgroup.clone_children").exists() && group.join(file).exists() {
            let of_parent = fs::read(group.parent().unwrap().join(file)).unwrap();
            fs::write(group.join(file), of_parent).unwrap();
        }
    }
}

fn remove_group(group: &Path) -> bool {
    let inside = fs::read_dir(group).into_iter().flatten().flatten().map(|entry| entry.path());
    for directory in inside.filter(|path| path.is_dir()) {
        remove_group(&directory);
    }
    fs::remove_dir(group).is_ok() || !group.exists()
}

/// Runs a command, asserts that it succeeds, and returns its stdout.
pub(super) fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output();
    let said = CliOutput::of(output.unwrap_or_else(|error| panic!("{command:?}: {error}")));
    assert_eq!(said.code, Some(0), "{command:?}: {said:?}");
    said.out
}

fn ip(arguments: &str) {
    run(Command::new("ip").args(arguments.split(' ')));
}

/// An isolated network of hosts. The test process is attached to it too.
pub(super) struct Lab {
    directory: PathBuf,
    hosts: Vec<Host>,
}

/// A running host.
pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: String,
    child: Child,
}

impl Lab {
    fn new(directory: PathBuf) -> Self {
        fs::create_dir_all("/run/netns").unwrap();
        run(Command::new("mount").args(["-t", "tmpfs", "tmpfs", "/run/netns"]));
        ip("link set lo up");
        ip("link add bridge type bridge");
        ip(&format!("address add {NETWORK}.254/24 dev bridge"));
        ip("link set bridge up");
        run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(directory.join("key")));
        Self { directory, hosts: Vec::new() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.directory
    }

    /// Saves a playbook's output for [`Lab::assert_no_secret_logged`].
    pub(super) fn note(&self, log: &str) {
        let mut file = File::options().create(true).append(true).open(self.directory.join("log")).unwrap();
        file.write_all(log.as_bytes()).unwrap();
    }

    /// Asserts that no playbook output and no host journal contains a join token or the cluster's passphrase.
    pub(super) fn assert_no_secret_logged(&self) {
        let journals = self.hosts.iter().map(|host| host.sh("journalctl --no-pager --output cat"));
        let told = fs::read_to_string(self.directory.join("log")).unwrap() + &journals.collect::<String>();
        assert!(
            told.contains("Join the cluster") && told.contains("farfork.service"),
            "there are logs of playbooks and of hosts"
        );
        let passphrase = self.hosts[0].sh("cat /etc/farfork/ca-passphrase");
        for secret in ["ffjoin1-", passphrase.trim()] {
            let line = told.lines().find(|line| line.contains(secret));
            assert!(secret.len() > 7 && line.is_none(), "a secret was printed: {line:?}");
        }
    }

    /// Starts hosts, given as name and Debian release, and waits until they are up.
    pub(super) fn start(&mut self, hosts: &[(&str, &str)]) {
        let known = self.hosts.len();
        for (name, debian) in hosts {
            let host = self.boot(name, debian);
            self.hosts.push(host);
        }
        for host in &self.hosts[known..] {
            let is_up = || ["running", "degraded"].contains(&host.said("systemctl is-system-running").out.trim());
            eventually(&format!("{} is up", host.name), is_up);
        }
    }

    fn boot(&self, name: &str, debian: &str) -> Host {
        let address = format!("{NETWORK}.{}", self.hosts.len() + 1);
        let home = self.directory.join(name);
        let keys = home.join("upper/root/.ssh");
        fs::create_dir_all(&keys).unwrap();
        for private in [&keys, keys.parent().unwrap()] {
            fs::set_permissions(private, fs::Permissions::from_mode(0o700)).unwrap();
        }
        fs::copy(self.directory.join("key.pub"), keys.join("authorized_keys")).unwrap();

        ip(&format!("netns add {name}"));
        ip(&format!("link add {name} type veth peer name eth0 netns {name}"));
        ip(&format!("link set {name} master bridge up"));
        ip(&format!("-n {name} address add {address}/24 dev eth0"));
        ip(&format!("-n {name} link set lo up"));
        ip(&format!("-n {name} link set eth0 up"));

        let groups: Vec<_> = groups(&self.directory).iter().map(|group| (group.clone(), group.join(name))).collect();
        for (of_lab, of_host) in &groups {
            make_group(of_lab);
            make_group(of_host);
        }
        let root = cache().join("hosts").join(debian);
        assert!(root.exists(), "there is no {}: `make setup-trixie` installs it", root.display());

        let groups: Vec<_> = groups.iter().map(|(_, group)| group.to_str().unwrap()).collect();
        let enter = r#"for group in $GROUPS_OF_HOST; do echo $$ >"$group/cgroup.procs"; done; exec "$@""#;
        let mut command = Command::new("sh");
        command.env("GROUPS_OF_HOST", groups.join(" ")).args(["-euc", enter, "sh", "ip", "netns", "exec", name]);
        command.args(["unshare", "--mount", "--uts", "--ipc", "--pid", "--cgroup", "--fork", "--kill-child"]);
        command.args(["--propagation", "private"]).arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/deploy/host.sh"));
        command.arg(root).arg(&home).arg(name);
        let console = File::create(home.join("console")).unwrap();
        command.stdin(Stdio::null()).stdout(console.try_clone().unwrap()).stderr(console);
        Host { name: name.to_owned(), address, child: command.spawn().unwrap() }
    }

    pub(super) fn host(&self, name: &str) -> &Host {
        self.hosts.iter().find(|host| host.name == name).unwrap()
    }

    pub(super) fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Sets a host's network link to `state`: `up` or `down`.
    pub(super) fn set_link(&self, name: &str, state: &str) {
        ip(&format!("link set {name} {state}"));
    }
}

impl Host {
    /// Runs a shell command on the host as root, without checking its exit status.
    pub(super) fn said(&self, command: &str) -> CliOutput {
        // The only child of `unshare` is the host's init process.
        let own = self.child.id();
        let first = fs::read_to_string(format!("/proc/{own}/task/{own}/children")).unwrap();
        let mut enter = Command::new("nsenter");
        enter.args(["--target", first.trim(), "--all", "--root", "--wd=/", "env", "-i", "HOME=/root"]);
        enter.args(["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "sh", "-c", command]);
        CliOutput::of(enter.stdin(Stdio::null()).output().unwrap())
    }

    /// Runs a shell command on the host, asserts that it succeeds, and returns its stdout.
    pub(super) fn sh(&self, command: &str) -> String {
        let said = self.said(command);
        assert_eq!(said.code, Some(0), "{}: {command}: {said:?}", self.name);
        said.out
    }

    /// Runs `farfork` on the host and returns its JSON output.
    pub(super) fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.sh(&format!("farfork {arguments} --output json"))).unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
