//! Starts children on this node, within the capacity that the cluster grants it.

use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{ForkAnswer, ForkPurpose, ForkRequest, ForkSource, Purpose, RemoteSource};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use control::place::Headroom;
use control::state::{ImageKey, Resources};
use futures_util::future::BoxFuture;
use membership::capacity::{Priority, ROOM_TIMEOUT, Room, RoomRequest};
use membership::operation_error::is_out_of_capacity;
use membership::{Membership, OperationError};
use node::engine::{EngineError, ErrorKind};
use node::service::{EncodedPatch, ForkFrom, ForkSpec, UNSTARTED_BYTES, check_count};
use node::view::fork_answer;
use node::{Class, MachineSettings, NodeAddress, NodeError};
use tokio::time::Instant;
use types::{Digest, FullName, ImageId, MachineId, MemorySize, Name, NodeId, Tenant};
use uuid::Uuid;

use super::first_command::FirstSteps;
use super::{Forks, Gone, first_command};
use crate::batch;
use crate::owners::Claim;

const DEFAULT_MEMORY_BYTES: u64 = 64 << 20;
const DEFAULT_VCPUS: u64 = 1;

impl Forks {
    /// Looks up the request's machine, image or template among those that the caller may use.
    pub(crate) async fn resolve_source(&self, caller: &Caller, request: ForkRequest) -> Result<ForkRequest, OperationError> {
        let from = match request.from {
            ForkSource::Image(id) => ForkSource::Image(self.images.image_of(caller, id).await?),
            ForkSource::Machine(id) => ForkSource::Machine(self.locator.machine_of(caller, &id)?.to_string()),
            ForkSource::Template(name) => ForkSource::Template(caller.name(&name)?.to_string()),
            other => other,
        };
        Ok(ForkRequest { from, ..request })
    }

    /// Starts all children of a request on this node.
    pub(crate) async fn start_here(&self, mut request: ForkRequest) -> Result<ForkAnswer, OperationError> {
        check_amounts(request.count, request.limit_bytes)?;
        let steps = FirstSteps::take(&mut request);
        let mut spec = spec_of(request)?;
        spec.settings.awaits_variables = steps.has_variables();
        if !spec.settings.wanted_volumes().is_empty() {
            spec.settings.check_writers(spec.count)?;
            Box::pin(self.quotas.admit_writer(&spec)).await?;
            Box::pin(self.volumes.local_volumes()?.open(&mut spec.settings)).await?;
        }

        let volumes = spec.settings.opened_volumes();
        let is_named = spec.settings.name.is_some();
        let answer = self.reserve_and_start(spec).await?;
        self.claim_name(&answer, is_named).await?;
        self.run_first_steps(&steps, volumes, answer).await
    }

    /// Claims a new child under its name, or kills it. The claim follows the fork, because a spare child has its ID already.
    async fn claim_name(&self, answer: &ForkAnswer, is_named: bool) -> Result<(), OperationError> {
        let Some(child) = answer.children.first().filter(|_| is_named) else { return Ok(()) };
        let guard = self.local.lock_machine(child.id).await;
        let record = self.local.machine(child.id)?.record();

        let claimed = Box::pin(self.locator.owners.claim(std::slice::from_ref(&guard), Claim::of_running(&record))).await;
        if claimed.is_err() {
            self.kill_children(vec![child.id], "the child cannot have its name").await;
            self.local.service().machines().forget_ended(&guard);
        }
        claimed
    }

