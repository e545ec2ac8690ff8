//! Switches IPv4 forwarding on for guests without making the host a router, and off again.
//!
//! The table `farfork_no_router` lists the interfaces that the host had when forwarding was switched on, and drops what would be
//! routed between them. It is also the record that farfork changed the setting, for the other nodes of the host and for later runs.

use std::collections::BTreeSet;
use std::fs;

use super::{INTERFACES, NatError, failed, nft};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const REDIRECTS: &str = "/proc/sys/net/ipv4/conf/all/accept_redirects";
const TABLE: &str = "farfork_no_router";

/// Switches forwarding on. Returns the commands that restore the table; they are empty if the host forwards by its own choice.
pub(super) fn enable() -> Result<String, NatError> {
    let is_off = fs::read_to_string(FORWARDING).map_err(failed("reading net.ipv4.ip_forward"))?.trim() == "0";
    let known = if is_off { Some(interfaces()?) } else { recorded()? };
    let Some(known) = known else { return Ok(String::new()) };
    let table = no_router(&known);
    nft::apply(&table)?;
    if is_off {
        fs::write(FORWARDING, "1").map_err(failed("setting net.ipv4.ip_forward"))?;
    }
    Ok(table)
}

/// Undoes [`enable`], unless another node or a newer interface may depend on forwarding. The node's own tables must be gone.
pub(super) fn restore() -> Result<(), NatError> {
    let Some(known) = recorded()? else { return Ok(()) };
    if nft::tables()?.iter().any(|table| table.starts_with("farfork_") && table != TABLE) {
        return Ok(());
    }
    // The rules of deploy/nftables/farfork.nft, for a node without --guest-nat.
    if nft::run("list tables inet\n")?.lines().any(|line| line == "table inet farfork") {
        return Ok(());
    }
    // Docker and libvirt switch forwarding on only when they start, or create a network.
    let current = interfaces()?;
    if let Some(interface) = current.difference(&known).next() {
        tracing::info!(%interface, "net.ipv4.ip_forward and the table {TABLE} stay: a new interface may need forwarding");
        return Ok(());
    }
    // The kernel switches this on when forwarding is switched off, even on a host that was configured without it.
    let redirects = fs::read(REDIRECTS).map_err(failed("reading net.ipv4.conf.all.accept_redirects"))?;
    fs::write(FORWARDING, "0").map_err(failed("resetting net.ipv4.ip_forward"))?;
    fs::write(REDIRECTS, redirects).map_err(failed("setting net.ipv4.conf.all.accept_redirects"))?;
    nft::apply(&format!("delete table ip {TABLE}\n"))
}

/// Whether the table is gone while the node's own, of this name, is loaded.
pub(super) fn is_released(own_table: &str) -> bool {
    nft::tables().is_ok_and(|tables| tables.iter().any(|table| table == own_table) && tables.iter().all(|table| table != TABLE))
}

/// With `br_netfilter`, bridged packets pass the forward hook too, in and out by the name of their bridge.
fn no_router(interfaces: &BTreeSet<String>) -> String {
    let names = interfaces.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
    let pairs = interfaces.iter().map(|name| format!("{name:?} . {name:?}")).collect::<Vec<_>>().join(", ");
    format!(
        r#"table ip {TABLE}
delete table ip {TABLE}
table ip {TABLE} {{
    chain forward {{
        type filter hook forward priority filter; policy accept;
        meta iifkind "bridge" iifname . oifname {{ {pairs} }} accept
        iifname {{ {names} }} oifname {{ {names} }} drop
    }}
}}
"#
    )
}

/// The interfaces that the table lists, if there is one.
fn recorded() -> Result<Option<BTreeSet<String>>, NatError> {
    if !nft::tables()?.iter().any(|table| table == TABLE) {
        return Ok(None);
    }
    let listing = nft::run(&format!("list table ip {TABLE}\n"))?;
    let rule = listing.lines().find(|line| line.ends_with(" drop"));
    Ok(rule.map(|rule| rule.split('"').skip(1).step_by(2).map(str::to_owned).collect()))
}

/// The host's interfaces without guests' taps.
fn interfaces() -> Result<BTreeSet<String>, NatError> {
    let is_tap = |name: &str| name.len() == 10 && name.starts_with("ff") && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let entries = fs::read_dir(INTERFACES).map_err(failed("listing interfaces"))?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| is_plain(name) && !is_tap(name) && name != "all" && name != "default").collect())
}
