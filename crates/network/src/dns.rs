//! Serves guests' DNS queries over datagrams and streams. The host's DNS servers are usually in networks that guests may not reach.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use router::dns::{NXDOMAIN, Query};
use tokio::net::{UdpSocket, UnixDatagram};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::gateway::{Gateway, Stream};
use crate::link::GuestId;
use crate::upstream;

/// Timeout for a guest's whole TCP connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after its last response for which a flow from the router stays open. Resolvers use a new port for each lookup.
const FLOW_TIMEOUT: Duration = Duration::from_secs(1);
const QUERY_BYTES_MAX: usize = 1232;

/// Receives one datagram from a guest with a tap, and responds to it in the background.
pub(crate) async fn serve_datagram(gateway: &Arc<Gateway>, socket: &Arc<UdpSocket>) -> io::Result<()> {
    let mut message = vec![0; QUERY_BYTES_MAX];
    let (len, from) = socket.recv_from(&mut message).await?;
    let IpAddr::V4(address) = from.ip() else { return Ok(()) };
    let guest = GuestId::Tap(address);
    let Some(slot) = gateway.query_slot(guest) else { return Ok(()) };

    let gateway = Arc::clone(gateway);
    let socket = Arc::clone(socket);
    tokio::spawn(async move {
        let _slot = slot;
        socket.send_to(&gateway.answer(guest, &message[..len], false).await?, from).await.ok()
    });
    Ok(())
}

/// Serves the datagrams of one of the router's flows, until it is idle.
pub(crate) async fn serve_flow(gateway: &Arc<Gateway>, guest: GuestId, socket: &UnixDatagram) -> io::Result<()> {
    let mut pending = JoinSet::new();
    let mut buffer = vec![0; QUERY_BYTES_MAX];
    loop {
        tokio::select! {
            biased;
            Some(finished) = pending.join_next() => {
                if let Ok(Some(response)) = finished {
                    let response: Vec<u8> = response;
                    socket.send(&response).await?;
                }
            }
            received = socket.recv(&mut buffer) => {
                let message = buffer[..received?].to_vec();
                let Some(slot) = gateway.query_slot(guest) else { continue };
                let gateway = Arc::clone(gateway);
                pending.spawn(async move {
                    let _slot = slot;
                    gateway.answer(guest, &message, false).await
                });
            }
            () = tokio::time::sleep(FLOW_TIMEOUT), if pending.is_empty() => return Ok(()),
        }
    }
}

/// Serves the queries of one connection.
pub(crate) async fn serve_stream(gateway: Arc<Gateway>, guest: GuestId, stream: impl Stream) {
    serve_member_stream(Some((gateway, guest)), no_members, stream).await;
}

fn no_members(_: &Query) -> Option<Vec<u8>> {
    None
}

/// Serves the queries of one connection, first from the names of `members`. Without a way out, all other names are unknown.
pub(crate) async fn serve_member_stream(
    way_out: Option<(Arc<Gateway>, GuestId)>,
    members: impl Fn(&Query) -> Option<Vec<u8>> + Send + Sync,
    mut stream: impl Stream,
) {
    let slot = way_out.as_ref().map(|(gateway, guest)| gateway.query_slot(*guest));
    if matches!(slot, Some(None)) {
        return;
    }

    let serving = async {
        while let Some(query) = Query::parse(&upstream::read(&mut stream).await?) {
            let response = match (members(&query), &way_out) {
                (Some(response), _) => Some(response),
                (None, Some((gateway, guest))) => gateway.answer(*guest, &query.message, true).await,
                (None, None) => Some(query.empty_response(NXDOMAIN)),
            };
            let Some(response) = response else { break };
            upstream::write(&mut stream, &response).await?;
        }
        io::Result::Ok(())
    };
    // The guest closes the connection when it has its responses, which ends the read with an error.
    let _ = timeout(CONNECTION_TIMEOUT, serving).await;
}
