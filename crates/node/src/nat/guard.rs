//! The guard: a second nftables table that makes the filter fail closed. It drops every guest packet that the node's main table
//! has not marked with the stamp, a random value chosen at startup.
//!
//! It has the flag `owner`: only the netlink socket that created it can change it, `nft flush ruleset` skips it, and it is removed
//! when that socket closes. `nft` closes its socket when it exits, so this one table is written in netlink messages.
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

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use ipnet::Ipv4Net;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

/// Hook priority of the guard's filter chains. They run before `mangle` chains, in which the host's own rules may overwrite the
/// stamp in a packet's priority field.
pub(super) const PRIORITY: i32 = -290;

// Constants from linux/netlink.h, linux/netfilter.h, linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLA_F_NESTED: u16 = 0x8000;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFT_MSG_NEWTABLE: u16 = 0x0a00;
const NFT_MSG_NEWCHAIN: u16 = 0x0a03;
const NFT_MSG_NEWRULE: u16 = 0x0a06;
const NFPROTO_IPV4: u8 = 2;
const NF_INET_LOCAL_IN: u32 = 1;
const NF_INET_FORWARD: u32 = 2;
const NF_INET_POST_ROUTING: u32 = 4;
const NF_IP_PRI_NAT_SRC: i32 = 100;
const NF_DROP: u32 = 0;
const NFT_TABLE_F_OWNER: u32 = 2;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_META_PRIORITY: u32 = 2;
const NFT_META_IIFNAME: u32 = 6;
const NFT_META_OIFNAME: u32 = 7;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_CT_DIRECTION: u32 = 1;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
/// Byte offsets of the address fields in the IPv4 header.
const SOURCE: u32 = 12;
const DESTINATION: u32 = 16;

/// Owns the guard table, which is removed on drop.
pub(super) struct Guard {
    _owner: OwnedFd,
}

impl Guard {
    /// Creates the guard table, which drops packets of `guests` that are not marked with `stamp`.
    pub(super) fn create(name: &str, guests: Ipv4Net, stamp: u32) -> io::Result<Self> {
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))?;
        rustix::net::send(&socket, &batch(name, guests, stamp), SendFlags::empty())?;
        // The kernel responds during `send`: first with errors, if any, then with the ACK for the one message that requests it.
        let mut response = [0_u8; 20];
        rustix::net::recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
        let kind = u16::from_ne_bytes([response[4], response[5]]);
        match (kind, i32::from_ne_bytes([response[16], response[17], response[18], response[19]])) {
            (NLMSG_ERROR, 0) => Ok(Self { _owner: socket }),
            (NLMSG_ERROR, error) => Err(io::Error::from_raw_os_error(-error)),
            _ => Err(io::Error::other(format!("unexpected netlink message of type {kind}"))),
        }
    }
}

/// Builds the netlink batch that creates the guard table in one transaction.
fn batch(table: &str, guests: Ipv4Net, stamp: u32) -> Vec<u8> {
    let chain = |name: &str, kind: &str, hook: u32, priority: i32| {
        let hook = nested(4, &[number(1, hook), number(2, priority.cast_unsigned())]);
        message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &[text(1, table), text(3, name), hook, text(7, kind)])
    };
    let rule = |chain: &str, flags: u16, expressions: &[Vec<u8>]| {
        let attributes = [text(1, table), text(2, chain), nested(4, expressions)];
        message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND | flags, &attributes)
    };
    let from_tap = || test("meta", NFT_META_IIFNAME, NFT_CMP_EQ, b"ff");
    let to_tap = || test("meta", NFT_META_OIFNAME, NFT_CMP_EQ, b"ff");
    let unstamped = || test("meta", NFT_META_PRIORITY, NFT_CMP_NEQ, &stamp.to_ne_bytes());
    let unspecified = Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8);
    [
        message(NFNL_MSG_BATCH_BEGIN, 0, &[]),
        message(NFT_MSG_NEWTABLE, NLM_F_CREATE, &[text(1, table), number(2, NFT_TABLE_F_OWNER)]),
        chain("input", "filter", NF_INET_LOCAL_IN, PRIORITY),
        chain("forward", "filter", NF_INET_FORWARD, PRIORITY),
        chain("keep_nat", "nat", NF_INET_POST_ROUTING, NF_IP_PRI_NAT_SRC),
        rule("input", 0, &[from_tap(), address_in(SOURCE, guests), unstamped(), drop_packet()]),
        rule("input", 0, &[from_tap(), address_in(SOURCE, unspecified), drop_packet()]),
        rule("forward", 0, &[from_tap(), address_in(SOURCE, guests), unstamped(), drop_packet()]),
        rule("forward", 0, &[to_tap(), address_in(DESTINATION, guests), unstamped(), drop_packet()]),
        rule("keep_nat", NLM_F_ACK, &[test("ct", NFT_CT_DIRECTION, NFT_CMP_EQ, &[0])]),
        message(NFNL_MSG_BATCH_END, 0, &[]),
    ]
    .concat()
}

/// Builds nftables expressions that load the field `key` from `source` (`meta` or `ct`) and compare its leading bytes with
/// `value`.
fn test(source: &str, key: u32, operator: u32, value: &[u8]) -> Vec<u8> {
    [expression(source, &[number(1, NFT_REG_1), number(2, key)]), compare(operator, value)].concat()
}

/// Builds nftables expressions that match if the address at this offset in the IPv4 header is within `range`.
fn address_in(offset: u32, range: Ipv4Net) -> Vec<u8> {
    let load = [number(1, NFT_REG_1), number(2, NFT_PAYLOAD_NETWORK_HEADER), number(3, offset), number(4, 4)];
    let mask = [number(1, NFT_REG_1), number(2, NFT_REG_1), number(3, 4), data(4, &range.netmask().octets()), data(5, &[0; 4])];
    [expression("payload", &load), expression("bitwise", &mask), compare(NFT_CMP_EQ, &range.network().octets())].concat()
}

fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, NFT_REG_1), number(2, operator), data(3, value)])
}

fn drop_packet() -> Vec<u8> {
    expression("immediate", &[number(1, NFT_REG_VERDICT), nested(2, &[nested(2, &[number(1, NF_DROP)])])])
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

/// Builds a netlink message: an `nlmsghdr`, an `nfgenmsg` and the attributes.
fn message(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let body = attributes.concat();
    let mut bytes = u32::try_from(20 + body.len()).expect("messages are short").to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    // The `nlmsghdr` sequence number and port ID, both zero.
    bytes.extend([0_u8; 8]);
    bytes.extend([NFPROTO_IPV4, 0, 0, NFNL_SUBSYS_NFTABLES]);
    bytes.extend(body);
    bytes
}

fn data(kind: u16, value: &[u8]) -> Vec<u8> {
    nested(kind, &[attribute(1, value)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

/// Builds a netlink attribute. `kind` is a member of the `nft_*_attributes` enum of the enclosing object.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + value.len()).expect("attributes are short").to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
