//! Finds out which CPUs of the cluster's images this node can offer to guests. An image records which CPU features its guest
//! was told of. Nodes that have the image tell the others; each checks whether its host has all of them, and says so in a
//! label, by which tasks are placed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control::State;
use control::state::NodeFacts;
use hyper::Method;
use types::profile::{CpuidAnswer, Difference};
use types::{CpuProfile, Digest, NodeId};

use super::Reconciler;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long to wait after no node could answer.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(30);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// The result of checking a CPU.
enum Looked {
    /// It is known whether the host has it.
    Done,
    /// No node has described it. Ask again then.
    Unknown(Instant),
}

impl Reconciler {
    /// Checks the CPUs of the cluster's images, until the runtime ends.
    pub(super) async fn learn_cpus(self: Arc<Self>) {
        let mut looked: HashMap<(Digest, u32), Looked> = HashMap::new();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let (state, own) = (self.member.consensus.stale(), self.facts().await);
            let Some(known) = state.nodes.get(&self.member.node()) else { continue };
            for (cpu, holders) in unknown(&state, self.member.node(), &own) {
                let key = (cpu.cpuid, cpu.tsc_khz);
                let is_due = match looked.get(&key) {
                    None => true,
                    Some(Looked::Done) => false,
                    Some(Looked::Unknown(until)) => Instant::now() >= *until,
                };
                if is_due {
                    let is_said = self.look_at(cpu, &holders).await;
                    let until = Instant::now() + ASK_AGAIN_AFTER;
                    looked.insert(key, if is_said { Looked::Done } else { Looked::Unknown(until) });
                }
            }
            if self.facts().await.labels != known.facts.labels {
                self.register(0).await;
            }
        }
    }

    /// Asks the nodes that have such images what their guests were told. `false` if none answers.
    async fn look_at(&self, cpu: CpuProfile, holders: &[NodeId]) -> bool {
        let path = format!("/v1/between/cpus/{}", cpu.cpuid);
        for holder in holders {
            let asked = self.member.ask_json::<Vec<CpuidAnswer>>(*holder, None, Method::GET, &path, None::<&()>);
            if let Ok(Ok(Ok(told))) = tokio::time::timeout(ANSWER_WITHIN, asked).await {
                let wanted = cpu.clone();
                return self.host.look(move |service| Ok(service.learn_cpu(&wanted, &told))).await.is_ok();
            }
        }
        false
    }
}

/// CPUs of images that this node may have, but has not announced yet, each with the nodes that hold such images.
fn unknown(state: &State, own: NodeId, facts: &NodeFacts) -> Vec<(CpuProfile, Vec<NodeId>)> {
    let mut found: Vec<(CpuProfile, Vec<NodeId>)> = Vec::new();
    for image in state.images.values() {
        let foreign = match facts.check_runs(&image.facts.profile) {
            Err(foreign) if foreign.difference != Difference::Model => foreign.image,
            _ => continue,
        };
        let holders = state.settled_and_up(image).filter(|node| *node != own);
        match found.iter_mut().find(|(cpu, _)| *cpu == *foreign) {
            Some((_, known)) => known.extend(holders),
            None => found.push((*foreign, holders.collect())),
        }
    }
    for (_, holders) in &mut found {
        holders.sort_unstable();
        holders.dedup();
    }
    found
}
