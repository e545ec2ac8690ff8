//! Finds the sides of a diff or merge, and starts machines in which their files can be read.

use api::Caller;
use api::wire::{ForkAnswer, ForkSource, History, KillRequest, VolumeMount};
use control::State;
use control::catalog::names;
use node::history::Ancestor;
use node::settings::Record;
use node::view::fork_answer;
use node::{NodeError, ShortId};
use types::{FullName, MachineId, NodeId, Tenant};
use uuid::Uuid;

use super::checkpoints::find_checkpoint;
use super::peers::{HistoryRequest, history_in, inspection};
use crate::error::ClusterError;
use crate::member::Membership;
use crate::operations::fork::order;
use crate::operations::history_error::HistoryError;
use crate::operations::{OperationError, Operations};

/// A machine and its node.
pub(super) type Place = (MachineId, NodeId);

/// A side of a diff or merge.
pub(super) struct Side {
    /// The name for messages.
    pub(super) given: String,
    pub(super) tenant: Tenant,
    pub(super) files: Files,
    /// `None` for a template.
    pub(super) history: Option<History>,
}

/// Where the files of a side are.
#[derive(Clone)]
pub(super) enum Files {
    Machine(Place),
    Template(FullName),
    Ancestor(Ancestor),
}

impl Side {
    pub(super) fn of_machine(given: &str, (record, node): (Record, NodeId)) -> Self {
        let history = Some(history_in(&record));
        Self { given: given.to_owned(), tenant: record.tenant, files: Files::Machine((record.id, node)), history }
    }

    /// Returns the side for an earlier state of this one.
    pub(super) fn at(&self, ancestor: Ancestor) -> Self {
        Self { given: self.given.clone(), tenant: self.tenant.clone(), files: Files::Ancestor(ancestor), history: None }
    }
}

impl Operations {
    /// Resolves the name of a template, or else the ID of a machine or a checkpoint.
    pub(super) async fn find_side(&self, caller: &Caller, given: &str) -> Result<Side, OperationError> {
        let is_id = ShortId::parse(given).is_ok();
        let template = |name: FullName| Side {
            given: given.to_owned(),
            tenant: name.tenant.clone(),
            files: Files::Template(name),
            history: None,
        };
        let name = caller.name(given).ok();
        let is_stored =
            |name: &FullName| self.host().service().images().store().is_some_and(|store| store.entry(name).is_some());
        let is_named = |state: &State, name: &FullName| Membership::template(state, name).is_some() || is_stored(name);
        if let Some(name) = name.clone().filter(|name| is_named(&self.stale_state(), name)) {
            return Ok(template(name));
        }
        let mut unknown = OperationError::from(HistoryError::UnknownSide(format!("{given:.200}")));
        if is_id {
            match self.find_with_history(caller, given).await {
                Err(OperationError::Node(NodeError::UnknownMachine { .. })) => {}
                Err(silent @ OperationError::Cluster(ClusterError::MachineUnreachable { .. })) => unknown = silent,
                found => return Ok(Side::of_machine(given, found?)),
            }
        }
        let Ok(member) = self.member() else { return Err(unknown) };
        let state = member.read().await?;
        match (name.filter(|name| is_named(&state, name)), is_id.then(|| find_checkpoint(&state, caller, given))) {
            (Some(name), _) => Ok(template(name)),
            (None, None | Some(Err(OperationError::History(_)))) => Err(unknown),
            (None, Some(saved)) => {
                saved.map(|of| Side { history: Some(of.history), ..template(names::checkpoint(&of.tenant, of.view.id)) })
            }
        }
    }

    fn stale_state(&self) -> std::sync::Arc<State> {
        self.member().map(|member| member.consensus.stale()).unwrap_or_default()
    }

    /// Starts a machine with the files of a side. It has no network, and its processes are stopped. If it starts from a template or
    /// an image, it mounts `volumes`.
    pub(super) async fn inspect(&self, side: &Side, volumes: &[VolumeMount]) -> Result<Place, OperationError> {
        let template = match &side.files {
            Files::Machine((id, node)) if *node == self.node_id() => {
                return Ok((self.inspect_machine_here(*id).await?.id, *node));
            }
            Files::Machine((id, node)) => {
                let record = self.send_history_order(*node, &HistoryRequest::InspectMachine(*id)).await?;
                return Ok((record.ok_or_else(|| NodeError::UnknownMachine { id: id.to_string() })?.id, *node));
            }
            Files::Template(name) => name.clone(),
            Files::Ancestor(ancestor) => {
                if let Ancestor::State(state) = ancestor
                    && let Some(record) = self.inspect_state_here(side.tenant.clone(), *state).await?
                {
                    return Ok((record.id, self.node_id()));
                }
                match self.template_of_ancestor(&self.stale_state(), &side.tenant, *ancestor) {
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
        let (member, mut failure) = (self.member().map_err(|_| gone())?, None);
        for node in member.others() {
            match self.send_history_order(node, &HistoryRequest::Inspect(side.tenant.clone(), state)).await {
                Ok(Some(record)) => return Ok((record.id, node)),
                other => failure = other.err().or(failure),
            }
        }
        // The state may have been saved just now, by a move.
        match self.template_of_ancestor(&*member.read().await?, &side.tenant, ancestor) {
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
        let forked = self.execute(&self.own_caller(), &request).await?;
        let child = forked.children.first().ok_or(NodeError::Panicked)?;
        Ok((child.id, child.node.unwrap_or(self.node_id())))
    }

    /// Starts a machine from the state at a branch, if this node has it.
    pub(super) async fn inspect_state_here(&self, tenant: Tenant, state: Uuid) -> Result<Option<Record>, OperationError> {
        let forking = self.host().run_mutating(move |service| {
            service.with_state(&tenant, state, |image| {
                Ok(fork_answer(service, service.fork(&order(inspection(ForkSource::Image(image.to_string()), &tenant))?)?))
            })
        });
        forking.await?.map(|forked| self.record_of_child(&forked)).transpose()
    }

    pub(super) async fn inspect_machine_here(&self, id: MachineId) -> Result<Record, OperationError> {
        let order = order(inspection(ForkSource::Machine(id.to_string()), &self.known_here(id)?.tenant))?;
        self.record_of_child(&self.host().run_mutating(move |service| Ok(fork_answer(service, service.fork(&order)?))).await?)
    }

    fn record_of_child(&self, forked: &ForkAnswer) -> Result<Record, OperationError> {
        Ok(self.known_here(forked.children.first().ok_or(NodeError::Panicked)?.id)?.record())
    }

    /// Kills machines that this node has started for itself, and removes them from the lists if they are its own.
    pub(super) async fn discard(&self, machines: Vec<Place>) {
        for (id, node) in machines {
            let killed = if node == self.node_id() {
                self.run_unlimited(move |service| service.leave(id)).await.map(drop).map_err(OperationError::from)
            } else {
                self.kill(&self.own_caller(), false, KillRequest { ids: vec![id.to_string()], all: false }).await.map(drop)
            };
            killed.unwrap_or_else(|error| tracing::warn!(machine = %id, %error, "cannot kill a temporary machine"));
        }
    }
}
