//! Survival workload: a protected machine on a fault's victim counts the commands of clients on all nodes. Afterwards it must have
//! every number that it has acknowledged, and it must never run on two nodes.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use api::wire::{ExecAnswer, ForkAnswer, MachineAnswer};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::memory::kill;
use super::{COMPLETION_TIMEOUT, EXEC_TIMEOUT, Failure, Outcome, Recovery, Workload, exec};
use crate::cluster::Cluster;

/// The counter is a file in the guest's memory, with one line for each command.
const FILE: &str = "/dev/shm/counted";
/// Time between the commands of one client, and between two searches for a second copy.
const INTERVAL: Duration = Duration::from_millis(700);
/// Timeout for a node to describe the machine. It is far shorter than a takeover.
const SHOW_TIMEOUT: Duration = Duration::from_secs(1);
/// The ends that a fault may cause on a node that keeps running, or that stops in order.
const ALLOWED_ENDS: [&str; 4] = ["WORKER_CRASHED", "OOM", "KILLED", "OUTPUT_LOST"];

/// A machine that counts.
pub(crate) struct Counter {
    id: String,
    /// The last number that a client has sent.
    last: Cell<u64>,
    /// The numbers that the machine has acknowledged while it was protected.
    acknowledged: RefCell<Vec<u64>>,
}

impl Workload {
    /// Starts a counter on a host, and waits until it is protected.
    pub(crate) async fn start_counter(&self, cluster: &Cluster, round: u32, host: usize) -> Result<Counter, Failure> {
        let template = self.any_template(&mut fastrand::Rng::with_seed(0));
        let request = json!({
            "from": { "template": template.name },
            "name": format!("counter-{}-{round}", self.run),
            "on": cluster.hosts[host].name,
            "terms": { "survive": true },
        });
        let forked = cluster.hosts[host].client.post::<ForkAnswer>("/v1/forks", &request).await?.value;
        let child = forked.children.first().ok_or_else(|| Failure::Refused(format!("a counter: {:?}", forked.failures)))?;
        let counter = Counter { id: child.id.to_string(), last: Cell::new(0), acknowledged: RefCell::default() };

        let began = Instant::now();
        while !counter.count(cluster, host).await {
            if began.elapsed() > COMPLETION_TIMEOUT * cluster.slowness {
                return Err(Failure::Violation(format!("machine {} does not become protected", counter.id)));
            }
            sleep(INTERVAL).await;
        }
        Ok(counter)
    }
}

impl Counter {
    /// Counts until the cluster has recovered, and then checks and kills the machine. Two faults at once may take both the machine
    /// and its standby, so it may be lost unless `must_survive`.
    pub(crate) async fn run(&self, cluster: &Cluster, recovery: &Recovery, must_survive: bool) -> Outcome {
        let client = async |host: usize| {
            while !recovery.is_done() {
                self.count(cluster, host).await;
                sleep(INTERVAL).await;
            }
        };
        let (_, one_copy) = tokio::join!(join_all((0..cluster.hosts.len()).map(client)), self.watch_copies(cluster, recovery));

        let mut outcome = Outcome { acknowledged: self.acknowledged.borrow().len(), ..Outcome::default() };
        outcome.note_all([one_copy, self.check(cluster, recovery, must_survive).await], false);

        // This also frees the disk of a machine that has ended. The leak check reports one that still runs.
        if let Err(failure) = kill(cluster, 0, &[&self.id]).await {
            outcome.note(failure, false);
        }
        outcome
    }

    /// Sends the next number through a host. Returns whether the machine has acknowledged it, and is protected.
    async fn count(&self, cluster: &Cluster, host: usize) -> bool {
        let number = self.last.get() + 1;
        self.last.set(number);

        let path = format!("/v1/machines/{}/exec", self.id);
        let request = json!({ "command": ["sh", "-c", format!("echo {number} >> {FILE}")] });
        let client = &cluster.hosts[host].client;
        let reply = timeout(EXEC_TIMEOUT * cluster.slowness, client.post::<ExecAnswer>(&path, &request)).await;
        if !matches!(reply, Ok(Ok(reply)) if reply.value.status == Some(0)) {
            return false;
        }

        // While protection has lapsed, replies leave without a save.
        let protection = self.show(cluster, host).await.and_then(|shown| shown.protection);
        let is_protected = protection.is_some_and(|protection| protection.is_protected);
        self.acknowledged.borrow_mut().extend(is_protected.then_some(number));
        is_protected
    }

    /// Looks for a node that runs the machine between two times at which another does.
    async fn watch_copies(&self, cluster: &Cluster, recovery: &Recovery) -> Result<(), Failure> {
        let running_on = async |host: usize| {
            let shown = self.show(cluster, host).await?;
            let is_running = shown.protection.is_some_and(|protection| !protection.is_suspended);
            shown.machine.node.filter(|_| is_running)
        };

        while !recovery.is_done() {
            let nodes = join_all((0..cluster.hosts.len()).map(running_on)).await;
            for (host, node) in nodes.iter().enumerate().filter(|(_, node)| node.is_some()) {
                if let Some(other) = nodes.iter().position(|other| other.is_some() && other != node)
                    && running_on(other).await == nodes[other]
                    && running_on(host).await == *node
                {
                    return Err(Failure::Violation(format!("machine {} runs on two nodes: {nodes:?}", self.id)));
                }
            }
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    async fn check(&self, cluster: &Cluster, recovery: &Recovery, must_survive: bool) -> Result<(), Failure> {
        let counted = loop {
            let refusal = match exec(cluster, 0, &self.id, &format!("cat {FILE}")).await {
                Ok(counted) => break counted,
                Err(Failure::Refused(refusal)) => refusal,
                Err(violation) => return Err(violation),
            };

            let is_lost = refusal.contains("was lost");
            if ALLOWED_ENDS.iter().any(|reason| refusal.contains(reason)) || is_lost && !must_survive {
                return Err(Failure::Refused(format!("counter: {refusal}")));
            }
            if is_lost || recovery.is_late() {
                return Err(Failure::Violation(format!("protected machine {} has not survived: {refusal}", self.id)));
            }
            sleep(INTERVAL).await;
        };

        match missing(&self.acknowledged.borrow(), &counted).as_slice() {
            [] => Ok(()),
            lost => Err(Failure::Violation(format!("machine {} has lost the acknowledged numbers {lost:?}", self.id))),
        }
    }

    async fn show(&self, cluster: &Cluster, host: usize) -> Option<MachineAnswer> {
        let path = format!("/v1/machines/{}", self.id);
        let shown = timeout(SHOW_TIMEOUT * cluster.slowness, cluster.hosts[host].client.get::<MachineAnswer>(&path)).await;
        Some(shown.ok()?.ok()?.value)
    }
}

/// Returns the acknowledged numbers that are not among the lines of a counter.
fn missing(acknowledged: &[u64], counted: &str) -> Vec<u64> {
    let counted: Vec<u64> = counted.lines().filter_map(|line| line.parse().ok()).collect();
    acknowledged.iter().copied().filter(|number| !counted.contains(number)).collect()
}
