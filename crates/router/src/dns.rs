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
/// Size of a record with an IPv4 address, whose name points to that of the question.
const ADDRESS_RECORD_BYTES: usize = 16;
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
/// The response code for a query that a policy forbids.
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

    /// Returns the response for a name that has only these addresses. It has as many as fit into a datagram.
    #[must_use]
    pub fn address_response(&self, addresses: impl IntoIterator<Item = Ipv4Addr>) -> Vec<u8> {
        let count = if self.kind == A { (DATAGRAM_BYTES_MAX - self.message.len()) / ADDRESS_RECORD_BYTES } else { 0 };
        self.response(NOERROR, addresses.into_iter().take(count).map(|address| RData::A(address.into())).collect())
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
    }
}
