//! Changes nftables through netlink, without the program `nft`.
//!
//! Attribute numbers are those of the `nft_*_attributes` enums in linux/netfilter/nf_tables.h.

use std::io;
use std::os::fd::OwnedFd;

use ipnet::Ipv4Net;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

// Constants from linux/netlink.h, linux/netfilter.h, linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h.
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLA_F_NESTED: u16 = 0x8000;
const NFNL_MSG_BATCH_BEGIN: u16 = 16;
const NFNL_MSG_BATCH_END: u16 = 17;
const NFNL_SUBSYS_NFTABLES: u8 = 10;
const NFT_MSG_NEWTABLE: u16 = 0x0a00;
const NFT_MSG_NEWCHAIN: u16 = 0x0a03;
const NFT_MSG_DELCHAIN: u16 = 0x0a05;
const NFT_MSG_NEWRULE: u16 = 0x0a06;
const NFT_MSG_DELRULE: u16 = 0x0a08;
const NFT_MSG_NEWSET: u16 = 0x0a09;
const NFT_MSG_NEWSETELEM: u16 = 0x0a0c;
const NFT_MSG_DELSETELEM: u16 = 0x0a0e;
const NFPROTO_IPV4: u8 = 2;
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
pub(super) const NFT_CMP_EQ: u32 = 0;
pub(super) const NFT_CMP_NEQ: u32 = 1;
/// The flags `NFT_SET_ANONYMOUS`, `NFT_SET_CONSTANT` and `NFT_SET_INTERVAL`.
const SET_FLAGS: u32 = 0x7;
const NFT_SET_ELEM_INTERVAL_END: u32 = 1;
/// The number by which `nft` knows the type `ipv4_addr`.
const TYPE_IPADDR: u32 = 7;
/// The name of an anonymous set, which the kernel completes.
const ANONYMOUS: &str = "__set%d";
/// Maximum number of elements in one message. An attribute has at most 64 KiB.
const ELEMENTS_MAX: usize = 1024;
/// Byte offsets of the address fields in the IPv4 header.
pub(super) const SOURCE: u32 = 12;
pub(super) const DESTINATION: u32 = 16;

/// A netlink socket. It owns the tables that it has created with the flag `owner`.
pub(super) struct Netlink(OwnedFd);

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let protocol = Some(netlink::NETFILTER);
        Ok(Self(rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?))
    }

    /// Applies all changes, or none.
    pub(super) fn commit(&self, batch: &Batch) -> io::Result<()> {
        let messages = [&message(NFNL_MSG_BATCH_BEGIN, 0, &[]), &batch.messages, &message(NFNL_MSG_BATCH_END, 0, &[])];
        rustix::net::send(&self.0, &messages.map(Vec::as_slice).concat(), SendFlags::empty())?;
        // The kernel responds during `send`, and only with errors. All are read, so that none is left for the next batch.
        let mut first_error = None;
        loop {
            let mut response = [0_u8; 20];
            let error = match rustix::net::recv(&self.0, &mut response, RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => return first_error.map_or(Ok(()), Err),
                Err(Errno::NOBUFS) => Errno::NOBUFS.into(),
                Err(error) => return Err(error.into()),
                Ok(_) => match u16::from_ne_bytes([response[4], response[5]]) {
                    NLMSG_ERROR => io::Error::from_raw_os_error(-i32::from_ne_bytes([
                        response[16],
                        response[17],
                        response[18],
                        response[19],
                    ])),
                    kind => io::Error::other(format!("unexpected netlink message of type {kind}")),
                },
            };
            first_error.get_or_insert(error);
        }
    }
}

/// The action of an nftables rule.
#[derive(Clone, Copy)]
pub(super) enum Verdict<'a> {
    Drop,
    Accept,
    Jump(&'a str),
    Goto(&'a str),
}

impl Verdict<'_> {
    /// Returns the verdict as the data attribute `kind`.
    fn attribute(self, kind: u16) -> Vec<u8> {
        let (code, chain): (i32, _) = match self {
            Self::Drop => (0, None),
            Self::Accept => (1, None),
            Self::Jump(chain) => (-3, Some(chain)),
            Self::Goto(chain) => (-4, Some(chain)),
        };
        nested(kind, &[nested(2, &[number(1, code.cast_unsigned()), chain.map(|chain| text(2, chain)).unwrap_or_default()])])
    }

    pub(super) fn expression(self) -> Vec<u8> {
        expression("immediate", &[number(1, NFT_REG_VERDICT), self.attribute(2)])
    }
}

/// Changes to one IPv4 table.
pub(super) struct Batch {
    /// The attribute with the table's name, which comes first in every message.
    table: Vec<u8>,
    messages: Vec<u8>,
    /// Number of sets that the batch creates.
    sets: u32,
}

impl Batch {
    pub(super) fn new(table: &str) -> Self {
        Self { table: text(1, table), messages: Vec::new(), sets: 0 }
    }

    fn push(&mut self, kind: u16, flags: u16, attributes: &[Vec<u8>]) {
        self.messages.extend(message(kind, flags, &[self.table.clone(), attributes.concat()]));
    }

