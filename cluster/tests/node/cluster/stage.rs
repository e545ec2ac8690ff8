//! Test fixture for clusters. As root, each host has its own network namespace; otherwise all hosts share loopback.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use chaos::launcher;
use chaos::network::Network;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{CliOutput, Node, PROGRAM, eventually};

/// A set of hosts, each with a running or a stopped node.
pub(crate) struct Cluster {
    network: Network,
    ports: Vec<u16>,
    nodes: Vec<Option<Node>>,
    /// Directories of the stopped nodes.
    directories: Vec<Option<TempDir>>,
    passphrase: TempDir,
    /// Clock offset in seconds for programs started on each host.
    clocks: Vec<i64>,
    /// The `farfork` program of each host.
    programs: Vec<std::path::PathBuf>,
    /// Extra arguments for every node.
    pub(crate) node_args: Vec<String>,
    /// Environment variables of every node.
    pub(crate) node_env: Vec<(&'static str, std::path::PathBuf)>,
}

/// A small tmpfs, unmounted on drop.
pub(crate) struct SmallDisk(std::path::PathBuf);

impl SmallDisk {
    /// Uses up all free space.
    pub(crate) fn fill(&self) {
        let mut file = std::fs::File::create(self.0.join("fill")).unwrap();
        while std::io::Write::write_all(&mut file, &[1; 4096]).is_ok() {}
    }

    /// Uses up the free space except for `bytes`.
    pub(crate) fn fill_except(&self, bytes: u64) {
        let space = rustix::fs::statvfs(&self.0).unwrap();
        let file = std::fs::File::create(self.0.join("fill")).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, space.f_bavail * space.f_frsize - bytes).unwrap();
    }

