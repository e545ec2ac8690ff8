//! Linearizability of real nodes. Clients call all nodes while leaders are killed, stopped and partitioned, and record the
//! start, end and result of each call. Some sequential order of the calls must explain all results.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use chaos::linearizable::{Call, Operation, check};
use fastrand::Rng;
use rustix::process::Signal;
use serde_json::Value;
use vm::harness::{count, held, seed};

use super::stage::Cluster;
use crate::support::eventually;

const NODES: usize = 3;
const NAMES: [&str; 2] = ["red", "blue"];
/// Number of clients: two per node.
const CLIENTS: usize = 2 * NODES;
/// Time that a client waits for a response. After that the outcome is unknown.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A value that clients read and write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Register {
    /// Whether a node is cordoned.
    Cordon(usize),
    /// The image that a template name points to, if any.
    Template(&'static str),
}

/// Number of calls of one kind that succeeded, definitely failed, or have an unknown outcome.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    done: u64,
    refused: u64,
    unknown: u64,
}

type Calls = BTreeMap<Register, Vec<Call<String>>>;

/// Record of all calls.
#[derive(Default)]
struct History {
    clock: AtomicU64,
    calls: Mutex<Calls>,
    counts: Mutex<BTreeMap<&'static str, Counts>>,
}

/// Outcome of a request.
enum Outcome {
    Response {
        status: u16,
        body: Value,
    },
    /// The request was not sent, so it can never take effect.
    NotSent,
    /// No complete response arrived. The request may have taken effect.
    NoResponse,
}

impl Outcome {
    fn code(&self) -> &str {
        match self {
            Self::Response { body, .. } => body["error"]["code"].as_str().unwrap_or_default(),
            _ => "",
        }
    }

    fn done(&self) -> Option<&Value> {
        match self {
            Self::Response { status: 200, body } => Some(body),
            _ => None,
        }
    }
}

impl History {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn note(&self, register: Register, what: Operation<String>, began: u64, ended: Option<u64>) {
        self.calls.lock().unwrap().entry(register).or_default().push(Call { what, began, ended });
    }

    fn count(&self, kind: &'static str, add: impl FnOnce(&mut Counts)) {
        add(self.counts.lock().unwrap().entry(kind).or_default());
    }

    fn done(&self, kind: &'static str) -> u64 {
        self.counts.lock().unwrap().get(kind).map_or(0, |counts| counts.done)
    }

    /// Records a write. `refusals` lists the error codes that guarantee that it never takes effect.
    fn write(&self, kind: &'static str, register: Register, value: String, refusals: &[&str], send: impl FnOnce() -> Outcome) {
        let began = self.now();
        let outcome = send();
        if outcome.done().is_some() {
            self.note(register, Operation::Write(value), began, Some(self.now()));
            self.count(kind, |counts| counts.done += 1);
        } else if matches!(outcome, Outcome::NotSent) || refusals.contains(&outcome.code()) {
            self.count(kind, |counts| counts.refused += 1);
        } else {
            self.note(register, Operation::Write(value), began, None);
            self.count(kind, |counts| counts.unknown += 1);
        }
    }

    /// Sends a read request and records the values that `seen` extracts. A read that yields no values is counted as refused.
    fn read(&self, kind: &'static str, send: impl FnOnce() -> Outcome, seen: impl FnOnce(&Outcome) -> Vec<(Register, String)>) {
        let began = self.now();
        let outcome = send();
        let seen = seen(&outcome);
        let ended = Some(self.now());
        self.count(kind, |counts| if seen.is_empty() { counts.refused += 1 } else { counts.done += 1 });
        seen.into_iter().for_each(|(register, value)| self.note(register, Operation::Read(value), began, ended));
    }
}

fn initial_value(register: &Register) -> String {
    match register {
        Register::Cordon(_) => "false".to_owned(),
        Register::Template(_) => "none".to_owned(),
    }
}

/// Sends a request to a node that may be killed meanwhile.
fn send(socket: &Path, method: &str, path: &str, body: &str) -> Outcome {
    let Ok(mut stream) = UnixStream::connect(socket) else { return Outcome::NotSent };
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    if stream.write_all(format!("{head}{body}").as_bytes()).is_err() {
        return Outcome::NoResponse;
    }
    let mut all = Vec::new();
    let whole = stream.read_to_end(&mut all).is_ok();
    let text = String::from_utf8_lossy(&all);
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = text.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok());
    match (status, body) {
        (Some(status), Some(body)) if whole => Outcome::Response { status, body },
        _ => Outcome::NoResponse,
    }
}

/// A client that sends random requests to one node.
struct Client<'a> {
    socket: PathBuf,
    history: &'a History,
    rng: Rng,
}

