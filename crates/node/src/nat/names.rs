//! The DNS forwarder for guests, needed because the host's DNS servers are usually in networks that guests may not reach. If a
//! guest's rules allow a name, its addresses are opened in the firewall before the guest receives the response.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::Nat;

/// Timeouts for an upstream server's response, and for a guest's whole TCP connection.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of concurrent queries per guest. Further queries are dropped, and the guest retries.
const PENDING_MAX: usize = 64;
const QUESTION_BYTES_MAX: usize = 1232;
const DATAGRAM_BYTES_MAX: usize = 4096;
const RESOLV_CONF: &str = "/etc/resolv.conf";
const PORT: u16 = 53;

// DNS sizes and codes from RFC 1035, sections 2.3.4, 3.2.3 and 4.1.1.
const HEADER_BYTES: usize = 12;
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;
const A: u16 = 1;
const AAAA: u16 = 28;
const HTTPS: u16 = 65;
const IXFR: u16 = 251;
const AXFR: u16 = 252;
const SERVFAIL: u8 = 2;
const NOTIMP: u8 = 4;
const REFUSED: u8 = 5;

/// The forwarder's local ports, to which the nftables table redirects guests' DNS queries.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) udp: u16,
    pub(super) tcp: u16,
}

pub(super) struct Server(Arc<UdpSocket>, TcpListener);

/// Number of pending queries per guest.
type PendingQueries = Arc<Mutex<HashMap<Ipv4Addr, usize>>>;

/// A slot for one of a guest's pending queries, released on drop.
struct QuerySlot {
    guest: Ipv4Addr,
    nat: Arc<Nat>,
    open: PendingQueries,
}

impl Server {
    pub(super) fn bind() -> io::Result<(Self, Ports)> {
        let any = (Ipv4Addr::UNSPECIFIED, 0);
        let (udp, tcp) = (std::net::UdpSocket::bind(any)?, std::net::TcpListener::bind(any)?);
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        let ports = Ports { udp: udp.local_addr()?.port(), tcp: tcp.local_addr()?.port() };
        Ok((Self(Arc::new(UdpSocket::from_std(udp)?), TcpListener::from_std(tcp)?), ports))
    }

