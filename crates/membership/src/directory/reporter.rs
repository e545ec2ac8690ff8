//! Sends the changes to this node's machines to each voter. Nothing is sent while nothing changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use types::{MachineId, NodeId};

use super::{DirectoryRequest, Entry, Report};
use crate::{LocalNode, Membership};

const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(1);
/// A report takes no more machines once it has this many bytes. It also has at most `REMOVED_MAX` IDs of 39 bytes each, and must
/// stay within the limit of 1 MiB for requests.
const ADDED_BYTES_MAX: usize = 256 << 10;
const REMOVED_MAX: usize = 5000;

/// The replication state of one voter.
#[derive(Default)]
struct Replica {
    sequence: u64,
    /// The incarnations of this node and of the voter. `None` if the next report has to start over.
    incarnations: Option<(u64, u64)>,
    machines: BTreeSet<MachineId>,
}

/// Runs until the runtime shuts down.
pub async fn report_machines(local: Arc<LocalNode>) {
    let Ok(member) = local.member() else { return };
    let (mut replicas, mut since) = (BTreeMap::<NodeId, Replica>::new(), BTreeMap::<MachineId, u64>::new());
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !member.is_registered(&member.consensus.stale()) {
            continue;
        }
        let now = identity::clock::now_ms();
        let running = local.service().machines().running_ids().into_iter();
        since = running.map(|id| (id, since.get(&id).copied().unwrap_or(now))).collect();
        let voters: BTreeMap<NodeId, u64> = member.directory_nodes().into_iter().collect();
        voters.keys().for_each(|voter| _ = replicas.entry(*voter).or_default());
        let reports = replicas.iter_mut().filter_map(|(voter, replica)| {
            let incarnations = (member.capacity.incarnation(), *voters.get(voter)?);
            Some(replica.update(&local, member, *voter, incarnations, &since))
        });
        join_all(reports.collect::<Vec<_>>()).await;
    }
}

impl Replica {
    async fn update(
        &mut self,
        local: &LocalNode,
        member: &Membership,
        voter: NodeId,
        incarnations: (u64, u64),
        running: &BTreeMap<MachineId, u64>,
    ) {
        let mut is_first = self.incarnations.replace(incarnations) != Some(incarnations);
        if is_first {
            self.machines.clear();
        }
        let mut new: Vec<MachineId> = running.keys().filter(|id| !self.machines.contains(id)).copied().collect();
        loop {
            let removed: Vec<_> = self.machines.extract_if(.., |id| !running.contains_key(id)).take(REMOVED_MAX).collect();
            if !is_first && new.is_empty() && removed.is_empty() {
                return;
            }
            let (mut added, mut bytes) = (Vec::new(), 0);
            while let Some(id) = new.pop_if(|_| bytes < ADDED_BYTES_MAX) {
                self.machines.insert(id);
                let entry = entry(local, id, running[&id]);
                bytes += serde_json::to_vec(&entry).map_or(0, |json| json.len());
                added.extend(entry);
            }
            self.sequence += 1;
            let (incarnation, sequence, is_last) = (incarnations.0, self.sequence, new.is_empty());
            let report = Report { incarnation, sequence, is_first: std::mem::take(&mut is_first), is_last, added, removed };
            let response = member.ask_directory(voter, DirectoryRequest::Report(report), TIMEOUT).await;
            if !response.is_some_and(|response| response.is_accepted) {
                self.incarnations = None;
                return;
            }
        }
    }
}

pub(super) fn entry(local: &LocalNode, id: MachineId, since_unix_ms: u64) -> Option<Entry> {
    let facts = local.service().machines().known(id).filter(|machine| !machine.purpose.is_inspection())?;
    let machine = api::wire::Machine { node: Some(local.id()), ..node::view::machine(&facts, None, |_| None) };
    Some(Entry { machine, vcpus: facts.class.vcpu_count(), memory_bytes: facts.class.memory().bytes(), since_unix_ms })
}
