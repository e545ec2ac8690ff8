//! The leases of this node's machines. A machine that another node could take over runs only while that node renews its lease.
//!
//! A machine's *possible standbys* are the one in the log, and those that this node may have proposed since. A proposal can no
//! longer be committed once the machine's epoch has changed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use control::State;
use control::command::Command;
use futures_util::future::join_all;
use membership::peers::Call;
use membership::{LocalNode, Membership, OperationError};
use node::NodeError;
use node::registry::Machine;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use types::{Epoch, MachineId, NodeId};

use super::standby::{Action, StandbyRequest, lease_term};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time without a renewal after which machines look for another standby, and that after which they do without theirs.
const FAILING_AFTER: Duration = Duration::from_secs(2);
const DROP_AFTER: Duration = Duration::from_secs(4);
/// Time after its last failure at which a node is tried again as a standby.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Number of machines in one entry of the log.
const MACHINES_PER_ENTRY: usize = 4096;

/// The results of the renewals with one standby.
#[derive(Clone, Copy, Default)]
struct Contact {
    /// The end of the last lease.
    until: Option<Instant>,
    /// The beginning of the first and the end of the last attempt, if all have failed since.
    failures: Option<(Instant, Instant)>,
}

#[derive(Default)]
struct Table {
    contacts: HashMap<NodeId, Contact>,
    /// The standbys that may have been proposed for each machine, each with the epoch in its proposal.
    proposed: HashMap<MachineId, Vec<(NodeId, Epoch)>>,
}

impl Table {
    fn standbys(&self, state: &State, id: MachineId) -> BTreeSet<NodeId> {
        let epoch = state.owned.get(&id).map(|listed| listed.epoch);
        let proposed = self.proposed.get(&id).into_iter().flatten().filter(|(_, of)| Some(*of) == epoch);
        proposed.map(|(standby, _)| *standby).chain(state.standby_of(id)).collect()
    }
}

/// Renews the leases of this node's machines.
#[derive(derive_new::new)]
pub(super) struct Leases {
    local: Arc<LocalNode>,
    /// The state is read while this is locked, so it is never older than a grant or a proposal.
    #[new(default)]
    table: Mutex<Table>,
}

impl Leases {
    /// Returns the possible standbys of a machine.
    pub(super) fn standbys(&self, id: MachineId) -> BTreeSet<NodeId> {
        let table = self.table.lock();
        table.standbys(&self.local.stale_state(), id)
    }

    /// Returns whether a node has failed to renew leases for a while.
    pub(super) fn is_failing(&self, standby: NodeId) -> bool {
        self.has_failed_for(standby, FAILING_AFTER)
    }

    /// Asks a standby for a lease, unless it has granted one a moment ago.
    pub(super) async fn ensure(&self, member: &Membership, standby: NodeId) -> Result<(), OperationError> {
        let until = self.table.lock().contacts.get(&standby).and_then(|contact| contact.until);
        if until.is_some_and(|until| until > Instant::now() + lease_term(member) / 2) {
            return Ok(());
        }
        self.renew(member, standby).await
    }

    /// Asks a standby for a lease.
    pub(super) async fn renew(&self, member: &Membership, standby: NodeId) -> Result<(), OperationError> {
        let asked = Instant::now();
        let request =
            StandbyRequest { incarnation: listed_incarnation(member, &member.consensus.stale()), action: Action::Renew };
        let granted = member.call(standby, &Call::of(&request), member.timing.stretch(RENEWAL_TIMEOUT)).await;

        let mut table = self.table.lock();
        let contact = table.contacts.entry(standby).or_default();
        if granted.is_ok() {
            *contact = Contact { until: contact.until.max(Some(asked + lease_term(member))), failures: None };
        } else {
            let first = contact.failures.map_or(asked, |(first, _)| first);
            contact.failures = Some((first, Instant::now()));
        }
        Ok(granted?)
    }

    /// Makes a node a possible standby of running machines, before it is proposed as theirs with these epochs.
    ///
    /// # Errors
    /// Fails if a machine has ended or cannot be given a lease. Nothing may be proposed then.
    pub(super) fn fence(&self, standby: NodeId, machines: &[(MachineId, Epoch)]) -> Result<(), NodeError> {
        let mut table = self.table.lock();
        for (id, epoch) in machines {
            table.proposed.entry(*id).or_default().push((standby, *epoch));
        }

        let state = self.local.stale_state();
        let fenced = machines.iter().try_for_each(|(id, _)| self.apply(&table, &state, *id));
        drop(table);
        fenced.inspect_err(|_| self.unfence(standby, machines))
    }

