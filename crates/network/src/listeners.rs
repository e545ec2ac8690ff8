//! Starts NAT for guests with taps, and accepts their traffic to the node's services, which the nftables table redirects to local
//! ports.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ipnet::Ipv4Net;
use rustix::net::sockopt;
use tokio::net::{TcpListener, UdpSocket};

use crate::dns;
use crate::gateway::{Gateway, GuestStream};
use crate::link::GuestId;
use crate::nat::{self, Nat, NatError, Ports, failed};
use crate::policy::{Policy, PolicySettings, Route};

/// Interval between checks that the node's table is loaded. Reloading the host's firewall removes the table, which cuts guests
/// off until it is restored.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failure to receive. Its likely cause is a lack of file descriptors, which passes.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Time after which a silent connection is probed, because its guest may have ended.
const KEEPALIVE: Duration = Duration::from_secs(30);

struct Listeners {
    dns_udp: Arc<UdpSocket>,
    dns_tcp: TcpListener,
    claims: TcpListener,
    secret_proxy: TcpListener,
}

/// Creates the tables, switches forwarding on, and serves guests until the runtime shuts down. Must be called within a Tokio
/// runtime.
pub(crate) fn start_nat(guests: Ipv4Net, settings: PolicySettings) -> Result<Arc<Gateway>, NatError> {
    let (listeners, ports) = Listeners::bind().map_err(failed("listening for guests"))?;
    let nat = Nat::start(guests, settings.clone(), ports)?;
    let gateway = Gateway::new(Policy { settings, taps: Some(guests) }, Some(nat), None);

    let weak = Arc::downgrade(&gateway);
    std::thread::Builder::new().name("nat".to_owned()).spawn(move || watch(&weak)).map_err(failed("starting a thread"))?;
    tokio::spawn(listeners.serve(Arc::clone(&gateway)));
    Ok(gateway)
}

fn watch(gateway: &Weak<Gateway>) {
    loop {
        std::thread::sleep(CHECK_INTERVAL);
        let Some(gateway) = gateway.upgrade() else { return };

        gateway.remove_where(|guest| matches!(guest, GuestId::Tap(address) if !nat::has_tap(address)));
        if let Some(Err(error)) = gateway.nat.as_ref().map(Nat::check) {
            tracing::error!(%error, remedy = error.remedy(), "updating the firewall rules for guests failed");
        }
    }
}

impl Listeners {
    fn bind() -> io::Result<(Self, Ports)> {
        let any = (Ipv4Addr::UNSPECIFIED, 0);
        let listen = || {
            let listener = std::net::TcpListener::bind(any)?;
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        };
        let udp = std::net::UdpSocket::bind(any)?;
        udp.set_nonblocking(true)?;

        let listeners = Self {
            dns_udp: Arc::new(UdpSocket::from_std(udp)?),
            dns_tcp: listen()?,
            claims: listen()?,
            secret_proxy: listen()?,
        };
        let ports = Ports {
            dns_udp: listeners.dns_udp.local_addr()?.port(),
            dns_tcp: listeners.dns_tcp.local_addr()?.port(),
            claims: listeners.claims.local_addr()?.port(),
            secret_proxy: listeners.secret_proxy.local_addr()?.port(),
        };
        Ok((listeners, ports))
    }

    async fn serve(self, gateway: Arc<Gateway>) {
        loop {
            let served = tokio::select! {
                served = dns::serve_datagram(&gateway, &self.dns_udp) => served,
                served = accept(&gateway, &self.dns_tcp, Route::NameServer) => served,
                served = accept(&gateway, &self.claims, Route::Claims) => served,
                served = accept(&gateway, &self.secret_proxy, Route::SecretProxy) => served,
            };
            if let Err(error) = served {
                tracing::warn!(%error, "receiving from a guest failed");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Accepts one connection, and passes it to its service.
async fn accept(gateway: &Arc<Gateway>, listener: &TcpListener, route: Route) -> io::Result<()> {
    let (stream, from) = listener.accept().await?;
    let IpAddr::V4(address) = from.ip() else { return Ok(()) };
    let guest = GuestId::Tap(address);
    if route == Route::NameServer {
        tokio::spawn(dns::serve_stream(Arc::clone(gateway), guest, stream));
        return Ok(());
    }

    let prepare = || {
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
        io::Result::Ok(sockopt::ip_original_dst(&stream)?)
    };
    // The connection is closed if the guest has already reset it, or the service is behind.
    if let (Ok(destination), Some(service)) = (prepare(), gateway.service(route)) {
        let _ = service.try_send(GuestStream { guest, destination, stream: Box::new(stream) });
    }
    Ok(())
}
