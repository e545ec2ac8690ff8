//! Traces guest packets through a simplified model of an iptables or nftables table.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use crate::nat::tap_of;

/// Maximum number of chains that one trace enters. The kernel rejects loops, but the listing is untrusted input.
const JUMPS_MAX: u32 = 1000;
/// Example address that represents an internet server in traced packets.
const SERVER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// The kinds of packets that guests need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    /// The first packet of a connection to the internet.
    Outgoing,
    /// A reply from the internet.
    Reply,
    /// A guest's DNS query that was redirected to the node's DNS forwarder.
    Dns,
    /// A guest's reply on a connection that the host has opened to the guest.
    ReplyToHost,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) bases: Vec<BaseChain>,
    pub(super) chains: BTreeMap<String, Vec<Rule>>,
}

/// A chain at the input or forward hook.
#[derive(Debug)]
pub(super) struct BaseChain {
    pub(super) name: String,
    pub(super) is_forward: bool,
    pub(super) drops_by_default: bool,
}

#[derive(Debug)]
pub(super) struct Rule {
    /// The rule's conditions. `None` is an unsupported condition.
    pub(super) conditions: Vec<Option<Condition>>,
    pub(super) verdict: Verdict,
}

/// Matches if the field has one of these values or, if negated, none of them.
#[derive(Clone, Debug)]
pub(super) struct Condition {
    pub(super) field: Field,
    pub(super) values: Vec<String>,
    pub(super) is_negated: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Field {
    InputInterface,
    OutputInterface,
    Source,
    Destination,
    Protocol,
    /// The packet's connection tracking (conntrack) state or status.
    State,
}

#[derive(Debug)]
pub(super) enum Verdict {
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

struct Packet<'a> {
    input: &'a str,
    output: &'a str,
    source: Ipv4Addr,
    destination: Ipv4Addr,
    protocol: &'a str,
    states: &'a [&'a str],
}

impl Flow {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Outgoing => "outgoing connections",
            Self::Reply => "incoming replies",
            Self::Dns => "DNS queries",
            Self::ReplyToHost => "replies to the host",
        }
    }
}

impl Table {
    /// Returns the flows that this table drops, each with the base chain that drops it.
    pub(super) fn drops(&self, guest: Ipv4Addr, uplink: &str) -> Vec<(Flow, &str)> {
        let (tap, gateway) = (tap_of(guest), Ipv4Addr::from(u32::from(guest) - 1));
        let outgoing =
            Packet { input: &tap, output: uplink, source: guest, destination: SERVER, protocol: "tcp", states: &["new"] };
        let to_host = Packet { output: "", destination: gateway, states: &["established"], ..outgoing };
        let dns = Packet { protocol: "udp", states: &["new", "dnat"], ..to_host };
        let reply = Packet {
            input: uplink,
            output: &tap,
            source: SERVER,
            destination: guest,
            protocol: "tcp",
            states: &["established", "snat"],
        };
        let mut drops = Vec::new();
        for (flow, packet) in [(Flow::Outgoing, outgoing), (Flow::Reply, reply), (Flow::Dns, dns), (Flow::ReplyToHost, to_host)]
        {
            let is_forwarded = !packet.output.is_empty();
            for base in self.bases.iter().filter(|base| base.is_forward == is_forwarded) {
                let mut jumps_left = JUMPS_MAX;
                if self.trace(&base.name, &packet, &mut jumps_left).unwrap_or(base.drops_by_default) {
                    drops.push((flow, base.name.as_str()));
                }
            }
        }
        drops
    }

    /// Returns whether the chain drops the packet, or `None` if it reaches no verdict or the jump limit.
    fn trace(&self, chain: &str, packet: &Packet<'_>, jumps_left: &mut u32) -> Option<bool> {
        *jumps_left = jumps_left.checked_sub(1)?;
        for rule in self.chains.get(chain)?.iter().filter(|rule| rule.matches(packet)) {
            match &rule.verdict {
                Verdict::Accept => return Some(false),
                Verdict::Drop => return Some(true),
                Verdict::Return => return None,
                Verdict::Goto(target) => return self.trace(target, packet, jumps_left),
                Verdict::Jump(target) => {
                    if let Some(is_dropped) = self.trace(target, packet, jumps_left) {
                        return Some(is_dropped);
                    }
                }
            }
        }
        None
    }
}

impl Rule {
    /// Returns whether the rule matches. Unsupported conditions (ports, marks, named sets) usually select special traffic, so
    /// they count as not matching. In a `return` rule they count as matching, because such rules (rate limits, address types)
    /// usually exempt ordinary traffic from a later `drop`.
    fn matches(&self, packet: &Packet<'_>) -> bool {
        let is_return = matches!(self.verdict, Verdict::Return);
        self.conditions.iter().all(|condition| condition.as_ref().map_or(is_return, |condition| condition.matches(packet)))
    }
}

impl Condition {
    fn matches(&self, packet: &Packet<'_>) -> bool {
        let is_match = |value: &String| match self.field {
            Field::InputInterface => is_interface(packet.input, value),
            Field::OutputInterface => is_interface(packet.output, value),
            Field::Source => is_within(packet.source, value),
            Field::Destination => is_within(packet.destination, value),
            Field::Protocol => value.eq_ignore_ascii_case(packet.protocol),
            Field::State => packet.states.iter().any(|state| value.eq_ignore_ascii_case(state)),
        };
        self.values.iter().any(is_match) != self.is_negated
    }
}

/// Matches an interface name against a pattern that may end in `*`.
fn is_interface(name: &str, pattern: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start))
}

fn is_within(address: Ipv4Addr, range: &str) -> bool {
    range == address.to_string() || range.parse::<Ipv4Net>().is_ok_and(|range| range.contains(&address))
}
