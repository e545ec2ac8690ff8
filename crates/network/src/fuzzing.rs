//! Bodies of the fuzz targets in `fuzz/` for this crate's parsers of untrusted input.

use std::net::Ipv4Addr;

use router::dns::Query;

use crate::upstream::addresses;

/// Fuzzes the DNS query and response parsers, and that of a proxy's response. The query that is sent upstream must contain the same
/// name that was checked against the guest's rules.
pub fn dns(bytes: &[u8]) {
    if let Some(query) = Query::parse(bytes) {
        let response = query.address_response([Ipv4Addr::LOCALHOST]);
        assert!(addresses(&response).iter().all(|found| *found == Ipv4Addr::LOCALHOST));
        assert_eq!(Query::parse(&query.message).as_ref(), Some(&query));
    }
    assert!(addresses(bytes).len() * 4 <= bytes.len());
    assert!(!matches!(crate::proxy::status_of(bytes), Ok(Some(_))) || bytes.trim_ascii_start().starts_with(b"HTTP/1."));
}

/// Fuzzes host firewall rules. Tracing a packet must terminate, whatever jumps the rules contain.
pub fn firewall(bytes: &[u8]) {
    crate::nat::firewall::fuzz(&String::from_utf8_lossy(bytes));
}
