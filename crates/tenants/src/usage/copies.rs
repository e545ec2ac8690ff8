//! The voters' copies of the usage of all other nodes, in `copies/NODE/`. They stand in for nodes that have left or do not respond.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::Caller;
use api::wire::{UsageQuery, UsageRow};
use control::state::Life;
use futures_util::future::join_all;
use jiff::civil::Date;
use membership::peers::{Call, Message};
use membership::{Membership, OperationError};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use types::NodeId;

use super::days::{Day, Days, parse_day, today};
use super::rows::Rows;
use super::{REQUEST_TIMEOUT, on_disk};

const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// A day with more bytes is copied without its labels, since a request is limited to 1 MiB.
const DAY_BYTES_MAX: usize = 900 << 10;
/// Maximum number of nodes in one request.
const NODES_MAX: usize = 10_000;

/// A request to a voter.
#[derive(Debug, Serialize, Deserialize)]
pub struct CopiesRequest(Request);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    /// Store the sender's usage of this day.
    Store(String, Day),
    /// Answer a query for each of these nodes of which there is a copy.
    Read(Vec<NodeId>, UsageQuery),
}

impl Message for CopiesRequest {
    const PATH: &'static str = "/v1/between/usage";
    type Response = Vec<NodeUsage>;
}

/// The usage of one node, according to a copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeUsage {
    node: NodeId,
    /// The time until which the node has counted its machines, in milliseconds since the Unix epoch.
    pub(super) until_unix_ms: u64,
    /// Number of days in the copy. A new voter may not have got all of them yet.
    days: usize,
    pub(super) rows: Vec<UsageRow>,
}

type ChangeTimes = BTreeMap<Date, SystemTime>;

/// This node's copies, and what it has sent to others.
pub(super) struct Copies {
    directory: PathBuf,
    /// One of these is held while a node's copy changes.
    writing: [Mutex<()>; 16],
    /// For each incarnation of a voter and each day, the time of the change that the voter has stored.
    sent: tokio::sync::Mutex<HashMap<(NodeId, u64), ChangeTimes>>,
}

impl Copies {
    pub(super) fn new(usage_directory: &Path) -> Arc<Self> {
        Arc::new(Self { directory: usage_directory.join("copies"), writing: Default::default(), sent: Default::default() })
    }

    fn of(&self, node: NodeId) -> Days {
        Days(self.directory.join(node.to_string()))
    }

