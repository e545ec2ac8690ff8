//! Runs Raft members as hosts in the `turmoil` network simulator, and injects faults into them.

use std::net::IpAddr;
use std::ops::Add;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use consensus::{Consensus, Disk, Executor, Lane, Member, Peer, Transport, TransportError};
use control::Timing;
use control::command::Command;
use control::state::format::{LOG_FORMAT, NEWEST};
use control::state::{Life, NodeFacts, Resources};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use turmoil::net::{TcpListener, TcpStream};
use types::NodeId;
use uuid::Uuid;

use super::clients::{self, Flaw, History};
use crate::fickle::VolatileDisk;

const PORT: u16 = 7117;
/// Clients make calls until this time. No faults are injected afterwards.
const CALLS_UNTIL: Duration = Duration::from_secs(60);
const END: Duration = Duration::from_secs(100);

/// Statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) calls: u64,
    pub(super) unanswered: u64,
    pub(super) crashes: u64,
    pub(super) cuts: u64,
    pub(super) leaders: u64,
}

impl Add for Outcome {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            calls: self.calls + other.calls,
            unanswered: self.unanswered + other.unanswered,
            crashes: self.crashes + other.crashes,
            cuts: self.cuts + other.cuts,
            leaders: self.leaders + other.leaders,
        }
    }
}

/// State of one member that outlives its restarts.
pub(super) struct Host {
    pub(super) number: usize,
    pub(super) disk: Mutex<VolatileDisk>,
    starts: Mutex<u64>,
    /// The applied index and the state's hash, as of the member's last read.
    pub(super) seen: Mutex<Option<(u64, types::Digest)>>,
}

impl Host {
    pub(super) fn node(&self) -> NodeId {
        Member::from(self.number as u64 + 1).0
    }

    /// Returns the node's current incarnation.
    pub(super) fn incarnation(&self) -> u64 {
        *self.starts.lock().unwrap()
    }
}

fn name_of(number: usize) -> String {
    format!("member-{number}")
}

/// Transport that opens a TCP connection for each message.
pub(super) struct Tcp {
    pub(super) own: NodeId,
}

impl Transport for Tcp {
    fn ask(
        &self,
        _to: Option<Member>,
        address: &str,
        _lane: Lane,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        let (own, address) = (self.own, address.to_owned());
        Box::pin(async move {
            let unreachable = |detail: String| TransportError::Unreachable { address: address.clone(), detail };
            let no_answer = |detail: String| TransportError::NoAnswer { address: address.clone(), detail };
            let connecting = tokio::time::timeout(timeout, TcpStream::connect(&*address)).await;
            let mut stream = connecting
                .map_err(|_| unreachable("connection timed out".to_owned()))?
                .map_err(|error| unreachable(error.to_string()))?;
            let exchange = async {
                stream.write_all(own.as_uuid().as_bytes()).await?;
                stream.write_u32(u32::try_from(request.len()).unwrap()).await?;
                stream.write_all(&request).await?;
                let mut answer = vec![0; stream.read_u32().await? as usize];
                stream.read_exact(&mut answer).await?;
                Ok::<_, std::io::Error>(answer)
            };
            let exchanged = tokio::time::timeout(timeout, exchange).await;
            exchanged.map_err(|_| no_answer("response timed out".to_owned()))?.map_err(|error| no_answer(error.to_string()))
        })
    }
}

