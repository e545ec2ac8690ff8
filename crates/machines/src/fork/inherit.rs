//! The restrictions that a branch inherits: its parent's limits, and its allow and deny lists. A request changes only those
//! that it names.

use api::wire::{Egress, ForkRequest, RateLimits};
use node::guest_network::Ipv4Net;

/// Completes the request for a branch with the restrictions of its parent.
pub(crate) fn inherit(request: &mut ForkRequest, parent: &node::registry::Machine) {
    request.limit_bytes = request.limit_bytes.or(parent.limit_bytes);
    if let Some(template) = parent.terms.template() {
        request.terms.labels.insert(api::rules::TEMPLATE_LABEL.to_owned(), template);
    }
    let (asked, inherited) = (request.terms.rate_limits, parent.terms.rate_limits);
    request.terms.rate_limits = RateLimits {
        cpu_millis: asked.cpu_millis.or(inherited.cpu_millis),
        disk_bytes_per_second: asked.disk_bytes_per_second.or(inherited.disk_bytes_per_second),
        network_bytes_per_second: asked.network_bytes_per_second.or(inherited.network_bytes_per_second),
    };
    // Rules in a request connect the child. A child that asks for no network gets the lists with its history instead.
    if let Some(lists) = parent.egress_lists().filter(|_| request.network || request.terms.egress.is_some()) {
        request.terms.egress = Some(combine(request.terms.egress.take().unwrap_or_default(), lists));
    }
}

fn combine(asked: Egress, parent: Egress) -> Egress {
    match (asked.allow.is_empty(), asked.deny.is_empty()) {
        (false, false) => asked,
        (false, true) => Egress { deny: parent.deny, ..asked },
        (true, true) => Egress { allow: parent.allow, deny: parent.deny, ..asked },
        (true, false) => {
            // An allowed destination wins over a denied one, so the new deny list is cut out of the inherited allow list.
            let denied = ranges(&asked.deny);
            let allow = parent.allow.iter().flat_map(|entry| without(entry, &denied)).collect();
            let allows_nothing_else = !parent.allow.is_empty() && is_everything(&ranges(&parent.deny));
            Egress { allow, deny: if allows_nothing_else { parent.deny } else { asked.deny }, headers: asked.headers }
        }
    }
}

/// Returns the parts of an entry of an allow list that are not denied. A host name stays unless everything is denied.
fn without(entry: &str, denied: &[Ipv4Net]) -> Vec<String> {
    match range(entry) {
        _ if is_everything(denied) => Vec::new(),
        Some(allowed) if denied.iter().any(|range| range.contains(&allowed)) => Vec::new(),
        Some(allowed) if denied.iter().any(|range| allowed.contains(range)) => {
            let halves = allowed.subnets(allowed.prefix_len() + 1).into_iter().flatten();
            halves.flat_map(|half| without(&half.to_string(), denied)).collect()
        }
        _ => vec![entry.to_owned()],
    }
}

fn range(entry: &str) -> Option<Ipv4Net> {
    let entry = entry.trim();
    entry.parse().ok().or_else(|| entry.parse::<std::net::Ipv4Addr>().ok().map(Ipv4Net::from))
}

fn ranges(entries: &[String]) -> Vec<Ipv4Net> {
    Ipv4Net::aggregate(&entries.iter().filter_map(|entry| range(entry)).collect())
}

fn is_everything(ranges: &[Ipv4Net]) -> bool {
    ranges.iter().any(|range| range.prefix_len() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `ALLOWED... - DENIED...`.
    fn lists(text: &str) -> Egress {
        let (allow, deny) = text.split_once('-').unwrap();
        let list = |text: &str| text.split_whitespace().map(|entry| entry.replace("all", Egress::ALL)).collect();
        Egress { allow: list(allow), deny: list(deny), ..Egress::default() }
    }

    #[test]
    fn a_request_changes_only_the_lists_that_it_names() {
        for (parent, asked, expected) in [
            ("a.test - all", "-", "a.test - all"),
            ("a.test - all", "b.test - all", "b.test - all"),
            ("a.test - all", "b.test -", "b.test - all"),
            ("a.test - all", "all - all", "all - all"),
            ("a.test - all", "- 192.0.2.1", "a.test - all"),
            ("a.test 192.0.2.1 - all", "- all", "- all"),
            ("a.test 192.0.2.1 - all", "- 192.0.2.0/24", "a.test - all"),
            ("192.0.2.0/30 - all", "- 192.0.2.1", "192.0.2.0/32 192.0.2.2/31 - all"),
            ("- 192.0.2.1", "-", "- 192.0.2.1"),
            ("- 192.0.2.1", "- 192.0.2.2", "- 192.0.2.2"),
        ] {
            assert_eq!(combine(lists(asked), lists(parent)), lists(expected), "{parent}, then {asked}");
        }
    }
}
