//! Enables IPv4 forwarding for guests without turning the host into a router, and disables it again.
//!
//! The table `farfork_no_router` lists the interfaces that existed when forwarding was enabled, and drops traffic routed
//! between them. It also records, for other nodes on the host and for later runs, that farfork changed the setting.

use std::collections::BTreeSet;
use std::fs;

use super::{INTERFACES, NatError, failed, nft};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const REDIRECTS: &str = "/proc/sys/net/ipv4/conf/all/accept_redirects";
const TABLE: &str = "farfork_no_router";

/// Enables forwarding. Returns the nft commands that recreate `farfork_no_router`, or an empty string if forwarding was enabled
/// by something other than farfork.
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

/// Undoes [`enable`], unless another node, or an interface created since then, may depend on forwarding. The caller must first
/// remove this node's own nftables tables.
pub(super) fn restore() -> Result<(), NatError> {
    let Some(known) = recorded()? else { return Ok(()) };
    if nft::tables()?.iter().any(|table| table.starts_with("farfork_") && table != TABLE) {
        return Ok(());
    }
    // Keep forwarding if the table of deploy/nftables/farfork.nft is loaded. It serves nodes without --guest-nat.
    if nft::run("list tables inet\n")?.lines().any(|line| line == "table inet farfork") {
        return Ok(());
    }
    // A new interface may belong to Docker or libvirt. They enable forwarding only at startup or when they create a network, so
    // they would not enable it again.
    let current = interfaces()?;
    if let Some(interface) = current.difference(&known).next() {
        tracing::info!(%interface, "keeping net.ipv4.ip_forward and the table {TABLE}: a new interface may need forwarding");
        return Ok(());
    }
    // The kernel enables `accept_redirects` when forwarding is disabled, even if the host was configured without it.
    let redirects = fs::read(REDIRECTS).map_err(failed("reading net.ipv4.conf.all.accept_redirects"))?;
    fs::write(FORWARDING, "0").map_err(failed("resetting net.ipv4.ip_forward"))?;
    fs::write(REDIRECTS, redirects).map_err(failed("setting net.ipv4.conf.all.accept_redirects"))?;
    nft::apply(&format!("delete table ip {TABLE}\n"))
}

/// Returns whether `farfork_no_router` is missing while the node's table, `own_table`, is loaded.
pub(super) fn is_released(own_table: &str) -> bool {
    nft::tables().is_ok_and(|tables| tables.iter().any(|table| table == own_table) && tables.iter().all(|table| table != TABLE))
}

/// Returns the nft commands that create `farfork_no_router`, the table that drops packets forwarded between these interfaces.
/// Traffic within one bridge is exempt: with `br_netfilter` it also passes the forward hook, with the bridge as both input and
/// output interface.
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

/// Returns the interfaces listed in the table `farfork_no_router`, or `None` if that table does not exist.
fn recorded() -> Result<Option<BTreeSet<String>>, NatError> {
    if !nft::tables()?.iter().any(|table| table == TABLE) {
        return Ok(None);
    }
    let listing = nft::run(&format!("list table ip {TABLE}\n"))?;
    let rule = listing.lines().find(|line| line.ends_with(" drop"));
    Ok(rule.map(|rule| rule.split('"').skip(1).step_by(2).map(str::to_owned).collect()))
}

/// Returns the host's interfaces, excluding guest taps.
fn interfaces() -> Result<BTreeSet<String>, NatError> {
    let is_tap = |name: &str| name.len() == 10 && name.starts_with("ff") && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let entries = fs::read_dir(INTERFACES).map_err(failed("listing interfaces"))?;
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| is_plain(name) && !is_tap(name) && name != "all" && name != "default").collect())
}
