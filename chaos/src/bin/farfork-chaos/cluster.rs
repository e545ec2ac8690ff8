//! The cluster that is to suffer: its hosts, and how its nodes are started again.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::{Client, Target};
use api::wire::{ClusterAnswer, NodeAnswer, Role, TokenAnswer, TokenRequest};
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use crate::program::Running;
use crate::shell::Shell;

/// How long one answer may take before another node is asked.
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_secs(4);
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Longer than `farfork up` waits itself.
const START_WITHIN: Duration = Duration::from_secs(150);
/// Starts the service if the data `$1` is a member's. It may wait for a majority, so nobody waits for it.
const START_MEMBER: &str = r#"
if [ -e "$1/cluster.json" ]; then systemctl start --no-block farfork; else systemctl stop farfork; echo joins; fi
"#;

/// Gives a node addresses for its guests.
pub(crate) const GUEST_NETWORK: &str = "FARFORK_GUEST_NETWORK";

/// See the module.
pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    pub(crate) program: PathBuf,
    pub(crate) starter: Starter,
    /// What nodes are started with.
    pub(crate) environment: BTreeMap<String, String>,
    /// Whether the program was built for tests, and has faults that can be asked for.
    pub(crate) is_test_build: bool,
    /// How many times as long as usual its machines may take for their work.
    pub(crate) slowness: u32,
    /// A node that is losing its data or its certificate, and that the others have yet to forget.
    pub(crate) leaving: Cell<Option<Leaving>>,
}

/// See [`Cluster::leaving`].
#[derive(Clone, Copy)]
pub(crate) struct Leaving {
    pub(crate) node: usize,
    /// Its process is gone then, and its pid may be another one's.
    pub(crate) is_wiped: bool,
}

/// Who starts nodes.
pub(crate) enum Starter {
    /// `farfork up`, with the data in this directory.
    Up(PathBuf),
    /// systemd of each host.
    Services,
}

/// One node's.
pub(crate) struct Host {
    /// The name of its node.
    pub(crate) name: String,
    pub(crate) shell: Shell,
    /// Where its node's API answers on this machine.
    pub(crate) socket: PathBuf,
    pub(crate) client: Client,
    /// Where others reach it.
    pub(crate) address: IpAddr,
    pub(crate) data: PathBuf,
    /// What its node is let in as, should it have to join again.
    pub(crate) role: Role,
}

