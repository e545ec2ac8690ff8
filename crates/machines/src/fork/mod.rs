//! Fork and branch: starts children on this node, on a node that the user names, or wherever the cluster has room.
//!
//! | file | contents |
//! |---|---|
//! | this one | entry points, with their permission and limit checks |
//! | `inherit` | adds a parent's limits to the request for a branch |
//! | `labels` | refuses reserved labels, and encodes names and purposes for other nodes |
//! | `route` | decides where a fork runs; no I/O, no clock |
//! | `execute` | carries a route out, and routes again if it started nothing |
//! | `nat` | prefers nodes with NAT for machines that need the internet |
//! | `together` | keeps the members of private networks on one node |
//! | `wait` | repeats a fork until there is room |
//! | `local` | starts children on this node |
//! | `first_command` | sets the request's variables in those children, and runs its program |
//! | `remote` | sends `POST /v1/forks` to another node |
//!
//! A request that arrives from another node has been routed by that node, so it goes straight to `local`.

mod execute;
mod first_command;
mod inherit;
mod labels;
mod local;
mod nat;
mod remote;
mod route;
mod together;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{BranchRequest, ForkAnswer, ForkRequest, ForkSource, OtherNode, Terms};
use control::command::Refusal;
use membership::operation_error::is_out_of_capacity;
use membership::{ClusterError, LocalNode, OperationError};
use node::peers::HOLDERS_MAX;
use node::{MachineSettings, NodeError};
use storage::images::Images;
use storage::templates::Templates;
use storage::volumes::{Volumes, qualify};
use tenants::quotas::Quotas;
use tenants::secrets::SecretStore;
use types::{FullName, NodeId, Tenant};

use crate::checkpoints::Checkpoints;
use crate::locator::Locator;
use crate::names::Reservation;
use crate::networks::{self, Networks};
use crate::programs::Programs;
pub(crate) use execute::{LOAD_POLL_INTERVAL, LOAD_TIMEOUT, is_not_loaded};
pub use local::check_amounts;
pub(crate) use local::spec_of;
pub use nat::{NatForkError, wants_internet};
pub(crate) use remote::opens_provisional;
pub(crate) use route::check_open;
pub(crate) use together::nodes_for_group;
pub use wait::Gone;

/// Forks and branches machines.
#[derive(derive_new::new)]
#[allow(clippy::too_many_arguments, reason = "`new` takes each service that it uses")]
pub struct Forks {
    local: Arc<LocalNode>,
    quotas: Arc<Quotas>,
    secrets: Arc<SecretStore>,
    templates: Arc<Templates>,
    images: Arc<Images>,
    pub(crate) volumes: Arc<Volumes>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    programs: Arc<Programs>,
    pub(crate) networks: Arc<Networks>,
}

impl Forks {
    /// Forks children of a guest, an image or a running machine.
    ///
    /// # Errors
    /// Fails if no child was started. If only some were, the others are listed in the response's `failures`.
    pub async fn fork(&self, caller: &Caller, request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        self.fork_until(caller, request, &|| false).await
    }