    /// Serves queries until the runtime shuts down.
    pub(super) fn serve(self, nat: &Arc<Nat>) {
        let (nat, open) = (Arc::clone(nat), PendingQueries::default());
        tokio::spawn(async move {
            loop {
                if let Err(error) = self.accept_one(&nat, &open).await {
                    tracing::warn!(%error, "receiving a guest's DNS query failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
    }

    async fn accept_one(&self, nat: &Arc<Nat>, open: &PendingQueries) -> io::Result<()> {
        let mut bytes = vec![0; QUESTION_BYTES_MAX];
        tokio::select! {
            received = self.0.recv_from(&mut bytes) => {
                let ((len, from), socket) = (received?, Arc::clone(&self.0));
                if let Some(slot) = QuerySlot::take(from, nat, open) {
                    tokio::spawn(async move { socket.send_to(&slot.answer(&bytes[..len], false).await?, from).await.ok() });
                }
            }
            received = self.1.accept() => {
                let (stream, from) = received?;
                if let Some(slot) = QuerySlot::take(from, nat, open) {
                    tokio::spawn(timeout(CONNECTION_TIMEOUT, slot.serve_tcp(stream)));
                }
            }
        }
        Ok(())
    }
}

impl QuerySlot {
    fn take(from: SocketAddr, nat: &Arc<Nat>, open: &PendingQueries) -> Option<Self> {
        let IpAddr::V4(guest) = from.ip() else { return None };
        let mut counts = open.lock();
        if !nat.table.guests.contains(&guest) || counts.get(&guest) == Some(&PENDING_MAX) {
            return None;
        }
        *counts.entry(guest).or_default() += 1;
        Some(Self { guest, nat: Arc::clone(nat), open: Arc::clone(open) })
    }

    async fn serve_tcp(self, mut stream: TcpStream) -> io::Result<()> {
        while let Some(answer) = self.answer(&read(&mut stream).await?, true).await {
            write(&mut stream, &answer).await?;
        }
        Ok(())
    }

    /// Resolves a query. Returns `None` if the message is not a valid query.
    async fn answer(&self, bytes: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let (name, query) = question(bytes)?;
        let rules = self.nat.rules_of(self.guest);
        if rules.as_ref().is_some_and(|rules| !rules.may_look_up(&name)) {
            return Some(error_response(&query, REFUSED));
        }
        if let Some(address) = self.nat.proxied_address(self.guest, &name)
            && let Some(response) = proxied_response(&query, address)
        {
            self.nat.resolved.add(self.guest, &name, &[address]);
            return Some(response);
        }
        let response = resolve(&servers(&self.nat.table.settings.name_servers), &query, is_tcp).await;
        let found = addresses(&response);
        self.nat.resolved.add(self.guest, &name, &found);
        if rules.is_some_and(|rules| rules.allows_name(&name)) {
            let _turn = self.nat.learning.lock().await;
            let (nat, guest) = (Arc::clone(&self.nat), self.guest);
            if let Err(error) = tokio::task::spawn_blocking(move || nat.learn(guest, &name, &found)).await.ok()? {
                tracing::warn!(%guest, %error, "opening the addresses of an allowed name failed");
            }
        }
        Some(response)
    }
}

impl Drop for QuerySlot {
    fn drop(&mut self) {
        let mut counts = self.open.lock();
        if let Some(count @ 2..) = counts.remove(&self.guest) {
            counts.insert(self.guest, count - 1);
        }
    }
}

/// Returns the queried name, and a new query that contains only the guest's question. Other data in the guest's message is
/// dropped, because upstream DNS servers trust this host.
///
/// Type and class are copied unparsed, so that unknown ones work too (RFC 3597).
pub(crate) fn question(bytes: &[u8]) -> Option<(String, Vec<u8>)> {
    let (header, body) = bytes.split_at_checked(HEADER_BYTES)?;
    if header[4..6] != [0, 1] {
        return None;
    }
    let (mut labels, mut at) = (Vec::new(), 0_usize);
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
    if matches!(u16::from_be_bytes([section[at], section[at + 1]]), IXFR | AXFR) {
        return None;
    }
    // Build the header: the guest's query ID, the flag RD (recursion desired), and a question count of 1.
    let mut query = vec![header[0], header[1], 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    query.extend_from_slice(section);
    Some((labels.join("."), query))
}

/// Returns the IPv4 addresses in a response.
pub(crate) fn addresses(answer: &[u8]) -> Vec<Ipv4Addr> {
    let records = Packet::parse(answer).map(|answer| answer.answers).unwrap_or_default();
    records.iter().filter_map(|record| if let RData::A(a) = &record.rdata { Some(a.address.into()) } else { None }).collect()
}

/// Returns an error response to a query that [`question`] has built.
fn error_response(query: &[u8], code: u8) -> Vec<u8> {
    let mut response = query.to_vec();
    // Set the DNS flags QR (response) and RA (recursion available).
    response[2] |= 0x80;
    response[3] = 0x80 | code;
    response
}

/// Returns the response that leads a guest to the proxy, or `None` if the query is not for an address.
pub(crate) fn proxied_response(query: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
    const TTL_S: u8 = 10;
    let mut response = error_response(query, 0);
    match u16::from_be_bytes(*query[query.len() - 4..].first_chunk()?) {
        A => {
            // One answer: a pointer to the question's name, the type, the class, the TTL, and four bytes of data.
            response[7] = 1;
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, TTL_S, 0, 4].into_iter().chain(address.octets()));
        }
        AAAA | HTTPS => {}
        _ => return None,
    }
    Some(response)
}

/// Returns the IPv4 addresses of a name, according to the guests' name servers.
pub(super) async fn look_up(configured: &[SocketAddr], name: &str) -> Vec<Ipv4Addr> {
    let Ok(name) = Name::new(name) else { return Vec::new() };
    let mut packet = Packet::new_query(u16::from_ne_bytes(crate::random::bytes()));
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
    let Ok(query) = packet.build_bytes_vec() else { return Vec::new() };
    let servers = servers(configured);
    let response = resolve(&servers, &query, false).await;
    let is_truncated = response[2] & 2 != 0;
    addresses(&if is_truncated { resolve(&servers, &query, true).await } else { response })
}

/// Tries the servers in order, as glibc does, until one has a result. Otherwise returns the last error response.
async fn resolve(servers: &[SocketAddr], query: &[u8], is_tcp: bool) -> Vec<u8> {
    let mut failure = error_response(query, SERVFAIL);
    for &server in servers {
        match timeout(SERVER_TIMEOUT, send_query(server, query, is_tcp)).await {
            Ok(Ok(response)) if response.len() < HEADER_BYTES || response[..2] != query[..2] => {
                tracing::debug!(%server, "DNS server sent a malformed response");
            }
            Ok(Ok(response)) if matches!(response[3] & 0x0f, SERVFAIL | NOTIMP | REFUSED) => failure = response,
            Ok(Ok(response)) => return response,
            Ok(Err(error)) => tracing::debug!(%server, %error, "DNS server is unreachable"),
            Err(_) => tracing::debug!(%server, "DNS server timed out"),
        }
    }
    failure
}

/// Returns the configured DNS servers, or the host's if none are configured. The host's are re-read on each call, because they
/// change when the host switches networks.
fn servers(configured: &[SocketAddr]) -> Vec<SocketAddr> {
    if !configured.is_empty() {
        return configured.to_vec();
    }
    // Like the C library, treat an unreadable file as empty.
    parse_resolv_conf(&String::from_utf8_lossy(&std::fs::read(RESOLV_CONF).unwrap_or_default()))
}

/// Parses resolv.conf(5). Defaults to localhost if there is no usable `nameserver` line.
fn parse_resolv_conf(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        if words.next()? == "nameserver" { parse_server(words.next()?) } else { None }
    };
    let servers: Vec<SocketAddr> = text.lines().filter_map(server).collect();
    if servers.is_empty() { vec![SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))] } else { servers }
}

/// Parses a server address. An IPv6 address may be followed by `%` and an interface name or index.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, scope)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, PORT)) };
    let by_name = || {
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None).ok()?;
        netdevice::name_to_index(&socket, scope).ok()
    };
    let index = by_name().or_else(|| scope.parse::<u32>().ok())?;
    Some(SocketAddr::V6(SocketAddrV6::new(address.parse().ok()?, PORT, 0, index)))
}