impl Client<'_> {
    fn send(&self, method: &str, path: &str, body: &str) -> Outcome {
        send(&self.socket, method, path, body)
    }

    fn call(&mut self) {
        let name = NAMES[self.rng.usize(..NAMES.len())];
        match self.rng.u8(..10) {
            0..=2 => self.cordon(),
            3 => self.put(name),
            4 => self.remove(name),
            5..=6 => self.read_name(name),
            _ => self.read_nodes(),
        }
        // Pause for a random time between calls.
        std::thread::sleep(Duration::from_millis(self.rng.u64(..60)));
    }

    fn cordon(&mut self) {
        let (node, is_cordoned) = (self.rng.usize(..NODES), self.rng.bool());
        let (kind, verb) = if is_cordoned { ("cordon", "cordon") } else { ("uncordon", "uncordon") };
        let path = format!("/v1/nodes/node-{node}/{verb}");
        let send = || self.send("POST", &path, "");
        self.history.write(kind, Register::Cordon(node), is_cordoned.to_string(), &["NO_QUORUM"], send);
    }

    /// Points a template name to a new image.
    fn put(&self, name: &'static str) {
        let made = self.send("POST", "/v1/forks", r#"{"from":{"guest":"probe"},"memory_bytes":16777216}"#);
        let Some(made) = made.done() else { return };
        let image = made["image"]["id"].as_str().unwrap();
        let hashed = self.send("POST", &format!("/v1/images/{image}/digest"), "");
        self.send("DELETE", &format!("/v1/machines/{}", made["children"][0]["id"].as_str().unwrap()), "");
        let Some(digest) = hashed.done().and_then(|image| image["digest"].as_str()) else { return };
        let (path, body) = (format!("/v1/images/{image}/save"), format!(r#"{{"name":"{name}"}}"#));
        let send = || self.send("POST", &path, &body);
        self.history.write("put", Register::Template(name), digest.to_owned(), &["NAME_TAKEN", "NO_QUORUM"], send);
    }

    fn remove(&self, name: &'static str) {
        let path = format!("/v1/templates/{name}");
        let send = || self.send("DELETE", &path, "");
        // Removing a missing template counts as success: either way, the name now points to no image.
        let send = || match send() {
            Outcome::Response { status: 404, body } if body["error"]["code"] == "UNKNOWN_TEMPLATE" => {
                Outcome::Response { status: 200, body }
            }
            other => other,
        };
        let register = Register::Template(name);
        let none = initial_value(&register);
        self.history.write("remove", register, none, &["NO_QUORUM"], send);
    }

    fn read_name(&self, name: &'static str) {
        let register = Register::Template(name);
        let seen = |outcome: &Outcome| match (outcome.done(), outcome.code()) {
            (Some(body), _) => vec![(register, body["image"].as_str().unwrap().to_owned())],
            (None, "UNKNOWN_TEMPLATE") => vec![(register.clone(), initial_value(&register))],
            _ => Vec::new(),
        };
        self.history.read("read a name", || self.send("GET", &format!("/v1/explain/{name}"), ""), seen);
    }

    fn read_nodes(&self) {
        let row = |node: &Value| {
            let number = node["name"].as_str()?.strip_prefix("node-")?.parse().ok()?;
            Some((Register::Cordon(number), node["is_cordoned"].as_bool()?.to_string()))
        };
        let seen = |outcome: &Outcome| {
            outcome.done().and_then(|body| body["nodes"].as_array()).into_iter().flatten().filter_map(row).collect()
        };
        self.history.read("read nodes", || self.send("GET", "/v1/cluster", ""), seen);
    }
}

/// A temporary fault.
#[derive(Clone, Copy, Debug)]
enum Fault {
    LeaderKilled,
    LeaderStopped,
    FollowerStopped,
    LeaderCutOff,
    LeaderCannotSend,
    LeaderCannotReceive,
}

impl Fault {
    const ALL: [Self; 6] = [
        Self::LeaderKilled,
        Self::LeaderStopped,
        Self::FollowerStopped,
        Self::LeaderCutOff,
        Self::LeaderCannotSend,
        Self::LeaderCannotReceive,
    ];
    /// Number of leading entries of `ALL` that need no network namespaces.
    const WITHOUT_NAMESPACES: usize = 3;

    /// Injects the fault and undoes it. Returns `false` if there is currently no leader.
    fn inject(self, cluster: &mut Cluster, rng: &mut Rng) -> bool {
        let Some(leader) = cluster.leader(rng.usize(..NODES)) else { return false };
        let other = (leader + rng.usize(1..NODES)) % NODES;
        let lasts = Duration::from_millis(rng.u64(500..4_000));
        println!("{self:?}: leader {leader}, other {other}, {lasts:?}");
        match self {
            Self::LeaderKilled => {
                cluster.crash(leader);
                std::thread::sleep(lasts);
                cluster.start(leader);
            }
            Self::LeaderStopped | Self::FollowerStopped => {
                let who = if matches!(self, Self::LeaderStopped) { leader } else { other };
                cluster.signal(who, Signal::STOP);
                std::thread::sleep(lasts);
                cluster.signal(who, Signal::CONT);
            }
            Self::LeaderCutOff => {
                cluster.set_link(leader, false);
                std::thread::sleep(lasts);
                cluster.set_link(leader, true);
            }
            Self::LeaderCannotSend | Self::LeaderCannotReceive => {
                let ways = (0..NODES).filter(|node| *node != leader).map(|node| match self {
                    Self::LeaderCannotSend => (leader, node),
                    _ => (node, leader),
                });
                ways.clone().for_each(|(from, to)| cluster.set_one_way(from, to, false));
                std::thread::sleep(lasts);
                ways.for_each(|(from, to)| cluster.set_one_way(from, to, true));
            }
        }
        true
    }
}

fn record(rng: &mut Rng) -> History {
    let mut cluster = Cluster::new("histories", NODES, NODES);
    // Inject every kind of fault once in random order, then repeat the first two.
    let mut faults = if cluster.is_isolated() { Fault::ALL.to_vec() } else { Fault::ALL[..Fault::WITHOUT_NAMESPACES].to_vec() };
    rng.shuffle(&mut faults);
    faults.extend_from_within(..2);
    let sockets: Vec<PathBuf> = (0..NODES).map(|node| cluster.node(node).socket.clone()).collect();
    let (history, is_over) = (History::default(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let mut client =
                Client { socket: sockets[number % NODES].clone(), history: &history, rng: Rng::with_seed(rng.u64(..)) };
            let is_over = &is_over;
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    client.call();
                }
            });
        }
        let wait_for_reads = |more: u64| {
            let before = history.done("read nodes");
            let began = Instant::now();
            // Give up before the test times out, so that the recorded history is still reported.
            while history.done("read nodes") < before + more && began.elapsed() < Duration::from_secs(30) {
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        wait_for_reads(30);
        for fault in faults {
            while !fault.inject(&mut cluster, rng) {
                println!("no leader");
                wait_for_reads(1);
            }
            wait_for_reads(15);
        }
        is_over.store(true, Ordering::Relaxed);
    });
    cluster.wait_for_nodes(NODES, NODES);
    // Final reads on every node.
    for socket in sockets {
        let client = Client { socket, history: &history, rng: Rng::with_seed(0) };
        let before = history.done("read nodes");
        eventually("the node serves a final read", || {
            client.read_nodes();
            history.done("read nodes") > before
        });
        NAMES.iter().for_each(|name| client.read_name(name));
    }
    history
}