    /// Like [`Self::fork`], but stops waiting for room once `gone` says that the client has disconnected.
    ///
    /// # Errors
    /// As [`Self::fork`].
    pub async fn fork_until(
        &self,
        caller: &Caller,
        mut request: ForkRequest,
        gone: Gone<'_>,
    ) -> Result<ForkAnswer, OperationError> {
        check_public_fields(&request)?;
        labels::check(&request)?;
        authorize(caller, &mut request)?;
        check_terms(caller, &request.terms, request.count)?;
        check_limits(&request)?;
        first_command::check(&mut request)?;
        if let ForkSource::Machine(given) = &mut request.from {
            if !request.terms.networks.is_empty() {
                let remedy = "take a snapshot of the machine, and join the network in a fork of that";
                return Err(OperationError::new(api::ErrorCode::BadRequest, "a branch cannot join a private network", remedy));
            }
            let resolved = self.locator.names().resolve(caller, given).await?;
            let id = self.locator.machine_of(caller, &resolved)?;
            *given = id.to_string();
            let parent = self.local.machine(id)?;
            self.volumes.check_copyable(&parent).await?;
            inherit::inherit(&mut request, &parent);
        }
        if matches!(&request.from, ForkSource::Template(name) if name.starts_with("docker://")) {
            let remedy = "request the image with POST /v1/builds first, and fork the `template` of its last event";
            return Err(OperationError::new(api::ErrorCode::BadName, "a container image is not a template", remedy));
        }
        let template = if let ForkSource::Template(name) = &request.from { caller.name(name).ok() } else { None };
        if let Some(template) = &template {
            check_tenant(template, request.tenant.as_deref())?;
            self.templates.check_undamaged(template).await?;
            request.purpose = self.checkpoints.inheritance_of(template).await?;
        }
        let tenant = match (&template, &request.tenant) {
            (Some(template), _) => template.tenant.clone(),
            (None, Some(tenant)) => tenant.parse().map_err(NodeError::from)?,
            (None, None) => spec_of(request.clone()).map(|spec| self.local.service().tenant_of(&spec)).unwrap_or_default(),
        };
        if !request.terms.networks.is_empty() {
            networks::unqualify(&tenant, &mut request.terms.networks)?;
            // Two names may have become the same.
            check_terms(caller, &request.terms, request.count)?;
        }
        self.secrets.prepare_headers(&tenant, request.terms.egress.as_ref()).await?;
        let reservation = self.reserve_name(&tenant, &request).await?;
        let name = request.name.clone();
        let mut forked = self.execute_when_there_is_room(caller, &tenant, request, gone).await;
        drop(reservation);
        forked.iter_mut().flat_map(|answer| &mut answer.children).for_each(|child| child.name.clone_from(&name));
        if let Some(template) = template.filter(|_| forked.is_err()) {
            // Check the template again: a node that has just started may have found its file corrupt during the fork, which
            // explains the failure better.
            self.templates.check_undamaged(&template).await?;
        }
        let is_stopping = || self.local.member().is_ok_and(|member| member.capacity.is_closed());
        match forked {
            // Placement sees a node that is stopping as full.
            Err(error) if is_stopping() && is_out_of_capacity(error.code()) => Err(NodeError::Stopping.into()),
            Err(OperationError::Cluster(ClusterError::Refused(Refusal::Closed(_)))) if is_stopping() => {
                Err(NodeError::Stopping.into())
            }
            forked => forked,
        }
    }

    /// Reserves the name of a request's child, if it has one.
    async fn reserve_name(&self, tenant: &Tenant, request: &ForkRequest) -> Result<Option<Reservation<'_>>, OperationError> {
        let Some(name) = &request.name else { return Ok(None) };
        if request.count != 1 {
            let remedy = "fork each named machine separately, or give the machines a label instead";
            return Err(OperationError::new(api::ErrorCode::BadRequest, "only a single child can have a name", remedy));
        }
        Box::pin(self.locator.names().reserve(tenant, name)).await.map(Some)
    }

    /// Freezes a running machine on this node, lets it continue, and forks children from that instant.
    ///
    /// # Errors
    /// Fails if no child was started.
    pub async fn branch(
        &self,
        caller: &Caller,
        id: String,
        request: BranchRequest,
        gone: Gone<'_>,
    ) -> Result<ForkAnswer, OperationError> {
        let BranchRequest { count, limit_bytes, network, on, name, env, terms, wait_ms, exec } = request;
        let request = ForkRequest {
            count,
            limit_bytes,
            network,
            on,
            name,
            env,
            terms,
            wait_ms,
            exec,
            ..ForkRequest::of(ForkSource::Machine(id))
        };
        let answer = self.fork_until(caller, request, gone).await?;
        Ok(match self.local.member() {
            Ok(member) if answer.on.is_none() => local::with_node(answer, member.node()),
            _ => answer,
        })
    }

    /// Starts children that another member of the cluster has placed on this node. `timeout` is how long that member waits.
    ///
    /// # Errors
    /// Fails if this node accepts no new machines, or if no child was started in time.
    pub async fn fork_for_member(
        self: &Arc<Self>,
        caller: &Caller,
        timeout: Option<Duration>,
        mut request: ForkRequest,
        gone: Gone<'_>,
    ) -> Result<ForkAnswer, OperationError> {
        authorize(caller, &mut request)?;
        labels::decode_name(&mut request);
        labels::decode_purpose(&mut request);
        if let Ok(member) = self.local.member()
            && check_open(&member.consensus.stale(), member.node()).is_err()
        {
            // The sender and the local replica disagree on whether this node accepts new machines. Either may be stale, so
            // decide with a linearizable read.
            check_open(&*member.read().await?, member.node())?;
        }
        self.start_or_kill(timeout, self.resolve_source(caller, request).await?, gone).await
    }

    /// Starts children for a trusted node outside the cluster. `timeout` is how long that node waits.
    ///
    /// # Errors
    /// Fails if the peer is not trusted with the image's tenant, if the request does not name the image's holders, or if no
    /// child was started in time.
    pub async fn fork_for_peer(
        self: &Arc<Self>,
        peer: NodeId,
        timeout: Option<Duration>,
        mut request: ForkRequest,
        gone: Gone<'_>,
    ) -> Result<ForkAnswer, OperationError> {
        let tenant = request.tenant.as_deref().map(str::parse::<Tenant>).transpose().map_err(NodeError::from)?;
        let tenant = tenant.unwrap_or_default();
        let network = self.local.service().network()?;
        if !network.trust.allows(peer, &tenant) {
            return Err(NodeError::NotTrusted { node: peer, tenant }.into());
        }
        check_public_fields(&request)?;
        labels::decode_name(&mut request);
        labels::check(&request)?;
        let uses_node = !request.terms.publish.is_empty() || !request.terms.volumes.is_empty();
        let uses_node = uses_node || request.terms.egress.as_ref().is_some_and(|egress| !egress.headers.is_empty());
        let uses_node = uses_node || !request.terms.networks.is_empty();
        if request.on.is_some() || uses_node || !matches!(request.from, ForkSource::Remote(_)) {
            let message = "a node outside the cluster may only fork a remote image, without `on`, published ports, volumes, headers or private networks";
            return Err(OperationError::Invalid(message.to_owned()));
        }
        let has_secrets = self.local.member().is_ok_and(|member| {
            member.consensus.stale().tenants.secrets.get(&tenant).is_some_and(|secrets| !secrets.named.is_empty())
        });
        if has_secrets && (request.network || request.terms.egress.is_some()) {
            let message = "a node outside the cluster may not fork machines with a network for a tenant that has secrets";
            return Err(OperationError::Invalid(message.to_owned()));
        }
        let _name = self.reserve_name(&tenant, &request).await?;
        let answer = self.start_or_kill(timeout, ForkRequest { tenant: Some(tenant.to_string()), ..request }, gone).await?;
        Ok(ForkAnswer { on: Some(OtherNode { node: network.trust.own().peer().node, address: String::new() }), ..answer })
    }
}