/// What is read of `up.json`.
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
    /// The one that `farfork up --data DIRECTORY` has started.
    pub(crate) async fn of_up(program: &Path, directory: &Path, environment: BTreeMap<String, String>) -> Result<Self> {
        let up = Up::read(directory)?;
        let hosts = up.nodes.iter().map(|node| {
            let place = directory.join(&node.name);
            // As `farfork up` names them.
            let of = |namespaces: &String| format!("{namespaces}-{}", node.name);
            let namespace = up.namespaces.as_ref().filter(|_| up.is_isolated).map(of);
            let socket = place.join("farfork.sock");
            Host {
                name: node.name.clone(),
                shell: Shell::Here { namespace },
                client: Client::new(Target::Socket(socket.clone())),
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
        })
    }

    /// Whether hosts have networks of their own, which can be cut.
    pub(crate) fn is_isolated(&self) -> bool {
        self.hosts.iter().all(|host| !matches!(host.shell, Shell::Here { namespace: None }))
    }

    /// Whether machines can have a network, and with it an interface on their host.
    pub(crate) fn has_guest_networks(&self) -> bool {
        self.environment.contains_key(GUEST_NETWORK)
    }

    /// Starts all nodes that do not run; those that have lost their data join first.
    pub(crate) async fn start(&self) -> Result<()> {
        match &self.starter {
            Starter::Up(_) => {
                let output = self.starting(&BTreeMap::new())?.output(START_WITHIN).await.context("`farfork up`")?;
                let said = String::from_utf8_lossy(&output.stderr);
                ensure!(output.status.success(), "`farfork up` failed: {}", said.trim());
            }
            Starter::Services => {
                // First those that have their data: the others need somebody to join.
                for (index, host) in self.hosts.iter().enumerate() {
                    if host.shell.run(START_MEMBER, &[&host.data.to_string_lossy()]).await? == "joins" {
                        self.let_in(index).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Begins to start all that do not run, with more in their environment. Who drops it ends the wait, not the nodes.
    pub(crate) fn starting(&self, more: &BTreeMap<String, String>) -> Result<Running> {
        let Starter::Up(directory) = &self.starter else { bail!("services have the environment that their host gives them") };
        let mut command = Command::new(&self.program);
        Running::start(command.arg("up").arg("--data").arg(directory).envs(&self.environment).envs(more), "")
    }

    /// Has a node join that has lost its data.
    async fn let_in(&self, index: usize) -> Result<()> {
        let (began, host) = (Instant::now(), &self.hosts[index]);
        let request = TokenRequest { name: host.name.clone(), role: host.role };
        loop {
            for other in self.hosts.iter().filter(|other| other.name != host.name) {
                let answer = timeout(ANSWER_WITHIN, other.client.post::<TokenAnswer>("/v1/cluster/tokens", &request)).await;
                if let Ok(Ok(answer)) = answer {
                    // Within the script: arguments are seen by all of a host's users.
                    let script =
                        format!("farfork cluster join - --data \"$1\" <<'END'\n{}\nEND\n", answer.value.token.expose());
                    host.shell.run(&(script + "systemctl start farfork"), &[&host.data.to_string_lossy()]).await?;
                    return Ok(());
                }
            }
            ensure!(began.elapsed() < START_WITHIN, "nobody lets {} in", host.name);
            sleep(ASK_EVERY).await;
        }
    }

    /// What the nodes agree on, as a majority says it now.
    pub(crate) async fn view(&self, host: usize) -> Result<ClusterAnswer> {
        let asked = timeout(ANSWER_WITHIN, self.hosts[host].client.get("/v1/cluster")).await;
        Ok(asked.context("no answer")??.value)
    }

    /// Waits until every node says that all are there and all voters vote; returns how long that took.
    pub(crate) async fn whole(&self, within: Duration) -> Result<Duration> {
        let began = Instant::now();
        loop {
            let missing = match self.missing().await {
                Ok(None) => return Ok(began.elapsed()),
                Ok(Some(missing)) => missing,
                Err(error) => format!("{error:#}"),
            };
            if began.elapsed() > within {
                bail!("the cluster is not whole {} s after all was mended: {missing}", within.as_secs());
            }
            sleep(ASK_EVERY).await;
        }
    }

    async fn missing(&self) -> Result<Option<String>> {
        for (index, host) in self.hosts.iter().enumerate() {
            let view = self.view(index).await.with_context(|| format!("of {}", host.name))?;
            for other in &self.hosts {
                let Some(row) = view.nodes.iter().find(|row| row.name == other.name) else {
                    return Ok(Some(format!("{} does not know {}", host.name, other.name)));
                };
                if row.life != "up" || row.votes != (row.role == Role::Voter) {
                    return Ok(Some(format!("to {}, {} is {} and votes: {}", host.name, row.name, row.life, row.votes)));
                }
            }
            if view.nodes.len() != self.hosts.len() {
                return Ok(Some(format!("to {}, there are {} nodes", host.name, view.nodes.len())));
            }
        }
        Ok(None)
    }

    /// The process of a node, if it answers.
    pub(crate) async fn node(&self, host: usize) -> Result<NodeAnswer> {
        let asked = timeout(ANSWER_WITHIN, self.hosts[host].client.get("/v1/node")).await;
        Ok(asked.context("no answer")??.value)
    }

    /// The process that was started last for a node, if one was, whether it answers or not.
    pub(crate) async fn pid(&self, host: usize) -> Option<i32> {
        let host = &self.hosts[host];
        match &self.starter {
            Starter::Up(directory) => {
                let node = Up::read(directory).ok()?.nodes.into_iter().find(|node| node.name == host.name)?;
                Some(node.process?.pid)
            }
            Starter::Services => {
                let said = host.shell.run("systemctl show --property MainPID --value farfork", &[]).await.ok()?;
                said.parse().ok().filter(|pid| *pid > 0)
            }
        }
    }

    /// What a node of `farfork up` has logged.
    pub(crate) fn log(&self, host: usize) -> Result<File> {
        let Starter::Up(directory) = &self.starter else { bail!("services log into their host's journal") };
        let path = directory.join(&self.hosts[host].name).join("log");
        File::open(&path).with_context(|| path.display().to_string())
    }

    /// Copies the logs of all nodes into a directory: a new cluster is removed with its own.
    pub(crate) fn copy_logs(&self, into: &Path) -> Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let mut log = self.log(index)?;
            std::fs::create_dir_all(into)?;
            std::io::copy(&mut log, &mut File::create(into.join(format!("{}.log", host.name)))?)?;
        }
        Ok(())
    }

    /// Runs the command line, asking one node.
    pub(crate) async fn command(&self, host: usize, arguments: &[&str], within: Duration) -> Result<Output> {
        if let Starter::Services = self.starter {
            // It looks for files of guests where it runs.
            return self.hosts[host].shell.output("exec farfork \"$@\"", arguments, within).await;
        }
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(&self.hosts[host].socket).args(arguments);
        Running::start(&mut command, "")?.output(within).await
    }
}

impl Up {
    fn read(directory: &Path) -> Result<Self> {
        let path = directory.join("up.json");
        let text = std::fs::read_to_string(&path).with_context(|| {
            format!("{}: no cluster of `farfork up` is there; name its directory (`farfork up --data`)", path.display())
        })?;
        serde_json::from_str(&text).with_context(|| format!("{} is not what `farfork up` writes", path.display()))
    }
}

/// Whether a program has faults that can be asked for.
pub(crate) fn is_test_build(program: &Path) -> Result<bool> {
    let arguments = ["node", "--fake-engine", "opens_all=1", "--help"];
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let status = command.status();
    Ok(status.with_context(|| format!("{} cannot be run; name the program with --farfork", program.display()))?.success())
}
