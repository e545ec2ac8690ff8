//! The events that follow from a change to the cluster's state.

use api::wire::ClusterEvent;
use control::State;
use control::catalog::Kind;
use control::state::{Life, Node, Table};
use types::{FullName, Name, NodeId, Tenant};

/// Returns the events of nodes, templates and jobs that lead from one state to another.
pub(super) fn between(old: &State, new: &State) -> Vec<ClusterEvent> {
    let mut events = Vec::new();
    let of_node = |kind, id: &NodeId, node: &Node| ClusterEvent {
        node: Some(*id),
        name: Some(node.facts.name.to_string()),
        ..ClusterEvent::new(kind, None)
    };
    let is_same = |one: &Node, other: &Node| (one.incarnation, condition(one)) == (other.incarnation, condition(other));
    events.extend(not_in(&new.nodes, &old.nodes, is_same).map(|(id, node)| of_node(condition(node), id, node)));
    events.extend(not_in(&old.nodes, &new.nodes, |_, _| true).map(|(id, node)| of_node("node.removed", id, node)));
    let created = not_in(&new.templates, &old.templates, PartialEq::eq).map(|(name, _)| ("template.created", name));
    let removed = not_in(&old.templates, &new.templates, |_, _| true).map(|(name, _)| ("template.removed", name));
    events.extend(created.chain(removed).filter_map(|(kind, (tenant, name))| of_template(kind, tenant, name)));
    for (id, job) in not_in(&new.jobs, &old.jobs, |one, other| one.ended.is_some() == other.ended.is_some()) {
        let of_job = |kind, message| ClusterEvent {
            job: Some(id.0),
            name: job.spec.about.name.clone(),
            message: Some(message),
            ..ClusterEvent::new(kind, Some(&job.spec.image.tenant))
        };
        if !old.jobs.contains_key(id) {
            events.push(of_job("job.submitted", format!("{} tasks", job.spec.count)));
        }
        if job.ended.is_some() {
            let counts = job.tasks.counts();
            let reason = (counts.failed > 0).then(|| "TASKS_FAILED".to_owned());
            let message = format!("{} succeeded, {} failed", counts.succeeded, counts.failed);
            events.push(ClusterEvent { reason, ..of_job("job.finished", message) });
        }
    }
    events
}

/// Returns the entries of a table that another lacks, or has with a value that does not count as the same.
fn not_in<'a, K: Ord, V, I>(
    table: &'a Table<K, V, I>,
    other: &'a Table<K, V, I>,
    is_same: impl Fn(&V, &V) -> bool + 'a,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let entries = (!table.is_same(other)).then(|| table.iter()).into_iter().flatten();
    entries.filter(move |(key, value)| other.get(*key).is_none_or(|there| !is_same(value, there)))
}

fn condition(node: &Node) -> &'static str {
    match node.life {
        Life::Lost => "node.lost",
        Life::Suspect => "node.suspect",
        Life::Up if node.is_draining => "node.draining",
        Life::Up if node.is_cordoned => "node.cordoned",
        Life::Up => "node.up",
    }
}

fn of_template(kind: &str, tenant: &Tenant, name: &Name) -> Option<ClusterEvent> {
    let full = FullName { tenant: tenant.clone(), name: name.clone() };
    Kind::of(name).is_template().then(|| ClusterEvent { name: Some(full.to_string()), ..ClusterEvent::new(kind, Some(tenant)) })
}
