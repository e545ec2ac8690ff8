//! The allow and deny lists that children inherit. An image records those of its machine, so they reach the forks of its branches,
//! checkpoints and snapshots on every node. A child reaches more than its parent only where its own allow list says so.

use api::wire::Egress;
use vm::image::RESTRICTIONS_SIZE_MAX;

use crate::guest_network::Ipv4Net;

/// Returns the rules of a child that has asked for some, and whose parent had these lists.
pub(crate) fn combine(asked: Egress, parent: Egress) -> Egress {
    if is_everything(&ranges(&parent.allow)) {
        return asked;
    }

    // An allowed destination wins over a denied one, so the new deny list is cut out of the inherited allow list.
    let denied = ranges(&asked.deny);
    let allow = if asked.allow.is_empty() {
        parent.allow.iter().flat_map(|entry| without(entry, &denied)).collect()
    } else {
        asked.allow
    };

    let mut deny = parent.deny;
    if is_everything(&denied) {
        deny = asked.deny;
    } else if !is_everything(&ranges(&deny)) {
        for entry in asked.deny {
            if !deny.contains(&entry) {
                deny.push(entry);
            }
        }
    }
    Egress { allow, deny, headers: asked.headers }
}

/// Encodes a machine's lists for its image. If they are too long for that, the image denies everything.
pub(crate) fn encode(lists: Option<&Egress>) -> Vec<u8> {
    let json = |lists: &Egress| serde_json::to_vec(lists).expect("lists serialize to JSON");
    let bytes = lists.map(json).unwrap_or_default();
    if bytes.len() <= RESTRICTIONS_SIZE_MAX { bytes } else { json(&deny_all()) }
}

/// Decodes the lists in an image. Unreadable ones deny everything.
pub(crate) fn decode(bytes: &[u8]) -> Option<Egress> {
    (!bytes.is_empty()).then(|| serde_json::from_slice(bytes).unwrap_or_else(|_| deny_all()))
}

fn deny_all() -> Egress {
    Egress { deny: vec![Egress::ALL.to_owned()], ..Egress::default() }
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
    fn a_child_reaches_more_than_its_parent_only_where_its_allow_list_says_so() {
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
            ("- 192.0.2.1", "- 192.0.2.2", "- 192.0.2.1 192.0.2.2"),
            ("- 192.0.2.1", "- 192.0.2.1", "- 192.0.2.1"),
            ("- 192.0.2.1", "a.test - all", "a.test - all"),
            ("- all", "- 192.0.2.1", "- all"),
            ("- all", "a.test - 192.0.2.1", "a.test - all"),
            ("a.test - 192.0.2.1", "- 192.0.2.2", "a.test - 192.0.2.1 192.0.2.2"),
            ("all - all", "- 192.0.2.1", "- 192.0.2.1"),
        ] {
            assert_eq!(combine(lists(asked), lists(parent)), lists(expected), "{parent}, then {asked}");
        }
    }

    #[test]
    fn lists_that_an_image_cannot_hold_or_that_are_unreadable_deny_everything() {
        let short = lists("a.test - all");
        assert_eq!(decode(&encode(Some(&short))), Some(short));
        assert_eq!(decode(&encode(None)), None);

        let long = Egress { allow: vec!["a".repeat(200); 200], ..lists("- 192.0.2.1") };
        assert_eq!(decode(&encode(Some(&long))), Some(lists("- all")));
        assert_eq!(decode(b"{"), Some(lists("- all")));
    }
}
