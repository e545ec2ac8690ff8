//! Resource-seconds of tenants. Each node keeps those of its own machines, in one file for each day.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use api::wire::{UsageAnswer, UsageQuery, UsageRow};
use api::{Caller, ErrorCode};
use control::State;
use membership::directory::{DirectoryRequest, Entry};
use membership::{LocalNode, OperationError, peers};
use node::NodeError;
use node::registry::{Metered, Totals};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};
use types::{NodeId, Tenant};

const FORMAT: u32 = 1;
const FLUSH_INTERVAL: Duration = Duration::from_secs(60);
const RETENTION: Duration = Duration::from_hours(400 * 24);
/// Maximum number of label values for each tenant, day and node. Machines with further ones count as unlabelled.
const VALUES_MAX: usize = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Name of the file with the [`Departures`].
const DEPARTURES: &str = "departures.json";

type Tenants = BTreeMap<Tenant, Metered>;
/// Totals by tenant and label value.
type Rows = BTreeMap<(String, Option<String>), Totals>;

#[derive(Serialize, Deserialize)]
struct Day {
    format: u32,
    tenants: Tenants,
}

/// The nodes that have left the cluster, and have taken their usage with them.
#[derive(Serialize, Deserialize)]
struct Departures {
    format: u32,
    /// Each node with the day on which this node first saw that it had left.
    nodes: Vec<(NodeId, String)>,
}

/// Records and reports usage.
pub struct Metering {
    local: Arc<LocalNode>,
    directory: OnceLock<PathBuf>,
    /// Usage that could not be written yet. The lock is held while a file is written.
    unwritten: Mutex<Tenants>,
}

impl Metering {
    /// Creates the service.
    #[must_use]
    pub fn new(local: &Arc<LocalNode>) -> Arc<Self> {
        Arc::new(Self { local: local.clone(), directory: OnceLock::new(), unwritten: Mutex::default() })
    }

