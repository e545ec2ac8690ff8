//! Converts the node's machines and images into API types.

use agent::protocol::Outcome;
use api::wire::{
    BuildingNow, Console, EndedBecause, EventKind, Failed, Failure, ForkAnswer, History, Image, Machine, MachineAnswer, Ready,
    Residency, State, StepTook, TaskOf, Template,
};
use identity::clock::unix_ms;
use types::time::microseconds;
use types::{Digest, ImageId};

use crate::engine;
use crate::error::NodeError;
use crate::guest::identity::Readiness;
use crate::registry::{self, Exit, Origin};
use crate::service::{ForkReport, ImageView, MachineView, Service, TemplateView};

/// Builds the response to a fork.
#[must_use]
pub fn fork_answer(service: &Service, report: ForkReport) -> ForkAnswer {
    let image = image(&service.images().view(report.image));
    ForkAnswer {
        image,
        on: None,
        freeze: report.freeze,
        children: report.children,
        failures: report.failures.iter().map(|(id, error)| failure(id.to_string(), error)).collect(),
        wall_us: microseconds(report.began.elapsed()),
        image_us: Some(microseconds(report.image_after)),
    }
}

/// Converts a machine's registry entry to its API type. The callback `settled_percent` returns the percentage of an image that
/// is in this node's memory.
#[must_use]
pub fn machine(
    machine: &registry::Machine,
    digest: Option<Digest>,
    settled_percent: impl FnOnce(ImageId) -> Option<u8>,
) -> Machine {
    let ended = machine.exit.as_ref().map(|Exit { ended, at, .. }| EndedBecause {
        reason: ended.reason.code().to_owned(),
        detail: ended.detail.clone(),
        unix_ms: unix_ms(*at),
    });
    let runs = ended.is_none();
    let lists = machine.egress_lists().unwrap_or_default();
    Machine {
        id: machine.forked.id,
        name: machine.name.as_ref().map(ToString::to_string),
        template: machine.terms.template(),
        memory_bytes: Some(machine.class.memory().bytes()),
        vcpus: Some(machine.class.vcpu_count()),
        image: machine.image,
        image_digest: digest.map(|digest| digest.to_string()),
        origin_digest: origin_digest(&machine.history),
        tenant: machine.tenant.to_string(),
        parent: machine.parent,
        state: if ended.is_some() { State::Ended } else { State::Running },
        lifecycle: Some(machine.lifecycle),
        settled_percent: if ended.is_some() { None } else { settled_percent(machine.image) },
        ended,
        created_unix_ms: unix_ms(machine.created),
        ready_us: machine.ready_us(),
        first_us: microseconds(machine.forked.times.first),
        stages_us: machine.forked.stages_us(),
        had_shell: machine.forked.times.had_shell,
        verified_pages: machine.verified_pages,
        ready: machine.readiness.as_deref().map(ready),
        limit_bytes: machine.limit_bytes,
        rate_limits: machine.terms.rate_limits,
        allow: lists.allow,
        deny: lists.deny,
        volumes: machine.volumes.to_vec(),
        networks: machine.terms.networks.clone(),
        private_address: machine.private_address.map(|address| address.to_string()),
        labels: machine.terms.listed_labels(),
        at_end: machine.terms.at_end,
        published: machine.published.iter().map(crate::published::Published::view).collect(),
        ends_unix_ms: machine.ends_unix_ms().filter(|_| runs),
        task: machine.task.map(|(job, task)| TaskOf { job, task }),
        node: None,
    }
}

/// Returns the digest of the image with which a history begins, if it was recorded.
#[must_use]
pub fn origin_digest(history: &History) -> Option<String> {
    history.events.first().filter(|event| event.kind == EventKind::Fork)?.source.clone()
}

