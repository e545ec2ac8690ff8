//! History workload: two branches claim one effect, and one of them moves. At most one claim may win, and the machine must end
//! up on at most one node, with its memory.

use std::time::{Duration, Instant};

use api::wire::{ClaimAnswer, ClaimRequest, ForkSource, MachinesAnswer, MoveRequest, Moved};
use tokio::time::{sleep, timeout};

use super::memory::{fork, fork_from, kill};
use super::templates::Template;
use super::{Failure, Recovery, Workload, exec};
use crate::cluster::Cluster;

/// Timeout for a claim or move. A source without a quorum waits longer than this for the decision.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a source may still list its stopped machine after the cluster has recovered.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);
const WRITE: &str = "head -c 2000000 /dev/urandom | tee /dev/shm/moved | md5sum";
const READ: &str = "md5sum < /dev/shm/moved";

impl Workload {
    pub(super) async fn claim_and_move(
        &self,
        cluster: &Cluster,
        template: &Template,
        [from, to]: [usize; 2],
        recovery: &Recovery,
    ) -> Result<(), Failure> {
        let machine = fork(cluster, from, &template.name, from).await?;
        let written = exec(cluster, from, &machine, WRITE).await?;
        let branches = fork_from(cluster, from, ForkSource::Machine(machine.clone()), to, 1, Vec::new()).await?;
        let claim = async |host: usize, id: &String| {
            let (path, request) =
                (format!("/v1/machines/{id}/claims"), ClaimRequest { key: "effect".to_owned(), result: None });
            let answer = timeout(REQUEST_TIMEOUT, cluster.hosts[host].client.post::<ClaimAnswer>(&path, &request)).await;
            Some(answer.ok()?.ok()?.value)
        };
        if let (Some(one), Some(other)) = tokio::join!(claim(from, &machine), claim(to, &branches[0]))
            && (one.is_won == other.is_won || one.claim != other.claim)
        {
            return Err(Failure::Violation(format!("two claims of one key disagree: {one:?} and {other:?}")));
        }
        let (path, request) =
            (format!("/v1/machines/{machine}/move"), MoveRequest { to: Some(cluster.hosts[to].name.clone()) });
        let moved = timeout(REQUEST_TIMEOUT, cluster.hosts[from].client.post::<Moved>(&path, &request)).await;
        recovery.wait().await;
        check_one_place(cluster, to, &machine).await?;
        if exec(cluster, to, &machine, READ).await? != written {
            return Err(Failure::Violation(format!("machine {machine} read wrong bytes after a move")));
        }
        moved.map_err(|_| Failure::Refused("a move timed out".to_owned()))??;
        kill(cluster, to, &[&machine, &branches[0]]).await
    }
}

async fn check_one_place(cluster: &Cluster, asked: usize, machine: &str) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let listed = cluster.hosts[asked].client.get::<MachinesAnswer>("/v1/machines").await?.value;
        let nodes: Vec<_> = listed.machines.iter().filter(|of| of.id.to_string() == machine).map(|of| of.node).collect();
        if nodes.len() <= 1 {
            return Ok(());
        }
        if began.elapsed() > DECISION_TIMEOUT * cluster.slowness {
            return Err(Failure::Violation(format!("machine {machine} runs on several nodes after a move: {nodes:?}")));
        }
        sleep(Duration::from_millis(200)).await;
    }
}
