//! Parses guests' DNS queries, and builds the responses that need no upstream server.

use std::net::Ipv4Addr;

use simple_dns::rdata::{self, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, ResourceRecord};

// DNS sizes and codes from RFC 1035, sections 2.3.4, 3.2.3 and 4.1.1.
/// The DNS port.
pub const PORT: u16 = 53;
/// Size of a message's header in bytes.
pub const HEADER_BYTES: usize = 12;
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;
const DATAGRAM_BYTES_MAX: usize = 512;
const STREAM_BYTES_MAX: usize = 65_535;
/// Size of a record with an IPv4 address, whose name points to that of the question.
const ADDRESS_RECORD_BYTES: usize = 16;
/// The flag TC, in the third byte of a header.
const TRUNCATED: u8 = 2;
/// The record type of an IPv4 address.
pub const A: u16 = 1;
/// The record type of a reverse lookup.
pub const PTR: u16 = 12;
/// The record type of an IPv6 address.
pub const AAAA: u16 = 28;
/// The record type of an HTTPS endpoint.
pub const HTTPS: u16 = 65;
const IXFR: u16 = 251;
const AXFR: u16 = 252;
/// The response code of success.
pub const NOERROR: u8 = 0;
/// The response code of a server failure.
pub const SERVFAIL: u8 = 2;
/// The response code for a name that does not exist.
pub const NXDOMAIN: u8 = 3;
/// The response code for an unsupported query.
pub const NOTIMP: u8 = 4;
/// The response code of a server that does not serve its client.
pub const REFUSED: u8 = 5;

/// Time for which a guest may cache the records that are built here, in seconds.
const TTL_S: u32 = 10;

/// A guest's query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The queried name, without a trailing dot.
    pub name: String,
    /// The record type.
    pub kind: u16,
    /// A new query that contains only the guest's question. Other data in the guest's message is dropped, because upstream DNS
    /// servers trust this host.
    pub message: Vec<u8>,
}

impl Query {
    /// Parses a query. Type and class are copied unparsed, so that unknown ones work too (RFC 3597). Zone transfers are refused.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (header, body) = bytes.split_at_checked(HEADER_BYTES)?;
        if header[4..6] != [0, 1] {
            return None;
        }

        let mut labels = Vec::new();
        let mut at = 0_usize;
        loop {
            let len = usize::from(*body.get(at)?);
            let label = body.get(at + 1..at + 1 + len)?;
            at += 1 + len;
            // Reject a label with a dot, which the rules would treat as two labels. A length above the maximum marks a compression
            // pointer, which is invalid in a message's first name.
            if len > LABEL_BYTES_MAX || at > NAME_BYTES_MAX || label.contains(&b'.') {
                return None;
            }
            if len == 0 {
                break;
            }
            labels.push(String::from_utf8_lossy(label));
        }

        let section = body.get(..at + 4)?;
        let kind = u16::from_be_bytes([section[at], section[at + 1]]);
        if matches!(kind, IXFR | AXFR) {
            return None;
        }

        // Build the header: the guest's query ID, the flag RD (recursion desired), and a question count of 1.
        let mut message = vec![header[0], header[1], 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        message.extend_from_slice(section);

        // Each response starts from this message.
        Packet::parse(&message).ok()?;
        Some(Self { name: labels.join("."), kind, message })
    }

    /// Returns a response without records.
    #[must_use]
    pub fn empty_response(&self, code: u8) -> Vec<u8> {
        self.response(code, Vec::new())
    }

    /// Returns the response for a name that has only these addresses. If they do not all fit into a datagram, it has the first
    /// ones, and is marked as truncated.
    #[must_use]
    pub fn address_response(&self, addresses: impl IntoIterator<Item = Ipv4Addr>) -> Vec<u8> {
        self.address_response_over(addresses, false)
    }

    /// Like [`Self::address_response`], for a query that may have come over TCP, which has room for about 4,000 addresses.
    #[must_use]
    pub fn address_response_over(&self, addresses: impl IntoIterator<Item = Ipv4Addr>, is_tcp: bool) -> Vec<u8> {
        if self.kind != A {
            return self.empty_response(NOERROR);
        }

        let bytes_max = if is_tcp { STREAM_BYTES_MAX } else { DATAGRAM_BYTES_MAX };
        let count = (bytes_max - self.message.len()) / ADDRESS_RECORD_BYTES;
        let mut addresses = addresses.into_iter();
        let records = addresses.by_ref().take(count).map(|address| RData::A(address.into())).collect();

        let mut response = self.response(NOERROR, records);
        if !is_tcp && addresses.next().is_some() {
            response[2] |= TRUNCATED;
        }
        response
    }

    /// Returns the same query for this name within a search domain, unless DNS cannot express that name.
    #[must_use]
    pub fn within(&self, domain: &str) -> Option<Self> {
        // The question ends with the root's empty label, the type and the class.
        let (start, end) = self.message.split_at(self.message.len() - 5);
        let mut message = start.to_vec();
        for label in domain.split('.') {
            message.push(u8::try_from(label.len()).ok().filter(|len| *len > 0)?);
            message.extend_from_slice(label.as_bytes());
        }
        message.extend_from_slice(end);
        Self::parse(&message)
    }