    fn lock(&self, node: NodeId) -> MutexGuard<'_, ()> {
        self.writing[usize::from(node.as_uuid().as_bytes()[15]) % self.writing.len()].lock()
    }

    /// Sends each voter the days that it lacks. Returns whether all voters that are up have them now.
    pub(super) async fn send(&self, member: &Membership, own: &Arc<Days>) -> bool {
        let mut sent = self.sent.lock().await;
        let listed = Arc::clone(own);
        let Ok(mut days) = on_disk(move || listed.list()).await else { return false };
        if days.is_empty() {
            // An empty day tells the voters that nothing is missing.
            days.insert(today(), SystemTime::UNIX_EPOCH);
        }
        let voters = live_voters(member);
        sent.retain(|voter, _| voters.contains(voter));
        voters.iter().for_each(|voter| _ = sent.entry(*voter).or_default());
        let others = sent.iter_mut().filter(|((voter, _), _)| *voter != member.node());
        let sending: Vec<_> = others.map(|((voter, _), stored)| send_days(member, own, &days, *voter, stored)).collect();
        join_all(sending).await.iter().all(Result::is_ok) && !voters.is_empty()
    }

    /// Returns the latest copy that any voter has of each of these nodes, and the voters that have failed and may have later ones.
    pub(super) async fn find(
        self: &Arc<Self>,
        member: &Membership,
        nodes: &[NodeId],
        query: &UsageQuery,
    ) -> (BTreeMap<NodeId, NodeUsage>, BTreeSet<NodeId>) {
        let ask = |voter: NodeId, nodes: &[NodeId]| {
            let request = CopiesRequest(Request::Read(nodes.to_vec(), query.clone()));
            async move {
                let copies = if voter == member.node() {
                    self.serve(voter, request).await
                } else {
                    member.call(voter, &Call::of(&request), REQUEST_TIMEOUT).await.map_err(OperationError::from)
                };
                (voter, copies.inspect_err(|error| tracing::warn!(%voter, %error, "cannot read a voter's copies of usage")))
            }
        };
        let mut requests = Vec::new();
        for (voter, _) in live_voters(member) {
            requests.extend(nodes.chunks(NODES_MAX).map(|some| ask(voter, some)));
        }
        let responses = join_all(requests).await;
        let failed = responses.iter().filter(|(_, copies)| copies.is_err()).map(|(voter, _)| *voter).collect();
        let mut copies: Vec<NodeUsage> = responses.into_iter().filter_map(|(_, copies)| copies.ok()).flatten().collect();
        copies.sort_by_key(|copy| (copy.until_unix_ms, copy.days));
        (copies.into_iter().map(|copy| (copy.node, copy)).collect(), failed)
    }

    /// Responds to a request of the node `from`.
    pub(super) async fn serve(
        self: &Arc<Self>,
        from: NodeId,
        request: CopiesRequest,
    ) -> Result<Vec<NodeUsage>, OperationError> {
        let this = Arc::clone(self);
        match request.0 {
            Request::Store(date, day) => {
                let date = parse_day(&date)?;
                on_disk(move || this.store(from, date, &day)).await.map(|()| Vec::new())
            }
            Request::Read(nodes, query) => {
                let rows = Rows::new(&Caller::of_node(from, None), &query)?;
                on_disk(move || nodes.into_iter().filter_map(|node| this.read(node, rows.clone()).transpose()).collect()).await
            }
        }
    }

    fn store(&self, node: NodeId, date: Date, day: &Day) -> io::Result<()> {
        let _turn = self.lock(node);
        // A request that has timed out may arrive after the next one, and a node sends all days again after a restart.
        if self.of(node).read(date).is_ok_and(|stored| stored.until_unix_ms >= day.until_unix_ms && !stored.tenants.is_empty())
        {
            return Ok(());
        }
        self.of(node).write(date, day)
    }

    fn read(&self, node: NodeId, mut rows: Rows) -> io::Result<Option<NodeUsage>> {
        let days = self.of(node);
        let dates = days.list()?;
        let Some(&last) = dates.keys().next_back() else { return Ok(None) };
        days.visit(&rows.days.clone(), |tenants| rows.add_tenants(tenants))?;
        Ok(Some(NodeUsage { node, until_unix_ms: days.read(last)?.until_unix_ms, days: dates.len(), rows: rows.finish() }))
    }

    /// Removes the copies that are too old. Blocks.
    pub(super) fn remove_old(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory).into_iter().flatten() {
            let Some(node) = entry?.file_name().to_str().and_then(|name| name.parse().ok()).map(NodeId::from_uuid) else {
                continue;
            };
            let days = self.of(node);
            let _turn = self.lock(node);
            if !days.remove_old()? {
                fs::remove_dir_all(days.0)?;
            }
        }
        Ok(())
    }
}

/// Sends a voter the days that have changed since it has `stored` them, oldest first.
async fn send_days(
    member: &Membership,
    own: &Arc<Days>,
    days: &ChangeTimes,
    voter: NodeId,
    stored: &mut ChangeTimes,
) -> Result<(), OperationError> {
    stored.retain(|date, changed| days.get(date) == Some(changed));
    for (&date, &changed) in days {
        if stored.contains_key(&date) {
            continue;
        }
        let own = Arc::clone(own);
        let reading = on_disk(move || own.read(date)).await;
        let Ok(mut day) = reading.inspect_err(|error| tracing::warn!(%error, "cannot copy a day's usage to the voters")) else {
            stored.insert(date, changed);
            continue;
        };
        if serde_json::to_vec(&day).is_ok_and(|json| json.len() > DAY_BYTES_MAX) {
            day.tenants.values_mut().for_each(|metered| metered.labels.clear());
        }
        let call = Call::of(&CopiesRequest(Request::Store(date.to_string(), day)));
        member.call(voter, &call, member.timing.stretch(STORE_TIMEOUT)).await?;
        stored.insert(date, changed);
    }
    Ok(())
}

/// Returns the voters that are up, each with its incarnation.
pub(super) fn live_voters(member: &Membership) -> Vec<(NodeId, u64)> {
    let state = member.consensus.stale();
    let voters = member.consensus.voters().into_iter().filter_map(|voter| Some((voter, state.nodes.get(&voter)?)));
    voters.filter(|(_, node)| node.life == Life::Up).map(|(voter, node)| (voter, node.incarnation)).collect()
}