/// Builds the response for one machine, with its resource usage and console output.
#[must_use]
pub fn machine_answer(service: &Service, view: MachineView) -> MachineAnswer {
    let MachineView { machine: facts, usage, console, console_dropped_bytes, residency: here } = view;
    let console = Console { tail: String::from_utf8_lossy_owned(console), dropped_bytes: console_dropped_bytes };
    let digest = service.images().digests().get(&facts.image).copied();
    let machine = machine(&facts, digest, |_| here.as_ref().map(engine::Residency::settled_percent));
    let cpu = service.machines().cpu_of(facts.class);
    MachineAnswer {
        machine,
        usage,
        residency: here.as_ref().map(residency),
        console,
        cpu: Some((&cpu).into()),
        protection: None,
    }
}

/// Converts an in-memory image to its API type.
#[must_use]
pub fn image(view: &ImageView) -> Image {
    let image = &view.image;
    let facts = &image.facts;
    let (origin, parent) = match &image.origin {
        Origin::Guest(_) => ("guest", None),
        Origin::Machine(parent) => ("machine", Some(*parent)),
        Origin::Store => ("store", None),
        Origin::Template => ("template", None),
        Origin::Remote => ("remote", None),
    };
    Image {
        id: facts.id,
        digest: facts.digest.map(|digest| digest.to_string()),
        tenant: facts.tenant.to_string(),
        memory_bytes: facts.class.memory().bytes(),
        vcpus: facts.class.vcpu_count(),
        disk_bytes: facts.class.disk().map(|disk| disk.bytes()),
        depth: facts.depth,
        own_bytes: facts.own_bytes,
        stored_bytes: facts.stored_bytes,
        verifiable: facts.verifiable,
        origin: origin.to_owned(),
        parent,
        name: image.name.as_ref().map(ToString::to_string),
        created_unix_ms: unix_ms(image.created),
        residency: view.residency.as_ref().map(residency),
        cpu: Some((&facts.cpu).into()),
    }
}

/// Converts a template to its API type. The template's build may still be in progress.
#[must_use]
pub fn template(view: &TemplateView) -> Template {
    let times = view.image.as_ref().map(|view| &*view.image.built).unwrap_or_default();
    Template {
        name: view.name.to_string(),
        image: view.image.as_ref().map(image),
        file_bytes: view.file_bytes,
        node: None,
        damage: None,
        building: view.building.map(|now| BuildingNow { stage: now.stage, for_us: microseconds(now.since.elapsed()) }),
        built: times.to_vec(),
    }
}

/// Converts a Linux guest's report about applying its new identity to the API type.
#[must_use]
pub fn ready(of: &Readiness) -> Ready {
    let step = |step: &agent::protocol::Step| StepTook {
        name: step.name.clone(),
        took_us: step.took_us,
        skipped: match &step.outcome {
            Outcome::Skipped(why) => Some(why.clone()),
            Outcome::Done | Outcome::Failed(_) => None,
        },
    };
    Ready {
        after_us: microseconds(of.after),
        was_gated: of.was_gated,
        hostname: of.hostname.clone(),
        address: of.link.map(|link| link.address().to_string()),
        steps: of.steps.iter().map(step).collect(),
    }
}

/// Converts an image's residency (how much of it is in this node's memory) to its API type.
#[must_use]
pub fn residency(of: &engine::Residency) -> Residency {
    let failed = |failed: &engine::Ended| Failed { reason: failed.reason.code().to_owned(), detail: failed.detail.clone() };
    Residency {
        settled_percent: of.settled_percent(),
        is_settled: of.is_settled,
        settled_after_us: of.settled_after.map(microseconds),
        data_bytes: of.data_bytes,
        resident_bytes: of.resident_bytes,
        remote_bytes: of.data_bytes.saturating_sub(of.resident_bytes),
        faults: of.faults,
        wire_bytes: of.wire_bytes,
        children: of.children,
        sources: of.sources.clone(),
        failed: of.failed.as_ref().map(failed),
    }
}

/// Converts the error for one item of a batch request to its API type.
#[must_use]
pub fn failure(id: String, error: &NodeError) -> Failure {
    let reason = error.reason().map(|reason| reason.code().to_owned());
    Failure { id, code: error.code().as_str().to_owned(), message: error.to_string(), remedy: error.remedy(), reason }
}
