//! The cluster under test: its hosts, and how to restart its nodes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::{ClientError, RawClient, Target};
use api::wire::{ClusterAnswer, NodeAnswer, Role, ScrubAnswer, StoreAnswer, TokenAnswer, TokenRequest};
use chaos::launcher::LocalCluster;
use hyper::StatusCode;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use crate::program::Running;
use crate::s3::Bucket;
use crate::shell::Shell;

/// Timeout for one request, after which another node is tried.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a request that reads a whole store.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for starting nodes. Longer than the timeout of `farfork up` itself.
const START_TIMEOUT: Duration = Duration::from_secs(150);
/// Shell script that starts the node's service if the data directory `$1` belongs to a cluster member. It does not wait for the
/// start, because the node may be waiting for a quorum. For any other directory, it stops the service and prints `joins`.
const START_MEMBER: &str = r#"
if [ -e "$1/cluster.json" ]; then systemctl start --no-block farfork; else systemctl stop farfork; echo joins; fi
"#;

/// Environment variable with a node's address range for guests.
pub(crate) const GUEST_NETWORK: &str = "FARFORK_GUEST_NETWORK";

/// The cluster under test.
pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    pub(crate) program: PathBuf,
    pub(crate) starter: Starter,
    /// Environment variables that nodes are started with.
    pub(crate) environment: BTreeMap<String, String>,
    /// Whether the program is a test build, which supports fault injection.
    pub(crate) is_test_build: bool,
    /// Factor by which the timeouts for commands and tasks in guests are multiplied (`--slow`).
    pub(crate) slowness: u32,
    /// A node that is losing its data or its certificate, and has not been removed from the cluster yet.
    pub(crate) leaving: Cell<Option<Leaving>>,
    /// The nodes' bucket, if this program runs it.
    pub(crate) bucket: Option<Bucket>,
}

/// The node that is being removed from the cluster. See [`Cluster::leaving`].
#[derive(Clone, Copy)]
pub(crate) struct Leaving {
    pub(crate) node: usize,
    /// Whether the data has been wiped. The process is then gone, and its PID may have been reused.
    pub(crate) is_wiped: bool,
}

/// Method of starting nodes.
pub(crate) enum Starter {
    /// `farfork up` starts the nodes, with their data in this directory.
    Up(PathBuf),
    /// systemd starts the node on each host.
    Services,
}

/// The host of one node.
pub(crate) struct Host {
    /// Name of the node.
    pub(crate) name: String,
    pub(crate) shell: Shell,
    /// Local Unix socket of the node's API.
    pub(crate) socket: PathBuf,
    pub(crate) client: RawClient,
    /// Address at which other nodes reach this host.
    pub(crate) address: IpAddr,
    pub(crate) data: PathBuf,
    /// Role with which the node rejoins the cluster, if it has to.
    pub(crate) role: Role,
}

/// The fields of `up.json` that this tool needs.
#[derive(Deserialize)]
struct Up {
    is_isolated: bool,
    namespaces: Option<String>,
    nodes: Vec<UpNode>,
}

#[derive(Deserialize)]
struct UpNode {
    name: String,
    address: std::net::SocketAddr,
    votes: bool,
    process: Option<UpProcess>,
}

#[derive(Deserialize)]
struct UpProcess {
    pid: i32,
}

impl Cluster {
    /// Attaches to the cluster that `farfork up --data DIRECTORY` has started.
    pub(crate) async fn of_up(program: &Path, directory: &Path, environment: BTreeMap<String, String>) -> Result<Self> {
        let up = Up::read(directory)?;
        let hosts = up.nodes.iter().map(|node| {
            let place = directory.join(&node.name);
            // This namespace name must match the one that `farfork up` gives to the node's network namespace.
            let of = |namespaces: &String| format!("{namespaces}-{}", node.name);
            let namespace = up.namespaces.as_ref().filter(|_| up.is_isolated).map(of);
            let socket = place.join("farfork.sock");
            Host {
                name: node.name.clone(),
                shell: Shell::Here { namespace },
                client: RawClient::new(Target::Socket(socket.clone())),
                socket,
                address: node.address.ip(),
                data: place.join("data"),
                role: if node.votes { Role::Voter } else { Role::Learner },
            }
        });
        let is_test_build = is_test_build(program)?;
        let hosts = hosts.collect();
        let starter = Starter::Up(directory.to_owned());
        Ok(Self {
            hosts,
            program: program.to_owned(),
            starter,
            environment,
            is_test_build,
            slowness: 1,
            leaving: Cell::default(),
            bucket: None,
        })
    }

