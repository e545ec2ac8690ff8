//! Resource-seconds of tenants. Each node records those of its own machines, and the voters keep copies.
//!
//! | module | contents |
//! |---|---|
//! | `days` | the files of one node |
//! | `copies` | sending them to the voters, and reading them there |
//! | `rows` | the sums of a report |

mod copies;
mod days;
mod rows;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::wire::{UsageAnswer, UsageQuery};
use api::{Caller, ErrorCode};
use control::State;
use jiff::civil::Date;
use membership::background::supervise;
use membership::owned::{self, Entry};
use membership::{ClusterError, LocalNode, Membership, OperationError, peers};
use node::registry::Metered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use types::Backoff;
use types::NodeId;

use copies::Copies;
pub use copies::{CopiesRequest, NodeUsage};
use days::{Days, FORMAT, Tenants, first_kept_day, parse_day, today};
use rows::Rows;

const FLUSH_INTERVAL: Duration = Duration::from_secs(60);
const COPY_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time that a stopping node spends on copying its usage.
const LAST_COPY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of label values for each tenant, day and node. Machines with further ones count as unlabelled.
const VALUES_MAX: usize = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Name of the file with the [`Departures`].
const DEPARTURES: &str = "departures.json";

/// The nodes that have left the cluster.
#[derive(Serialize, Deserialize)]
struct Departures {
    format: u32,
    /// Each node with the day on which this node first saw that it had left.
    nodes: Vec<(NodeId, String)>,
}

/// Records and reports usage.
#[derive(derive_new::new)]
pub struct Metering {
    local: Arc<LocalNode>,
    #[new(default)]
    files: OnceLock<(Arc<Days>, Arc<Copies>)>,
    /// Usage that could not be written yet. The lock is held while a file is written.
    #[new(default)]
    unwritten: Mutex<Tenants>,
    #[new(default)]
    written: Notify,
}

impl Metering {
    /// Starts writing usage to this directory. Must be called within a Tokio runtime, after the node has started as a member.
    pub fn start_metering(self: &Arc<Self>, directory: PathBuf) {
        let copies = Copies::new(&directory);
        self.files.get_or_init(|| (Arc::new(Days(directory)), copies));
        supervise("usage", self, Self::flush_periodically);
        supervise("copies of the usage", self, Self::copy_changes);
    }

    async fn flush_periodically(self: Arc<Self>) {
        let mut last_day = None;
        loop {
            tokio::time::sleep(FLUSH_INTERVAL).await;
            let is_new_day = last_day.replace(today()) != last_day;
            let this = Arc::clone(&self);
            let maintaining = on_disk(move || {
                this.flush_usage();
                this.record_departures()?;
                let Some((days, copies)) = this.files.get().filter(|_| is_new_day) else { return Ok(()) };
                days.remove_old().and_then(|_| copies.remove_old())
            });
            maintaining.await.unwrap_or_else(|error| tracing::warn!(%error, "cannot maintain the files of the usage"));
        }
    }

