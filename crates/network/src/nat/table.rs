//! Generates the node's table: its fixed part in nftables syntax, and guests' chains as netlink messages, so that a fork starts no
//! program.

use std::net::Ipv4Addr;

use agent::sandbox::NAME_SERVER;
use ipnet::Ipv4Net;
use netlink_packet_netfilter::nftables::TableFlags;

use super::guard::PRIORITY;
use super::netlink::{Batch, Verdict};
use super::{nft, tap_of};
use crate::policy::{CLAIMS_PORT, CLOSED, HostService, LOOPBACK_ALIAS, PROXIED, PolicySettings};
use crate::rules::Lists;

/// nftables rule that clamps the TCP maximum segment size to the route's MTU. Guests have an MTU of 1500, and path MTU
/// discovery often fails.
const CLAMP_MSS: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";

/// The local ports to which the table redirects guests' traffic for the node's services.
#[derive(Clone, Copy)]
pub(crate) struct Ports {
    pub(crate) dns_udp: u16,
    pub(crate) dns_tcp: u16,
    pub(crate) claims: u16,
    pub(crate) secret_proxy: u16,
}

pub(super) struct Table {
    pub(super) guests: Ipv4Net,
    pub(super) settings: PolicySettings,
    pub(super) ports: Ports,
    /// The value with which this table marks the packets it has filtered, for the guard to check. It is random, so that the
    /// guard does not accept a table saved in an earlier run.
    pub(super) stamp: u32,
}

impl Table {
    /// Returns the table's name. Each node on a host has its own range, and therefore its own table.
    pub(super) fn name(&self) -> String {
        format!("farfork_{:08x}", u32::from(self.guests.network()))
    }

    pub(super) fn removal(&self) -> String {
        format!("table ip {0}\ndelete table ip {0}\n", self.name())
    }

    /// Whether the table is loaded, has not been flushed, and was created by this run of the node.
    pub(super) fn is_loaded(&self) -> bool {
        let listing = nft::run(&format!("list chain ip {} forward\n", self.name()));
        listing.is_ok_and(|chain| chain.contains(&format!("stamp {:08x}", self.stamp)))
    }

