//! Changes nftables through netlink, without the program `nft`.

use std::io;
use std::os::fd::OwnedFd;

use ipnet::Ipv4Net;
use netlink_packet_core::{
    DefaultNla, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_netfilter::nftables::{
    self, Bitwise, ChainAttribute, ChainMessage, Cmp, DataAttribute, ExpressionAttribute, Expressions, Hook, HookNumber,
    Immediate, InetHookNumber, ListAttribute, Lookup, Meta, MetaKey, NfTablesMessage, Operator, Payload, Register,
    RuleAttribute, RuleMessage, SetAttribute, SetElementAttribute, SetElementFlags, SetElementList, SetElementMessage,
    SetFlags, SetMessage, TableAttribute, TableFlags, TableMessage, VerdictAttribute,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

// Constants from linux/netfilter.h, linux/netfilter/nfnetlink.h and linux/netfilter/nf_tables.h that the library lacks.
const NF_DROP: u32 = 0;
const NF_ACCEPT: u32 = 1;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFT_CT_DIRECTION: u32 = 1;
/// The number by which `nft` knows the type `ipv4_addr`.
const TYPE_IPADDR: u32 = 7;
/// The name of an anonymous set, which the kernel completes.
const ANONYMOUS: &str = "__set%d";
/// Maximum number of elements in one message. An attribute has at most 64 KiB.
const ELEMENTS_MAX: usize = 1024;
/// Maximum size of an error from the kernel, which repeats the message that has caused it.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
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
        let messages = [&encode(ControlMessage::BatchBegin, 0), &batch.messages, &encode(ControlMessage::BatchEnd, 0)];
        rustix::net::send(&self.0, &messages.map(Vec::as_slice).concat(), SendFlags::empty())?;

        // The kernel responds during `send`, and only with errors. All are read, so that none is left for the next batch.
        let mut first_error = None;
        let mut response = vec![0; RESPONSE_BYTES_MAX];
        loop {
            let error = match rustix::net::recv(&self.0, &mut response[..], RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => return first_error.map_or(Ok(()), Err),
                Err(Errno::NOBUFS) => Errno::NOBUFS.into(),
                Err(error) => return Err(error.into()),
                Ok((len, _)) => error_in(&response[..len]),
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
    fn data(self) -> DataAttribute {
        let (code, chain) = match self {
            Self::Drop => (nftables::Verdict::Other(NF_DROP), None),
            Self::Accept => (nftables::Verdict::Other(NF_ACCEPT), None),
            Self::Jump(chain) => (nftables::Verdict::Jump, Some(chain)),
            Self::Goto(chain) => (nftables::Verdict::Goto, Some(chain)),
        };

        let mut attributes = vec![VerdictAttribute::Code(code)];
        attributes.extend(chain.map(|chain| VerdictAttribute::Chain(chain.to_owned())));
        DataAttribute::Verdict(attributes)
    }

    pub(super) fn expressions(self) -> Vec<Expressions> {
        vec![Expressions::Immediate(vec![Immediate::DestinationRegister(Register::Verdict), Immediate::Data(self.data())])]
    }
}

/// Changes to one IPv4 table.
pub(super) struct Batch {
    table: String,
    messages: Vec<u8>,
    /// Number of sets that the batch creates.
    sets: u32,
}

impl Batch {
    pub(super) fn new(table: &str) -> Self {
        Self { table: table.to_owned(), messages: Vec::new(), sets: 0 }
    }

    /// Creates the table, or changes its flags.
    pub(super) fn set_table_flags(&mut self, flags: TableFlags) {
        let attributes = vec![TableAttribute::Name(self.table.clone()), TableAttribute::Flags(flags)];
        self.push(NfTablesMessage::NewTable(TableMessage { attributes }), NLM_F_CREATE);
    }

    pub(super) fn add_base_chain(&mut self, name: &str, kind: &str, hook: InetHookNumber, priority: i32) {
        let hook = vec![Hook::Number(HookNumber::Inet(hook)), Hook::Priority(priority.cast_unsigned())];
        let mut chain = self.chain(name);
        chain.attributes.extend([ChainAttribute::Hook(hook), ChainAttribute::Type(kind.to_owned())]);
        self.push(NfTablesMessage::NewChain(chain), NLM_F_CREATE);
    }

    /// Creates a chain, or removes its rules if it exists.
    pub(super) fn reset_chain(&mut self, name: &str) {
        self.push(NfTablesMessage::NewChain(self.chain(name)), NLM_F_CREATE);
        self.push(NfTablesMessage::DeleteRule(self.rules_of(name)), 0);
    }

    pub(super) fn delete_chain(&mut self, name: &str) {
        self.push(NfTablesMessage::DeleteChain(self.chain(name)), 0);
    }

    pub(super) fn add_rule(&mut self, chain: &str, parts: &[Vec<Expressions>]) {
        let expressions = parts.concat().into_iter().map(ListAttribute::<ExpressionAttribute>::from).collect();
        let mut rule = self.rules_of(chain);
        rule.attributes.push(RuleAttribute::Expressions(expressions));
        self.push(NfTablesMessage::NewRule(rule), NLM_F_CREATE | NLM_F_APPEND);
    }

    /// Adds a rule for packets to these ranges, unless there are none.
    pub(super) fn add_rule_for(&mut self, chain: &str, destinations: &[Ipv4Net], verdict: Verdict<'_>) {
        if destinations.is_empty() {
            return;
        }

        let id = self.add_set(destinations);
        let lookup = vec![Lookup::Set(ANONYMOUS.to_owned()), Lookup::SourceRegister(Register::Reg1), Lookup::SetId(id)];
        self.add_rule(chain, &[vec![load_address(DESTINATION), Expressions::Lookup(lookup)], verdict.expressions()]);
    }

    /// Adds an element to a verdict map, or removes it.
    pub(super) fn set_element(&mut self, map: &str, key: &[u8], verdict: Option<Verdict<'_>>) {
        let mut element = vec![SetElementAttribute::Key(value(key))];
        element.extend(verdict.map(|verdict| SetElementAttribute::Data(verdict.data())));

        let elements = self.elements(map, vec![ListAttribute::Element(element)]);
        match verdict {
            Some(_) => self.push(NfTablesMessage::NewSetElement(elements), NLM_F_CREATE),
            None => self.push(NfTablesMessage::DeleteSetElement(elements), 0),
        }
    }

    /// Creates an anonymous set of addresses, and returns its ID within this batch.
    fn add_set(&mut self, ranges: &[Ipv4Net]) -> u32 {
        self.sets += 1;
        let attributes = vec![
            SetAttribute::Table(self.table.clone()),
            SetAttribute::Name(ANONYMOUS.to_owned()),
            SetAttribute::Flags(SetFlags::Anonymous | SetFlags::Constant | SetFlags::Interval),
            SetAttribute::KeyType(TYPE_IPADDR),
            SetAttribute::KeyLen(4),
            SetAttribute::Id(self.sets),
        ];
        self.push(NfTablesMessage::NewSet(SetMessage { attributes }), NLM_F_CREATE);

        let element = |(address, is_end): &(u32, bool)| {
            let mut attributes = vec![SetElementAttribute::Key(value(&address.to_be_bytes()))];
            attributes.extend(is_end.then_some(SetElementAttribute::Flags(SetElementFlags::IntervalEnd)));
            ListAttribute::Element(attributes)
        };
        for some in boundaries(ranges).chunks(ELEMENTS_MAX) {
            let mut elements = self.elements(ANONYMOUS, some.iter().map(element).collect());
            elements.attributes.push(SetElementList::SetId(self.sets));
            self.push(NfTablesMessage::NewSetElement(elements), NLM_F_CREATE);
        }
        self.sets
    }

    fn chain(&self, name: &str) -> ChainMessage {
        ChainMessage { attributes: vec![ChainAttribute::Table(self.table.clone()), ChainAttribute::Name(name.to_owned())] }
    }

    fn rules_of(&self, chain: &str) -> RuleMessage {
        RuleMessage { attributes: vec![RuleAttribute::Table(self.table.clone()), RuleAttribute::Chain(chain.to_owned())] }
    }

    fn elements(&self, set: &str, elements: Vec<ListAttribute<SetElementAttribute>>) -> SetElementMessage {
        let table = SetElementList::Table(self.table.clone());
        SetElementMessage { attributes: vec![table, SetElementList::Set(set.to_owned()), SetElementList::Elements(elements)] }
    }

    fn push(&mut self, message: NfTablesMessage, flags: u16) {
        self.messages.extend(encode(message, flags));
    }
}

/// Builds nftables expressions that compare the leading bytes of a packet's metadata with `bytes`.
pub(super) fn meta(key: MetaKey, operator: Operator, bytes: &[u8]) -> Vec<Expressions> {
    vec![Expressions::Meta(vec![Meta::DestinationRegister(Register::Reg1), Meta::Key(key)]), compare(operator, bytes)]
}

/// Builds nftables expressions that match the packets of a connection's initiator.
pub(super) fn original_direction() -> Vec<Expressions> {
    let number = |kind: u16, value: u32| DefaultNla::new(kind, value.to_be_bytes().to_vec());
    let attributes = vec![number(NFTA_CT_DREG, Register::Reg1.into()), number(NFTA_CT_KEY, NFT_CT_DIRECTION)];
    vec![Expressions::Other { expression_type: "ct".to_owned(), attributes }, compare(Operator::Equal, &[0])]
}

/// Builds nftables expressions that match if the address at this offset in the IPv4 header is within `range`.
pub(super) fn address_in(offset: u32, range: Ipv4Net) -> Vec<Expressions> {
    let mask = Expressions::Bitwise(vec![
        Bitwise::SourceRegister(Register::Reg1),
        Bitwise::DestinationRegister(Register::Reg1),
        Bitwise::Length(4),
        Bitwise::Mask(value(&range.netmask().octets())),
        Bitwise::Xor(value(&[0; 4])),
    ]);
    vec![load_address(offset), mask, compare(Operator::Equal, &range.network().octets())]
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

fn compare(operator: Operator, bytes: &[u8]) -> Expressions {
    Expressions::Cmp(vec![Cmp::SourceRegister(Register::Reg1), Cmp::Op(operator), Cmp::Data(value(bytes))])
}

fn load_address(offset: u32) -> Expressions {
    let register = Payload::DestinationRegister(Register::Reg1);
    Expressions::Payload(vec![register, Payload::Base(NFT_PAYLOAD_NETWORK_HEADER), Payload::Offset(offset), Payload::Len(4)])
}

fn value(bytes: &[u8]) -> DataAttribute {
    DataAttribute::Value(bytes.to_vec())
}

fn encode(message: impl Into<NetfilterMessageInner>, flags: u16) -> Vec<u8> {
    let header = NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, NFNL_SUBSYS_NFTABLES);
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), NetfilterMessage::new(header, message).into());
    request.header.flags = NLM_F_REQUEST | flags;
    request.finalize();

    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    bytes
}

fn error_in(response: &[u8]) -> io::Error {
    match NetlinkMessage::<NetfilterMessage>::deserialize(response).map(|message| message.payload) {
        Ok(NetlinkPayload::Error(error)) => error.to_io(),
        Ok(_) => io::Error::other("unexpected netlink message"),
        Err(error) => io::Error::other(error.to_string()),
    }
}
