//! Stores outputs safely: on this node's disk and on another node's. Only then is a task reported as ended. If its output
//! cannot be stored, it has not ended: it runs again, or ends `OUTPUT_LOST`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use control::command::Kept;
use control::state::{Life, Outcome};
use hyper::Method;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use types::{Guard, NodeId, Reason};

use crate::member::Membership;
use crate::outputs::{Record, Store, Try};

/// A batch for another node is full at this many outputs or bytes; it still fits into a message if its last output is large.
const BATCH: usize = 2000;
const BATCH_BYTES: usize = 16 << 20;
/// How many KiB of outputs may wait to be stored. Tasks that end beyond that wait, and count as running.
const WAITING_KIB: usize = 256 << 10;
/// Messages under way at once.
const MESSAGES: usize = 4;
/// How long to wait for more outputs that can go with the first.
const GATHER: Duration = Duration::from_millis(20);
/// How long another node may take to store a batch, and the time added for each MiB: links are slow, and shared by batches.
const COPY_WITHIN: Duration = Duration::from_secs(5);
const COPY_A_MIB_WITHIN: Duration = Duration::from_secs(1);
/// How long to look for a node that stores a copy.
const COPIED_WITHIN: Duration = Duration::from_secs(30);
const TRY_EVERY: Duration = Duration::from_millis(500);
/// The most bytes of a message with outputs.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// The path at which nodes accept outputs of others.
pub const PATH: &str = "/v1/between/outputs";

/// A task that has run, or could not.
pub struct Finished {
    /// The task, and which try of it.
    pub of: Try,
    /// Its outcome and output.
    pub record: Record,
}

/// Outputs that one node has another one store.
#[derive(Serialize, Deserialize)]
pub struct Copies {
    /// Outputs of the node that sends them.
    pub records: Vec<(Try, Record)>,
}

