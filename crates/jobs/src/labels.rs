//! The labels that a job requires of its nodes.

use std::collections::BTreeMap;

use control::State;
use control::state::Life;
use membership::labels::{CPU_LIMITS, NAT, NETWORK, label, may_require_cpu_limits};
use node::NodeError;
use node::engine::{EngineError, ErrorKind};

use crate::payload::Payload;

/// Returns the labels that a node needs to run a job's tasks: those that the user requires, and those of the job's features.
///
/// # Errors
/// Fails if the job needs a network that no node can provide.
pub(crate) fn required_labels(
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
            remedy: "start a node with --guest-router".to_owned(),
        });
    }
    labels.extend([label(feature)]);
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::tests::payload;
    use crate::payload::{Inputs, Options, Rules, Work};

    #[test]
    fn jobs_require_only_the_features_that_they_use() {
        let node = |names: &[&str]| names.iter().copied().map(label).collect::<BTreeMap<_, _>>();
        let offline = node(&[]);
        let routed = node(&[NETWORK]);
        let nat = node(&[NETWORK, NAT]);

        let job = |options| Payload { options, ..payload(Work::Exec(vec!["true".to_owned()]), Inputs::Count(1)) };
        let network = job(Options { network: true, ..Options::default() });
        let filtered = job(Options { network: true, egress: Some(Rules::default()), ..Options::default() });
        let any = BTreeMap::new();
        assert!(required(&[&offline, &nat], &job(Options::default()), &any).unwrap().is_empty());
        assert_eq!(required(&[&offline, &routed], &network, &any).unwrap(), routed);
        assert_eq!(required(&[&routed, &nat], &network, &any).unwrap(), node(&[NAT]));
        assert_eq!(required(&[&offline], &network, &any).unwrap_err().message, "no node can give tasks a network");
        assert!(required(&[&routed], &filtered, &any).is_err());
        assert!(required(&[&nat], &filtered, &node(&["gpu"])).is_err());
        let mut limited = job(Options::default());
        limited.rate_limits.cpu_millis = Some(500);
        let (able, unable) = (node(&[CPU_LIMITS]), BTreeMap::from([(CPU_LIMITS.to_owned(), "no".to_owned())]));
        assert_eq!(required(&[&unable, &able], &limited, &any).unwrap(), node(&[CPU_LIMITS]));
        assert_eq!(required(&[&unable], &limited, &any).unwrap(), node(&[]), "the node says what it lacks");
    }
}
