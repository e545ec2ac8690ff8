//! Labels by which nodes advertise the features that they support. A job or fork that needs a feature requires its label, so
//! placement keeps it off nodes that lack the feature, including older ones.

use std::collections::BTreeMap;

use api::wire::ForkRequest;
use control::State;
use control::place::FETCHES_FIRST;
use control::state::Life;
use node::engine::{EngineError, ErrorKind};
use node::{Engine, NodeError};

use super::payload::Payload;

/// Label of a node that supports payload format 2, inputs in variables and files, and escaped placeholders.
const FORMAT_2: &str = "farfork-job-format-2";
/// Label of a node that supports payload format 3.
const FORMAT_3: &str = "farfork-job-format-3";
/// Label of a node that supports payload format 4.
const FORMAT_4: &str = "farfork-job-format-4";
/// Label of a node that builds templates from images and Dockerfiles.
pub const BUILDS: &str = "farfork-builds";
/// Label of a node that can connect tasks to a guest network.
const NETWORK: &str = "farfork-job-network";
/// Label of a node that itself routes and filters the traffic of its guest network.
pub const NAT: &str = "farfork-job-nat";
/// Label that says whether a node can limit the CPU time of machines. Older nodes do not say.
const CPU_LIMITS: &str = "farfork-cpu-limits";
const YES: &str = "yes";

/// Returns the labels that advertise the features that a node with this engine supports.
#[must_use]
pub fn of_node(engine: &dyn Engine) -> BTreeMap<String, String> {
    let features = [
        (FORMAT_2, true),
        (FORMAT_3, true),
        (FORMAT_4, true),
        (BUILDS, engine.image_store().is_some()),
        (NETWORK, engine.check_guest_network().is_ok()),
        (NAT, engine.nat().is_some()),
        (FETCHES_FIRST, engine.host().is_some_and(|host| !host.can_watch_memory())),
    ];
    let cpu_limits = (CPU_LIMITS.to_owned(), if engine.can_limit_cpu() { YES } else { "no" }.to_owned());
    features.into_iter().filter(|(_, is_there)| *is_there).map(|(name, _)| label(name)).chain([cpu_limits]).collect()
}

/// Returns the labels that a node needs to run a job's tasks: those that the user requires, and those of the job's features.
///
/// # Errors
/// Fails if the job needs a network that no node can provide.
pub fn of_job(
    state: &State,
    payload: &Payload,
    asked: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, NodeError> {
    let nodes: Vec<_> = state
        .nodes
        .values()
        .filter(|node| node.life != Life::Lost && !node.is_draining)
        .map(|node| &node.facts.labels)
        .collect();
    required(&nodes, payload, asked).map_err(NodeError::Engine)
}

/// Returns the labels that a node needs to run a fork's children. A feature that no node advertises is not required: an older
/// node may have it, and any other says what it lacks.
#[must_use]
pub fn of_fork(state: &State, request: &ForkRequest) -> BTreeMap<String, String> {
    let network = if request.terms.egress.is_some() { NAT } else { NETWORK };
    let nodes: Vec<_> = state.nodes.values().filter(|node| node.is_open()).map(|node| &node.facts.labels).collect();
    let features = [
        (network, request.network && nodes.iter().any(|node| node.contains_key(network))),
        (CPU_LIMITS, request.terms.rate_limits.cpu_millis.is_some() && may_require_cpu_limits(&nodes)),
    ];
    features.into_iter().filter(|(_, is_required)| *is_required).map(|(name, _)| label(name)).collect()
}

/// Whether some of these nodes can limit CPU time, and none is so old that it might without saying so.
fn may_require_cpu_limits(nodes: &[&BTreeMap<String, String>]) -> bool {
    let said: Option<Vec<&String>> = nodes.iter().map(|node| node.get(CPU_LIMITS)).collect();
    said.is_some_and(|values| values.iter().any(|value| *value == YES))
}

fn required(
    nodes: &[&BTreeMap<String, String>],
    payload: &Payload,
    asked: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, EngineError> {
    let mut labels = asked.clone();
    if payload.needs_format_2() {
        labels.extend([label(FORMAT_2)]);
    }
    if !payload.task_numbers.is_empty() {
        labels.extend([label(FORMAT_3)]);
    }
    if !payload.rate_limits.is_empty() {
        labels.extend([label(FORMAT_4)]);
    }
    let suits = |node: &BTreeMap<String, String>| asked.iter().all(|(name, value)| node.get(name) == Some(value));
    let nodes: Vec<_> = nodes.iter().copied().filter(|node| suits(node)).collect();
    let is_offered = |feature: &str| nodes.iter().any(|node| node.contains_key(feature));
    if payload.rate_limits.cpu_millis.is_some() && may_require_cpu_limits(&nodes) {
        labels.extend([label(CPU_LIMITS)]);
    }
    if !payload.options.network {
        return Ok(labels);
    }
    let has_rules = payload.options.egress.is_some();
    // If any suitable node has NAT (internet access), require NAT, so that a task's result does not depend on which node runs
    // it.
    let feature = if has_rules || is_offered(NAT) { NAT } else { NETWORK };
    if !is_offered(feature) {
        let which = if asked.is_empty() { "no node" } else { "no node with the job's labels" };
        let what = if has_rules { "a network with allow and deny rules" } else { "a network" };
        return Err(EngineError {
            kind: ErrorKind::NoGuestNetwork,
            message: format!("{which} can give tasks {what}"),
            remedy: "start a node of this version with --guest-network RANGE --guest-nat".to_owned(),
        });
    }
    labels.extend([label(feature)]);
    Ok(labels)
}

fn label(name: &str) -> (String, String) {
    (name.to_owned(), YES.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::payload::tests::payload;
    use crate::jobs::payload::{Inputs, Options, Rules, Work};

    #[test]
    fn jobs_require_only_the_features_that_they_use() {
        let node = |names: &[&str]| names.iter().copied().map(label).collect::<BTreeMap<_, _>>();
        let (old, routed, nat) = (node(&[]), node(&[FORMAT_2, NETWORK]), node(&[FORMAT_2, NETWORK, NAT]));
        let job = |options| Payload { options, ..payload(Work::Exec(vec!["true".to_owned()]), Inputs::Count(1)) };
        let network = job(Options { network: true, ..Options::default() });
        let filtered = job(Options { network: true, egress: Some(Rules::default()), ..Options::default() });
        let any = BTreeMap::new();
        assert!(required(&[&old, &nat], &job(Options::default()), &any).unwrap().is_empty());
        assert_eq!(required(&[&old, &routed], &network, &any).unwrap(), routed);
        assert_eq!(required(&[&routed, &nat], &network, &any).unwrap(), node(&[FORMAT_2, NAT]));
        assert_eq!(required(&[&old], &network, &any).unwrap_err().message, "no node can give tasks a network");
        assert!(required(&[&routed], &filtered, &any).is_err());
        assert!(required(&[&nat], &filtered, &node(&["gpu"])).is_err());
        let mut limited = job(Options::default());
        limited.rate_limits.cpu_millis = Some(500);
        let (able, unable) = (node(&[CPU_LIMITS]), BTreeMap::from([(CPU_LIMITS.to_owned(), "no".to_owned())]));
        assert_eq!(required(&[&unable, &able], &limited, &any).unwrap(), node(&[FORMAT_4, CPU_LIMITS]));
        assert_eq!(required(&[&unable], &limited, &any).unwrap(), node(&[FORMAT_4]), "the node says what it lacks");
        assert_eq!(required(&[&nat, &able], &limited, &any).unwrap(), node(&[FORMAT_4]), "an older node may have cgroups");
    }
}