    /// Creates the table, or changes its flags.
    pub(super) fn set_table_flags(&mut self, flags: u32) {
        self.push(NFT_MSG_NEWTABLE, NLM_F_CREATE, &[number(2, flags)]);
    }

    pub(super) fn add_base_chain(&mut self, name: &str, kind: &str, hook: u32, priority: i32) {
        let hook = nested(4, &[number(1, hook), number(2, priority.cast_unsigned())]);
        self.push(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &[text(3, name), hook, text(7, kind)]);
    }

    /// Creates a chain, or removes its rules if it exists.
    pub(super) fn reset_chain(&mut self, name: &str) {
        self.push(NFT_MSG_NEWCHAIN, NLM_F_CREATE, &[text(3, name)]);
        self.push(NFT_MSG_DELRULE, 0, &[text(2, name)]);
    }

    pub(super) fn delete_chain(&mut self, name: &str) {
        self.push(NFT_MSG_DELCHAIN, 0, &[text(3, name)]);
    }

    pub(super) fn add_rule(&mut self, chain: &str, expressions: &[Vec<u8>]) {
        self.push(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &[text(2, chain), nested(4, expressions)]);
    }

    /// Adds a rule for packets to these ranges, unless there are none.
    pub(super) fn add_rule_for(&mut self, chain: &str, destinations: &[Ipv4Net], verdict: Verdict<'_>) {
        if destinations.is_empty() {
            return;
        }
        self.sets += 1;
        let (name, id) = (text(2, ANONYMOUS), self.sets);
        let set = [name.clone(), number(3, SET_FLAGS), number(4, TYPE_IPADDR), number(5, 4), number(10, id)];
        self.push(NFT_MSG_NEWSET, NLM_F_CREATE, &set);
        let element = |(address, is_end): &(u32, bool)| {
            let flags = if *is_end { number(3, NFT_SET_ELEM_INTERVAL_END) } else { Vec::new() };
            nested(1, &[data(1, &address.to_be_bytes()), flags])
        };
        for some in boundaries(destinations).chunks(ELEMENTS_MAX) {
            let elements: Vec<_> = some.iter().map(element).collect();
            self.push(NFT_MSG_NEWSETELEM, NLM_F_CREATE, &[name.clone(), number(4, id), nested(3, &elements)]);
        }
        let lookup = expression("lookup", &[text(1, ANONYMOUS), number(2, NFT_REG_1), number(4, id)]);
        self.add_rule(chain, &[load_address(DESTINATION), lookup, verdict.expression()]);
    }

    /// Adds an element to a verdict map, or removes it.
    pub(super) fn set_element(&mut self, map: &str, key: &[u8], verdict: Option<Verdict<'_>>) {
        let element = nested(1, &[data(1, key), verdict.map(|verdict| verdict.attribute(2)).unwrap_or_default()]);
        let (kind, flags) = if verdict.is_some() { (NFT_MSG_NEWSETELEM, NLM_F_CREATE) } else { (NFT_MSG_DELSETELEM, 0) };
        self.push(kind, flags, &[text(2, map), nested(3, &[element])]);
    }
}

/// Returns the addresses at which the union of these ranges begins (`false`) and ends (`true`, exclusive), in ascending order.
fn boundaries(ranges: &[Ipv4Net]) -> Vec<(u32, bool)> {
    // As `nft` does, the list starts at address 0.
    let mut boundaries = vec![(0, true)];
    for range in Ipv4Net::aggregate(&ranges.to_vec()) {
        let start = u32::from(range.network());
        if boundaries.pop_if(|last| *last == (start, true)).is_none() || start == 0 {
            boundaries.push((start, false));
        }
        boundaries.extend(u32::from(range.broadcast()).checked_add(1).map(|end| (end, true)));
    }
    boundaries
}

/// Builds nftables expressions that load the field `key` from `source` (`meta` or `ct`) and compare its leading bytes with
/// `value`.
pub(super) fn test(source: &str, key: u32, operator: u32, value: &[u8]) -> Vec<u8> {
    [expression(source, &[number(1, NFT_REG_1), number(2, key)]), compare(operator, value)].concat()
}

/// Builds nftables expressions that match if the address at this offset in the IPv4 header is within `range`.
pub(super) fn address_in(offset: u32, range: Ipv4Net) -> Vec<u8> {
    let mask = [number(1, NFT_REG_1), number(2, NFT_REG_1), number(3, 4), data(4, &range.netmask().octets()), data(5, &[0; 4])];
    [load_address(offset), expression("bitwise", &mask), compare(NFT_CMP_EQ, &range.network().octets())].concat()
}

fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    expression("cmp", &[number(1, NFT_REG_1), number(2, operator), data(3, value)])
}

fn load_address(offset: u32) -> Vec<u8> {
    expression("payload", &[number(1, NFT_REG_1), number(2, NFT_PAYLOAD_NETWORK_HEADER), number(3, offset), number(4, 4)])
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

/// Builds a netlink attribute.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = u16::try_from(4 + value.len()).expect("attributes are short").to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
