//! What users of each node see meanwhile: for how long they get no answer, and whether an answer is older than one that somebody
//! had before.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::client::Client;
use api::wire::ClusterAnswer;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, Host};

const ASK_EVERY: Duration = Duration::from_millis(100);
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// Asks each node all the time for what a majority agrees on, until it is dropped.
pub(crate) struct Watch {
    silences: Vec<Arc<Mutex<Silence>>>,
    seen: Arc<Seen>,
    _asking: JoinSet<()>,
}

/// What anybody has seen of the cluster's log.
#[derive(Default)]
struct Seen {
    /// How far it was in the newest answer.
    newest: AtomicU64,
    /// The first answer that was older than one that had come before it was asked for.
    older: Mutex<Option<String>>,
}

struct Silence {
    /// When the node has answered last.
    last: Instant,
    longest: Duration,
}

impl Watch {
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let mut asking = JoinSet::new();
        let seen = Arc::new(Seen::default());
        let watch = |host: &Host| {
            let silence = Arc::new(Mutex::new(Silence { last: Instant::now(), longest: Duration::ZERO }));
            asking.spawn(ask(host.name.clone(), host.client.clone(), Arc::clone(&silence), Arc::clone(&seen)));
            silence
        };
        let silences = cluster.hosts.iter().map(watch).collect();
        Self { silences, seen, _asking: asking }
    }

    /// An answer that lacked what an earlier one had, if there was any.
    pub(crate) fn older(&self) -> Option<String> {
        self.seen.older.lock().clone()
    }

    /// The longest time without an answer, of each node.
    pub(crate) fn silences(&self) -> Vec<Duration> {
        let longest = |silence: &Arc<Mutex<Silence>>| {
            let silence = silence.lock();
            silence.longest.max(silence.last.elapsed())
        };
        self.silences.iter().map(longest).collect()
    }
}

async fn ask(name: String, client: Client, silence: Arc<Mutex<Silence>>, seen: Arc<Seen>) {
    loop {
        let before = seen.newest.load(Ordering::SeqCst);
        let answer = timeout(ANSWER_WITHIN, client.get::<ClusterAnswer>("/v1/cluster")).await;
        if let Ok(Ok(answer)) = answer {
            seen.note(&name, before, answer.value.applied.unwrap_or(0));
            let mut silence = silence.lock();
            silence.longest = silence.longest.max(silence.last.elapsed());
            silence.last = Instant::now();
        }
        sleep(ASK_EVERY).await;
    }
}

impl Seen {
    /// Takes an answer to a question that was asked when the newest answer was at `before`.
    fn note(&self, name: &str, before: u64, applied: u64) {
        self.newest.fetch_max(applied, Ordering::SeqCst);
        if applied < before {
            let mut older = self.older.lock();
            older.get_or_insert_with(|| {
                format!("{name} answered with entry {applied} of the log after somebody had been shown entry {before}")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_may_be_as_old_as_its_question_and_no_older() {
        let seen = Seen::default();
        seen.note("a", 0, 7);
        // Asked before the other had answered.
        seen.note("b", 0, 5);
        assert_eq!(seen.older.lock().as_deref(), None);
        seen.note("b", 7, 6);
        seen.note("b", 7, 3);
        let older = seen.older.lock().clone().unwrap();
        assert!(older.contains("b answered with entry 6") && older.contains("entry 7"), "{older}");
    }
}
