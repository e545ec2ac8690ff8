//! Labels by which nodes advertise the job features that they support. A job that needs a feature requires its label, so
//! placement keeps it off nodes that lack the feature, including older ones.

use std::collections::BTreeMap;

use control::State;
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

/// Returns the labels that advertise the job features that a node with this engine supports.
#[must_use]
pub fn of_node(engine: &dyn Engine) -> BTreeMap<String, String> {
    let features = [
        (FORMAT_2, true),
        (FORMAT_3, true),
        (FORMAT_4, true),
        (BUILDS, engine.image_store().is_some()),
        (NETWORK, engine.check_guest_network().is_ok()),
        (NAT, engine.nat().is_some()),
    ];
    features.into_iter().filter(|(_, is_there)| *is_there).map(|(name, _)| label(name)).collect()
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
    if !payload.options.network {
        return Ok(labels);
    }
    let suits = |node: &BTreeMap<String, String>| asked.iter().all(|(name, value)| node.get(name) == Some(value));
    let is_offered = |feature: &str| nodes.iter().any(|node| node.contains_key(feature) && suits(node));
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
    (name.to_owned(), "yes".to_owned())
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
    }
}
