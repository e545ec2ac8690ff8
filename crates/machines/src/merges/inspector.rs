//! Finds the sides of a diff or merge, and starts machines in which their files can be read.

use std::sync::Arc;

use api::Caller;
use api::wire::{ForkAnswer, ForkSource, History, KillRequest, VolumeMount};
use control::State;
use control::catalog::names;
use membership::{ClusterError, LocalNode, Membership, OperationError};
use node::history::Ancestor;
use node::settings::Record;
use node::view::fork_answer;
use node::{NodeError, ShortId};
use types::{FullName, MachineId, NodeId, Tenant};
use uuid::Uuid;

use crate::checkpoints::{Checkpoints, find_checkpoint};
use crate::error::HistoryError;
use crate::fork::{Forks, spec_of};
use crate::history::{Histories, HistoryRequest, history_in, inspection};
use crate::inventory::Machines;
use crate::locator::Locator;

/// A machine and its node.
pub(crate) type Place = (MachineId, NodeId);

/// A side of a diff or merge.
pub(crate) struct Side {
    /// The name for messages.
    pub(crate) given: String,
    pub(crate) tenant: Tenant,
    pub(crate) files: Files,
    /// `None` for a template.
    pub(crate) history: Option<History>,
}

/// Where the files of a side are.
#[derive(Clone)]
pub(crate) enum Files {
    Machine(Place),
    Template(FullName),
    Ancestor(Ancestor),
}

impl Side {
    pub(crate) fn of_machine(given: &str, (record, node): (Record, NodeId)) -> Self {
        let history = Some(history_in(&record));
        Self { given: given.to_owned(), tenant: record.tenant, files: Files::Machine((record.id, node)), history }
    }

    /// Returns the side for an earlier state of this one.
    pub(crate) fn at(&self, ancestor: Ancestor) -> Self {
        Self { given: self.given.clone(), tenant: self.tenant.clone(), files: Files::Ancestor(ancestor), history: None }
    }
}

/// Starts the temporary machines of diffs and merges.
#[derive(derive_new::new)]
pub struct Inspector {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) locator: Arc<Locator>,
    pub(crate) histories: Arc<Histories>,
    pub(crate) checkpoints: Arc<Checkpoints>,
    pub(crate) forks: Arc<Forks>,
    pub(crate) machines: Arc<Machines>,
}

impl Inspector {
    /// Resolves the name of a template, or else the name or ID of a machine, or the ID of a checkpoint.
    pub(crate) async fn find_side(&self, caller: &Caller, given: &str) -> Result<Side, OperationError> {
        let is_id = ShortId::parse(given).is_ok();
        let template = |name: FullName| Side {
            given: given.to_owned(),
            tenant: name.tenant.clone(),
            files: Files::Template(name),
            history: None,
        };
        let name = caller.name(given).ok();
        let is_stored = |name: &FullName| self.local.store().entry(name).is_some();
        let is_named = |state: &State, name: &FullName| Membership::template(state, name).is_some() || is_stored(name);
        if let Some(name) = name.clone().filter(|name| is_named(&self.local.stale_state(), name)) {
            return Ok(template(name));
        }
        let mut unknown = OperationError::from(HistoryError::UnknownSide(format!("{given:.200}")));
        if is_id || api::rules::is_machine_name(given) {
            match self.histories.find_with_history(caller, given).await {
                Err(OperationError::Node(NodeError::UnknownMachine { .. })) => {}
                Err(silent @ OperationError::Cluster(ClusterError::MachineUnreachable { .. })) => unknown = silent,
                found => return Ok(Side::of_machine(given, found?)),
            }
        }
        let Ok(member) = self.local.member() else { return Err(unknown) };
        let state = member.read().await?;
        match (name.filter(|name| is_named(&state, name)), is_id.then(|| find_checkpoint(&state, caller, given))) {
            (Some(name), _) => Ok(template(name)),
            (None, None) => Err(unknown),
            (None, Some(Err(error))) if error.api_code() == api::ErrorCode::UnknownCheckpoint => Err(unknown),
            (None, Some(saved)) => {
                saved.map(|of| Side { history: Some(of.history), ..template(names::checkpoint(&of.tenant, of.view.id)) })
            }
        }
    }