    /// Starts writing usage to this directory. Must be called within a Tokio runtime.
    pub fn start_metering(self: &Arc<Self>, directory: PathBuf) {
        self.directory.get_or_init(|| directory);
        let this = Arc::clone(self);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(FLUSH_INTERVAL).await;
                let this = Arc::clone(&this);
                let writing = tokio::task::spawn_blocking(move || {
                    this.flush_usage();
                    this.record_departures()
                        .unwrap_or_else(|error| tracing::warn!(%error, "cannot record the nodes that have left"));
                });
                writing.await.unwrap_or_default();
            }
        });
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
        let tenant = caller.tenant_for(query.tenant.as_deref())?;
        let day = |text: &Option<String>, default| text.as_deref().map_or(Ok(default), parse_day);
        let days = day(&query.since, Date::MIN)?..=day(&query.until, Date::MAX)?;
        if days.is_empty() {
            return Err(OperationError::new(ErrorCode::BadRequest, "`since` is after `until`", "swap them"));
        }
        if query.label.as_ref().is_some_and(|label| label.contains('=')) {
            let remedy = "give only its name, to get a row for each of its values";
            return Err(OperationError::new(ErrorCode::BadRequest, "the label has a value", remedy));
        }
        let first_day = (*days.start()).max(day_of(identity::clock::wall() - RETENTION));
        let this = Arc::clone(self);
        let (label, asked) = (query.label.clone(), (tenant.clone(), query.label.clone(), days.clone()));
        let reading = tokio::task::spawn_blocking(move || {
            let (mut rows, unwritten) = (Rows::new(), this.flush_usage());
            let mut add = |tenants: Tenants| {
                let wanted = tenants.into_iter().filter(|(of, _)| tenant.as_ref().is_none_or(|tenant| tenant == of));
                wanted.for_each(|(tenant, metered)| add_rows(&mut rows, &tenant, metered, label.as_deref()));
            };
            for (_, path) in this.usage_files()?.into_iter().filter(|(day, _)| days.contains(day)) {
                add(read_day(&path)?);
            }
            if days.contains(&day_of(identity::clock::wall())) {
                add(unwritten);
            }
            Ok::<_, io::Error>((rows, this.read_departures()))
        });
        let failed =
            |error| OperationError::new(ErrorCode::Store, format!("cannot read the usage: {error}"), "check that file");
        let (mut rows, recorded) = reading.await.map_err(|_| NodeError::Panicked)?.map_err(failed)?;
        let mut unheard = Vec::new();
        if let Some(member) = self.local.member().ok().filter(|_| !is_forwarded) {
            let (state, others) = (member.consensus.stale(), member.others());
            unheard.extend(state.nodes.keys().filter(|node| **node != member.node() && !others.contains(node)));
            let departed = departures(&state, &recorded, day_of(identity::clock::wall()));
            unheard.extend(departed.into_iter().filter(|(_, day)| *day >= first_day).map(|(node, _)| node));
            for (node, response) in member.call_others(&peers::usage(query).by(caller), REQUEST_TIMEOUT).await {
                let Ok(response) = response else {
                    unheard.push(node);
                    continue;
                };
                for UsageRow { tenant, value, starts, machine_seconds, vcpu_seconds, gib_seconds } in response.rows {
                    *rows.entry((tenant, value)).or_default() += Totals { starts, machine_seconds, vcpu_seconds, gib_seconds };
                }
            }
            let (tenant, label, days) = asked;
            // A node that responds has counted its lost machines itself.
            let lost = if unheard.is_empty() { Vec::new() } else { member.ask_voters(DirectoryRequest::Lost(tenant)).await };
            for entry in lost.iter().filter(|entry| entry.machine.node.is_some_and(|node| unheard.contains(&node))) {
                let value = label.as_ref().and_then(|label| entry.machine.labels.get(label).cloned());
                if let Some(totals) = totals_of_lost(entry, &days) {
                    *rows.entry((entry.machine.tenant.clone(), value)).or_default() += totals;
                }
            }
        }
        let row = |((tenant, value), Totals { starts, machine_seconds, vcpu_seconds, gib_seconds })| UsageRow {
            tenant,
            value,
            starts,
            machine_seconds,
            vcpu_seconds,
            gib_seconds,
        };
        Ok(UsageAnswer { rows: rows.into_iter().map(row).collect(), unheard })
    }

    /// Adds the latest usage to today's file, and removes old files. Returns the usage that could not be written.
    pub fn flush_usage(&self) -> Tenants {
        let mut unwritten = self.unwritten.lock();
        merge(&mut unwritten, self.local.service().machines().take_usage());
        let Some(directory) = self.directory.get().filter(|_| !unwritten.is_empty()) else {
            return unwritten.clone();
        };
        let now = identity::clock::wall();
        let write = || {
            let path = directory.join(format!("{}.json", day_of(now)));
            let mut tenants = if path.exists() { read_day(&path)? } else { Tenants::new() };
            merge(&mut tenants, unwritten.clone());
            fs::create_dir_all(directory)?;
            let mut file = fs::File::create(directory.join("new"))?;
            file.write_all(&serde_json::to_vec(&Day { format: FORMAT, tenants })?).and_then(|()| file.sync_all())?;
            fs::rename(directory.join("new"), path)
        };
        match write() {
            Ok(()) => unwritten.clear(),
            Err(error) => tracing::warn!(%error, "cannot write the usage; will retry"),
        }
        for (_, path) in self.usage_files().into_iter().flatten().filter(|(day, _)| *day < day_of(now - RETENTION)) {
            fs::remove_file(path).unwrap_or_else(|error| tracing::warn!(%error, "cannot remove old usage"));
        }
        unwritten.clone()
    }

    /// Returns the recorded days on which nodes have left. If they cannot be read, all nodes count as having left today.
    fn read_departures(&self) -> BTreeMap<NodeId, Date> {
        let bytes = self.directory.get().and_then(|directory| fs::read(directory.join(DEPARTURES)).ok());
        let file = bytes.and_then(|bytes| serde_json::from_slice::<Departures>(&bytes).ok());
        let nodes = file.filter(|file| file.format == FORMAT).map(|file| file.nodes).unwrap_or_default();
        nodes.into_iter().filter_map(|(node, day)| Some((node, parse_day(&day).ok()?))).collect()
    }

    fn record_departures(&self) -> io::Result<()> {
        let (Some(directory), Ok(member)) = (self.directory.get(), self.local.member()) else { return Ok(()) };
        let state = member.consensus.stale();
        let recorded = self.read_departures();
        let current = departures(&state, &recorded, day_of(identity::clock::wall()));
        if current == recorded || !member.is_registered(&state) {
            return Ok(());
        }
        let nodes = current.into_iter().map(|(node, day)| (node, day.to_string())).collect();
        fs::create_dir_all(directory)?;
        fs::write(directory.join("new-departures"), serde_json::to_vec(&Departures { format: FORMAT, nodes })?)?;
        fs::rename(directory.join("new-departures"), directory.join(DEPARTURES))
    }

    fn usage_files(&self) -> io::Result<Vec<(Date, PathBuf)>> {
        let Some(directory) = self.directory.get().filter(|directory| directory.exists()) else {
            return Ok(Vec::new());
        };
        let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
        Ok(paths
            .into_iter()
            .filter_map(|path| Some((parse_day(path.file_name()?.to_str()?.strip_suffix(".json")?).ok()?, path)))
            .collect())
    }
}

