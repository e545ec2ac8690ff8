//! The guest network of a local cluster: one range of addresses, of which each node gets a part.

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::Path;

use ::node::guest_network::{Ipv4Net, NatError, TAP_PREFIX, networks_in_use};

/// Second bytes of the ranges 10.N.0.0/16 from which one is chosen.
const SECOND_BYTES: std::ops::Range<u8> = 128..224;

/// Returns a range for the guests of the cluster in `directory`, or the reason why they cannot have taps. The range of the
/// last start is kept, so that the nodes replace the tables that they left if they were killed.
pub(super) fn choose(directory: &Path, last: Option<Ipv4Net>) -> Result<Ipv4Net, String> {
    if !rustix::process::geteuid().is_root() {
        return Err("taps need root".to_owned());
    }
    for path in ["/dev/net/tun", "/proc/sys/net/ipv4/ip_forward"] {
        File::options().read(true).write(true).open(path).map_err(|error| format!("{path}: {error}"))?;
    }
    let tables = networks_in_use().map_err(|error| match error {
        NatError::NoProgram(_) => "nftables is not installed".to_owned(),
        other => other.to_string(),
    })?;
    if let Some(last) = last {
        return Ok(last);
    }
    let routes = procfs::net::route().map_err(|error| format!("cannot read the host's routes: {error}"))?;
    let routed = routes.iter().filter_map(|route| Ipv4Net::with_netmask(route.destination, route.mask).ok());
    let used: Vec<Ipv4Net> = routed.chain(tables.into_iter().map(Ipv4Net::from)).collect();
    // Clusters in different directories start their search at different ranges.
    let start = blake3::hash(directory.as_os_str().as_encoded_bytes()).as_bytes()[0];
    unused(start.into(), &used).ok_or_else(|| "no range is free: name one with -- --guest-network RANGE --guest-nat".to_owned())
}

/// Returns a range that contains none of `used`. A wider route, such as the default route, does not count.
fn unused(start: usize, used: &[Ipv4Net]) -> Option<Ipv4Net> {
    let bytes = SECOND_BYTES.cycle().skip(start).take(SECOND_BYTES.len());
    let overlaps = |range: &Ipv4Net, other: &Ipv4Net| range.contains(other) || other.prefix_len() > 8 && other.contains(range);
    let mut ranges = bytes.map(|byte| Ipv4Net::new_assert(Ipv4Addr::new(10, byte, 0, 0), 16));
    ranges.find(|range| !used.iter().any(|other| overlaps(range, other)))
}

/// Returns the part of `range` for node `index` of `count`. `None` if the range is too small to be divided.
pub(super) fn part(range: Ipv4Net, index: usize, count: usize) -> Option<Ipv4Net> {
    let bits = u8::try_from(count.next_power_of_two().ilog2()).ok()?;
    let prefix = Some(range.prefix_len() + bits).filter(|prefix| *prefix <= TAP_PREFIX)?;
    range.subnets(prefix).ok()?.nth(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn ranges_of_routes_and_other_clusters_are_skipped() {
        let used = ["0.0.0.0/0", "10.128.7.0/24", "10.129.64.0/32", "10.130.0.0/15"].map(range);
        assert_eq!(unused(0, &used), Some(range("10.132.0.0/16")));
        assert_eq!(unused(255, &[range("10.128.0.0/9")]), None);
    }

    #[test]
    fn each_node_gets_its_own_part() {
        assert_eq!(part(range("10.90.0.0/16"), 0, 1), Some(range("10.90.0.0/16")));
        assert_eq!(part(range("10.90.0.0/16"), 2, 3), Some(range("10.90.128.0/18")));
        assert_eq!(part(range("10.90.0.0/29"), 0, 3), None);
    }
}