    pub(crate) fn make_room(&self) {
        std::fs::remove_file(self.0.join("fill")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily: a node that was just killed may still have files open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

impl Cluster {
    /// Starts a cluster of `node-0`, `node-1` and so on. The first `voters` nodes vote.
    pub(crate) fn new(name: &str, nodes: usize, voters: usize) -> Self {
        Self::unstarted(name, nodes).joined(voters)
    }

    /// Like `new`, on the CPU backend that Linux guests are tested with.
    pub(crate) fn for_linux(name: &str, nodes: usize, voters: usize) -> Self {
        Self { node_args: vec![crate::linux::cpu()], ..Self::unstarted(name, nodes) }.joined(voters)
    }

    /// Like `new`, with fake engines, for tests that need no real machines.
    pub(crate) fn with_fakes(name: &str, nodes: usize, voters: usize) -> Self {
        Self::unstarted_with_fakes(name, nodes).joined(voters)
    }

    /// Like `with_fakes`, with nodes that are suspected after `seconds` of silence.
    pub(crate) fn with_fakes_suspected_after(seconds: u64, name: &str, nodes: usize, voters: usize) -> Self {
        let mut cluster = Self::unstarted_with_fakes(name, nodes);
        cluster.node_args.extend(["--suspect-after".to_owned(), format!("{seconds}s")]);
        cluster.joined(voters)
    }

    pub(crate) fn joined(mut self, voters: usize) -> Self {
        let nodes = self.nodes.len();
        self.init(0);
        for index in 1..nodes {
            self.add_node(index, index < voters);
        }
        self.wait_for_nodes(nodes, voters);
        (1..nodes).for_each(|host| self.wait_for_log(host));
        self
    }

    /// Waits until a node has received the log, which it may lack although it is up. Its linearizable read needs it.
    pub(crate) fn wait_for_log(&self, host: usize) {
        eventually("the node has the log", || self.list(host, false).is_some());
    }

    /// Like `unstarted`, with fake engines.
    pub(crate) fn unstarted_with_fakes(name: &str, hosts: usize) -> Self {
        Self { node_args: vec!["--fake-engine".to_owned(), String::new()], ..Self::unstarted(name, hosts) }
    }

    /// Creates the hosts without starting any nodes.
    pub(crate) fn unstarted(name: &str, hosts: usize) -> Self {
        let network = Network::new(name, hosts).unwrap();
        if let Some(why) = network.why_shared() {
            println!("all hosts are on loopback: {why}");
        }
        let port = |host: usize| {
            // A port from the ephemeral range could be taken by one of the node's own client sockets.
            if network.is_isolated() {
                return 17_117 + u16::try_from(host).unwrap();
            }
            launcher::free_address().unwrap().port()
        };
        let ports = (0..hosts).map(port).collect();
        let directories = (0..hosts).map(|_| Some(tempfile::tempdir().unwrap())).collect();
        let nodes = (0..hosts).map(|_| None).collect();
        Self {
            network,
            ports,
            nodes,
            directories,
            passphrase: tempfile::tempdir().unwrap(),
            clocks: vec![0; hosts],
            programs: vec![PROGRAM.into(); hosts],
            node_args: Vec::new(),
            node_env: Vec::new(),
        }
    }

    /// Gives a host the directory of a node that has run without a cluster.
    pub(crate) fn adopt(&mut self, host: usize, directory: tempfile::TempDir) {
        self.directories[host] = Some(directory);
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.network.is_isolated()
    }

    pub(crate) fn address(&self, host: usize) -> String {
        format!("{}:{}", self.network.host(host).address(), self.ports[host])
    }

    pub(crate) fn node(&self, host: usize) -> &Node {
        self.nodes[host].as_ref().unwrap_or_else(|| panic!("node {host} is not running"))
    }

    /// Runs a command on the data directory of a stopped node.
    pub(crate) fn offline(&self, host: usize, arguments: &[&str]) -> CliOutput {
        let directory = self.directories[host].as_ref().unwrap_or_else(|| panic!("node {host} runs"));
        CliOutput::of(self.command(host).args(arguments).arg("--data").arg(directory.path().join("data")).output().unwrap())
    }

    pub(crate) fn command(&self, host: usize) -> Command {
        let mut command = self.network.host(host).command(self.programs[host].to_str().unwrap());
        command.env("FARFORK_CA_PASSPHRASE_FILE", self.passphrase_file()).stdin(Stdio::null());
        command.env("FARFORK_TEST_CLOCK_SECONDS", self.clocks[host].to_string()).envs(self.node_env.clone());
        command
    }

    /// Runs a closure in a host's network namespace.
    pub(crate) fn run_on<T: Send>(&self, host: usize, what: impl FnOnce() -> T + Send) -> T {
        self.network.host(host).run_in(what)
    }

    /// Returns a command that runs on a host.
    pub(crate) fn program(&self, host: usize, program: &str) -> Command {
        self.network.host(host).command(program)
    }

    pub(crate) fn host_address(&self, host: usize) -> std::net::IpAddr {
        self.network.host(host).address()
    }

    /// Gives a stopped node another address.
    pub(crate) fn change_port(&mut self, host: usize) {
        self.ports[host] += 100;
    }

    pub(crate) fn passphrase_file(&self) -> std::path::PathBuf {
        self.passphrase.path().join("passphrase")
    }

    /// Sets the clock offset for programs that start on a host from now on.
    pub(crate) fn set_clock(&mut self, host: usize, seconds: i64) {
        self.clocks[host] = seconds;
    }

    /// Sets the `farfork` program that runs on a host from now on.
    pub(crate) fn set_program(&mut self, host: usize, program: &std::path::Path) {
        self.programs[host] = program.to_owned();
    }

    pub(crate) fn directory(&self, host: usize) -> &std::path::Path {
        self.directories[host].as_ref().unwrap_or_else(|| panic!("node {host} runs")).path()
    }

    pub(crate) fn init(&mut self, host: usize) {
        let name = format!("node-{host}");
        launcher::init_cluster(self.command(host), &self.directory(host).join("data"), &name, &self.address(host)).unwrap();
        self.start(host);
        eventually("the first node is leader", || self.node(host).cli(&["node", "ls"]).code == Some(0));
    }

    /// Joins a host's node to the cluster and starts it.
    pub(crate) fn add_node(&mut self, host: usize, votes: bool) {
        let token = self.token(0, &format!("node-{host}"), votes);
        self.join_with(host, &token);
    }

    /// Like `add_node`, with a given token.
    pub(crate) fn join_with(&mut self, host: usize, token: &str) {
        launcher::join_cluster(self.command(host), &self.directory(host).join("data"), token).unwrap();
        self.start(host);
    }

    pub(crate) fn token(&self, at: usize, name: &str, votes: bool) -> String {
        let mut arguments = vec!["cluster", "token", name];
        arguments.extend(votes.then_some("--voter"));
        let said = self.node(at).cli(&arguments);
        assert_eq!(said.code, Some(0), "{said:?}");
        said.out.trim().to_owned()
    }

    pub(crate) fn start(&mut self, host: usize) {
        self.start_with(host, &[]);
    }

    /// Starts a host's node with extra arguments.
    pub(crate) fn start_with(&mut self, host: usize, more: &[&str]) {
        let directory = self.directories[host].take().unwrap_or_else(|| panic!("node {host} runs"));
        let address = self.address(host);
        let node_args: Vec<&str> = self.node_args.iter().map(String::as_str).collect();
        let arguments = [&["--listen", &address], &node_args[..], more].concat();
        self.nodes[host] = Some(Node::start_by(self.command(host), directory, &arguments));
    }

    /// Runs a closure in a host's network namespace.
    pub(crate) fn run_in<T: Send>(&self, host: usize, work: impl FnOnce() -> T + Send) -> T {
        self.network.host(host).run_in(work)
    }

    /// Waits for a node to exit after it was signalled.
    pub(crate) fn wait(&mut self, host: usize) {
        let mut node = self.nodes[host].take().unwrap_or_else(|| panic!("node {host} is not running"));
        node.wait();
        self.directories[host] = Some(node.crash());
    }

    /// Kills a node to simulate a crash.
    pub(crate) fn crash(&mut self, host: usize) {
        let node = self.nodes[host].take().unwrap_or_else(|| panic!("node {host} is not running"));
        self.directories[host] = Some(node.crash());
    }

    pub(crate) fn signal(&self, host: usize, signal: Signal) {
        self.node(host).signal(signal);
    }

    /// Brings a host's network link up or down.
    pub(crate) fn set_link(&mut self, host: usize, is_up: bool) {
        self.network.set_link(host, is_up).unwrap();
    }

    /// Blocks or unblocks traffic from one host to another. The opposite direction is unaffected.
    pub(crate) fn set_one_way(&self, from: usize, to: usize, arrives: bool) {
        let verb = if arrives { "del" } else { "add" };
        let to = self.network.host(to).address().to_string();
        let said = self.network.host(from).command("ip").args(["route", verb, "blackhole", &to]).output().unwrap();
        assert!(said.status.success(), "{said:?}");
    }

    /// Mounts a tmpfs of `size` as a host's data directory. Call this before the directory is used.
    pub(crate) fn on_small_disk(&self, host: usize, size: &str) -> SmallDisk {
        let path = self.directory(host).join("data");
        std::fs::create_dir(&path).unwrap();
        let said = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={size},mode=700"), "farfork-test"])
            .arg(&path)
            .output();
        let said = said.unwrap();
        assert!(said.status.success(), "{said:?}");
        SmallDisk(path)
    }

    pub(crate) fn list(&self, at: usize, stale: bool) -> Option<Value> {
        let arguments = ["node", "ls", "--output=json", "--stale"];
        let said = self.node(at).cli(if stale { &arguments } else { &arguments[..3] });
        (said.code == Some(0)).then(|| serde_json::from_str(&said.out).unwrap())
    }

    /// Returns the leader according to node `at`.
    pub(crate) fn leader(&self, at: usize) -> Option<usize> {
        let list = self.list(at, false)?;
        let leader = list["leader"].as_str()?;
        let nodes = list["nodes"].as_array()?;
        let name = nodes.iter().find(|node| node["id"] == leader)?["name"].as_str()?;
        name.strip_prefix("node-")?.parse().ok()
    }

    /// Waits until `up` nodes are up and `votes` nodes vote.
    pub(crate) fn wait_for_nodes(&self, up: usize, votes: usize) {
        let at = self.nodes.iter().position(Option::is_some).unwrap();
        eventually(&format!("{up} nodes are up, and {votes} vote"), || {
            let Some(list) = self.list(at, false) else { return false };
            let nodes = list["nodes"].as_array().unwrap();
            let count = |key: &str, value: Value| nodes.iter().filter(|node| node[key] == value).count();
            count("life", "up".into()) == up && count("votes", true.into()) == votes
        });
    }

    /// Returns the `node ls` entry for `host` as seen by node `at`, or null.
    pub(crate) fn row(&self, at: usize, host: usize) -> Value {
        let list = self.list(at, false).unwrap_or_default();
        let name = format!("node-{host}");
        let rows = list["nodes"].as_array().cloned().unwrap_or_default();
        rows.into_iter().find(|row| row["name"] == *name).unwrap_or_default()
    }

    /// Starts a probe guest on a host and saves its image as a template.
    pub(crate) fn template(&self, host: usize, name: &str) {
        let node = self.node(host);
        let (tenant, name) = name.split_once('/').unwrap_or(("default", name));
        let forked = node.json(&["fork", "--guest", "probe", "--ram", "16MiB", "--tenant", tenant]);
        let image = forked["image"]["id"].as_str().unwrap().to_owned();
        node.json(&["image", "save", &image, name]);
        node.json(&["kill", forked["children"][0]["id"].as_str().unwrap()]);
    }

    /// Waits until node `at` serves a quorum read. Returns the time elapsed since `since`.
    pub(crate) fn time_to_quorum(&self, at: usize, since: Instant) -> Duration {
        eventually("there is a quorum", || self.node(at).cli(&["node", "ls"]).code == Some(0));
        since.elapsed()
    }
}
