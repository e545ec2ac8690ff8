//! Passes guests' questions on to the host's name servers, which are mostly where guests may not go. The addresses of a name that a
//! guest is allowed are opened for it before it gets the answer.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{Packet, PacketFlag, RCODE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::{Nat, lock};

/// How long a name server may take, and a guest for all of a connection.
const SERVER_WITHIN: Duration = Duration::from_secs(3);
const CONNECTION_WITHIN: Duration = Duration::from_secs(20);
/// Questions of one guest at a time. More are dropped, and it asks again.
const OPEN_MAX: usize = 64;
const QUESTION_BYTES_MAX: usize = 1232;
const DATAGRAM_BYTES_MAX: usize = 4096;

/// Where the table sends questions.
#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) udp: u16,
    pub(super) tcp: u16,
}

pub(super) struct Server(Arc<UdpSocket>, TcpListener);

/// How many questions each guest has open.
type Open = Arc<Mutex<HashMap<Ipv4Addr, usize>>>;

/// One of a guest's open questions.
struct Turn {
    guest: Ipv4Addr,
    nat: Arc<Nat>,
    open: Open,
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

    /// Answers until the runtime ends.
    pub(super) fn serve(self, nat: &Arc<Nat>) {
        let (nat, open) = (Arc::clone(nat), Open::default());
        tokio::spawn(async move {
            loop {
                if let Err(error) = self.take_one(&nat, &open).await {
                    tracing::warn!(%error, "a guest's question for a name is lost");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
    }

    async fn take_one(&self, nat: &Arc<Nat>, open: &Open) -> io::Result<()> {
        let mut bytes = vec![0; QUESTION_BYTES_MAX];
        tokio::select! {
            came = self.0.recv_from(&mut bytes) => {
                let ((len, from), socket) = (came?, Arc::clone(&self.0));
                if let Some(turn) = Turn::take(from, nat, open) {
                    tokio::spawn(async move { socket.send_to(&turn.answer(&bytes[..len], false).await?, from).await.ok() });
                }
            }
            came = self.1.accept() => {
                let (stream, from) = came?;
                if let Some(turn) = Turn::take(from, nat, open) {
                    tokio::spawn(timeout(CONNECTION_WITHIN, turn.converse(stream)));
                }
            }
        }
        Ok(())
    }
}

impl Turn {
    fn take(from: SocketAddr, nat: &Arc<Nat>, open: &Open) -> Option<Self> {
        let IpAddr::V4(guest) = from.ip() else { return None };
        let mut counts = lock(open);
        if !nat.table.guests.contains(&guest) || counts.get(&guest) == Some(&OPEN_MAX) {
            return None;
        }
        *counts.entry(guest).or_default() += 1;
        Some(Self { guest, nat: Arc::clone(nat), open: Arc::clone(open) })
    }

    async fn converse(self, mut stream: TcpStream) -> io::Result<()> {
        while let Some(answer) = self.answer(&read(&mut stream).await?, true).await {
            write(&mut stream, &answer).await?;
        }
        Ok(())
    }

    /// `None` for what is no question.
    async fn answer(&self, bytes: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        let (name, question) = question(bytes)?;
        let rules = self.nat.rules_of(self.guest);
        if rules.as_ref().is_some_and(|rules| !rules.may_look_up(&name)) {
            return refusal(&question, RCODE::Refused);
        }
        for server in servers(&self.nat.table.settings.name_servers) {
            let Ok(Ok(answer)) = timeout(SERVER_WITHIN, ask(server, &question, is_tcp)).await else { continue };
            if rules.is_some_and(|rules| rules.allows_name(&name)) {
                let _turn = self.nat.learning.lock().await;
                let (nat, guest, found) = (Arc::clone(&self.nat), self.guest, addresses(&answer));
                if let Err(error) = tokio::task::spawn_blocking(move || nat.learn(guest, &name, &found)).await.ok()? {
                    tracing::warn!(%guest, %error, "a name that is allowed stays closed");
                }
            }
            return Some(answer);
        }
        refusal(&question, RCODE::ServerFailure)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut counts = lock(&self.open);
        if let Some(count @ 2..) = counts.remove(&self.guest) {
            counts.insert(self.guest, count - 1);
        }
    }
}

/// The name that is asked for, and a question for it that has nothing else of the guest's: name servers trust this host.
pub(crate) fn question(bytes: &[u8]) -> Option<(String, Vec<u8>)> {
    let asked = Packet::parse(bytes.get(..QUESTION_BYTES_MAX).unwrap_or(bytes)).ok()?;
    let [one] = asked.questions.as_slice() else { return None };
    // Written with dots, a label that has one would pass for two.
    let has_dots = one.qname.get_labels().iter().any(|label| label.as_ref().contains(&b'.'));
    if has_dots || matches!(one.qtype, simple_dns::QTYPE::AXFR | simple_dns::QTYPE::IXFR) {
        return None;
    }
    let labels: Vec<_> = one.qname.get_labels().iter().map(|label| String::from_utf8_lossy(label.as_ref())).collect();
    let mut plain = Packet::new_query(asked.id());
    plain.set_flags(PacketFlag::RECURSION_DESIRED);
    plain.questions.push(one.clone());
    Some((labels.join("."), plain.build_bytes_vec().ok()?))
}

/// The addresses in an answer.
pub(crate) fn addresses(answer: &[u8]) -> Vec<Ipv4Addr> {
    let records = Packet::parse(answer).map(|answer| answer.answers).unwrap_or_default();
    records.iter().filter_map(|record| if let RData::A(a) = &record.rdata { Some(a.address.into()) } else { None }).collect()
}

fn refusal(question: &[u8], code: RCODE) -> Option<Vec<u8>> {
    let mut answer = Packet::parse(question).ok()?.into_reply();
    *answer.rcode_mut() = code;
    answer.build_bytes_vec().ok()
}

/// The host's are read each time, since they change with its networks.
fn servers(named: &[SocketAddr]) -> Vec<SocketAddr> {
    if !named.is_empty() {
        return named.to_vec();
    }
    let text = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let addresses = text.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok());
    addresses.map(|address| SocketAddr::new(address, 53)).collect()
}

async fn ask(server: SocketAddr, question: &[u8], is_tcp: bool) -> io::Result<Vec<u8>> {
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
