//! Opens the socket for one of the router's flows.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use router::protocol::{FlowKey, Protocol, Refusal};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, sockopt};
use tokio::net::{TcpStream, UnixDatagram, UnixStream};

use crate::gateway::{Gateway, GuestStream};
use crate::link::GuestId;
use crate::policy::Route;
use crate::proxy::{HttpProxy, ProxyError, Target};
use crate::{dns, upstream};

/// The router acknowledges a guest's keepalive probes itself, so the host probes the peer instead: after this much silence, and then
/// at this interval.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const HTTP_PORT: u16 = 80;

/// The socket of a flow.
pub(crate) struct Dialed {
    /// The end for the router.
    pub(crate) socket: OwnedFd,
    /// The work that serves the other end, if the node has that. It must end with the flow.
    pub(crate) service: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl From<OwnedFd> for Dialed {
    fn from(socket: OwnedFd) -> Self {
        Self { socket, service: None }
    }
}

/// Opens a socket on the route that the policy has chosen.
pub(crate) async fn dial(gateway: &Arc<Gateway>, guest: GuestId, key: FlowKey, route: Route) -> Result<Dialed, Refusal> {
    let dialed = match (route, key.protocol, &gateway.proxy) {
        (Route::Denied, ..) => return Err(Refusal::Denied),
        (Route::NameServer, Protocol::Udp, _) => name_server(Arc::clone(gateway), guest),
        (Route::NameServer, ..) => stream_pair(|own| dns::serve_stream(Arc::clone(gateway), guest, own)),
        (Route::Claims | Route::SecretProxy, ..) => {
            let permit = gateway.service(route).and_then(|service| service.try_reserve().ok()).ok_or(Refusal::Refused)?;
            stream_pair(|own| {
                permit.send(GuestStream { guest, destination: key.destination, stream: Box::new(own) });
                std::future::ready(())
            })
        }
        (Route::Internet(to), Protocol::Tcp, Some(proxy)) => {
            through_proxy(proxy, gateway.target_of(guest, to).ok_or(Refusal::Denied)?).await
        }
        (Route::Internet(to) | Route::Direct(to), Protocol::Tcp, _) => upstream::connect(to).await.and_then(for_router),
        (Route::Internet(to) | Route::Direct(to), protocol, _) => datagram_socket(protocol, to).map(Dialed::from),
    };

    dialed.map_err(|error| {
        tracing::debug!(?guest, destination = %key.destination, protocol = ?key.protocol, %error, "cannot open a guest's flow");
        match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Refusal::Refused,
            io::ErrorKind::TimedOut => Refusal::TimedOut,
            io::ErrorKind::PermissionDenied => Refusal::Denied,
            _ => Refusal::Unreachable,
        }
    })
}

async fn through_proxy(proxy: &HttpProxy, target: Target) -> io::Result<Dialed> {
    match (proxy.connect(&target).await, target) {
        (Ok(stream), _) => for_router(stream),
        // Many proxies allow tunnels only to port 443.
        (Err(ProxyError::Forbidden(_)), Target::Name(name, HTTP_PORT)) => {
            stream_pair(|own| proxy.clone().forward_requests(name, own))
        }
        (Err(error), target) => {
            proxy.warn(&target, &error);
            Err(error.into())
        }
    }
}

/// Creates a flow of datagrams to the node's DNS forwarder.
fn name_server(gateway: Arc<Gateway>, guest: GuestId) -> io::Result<Dialed> {
    let (own, routers) = UnixDatagram::pair()?;
    let service = async move {
        // An error means that the router has closed the flow.
        let _ = dns::serve_flow(&gateway, guest, &own).await;
    };
    Ok(Dialed { socket: routers.into_std()?.into(), service: Some(Box::pin(service)) })
}

/// Creates a connection to the node itself, and passes the node's end to `serve`.
pub(crate) fn stream_pair<F: Future<Output = ()> + Send + 'static>(serve: impl FnOnce(UnixStream) -> F) -> io::Result<Dialed> {
    let (own, routers) = UnixStream::pair()?;
    Ok(Dialed { socket: routers.into_std()?.into(), service: Some(Box::pin(serve(own))) })
}

fn for_router(stream: TcpStream) -> io::Result<Dialed> {
    let socket = OwnedFd::from(stream.into_std()?);
    // Closing the socket resets the connection, until the router has passed on the guest's FIN. So a peer never takes a truncated
    // stream for a whole one.
    sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    Ok(socket.into())
}

/// Creates a connected socket for UDP or for pings. The latter needs the node's group in `net.ipv4.ping_group_range`.
fn datagram_socket(protocol: Protocol, to: SocketAddrV4) -> io::Result<OwnedFd> {
    let protocol = if protocol == Protocol::Ping { ipproto::ICMP } else { ipproto::UDP };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, flags, Some(protocol))?;
    rustix::net::connect(&socket, &to)?;
    Ok(socket)
}
