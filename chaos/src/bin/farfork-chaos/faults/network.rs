//! Network faults: cut, lossy and slow links. The receiving host drops the datagrams, so each direction is controlled
//! separately. Only UDP is affected, which is all that nodes use between each other.

use anyhow::{Result, bail};

use super::{Class, Fault, Injected};
use crate::cluster::Cluster;

/// Shell script that adds an nftables rule for incoming UDP datagrams. Its arguments are the rule's action, the address family
/// (`ip` or `ip6`), and the source addresses to match.
const DROP: &str = r#"
rule=$1 family=$2; shift 2
nft add table inet farfork_chaos
nft add chain inet farfork_chaos heard '{ type filter hook input priority -10; policy accept; }'
for from; do
    nft add rule inet farfork_chaos heard "$family saddr $from meta l4proto udp $rule"
done
"#;

/// Prints how many datagrams were dropped.
const COUNT: &str = r#"
nft list table inet farfork_chaos 2>/dev/null | sed -n 's/.*counter packets \([0-9]*\).*/\1/p' | awk '{ sum += $1 } END { print sum + 0 }'
"#;
const PASS: &str = "nft delete table inet farfork_chaos 2>/dev/null || true";

pub(super) async fn why_unsupported(cluster: &Cluster) -> Result<Option<String>> {
    if !cluster.is_isolated() {
        return Ok(Some("all nodes share one network".to_owned()));
    }
    for host in &cluster.hosts {
        if host.shell.run("command -v nft", &[]).await.is_err() {
            return Ok(Some(format!("{} has no nftables", host.name)));
        }
    }
    Ok(None)
}

pub(super) async fn inject(fault: &Fault, cluster: &Cluster) -> Result<Injected> {
    let all = 0..cluster.hosts.len();
    let victim = fault.victims[0];
    let others = || all.clone().filter(move |host| *host != victim);
    let rule = match fault.class {
        Class::Lossy => format!("numgen random mod 100 < {} counter drop", 5 + fault.strength / 4),
        Class::Slow => format!("limit rate over {} kbytes/second counter drop", 1 + fault.strength / 20),
        _ => "counter drop".to_owned(),
    };
    let pairs: Vec<(usize, usize)> = match fault.class {
        Class::Cut => others().flat_map(|other| [(victim, other), (other, victim)]).collect(),
        Class::Deaf | Class::Slow => others().map(|other| (victim, other)).collect(),
        Class::Mute => others().map(|other| (other, victim)).collect(),
        Class::Apart => vec![(victim, fault.victims[1]), (fault.victims[1], victim)],
        Class::Lossy => all.clone().flat_map(|to| all.clone().map(move |from| (to, from))).filter(|(a, b)| a != b).collect(),
        other => bail!("{other:?} is not a network fault"),
    };
    for to in all {
        let from: Vec<String> =
            pairs.iter().filter(|pair| pair.0 == to).map(|pair| cluster.hosts[pair.1].address.to_string()).collect();
        let Some(first) = from.first() else { continue };
        let family = if first.contains(':') { "ip6" } else { "ip" };
        let arguments: Vec<&str> = [rule.as_str(), family].into_iter().chain(from.iter().map(String::as_str)).collect();
        cluster.hosts[to].shell.run(DROP, &arguments).await?;
    }
    Ok(Injected::default())
}

pub(super) async fn has_taken_effect(cluster: &Cluster) -> Result<bool> {
    Ok(dropped(cluster, "").await? > 0)
}

pub(super) async fn undo(cluster: &Cluster) -> Result<String> {
    match dropped(cluster, PASS).await? {
        0 => bail!("the network fault had no effect: no datagram was dropped"),
        dropped => Ok(format!("{dropped} datagrams dropped")),
    }
}

pub(super) async fn restore(cluster: &Cluster) -> Result<()> {
    if cluster.is_isolated() {
        dropped(cluster, PASS).await?;
    }
    Ok(())
}

/// Returns the total number of dropped datagrams. Each host runs the script `then` after counting.
async fn dropped(cluster: &Cluster, then: &str) -> Result<u64> {
    let mut dropped = 0;
    for host in &cluster.hosts {
        dropped += host.shell.run(&[COUNT, then].concat(), &[]).await?.parse::<u64>()?;
    }
    Ok(dropped)
}
