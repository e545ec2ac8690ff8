//! What there is to measure: the node that answers, others, and the template. Nothing is made or changed for that.

use serde::Serialize;
use types::NodeId;

use super::made::Made;
use crate::cli::error::CliError;
use crate::cli::output::short;
use crate::cli::size;
use ::node::service::expected_dirty;
use api::ErrorCode;
use api::client::ClientError;
use api::wire::{ExplainQuery, NodeRow};

/// RAM of the built-in guest, which is what `farfork fork --guest probe` has; a quarter of it is written.
pub(super) const GUEST_BYTES: u64 = 64 << 20;

/// See the module.
pub(super) struct Ground {
    /// The node that answers.
    pub(super) here: Host,
    /// Other nodes to fork on.
    pub(super) others: Vec<Host>,
    /// Other nodes on which nothing new may start, by name, and why.
    pub(super) closed: Vec<(String, String)>,
    /// Other nodes that are up, and left out because there are so many.
    pub(super) spared: usize,
    pub(super) template: Option<String>,
    /// The digest of the template's image.
    pub(super) template_image: Option<String>,
    /// Memory of its own that a machine is expected to need, in bytes, if that is known.
    pub(super) each_bytes: Option<u64>,
}

/// A node that is measured.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) name: String,
    version: String,
    /// What runs guests: `kvm` or `soft`.
    cpu: String,
    /// Memory for machines that is not taken, in bytes, if the node says so.
    free_bytes: Option<u64>,
    #[serde(skip)]
    pub(super) is_in_cluster: bool,
    /// Whether it has all of the template's image.
    #[serde(skip)]
    pub(super) has_template: bool,
}

impl Ground {
    /// Looks at the cluster. `on`: nodes that the user names; otherwise up to `others_max` are chosen.
    pub(super) async fn look(
        made: &Made<'_>,
        template: Option<&str>,
        on: &[String],
        others_max: usize,
    ) -> Result<Self, CliError> {
        let (node, _) = made.timed(made.client().node()).await?;
        let id = NodeId::from_uuid(node.node);
        let mut here = host(made, &id.to_string()).await?;
        // The local state will do.
        let cluster = allowed(made.timed(made.client().cluster(true)).await, &[ErrorCode::Forbidden])?;
        let rows = cluster.map(|(cluster, _)| cluster.nodes).unwrap_or_default();
        here.free_bytes = rows.iter().find(|row| row.id == id).map(free).or(here.free_bytes);
        let (mut others, mut closed, mut spared) = (Vec::new(), Vec::new(), 0);
        for name in on {
            let other = host(made, name).await?;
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
        let mut ground = Self {
            here,
            others,
            closed,
            spared,
            template: template.map(str::to_owned),
            template_image: None,
            each_bytes: None,
        };
        match template {
            Some(name) => ground.look_at(name, made).await?,
            None => ground.each_bytes = Some(expected_dirty(GUEST_BYTES / 4)),
        }
        Ok(ground)
    }

    async fn look_at(&mut self, name: &str, made: &Made<'_>) -> Result<(), CliError> {
        if self.here.is_in_cluster {
            let query = ExplainQuery { count: 1, limit_bytes: None };
            let (explained, _) = made.timed(made.client().explain(name, &query)).await?;
            let has_it =
                |host: &Host| explained.nodes.iter().any(|node| node.id == host.id && node.settled_percent == Some(100));
            self.here.has_template = has_it(&self.here);
            self.others.iter_mut().for_each(|host| host.has_template = has_it(host));
            self.template_image = Some(explained.image);
        }
        let known = allowed(
            made.timed(made.client().template(name)).await,
            // Of other nodes' templates this one knows the name alone.
            if self.here.is_in_cluster { &[ErrorCode::UnknownTemplate] } else { &[] },
        )?;
        self.here.has_template |= !self.here.is_in_cluster;
        self.each_bytes = known.and_then(|(known, _)| known.image).map(|image| expected_dirty(image.stored_bytes));
        Ok(())
    }

    /// How many machines may run here at a time, of so many: they get half of what is free.
    pub(super) fn room(&self, wanted: u64) -> u64 {
        let (Some(free), Some(each)) = (self.here.free_bytes, self.each_bytes) else { return wanted };
        wanted.min(free / 2 / each.max(1))
    }

    /// The most memory that machines take at a time, for people.
    pub(super) fn memory(&self, machines: u64) -> String {
        match self.each_bytes {
            Some(each) => size::bytes(each.saturating_mul(machines)),
            None => format!("that of {machines} machines"),
        }
    }
}

impl Host {
    /// For people.
    pub(super) fn in_words(&self) -> String {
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

/// Why nothing new may start on a node.
fn why_closed(row: &NodeRow) -> Option<String> {
    match (row.life.as_str(), row.is_draining, row.is_cordoned) {
        ("up", false, false) => None,
        ("up", true, _) => Some("it is being drained".to_owned()),
        ("up", ..) => Some("it is cordoned".to_owned()),
        (life, ..) => Some(format!("it is {life}: it is not heard")),
    }
}

fn free(row: &NodeRow) -> u64 {
    row.capacity.memory_bytes.saturating_sub(row.taken.memory_bytes)
}

async fn host(made: &Made<'_>, name: &str) -> Result<Host, CliError> {
    let (facts, _) = made.timed(made.client().node_facts(name)).await?;
    Ok(Host {
        id: facts.node,
        is_in_cluster: facts.name.is_some(),
        // A node alone has no name.
        name: facts.name.unwrap_or_else(|| short(facts.node.as_uuid())),
        version: facts.version,
        cpu: facts.cpu.map_or_else(|| "?".to_owned(), |cpu| cpu.kind),
        free_bytes: facts.memory.available_bytes,
        has_template: false,
    })
}

/// `None` for an error that only says that there is nothing to see.
fn allowed<T>(answer: Result<T, CliError>, codes: &[ErrorCode]) -> Result<Option<T>, CliError> {
    match answer {
        Err(CliError::Client(ClientError::Refused { body, .. }))
            if body.is_one_of(codes) || body.is_one_of(&[ErrorCode::NoCluster]) =>
        {
            Ok(None)
        }
        answer => answer.map(Some),
    }
}

#[cfg(test)]
impl Ground {
    /// A node with 1 GiB of room, and so many others like it.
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
            template_image: None,
            each_bytes: Some(4 << 20),
        }
    }
}
