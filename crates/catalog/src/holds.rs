//! Holds. A file is written before the log lists it, so in between it looks like one that was removed. A hold keeps it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use control::catalog::{File, Kind, names};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use types::{FullName, Guard, MachineId, Tenant};

/// Time for which a proposal that has timed out may still be on its way to the leader.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(30);

/// The files that a hold covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A new image. If it is a user's template and the log does not accept it, it stays on this node.
    New(FullName),
    /// A copy of an image from another node or the bucket.
    Copy(FullName),
    /// The images of this machine when it is paused, whose names depend on their content.
    Paused(MachineId),
    /// A tenant's volumes, whose names depend on their content.
    Volumes(Tenant),
}

/// Keeps files from being deleted, until it is dropped.
#[must_use = "the files are held only until this is dropped"]
pub struct Hold {
    holds: Arc<Holds>,
    id: u64,
    /// Time for which the hold outlasts this value.
    remaining: Duration,
}

#[derive(Default)]
pub(crate) struct Holds {
    table: Mutex<Table>,
    /// Locked from the last check of a file until its deletion, and while a hold begins.
    pub(crate) deleting: tokio::sync::Mutex<()>,
    /// Notified when a hold ends.
    pub(crate) ended: Notify,
}

#[derive(Default)]
struct Table {
    next_id: u64,
    /// Each hold's scope, and its end if that is a time.
    active: BTreeMap<u64, (Scope, Option<Instant>)>,
    watches: Vec<Weak<Mutex<Vec<Scope>>>>,
}

/// The holds that have been active at any time since its creation. A state that is read later lists every other file that has
/// been recorded.
pub(crate) struct Watch(Arc<Mutex<Vec<Scope>>>);

impl Scope {
    fn covers(&self, name: &FullName) -> bool {
        match self {
            Self::New(own) | Self::Copy(own) => own == name,
            Self::Paused(machine) => names::paused_machine(&name.name) == Some(*machine),
            Self::Volumes(tenant) => *tenant == name.tenant && Kind::of(&name.name) == Kind::Volume,
        }
    }
}

impl Hold {
    /// Lets the hold last for this long from now, or until [`Executor::end_hold`](crate::Executor::end_hold).
    pub fn keep_for(mut self, duration: Duration) {
        self.remaining = duration;
    }

    /// Awaits the proposal that records the held files, and ends the hold. If the proposal fails or is cancelled, it may still be
    /// committed, so the hold lasts a little longer.
    ///
    /// # Errors
    /// The proposal's error.
    pub async fn record<T, E>(mut self, proposal: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        self.remaining = IN_FLIGHT_TIMEOUT;
        proposal.await.inspect(|_| self.remaining = Duration::ZERO)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut table = self.holds.table.lock();
        if self.remaining.is_zero() {
            table.active.remove(&self.id);
            self.holds.ended.notify_one();
        } else {
            table.active.entry(self.id).and_modify(|(_, until)| *until = Some(Instant::now() + self.remaining));
        }
    }
}

impl Holds {
    pub(crate) async fn begin(self: &Arc<Self>, scope: Scope) -> Hold {
        let _no_deletion = self.deleting.lock().await;
        let mut table = self.table.lock();
        table.watches.iter().filter_map(Weak::upgrade).for_each(|watch| watch.lock().push(scope.clone()));
        table.next_id += 1;
        let id = table.next_id;
        table.active.insert(id, (scope, None));
        Hold { holds: Arc::clone(self), id, remaining: Duration::ZERO }
    }

    /// Ends the holds of this scope that only wait for their time.
    pub(crate) fn end(&self, scope: &Scope) {
        self.table.lock().active.retain(|_, (other, until)| other != scope || until.is_none());
        self.ended.notify_one();
    }

    /// Returns whether a name that is written now belongs to the cluster, whether or not the log accepts it.
    pub(crate) fn is_for_cluster(&self, name: &FullName) -> bool {
        let kind = Kind::of(&name.name);
        let claims = |scope: &Scope| scope.covers(name) && (kind != Kind::Template || matches!(scope, Scope::Copy(_)));
        // A volume's writer flushes without a hold: the log lists its file for as long as it has the lock.
        kind == Kind::Volume || self.table.lock().active.values().any(|(scope, _)| claims(scope))
    }

    pub(crate) fn watch(&self) -> Watch {
        let now = Instant::now();
        let mut table = self.table.lock();
        table.active.retain(|_, (_, until)| until.is_none_or(|until| until > now));
        let scopes = Arc::new(Mutex::new(table.active.values().map(|(scope, _)| scope.clone()).collect()));
        table.watches.retain(|watch| watch.strong_count() > 0);
        table.watches.push(Arc::downgrade(&scopes));
        Watch(scopes)
    }
}

impl Watch {
    pub(crate) fn covers(&self, file: &File) -> bool {
        Guard::Holds.stands() && matches!(file, File::Image(name) if self.0.lock().iter().any(|scope| scope.covers(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hold_outlasts_a_proposal_that_was_cancelled_but_not_one_that_succeeded() {
        let holds = Arc::<Holds>::default();
        let name = FullName::parse("app").unwrap();
        let is_held = || holds.watch().covers(&File::Image(name.clone()));
        let before = holds.watch();
        holds.begin(Scope::New(name.clone())).await.record(async { Ok::<(), ()>(()) }).await.unwrap();
        assert!(!is_held() && before.covers(&File::Image(name.clone())), "a watch remembers a hold that has ended");

        let unanswered = holds.begin(Scope::New(name.clone())).await.record(std::future::pending::<Result<(), ()>>());
        assert!(tokio::time::timeout(Duration::from_secs(3), unanswered).await.is_err() && is_held());
        tokio::time::sleep(IN_FLIGHT_TIMEOUT).await;
        assert!(!is_held());
    }
}
