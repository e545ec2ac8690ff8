//! Detects host firewalls that drop guest traffic, and suggests commands to allow it.
//!
//! An `accept` in the node's table does not override a `drop` in another table. This module therefore reads the other tables
//! and traces typical guest packets through them. It sends no packets and changes nothing.

mod iptables;
mod nftables;
#[cfg(test)]
mod tests;
mod trace;

use std::net::Ipv4Addr;
use std::process::Command;
use std::{fs, io};

use ipnet::Ipv4Net;
use thiserror::Error;
use trace::{Flow, Table, Verdict};

/// Guest address used for tracing firewall rules if no node is running. It is the first guest address in the range that the
/// documentation suggests.
const EXAMPLE_GUEST: Ipv4Addr = Ipv4Addr::new(10, 90, 0, 2);
/// The table of deploy/nftables/farfork.nft, which is meant for nodes without `--guest-nat`.
const EXAMPLE_TABLE: &str = "inet farfork";

/// A firewall that drops traffic which guests need.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{firewall} drops guests' {}", dropped.join(", "))]
pub struct Obstacle {
    /// The firewall's name.
    pub firewall: String,
    /// The kinds of traffic that it drops.
    pub dropped: Vec<&'static str>,
    /// Shell commands that allow this traffic.
    pub commands: Vec<String>,
}

/// The host's firewall rules cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("reading the firewall rules with {program} failed: {cause}")]
pub struct FirewallError {
    /// The program that lists the rules.
    pub program: &'static str,
    /// The program's error message, or the reason that its output is invalid.
    pub cause: String,
}

impl FirewallError {
    /// Returns a one-line hint on how to fix the error.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        "if connections from guests time out, allow their traffic in the host's firewall (docs/guide/taps.md)"
    }
}

impl Obstacle {
    /// Joins the commands into one shell line.
    #[must_use]
    pub fn script(&self) -> String {
        self.commands.join(" && ")
    }
}

/// Returns the firewalls that would drop traffic of guests in this range, which defaults to the range of a node running on this
/// host. Requires `CAP_NET_ADMIN`.
///
/// # Errors
/// [`FirewallError`] if an installed program fails to list its rules.
pub fn obstacles(guests: Option<Ipv4Net>) -> Result<Vec<Obstacle>, FirewallError> {
    let routes = fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    let default_route = routes.lines().find(|line| line.split_whitespace().nth(1) == Some("00000000"));
    let uplink = default_route.and_then(|line| line.split_whitespace().next()).unwrap_or("eth0");
    let names = nftables::filtering_tables()?;
    let running = names.iter().find_map(|name| u32::from_str_radix(name.strip_prefix("ip farfork_")?, 16).ok());
    let network = guests.map(|range| u32::from(range.network())).or(running);
    let guest = network.map_or(EXAMPLE_GUEST, |network| Ipv4Addr::from(network | 2));

    let mut found = Vec::new();
    let mut is_filter_traced = false;
    for (program, save) in [("iptables-legacy", "iptables-legacy-save"), ("iptables-nft", "iptables-nft-save")] {
        let Some(table) = output_of(save, &[])?.and_then(|text| iptables::parse(&text)) else { continue };
        is_filter_traced |= program == "iptables-nft";
        found.extend(of_iptables(program, &table, guest, uplink));
    }
    for name in &names {
        let is_own = name.starts_with("ip farfork_") || (name == EXAMPLE_TABLE && network.is_none());
        // Skip farfork's own tables. Also skip `ip filter` if it was already traced from the output of `iptables-save`, since
        // `nft` does not show the details of iptables matches.
        if is_own || (name == "ip filter" && is_filter_traced) {
            continue;
        }
        found.extend(of_nftables(name, &nftables::read(name)?, guest, uplink));
    }
    Ok(found)
}

/// Logs a warning for each host firewall that drops guest traffic.
pub(super) fn warn(guests: Ipv4Net) {
    match obstacles(Some(guests)) {
        Ok(found) => {
            for obstacle in found {
                tracing::warn!(remedy = %obstacle.script(), "{obstacle}");
            }
        }
        Err(error) => tracing::warn!(%error, remedy = error.remedy(), "cannot check the host's firewall"),
    }
}