impl Copies {
    /// Decodes what another node sends, which can only be its own outputs.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn decode(bytes: &[u8], from: NodeId) -> Result<Self, String> {
        let copies: Self = match postcard::take_from_bytes(bytes) {
            Ok((copies, [])) => copies,
            Ok(_) => return Err("bytes after their end".to_owned()),
            Err(error) => return Err(error.to_string()),
        };
        match copies.records.iter().find(|(of, _)| of.node != from) {
            Some((of, _)) => Err(format!("an output of node {}", of.node)),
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
pub type OnStored = Box<dyn Fn(&[(Try, Outcome)], Kept) + Send + Sync>;

struct Keeping {
    store: Arc<Store>,
    member: Arc<Membership>,
    on_stored: OnStored,
}

impl Keeper {
    /// Starts storing. Must be called within a Tokio runtime.
    #[must_use]
    pub fn start(store: Arc<Store>, member: Arc<Membership>, on_stored: OnStored) -> Self {
        let (finished, coming) = mpsc::unbounded_channel();
        let keeping = Arc::new(Keeping { store, member, on_stored });
        tokio::spawn(keeping.run(coming));
        Self { finished, room: Arc::new(Semaphore::new(WAITING_KIB)) }
    }

    /// Queues the output of a task, once there is room for it. The task's end is reported when its output is stored.
    pub async fn keep(&self, finished: Finished) {
        let kib = u32::try_from(finished.record.bytes().div_ceil(1024).min(WAITING_KIB)).expect("some thousands");
        let room = Arc::clone(&self.room).acquire_many_owned(kib).await.expect("never closed");
        if self.finished.send((finished, room)).is_err() {
            tracing::debug!("nobody keeps outputs any more");
        }
    }
}

impl Keeping {
    async fn run(self: Arc<Self>, mut coming: mpsc::UnboundedReceiver<(Finished, OwnedSemaphorePermit)>) {
        let messages = Arc::new(Semaphore::new(MESSAGES));
        while let Some((first, mut rooms)) = coming.recv().await {
            let turn = Arc::clone(&messages).acquire_owned().await.expect("never closed");
            tokio::time::sleep(GATHER).await;
            let mut bytes = first.record.bytes();
            let mut batch = vec![(first.of, first.record)];
            while batch.len() < BATCH && bytes < BATCH_BYTES {
                let Ok((Finished { of, record }, room)) = coming.try_recv() else { break };
                rooms.merge(room);
                bytes += record.bytes();
                batch.push((of, record));
            }
            let keeping = Arc::clone(&self);
            tokio::spawn(async move {
                keeping.keep(batch).await;
                drop((turn, rooms));
            });
        }
    }

    async fn keep(&self, batch: Vec<(Try, Record)>) {
        let ended: Vec<(Try, Outcome)> = batch.iter().map(|(of, record)| (*of, record.outcome)).collect();
        let without: Vec<(Try, Outcome)> = batch.iter().map(|(of, record)| (*of, lost(record))).collect();
        let (ended, kept) = match self.kept(batch).await {
            Ok(kept) => (ended, kept),
            Err(detail) => {
                tracing::error!(detail, tasks = ended.len(), "outputs of tasks cannot be kept: they run again");
                (without, Kept::Nowhere)
            }
        };
        (self.on_stored)(&ended, kept);
    }

    /// Stores a batch here and on another node, and returns where it is.
    async fn kept(&self, batch: Vec<(Try, Record)>) -> Result<Kept, String> {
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
        let until = Instant::now() + COPIED_WITHIN;
        let mut last = String::new();
        loop {
            let others = self.others();
            let message = {
                // Nobody stores outputs of a job that was forgotten meanwhile. The rest of the batch must not wait for them.
                let state = self.member.consensus.stale();
                copies.records.retain(|(of, _)| state.jobs.contains_key(&of.job));
                if others.is_empty() || copies.records.is_empty() {
                    return Ok(Kept::Here);
                }
                Bytes::from(postcard::to_stdvec(&copies).expect("plain data"))
            };
            for other in others {
                match self.copied(other, &message).await {
                    Ok(()) => return Ok(Kept::HereAnd(other)),
                    Err(error) => last = error,
                }
            }
            if Instant::now() >= until {
                return Err(format!("no other node keeps a copy: {last}"));
            }
            tokio::time::sleep(TRY_EVERY).await;
        }
    }

    /// The nodes that may keep a copy, reachable ones first; each node begins with a different one. Empty if this node is
    /// alone.
    fn others(&self) -> Vec<NodeId> {
        let state = self.member.consensus.stale();
        let own = self.member.node();
        let mut others: Vec<_> = state.nodes.iter().filter(|(id, node)| **id != own && node.life != Life::Lost).collect();
        others.sort_by_key(|(id, node)| (node.life != Life::Up, node.is_draining, **id < own, **id));
        others.into_iter().map(|(id, _)| *id).collect()
    }

    async fn copied(&self, other: NodeId, message: &Bytes) -> Result<(), String> {
        let asked = self.member.ask_node(other, None, Method::PUT, PATH, Some(message.clone()));
        let within = COPY_WITHIN + COPY_A_MIB_WITHIN * u32::try_from(message.len() >> 20).expect("some tens");
        match tokio::time::timeout(within, asked).await {
            Ok(Ok((status, _))) if status.is_success() => Ok(()),
            Ok(Ok((status, bytes))) => Err(format!("node {other} answers {status}: {}", String::from_utf8_lossy(&bytes))),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("node {other} does not answer within {within:?}")),
        }
    }
}

/// The outcome of a task whose output could not be stored. One that never ran had no output, and one that is tried again for
/// its own reason keeps that reason.
fn lost(record: &Record) -> Outcome {
    match record.outcome {
        failed @ Outcome::Failed(_) if record.machine.is_none() || failed.may_be_tried_again() => failed,
        Outcome::Failed(_) | Outcome::Exited(_) => Outcome::Failed(Reason::OutputLost),
    }
}

#[cfg(test)]
mod tests {
    use types::MachineId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn what_has_run_and_is_kept_nowhere_is_not_passed_off_as_ended() {
        let ended = |outcome, has_run: bool| {
            let machine = has_run.then(|| MachineId::from_uuid(Uuid::from_u128(1)));
            lost(&Record { machine, ..Record::ended(outcome, None, 0, 0) })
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