    /// Copies this node's usage to the voters after each write, and whenever the voters change.
    async fn copy_changes(self: Arc<Self>) {
        let (Ok(member), Some((days, copies))) = (self.local.member(), self.files.get()) else { return };
        let mut backoff = Backoff::new(COPY_RETRY_DELAY, FLUSH_INTERVAL);
        loop {
            let voters = copies::live_voters(member);
            let voters_change = async {
                while copies::live_voters(member) == voters {
                    tokio::time::sleep(COPY_RETRY_DELAY).await;
                }
            };
            let is_copied = copies.send(member, days).await;
            if is_copied {
                backoff.reset();
            }

            let delay = if is_copied { FLUSH_INTERVAL } else { backoff.next_delay() };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.written.notified(), if is_copied => {}
                () = voters_change => backoff.reset(),
            }
        }
    }

    /// Copies the last usage of a stopping node that may never start again: a learner, or one that is being removed.
    pub async fn copy_before_exit(&self) {
        let (Ok(member), Some((days, copies))) = (self.local.member(), self.files.get()) else { return };
        let stays = member.consensus.voters().contains(&member.node())
            && member.consensus.stale().nodes.get(&member.node()).is_some_and(|node| !node.is_draining);
        if !stays && !tokio::time::timeout(LAST_COPY_TIMEOUT, copies.send(member, days)).await.unwrap_or(false) {
            tracing::warn!("cannot copy the latest usage to the voters; it stays in this node's data directory");
        }
    }

    /// Responds to a request of the node `from` about this voter's copies.
    ///
    /// # Errors
    /// Fails if the request is invalid, or the copies cannot be read or written.
    pub async fn serve_copies(&self, from: NodeId, request: CopiesRequest) -> Result<Vec<NodeUsage>, OperationError> {
        self.files.get().ok_or(ClusterError::Alone)?.1.serve(from, request).await
    }

    /// Returns the usage of the caller's tenants on all nodes; for a forwarded request, on this one.
    ///
    /// # Errors
    /// Fails if a date or the tenant is invalid, or this node's files cannot be read.
    pub async fn usage(
        self: &Arc<Self>,
        caller: &Caller,
        is_forwarded: bool,
        query: UsageQuery,
    ) -> Result<UsageAnswer, OperationError> {
        let mut rows = Rows::new(caller, &query)?;
        let this = Arc::clone(self);
        let reading = on_disk(move || {
            let unwritten = this.flush_usage();
            if let Some((days, _)) = this.files.get() {
                days.visit(&rows.days.clone(), |tenants| rows.add_tenants(tenants))?;
            }
            if rows.days.contains(&today()) {
                rows.add_tenants(unwritten);
            }
            Ok((rows, this.read_departures()))
        });
        let (mut rows, recorded) = reading.await?;
        let unheard = match self.local.member().ok().filter(|_| !is_forwarded) {
            Some(member) => self.add_other_nodes(member, caller, query, &recorded, &mut rows).await,
            None => Vec::new(),
        };
        Ok(UsageAnswer { rows: rows.finish(), unheard })
    }

    /// Adds the usage of the other nodes, and returns those of which some may be missing.
    async fn add_other_nodes(
        &self,
        member: &Membership,
        caller: &Caller,
        query: UsageQuery,
        recorded: &BTreeMap<NodeId, Date>,
        rows: &mut Rows,
    ) -> Vec<NodeId> {
        let state = member.consensus.stale();
        let mut silent: Vec<NodeId> = state.nodes.keys().copied().filter(|node| *node != member.node()).collect();
        for (node, response) in member.call_others(&peers::usage(query.clone()).by(caller), REQUEST_TIMEOUT).await {
            let Ok(response) = response else { continue };
            silent.retain(|other| *other != node);
            rows.add_rows(response.rows);
        }
        let first_day = first_kept_day().max(*rows.days.start());
        let departed = departures(&state, recorded).into_iter().filter(|(_, day)| *day >= first_day).map(|(node, _)| node);
        let mut absent: Vec<NodeId> = silent.iter().copied().chain(departed).filter(|node| *node != member.node()).collect();
        let Some((_, copies)) = self.files.get().filter(|_| !absent.is_empty()) else { return absent };
        let query = UsageQuery { tenant: rows.tenant.as_ref().map(ToString::to_string), ..query };
        let (found, failed_voters) = copies.find(member, &absent, &query).await;
        let tenant = rows.tenant.clone();
        let ended = owned::ended(&state, tenant.as_ref()).filter_map(|(_, listed)| Entry::decode(&state, listed));
        for entry in ended.filter(Entry::is_lost) {
            // A node that responds has counted its lost machines itself.
            if let Some(node) = entry.machine.node.filter(|node| absent.contains(node)) {
                rows.add_lost(&entry, found.get(&node).map_or(0, |copy| copy.until_unix_ms));
            }
        }
        // A silent node may still run machines.
        absent.retain(|node| silent.contains(node) || !found.contains_key(node));
        absent.extend(failed_voters.into_iter().filter(|voter| !found.is_empty() && !silent.contains(voter)));
        found.into_values().for_each(|copy| rows.add_rows(copy.rows));
        absent
    }

    /// Adds the latest usage to today's file. Returns the usage that could not be written.
    pub fn flush_usage(&self) -> Tenants {
        let mut unwritten = self.unwritten.lock();
        merge(&mut unwritten, self.local.service().machines().take_usage());
        let Some((days, _)) = self.files.get().filter(|_| !unwritten.is_empty()) else { return unwritten.clone() };
        let date = today();
        let written = days.read(date).and_then(|mut day| {
            merge(&mut day.tenants, unwritten.clone());
            day.until_unix_ms = day.until_unix_ms.max(identity::clock::now_ms());
            days.write(date, &day)
        });
        match written {
            Ok(()) => unwritten.clear(),
            Err(error) => tracing::warn!(%error, "cannot write the usage; will retry"),
        }
        self.written.notify_one();
        unwritten.clone()
    }

    /// Returns the recorded days on which nodes have left. If they cannot be read, all nodes count as having left today.
    fn read_departures(&self) -> BTreeMap<NodeId, Date> {
        let bytes = self.files.get().and_then(|(days, _)| fs::read(days.0.join(DEPARTURES)).ok());
        let file = bytes.and_then(|bytes| serde_json::from_slice::<Departures>(&bytes).ok());
        let nodes = file.filter(|file| file.format == FORMAT).map(|file| file.nodes).unwrap_or_default();
        nodes.into_iter().filter_map(|(node, day)| Some((node, parse_day(&day).ok()?))).collect()
    }

    fn record_departures(&self) -> io::Result<()> {
        let (Some((days, _)), Ok(member)) = (self.files.get(), self.local.member()) else { return Ok(()) };
        let directory = &days.0;
        let state = member.consensus.stale();
        let recorded = self.read_departures();
        let current = departures(&state, &recorded);
        if current == recorded || !member.is_registered(&state) {
            return Ok(());
        }
        let nodes = current.into_iter().map(|(node, day)| (node, day.to_string())).collect();
        fs::create_dir_all(directory)?;
        fs::write(directory.join("new-departures"), serde_json::to_vec(&Departures { format: FORMAT, nodes })?)?;
        fs::rename(directory.join("new-departures"), directory.join(DEPARTURES))
    }
}