    /// Returns the response that makes this name an alias of another, given the response for that one. Returns `None` if that is
    /// malformed.
    #[must_use]
    pub fn alias_response(&self, target: &Self, of_target: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let of_target = Packet::parse(of_target).ok()?;
        let target_name = Packet::parse(&target.message).ok()?.questions.pop()?.qname;
        let alias = self.response(NOERROR, vec![RData::CNAME(rdata::CNAME(target_name))]);

        let mut response = Packet::parse(&alias).ok()?;
        let mut is_truncated = of_target.has_flags(PacketFlag::TRUNCATION);
        response.answers.extend(of_target.answers);

        let bytes_max = if is_tcp { STREAM_BYTES_MAX } else { DATAGRAM_BYTES_MAX };
        let mut bytes = response.build_bytes_vec_compressed().ok()?;
        while bytes.len() > bytes_max {
            response.answers.truncate(response.answers.len() * 3 / 4);
            is_truncated = true;
            bytes = response.build_bytes_vec_compressed().ok()?;
        }

        if is_truncated {
            bytes[2] |= TRUNCATED;
        }
        Some(bytes)
    }

    /// Returns the address of a reverse lookup.
    #[must_use]
    pub fn reversed_address(&self) -> Option<Ipv4Addr> {
        let name = self.name.to_ascii_lowercase();
        let reversed: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
        (self.kind == PTR).then(|| Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()))
    }

    /// Returns the response to a reverse lookup. It has no record if DNS cannot express the name.
    #[must_use]
    pub fn name_response(&self, name: &str) -> Vec<u8> {
        let record = Name::new(name).ok().map(|name| RData::PTR(rdata::PTR(name)));
        self.response(NOERROR, Vec::from_iter(record))
    }

    /// Returns a response with these records for the queried name.
    fn response(&self, code: u8, records: Vec<RData<'_>>) -> Vec<u8> {
        let mut response = Packet::parse(&self.message).expect("`parse` has built a valid query").into_reply();
        response.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
        *response.rcode_mut() = u16::from(code).into();

        let name = response.questions[0].qname.clone();
        response.answers.extend(records.into_iter().map(|data| ResourceRecord::new(name.clone(), CLASS::IN, TTL_S, data)));
        response.build_bytes_vec_compressed().expect("the names are valid")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(name: &[u8], kind: u16) -> Vec<u8> {
        let mut bytes = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(name);
        bytes.extend(kind.to_be_bytes());
        bytes.extend([0, 1]);
        bytes
    }

    #[test]
    fn queries_of_unknown_types_are_forwarded_without_additional_records() {
        // The record types are A, DNAME, SSHFP, TLSA, URI, and a private-use type.
        for kind in [1, 39, 44, 52, 256, 65280] {
            let plain = query(b"\x01a\x04test\0", kind);
            let mut with_edns = plain.clone();
            with_edns[11] = 1;
            with_edns.extend([0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(Query::parse(&with_edns), Some(Query { name: "a.test".to_owned(), kind, message: plain }));
        }
    }

    #[test]
    fn malformed_queries_and_zone_transfers_are_not_forwarded() {
        let good = query(b"\x01a\0", 1);
        assert!((0..good.len()).all(|len| Query::parse(&good[..len]).is_none()));

        let mut too_long = b"\x01a".repeat(128);
        too_long.push(0);
        for bad in [query(b"\x03a.b\0", 1), query(b"\xc0\x0c", 1), query(&too_long, 1), query(b"\0", AXFR), query(b"\0", IXFR)]
        {
            assert_eq!(Query::parse(&bad), None, "{bad:?}");
        }
    }

    #[test]
    fn response_with_many_addresses_fits_into_a_datagram() {
        let query = Query::parse(&query(b"\x01a\0", A)).unwrap();
        let response = query.address_response((0..1000).map(Ipv4Addr::from_bits));
        assert_eq!((response.len(), response[7]), (19 + 30 * 16, 30));
        assert_ne!(response[2] & TRUNCATED, 0);
        assert_eq!(query.address_response((0..30).map(Ipv4Addr::from_bits))[2] & TRUNCATED, 0);
    }

    #[test]
    fn alias_response_is_truncated_if_the_alias_makes_it_too_long() {
        let short = Query::parse(&query(b"\x02db\0", A)).unwrap();
        let full = short.within("corp.test").unwrap();
        assert_eq!(full.message, query(b"\x02db\x04corp\x04test\0", A));
        let of_full = full.address_response((0..30).map(Ipv4Addr::from_bits));

        let datagram = short.alias_response(&full, &of_full, false).unwrap();
        assert!(datagram.len() <= DATAGRAM_BYTES_MAX && datagram[2] & TRUNCATED != 0);

        let whole = short.alias_response(&full, &of_full, true).unwrap();
        assert_eq!(whole[HEADER_BYTES..short.message.len()], short.message[HEADER_BYTES..]);
        assert_eq!((whole[2] & TRUNCATED, whole[7]), (0, 31));
    }
}
