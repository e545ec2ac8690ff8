//! The events that follow from a change to the cluster's state.

use api::wire::ClusterEvent;
use control::State;
use control::catalog::Kind;
use control::state::{Life, Node};
use types::{FullName, Name, NodeId, Tenant};

/// Returns the events of nodes, templates, jobs and lost machines that lead from one state to another.
pub(super) fn between(old: &State, new: &State) -> Vec<ClusterEvent> {
    let mut events = Vec::new();
    let of_node = |kind, id: &NodeId, node: &Node| ClusterEvent {
        node: Some(*id),
        name: Some(node.facts.name.to_string()),
        ..ClusterEvent::new(kind, None)
    };
    for (id, before, after) in new.nodes.changes_since(&old.nodes) {
        let [was, is] = [before, after].map(|node| node.map(|node| (node.incarnation, condition(node))));
        let node = after.or(before).filter(|_| was != is);
        events.extend(node.map(|node| of_node(is.map_or("node.removed", |(_, condition)| condition), id, node)));
    }
    for ((tenant, name), _, after) in new.templates.changes_since(&old.templates).filter(|(_, before, after)| before != after) {
        events.extend(of_template(if after.is_some() { "template.created" } else { "template.removed" }, tenant, name));
    }
    for (id, before, after) in new.jobs.changes_since(&old.jobs) {
        let Some(job) = after else { continue };
        let of_job = |kind, message| ClusterEvent {
            job: Some(id.0),
            name: job.spec.about.name.clone(),
            message: Some(message),
            ..ClusterEvent::new(kind, Some(&job.spec.image.tenant))
        };
        if before.is_none() {
            events.push(of_job("job.submitted", format!("{} tasks", job.spec.count)));
        }
        if job.ended.is_some() && before.is_none_or(|job| job.ended.is_none()) {
            let counts = job.tasks.counts();
            let cancelled = jobs::service::cancelled(job);
            let failed = counts.failed - cancelled;
            let reason = match (failed, cancelled) {
                (0, 0) => None,
                (0, _) => Some("CANCELLED".to_owned()),
                _ => Some("TASKS_FAILED".to_owned()),
            };

            let mut message = format!("{} succeeded, {failed} failed", counts.succeeded);
            if cancelled > 0 {
                message.push_str(&format!(", {cancelled} cancelled"));
            }
            events.push(ClusterEvent { reason, ..of_job("job.finished", message) });
        }
    }
    events.extend(membership::owned::events(old, new));
    events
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