    /// Returns the nft commands that replace the table with a fresh one. It has no per-guest chains, so it is dormant
    /// until [`Self::activation`].
    ///
    /// A packet is stamped by the same base chain that filters it: the kernel evaluates that against one generation of the
    /// ruleset, so no reload can come between the two. Rules name the taps as well as addresses, because bridged traffic passes
    /// these hooks too if `br_netfilter` is loaded.
    pub(super) fn whole(&self) -> String {
        let removal = self.removal();
        let name = self.name();
        let guests = self.guests;
        let Ports { dns_udp: udp, dns_tcp: tcp, claims: http, secret_proxy: proxy } = self.ports;

        let opened_on_host: String = self.settings.opened_on_host.iter().map(host_rule).collect();
        let loopback = match self.settings.opens_loopback() {
            true => format!("iifname \"ff*\" ip saddr {guests} ip daddr {LOOPBACK_ALIAS} dnat to 127.0.0.1"),
            false => String::new(),
        };
        let private = rule(&CLOSED, "goto refuse");
        let closed = rule(&self.settings.closed, "goto refuse");
        let opened = rule(&self.settings.opened, "goto listed");
        let opened_servers = rule(&self.settings.opened, "accept");
        let (stamp, before_guard, after_guard) = (self.stamp, PRIORITY - 1, PRIORITY + 1);
        let class = format!("{:x}:{:x}", stamp >> 16, stamp & 0xffff);
        format!(
            r#"{removal}table ip {name} {{
    flags dormant
    map lists {{ type ipv4_addr : verdict; }}
    map dns_lists {{ type ipv4_addr : verdict; }}
    chain refuse {{
        ip protocol tcp reject with tcp reset
        reject with icmp type admin-prohibited
    }}
    chain listed {{
        ip saddr vmap @lists
    }}
    chain outwards {{
        oifname "ff*" goto refuse
        ip daddr {guests} goto refuse
        {CLAMP_MSS}
        {closed}
        {opened}
        {private}
        goto listed
    }}
    chain inwards {{
        {CLAMP_MSS}
        ct state established,related accept
        drop
    }}
    chain to_host {{
        ct direction reply accept
        udp dport {udp} accept
        tcp dport {{ {tcp}, {http}, {proxy} }} accept
        {opened_on_host}
        ip daddr != 127.0.0.0/8 icmp type echo-request accept
        goto refuse
    }}
    chain to_forwarder {{
        ip protocol udp redirect to :{udp}
        ip protocol tcp redirect to :{tcp}
    }}
    chain dns {{
        ip daddr {NAME_SERVER} goto to_forwarder
        {opened_servers}
        ip saddr vmap @dns_lists
        goto to_forwarder
    }}
    chain source {{
        type filter hook prerouting priority raw; policy accept;
        iifname "ff*" fib saddr . iif oif missing drop
    }}
    chain input {{
        type filter hook input priority {before_guard}; policy accept;
        iifname "ff*" ip saddr {guests} meta priority set {class} goto to_host
        iifname "ff*" ip saddr 0.0.0.0/8 drop
        udp dport {udp} ct direction original drop
        tcp dport {{ {tcp}, {http}, {proxy} }} ct direction original drop
    }}
    chain forward {{
        type filter hook forward priority {before_guard}; policy accept;
        iifname "ff*" ip saddr {guests} meta priority set {class} goto outwards comment "stamp {stamp:08x}"
        oifname "ff*" ip daddr {guests} meta priority set {class} goto inwards
    }}
    chain unstamp_input {{
        type filter hook input priority {after_guard}; policy accept;
        meta priority {class} meta priority set none
    }}
    chain unstamp_forward {{
        type filter hook forward priority {after_guard}; policy accept;
        meta priority {class} meta priority set none
    }}
    chain names {{
        type nat hook prerouting priority dstnat;
        iifname "ff*" ip saddr {guests} meta l4proto {{ udp, tcp }} th dport 53 goto dns
        iifname "ff*" ip saddr {guests} ip daddr {NAME_SERVER} tcp dport {CLAIMS_PORT} redirect to :{http}
        {loopback}
        iifname "ff*" ip saddr {guests} ip daddr {PROXIED} ip protocol tcp redirect to :{proxy}
    }}
    chain translate {{
        type nat hook postrouting priority srcnat;
        iifname "ff*" ip saddr {guests} masquerade
    }}
}}
"#
        )
    }

    pub(super) fn activation(&self) -> Batch {
        let mut batch = Batch::new(&self.name());
        batch.set_table_flags(TableFlags::empty());
        batch
    }

    /// Returns the batch that creates or replaces a guest's chains: its filter, and the name servers that it may query directly.
    pub(super) fn chains(&self, guest: Ipv4Addr, listed: &Lists) -> Batch {
        let learned = listed.learned.iter().map(|address| Ipv4Net::from(*address));
        let allowed: Vec<Ipv4Net> = listed.rules.allowed.iter().copied().chain(learned).collect();
        let (mut batch, chains) = (Batch::new(&self.name()), chains_of(guest));
        for (map, chain) in &chains {
            batch.reset_chain(chain);
            batch.set_element(map, &guest.octets(), Some(Verdict::Jump(chain)));
        }
        let [(_, filter), (_, dns)] = &chains;
        batch.add_rule_for(filter, &allowed, Verdict::Accept);
        batch.add_rule_for(filter, &listed.rules.denied, Verdict::Goto("refuse"));
        batch.add_rule_for(dns, &listed.name_servers(), Verdict::Accept);
        batch
    }

    /// Returns the batch that removes these guests' chains.
    pub(super) fn without(&self, guests: &[Ipv4Addr]) -> Batch {
        let mut batch = Batch::new(&self.name());
        for guest in guests {
            for (map, chain) in chains_of(*guest) {
                batch.set_element(map, &guest.octets(), None);
                batch.delete_chain(&chain);
            }
        }
        batch
    }
}

/// Returns the names of a guest's chains, each after that of the map which leads to it.
fn chains_of(guest: Ipv4Addr) -> [(&'static str, String); 2] {
    [("lists", tap_of(guest)), ("dns_lists", format!("{}_dns", tap_of(guest)))]
}

/// Returns a rule for packets to these ranges, or an empty string if there are none.
fn rule(ranges: &[Ipv4Net], verdict: &str) -> String {
    let ranges: Vec<String> = Ipv4Net::aggregate(&ranges.to_vec()).iter().map(ToString::to_string).collect();
    if ranges.is_empty() { String::new() } else { format!("ip daddr {{ {} }} {verdict}", ranges.join(", ")) }
}

/// Returns the rule that leaves one of the host's services to a guest's lists.
fn host_rule(service: &HostService) -> String {
    let port = service.port.map(|port| format!("meta l4proto {{ tcp, udp }} th dport {port}")).unwrap_or_default();
    format!("ip daddr {} {port} goto listed\n", service.address)
}