async fn send_query(server: SocketAddr, question: &[u8], is_tcp: bool) -> io::Result<Vec<u8>> {
    if is_tcp {
        let mut stream = TcpStream::connect(server).await?;
        write(&mut stream, question).await?;
        return read(&mut stream).await;
    }
    let any = if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(question).await?;
    let mut answer = vec![0; DATAGRAM_BYTES_MAX];
    let len = socket.recv(&mut answer).await?;
    answer.truncate(len);
    Ok(answer)
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    const NXDOMAIN: u8 = 3;

    fn query(name: &[u8], kind: u16) -> Vec<u8> {
        let mut bytes = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        bytes.extend_from_slice(name);
        bytes.extend(kind.to_be_bytes());
        bytes.extend([0, 1]);
        bytes
    }

    /// Starts a DNS server on the loopback interface that responds to one query with this code.
    async fn server(code: u8, is_tcp: bool) -> SocketAddr {
        if is_tcp {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let query = read(&mut stream).await.unwrap();
                write(&mut stream, &error_response(&query, code)).await.unwrap();
            });
            return address;
        }
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            let (len, from) = socket.recv_from(&mut query).await.unwrap();
            socket.send_to(&error_response(&query[..len], code), from).await.unwrap();
        });
        address
    }

    #[test]
    fn queries_of_unknown_types_are_forwarded_without_additional_records() {
        // The record types are A, DNAME, SSHFP, TLSA, URI, and a private-use type.
        for kind in [1, 39, 44, 52, 256, 65280] {
            let plain = query(b"\x01a\x04test\0", kind);
            let mut with_edns = plain.clone();
            with_edns[11] = 1;
            with_edns.extend([0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(question(&with_edns), Some(("a.test".to_owned(), plain)), "type {kind}");
        }
    }

    #[test]
    fn malformed_queries_and_zone_transfers_are_not_forwarded() {
        let good = query(b"\x01a\0", 1);
        assert!((0..good.len()).all(|len| question(&good[..len]).is_none()));
        let mut too_long = b"\x01a".repeat(128);
        too_long.push(0);
        for bad in [query(b"\x03a.b\0", 1), query(b"\xc0\x0c", 1), query(&too_long, 1), query(b"\0", AXFR), query(b"\0", IXFR)]
        {
            assert_eq!(question(&bad), None, "{bad:?}");
        }
    }

    #[tokio::test]
    async fn the_next_server_is_tried_after_a_failure_but_not_after_nxdomain() {
        let query = query(b"\x01a\x04test\0", 52);
        for is_tcp in [false, true] {
            for (codes, expected) in
                [([SERVFAIL, 0], 0), ([REFUSED, 0], 0), ([NXDOMAIN, 0], NXDOMAIN), ([NOTIMP, REFUSED], REFUSED)]
            {
                let servers = [server(codes[0], is_tcp).await, server(codes[1], is_tcp).await];
                assert_eq!(resolve(&servers, &query, is_tcp).await[3] & 0x0f, expected, "{codes:?}");
            }
        }
    }

    #[test]
    fn resolv_conf_may_have_scoped_servers_or_none() {
        let parsed = |text: &str| parse_resolv_conf(text).iter().map(ToString::to_string).collect::<Vec<_>>();
        let text = "nameserver fe80::1%lo\nnameserver\tfe80::2%7 # a\n#nameserver 192.0.2.1\nnameserver 192.0.2.2;b\n";
        assert_eq!(parsed(text), ["[fe80::1%1]:53", "[fe80::2%7]:53", "192.0.2.2:53"]);
        for text in ["", "search example.test\n", "nameserver\n", "nameserver fe80::1%missing0\n"] {
            assert_eq!(parsed(text), ["127.0.0.1:53"], "{text:?}");
        }
    }
}
