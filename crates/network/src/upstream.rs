//! The node's own queries to DNS servers, and its TCP connections, on behalf of guests.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use resolv_conf::ScopedIp;
use router::dns::{HEADER_BYTES, NOERROR, NOTIMP, NXDOMAIN, PORT, Query, REFUSED, SERVFAIL};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Timeout for a DNS server's response.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which the next server is asked too, and the same after a server whose last query has timed out.
const HEAD_START: Duration = Duration::from_millis(200);
const SILENT_HEAD_START: Duration = Duration::from_millis(10);
/// Maximum number of answered queries for which slower servers are still awaited, to learn whether they are silent.
const WATCHED_MAX: usize = 16;
/// Timeout for establishing a TCP connection. A guest that still waits then repeats its SYN, which begins another attempt.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DATAGRAM_BYTES_MAX: usize = 4096;
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Forwards queries to the guests' DNS servers.
pub(crate) struct Resolver {
    /// The servers. If empty, the host's are used.
    configured: Vec<SocketAddr>,
    /// Returns the host's resolv.conf. It is read for each query, because it changes when the host switches networks.
    pub(crate) read_config: fn() -> String,
    /// The servers whose last query has timed out.
    silent: Arc<Mutex<HashSet<SocketAddr>>>,
    watched: Arc<Semaphore>,
}

impl Resolver {
    pub(crate) fn new(configured: Vec<SocketAddr>) -> Self {
        Self {
            configured,
            read_config: read_resolv_conf,
            silent: Arc::default(),
            watched: Arc::new(Semaphore::new(WATCHED_MAX)),
        }
    }

    /// Returns the host's search list.
    pub(crate) fn search_domains(&self) -> Vec<String> {
        let (config, _errors) = resolv_conf::Config::parse_with_errors((self.read_config)().as_bytes());
        let domains = config.get_last_search_or_domain().map(|domain| domain.trim_matches('.').to_owned());
        domains.filter(|domain| !domain.is_empty()).collect()
    }

    /// Returns the IPv4 addresses of a name.
    pub(crate) async fn look_up(&self, name: &str) -> Vec<Ipv4Addr> {
        let Ok(name) = Name::new(name) else { return Vec::new() };
        let mut id = [0; 2];
        if rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty()).is_err() {
            return Vec::new();
        }

        let mut packet = Packet::new_query(u16::from_ne_bytes(id));
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        packet.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
        let Some(query) = packet.build_bytes_vec().ok().and_then(|bytes| Query::parse(&bytes)) else { return Vec::new() };

        let response = self.resolve(&query, false).await;
        addresses(&if is_truncated(&response) { self.resolve(&query, true).await } else { response })
    }

    /// Asks the servers in order, each once the one before has failed or used up its head start. Returns the first result, or else
    /// the last error response.
    ///
    /// An earlier server may know internal names that a later one does not. So NXDOMAIN counts only once all earlier servers have
    /// responded, or are known to be silent.
    pub(crate) async fn resolve(&self, query: &Query, is_tcp: bool) -> Vec<u8> {
        let servers = if self.configured.is_empty() { parse_servers(&(self.read_config)()) } else { self.configured.clone() };
        let mut unasked = servers.into_iter().enumerate();
        let mut pending = JoinSet::new();
        let mut awaited: Vec<usize> = Vec::new();
        let mut result = query.empty_response(SERVFAIL);

        while is_server_failure(&result) || code_of(&result) == NXDOMAIN && !awaited.is_empty() {
            let mut head_start = SERVER_TIMEOUT;
            if is_server_failure(&result)
                && let Some((position, server)) = unasked.next()
            {
                let is_silent = self.silent.lock().contains(&server);
                head_start = if is_silent { SILENT_HEAD_START } else { HEAD_START };
                if !is_silent {
                    awaited.push(position);
                }

                let asking = ask(server, query.message.clone(), is_tcp, Arc::clone(&self.silent));
                pending.spawn(async move { (position, asking.await) });
            }

            let Ok(finished) = timeout(head_start, pending.join_next()).await else { continue };
            let Some(Ok((position, response))) = finished else { break };
            awaited.retain(|other| *other != position);

            let Some(response) = response else { continue };
            if code_of(&response) == NXDOMAIN {
                awaited.retain(|other| *other < position);
            }
            if is_server_failure(&result) || !is_server_failure(&response) {
                result = response;
            }
        }

        if !pending.is_empty()
            && let Ok(permit) = Arc::clone(&self.watched).try_acquire_owned()
        {
            tokio::spawn(async move {
                while pending.join_next().await.is_some() {}
                drop(permit);
            });
        }
        result
    }
}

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