/// Returns the usage of a lost machine on these days, if it ran on any. It counts until its node was declared lost.
fn totals_of_lost(entry: &Entry, days: &RangeInclusive<Date>) -> Option<Totals> {
    let midnight = |day: &Date| day.midnight().assume_utc().unix_timestamp() as f64;
    let (since, until) = (entry.since_unix_ms as f64 / 1000.0, entry.machine.ended.as_ref()?.unix_ms as f64 / 1000.0);
    let seconds = until.min(midnight(days.end()) + 86_400.0) - since.max(midnight(days.start()));
    (seconds > 0.0).then(|| Totals {
        starts: u64::from(since >= midnight(days.start())),
        machine_seconds: seconds,
        vcpu_seconds: seconds * f64::from(entry.vcpus),
        gib_seconds: seconds * entry.memory_bytes as f64 / f64::from(1 << 30),
    })
}

/// Returns the nodes that were removed or revoked, each with its recorded day or else `today`. A repaired node still has its files.
fn departures(state: &State, recorded: &BTreeMap<NodeId, Date>, today: Date) -> BTreeMap<NodeId, Date> {
    let gone = state.revoked.iter().chain(state.removed.keys()).map(|node| state.current_id(*node));
    gone.filter(|node| !state.nodes.contains_key(node))
        .map(|node| (node, recorded.get(&node).copied().unwrap_or(today)))
        .collect()
}

fn read_day(path: &Path) -> io::Result<Tenants> {
    match fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(Day { format: FORMAT, tenants }) => Ok(tenants),
        Ok(Day { format, .. }) => Err(io::Error::other(format!("{} has the unknown format {format}", path.display()))),
        Err(error) => Err(io::Error::other(format!("{}: {error}", path.display()))),
    }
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

/// Adds a row for each value of the label, and one for the rest.
fn add_rows(rows: &mut Rows, tenant: &Tenant, Metered { total: mut rest, mut labels }: Metered, label: Option<&str>) {
    for (value, totals) in label.and_then(|label| labels.remove(label)).unwrap_or_default() {
        rest.starts = rest.starts.saturating_sub(totals.starts);
        rest.machine_seconds -= totals.machine_seconds;
        rest.vcpu_seconds -= totals.vcpu_seconds;
        rest.gib_seconds -= totals.gib_seconds;
        *rows.entry((tenant.to_string(), Some(value))).or_default() += totals;
    }
    // Less than this is a rounding error.
    if rest.machine_seconds > 1e-4 {
        *rows.entry((tenant.to_string(), None)).or_default() += rest;
    }
}

fn day_of(time: SystemTime) -> Date {
    OffsetDateTime::from(time).date()
}

fn parse_day(text: &str) -> Result<Date, OperationError> {
    let parse = || {
        let [year, month, day] = text.split('-').collect::<Vec<_>>()[..] else { return None };
        let year = year.parse().ok().filter(|_| year.len() == 4)?;
        Date::from_calendar_date(year, Month::try_from(month.parse::<u8>().ok()?).ok()?, day.parse().ok()?).ok()
    };
    let message = || format!("invalid date {:?}", format!("{text:.20}"));
    parse().ok_or_else(|| OperationError::new(ErrorCode::BadRequest, message(), "write a day of the calendar as YYYY-MM-DD"))
}