fn of_iptables(program: &str, table: &Table, guest: Ipv4Addr, uplink: &str) -> Option<Obstacle> {
    let drops = table.drops(guest, uplink);
    if table.chains.contains_key("INPUT_ZONES") {
        return of_firewalld(&drops);
    }
    if table.chains.contains_key("ufw-user-forward") {
        return obstacle("ufw", &drops, |flow, _| match flow {
            Flow::Outgoing => "ufw route allow in on ff+".to_owned(),
            Flow::Reply => "ufw route allow out on ff+".to_owned(),
            Flow::Dns | Flow::ReplyToHost => "ufw allow in on ff+".to_owned(),
        });
    }
    // With Docker, add rules to `DOCKER-USER`: Docker keeps the jump to that chain first in `FORWARD`, and never changes the
    // chain's rules.
    let first = table.chains.get("FORWARD").and_then(|rules| rules.first());
    let is_docker = first.is_some_and(|rule| matches!(&rule.verdict, Verdict::Jump(chain) if chain == "DOCKER-USER"));
    let (firewall, forward) =
        if is_docker { (format!("{program} (Docker)"), "DOCKER-USER") } else { (program.to_owned(), "FORWARD") };
    obstacle(&firewall, &drops, |flow, _| match flow {
        Flow::Outgoing => format!("{program} -I {forward} -i ff+ -j ACCEPT"),
        Flow::Reply => format!("{program} -I {forward} -o ff+ -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT"),
        Flow::Dns | Flow::ReplyToHost => {
            format!("{program} -I INPUT -i ff+ -m conntrack --ctstate DNAT,ESTABLISHED,RELATED -j ACCEPT")
        }
    })
}

/// Traces guest packets through the output of `iptables-save` or `nft --json`, for the fuzz target.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(listing: &str) {
    let objects = serde_json::from_str::<Vec<serde_json::Value>>(listing).ok();
    for table in iptables::parse(listing).into_iter().chain(objects.map(|objects| nftables::parse(&objects))) {
        assert!(table.drops(EXAMPLE_GUEST, "eth0").len() <= listing.len());
    }
}

fn of_nftables(name: &str, table: &Table, guest: Ipv4Addr, uplink: &str) -> Option<Obstacle> {
    let drops = table.drops(guest, uplink);
    if name == "inet firewalld" {
        return of_firewalld(&drops);
    }
    obstacle(&format!("nftables table {name}"), &drops, |flow, chain| {
        let rule = match flow {
            _ if name == EXAMPLE_TABLE => return format!("nft delete table {name}"),
            Flow::Outgoing => r#"iifname "ff*""#,
            Flow::Reply => r#"oifname "ff*" ct state established,related"#,
            Flow::Dns => r#"iifname "ff*" ct status dnat"#,
            Flow::ReplyToHost => r#"iifname "ff*" ct state established,related"#,
        };
        format!("nft 'insert rule {name} {chain} {rule} accept'")
    })
}

fn of_firewalld(drops: &[(Flow, &str)]) -> Option<Obstacle> {
    let script = "firewall-cmd --permanent --zone=trusted --add-interface=ff+ && firewall-cmd --reload";
    obstacle("firewalld", drops, |_, _| script.to_owned())
}

/// Returns an [`Obstacle`] if `drops` is not empty. `command` builds the shell command that allows a flow, given the flow and
/// the base chain that drops it.
fn obstacle(firewall: &str, drops: &[(Flow, &str)], command: impl Fn(Flow, &str) -> String) -> Option<Obstacle> {
    let mut dropped: Vec<&'static str> = drops.iter().map(|(flow, _)| flow.name()).collect();
    let mut commands: Vec<String> = drops.iter().map(|&(flow, chain)| command(flow, chain)).collect();
    dropped.dedup();
    commands.dedup();
    (!drops.is_empty()).then(|| Obstacle { firewall: firewall.to_owned(), dropped, commands })
}

/// Runs a program and returns its output, or `None` if it is not installed.
fn output_of(program: &'static str, arguments: &[&str]) -> Result<Option<String>, FirewallError> {
    match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => Ok(Some(String::from_utf8_lossy_owned(output.stdout))),
        Ok(output) => {
            let errors = String::from_utf8_lossy(&output.stderr);
            Err(FirewallError {
                program,
                cause: errors.lines().next().map_or_else(|| output.status.to_string(), str::to_owned),
            })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FirewallError { program, cause: error.to_string() }),
    }
}