    /// Starts children on behalf of another node, and runs the request's program in them. Kills the children if the requester
    /// would never learn of them: if they start after its `timeout`, or if it disconnects while the program runs.
    pub(crate) fn start_or_kill<'a>(
        self: &'a Arc<Self>,
        timeout: Option<Duration>,
        mut request: ForkRequest,
        gone: Gone<'a>,
    ) -> BoxFuture<'a, Result<ForkAnswer, OperationError>> {
        Box::pin(async move {
            check_amounts(request.count, request.limit_bytes)?;
            first_command::check(&mut request)?;

            let forks = Arc::clone(self);
            let began = Instant::now();
            let steps = FirstSteps::take_program(&mut request);
            let timeout =
                timeout.map(|timeout| timeout.saturating_sub(first_command::timeout(steps.exec.as_deref(), request.count)));
            // In its own task, because the request's handler may be cancelled when the requester disconnects.
            let starting = tokio::spawn(async move {
                let answer = forks.start_here(request).await?;
                let Some(deadline) = timeout.filter(|timeout| began.elapsed() >= *timeout) else { return Ok(answer) };
                forks.kill_children(ids_of(&answer), "the requesting node has timed out").await;
                Err::<_, OperationError>(NodeError::Late { deadline }.into())
            });
            let answer = starting.await.map_err(|_| NodeError::Panicked)??;
            let ids = ids_of(&answer);
            let disconnected = async {
                while !gone() {
                    tokio::time::sleep(crate::POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                answer = self.run_first_steps(&steps, Vec::new(), answer) => answer,
                () = disconnected => {
                    self.kill_children(ids, "the requesting node has disconnected").await;
                    Err(OperationError::Invalid("the requesting node has disconnected".to_owned()))
                }
            }
        })
    }

    pub(crate) async fn kill_children(&self, ids: Vec<MachineId>, why: &str) {
        let children = ids.len();
        // A child that has already exited does not keep the others from being killed.
        let killed = self.local.host().run_mutating(move |service| Ok(service.machines().kill(&ids))).await;
        let is_ended = killed.is_ok_and(|outcomes| outcomes.iter().any(Result::is_ok));
        tracing::warn!(children, is_ended, "killing children: {why}");
    }

    /// The fast path: starts one child of a fully resident image under the capacity lease, without contacting another node.
    /// Returns `None` if nothing was started and the cluster has to place the child. An invalid request also returns `None`,
    /// and is rejected later, by placement.
    pub(crate) async fn start_leased(
        &self,
        image: &ImageKey,
        request: &ForkRequest,
    ) -> Result<Option<ForkAnswer>, OperationError> {
        // A fork that has waited for the quota here would lose its turn if the lease is too small.
        if self.quotas.may_wait_for_tasks(&image.tenant) {
            return Ok(None);
        }

        let member = self.local.member()?;
        let (from, tenant) = (ForkSource::Image(image.digest.to_string()), Some(image.tenant.to_string()));
        let mut request = ForkRequest { from, tenant, ..request.clone() };
        let steps = FirstSteps::take(&mut request);
        let Ok(spec) = spec_of(request) else { return Ok(None) };
        let spec = Arc::new(spec);
        let starting = async {
            let _permit = self.quotas.admit_fork(&spec).await?;
            Ok(self.try_lease(member, &spec).await?)
        };
        match starting.await {
            Ok(Some(answer)) => {
                self.claim_name(&answer, spec.settings.name.is_some()).await?;
                self.run_first_steps(&steps, Vec::new(), with_node(answer, member.node())).await.map(Some)
            }
            Ok(None) => Ok(None),
            // No child was started: the image has just been dropped, or its digest matched another tenant's image. Any other
            // error may have occurred after the child ran, so the fork must not be retried.
            Err(OperationError::Node(
                NodeError::UnknownImage { .. }
                | NodeError::OtherTenant { .. }
                | NodeError::Engine(EngineError { kind: ErrorKind::UnknownImage, .. }),
            )) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Starts children if this node has room. In a cluster, requests more capacity from the leader if the lease is too small, and
    /// waits if tasks hold that capacity.
    pub(crate) async fn reserve_and_start(&self, mut spec: ForkSpec) -> Result<ForkAnswer, OperationError> {
        self.networks.admit_fork(&mut spec).await?;
        if spec.settings.is_replacement {
            return self.start_in_room(spec, &|each| room_for_successor(each.memory_bytes)).await;
        }

        if spec.settings.must_start_later {
            return Box::pin(self.start_later(spec)).await;
        }
        // This comes first, because making room for all children would wait for tasks, or page other machines out.
        if spec.may_need_little_room() && !self.has_room_now(&spec) {
            match Box::pin(self.start_later(spec.clone())).await {
                Err(error) if is_out_of_capacity(error.code()) => {}
                forked => return forked,
            }
        }

        let count = spec.count;
        self.start_in_room(spec, &|each| RoomRequest { count, each, priority: Priority::Normal, timeout: ROOM_TIMEOUT }).await
    }

    /// Whether all children of a fork could start at once, in memory that is free now.
    fn has_room_now(&self, spec: &ForkSpec) -> bool {
        let service = self.local.service();
        let needed = service.claim_of(spec).times(spec.count);

        if let Ok(member) = self.local.member() {
            return Headroom::of_nodes(&member.consensus.stale()).get(&member.node()).is_some_and(|room| needed.fits(room.now));
        }
        let usage = service.machines().memory_use();
        usage.limit_bytes.is_none_or(|limit| usage.used_bytes.saturating_add(needed.memory_bytes) <= limit)
    }

    /// Forks children that start at their first use, and so need little room. Fails for lack of capacity if they cannot wait.
    async fn start_later(&self, mut spec: ForkSpec) -> Result<ForkAnswer, OperationError> {
        let each = Resources { memory_bytes: UNSTARTED_BYTES, cpu_millis: 0, machines: 1 };
        let request = RoomRequest { count: spec.count, each, priority: Priority::Normal, timeout: Duration::ZERO };
        spec.settings.must_start_later = true;

        self.start_in_room(spec, &|_| request).await
    }

    /// Starts the machines of a group, each by a fork of one child with a known ID, and returns the ID of each one's image. They
    /// are admitted as a whole: in the `room` that was kept for them, or else within `timeout`. After a failure, the caller must
    /// end those that have started.
    pub(crate) async fn start_together(
        &self,
        specs: Vec<ForkSpec>,
        room: Option<Room>,
        timeout: Duration,
    ) -> Result<Vec<ImageId>, OperationError> {
        let request_for = |each| RoomRequest { count: 1, each, priority: Priority::Normal, timeout };
        let specs = match <[_; 1]>::try_from(specs) {
            Ok([spec]) if room.is_none() => return Ok(vec![self.start_in_room(spec, &request_for).await?.image.id]),
            Ok([spec]) => vec![Arc::new(spec)],
            Err(specs) => specs.into_iter().map(Arc::new).collect(),
        };

        let host = self.local.host();
        let began = Instant::now();
        let _permit = self.quotas.admit_together(&specs).await?;
        let _room = match room {
            Some(room) => room,
            None => {
                let mut request = request_for(self.claim_of_all(&specs).await?);
                request.timeout = timeout.saturating_sub(began.elapsed());
                Box::pin(self.local.member()?.reserve_or_request(request, || host.service().machines().taken())).await?
            }
        };

        // A member that runs must not find its peers unreachable.
        if specs.len() > 1 {
            let all = specs.clone();
            host.run_mutating(move |service| all.iter().try_for_each(|spec| service.machines().prepare_link(spec))).await?;
        }
        let fork = |spec: Arc<ForkSpec>| host.run_mutating(move |service| Ok(service.fork(&spec)?.image.facts.id));
        Ok(batch::complete(specs.into_iter().map(fork)).await?)
    }

    /// Waits for room for the machines of a group that will take over the IDs of others.
    pub(crate) async fn reserve_for_successors(&self, specs: &[ForkSpec]) -> Result<Room, OperationError> {
        let each = self.claim_of_all(&Vec::from_iter(specs.iter().cloned().map(Arc::new))).await?;
        let request = match specs.iter().all(|spec| spec.settings.is_replacement) {
            true => RoomRequest { each: Resources { cpu_millis: 0, ..each }, ..room_for_successor(0) },
            false => RoomRequest { count: 1, each, priority: Priority::Normal, timeout: ROOM_TIMEOUT },
        };

        let taken = || self.local.service().machines().taken();
        Ok(Box::pin(self.local.member()?.reserve_or_request(request, taken)).await?)
    }

    /// Returns the resources that the children of these forks need together.
    async fn claim_of_all(&self, specs: &[Arc<ForkSpec>]) -> Result<Resources, NodeError> {
        let host = self.local.host();
        let unopened = Vec::from_iter(specs.iter().filter(|spec| host.service().needs_image_for_claim(spec)).cloned());
        self.open_images(unopened).await?;

        let specs = specs.to_vec();
        host.run_read_only(move |service| Ok(specs.iter().map(|spec| service.claim_of(spec)).sum())).await
    }

    /// Opens the images of these forks.
    pub(crate) async fn open_images(&self, specs: Vec<Arc<ForkSpec>>) -> Result<(), NodeError> {
        let open = |spec: Arc<ForkSpec>| self.local.host().run_mutating(move |service| service.amounts_of(&spec));
        batch::complete(specs.into_iter().map(open)).await.map(drop)
    }

    /// Waits until the capacity lease has room for the successor of a machine, so that the machine need not wait while it is
    /// stopped. `memory_bytes` is the machine's reservation.
    pub(crate) async fn make_room_for_successor(&self, memory_bytes: u64) -> Result<(), OperationError> {
        if let Ok(member) = self.local.member()
            && member.consensus.stale().has_running_jobs()
        {
            let taken = || self.local.service().machines().taken();
            Box::pin(member.reserve_or_request(room_for_successor(memory_bytes), taken)).await?;
        }
        Ok(())
    }

    /// `request_for` returns the request for room, given the resources that each child needs.
    async fn start_in_room(
        &self,
        spec: ForkSpec,
        request_for: &(dyn Fn(Resources) -> RoomRequest + Sync),
    ) -> Result<ForkAnswer, OperationError> {
        let (host, spec) = (self.local.host(), Arc::new(spec));
        let began = Instant::now();
        let _permit = self.quotas.admit_fork(&spec).await?;
        let admission = began.elapsed();

        if host.service().needs_image_for_claim(&spec) {
            // This opens the image, so that the reservation below counts its vCPUs.
            let spec = Arc::clone(&spec);
            host.run_mutating(move |service| service.amounts_of(&spec)).await?;
        }
        let _room = match self.local.member() {
            Ok(member) => match self.try_lease(member, &spec).await? {
                Some(answer) => return Ok(answer),
                None => {
                    let shared = Arc::clone(&spec);
                    let each = host.run_read_only(move |service| Ok(service.claim_of(&shared))).await?;

                    // The node that has sent the fork allows for only one wait.
                    let mut request = request_for(each);
                    request.timeout = request.timeout.saturating_sub(admission);
                    Some(Box::pin(member.reserve_or_request(request, || host.service().machines().taken())).await?)
                }
            },
            Err(_) => None,
        };
        Ok(host.run_mutating(move |service| Ok(fork_answer(service, service.fork(&spec)?))).await?)
    }

    /// Starts children if the capacity lease has room. Checks the lease and forks in a single engine call, since each hand-off
    /// to the engine's thread adds latency.
    async fn try_lease(&self, member: &Arc<Membership>, spec: &Arc<ForkSpec>) -> Result<Option<ForkAnswer>, NodeError> {
        // If the lease is clearly full, give up at once, so that a fork that has to run elsewhere does not wait in this node's
        // engine queue.
        if !member.may_have_room(spec.count, || self.local.service().machines().taken()) {
            return Ok(None);
        }
        let (member, spec) = (Arc::clone(member), Arc::clone(spec));
        let forked = self.local.host().run_mutating(move |service| {
            let room = service.claim_of(&spec).times(spec.count);
            let Some(_room) = member.reserve_in_lease(room, || service.machines().taken()) else {
                return Ok(None);
            };
            Ok(Some(fork_answer(service, service.fork(&spec)?)))
        });
        forked.await
    }
}

/// A successor needs no CPU time of its own, because it never runs together with the machine that it replaces.
fn room_for_successor(memory_bytes: u64) -> RoomRequest {
    let each = Resources { memory_bytes, cpu_millis: 0, machines: 1 };
    RoomRequest { count: 1, each, priority: Priority::Urgent, timeout: ROOM_TIMEOUT }
}

fn ids_of(answer: &ForkAnswer) -> Vec<MachineId> {
    answer.children.iter().map(|child| child.id).collect()
}

/// Records in a response which node its children run on.
pub(crate) fn with_node(mut answer: ForkAnswer, node: NodeId) -> ForkAnswer {
    answer.children.iter_mut().for_each(|child| child.node = Some(node));
    answer
}

/// Validates a number of children and their memory limit.
pub fn check_amounts(count: u64, limit_bytes: Option<u64>) -> Result<(), NodeError> {
    check_count(count)?;
    if limit_bytes == Some(0) { Err(NodeError::Limit) } else { Ok(()) }
}

/// Parses an API fork request into the [`ForkSpec`] that this node's service executes. A machine must have its full ID.
pub(crate) fn spec_of(request: ForkRequest) -> Result<ForkSpec, NodeError> {
    let ForkRequest { from, count, memory_bytes, vcpus, limit_bytes, verify, network, tenant, .. } = request;
    let mut settings = MachineSettings::new(request.terms)?;
    settings.name = request.name.as_deref().map(Name::parse).transpose()?;
    settings.is_replacement = request.is_replacement;
    settings.purpose = request.child_purpose;
    match request.purpose {
        Some(ForkPurpose::Branch(inheritance)) => settings.inheritance = Some(inheritance),
        Some(ForkPurpose::Inspection) => settings.purpose = Purpose::Inspection,
        Some(ForkPurpose::Unstarted) => settings.must_start_later = true,
        None => {}
    }

    let class_is_given = memory_bytes.is_some() || vcpus.is_some();
    let from = match from {
        ForkSource::Guest(guest) => {
            let memory = MemorySize::from_bytes(memory_bytes.unwrap_or(DEFAULT_MEMORY_BYTES))?;
            let asked = vcpus.unwrap_or(DEFAULT_VCPUS);
            let class = u8::try_from(asked).ok().and_then(|vcpus| Class::new(memory, vcpus).ok());
            ForkFrom::Guest(guest, class.ok_or(NodeError::Vcpus { asked })?)
        }
        _ if class_is_given => return Err(NodeError::ClassIsGiven),
        ForkSource::Image(id) => ForkFrom::Image(id),
        ForkSource::Template(name) => ForkFrom::Template(FullName::parse(&name)?),
        ForkSource::Machine(id) => match Uuid::try_parse(&id) {
            Ok(uuid) => ForkFrom::Machine(MachineId::from_uuid(uuid)),
            Err(_) => return Err(NodeError::UnknownMachine { id }),
        },
        ForkSource::Remote(_) if let Some(patch) = &request.patch => {
            let invalid = |error| EngineError {
                kind: ErrorKind::BadImage,
                message: format!("the patch is not valid base64: {error}"),
                remedy: "run the same version of farfork on both nodes".to_owned(),
            };
            ForkFrom::Patch(EncodedPatch::new(STANDARD.decode(patch.expose()).map_err(invalid)?))
        }
        ForkSource::Remote(RemoteSource { image, holders }) => {
            let holders = holders.iter().map(|holder| holder.parse::<NodeAddress>()).collect::<Result<_, _>>()?;
            ForkFrom::Remote { image: image.parse::<Digest>()?, holders }
        }
    };
    let tenant = tenant.map(|tenant| tenant.parse::<Tenant>()).transpose()?;
    Ok(ForkSpec { from, count, limit_bytes, verify, network, tenant, settings })
}
