//! Discovers what to measure: the receiving node, other nodes, and the template. Changes nothing in the cluster.

use serde::Serialize;
use types::NodeId;

use super::session::Session;
use crate::cli::error::CliError;
use crate::cli::output::short;
use crate::cli::size;
use api::ErrorCode;
use api::client::ClientError;
use api::rules::expected_dirty;
use api::wire::{ExplainQuery, NodeRow};

/// RAM size of the built-in probe guest in bytes, as with `farfork fork --guest probe`. The guest fills a quarter of it with
/// data.
pub(super) const GUEST_BYTES: u64 = 64 << 20;

/// The nodes and the template to measure.
pub(super) struct Setup {
    /// The node that receives the requests.
    pub(super) here: Host,
    /// Other nodes to fork on.
    pub(super) others: Vec<Host>,
    /// Names of other nodes that accept no new machines, each with the reason.
    pub(super) closed: Vec<(String, String)>,
    /// Number of further available nodes that are skipped to limit the run time.
    pub(super) spared: usize,
    pub(super) template: Option<String>,
    /// Expected private memory of one machine in bytes, if known.
    pub(super) each_bytes: Option<u64>,
}

/// A node that is measured.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) name: String,
    version: String,
    /// The CPU back end: `kvm` or `soft`.
    cpu: String,
    /// Free memory for machines in bytes, if the node reports it.
    free_bytes: Option<u64>,
    #[serde(skip)]
    pub(super) is_in_cluster: bool,
    /// Whether the node has the template's whole image.
    #[serde(skip)]
    pub(super) has_template: bool,
}

impl Setup {
    /// Inspects the cluster. Uses the nodes named in `on`, or else chooses up to `others_max`.
    pub(super) async fn inspect(
        session: &Session<'_>,
        template: Option<&str>,
        on: &[String],
        others_max: usize,
    ) -> Result<Self, CliError> {
        let (node, _) = session.timed(session.client().node()).await?;
        let id = NodeId::from_uuid(node.node);
        let mut here = host(session, &id.to_string()).await?;
        // Allow a stale read: the connected node's local copy of the cluster state is good enough for choosing nodes.
        let cluster = allowed(session.timed(session.client().cluster(true)).await, &[ErrorCode::Forbidden])?;
        let rows = cluster.map(|(cluster, _)| cluster.nodes).unwrap_or_default();
        here.free_bytes = rows.iter().find(|row| row.id == id).map(free).or(here.free_bytes);
        let (mut others, mut closed, mut spared) = (Vec::new(), Vec::new(), 0);
        for name in on {
            let other = host(session, name).await?;
            if other.id != id && others.iter().all(|known: &Host| known.id != other.id) {
                others.push(other);
            }
        }
        if on.is_empty() {
            for row in rows.iter().filter(|row| row.id != id) {
                match why_closed(row) {
                    Some(why) => closed.push((row.name.clone(), why)),
                    None => others.push(Host::from(row)),
                }
            }
            spared = others.len().saturating_sub(others_max);
            others.truncate(others_max);
        }
        let mut setup = Self { here, others, closed, spared, template: template.map(str::to_owned), each_bytes: None };
        match template {
            Some(name) => setup.inspect_template(name, session).await?,
            None => setup.each_bytes = Some(expected_dirty(GUEST_BYTES / 4)),
        }
        Ok(setup)
    }

    async fn inspect_template(&mut self, name: &str, session: &Session<'_>) -> Result<(), CliError> {
        if self.here.is_in_cluster {
            let query = ExplainQuery { count: 1, limit_bytes: None };
            let (explained, _) = session.timed(session.client().explain(name, &query)).await?;
            let has_it =
                |host: &Host| explained.nodes.iter().any(|node| node.id == host.id && node.settled_percent == Some(100));
            self.here.has_template = has_it(&self.here);
            self.others.iter_mut().for_each(|host| host.has_template = has_it(host));
        }
        let known = allowed(
            session.timed(session.client().template(name)).await,
            // In a cluster, tolerate "unknown template": the template's details may be stored only on another node.
            if self.here.is_in_cluster { &[ErrorCode::UnknownTemplate] } else { &[] },
        )?;
        self.here.has_template |= !self.here.is_in_cluster;
        // A stored template may take no memory yet, so estimate from its size, without what exceeds its RAM.
        let ram_bytes = known.and_then(|(known, _)| {
            let image = known.image?;
            Some(known.file_bytes.unwrap_or(image.stored_bytes).min(image.memory_bytes))
        });
        self.each_bytes = ram_bytes.map(expected_dirty);
        Ok(())
    }

