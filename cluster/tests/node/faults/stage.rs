//! Test fixture for fault injection: a source node with an image, a destination node that forks it, and a relay between them
//! that can impair traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use chaos::relay::{Config, Direction, Impairment, Rate, Relay};
use rustix::process::Signal;
use serde_json::Value;

use crate::between::{listening, trust_each_other, warm};
use crate::support::{CliOutput, Node, eventually};

/// Time after a fault during which forks may still fail: five times the longest reconnect delay.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Time that a child waits for a page. Must match the nodes' `--page-deadline`.
pub(super) const PAGE_DEADLINE: Duration = Duration::from_secs(2);
/// Guest memory size. The guest writes a quarter of it, which takes a few hundred milliseconds to transfer.
const MEMORY: &str = "16MiB";
const PAGES: u64 = 1024;
/// Number of bytes transferred per image.
pub(super) const IMAGE_BYTES: u64 = PAGES * 4096;
/// Rate limit of the relay, so that a transfer lasts long enough to inject a fault into it.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// Timeout for a fork. Far longer than any delay that the relay adds.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);

/// A source, a destination, and the relay between them.
pub(super) struct Stage {
    /// The node that serves the image. `None` only while `replace_source` restarts it.
    source: Option<Node>,
    source_address: SocketAddr,
    destination: Option<Node>,
    relay: Relay,
    seed: u64,
    flags: Vec<String>,
    /// Number of file descriptors that the destination has open when idle.
    descriptors: usize,
}

impl Stage {
    /// Starts two nodes that trust each other. The destination gets the extra `flags` and runs with the guards in `without`
    /// disabled.
    pub(super) fn new(seed: u64, flags: &[&str], without: &str) -> Self {
        let (source, address) = listening(tempfile::tempdir().unwrap(), &[], "");
        let flags = [&["--page-deadline", "2s"], flags].concat();
        let (destination, _) = listening(tempfile::tempdir().unwrap(), &flags, without);
        trust_each_other(&[&source, &destination]);
        let source_address = address.parse().unwrap();
        let relay = relay(source_address, seed);
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut stage =
            Self { source: Some(source), source_address, destination: Some(destination), relay, seed, flags, descriptors: 0 };
        // Fork once before counting the idle file descriptors, so that the count includes the node's pools and caches.
        let digest = stage.warm();
        stage.assert_forks(&digest);
        stage.clear();
        stage.descriptors = stage.destination().descriptors();
        stage
    }

    pub(super) fn source(&self) -> &Node {
        self.source.as_ref().unwrap()
    }

    pub(super) fn destination(&self) -> &Node {
        self.destination.as_ref().unwrap()
    }

    /// Returns the source's own address, which bypasses the relay.
    pub(super) fn source_address(&self) -> SocketAddr {
        self.source_address
    }

    /// Returns the relay's address, through which the destination reaches the source.
    pub(super) fn holder(&self) -> String {
        self.relay.address().to_string()
    }

    /// Creates an image that only the source has, and returns its digest.
    pub(super) fn warm(&self) -> String {
        warm(self.source(), MEMORY).1
    }

    /// Starts a fork on the destination. Each child verifies all of its memory.
    pub(super) fn start_fork(&self, digest: &str, children: u64, holders: &[&str]) -> PendingFork {
        let count = children.to_string();
        let mut arguments = vec!["fork", digest, "-n", &count, "--verify"];
        holders.iter().for_each(|holder| arguments.extend(["--from", holder]));
        let carried = self.relay.counters().to_client.delivered_bytes;
        PendingFork { carried, ..PendingFork::start(self.destination(), &arguments, children) }
    }