/// Runs blocking work on the files.
async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T, OperationError> {
    let failed = |error| OperationError::new(ErrorCode::Store, format!("cannot read the usage: {error}"), "check that file");
    node::spawn::blocking(work).await?.map_err(failed)
}

/// Returns the nodes that were removed or revoked, each with its recorded day or else today. A repaired node still has its files.
fn departures(state: &State, recorded: &BTreeMap<NodeId, Date>) -> BTreeMap<NodeId, Date> {
    let gone = state.revoked.iter().chain(state.removed.keys()).map(|node| state.current_id(*node));
    gone.filter(|node| !state.nodes.contains_key(node))
        .map(|node| (node, recorded.get(&node).copied().unwrap_or_else(today)))
        .collect()
}

fn merge(into: &mut Tenants, more: Tenants) {
    for (tenant, Metered { total, labels }) in more {
        let sum = into.entry(tenant).or_default();
        sum.total += total;
        let mut count: usize = sum.labels.values().map(BTreeMap::len).sum();
        for (name, values) in labels {
            for (value, totals) in values {
                let is_known = sum.labels.get(&name).is_some_and(|known| known.contains_key(&value));
                if is_known || count < VALUES_MAX {
                    count += usize::from(!is_known);
                    *sum.labels.entry(name.clone()).or_default().entry(value).or_default() += totals;
                }
            }
        }
    }
}
