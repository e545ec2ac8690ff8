//! The guard: a second nftables table that makes the filter fail closed. It drops every guest packet that the node's main table
//! has not marked with the stamp, a random value chosen at startup.
//!
//! It has the flag `owner`: only the netlink socket that created it can change it, `nft flush ruleset` skips it, and it is removed
//! when that socket closes.
//!
//! | event | node's table | guard | guests |
//! |---|---|---|---|
//! | firewall reload | removed | stays | cut off until the node has restored its table |
//! | node killed | stays | removed | filtered until they exit with the node |
//!
//! ```text
//! chain input    iifname "ff*" ip saddr GUESTS meta priority != STAMP drop
//!                iifname "ff*" ip saddr 0.0.0.0/8 drop
//! chain forward  iifname "ff*" ip saddr GUESTS meta priority != STAMP drop
//!                oifname "ff*" ip daddr GUESTS meta priority != STAMP drop
//! chain keep_nat ct direction original
//! ```
//!
//! The stamp is in the packet's priority, because other software uses its mark. `keep_nat` keeps connection tracking and NAT hooked
//! in during a reload; otherwise the host would reset guests' open connections.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use netlink_packet_netfilter::nftables::{InetHookNumber, MetaKey, Operator, TableFlags};

use super::netlink::{Batch, DESTINATION, SOURCE, Verdict, address_in, meta, original_direction};

/// Hook priority of the guard's filter chains. They run before `mangle` chains, in which the host's own rules may overwrite the
/// stamp in a packet's priority field.
pub(super) const PRIORITY: i32 = -290;

/// Hook priority of source NAT, from linux/netfilter_ipv4.h.
const NF_IP_PRI_NAT_SRC: i32 = 100;

/// Returns the batch that creates the guard table, which drops packets of `guests` that are not marked with `stamp`.
pub(super) fn creation(table: &str, guests: Ipv4Net, stamp: u32) -> Batch {
    let from_tap = || meta(MetaKey::Iifname, Operator::Equal, b"ff");
    let to_tap = || meta(MetaKey::Oifname, Operator::Equal, b"ff");
    let unstamped = || meta(MetaKey::Priority, Operator::NotEqual, &stamp.to_ne_bytes());
    let drop_packet = || Verdict::Drop.expressions();
    let unspecified = Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8);
    let mut batch = Batch::new(table);
    batch.set_table_flags(TableFlags::Owner);
    batch.add_base_chain("input", "filter", InetHookNumber::LocalIn, PRIORITY);
    batch.add_base_chain("forward", "filter", InetHookNumber::Forward, PRIORITY);
    batch.add_base_chain("keep_nat", "nat", InetHookNumber::PostRouting, NF_IP_PRI_NAT_SRC);
    batch.add_rule("input", &[from_tap(), address_in(SOURCE, guests), unstamped(), drop_packet()]);
    batch.add_rule("input", &[from_tap(), address_in(SOURCE, unspecified), drop_packet()]);
    batch.add_rule("forward", &[from_tap(), address_in(SOURCE, guests), unstamped(), drop_packet()]);
    batch.add_rule("forward", &[to_tap(), address_in(DESTINATION, guests), unstamped(), drop_packet()]);
    batch.add_rule("keep_nat", &[original_direction()]);
    batch
}
