//! Names of machines. In a cluster, the log's table of [owned machines](crate::owners) keeps them unique. A node outside a cluster
//! has them only with its machines.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::rules::{BACKUP_MESSAGE, NAME_LABEL, is_machine_name, machine_name};
use api::{Caller, ErrorCode};
use control::State;
use control::catalog::Kind;
use control::state::Checkpoint;
use membership::{LocalNode, OperationError};
use node::NodeError;
use node::kept::KeptDisk;
use parking_lot::Mutex;
use storage::saved::SavedMachine;
use tokio::time::Instant;
use types::{Digest, FullName, MachineId, Name, Tenant};

use crate::owners::{Owners, name_taken};
use crate::resumed::INTERRUPTED_MESSAGE;

/// Time for which a fork waits while another has reserved its name, and the interval between its checks.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Keeps other requests to this node from taking a name, until it is dropped.
pub(crate) struct Reservation<'a> {
    names: &'a Names,
    name: FullName,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.names.reserved.lock().remove(&self.name);
    }
}

/// Resolves the names of machines.
#[derive(derive_new::new)]
pub struct Names {
    local: Arc<LocalNode>,
    owners: Arc<Owners>,
    #[new(default)]
    reserved: Mutex<HashSet<FullName>>,
}

impl Names {
    /// Returns the ID of the caller's running or paused machine of this name, or else of the one that has ended or was lost last,
    /// or else of one that a backup has brought back. Returns any text that is not a name unchanged.
    ///
    /// # Errors
    /// Fails if no machine has the name.
    pub async fn resolve(&self, caller: &Caller, given: &str) -> Result<String, OperationError> {
        if !is_machine_name(given) {
            return Ok(given.to_owned());
        }
        let unknown = || NodeError::UnknownMachine { id: given.to_owned() };
        let name = caller.name(given).map_err(|_| unknown())?;
        let listed_in = |state: &State| state.owned.named(&name.tenant, &name.name);

        // A machine that runs here cannot have lost its name, as long as this node is not lost itself.
        let mut state = self.local.stale_state();
        let runs_here = |id: MachineId| self.local.machine(id).is_ok_and(|machine| machine.is_live());
        if let Ok(member) = self.local.member()
            && !listed_in(&state).is_some_and(runs_here)
        {
            // The first registration after an upgrade lists the machines that an earlier release has paused.
            if listed_in(&state).is_none() {
                member.wait_for_registration().await;
            }
            state = member.read_or_stale().await;
        }

        let live = listed_in(&state).or_else(|| self.live_here(&name));
        let ended = || {
            let last = state.owned.last_ended(&name.tenant, &name.name).or_else(|| self.ended_here(&name))?;
            Some(unlisted_namesake(&state, &name, last).unwrap_or(last))
        };
        Ok(live.or_else(ended).or_else(|| restored_named(&state, &name)).ok_or_else(unknown)?.to_string())
    }

    /// Reserves a free name for a machine that is about to start. In a cluster, that machine's node must still claim it.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or without a quorum.
    pub(crate) async fn reserve(&self, tenant: &Tenant, text: &str) -> Result<Reservation<'_>, OperationError> {
        let name = checked(tenant, text)?;