    /// Takes back a call of [`Self::fence`] whose proposal was never sent, or was refused.
    pub(super) fn unfence(&self, standby: NodeId, machines: &[(MachineId, Epoch)]) {
        let mut table = self.table.lock();
        for (id, epoch) in machines {
            // An earlier proposal with an unknown outcome may have the same values.
            if let Some(proposed) = table.proposed.get_mut(id)
                && let Some(position) = proposed.iter().position(|other| *other == (standby, *epoch))
            {
                proposed.remove(position);
            }
        }
    }

    /// Renews the leases, and gives up the standbys that do not respond, until the runtime shuts down.
    pub(super) async fn run(self: Arc<Self>) {
        let Ok(member) = self.local.member() else { return };
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let by_standby = self.update_all();

            // A failure is recorded in the standby's contact.
            join_all(by_standby.keys().map(|standby| self.renew(member, *standby))).await;
            if !by_standby.is_empty() {
                self.update_all();
            }

            for (standby, machines) in by_standby {
                if self.has_failed_for(standby, DROP_AFTER) && member.consensus.leader().is_some() {
                    tokio::spawn(give_up(Arc::clone(member), standby, machines));
                }
            }
        }
    }

    /// Brings the leases of all machines up to date. Returns the other nodes that are possible standbys, with their machines.
    fn update_all(&self) -> BTreeMap<NodeId, Vec<(MachineId, Epoch)>> {
        let mut table = self.table.lock();
        let state = self.local.stale_state();
        table.proposed.retain(|id, proposed| {
            proposed.retain(|(_, epoch)| state.owned.get(id).is_some_and(|listed| listed.epoch == *epoch));
            !proposed.is_empty()
        });
        table.contacts.retain(|node, _| state.nodes.contains_key(node));

        let is_concerned = |machine: &Machine| {
            let id = machine.forked.id;
            machine.is_live()
                && (machine.lease.is_some() || state.protections.contains_key(&id) || table.proposed.contains_key(&id))
        };
        let ids = self.local.service().machines().select(|machine| is_concerned(machine).then_some(machine.forked.id));

        let mut by_standby: BTreeMap<NodeId, Vec<(MachineId, Epoch)>> = BTreeMap::new();
        for id in ids {
            // Once the machine belongs to another node, its lease runs out.
            if !is_mine(&state, id, self.local.id()) {
                continue;
            }

            if let Err(error) = self.apply(&table, &state, id) {
                tracing::debug!(machine = %id, %error, "cannot renew the lease of a machine");
            }
            for standby in table.standbys(&state, id).into_iter().filter(|standby| *standby != self.local.id()) {
                by_standby.entry(standby).or_default().push((id, state.owned[&id].epoch));
            }
        }
        by_standby
    }

    /// Lets a machine run for as long as all its possible standbys on other nodes have agreed to.
    fn apply(&self, table: &Table, state: &State, id: MachineId) -> Result<(), NodeError> {
        if !is_mine(state, id, self.local.id()) {
            return Ok(());
        }

        let others = table.standbys(state, id).into_iter().filter(|standby| *standby != self.local.id());
        let until = |standby| table.contacts.get(&standby).and_then(|contact| contact.until);
        let granted = others.map(until).min();

        // A lease is never shortened: a new standby waits for a whole term after it has first seen the machine.
        let extend = |current: Option<Instant>| granted.map(|granted| current.max(granted).unwrap_or_else(Instant::now));
        self.local.service().machines().change_lease(id, extend)
    }

    fn has_failed_for(&self, standby: NodeId, time: Duration) -> bool {
        let Ok(member) = self.local.member() else { return false };
        let failures = self.table.lock().contacts.get(&standby).and_then(|contact| contact.failures);
        failures.is_some_and(|(first, last)| last - first >= member.timing.stretch(time) && last.elapsed() < RETRY_DELAY)
    }
}

/// Returns whether a state lets a node run a machine.
pub(super) fn is_mine(state: &State, id: MachineId, node: NodeId) -> bool {
    state.owned.get(&id).and_then(|listed| listed.place.owner()).or_else(|| state.node_of(id)) == Some(node)
}

/// Returns this node's incarnation in a state. Its present one may be later, and would vouch for more than that state shows.
pub(super) fn listed_incarnation(member: &Membership, state: &State) -> u64 {
    state.nodes.get(&member.node()).map_or(0, |node| node.incarnation)
}

/// Takes a standby from its machines, so that they need no lease from it.
async fn give_up(member: Arc<Membership>, standby: NodeId, machines: Vec<(MachineId, Epoch)>) {
    for machines in machines.chunks(MACHINES_PER_ENTRY) {
        match member.propose_with(None, Command::Unprotect { node: member.node(), machines: machines.to_vec() }).await {
            Ok(_) => tracing::warn!(%standby, count = machines.len(), "machines have given up a standby that does not respond"),
            Err(error) => {
                return tracing::debug!(%standby, %error, "cannot give up a standby that does not respond; will retry");
            }
        }
    }
}