/// Refuses the fields that only members of the cluster may set.
fn check_public_fields(request: &ForkRequest) -> Result<(), OperationError> {
    let field = request.purpose.as_ref().map(|_| "purpose").or(request.patch.as_ref().map(|_| "patch"));
    field.map_or(Ok(()), |field| Err(OperationError::Invalid(format!("unknown field `{field}`"))))
}

/// Restricts the request to the caller's tenant, and checks that the caller may name the holders of a remote image.
fn authorize(caller: &Caller, request: &mut ForkRequest) -> Result<(), OperationError> {
    request.tenant = caller.tenant_for(request.tenant.as_deref())?.map(String::from);
    qualify(caller, &mut request.terms.volumes)?;
    if matches!(request.from, ForkSource::Remote(_)) {
        caller.check_may_name_nodes()?;
    }
    Ok(())
}

/// Validates the children's labels, lifetime and network rules (`terms`) before any machine is placed or frozen.
fn check_terms(caller: &Caller, terms: &Terms, count: u64) -> Result<(), OperationError> {
    if !terms.publish.is_empty() && caller.tenant().is_some() {
        return Err(caller.denied("only admins of all tenants may publish host ports; use `farfork forward` instead").into());
    }
    Ok(MachineSettings::new(terms.clone())?.check_writers(count)?)
}

/// Checks the limits of a request before it is split among nodes, each of which sees only its own part.
fn check_limits(request: &ForkRequest) -> Result<(), NodeError> {
    check_amounts(request.count, request.limit_bytes)?;
    match &request.from {
        ForkSource::Guest(_) => Ok(()),
        _ if request.memory_bytes.is_some() || request.vcpus.is_some() => Err(NodeError::ClassIsGiven),
        ForkSource::Remote(remote) if !(1..=HOLDERS_MAX).contains(&remote.holders.len()) => {
            Err(NodeError::Holders { count: remote.holders.len() })
        }
        _ => Ok(()),
    }
}

/// Checks that a template belongs to the tenant that the request names, if any.
fn check_tenant(template: &FullName, asked: Option<&str>) -> Result<(), NodeError> {
    match asked.map(str::parse::<Tenant>).transpose()? {
        Some(asked) if asked != template.tenant => {
            Err(NodeError::OtherTenant { id: template.to_string(), owner: template.tenant.clone(), asked })
        }
        _ => Ok(()),
    }
}