    /// Starts a machine with the files of a side. It has no network, and its processes are stopped. If it starts from a template or
    /// an image, it mounts `volumes`.
    pub(crate) async fn inspect(&self, side: &Side, volumes: &[VolumeMount]) -> Result<Place, OperationError> {
        let template = match &side.files {
            Files::Machine((id, node)) if *node == self.local.id() => {
                return Ok((self.inspect_machine_here(*id).await?.id, *node));
            }
            Files::Machine((id, node)) => {
                let record = self.histories.send_history_request(*node, &HistoryRequest::InspectMachine(*id)).await?;
                return Ok((record.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?.id, *node));
            }
            Files::Template(name) => name.clone(),
            Files::Ancestor(ancestor) => {
                if let Ancestor::State(state) = ancestor
                    && let Some(record) = self.inspect_state_here(side.tenant.clone(), *state).await?
                {
                    return Ok((record.id, self.local.id()));
                }
                match self.checkpoints.template_of_ancestor(&self.local.stale_state(), &side.tenant, *ancestor) {
                    Some(name) => name,
                    None => return self.inspect_unnamed(side, *ancestor, volumes).await,
                }
            }
        };
        self.inspect_source(ForkSource::Template(template.to_string()), &side.tenant, volumes).await
    }

    /// Like [`Self::inspect`], for an earlier state that this node knows no template of.
    async fn inspect_unnamed(&self, side: &Side, ancestor: Ancestor, volumes: &[VolumeMount]) -> Result<Place, OperationError> {
        let gone = || OperationError::from(HistoryError::AncestorGone(side.given.clone()));
        let state = match ancestor {
            Ancestor::State(state) => state,
            Ancestor::Image(digest) => {
                return match self.inspect_source(ForkSource::Image(digest.to_string()), &side.tenant, volumes).await {
                    Err(error) if error.api_code() == api::ErrorCode::UnknownImage => Err(gone()),
                    started => started,
                };
            }
        };
        let (member, mut failure) = (self.local.member().map_err(|_| gone())?, None);
        for node in member.others() {
            match self.histories.send_history_request(node, &HistoryRequest::Inspect(side.tenant.clone(), state)).await {
                Ok(Some(record)) => return Ok((record.id, node)),
                other => failure = other.err().or(failure),
            }
        }
        // The state may have been saved just now, by a move.
        match self.checkpoints.template_of_ancestor(&*member.read().await?, &side.tenant, ancestor) {
            Some(name) => self.inspect_source(ForkSource::Template(name.to_string()), &side.tenant, volumes).await,
            None => Err(failure.unwrap_or_else(gone)),
        }
    }

    async fn inspect_source(
        &self,
        from: ForkSource,
        tenant: &Tenant,
        volumes: &[VolumeMount],
    ) -> Result<Place, OperationError> {
        let mut request = inspection(from, tenant);
        request.terms.volumes = volumes.to_vec();
        let forked = self.forks.execute(&self.local.caller(), &request).await?;
        let child = forked.children.first().ok_or(NodeError::Panicked)?;
        Ok((child.id, child.node.unwrap_or(self.local.id())))
    }

    /// Starts a machine from the state at a branch, if this node has it.
    pub(crate) async fn inspect_state_here(&self, tenant: Tenant, state: Uuid) -> Result<Option<Record>, OperationError> {
        let forking = self.local.host().run_mutating(move |service| {
            service.with_state(&tenant, state, |image| {
                Ok(fork_answer(service, service.fork(&spec_of(inspection(ForkSource::Image(image.to_string()), &tenant))?)?))
            })
        });
        forking.await?.map(|forked| self.record_of_child(&forked)).transpose()
    }

    pub(crate) async fn inspect_machine_here(&self, id: MachineId) -> Result<Record, OperationError> {
        self.forks.volumes.check_copyable(&self.local.machine(id)?).await?;
        let spec = spec_of(inspection(ForkSource::Machine(id.to_string()), &self.local.machine(id)?.tenant))?;
        self.record_of_child(
            &self.local.host().run_mutating(move |service| Ok(fork_answer(service, service.fork(&spec)?))).await?,
        )
    }

    fn record_of_child(&self, forked: &ForkAnswer) -> Result<Record, OperationError> {
        Ok(self.local.machine(forked.children.first().ok_or(NodeError::Panicked)?.id)?.record())
    }

    /// Kills machines that this node has started for itself, and removes them from the lists if they are its own.
    pub(crate) async fn discard(&self, machines: Vec<Place>) {
        for (id, node) in machines {
            let killed = if node == self.local.id() {
                let guard = self.local.lock_machine(id).await;
                self.local.change_unlimited(&guard, node::Service::leave).await.map(drop).map_err(OperationError::from)
            } else {
                self.machines
                    .kill(&self.local.caller(), false, KillRequest { ids: vec![id.to_string()], all: false })
                    .await
                    .map(drop)
            };
            killed.unwrap_or_else(|error| tracing::warn!(machine = %id, %error, "cannot kill a temporary machine"));
        }
    }
}
