//! The node's own queries to DNS servers, and its TCP connections, on behalf of guests.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use resolv_conf::ScopedIp;
use router::dns::{HEADER_BYTES, NOERROR, NOTIMP, PORT, Query, REFUSED, SERVFAIL};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs, UdpSocket};
use tokio::time::timeout;

/// Timeout for a DNS server's response.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for establishing a TCP connection. A guest that still waits then repeats its SYN, which begins another attempt.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DATAGRAM_BYTES_MAX: usize = 4096;
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Opens a TCP connection.
pub(crate) async fn connect(to: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the IPv4 addresses in a response.
pub(crate) fn addresses(answer: &[u8]) -> Vec<Ipv4Addr> {
    let records = Packet::parse(answer).map(|answer| answer.answers).unwrap_or_default();
    records.iter().filter_map(|record| if let RData::A(a) = &record.rdata { Some(a.address.into()) } else { None }).collect()
}

/// Whether a result of [`resolve`] has an error code.
pub(crate) fn is_failure(response: &[u8]) -> bool {
    code_of(response) != NOERROR
}

fn code_of(response: &[u8]) -> u8 {
    response[3] & 0x0f
}

/// Returns the IPv4 addresses of a name, according to the guests' name servers.
pub(crate) async fn look_up(configured: &[SocketAddr], name: &str) -> Vec<Ipv4Addr> {
    let Ok(name) = Name::new(name) else { return Vec::new() };
    let mut id = [0; 2];
    if rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty()).is_err() {
        return Vec::new();
    }

    let mut packet = Packet::new_query(u16::from_ne_bytes(id));
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
    let Some(query) = packet.build_bytes_vec().ok().and_then(|bytes| Query::parse(&bytes)) else { return Vec::new() };

    let response = resolve(configured, &query, false).await;
    let is_truncated = response[2] & 2 != 0;
    addresses(&if is_truncated { resolve(configured, &query, true).await } else { response })
}

/// Tries the servers in order, as glibc does, until one has a result. Otherwise returns the last error response.
pub(crate) async fn resolve(configured: &[SocketAddr], query: &Query, is_tcp: bool) -> Vec<u8> {
    let mut failure = query.empty_response(SERVFAIL);
    for server in servers(configured) {
        match timeout(SERVER_TIMEOUT, send_query(server, &query.message, is_tcp)).await {
            Ok(Ok(response)) if response.len() < HEADER_BYTES || response[..2] != query.message[..2] => {
                tracing::debug!(%server, "DNS server sent a malformed response");
            }
            Ok(Ok(response)) if matches!(code_of(&response), SERVFAIL | NOTIMP | REFUSED) => failure = response,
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
    let lines: Vec<String> = text.lines().map(with_interface_index).collect();
    // Like the C library, ignore lines that are invalid.
    let (config, _errors) = resolv_conf::Config::parse_with_errors(lines.join("\n").as_bytes());

    let address = |server: ScopedIp| match server {
        ScopedIp::V6(address, Some(index)) => Some(SocketAddrV6::new(address, PORT, 0, index.parse().ok()?).into()),
        server => Some(SocketAddr::new(server.into(), PORT)),
    };
    let servers: Vec<SocketAddr> = config.nameservers.into_iter().filter_map(address).collect();
    if servers.is_empty() { vec![SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))] } else { servers }
}

/// Replaces the interface name after an IPv6 address by its index. The parser would refuse a name such as `br-lan`.
fn with_interface_index(line: &str) -> String {
    let replaced = || {
        let (address, rest) = line.split_once('%')?;
        let name = rest.split([' ', '\t', '#', ';']).next()?;
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None).ok()?;
        Some(format!("{address}%{}", netdevice::name_to_index(&socket, name).ok()?))
    };
    replaced().unwrap_or_else(|| line.to_owned())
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

/// Reads a DNS message from a stream.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes a DNS message to a stream.
pub(crate) async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes(), message].concat()).await
}

#[cfg(test)]
mod tests {
    use router::dns::NXDOMAIN;
    use tokio::net::TcpListener;

    use super::*;

    const QUERY: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x01a\x04test\0\0\x34\0\x01";

    /// Starts a DNS server on the loopback interface that responds to one query with this code.
    async fn server(code: u8, is_tcp: bool) -> SocketAddr {
        if is_tcp {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await.unwrap();
                let query = read(&mut stream).await.unwrap();
                write(&mut stream, &Query::parse(&query).unwrap().empty_response(code)).await.unwrap();
            });
            return address;
        }
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            let (len, from) = socket.recv_from(&mut query).await.unwrap();
            socket.send_to(&Query::parse(&query[..len]).unwrap().empty_response(code), from).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn the_next_server_is_tried_after_a_failure_but_not_after_nxdomain() {
        let query = Query::parse(QUERY).unwrap();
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