        let began = Instant::now();
        while !self.reserved.lock().insert(name.clone()) {
            if began.elapsed() > CONTENTION_TIMEOUT {
                let message = format!("another request is starting a machine named {text}");
                return Err(OperationError::new(ErrorCode::NameTaken, message, "choose another name"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let reservation = Reservation { names: self, name };
        self.check_free(tenant, text).await?;
        Ok(reservation)
    }

    /// Checks that no running or paused machine has a name.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or without a quorum.
    pub async fn check_free(&self, tenant: &Tenant, text: &str) -> Result<(), OperationError> {
        let name = checked(tenant, text)?;
        if self.local.member().is_ok() {
            self.owners.check_name(tenant, &name.name, None).await?;
        }

        // In a cluster, this finds a child whose fork was cancelled before its claim.
        self.live_here(&name).map_or(Ok(()), |holder| Err(name_taken(&name.name, holder)))
    }

    /// Returns the machine of this name that this node runs, or has saved without the log.
    fn live_here(&self, name: &FullName) -> Option<MachineId> {
        let named = self.local.service().machines().named(name);
        let running = named.iter().find(|machine| machine.is_live() || machine.is_leaving());

        running.map(|machine| machine.forked.id).or_else(|| {
            let mut saved = SavedMachine::unrecorded(&self.local).into_iter().map(|saved| saved.record);
            saved
                .find(|record| record.tenant == name.tenant && record.name.as_ref() == Some(&name.name))
                .map(|record| record.id)
        })
    }

    fn ended_here(&self, name: &FullName) -> Option<MachineId> {
        let named = self.local.service().machines().named(name);
        let last = named.iter().filter_map(|machine| Some((machine.exit.as_ref()?.at, machine.forked.id))).max();

        // A restart empties the registry.
        last.map(|(_, id)| id).or_else(|| {
            let mut kept = KeptDisk::all(self.local.store());
            kept.retain(|kept| kept.record.tenant == name.tenant && kept.record.name.as_ref() == Some(&name.name));
            kept.iter().max_by_key(|kept| kept.ended_unix_ms).map(|kept| kept.record.id)
        })
    }
}

/// Validates the name of a new machine, which has no tenant in front.
fn checked(tenant: &Tenant, text: &str) -> Result<FullName, OperationError> {
    Name::parse(text).map_err(NodeError::from)?;
    machine_name(text, tenant).map_err(|error| OperationError::new(ErrorCode::BadName, error.to_string(), error.remedy()))
}

/// Returns the machine of this name that was running at the newest restored backup, or whose resume a crash has interrupted.
/// Only its checkpoint is in the cluster.
fn restored_named(state: &State, name: &FullName) -> Option<MachineId> {
    let newest = checkpoints_named(state, name).rfind(|checkpoint| {
        let encoded = checkpoint.history.expose();
        encoded.contains(BACKUP_MESSAGE) || encoded.contains(INTERRUPTED_MESSAGE)
    });
    newest?.machine
}

/// Returns a machine of this name that is younger than `ended`, and is known only by its checkpoints, because it was killed
/// while it was paused.
fn unlisted_namesake(state: &State, name: &FullName, ended: MachineId) -> Option<MachineId> {
    let machines = checkpoints_named(state, name).filter_map(|checkpoint| checkpoint.machine);
    machines.filter(|id| *id > ended && !state.owned.contains_key(id)).max()
}

/// Returns the checkpoints of the machines that had this name, oldest first.
fn checkpoints_named<'a>(state: &'a State, name: &'a FullName) -> impl DoubleEndedIterator<Item = &'a Arc<Checkpoint>> {
    let label = format!("\"{NAME_LABEL}\":\"{}\"", name.name);
    let own = state.histories.checkpoints.values().filter(|checkpoint| checkpoint.tenant == name.tenant);
    own.filter(move |checkpoint| checkpoint.history.expose().contains(&label))
}

/// Returns the name that a user has given to the template with this digest.
pub(crate) fn template_name(local: &LocalNode, tenant: &str, digest: Option<&str>) -> Option<String> {
    let (tenant, digest) = (tenant.parse::<Tenant>().ok()?, digest?.parse::<Digest>().ok()?);
    let mut names: Vec<Name> = local.stale_state().templates.names_of(&tenant, digest).cloned().collect();
    if names.is_empty() {
        names.extend(local.store().names_of(&tenant, digest).into_iter().map(|entry| entry.name.name));
    }
    let name = names.into_iter().filter(|name| Kind::of(name).is_template()).min_by_key(|name| name.as_str().len())?;
    Some(FullName { tenant, name }.to_string())
}
