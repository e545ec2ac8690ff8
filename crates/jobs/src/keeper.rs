//! Stores task outputs durably, on this node and on a second node. Only then is a task reported as ended. If its output cannot
//! be stored, the task runs again or fails with `OUTPUT_LOST`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use control::command::Kept;
use control::place::ZONE;
use control::state::{Life, Outcome};
use membership::Membership;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use types::{Guard, NodeId, Reason};

use crate::calls;
use crate::outputs::{Attempt, Record, Store};

/// A batch is full at `BATCH` outputs or `BATCH_BYTES` bytes. These limits leave room in the message for a large last output.
const BATCH: usize = 2000;
const BATCH_BYTES: usize = 16 << 20;
/// Limit on the total size of the task outputs that wait to be stored, in KiB. While the limit is reached, finished tasks wait
/// and still count as running.
const WAITING_KIB: usize = 256 << 10;
/// Maximum number of batches of outputs that are being stored at the same time.
const BATCHES_IN_FLIGHT: usize = 4;
/// How long to wait for more outputs after the first output of a batch arrives.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Base timeout for another node to store a batch. Each MiB adds `COPY_TIMEOUT_PER_MIB`, because links can be slow and several
/// batches share them.
const COPY_TIMEOUT: Duration = Duration::from_secs(5);
const COPY_TIMEOUT_PER_MIB: Duration = Duration::from_secs(1);
/// Timeout for finding a node that stores a copy.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a message with outputs.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A task that has run, or has failed to start.
pub struct Finished {
    /// The task and attempt.
    pub of: Attempt,
    /// The outcome and output.
    pub record: Record,
}

/// Task outputs that a node sends to a second node, which stores them as a backup.
#[derive(Serialize, Deserialize)]
pub struct Copies {
    /// Outputs of tasks that ran on the sending node.
    pub records: Vec<(Attempt, Record)>,
}

impl Copies {
    /// Decodes copies from node `from`, which may only send its own outputs.
    ///
    /// # Errors
    /// Fails if the message is malformed, or has an output of another node.
    pub fn decode(bytes: &[u8], from: NodeId) -> Result<Self, String> {
        let copies: Self = match postcard::take_from_bytes(bytes) {
            Ok((copies, [])) => copies,
            Ok(_) => return Err("the message with task outputs has extra bytes at its end".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        match copies.records.iter().find(|(of, _)| of.node != from) {
            Some((of, _)) => Err(format!("the message has a task output of node {}, which is not the sender", of.node)),
            None => Ok(copies),
        }
    }
}

/// Stores the outputs of tasks that have ended.
#[derive(Clone)]
pub struct Keeper {
    finished: mpsc::UnboundedSender<(Finished, OwnedSemaphorePermit)>,
    room: Arc<Semaphore>,
}

/// Callback with the outcomes of a batch of tasks, and where their outputs are stored.
pub type OnStored = Box<dyn Fn(&[(Attempt, Outcome)], Kept) + Send + Sync>;

struct Writer {
    store: Arc<Store>,
    member: Arc<Membership>,
    on_stored: OnStored,
}

impl Keeper {
    /// Starts the background task that stores outputs. Must be called within a Tokio runtime.
    #[must_use]
    pub fn start(store: Arc<Store>, member: Arc<Membership>, on_stored: OnStored) -> Self {
        let (finished, queue) = mpsc::unbounded_channel();
        let writer = Arc::new(Writer { store, member, on_stored });
        tokio::spawn(writer.run(queue));
        Self { finished, room: Arc::new(Semaphore::new(WAITING_KIB)) }
    }

    /// Queues a task's output for storage, waiting if the queue is full. The task is reported as ended once its output is
    /// stored.
    pub async fn keep(&self, finished: Finished) {
        let kib = u32::try_from(finished.record.bytes().div_ceil(1024).min(WAITING_KIB)).expect("WAITING_KIB fits in u32");
        let room = Arc::clone(&self.room).acquire_many_owned(kib).await.expect("the semaphore is never closed");
        if self.finished.send((finished, room)).is_err() {
            tracing::debug!("dropping a task output: the keeper has stopped");
        }
    }
}

impl Writer {
    async fn run(self: Arc<Self>, mut queue: mpsc::UnboundedReceiver<(Finished, OwnedSemaphorePermit)>) {
        let messages = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT));
        while let Some((first, mut rooms)) = queue.recv().await {
            let permit = Arc::clone(&messages).acquire_owned().await.expect("the semaphore is never closed");
            tokio::time::sleep(BATCH_DELAY).await;
            let mut bytes = first.record.bytes();
            let mut batch = vec![(first.of, first.record)];
            while batch.len() < BATCH && bytes < BATCH_BYTES {
                let Ok((Finished { of, record }, room)) = queue.try_recv() else { break };
                rooms.merge(room);
                bytes += record.bytes();
                batch.push((of, record));
            }
            let writer = Arc::clone(&self);
            tokio::spawn(async move {
                writer.keep(batch).await;
                drop((permit, rooms));
            });
        }
    }

