//! Pools of workers: learners that join with one reusable token, and are removed once they have been lost for a while.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use types::{Digest, Name, NodeId};

use super::{State, Table};

/// Maximum number of pools.
pub const POOLS_MAX: usize = 1000;

/// The pools, and their workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pools {
    /// The pools whose tokens are valid.
    pub named: BTreeMap<Name, Pool>,
    /// The nodes that have joined with such a token. A removed one stays here, since it may register again.
    pub workers: Table<NodeId, Worker>,
}

/// A reusable join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Digest of the token's secret.
    pub token: Digest,
    /// Time without a heartbeat after which a lost worker is removed, in seconds.
    pub expires_after_s: u64,
}

/// A node that has joined with a reusable token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// Digest of the node's key. The node may repeat its request with that key.
    pub proven: Digest,
    /// See [`Pool::expires_after_s`].
    pub expires_after_s: u64,
    /// Whether the node was lost when it was last removed. It then registers again by itself if it returns.
    pub has_expired: bool,
}

/// A change to the pools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PoolStep {
    /// Adds a pool, or replaces its token.
    Put(Name, Pool),
    /// Revokes a pool's token. Its workers stay.
    Remove(Name),
    /// Admits a node under its own name, after a voter has verified that it knows a shared secret.
    Admit(NodeId, Name, Worker),
}

impl Pools {
    /// Returns the pool with this token.
    #[must_use]
    pub fn with_token(&self, token: Digest) -> Option<(&Name, Pool)> {
        self.named.iter().find(|(_, pool)| pool.token == token).map(|(name, pool)| (name, *pool))
    }
}

impl State {
    /// Returns whether a node has used a join token. It may not have registered yet.
    pub(crate) fn has_admitted(&self, node: NodeId) -> bool {
        self.pools.workers.contains_key(&node)
            || self.tokens.values().any(|token| token.used_by.is_some_and(|(by, _)| by == node))
    }
}

/// Returns the name of a pool's worker: the pool's name, and the last digits of the node's ID. `None` if that is too long.
#[must_use]
pub fn worker_name(pool: &Name, node: NodeId) -> Option<Name> {
    Name::parse(&format!("{pool}-{:08x}", node.as_uuid().as_u128() & 0xffff_ffff)).ok()
}
