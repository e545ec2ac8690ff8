//! Row C4: the leader of three real nodes on loopback is killed. Measures the time until a new leader serves a linearizable
//! read, and until the dead node is declared lost, which is when its tasks are placed again.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use chaos::launcher::{self, NodeProcess};
use chaos::relay::{Config, Direction, Impairment, Relay};
use serde_json::Value;

use crate::report::{Report, Row, Samples};
use crate::{daemon, http};

pub(crate) const NODES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of samples in which the leader is killed. `FOLLOWERS` is the number in which a follower is killed.
const LEADERS: usize = 20;
const FOLLOWERS: usize = 5;

pub(crate) struct Nodes {
    program: PathBuf,
    /// CPU back end of the nodes. `None` leaves the choice to `FARFORK_CPU`.
    cpu: Option<&'static str>,
    environment: Vec<(String, String)>,
    /// More arguments for the nodes that start from now on.
    pub(crate) arguments: &'static [&'static str],
    /// Declared before the directory, so that the nodes are killed before it is removed.
    running: Vec<Option<NodeProcess>>,
    directory: tempfile::TempDir,
    addresses: Vec<String>,
    /// The relays through which other nodes reach each node, if there are any.
    relays: Vec<Relay>,
}

impl Nodes {
    pub(crate) fn start(program: PathBuf, cpu: Option<&'static str>) -> Result<Self> {
        Self::start_with(program, cpu, NODES, Vec::new(), |_| Ok(()))
    }

    /// Starts `count` nodes with more variables in their `environment`. `prepare` is first called with the path of each data directory, which does not exist yet.
    pub(crate) fn start_with(
        program: PathBuf,
        cpu: Option<&'static str>,
        count: usize,
        environment: Vec<(String, String)>,
        prepare: impl Fn(&Path) -> Result<()>,
    ) -> Result<Self> {
        let nodes = Self::unstarted(program, cpu, count, environment)?;
        (0..count).try_for_each(|index| prepare(&nodes.data(index)))?;
        nodes.form_cluster()
    }

    /// Starts nodes that reach each other through relays: see [`Self::set_round_trip`].
    pub(crate) fn start_relayed(program: PathBuf, cpu: &'static str) -> Result<Self> {
        let mut nodes = Self::unstarted(program, Some(cpu), NODES, Vec::new())?;
        let relay = |address: &String| Ok(Relay::start(Config::to(address.parse()?))?);
        nodes.relays = nodes.addresses.iter().map(relay).collect::<Result<_>>()?;
        nodes.form_cluster()
    }

    /// Adds this much time to each round trip between relayed nodes.
    pub(crate) fn set_round_trip(&self, time: Duration) {
        for direction in [Direction::ToUpstream, Direction::ToClient] {
            self.relays.iter().for_each(|relay| relay.set(direction, Impairment { delay: time / 2, ..Impairment::default() }));
        }
    }

    fn unstarted(
        program: PathBuf,
        cpu: Option<&'static str>,
        count: usize,
        environment: Vec<(String, String)>,
    ) -> Result<Self> {
        let free = || Ok(launcher::free_address()?.to_string());
        Ok(Self {
            program,
            cpu,
            environment,
            arguments: &[],
            directory: tempfile::tempdir()?,
            addresses: (0..count).map(|_| free()).collect::<Result<_>>()?,
            relays: Vec::new(),
            running: (0..count).map(|_| None).collect(),
        })
    }

    fn advertised(&self, index: usize) -> String {
        self.relays.get(index).map_or_else(|| self.addresses[index].clone(), |relay| relay.address().to_string())
    }