/// Whether a result of [`Resolver::resolve`] has an error code.
pub(crate) fn is_failure(response: &[u8]) -> bool {
    code_of(response) != NOERROR
}

/// Whether a result of [`Resolver::resolve`] has records, or would have some over TCP.
pub(crate) fn has_records(response: &[u8]) -> bool {
    !is_failure(response) && (response[6..8] != [0, 0] || is_truncated(response))
}

pub(crate) fn code_of(response: &[u8]) -> u8 {
    response[3] & 0x0f
}

fn is_server_failure(response: &[u8]) -> bool {
    matches!(code_of(response), SERVFAIL | NOTIMP | REFUSED)
}

fn is_truncated(response: &[u8]) -> bool {
    response[2] & 2 != 0
}

/// Returns a server's response, if it sends a valid one in time, and records whether the server is `silent`.
async fn ask(server: SocketAddr, message: Vec<u8>, is_tcp: bool, silent: Arc<Mutex<HashSet<SocketAddr>>>) -> Option<Vec<u8>> {
    let Ok(outcome) = timeout(SERVER_TIMEOUT, send_query(server, &message, is_tcp)).await else {
        tracing::debug!(%server, "DNS server timed out");
        silent.lock().insert(server);
        return None;
    };
    silent.lock().remove(&server);

    match outcome {
        Ok(response) if response.len() >= HEADER_BYTES && response[..2] == message[..2] => return Some(response),
        Ok(_) => tracing::debug!(%server, "DNS server sent a malformed response"),
        Err(error) => tracing::debug!(%server, %error, "DNS server is unreachable"),
    }
    None
}

/// Like the C library, treats an unreadable file as empty.
fn read_resolv_conf() -> String {
    String::from_utf8_lossy(&std::fs::read(RESOLV_CONF).unwrap_or_default()).into_owned()
}

/// Returns the servers in resolv.conf(5). Defaults to localhost if there is no usable `nameserver` line.
fn parse_servers(text: &str) -> Vec<SocketAddr> {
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
                let servers = vec![server(codes[0], is_tcp).await, server(codes[1], is_tcp).await];
                let resolver = Resolver::new(servers);
                assert_eq!(code_of(&resolver.resolve(&query, is_tcp).await), expected, "{codes:?}");
            }
        }
    }

    /// Starts a DNS server on the loopback interface that responds to one query with this code, after a delay.
    async fn slow_server(code: u8, delay: Duration) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut query = [0; 512];
            let (len, from) = socket.recv_from(&mut query).await.unwrap();
            tokio::time::sleep(delay).await;
            socket.send_to(&Query::parse(&query[..len]).unwrap().empty_response(code), from).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn silent_servers_do_not_hold_up_a_query() {
        let query = Query::parse(QUERY).unwrap();
        let never = SERVER_TIMEOUT * 100;
        let servers = vec![slow_server(NOERROR, never).await, slow_server(NOERROR, never).await, server(NOERROR, false).await];
        let resolver = Resolver::new(servers);

        assert_eq!(code_of(&resolver.resolve(&query, false).await), NOERROR);
        assert!(resolver.silent.lock().is_empty(), "the response has waited for a timeout");
    }

    #[tokio::test]
    async fn nxdomain_waits_for_earlier_servers_unless_they_are_silent() {
        let query = Query::parse(QUERY).unwrap();
        for (is_silent, expected) in [(false, NOERROR), (true, NXDOMAIN)] {
            let internal = slow_server(NOERROR, SERVER_TIMEOUT / 3).await;
            let resolver = Resolver::new(vec![internal, server(NXDOMAIN, false).await]);
            if is_silent {
                resolver.silent.lock().insert(internal);
            }

            assert_eq!(code_of(&resolver.resolve(&query, false).await), expected);
        }
    }

    #[test]
    fn resolv_conf_may_have_scoped_servers_or_none() {
        let parsed = |text: &str| parse_servers(text).iter().map(ToString::to_string).collect::<Vec<_>>();
        let text = "nameserver fe80::1%lo\nnameserver\tfe80::2%7 # a\n#nameserver 192.0.2.1\nnameserver 192.0.2.2;b\n";
        assert_eq!(parsed(text), ["[fe80::1%1]:53", "[fe80::2%7]:53", "192.0.2.2:53"]);
        for text in ["", "search example.test\n", "nameserver\n", "nameserver fe80::1%missing0\n"] {
            assert_eq!(parsed(text), ["127.0.0.1:53"], "{text:?}");
        }
    }
}