    /// Whether each host has its own network, so that links can be cut.
    pub(crate) fn is_isolated(&self) -> bool {
        self.hosts.iter().all(|host| !matches!(host.shell, Shell::Here { namespace: None }))
    }

    /// Whether guest networking is enabled, so that machines may add network interfaces to their host.
    pub(crate) fn has_guest_networks(&self) -> bool {
        self.environment.contains_key(GUEST_NETWORK)
    }

    /// Starts all nodes that are not running. Nodes that have lost their data rejoin first.
    pub(crate) async fn start(&self) -> Result<()> {
        match &self.starter {
            Starter::Up(_) => {
                let output = self.starting(&BTreeMap::new())?.output(START_TIMEOUT).await.context("`farfork up`")?;
                let text = String::from_utf8_lossy(&output.stderr);
                ensure!(output.status.success(), "`farfork up` failed: {}", text.trim());
            }
            Starter::Services => {
                // Start the nodes that have their data first: the others need a running node to join.
                for (index, host) in self.hosts.iter().enumerate() {
                    if host.shell.run(START_MEMBER, &[&host.data.to_string_lossy()]).await? == "joins" {
                        self.rejoin(index).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Spawns `farfork up` with additional environment variables. Dropping the result kills that command, but not the nodes.
    pub(crate) fn starting(&self, more: &BTreeMap<String, String>) -> Result<Running> {
        let Starter::Up(directory) = &self.starter else {
            bail!("cannot set environment variables for nodes that systemd starts")
        };
        let cluster = LocalCluster { directory: directory.clone(), config: directory.join("chaos-config.toml") };
        Running::start(cluster.command(&self.program, &["up"]).envs(&self.environment).envs(more), "")
    }

    /// Makes a node that has lost its data join the cluster again.
    async fn rejoin(&self, index: usize) -> Result<()> {
        let (began, host) = (Instant::now(), &self.hosts[index]);
        let request = TokenRequest { name: host.name.clone(), role: host.role };
        loop {
            for other in self.hosts.iter().filter(|other| other.name != host.name) {
                let answer = timeout(REQUEST_TIMEOUT, other.client.post::<TokenAnswer>("/v1/cluster/tokens", &request)).await;
                if let Ok(Ok(answer)) = answer {
                    // Pass the token inside the script, because all users of a host can see arguments.
                    let script =
                        format!("farfork cluster join - --data \"$1\" <<'END'\n{}\nEND\n", answer.value.token.expose());
                    host.shell.run(&(script + "systemctl start farfork"), &[&host.data.to_string_lossy()]).await?;
                    return Ok(());
                }
            }
            ensure!(began.elapsed() < START_TIMEOUT, "timed out getting a join token for {} from the other nodes", host.name);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster's state from a linearizable read on this host.
    pub(crate) async fn view(&self, host: usize) -> Result<ClusterAnswer> {
        let asked = timeout(REQUEST_TIMEOUT, self.hosts[host].client.get("/v1/cluster")).await;
        Ok(asked.context("request timed out")??.value)
    }

    /// Waits until every node reports all nodes as up and all voters as voting. Returns how long that took.
    pub(crate) async fn wait_healthy(&self, limit: Duration) -> Result<Duration> {
        let began = Instant::now();
        loop {
            let missing = match self.missing().await {
                Ok(None) => return Ok(began.elapsed()),
                Ok(Some(missing)) => missing,
                Err(error) => format!("{error:#}"),
            };
            if began.elapsed() > limit {
                bail!("the cluster is not healthy {} s after all faults were undone: {missing}", limit.as_secs());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn missing(&self) -> Result<Option<String>> {
        for (index, host) in self.hosts.iter().enumerate() {
            let view = self.view(index).await.with_context(|| format!("querying {}", host.name))?;
            for other in &self.hosts {
                let Some(row) = view.nodes.iter().find(|row| row.name == other.name) else {
                    return Ok(Some(format!("{} does not know {}", host.name, other.name)));
                };
                if row.life != "up" || row.votes != (row.role == Role::Voter) {
                    return Ok(Some(format!("{} sees {} as {} (votes: {})", host.name, row.name, row.life, row.votes)));
                }
            }
            if view.nodes.len() != self.hosts.len() {
                return Ok(Some(format!("{} sees {} nodes", host.name, view.nodes.len())));
            }
        }
        Ok(None)
    }

    /// Returns a node's status.
    pub(crate) async fn node(&self, host: usize) -> Result<NodeAnswer> {
        let asked = timeout(REQUEST_TIMEOUT, self.hosts[host].client.get("/v1/node")).await;
        Ok(asked.context("request timed out")??.value)
    }

    /// Returns the use of a node's store, or `None` if the node runs a release without one.
    pub(crate) async fn store(&self, host: usize) -> Result<Option<StoreAnswer>> {
        match timeout(STORE_TIMEOUT, self.hosts[host].client.get("/v1/store")).await.context("request timed out")? {
            Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
            answer => Ok(Some(answer?.value)),
        }
    }

    /// Scrubs a node's store.
    pub(crate) async fn scrub(&self, host: usize) -> Result<ScrubAnswer> {
        let Host { name, client, .. } = &self.hosts[host];
        let scrub = timeout(STORE_TIMEOUT, client.post("/v1/store/scrub", &())).await;
        Ok(scrub.with_context(|| format!("the scrub of {name} timed out"))??.value)
    }

    /// Whether all nodes run a release with a store.
    pub(crate) async fn all_have_stores(&self) -> Result<bool> {
        for host in 0..self.hosts.len() {
            if self.store(host).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the PID of the node's most recently started process, whether or not that process responds.
    pub(crate) async fn pid(&self, host: usize) -> Option<i32> {
        let host = &self.hosts[host];
        match &self.starter {
            Starter::Up(directory) => {
                let node = Up::read(directory).ok()?.nodes.into_iter().find(|node| node.name == host.name)?;
                Some(node.process?.pid)
            }
            Starter::Services => {
                let text = host.shell.run("systemctl show --property MainPID --value farfork", &[]).await.ok()?;
                text.parse().ok().filter(|pid| *pid > 0)
            }
        }
    }

    /// Opens the log of a node started by `farfork up`.
    pub(crate) fn log(&self, host: usize) -> Result<File> {
        let Starter::Up(directory) = &self.starter else { bail!("no log file: systemd nodes log to their host's journal") };
        let path = directory.join(&self.hosts[host].name).join("log");
        File::open(&path).with_context(|| path.display().to_string())
    }

    /// Copies the logs of all nodes into a directory, because a temporary cluster's logs are removed with it.
    pub(crate) fn copy_logs(&self, into: &Path) -> Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let mut log = self.log(index)?;
            std::fs::create_dir_all(into)?;
            std::io::copy(&mut log, &mut File::create(into.join(format!("{}.log", host.name)))?)?;
        }
        Ok(())
    }

    /// Runs the `farfork` command line against one node.
    pub(crate) async fn command(&self, host: usize, arguments: &[&str], limit: Duration) -> Result<Output> {
        if let Starter::Services = self.starter {
            // Run the command on the node's host, because it looks for guest files on the local disk.
            return self.hosts[host].shell.output("exec farfork \"$@\"", arguments, limit).await;
        }
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(&self.hosts[host].socket).args(arguments);
        Running::start(&mut command, "")?.output(limit).await
    }
}

impl Up {
    fn read(directory: &Path) -> Result<Self> {
        let path = directory.join("up.json");
        let text = std::fs::read_to_string(&path).with_context(|| {
            format!("failed to read {}: pass the data directory of a cluster started by `farfork up --data`", path.display())
        })?;
        serde_json::from_str(&text)
            .with_context(|| format!("failed to parse {} as a state file of `farfork up`", path.display()))
    }
}

/// Whether the program is a test build, which supports fault injection.
pub(crate) fn is_test_build(program: &Path) -> Result<bool> {
    let arguments = ["node", "--fake-engine", "fork_ms=0", "--help"];
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let status = command.status();
    Ok(status
        .with_context(|| format!("failed to run {}; pass the program's path with --farfork", program.display()))?
        .success())
}
