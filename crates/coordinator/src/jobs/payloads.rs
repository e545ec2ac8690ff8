//! Finds the payloads of jobs, on whichever node they are, and spreads new ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use control::state::{JobSpec, Work};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::Method;
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use types::{Digest, NodeId};

use super::ASK_WITHIN;
use crate::error::ClusterError;
use crate::jobs::payload::{Payload, PayloadError};
use crate::member::Membership;
use crate::outputs::{Store, StoreError, blocking};

/// The path at which another node is asked for, or given, a payload; its digest follows.
pub const PAYLOADS: &str = "/v1/between/payloads/";
/// How long all nodes together may take to send a payload, after none did in that time: it may be large, and the link slow.
const GIVE_WITHIN: Duration = Duration::from_secs(60);
/// How long a payload that no node had is not asked for again.
const LOST_FOR: Duration = Duration::from_secs(5);
/// How many payloads are kept in memory.
const CACHED: usize = 4;

/// Why the payload of a job cannot be had.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum PayloadLost {
    #[error("no node that answers has what the job's tasks do ({0})")]
    Nowhere(Digest),
    #[error("what the job's tasks do is not understood: {0}")]
    Malformed(#[from] PayloadError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Payloads that were read recently, and those that are still in use: no payload is in memory twice.
#[derive(Default)]
struct Recent {
    /// The oldest first.
    kept: VecDeque<Arc<Payload>>,
    known: BTreeMap<Digest, Weak<Payload>>,
    /// Locks of payloads that are being read: many batches of a job want the same one at once.
    reading: BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>,
    lost: Option<(Digest, Instant)>,
}

impl Recent {
    fn get(&self, digest: Digest) -> Option<Arc<Payload>> {
        self.known.get(&digest)?.upgrade()
    }

    fn add(&mut self, digest: Digest, payload: &Arc<Payload>) {
        self.kept.push_back(Arc::clone(payload));
        if self.kept.len() > CACHED {
            self.kept.pop_front();
        }
        self.known.retain(|_, payload| payload.strong_count() > 0);
        self.known.insert(digest, Arc::downgrade(payload));
    }

    /// The lock to hold while reading this payload.
    fn turn(&mut self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        self.reading.retain(|_, turn| turn.strong_count() > 0);
        let turn = self.reading.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        self.reading.insert(digest, Arc::downgrade(&turn));
        turn
    }

    fn is_lost(&self, digest: Digest) -> bool {
        self.lost.is_some_and(|(lost, since)| lost == digest && since.elapsed() < LOST_FOR)
    }
}

/// The payloads of jobs, wherever they are kept.
#[derive(Clone)]
pub struct Payloads {
    store: Arc<Store>,
    member: Arc<Membership>,
    recent: Arc<Mutex<Recent>>,
}

impl Payloads {
    /// The payloads that this node can find.
    #[must_use]
    pub fn new(store: Arc<Store>, member: Arc<Membership>) -> Self {
        Self { store, member, recent: Arc::default() }
    }

    /// The payload of a job. It is fetched from another node if need be, and kept here.
    ///
    /// # Errors
    /// [`PayloadLost`].
    pub async fn of(&self, spec: &JobSpec) -> Result<Arc<Payload>, PayloadLost> {
        let digest = match &spec.work {
            Work::Here(bytes) => return Ok(Arc::new(Payload::decode(bytes)?)),
            Work::Kept(digest) => *digest,
        };
        if let Some(known) = self.recent().get(digest) {
            return Ok(known);
        }
        let turn = self.recent().turn(digest);
        let _one_at_a_time = turn.lock().await;
        if let Some(known) = self.recent().get(digest) {
            return Ok(known);
        }
        let bytes = match self.stored(digest).await? {
            Some(bytes) => bytes.into(),
            None if self.recent().is_lost(digest) => return Err(PayloadLost::Nowhere(digest)),
            None => match self.fetch(digest).await {
                Some(bytes) => bytes,
                None => {
                    self.recent().lost = Some((digest, Instant::now()));
                    return Err(PayloadLost::Nowhere(digest));
                }
            },
        };
        let payload = Arc::new(Payload::decode(&bytes)?);
        self.recent().add(digest, &payload);
        Ok(payload)
    }

    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock()
    }

    async fn stored(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        let store = Arc::clone(&self.store);
        blocking(move || store.payload(digest)).await
    }

    /// Fetches a payload from other nodes: from one after the other, and then, with more patience, from all at once that were
    /// too slow.
    async fn fetch(&self, digest: Digest) -> Option<Bytes> {
        let mut late = Vec::new();
        for node in self.member.others() {
            match tokio::time::timeout(ASK_WITHIN, self.given(node, digest)).await {
                Ok(Some(bytes)) => return Some(bytes),
                Ok(None) => {}
                Err(_) => late.push(node),
            }
        }
        let mut asks: FuturesUnordered<_> = late.into_iter().map(|node| self.given(node, digest)).collect();
        let first = async {
            while let Some(given) = asks.next().await {
                if given.is_some() {
                    return given;
                }
            }
            None
        };
        tokio::time::timeout(GIVE_WITHIN, first).await.ok().flatten()
    }

    /// Gets a payload from a node, checks its digest, and stores it here.
    async fn given(&self, node: NodeId, digest: Digest) -> Option<Bytes> {
        let path = format!("{PAYLOADS}{digest}");
        let asked = self.member.ask_node(node, None, Method::GET, &path, None);
        let (_, bytes) = asked.await.ok().filter(|(status, bytes)| status.is_success() && Digest::of(bytes) == digest)?;
        let (store, kept) = (Arc::clone(&self.store), bytes.clone());
        // If this node cannot store it, it is fetched again the next time.
        let kept = blocking(move || store.put_payload(&kept)).await;
        kept.map(drop).unwrap_or_else(|error| tracing::warn!(%error, "a payload is not kept"));
        Some(bytes)
    }

    /// Puts a payload on this node's disk and on those of others, until a majority of the voters has it.
    ///
    /// # Errors
    /// [`StoreError`] of this node, or [`ClusterError`] if no majority keeps it in time.
    pub async fn spread(&self, payload: Vec<u8>) -> Result<Digest, SpreadError> {
        let payload = Bytes::from(payload);
        let (store, here) = (Arc::clone(&self.store), payload.clone());
        let digest = blocking(move || store.put_payload(&here)).await?;
        let (own, voters) = (self.member.node(), self.member.consensus.voters());
        let mut have = usize::from(voters.contains(&own));
        // Nodes without a vote fetch it when they run its tasks.
        let asks = voters.iter().filter(|node| **node != own).map(|node| {
            let (member, payload, node) = (Arc::clone(&self.member), payload.clone(), *node);
            let path = format!("{PAYLOADS}{digest}");
            // Copies go on when nobody waits for them any more: the more nodes have the payload the better.
            tokio::spawn(async move {
                let asked = member.ask_node(node, None, Method::PUT, &path, Some(payload)).await;
                asked.is_ok_and(|(status, _)| status.is_success())
            })
        });
        let mut asks: FuturesUnordered<_> = asks.collect();
        let until = tokio::time::Instant::now() + SPREAD_WITHIN;
        while have <= voters.len() / 2 {
            match tokio::time::timeout_at(until, asks.next()).await {
                Ok(Some(kept)) => have += usize::from(kept.unwrap_or(false)),
                Ok(None) | Err(_) => return Err(SpreadError::NoMajority { have, voters: voters.len() }),
            }
        }
        Ok(digest)
    }
}

/// How long a payload may take to reach a majority.
const SPREAD_WITHIN: Duration = Duration::from_secs(30);

/// Why a payload was not stored by a majority.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum SpreadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{have} of {voters} voters keep what the job's tasks do, where a majority has to")]
    NoMajority { have: usize, voters: usize },
}

impl From<SpreadError> for ClusterError {
    fn from(error: SpreadError) -> Self {
        Self::NotKept(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_that_somebody_has_is_in_memory_once() {
        let payload = || {
            Arc::new(crate::jobs::payload::tests::payload(
                crate::jobs::payload::Work::Eval("1".into()),
                crate::jobs::payload::Inputs::Count(1),
            ))
        };
        let (mut recent, digest) = (Recent::default(), |number: usize| Digest::of(&number.to_le_bytes()));
        let held = payload();
        recent.add(digest(0), &held);
        (1..=CACHED + 1).for_each(|number| recent.add(digest(number), &payload()));
        assert!(Arc::ptr_eq(&recent.get(digest(0)).unwrap(), &held), "its job goes on");
        assert!(recent.get(digest(1)).is_none(), "nobody has it any more");
        drop(held);
        assert!(recent.get(digest(0)).is_none());
    }
}