    fn form_cluster(self) -> Result<Self> {
        let (count, mut nodes) = (self.running.len(), self);
        launcher::init_cluster(nodes.command(), &nodes.data(0), "node-0", &nodes.advertised(0))?;
        nodes.run(0)?;
        for index in 1..count {
            let name = format!("node-{index}");
            let token = eventually("the cluster issues a join token", || {
                let body = format!(r#"{{"name":"{name}","role":"voter"}}"#);
                Ok(nodes.request(0, "POST", "/v1/cluster/tokens", &body).ok())
            })?;
            let token = token["token"].as_str().context("the response has no token")?.to_owned();
            launcher::join_cluster(nodes.command(), &nodes.data(index), &token)?;
            nodes.run(index)?;
        }
        nodes.settle()?;
        Ok(nodes)
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env("FARFORK_CA_PASSPHRASE_FILE", self.directory.path().join("passphrase"));
        daemon::set_environment(&mut command);
        command.envs(self.cpu.map(|cpu| ("FARFORK_CPU", cpu))).envs(self.environment.clone());
        command
    }

    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("data-{index}"))
    }

    pub(crate) fn socket(&self, index: usize) -> PathBuf {
        self.directory.path().join(format!("{index}.sock"))
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the PIDs of the running nodes.
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.running.iter().flatten().map(NodeProcess::pid)
    }

    pub(crate) fn run(&mut self, index: usize) -> Result<()> {
        let advertised = self.advertised(index);
        let addresses = ["--advertise", &advertised, "--listen", &self.addresses[index]];
        let flags = addresses.iter().chain(self.arguments);

        self.running[index] = Some(NodeProcess::spawn(self.command(), &self.data(index), &self.socket(index), flags)?);
        Ok(())
    }

    pub(crate) fn kill(&mut self, index: usize) -> Result<()> {
        self.running[index].take().context("the node is not running")?.kill();
        Ok(())
    }

    pub(crate) fn request(&self, index: usize, method: &str, path: &str, body: &str) -> Result<Value> {
        let mut connection = UnixStream::connect(self.socket(index))?;
        connection.set_read_timeout(Some(daemon::timeout()))?;
        http::json(&http::request(&mut connection, method, path, body)?)
    }

    /// Waits until all nodes are up and are voters.
    pub(crate) fn settle(&self) -> Result<()> {
        let all = |node: &Value| node["life"] == "up" && node["votes"] == true;
        let is_whole = |list: &Value| {
            list["nodes"].as_array().is_some_and(|nodes| nodes.len() == self.running.len() && nodes.iter().all(all))
        };
        eventually("all nodes are up and vote", || {
            let at = self.running.iter().position(Option::is_some).context("no node is running")?;
            Ok(self.request(at, "GET", "/v1/cluster", "").ok().filter(is_whole).map(drop))
        })
    }

    pub(crate) fn leader(&self, at: usize) -> Result<usize> {
        let list = self.request(at, "GET", "/v1/cluster", "")?;
        let leader = list["nodes"].as_array().and_then(|nodes| nodes.iter().find(|node| node["id"] == list["leader"]));
        let name = leader.and_then(|node| node["name"].as_str()).context("the cluster has no leader")?;
        Ok(name.strip_prefix("node-").context("unexpected node name")?.parse()?)
    }
}

pub(crate) fn eventually<T>(what: &str, mut look: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(seen) = look()? {
            return Ok(seen);
        }
        if began.elapsed() > daemon::timeout() {
            bail!("timed out after {:?} waiting until {what}", daemon::timeout());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub(crate) fn run(report: &mut Report, program: Option<&Path>) -> Result<()> {
    let mut nodes = Nodes::start(daemon::program(program)?, None)?;
    let (mut answered, mut given_up, mut follower) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..LEADERS {
        let leader = nodes.leader(0)?;
        let at = (leader + 1) % NODES;
        let name = format!("node-{leader}");
        let killed = Instant::now();
        nodes.kill(leader)?;
        let list = eventually("a new leader is elected", || Ok(nodes.request(at, "GET", "/v1/cluster", "").ok()))?;
        answered.push(killed.elapsed());
        ensure!(list["nodes"].as_array().is_some_and(|nodes| nodes.len() == NODES), "a node is missing: {list}");
        given_up.push(nodes.time_until_lost(at, &name, killed)?);
        nodes.run(leader)?;
        nodes.settle()?;
    }
    for _ in 0..FOLLOWERS {
        let leader = nodes.leader(0)?;
        let (at, other) = (leader, (leader + 1) % NODES);
        let killed = Instant::now();
        nodes.kill(other)?;
        follower.push(nodes.time_until_lost(at, &format!("node-{other}"), killed)?);
        nodes.run(other)?;
        nodes.settle()?;
    }
    let (answered, given_up, follower) = (Samples::of(&answered), Samples::of(&given_up), Samples::of(&follower));
    report.keep("C4 new leader", &answered);
    report.keep("C4 given up, of a leader", &given_up);
    report.keep("C4 given up, of a follower", &follower);
    let within = |samples: &Samples, seconds: f64| samples.percentile(99) <= seconds * 1e6;
    let is_met = within(&answered, 4.0);
    report.add(
        Row::new("C4", "leader killed, until a linearizable read succeeds", &answered, None).with_target("p99 <= 4 s", is_met),
    );
    let is_met = within(&given_up, 23.0);
    report.add(
        Row::new("C4", "leader killed, until it is declared lost and its tasks can be placed", &given_up, None)
            .with_target("<= 23 s", is_met),
    );
    let is_met = within(&follower, 18.0);
    report.add(Row::new("C4", "the same for a follower", &follower, None).with_target("<= 18 s", is_met));
    report.note("C4: no control; Nomad states about 20 s and Kubernetes about 6 min.");
    Ok(())
}

impl Nodes {
    fn time_until_lost(&self, at: usize, name: &str, since: Instant) -> Result<Duration> {
        eventually("the node is declared lost", || {
            let list = self.request(at, "GET", "/v1/cluster?stale=true", "")?;
            let nodes = list["nodes"].as_array().context("the response lists no nodes")?;
            let is_lost = nodes.iter().any(|node| node["name"] == *name && node["life"] == "lost");
            Ok(is_lost.then(|| since.elapsed()))
        })
    }
}
