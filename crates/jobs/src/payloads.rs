//! Replicates the payloads of new jobs, and fetches and caches payloads from other nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use control::state::{JobSpec, Work};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use membership::{Membership, OperationError};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use types::{Digest, NodeId};

use crate::error::JobError;
use crate::outputs::{Store, StoreError, blocking};
use crate::payload::Payload;
use crate::payload::PayloadError;
use crate::{REQUEST_TIMEOUT, calls};

/// Timeout for fetching a payload in the second round, which retries the nodes that timed out in the first. It is long because
/// the payload may be large, and the link slow.
const SLOW_FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a payload is requested again after no node had it.
const NOT_FOUND_BACKOFF: Duration = Duration::from_secs(5);
/// How many payloads are kept in memory.
const CACHED: usize = 4;

/// Reason why a job's payload is unavailable.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "each message says what its fields are")]
pub enum PayloadUnavailable {
    #[error("the job's payload {0} was not found on any reachable node")]
    Nowhere(Digest),
    #[error("the job's payload is invalid: {0}")]
    Malformed(#[from] PayloadError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Cache of recently used payloads and of payloads still in use, so that no payload is in memory twice.
#[derive(Default)]
struct Cache {
    /// Recent payloads, oldest first.
    kept: VecDeque<Arc<Payload>>,
    known: BTreeMap<Digest, Weak<Payload>>,
    /// One lock for each payload that is being read, since many batches of a job may request the same payload at once.
    reading: BTreeMap<Digest, Weak<tokio::sync::Mutex<()>>>,
    lost: Option<(Digest, Instant)>,
}

impl Cache {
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

    /// Returns the lock to hold while reading this payload.
    fn read_lock(&mut self, digest: Digest) -> Arc<tokio::sync::Mutex<()>> {
        self.reading.retain(|_, read_lock| read_lock.strong_count() > 0);
        let read_lock = self.reading.get(&digest).and_then(Weak::upgrade).unwrap_or_default();
        self.reading.insert(digest, Arc::downgrade(&read_lock));
        read_lock
    }

    fn is_lost(&self, digest: Digest) -> bool {
        self.lost.is_some_and(|(lost, since)| lost == digest && since.elapsed() < NOT_FOUND_BACKOFF)
    }
}

/// Reads job payloads from this node's store or from other nodes, and replicates the payloads of new jobs.
#[derive(Clone)]
pub struct Payloads {
    store: Arc<Store>,
    member: Arc<Membership>,
    cache: Arc<Mutex<Cache>>,
}

impl Payloads {
    /// Creates a `Payloads` with an empty cache.
    #[must_use]
    pub fn new(store: Arc<Store>, member: Arc<Membership>) -> Self {
        Self { store, member, cache: Arc::default() }
    }

    /// Returns the payload of a job. If necessary, fetches it from another node and stores it here.
    ///
    /// # Errors
    /// Fails if no reachable node has the payload, if it is invalid, or if the local store cannot be read.
    pub async fn of(&self, spec: &JobSpec) -> Result<Arc<Payload>, PayloadUnavailable> {
        let digest = match &spec.work {
            Work::Here(bytes) => return Ok(Arc::new(Payload::decode(bytes)?)),
            Work::Kept(digest) => *digest,
        };
        if let Some(known) = self.cache().get(digest) {
            return Ok(known);
        }
        let read_lock = self.cache().read_lock(digest);
        let _one_at_a_time = read_lock.lock().await;
        if let Some(known) = self.cache().get(digest) {
            return Ok(known);
        }
        let bytes = match self.stored(digest).await? {
            Some(bytes) => bytes.into(),
            None if self.cache().is_lost(digest) => return Err(PayloadUnavailable::Nowhere(digest)),
            None => match self.fetch(digest).await {
                Some(bytes) => bytes,
                None => {
                    self.cache().lost = Some((digest, Instant::now()));
                    return Err(PayloadUnavailable::Nowhere(digest));
                }
            },
        };
        let payload = Arc::new(Payload::decode(&bytes)?);
        self.cache().add(digest, &payload);
        Ok(payload)
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }

    async fn stored(&self, digest: Digest) -> Result<Option<Vec<u8>>, StoreError> {
        let store = Arc::clone(&self.store);
        blocking(move || store.payload(digest)).await
    }

    /// Fetches a payload from other nodes. First tries one node at a time, beginning with the voters. Then retries all nodes that timed out, concurrently
    /// and with a longer timeout.
    async fn fetch(&self, digest: Digest) -> Option<Bytes> {
        let (mut late, mut others, voters) = (Vec::new(), self.member.others(), self.member.consensus.voters());
        others.sort_by_key(|node| !voters.contains(node));
        for node in others {
            match tokio::time::timeout(REQUEST_TIMEOUT, self.fetch_from(node, digest)).await {
                Ok(Some(bytes)) => return Some(bytes),
                Ok(None) => {}
                Err(_) => late.push(node),
            }
        }
        let mut requests: FuturesUnordered<_> = late.into_iter().map(|node| self.fetch_from(node, digest)).collect();
        while let Some(payload) = requests.next().await {
            if payload.is_some() {
                return payload;
            }
        }
        None
    }

    /// Gets a payload from a node, checks its digest, and stores it here.
    async fn fetch_from(&self, node: NodeId, digest: Digest) -> Option<Bytes> {
        let response = self.member.call(node, &calls::read_payload(digest), SLOW_FETCH_TIMEOUT).await;
        let bytes = response.ok().filter(|bytes| Digest::of(bytes) == digest)?;
        let (store, kept) = (Arc::clone(&self.store), bytes.clone());
        // Failing to store the payload is harmless: it is fetched again when it is next needed.
        let kept = blocking(move || store.put_payload(&kept)).await;
        kept.map(drop).unwrap_or_else(|error| tracing::warn!(%error, "cannot store a fetched payload"));
        Some(bytes)
    }

    /// Stores a payload on this node and sends it to the voters. Returns once a majority of them has it.
    ///
    /// # Errors
    /// Fails if this node cannot store the payload, or if no majority stores it in time.
    pub fn spread(&self, payload: Vec<u8>) -> BoxFuture<'_, Result<Digest, OperationError>> {
        Box::pin(async move {
            let payload = Bytes::from(payload);
            let (store, here) = (Arc::clone(&self.store), payload.clone());
            let digest = blocking(move || store.put_payload(&here)).await?;
            let (own, voters) = (self.member.node(), self.member.consensus.voters());
            let mut have = usize::from(voters.contains(&own));
            // Send the payload only to voters. Learners fetch the payload when they run one of the job's tasks.
            let requests = voters.iter().filter(|node| **node != own).map(|node| {
                let (member, payload, node) = (Arc::clone(&self.member), payload.clone(), *node);
                // Send in a background task, so that the remaining transfers continue after a majority of voters has the
                // payload.
                tokio::spawn(
                    async move { member.call(node, &calls::store_payload(digest, payload), Duration::MAX).await.is_ok() },
                )
            });
            let mut requests: FuturesUnordered<_> = requests.collect();
            let until = tokio::time::Instant::now() + REPLICATION_TIMEOUT;
            while have <= voters.len() / 2 {
                match tokio::time::timeout_at(until, requests.next()).await {
                    Ok(Some(kept)) => have += usize::from(kept.unwrap_or(false)),
                    Ok(None) | Err(_) => return Err(JobError::JobNotStored { have, voters: voters.len() }.into()),
                }
            }
            Ok(digest)
        })
    }
}

/// Timeout for a majority of the voters to store a payload.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_in_use_is_in_memory_once() {
        let payload = || {
            Arc::new(crate::payload::tests::payload(crate::payload::Work::Eval("1".into()), crate::payload::Inputs::Count(1)))
        };
        let (mut cache, digest) = (Cache::default(), |number: usize| Digest::of(&number.to_le_bytes()));
        let held = payload();
        cache.add(digest(0), &held);
        (1..=CACHED + 1).for_each(|number| cache.add(digest(number), &payload()));
        assert!(Arc::ptr_eq(&cache.get(digest(0)).unwrap(), &held), "a payload in use stays cached");
        assert!(cache.get(digest(1)).is_none(), "an unused payload is evicted");
        drop(held);
        assert!(cache.get(digest(0)).is_none());
    }
}