    /// Limits `wanted` to the number of machines that fit into half of the receiving node's free memory.
    pub(super) fn room(&self, wanted: u64) -> u64 {
        let (Some(free), Some(each)) = (self.here.free_bytes, self.each_bytes) else { return wanted };
        wanted.min(free / 2 / each.max(1))
    }

    /// Formats the amount of memory that `machines` machines are expected to need.
    pub(super) fn memory(&self, machines: u64) -> String {
        match self.each_bytes {
            Some(each) => size::bytes(each.saturating_mul(machines)),
            None => format!("{machines} machines' worth"),
        }
    }
}

impl Host {
    /// Returns a human-readable description of the node.
    pub(super) fn describe(&self) -> String {
        let Self { name, version, cpu, .. } = self;
        format!("{name} (farfork {version}, {})", if cpu == "soft" { "software CPU" } else { "KVM" })
    }
}

impl From<&NodeRow> for Host {
    fn from(row: &NodeRow) -> Self {
        Self {
            id: row.id,
            name: row.name.clone(),
            version: row.version.clone().unwrap_or_else(|| "?".to_owned()),
            cpu: row.cpu.as_ref().map_or_else(|| "?".to_owned(), |cpu| cpu.kind.clone()),
            free_bytes: Some(free(row)),
            is_in_cluster: true,
            has_template: false,
        }
    }
}

/// Returns the reason why a node accepts no new machines, if there is one.
fn why_closed(row: &NodeRow) -> Option<String> {
    match (row.life.as_str(), row.is_draining, row.is_cordoned) {
        ("up", false, false) => None,
        ("up", true, _) => Some("it is being drained".to_owned()),
        ("up", ..) => Some("it is cordoned".to_owned()),
        (life, ..) => Some(format!("it is {life}: it sends no heartbeats")),
    }
}

fn free(row: &NodeRow) -> u64 {
    row.capacity.memory_bytes.saturating_sub(row.taken.memory_bytes)
}

async fn host(session: &Session<'_>, name: &str) -> Result<Host, CliError> {
    let (facts, _) = session.timed(session.client().node_facts(name)).await?;
    Ok(Host {
        id: facts.node,
        is_in_cluster: facts.name.is_some(),
        // A standalone node has no name.
        name: facts.name.unwrap_or_else(|| short(facts.node.as_uuid())),
        version: facts.version,
        cpu: facts.cpu.map_or_else(|| "?".to_owned(), |cpu| cpu.kind),
        free_bytes: facts.memory.available_bytes,
        has_template: false,
    })
}

/// Turns an error with one of `codes`, or `NO_CLUSTER`, into `None`.
fn allowed<T>(response: Result<T, CliError>, codes: &[ErrorCode]) -> Result<Option<T>, CliError> {
    match response {
        Err(CliError::Client(ClientError::Refused { body, .. }))
            if body.is_one_of(codes) || body.is_one_of(&[ErrorCode::NoCluster]) =>
        {
            Ok(None)
        }
        response => response.map(Some),
    }
}

#[cfg(test)]
impl Setup {
    /// Returns a node with 1 GiB of free memory, and `others` more like it.
    pub(super) fn sample(others: usize) -> Self {
        let host = |index: usize| Host {
            id: NodeId::from_uuid(uuid::Uuid::from_u128(index as u128)),
            name: format!("node-{index}"),
            version: "1.2.3".to_owned(),
            cpu: "kvm".to_owned(),
            free_bytes: Some(1 << 30),
            is_in_cluster: true,
            has_template: false,
        };
        Self {
            here: host(0),
            others: (1..=others).map(host).collect(),
            closed: Vec::new(),
            spared: 0,
            template: None,
            each_bytes: Some(4 << 20),
        }
    }
}
