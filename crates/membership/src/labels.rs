//! Labels by which nodes advertise the features that they support. A job or fork that needs a feature requires its label, so
//! placement keeps it off nodes that lack the feature.

use std::collections::BTreeMap;

use api::wire::ForkRequest;
use control::State;
use control::place::FETCHES_FIRST;
use control::state::Node;
use node::Engine;
use types::profile::X86_64_V3;

/// Label of a node that builds templates from images and Dockerfiles, which needs guest files.
pub const BUILDS: &str = "farfork-builds";
/// Label of a node that can connect tasks to a guest network.
pub const NETWORK: &str = "farfork-job-network";
/// Label of a node that itself routes and filters the traffic of its guest network.
pub const NAT: &str = "farfork-job-nat";
/// Label that says whether a node can limit the CPU time of machines.
pub const CPU_LIMITS: &str = "farfork-cpu-limits";
/// Labels that every node has. Stored jobs require them.
const JOB_FORMATS: [&str; 3] = ["farfork-job-format-2", "farfork-job-format-3", "farfork-job-format-4"];
const YES: &str = "yes";

/// Returns the labels that advertise the features that a node with this engine supports.
#[must_use]
pub fn of_node(engine: &dyn Engine) -> BTreeMap<String, String> {
    let features = [
        (NETWORK, engine.has_guest_network()),
        (NAT, engine.gateway().is_some()),
        (X86_64_V3, engine.host().is_some_and(|host| host.portable_v3().is_ok())),
        (FETCHES_FIRST, engine.host().is_some_and(|host| !host.can_watch_memory())),
    ];
    let cpu_limits = (CPU_LIMITS.to_owned(), if engine.can_limit_cpu() { YES } else { "no" }.to_owned());
    let names = features.into_iter().filter(|(_, is_there)| *is_there).map(|(name, _)| name);
    names.chain(JOB_FORMATS).map(label).chain([cpu_limits]).collect()
}

/// Returns the labels that a node needs to run a fork's children. A feature that no node advertises is not required, so that
/// the chosen node says what it lacks.
#[must_use]
pub fn of_fork(state: &State, request: &ForkRequest) -> BTreeMap<String, String> {
    let network = if request.terms.egress.is_some() { NAT } else { NETWORK };
    let is_connected = request.network || !request.terms.networks.is_empty();
    let nodes: Vec<_> = state.nodes.values().filter(|node| node.is_open()).map(|node| &node.facts.labels).collect();
    let features = [
        (network, is_connected && nodes.iter().any(|node| node.contains_key(network))),
        (CPU_LIMITS, request.terms.rate_limits.cpu_millis.is_some() && may_require_cpu_limits(&nodes)),
    ];
    features.into_iter().filter(|(_, is_required)| *is_required).map(|(name, _)| label(name)).collect()
}

/// Whether some of these nodes can limit CPU time.
pub fn may_require_cpu_limits(nodes: &[&BTreeMap<String, String>]) -> bool {
    nodes.iter().any(|node| node.get(CPU_LIMITS).is_some_and(|value| value == YES))
}

/// Returns a feature as a label.
#[must_use]
pub fn label(name: &str) -> (String, String) {
    (name.to_owned(), YES.to_owned())
}

/// Returns whether a node routes and filters the traffic of its guests.
#[must_use]
pub fn has_nat(node: &Node) -> bool {
    node.facts.labels.contains_key(NAT)
}
