//! Records the events of nodes, templates and jobs. The leader finds them by comparing states.

use std::collections::BTreeMap;
use std::time::Duration;

use api::wire::ClusterEvent;
use control::State;
use control::catalog::Kind;
use control::state::{JobId, Life};
use types::{Digest, FullName, NodeId};

use super::Operations;

const INTERVAL: Duration = Duration::from_millis(100);

/// The parts of a state whose changes are events. Keeping the state itself would make each log entry copy it.
struct Summary {
    /// Each node's name, incarnation and condition.
    nodes: BTreeMap<NodeId, (String, u64, &'static str)>,
    templates: BTreeMap<FullName, Digest>,
    /// Whether each job has finished.
    jobs: BTreeMap<JobId, bool>,
}

impl Operations {
    /// Runs until the runtime shuts down.
    pub(super) async fn record_changes(self) {
        let Ok(member) = self.member() else { return };
        // Entries that are replayed after a restart are not news.
        let mut old = loop {
            match member.read().await {
                Ok(state) => break Summary::of(&state),
                Err(_) => tokio::time::sleep(INTERVAL).await,
            }
        };
        let mut last_index = None;
        loop {
            let (state, index) = member.consensus.stale_and_index();
            if std::mem::replace(&mut last_index, index) != index {
                let new = Summary::of(&state);
                if member.consensus.leader() == Some(member.node()) {
                    old.changes(&new, &state).for_each(|event| self.event_log().record(event));
                }
                old = new;
            }
            drop(state);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

impl Summary {
    fn of(state: &State) -> Self {
        let nodes = state.nodes.iter().map(|(id, node)| {
            let condition = match node.life {
                Life::Lost => "node.lost",
                Life::Suspect => "node.suspect",
                Life::Up if node.is_draining => "node.draining",
                Life::Up if node.is_cordoned => "node.cordoned",
                Life::Up => "node.up",
            };
            (*id, (node.facts.name.to_string(), node.incarnation, condition))
        });
        let named = state.templates.iter().filter(|((_, name), _)| Kind::of(name).is_template());
        Self {
            nodes: nodes.collect(),
            templates: named
                .map(|((tenant, name), digest)| (FullName { tenant: tenant.clone(), name: name.clone() }, *digest))
                .collect(),
            jobs: state.jobs.iter().map(|(id, job)| (*id, job.ended.is_some())).collect(),
        }
    }

    fn changes(&self, new: &Self, state: &State) -> impl Iterator<Item = ClusterEvent> {
        let mut events = Vec::new();
        let of_node = |kind, id: &NodeId, name: &String| ClusterEvent {
            node: Some(*id),
            name: Some(name.clone()),
            ..ClusterEvent::new(kind, None)
        };
        for (id, (name, _, condition)) in new.nodes.iter().filter(|(id, node)| self.nodes.get(id) != Some(node)) {
            events.push(of_node(condition, id, name));
        }
        let removed = self.nodes.iter().filter(|(id, _)| !new.nodes.contains_key(id));
        events.extend(removed.map(|(id, (name, ..))| of_node("node.removed", id, name)));
        let created = new.templates.iter().filter(|(name, digest)| self.templates.get(name) != Some(digest));
        events.extend(created.map(|(name, _)| of_template("template.created", name)));
        let removed = self.templates.keys().filter(|name| !new.templates.contains_key(name));
        events.extend(removed.map(|name| of_template("template.removed", name)));
        for (id, is_finished) in new.jobs.iter().filter(|(id, is_finished)| self.jobs.get(id) != Some(is_finished)) {
            let (job, counts) = (&state.jobs[id], state.jobs[id].tasks.counts());
            let of_job = |kind, message| ClusterEvent {
                job: Some(id.0),
                name: job.spec.about.name.clone(),
                message: Some(message),
                ..ClusterEvent::new(kind, Some(&job.spec.image.tenant))
            };
            if !self.jobs.contains_key(id) {
                events.push(of_job("job.submitted", format!("{} tasks", job.spec.count)));
            }
            if *is_finished {
                let reason = (counts.failed > 0).then(|| "TASKS_FAILED".to_owned());
                let message = format!("{} succeeded, {} failed", counts.succeeded, counts.failed);
                events.push(ClusterEvent { reason, ..of_job("job.finished", message) });
            }
        }
        events.into_iter()
    }
}

fn of_template(kind: &str, name: &FullName) -> ClusterEvent {
    ClusterEvent { name: Some(name.to_string()), ..ClusterEvent::new(kind, Some(&name.tenant)) }
}
