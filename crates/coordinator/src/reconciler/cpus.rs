//! Determines which CPU profiles of the cluster's images this node can offer to guests. An image records the CPU features that
//! its guest has seen. Each node fetches that list from a holder, checks that its host has all of the features, and advertises
//! the result in a label that placement uses.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::state::NodeFacts;
use membership::peers;
use tokio::time::Instant;
use types::profile::Difference;
use types::{CpuProfile, Digest, NodeId};

use super::Reconciler;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a CPU profile is requested again, after none of its images' holders has responded.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of checking a CPU.
enum CheckResult {
    /// The CPU profile has been checked against this host.
    Done,
    /// No holder has described the CPU profile. Retry at this time.
    Unknown(Instant),
}

impl Reconciler {
    /// Checks the CPU profiles of the cluster's images, until the runtime shuts down.
    pub(super) async fn learn_cpus(self: Arc<Self>) {
        let mut checked: HashMap<(Digest, u32), CheckResult> = HashMap::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (state, own) = (self.member.consensus.stale(), self.facts().await);
            let Some(known) = state.nodes.get(&self.member.node()) else { continue };
            for (cpu, holders) in unchecked_cpus(&state, self.member.node(), &own) {
                let key = (cpu.cpuid, cpu.tsc_khz);
                let is_due = match checked.get(&key) {
                    None => true,
                    Some(CheckResult::Done) => false,
                    Some(CheckResult::Unknown(until)) => Instant::now() >= *until,
                };
                if is_due {
                    let is_checked = self.check_cpu(cpu, &holders).await;
                    let until = Instant::now() + RETRY_INTERVAL;
                    checked.insert(key, if is_checked { CheckResult::Done } else { CheckResult::Unknown(until) });
                }
            }
            if self.facts().await.labels != known.facts.labels {
                self.register(0).await;
            }
        }
    }

    /// Fetches a profile's CPUID values from a holder, and checks them against this host. Returns `false` if that fails.
    async fn check_cpu(&self, cpu: CpuProfile, holders: &[NodeId]) -> bool {
        for holder in holders {
            if let Ok(cpuid) = self.member.call(*holder, &peers::cpuid_table(cpu.cpuid), REQUEST_TIMEOUT).await {
                let wanted = cpu.clone();
                return self.host.run_read_only(move |service| Ok(service.learn_cpu(&wanted, &cpuid))).await.is_ok();
            }
        }
        false
    }
}

/// Returns the CPU profiles that this node may support but has not advertised yet. Each comes with the nodes that hold images
/// with that profile.
fn unchecked_cpus(state: &State, own: NodeId, facts: &NodeFacts) -> Vec<(CpuProfile, Vec<NodeId>)> {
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