/// Tests the linearizability checker: falsifies one recorded read at a time, and returns whether the checker ever notices.
fn detects_a_wrong_read(register: &Register, calls: &[Call<String>]) -> bool {
    let values: Vec<&String> = calls
        .iter()
        .map(|call| match &call.what {
            Operation::Write(value) | Operation::Read(value) => value,
        })
        .collect();
    let reads =
        (0..calls.len()).filter(|index| matches!(calls[*index].what, Operation::Read(_)) && calls[*index].ended.is_some());
    reads.take(100).any(|index| {
        let Some(other) = values.iter().find(|value| *value != &values[index]) else { return false };
        let mut wrong = calls.to_vec();
        wrong[index].what = Operation::Read((*other).clone());
        check(&initial_value(register), &wrong).is_err()
    })
}

#[test]
fn histories_are_linearizable_under_faults() {
    let mut rng = Rng::with_seed(seed());
    let (mut done, rounds) = (0, count(1, 2));
    for _ in 0..rounds {
        let history = record(&mut rng);
        let counts = history.counts.into_inner().unwrap();
        for (kind, Counts { done, refused, unknown }) in &counts {
            println!("{kind}: {done} done, {refused} not done, {unknown} unknown");
            assert!(*done >= 5, "too few successful calls: {kind}");
        }
        assert!(counts["read nodes"].done >= 50 && counts.len() == 6, "too few successful calls: {counts:?}");
        done += counts.values().map(|counts| counts.done).sum::<u64>();
        let calls = history.calls.into_inner().unwrap();
        assert_eq!(calls.len(), NODES + NAMES.len());
        for (register, calls) in &calls {
            check(&initial_value(register), calls).unwrap_or_else(|wrong| panic!("{register:?}: {wrong}"));
            assert!(detects_a_wrong_read(register, calls), "{register:?}: the checker accepts falsified reads");
        }
    }
    held("linearizable calls under faults", done);
}
