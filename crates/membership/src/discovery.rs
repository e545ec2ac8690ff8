//! Finds the voters by their host names when the addresses in the log no longer reach them. DNS is not trusted: a voter is
//! recognized by its certificate.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use futures_util::future::join_all;
use identity::Role;
use pages::Client;

use crate::Membership;
use crate::carrier::ALPN_RAFT;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of addresses that are tried.
const ADDRESSES_MAX: usize = 32;

/// Returns the addresses of these names, and the error of the last one that does not resolve.
pub(crate) async fn resolve(names: &[NodeAddress]) -> (Vec<SocketAddr>, Option<String>) {
    let lookups = names.iter().cloned().map(|name| tokio::task::spawn_blocking(move || name.resolve()));
    let mut addresses = BTreeSet::new();
    let mut failure = None;
    for resolved in join_all(lookups).await.into_iter().flatten() {
        match resolved {
            Ok(found) => addresses.extend(found),
            Err(error) => failure = Some(error.to_string()),
        }
    }
    (addresses.into_iter().take(ADDRESSES_MAX).collect(), failure)
}

/// Looks for the voters at startup and whenever this node has no quorum, until the runtime shuts down.
pub(crate) async fn find_voters((member, client, names): (Arc<Membership>, Client, Vec<NodeAddress>)) {
    let identify = async |address: SocketAddr| {
        let link = client.way(&member.identity, ALPN_RAFT, address, None, true).ok()?;
        let peer = link.identify(member.timing.stretch(CONNECT_TIMEOUT)).await?;
        let is_other_voter = peer.role == Role::Voter && peer.node != member.node && member.trust.is_cluster_member(&peer);
        is_other_voter.then(|| member.consensus.add_address(peer.node, address))
    };
    loop {
        let (addresses, failure) = resolve(&names).await;
        if let Some(error) = failure {
            tracing::warn!(error, "cannot resolve --voters; will retry");
        }
        join_all(addresses.into_iter().map(&identify)).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
        // A read by every node would load the leader. A leader without a quorum looks for the voters itself.
        while member.consensus.hears_leader() || member.read().await.is_ok() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
