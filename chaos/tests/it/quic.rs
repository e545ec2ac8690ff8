//! QUIC delivers every byte unchanged through an impaired relay.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use chaos::relay::{Config, Impairment, Probability, Relay};
use quinn::{ClientConfig, Connection, Endpoint, ServerConfig};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use vm::harness::{count, held, seed};

use crate::support::DEADLINE;

#[test]
fn quic_brings_every_byte_through_a_bad_link() {
    let seed = seed();
    let chance = |chance| Probability::new(chance).unwrap();
    let bad = Impairment {
        delay: Duration::from_millis(2),
        jitter: Duration::from_millis(1),
        loss: chance(0.02),
        duplicate: chance(0.02),
        reorder: chance(0.02),
        corrupt: chance(0.02),
        ..Impairment::default()
    };
    let mut rng = fastrand::Rng::with_seed(seed);
    let length = usize::try_from(count(1 << 20, 16 << 20)).unwrap();
    let sent: Vec<u8> = (0..length).map(|_| rng.u8(..)).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (came, counters) = runtime.block_on(async {
        let (server, client) = endpoints();
        let config = Config { seed, to_upstream: bad, to_client: bad, ..Config::to(server.local_addr().unwrap()) };
        let relay = Relay::start(config).unwrap();
        let echo = tokio::spawn(async move {
            let connection = accepted(&server).await;
            let (mut response, mut request) = connection.accept_bi().await.unwrap();
            let bytes = request.read_to_end(usize::MAX).await.unwrap();
            response.write_all(&bytes).await.unwrap();
            response.finish().unwrap();
            connection.closed().await;
        });
        let exchange = async {
            let connection = client.connect(relay.address(), "server").unwrap().await.unwrap();
            let (mut request, mut response) = connection.open_bi().await.unwrap();
            request.write_all(&sent).await.unwrap();
            request.finish().unwrap();
            response.read_to_end(usize::MAX).await.unwrap()
        };
        let came = tokio::time::timeout(4 * DEADLINE, exchange).await.expect("timed out waiting for the echo");
        echo.abort();
        (came, relay.counters())
    });
    assert!(came == sent, "the echoed bytes differ");
    for tally in [counters.to_upstream, counters.to_client] {
        assert!(tally.lost > 0 && tally.corrupted > 0 && tally.duplicated > 0 && tally.reordered > 0, "{tally:?}");
    }
    held("bytes there and back through a bad link", length as u64);
}

/// Accepts a connection, skipping failed handshakes. If the client's first packet is corrupted, that handshake fails, and the
/// server sees the retransmission as a new connection.
async fn accepted(server: &Endpoint) -> Connection {
    loop {
        if let Ok(connection) = server.accept().await.unwrap().await {
            return connection;
        }
    }
}

fn endpoints() -> (Endpoint, Endpoint) {
    let identity = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
    let certificate = CertificateDer::from(identity.cert);
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let any = (Ipv4Addr::LOCALHOST, 0).into();
    let server = ServerConfig::with_single_cert(vec![certificate.clone()], key).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate).unwrap();
    let mut client = Endpoint::client(any).unwrap();
    client.set_default_client_config(ClientConfig::with_root_certificates(Arc::new(roots)).unwrap());
    (Endpoint::server(server, any).unwrap(), client)
}