    async fn keep(&self, batch: Vec<(Attempt, Record)>) {
        let ended: Vec<(Attempt, Outcome)> = batch.iter().map(|(of, record)| (*of, record.outcome)).collect();
        let without: Vec<(Attempt, Outcome)> = batch.iter().map(|(of, record)| (*of, outcome_without_output(record))).collect();
        let (ended, kept) = match self.kept(batch).await {
            Ok(kept) => (ended, kept),
            Err(detail) => {
                tracing::error!(detail, tasks = ended.len(), "cannot store task outputs: the tasks will run again");
                (without, Kept::Nowhere)
            }
        };
        (self.on_stored)(&ended, kept);
    }

    /// Stores a batch of outputs on this node and on a second node, and returns which nodes have it.
    async fn kept(&self, batch: Vec<(Attempt, Record)>) -> Result<Kept, String> {
        let (store, copies) = (Arc::clone(&self.store), Copies { records: batch });
        let here = tokio::task::spawn_blocking(move || {
            let put = store.put(&copies.records);
            (put, copies)
        });
        let (here, mut copies) = here.await.map_err(|error| error.to_string())?;
        here.map_err(|error| format!("{error}; {}", error.remedy()))?;
        if !Guard::Copies.stands() {
            return Ok(Kept::Here);
        }
        let until = Instant::now() + REPLICATION_TIMEOUT;
        let mut last = String::new();
        loop {
            let others = self.others();
            let message = {
                // Leave out the outputs of removed jobs. No node accepts them, so they would block the rest of the batch.
                let state = self.member.consensus.stale();
                copies.records.retain(|(of, _)| state.jobs.contains_key(&of.job));
                if others.is_empty() || copies.records.is_empty() {
                    return Ok(Kept::Here);
                }
                Bytes::from(postcard::to_vec(&copies).expect("serialization cannot fail"))
            };
            for other in others {
                match self.send_copy(other, &message).await {
                    Ok(()) => return Ok(Kept::HereAnd(other)),
                    Err(error) => last = error,
                }
            }
            if Instant::now() >= until {
                return Err(format!("cannot store a copy on another node: {last}"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the nodes that may store a copy, reachable ones and other zones first. The order depends on this node's ID, to
    /// spread the load. The list is empty in a single-node cluster.
    fn others(&self) -> Vec<NodeId> {
        let state = self.member.consensus.stale();
        let own = self.member.node();
        let mut others: Vec<_> = state.nodes.iter().filter(|(id, node)| **id != own && node.life != Life::Lost).collect();
        let zone = state.nodes.get(&own).and_then(|node| node.facts.labels.get(ZONE));
        others.sort_by_key(|(id, node)| {
            (
                node.life != Life::Up,
                node.is_draining || node.is_stopping(),
                node.facts.labels.get(ZONE) == zone,
                **id < own,
                **id,
            )
        });
        others.into_iter().map(|(id, _)| *id).collect()
    }

    async fn send_copy(&self, other: NodeId, message: &Bytes) -> Result<(), String> {
        let timeout =
            COPY_TIMEOUT + COPY_TIMEOUT_PER_MIB * u32::try_from(message.len() >> 20).expect("the size in MiB fits in u32");
        let sent = self.member.call(other, &calls::store_outputs(message.clone()), timeout).await;
        sent.map_err(|error| if error.status().is_some() { format!("node {other}: {error}") } else { error.to_string() })
    }
}

/// Returns the outcome of a task whose output could not be stored. A task that never ran, or that is retried for another reason
/// anyway, keeps its original reason.
fn outcome_without_output(record: &Record) -> Outcome {
    match record.outcome {
        failed @ Outcome::Failed(_) if record.machine.is_none() || failed.is_retryable() => failed,
        Outcome::Failed(_) | Outcome::Exited(_) => Outcome::Failed(Reason::OutputLost),
    }
}

#[cfg(test)]
mod tests {
    use types::MachineId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn task_whose_output_is_not_stored_fails() {
        let ended = |outcome, has_run: bool| {
            let machine = has_run.then(|| MachineId::from_uuid(Uuid::from_u128(1)));
            outcome_without_output(&Record { machine, ..Record::ended(outcome, None, 0, 0) })
        };
        let output_lost = Outcome::Failed(Reason::OutputLost);
        assert_eq!(ended(Outcome::Exited(0), true), output_lost);
        assert_eq!(ended(Outcome::Failed(Reason::Oom), true), output_lost);
        for own in [Reason::ForkFailed, Reason::WorkerCrashed] {
            assert_eq!(ended(Outcome::Failed(own), false), Outcome::Failed(own));
        }
        assert_eq!(ended(Outcome::Failed(Reason::WorkerCrashed), true), Outcome::Failed(Reason::WorkerCrashed));
    }
}