    /// Waits until the relay has delivered `bytes` bytes for this fork, or the fork has finished or timed out.
    pub(super) fn wait_until(&self, pending: &mut PendingFork, bytes: u64) {
        let carried = || self.relay.counters().to_client.delivered_bytes - pending.carried;
        while carried() < bytes && pending.process.try_wait().unwrap().is_none() && pending.began.elapsed() < FORK_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sets the relay's impairment in the given directions.
    pub(super) fn impair(&self, directions: &[Direction], impairment: Impairment) {
        for direction in directions {
            self.relay.set(*direction, impairment);
        }
    }

    /// Restores the relay's initial settings.
    pub(super) fn repair(&self) {
        self.impair(&[Direction::ToUpstream], Impairment::default());
        self.impair(&[Direction::ToClient], paced());
    }

    /// Forks the image and asserts success.
    pub(super) fn assert_forks(&self, digest: &str) {
        let pending = self.start_fork(digest, 1, &[&self.holder()]);
        assert_eq!(pending.outcomes(), ["complete"]);
    }

    /// Forks the image until it succeeds. Silent and lost connections are replaced only after a delay; until then a fork may
    /// fail, but only because the source is lost or unreachable.
    pub(super) fn recovers(&self, digest: &str) {
        let began = Instant::now();
        loop {
            let outcomes = self.start_fork(digest, 1, &[&self.holder()]).outcomes();
            if outcomes == ["complete"] {
                return;
            }
            assert!(outcomes == ["PAGE_SOURCE_LOST"] || outcomes == ["UNREACHABLE"], "{outcomes:?}");
            assert!(began.elapsed() < RECOVERY_TIMEOUT, "{outcomes:?} long after the fault was undone");
        }
    }

    /// Restarts the source with the same identity but without its images.
    pub(super) fn replace_source(&mut self) {
        let directory = self.source.take().unwrap().crash();
        let (source, address) = listening(directory, &[], "");
        (self.source, self.source_address) = (Some(source), address.parse().unwrap());
        self.seed += 1;
        self.relay = relay(self.source_address, self.seed);
    }

    /// Kills and restarts the destination, and checks that none of its processes or machines survive.
    pub(super) fn replace_destination(&mut self) {
        let node = self.destination.take().unwrap();
        let before = family(node.pid().as_raw_pid());
        let directory = node.crash();
        eventually("every process of the node is gone", || before.is_disjoint(&pids()));
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        self.destination = Some(listening(directory, &flags, "").0);
        assert!(self.destination().machines().is_empty());
    }

    /// Removes all machines and images from both nodes, and checks for leaked file descriptors.
    pub(super) fn clear(&self) {
        for node in [self.source(), self.destination()] {
            if !node.machines().is_empty() {
                assert_eq!(node.cli(&["kill", "--all"]).code, Some(0));
            }
            for image in crate::support::ids(&node.json(&["image", "ls"])["images"]) {
                assert_eq!(node.cli(&["image", "rm", &image]).code, Some(0));
            }
        }
        if self.descriptors > 0 {
            let most = self.descriptors + DESCRIPTORS_SLACK;
            eventually("the file descriptors of children and images are closed", || self.destination().descriptors() <= most);
        }
    }

    /// Stops both nodes with SIGTERM and checks that no process is left.
    pub(super) fn shut_down(mut self) {
        for mut node in [self.source.take().unwrap(), self.destination.take().unwrap()] {
            let before = family(node.pid().as_raw_pid());
            node.signal(Signal::TERM);
            assert_eq!(node.wait().code(), Some(0));
            eventually("every process of the node is gone", || before.is_disjoint(&pids()));
        }
    }
}

/// Number of extra file descriptors tolerated, since pre-built workers and connections come and go. A leaked image with its
/// child would exceed this number.
const DESCRIPTORS_SLACK: usize = 24;

/// A fork request in progress.
pub(super) struct PendingFork {
    process: Child,
    children: u64,
    began: Instant,
    /// Bytes that the relay had delivered before the request.
    carried: u64,
}

impl PendingFork {
    fn start(node: &Node, arguments: &[&str], children: u64) -> Self {
        let mut command = node.command(&[arguments, &["--output", "json"]].concat());
        let process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Self { process, children, began: Instant::now(), carried: 0 }
    }

    /// Waits for the command to exit, and fails on timeout.
    fn wait(mut self) -> CliOutput {
        while self.process.try_wait().unwrap().is_none() {
            assert!(self.began.elapsed() < FORK_TIMEOUT, "no response within {FORK_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(2));
        }
        CliOutput::of(self.process.wait_with_output().unwrap())
    }

    /// Returns the outcome of each child: `complete`, its exit reason, or the error code of a rejected request.
    pub(super) fn outcomes(self) -> Vec<String> {
        let children = usize::try_from(self.children).unwrap();
        let said = self.wait();
        if matches!(said.code, Some(3 | 4)) {
            println!("{}", said.err.trim_end());
            let error: Value = serde_json::from_str(&said.err).unwrap();
            let reason = error["error"]["reason"].as_str().map_or_else(|| said.error_code(), str::to_owned);
            return vec![reason; children];
        }
        let report: Value = serde_json::from_str(&said.out).unwrap_or_else(|error| panic!("{error}: {said:?}"));
        let verified = report["children"].as_array().unwrap().iter().map(|child| {
            assert_eq!(child["verified_pages"].as_u64(), Some(PAGES), "{report}");
            "complete".to_owned()
        });
        let failures = report["failures"].as_array().unwrap();
        // The child's exit reason, or the error code if it never started.
        let failed = failures.iter().map(|failure| failure["reason"].as_str().or(failure["code"].as_str()).unwrap().to_owned());
        let outcomes: Vec<_> = verified.chain(failed).collect();
        assert_eq!(outcomes.len(), children, "{report}");
        outcomes
    }
}

/// Runs a fork command on a node and returns its [`PendingFork::outcomes`].
pub(super) fn fork_outcomes(node: &Node, arguments: &[&str], children: u64) -> Vec<String> {
    PendingFork::start(node, arguments, children).outcomes()
}

/// Counts of injections and outcomes per fault.
#[derive(Default)]
pub(super) struct Tally(BTreeMap<String, (u64, BTreeMap<String, u64>)>);

impl Tally {
    pub(super) fn note(&mut self, fault: impl std::fmt::Debug, outcomes: Vec<String>) {
        let (injections, counts) = self.0.entry(format!("{fault:?}")).or_default();
        *injections += 1;
        outcomes.into_iter().for_each(|outcome| *counts.entry(outcome).or_default() += 1);
    }

    pub(super) fn injections(&self) -> u64 {
        self.0.values().map(|(injections, _)| injections).sum()
    }

    pub(super) fn print(&self) {
        for (fault, (injections, counts)) in &self.0 {
            let counts: Vec<String> = counts.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
            println!("{injections:>5} x {fault:<40} children: {}", counts.join(", "));
        }
    }
}

/// Returns the PIDs of a process and all its descendants.
pub(super) fn family(pid: i32) -> BTreeSet<i32> {
    crate::real::family(pid)
}

fn pids() -> BTreeSet<i32> {
    crate::real::pids()
}

fn relay(source: SocketAddr, seed: u64) -> Relay {
    Relay::start(Config { seed, to_client: paced(), ..Config::to(source) }).unwrap()
}

/// Returns the settings of a healthy link: only the rate limit.
pub(super) fn paced() -> Impairment {
    Impairment { rate: Some(Rate::new(BYTES_PER_SECOND)), ..Impairment::default() }
}