/// Runs one incarnation of a member: it serves requests, registers, sends heartbeats, and makes client calls.
async fn start(host: Rc<Host>, members: usize, flaw: Option<Flaw>, history: Arc<History>, seed: u64) -> turmoil::Result {
    *host.starts.lock().unwrap() += 1;
    let disk = Disk::open_on(host.disk.lock().unwrap().clone())?.on(Executor::Caller);
    let consensus = Consensus::start(host.node(), disk, Arc::new(Tcp { own: host.node() }), Timing::default()).await?;
    let address = |number: usize| format!("{}:{PORT}", turmoil::lookup(name_of(number)));
    if host.number == 0 {
        consensus.begin(&address(0)).await?;
    }
    consensus.seed((0..members).filter(|number| *number != host.number).map(address).collect());
    let listener = TcpListener::bind((IpAddr::from([0, 0, 0, 0]), PORT)).await?;
    let served = consensus.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let served = served.clone();
            tokio::spawn(async move {
                let mut id = [0; 16];
                stream.read_exact(&mut id).await?;
                let mut request = vec![0; stream.read_u32().await? as usize];
                stream.read_exact(&mut request).await?;
                let peer = Peer { node: NodeId::from_uuid(Uuid::from_bytes(id)), is_voter: true, name: None };
                let answer = served.answer(peer, &request).await;
                stream.write_u32(u32::try_from(answer.len()).unwrap()).await?;
                stream.write_all(&answer).await
            });
        }
    });
    let facts = NodeFacts {
        name: types::Name::parse(&name_of(host.number)).unwrap(),
        address: address(host.number).parse()?,
        profile: clients::cpu(),
        labels: [(LOG_FORMAT.to_owned(), NEWEST.to_string())].into(),
        capacity: Resources { memory_bytes: 1 << 40, cpu_millis: 1 << 20, machines: 1 << 40 },
    };
    let node = host.node();
    let registers = consensus.clone();
    let current = Rc::clone(&host);
    tokio::task::spawn_local(async move {
        loop {
            let state = registers.stale();
            let known = state.nodes.get(&node);
            if known.is_some_and(|node| node.life == Life::Lost) {
                *current.starts.lock().unwrap() += 1;
            }
            let incarnation = current.incarnation();
            if known.is_none_or(|node| node.incarnation != incarnation) {
                let command = Command::Register { node, incarnation, facts: facts.clone(), images: Vec::new() };
                let _ = registers.propose(None, command, Duration::from_secs(3)).await;
            } else {
                let _ = registers.alive(incarnation, Default::default(), Duration::from_secs(1)).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    });
    let caller = clients::Caller::new(consensus.clone(), Rc::clone(&host), flaw, history, seed ^ host.incarnation() << 32);
    while turmoil::sim_elapsed().unwrap() < CALLS_UNTIL {
        caller.call().await;
    }
    // Record the member's state until the run ends.
    loop {
        if caller.read_all().await {
            let (state, index) = consensus.stale_and_index();
            *host.seen.lock().unwrap() = Some((index.unwrap_or(0), state.hash()));
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

/// Runs one simulation from its seed. An error describes the guarantee that was violated.
pub(super) fn simulate(seed: u64, flaw: Option<Flaw>) -> Result<Outcome, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let members = if rng.u8(..) < 200 { 3 } else { 5 };
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(Duration::from_millis(5))
        .simulation_duration(END + Duration::from_secs(1))
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(rng.u64(10..60)))
        .tcp_capacity(1024)
        .build();
    let history = Arc::new(History::default());
    let hosts: Vec<Rc<Host>> = (0..members)
        .map(|number| {
            let disk = VolatileDisk::default();
            disk.skip_sync(flaw == Some(Flaw::LostFsync));
            Rc::new(Host { number, disk: Mutex::new(disk), starts: Mutex::default(), seen: Mutex::default() })
        })
        .collect();
    for host in &hosts {
        let (host, history) = (Rc::clone(host), Arc::clone(&history));
        sim.host(name_of(host.number), move || {
            let (host, history) = (Rc::clone(&host), Arc::clone(&history));
            async move {
                let ended = start(Rc::clone(&host), members, flaw, history, seed ^ (host.number as u64) << 48).await;
                // After a disk failure the member hangs until the simulation restarts it.
                if host.disk.lock().unwrap().is_cut() { std::future::pending().await } else { ended }
            }
        });
    }
    let mut outcome = Outcome::default();
    let mut down: Vec<(usize, Duration)> = Vec::new();
    let (mut cut, mut cut_until) = (false, Duration::ZERO);
    let mut next_fault = Duration::from_millis(rng.u64(8_000..15_000));
    while sim.elapsed() < END {
        sim.step().map_err(|error| format!("a member failed: {error}"))?;
        let now = sim.elapsed();
        let is_quiet = now >= CALLS_UNTIL;
        down.retain(|(number, until)| {
            if now < *until && !is_quiet {
                return true;
            }
            sim.bounce(name_of(*number));
            false
        });
        if cut && (now >= cut_until || is_quiet) {
            cut = false;
            for (one, other) in pairs(members) {
                sim.repair(name_of(one), name_of(other));
            }
        }
        // A member whose disk has failed is restarted after a random delay.
        let may_restart = is_quiet || rng.u16(..) < 20;
        let has_failed =
            |host: &&Rc<Host>| host.disk.lock().unwrap().is_cut() && !down.iter().any(|(at, _)| *at == host.number);
        if may_restart && let Some(host) = hosts.iter().find(has_failed) {
            crash(&mut sim, host, &mut rng, flaw);
            down.push((host.number, now + Duration::from_millis(200)));
        }
        if is_quiet || now < next_fault {
            continue;
        }
        next_fault = now + Duration::from_millis(rng.u64(500..8_000));
        match rng.u8(0..10) {
            // Cut the power of one member or of all members, either immediately or during one of their next disk writes.
            0..=4 => {
                let who: Vec<usize> = if rng.u8(..) < 25 { (0..members).collect() } else { vec![rng.usize(..members)] };
                for number in who {
                    if down.iter().any(|(is_down, _)| *is_down == number) {
                        continue;
                    }
                    crash(&mut sim, &hosts[number], &mut rng, flaw);
                    down.push((number, now + Duration::from_millis(rng.u64(100..6_000))));
                    outcome.crashes += 1;
                }
            }
            5 => hosts[rng.usize(..members)].disk.lock().unwrap().cut_after(rng.u64(0..60)),
            // Partition the network, in one direction or both.
            _ if !cut => {
                (cut, cut_until) = (true, now + Duration::from_millis(rng.u64(500..10_000)));
                outcome.cuts += 1;
                let side: Vec<bool> = (0..members).map(|_| rng.bool()).collect();
                let one_way = rng.u8(..) < 60;
                for (one, other) in pairs(members).filter(|(one, other)| side[*one] != side[*other]) {
                    if one_way && side[one] {
                        sim.partition_oneway(name_of(one), name_of(other));
                    } else if one_way {
                        sim.partition_oneway(name_of(other), name_of(one));
                    } else {
                        sim.partition(name_of(one), name_of(other));
                    }
                }
            }
            _ => {}
        }
    }
    history.check_linearizable()?;
    let seen: Vec<_> = hosts.iter().map(|host| *host.seen.lock().unwrap()).collect();
    let newest =
        seen.iter().flatten().map(|(applied, _)| *applied).max().ok_or("no member could read after the faults stopped")?;
    for (number, own) in seen.iter().enumerate() {
        let (applied, hash) = own.ok_or_else(|| format!("member {number} could not read after the faults stopped"))?;
        let same = seen.iter().flatten().all(|(at, other)| *at != applied || *other == hash);
        if !same || newest - applied > 20 {
            return Err(format!("member {number} has applied {applied} of {newest} with hash {hash}, among {seen:?}"));
        }
    }
    (outcome.calls, outcome.unanswered, outcome.leaders) = history.sums();
    Ok(outcome)
}

fn pairs(members: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..members).flat_map(move |one| (one + 1..members).map(move |other| (one, other)))
}

/// Cuts a member's power. Unsynced writes may be lost.
fn crash(sim: &mut turmoil::Sim<'_>, host: &Host, rng: &mut fastrand::Rng, flaw: Option<Flaw>) {
    let mut disk = host.disk.lock().unwrap();
    disk.cut_after(0);
    let after = disk.after_power_failure(rng);
    after.skip_sync(flaw == Some(Flaw::LostFsync));
    *disk = after;
    drop(disk);
    sim.crash(name_of(host.number));
}
