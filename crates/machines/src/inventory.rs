//! Lists, describes and kills machines, and changes their lifetimes and network rules.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::rules::is_machine_name;
use api::wire::{Egress, Failure, KillAnswer, KillRequest, Listed, Machine, MachineAnswer, MachinesAnswer, MachinesQuery};
use api::{Caller, ErrorCode};
use control::state::Paused;
use futures_util::StreamExt;
use futures_util::future::join_all;
use membership::background::run_to_completion;
use membership::forward::lost_others;
use membership::owned::{self, Entry};
use membership::peers::{self, CallError, TRANSFER_TIMEOUT};
use membership::{LocalNode, Membership, OperationError};
use node::service::{Outcome, Service, batch_outcome, check_count};
use node::settings::lifetime;
use node::view::{failure, machine, machine_answer};
use node::{MachineGuard, NodeError, registry};
use parking_lot::Mutex;
use storage::paused::record_of;
use tenants::secrets::SecretStore;
use types::{ImageId, MachineId, NodeId, Tenant};

use crate::broadcast::{MovesFrom, broadcast};
use crate::checkpoints::Checkpoints;
use crate::error::HistoryError;
use crate::locator::{Location, Locator};
use crate::names::template_name;
use crate::pause::Pauses;
use crate::{kept_disks, standalone};

/// Timeout for other nodes to list their machines.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent lookups of which other node has a machine.
const LOCATE_CONCURRENCY: usize = 16;
/// Timeout for other nodes to kill machines.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of times that a kill searches for its machine, which a pause or a resume may take away after each search.
const KILL_ATTEMPTS: usize = 5;
/// Time for which a request waits for a new lifetime to reach the machine's checkpoints, and the delay between attempts.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Operations on existing machines.
#[derive(derive_new::new)]
pub struct Machines {
    local: Arc<LocalNode>,
    secrets: Arc<SecretStore>,
    locator: Arc<Locator>,
    checkpoints: Arc<Checkpoints>,
    pauses: Arc<Pauses>,
    /// Machines whose new lifetime has yet to be written into their checkpoints.
    #[new(default)]
    unsaved: Mutex<HashSet<MachineId>>,
}

impl Machines {
    /// Lists the machines of all nodes, oldest first. For a forwarded request, lists only this node's.
    ///
    /// # Errors
    /// Fails only if this node cannot list its machines. Other nodes that do not respond are named in the response.
    pub async fn machines(
        &self,
        caller: &Caller,
        is_forwarded: bool,
        query: MachinesQuery,
    ) -> Result<MachinesAnswer, OperationError> {
        let (mut answer, mut has_more) = match self.local.member().ok().filter(|_| !is_forwarded) {
            Some(member) => self.list_everywhere(member, caller, &query).await?,
            None => (self.list_here(caller, &query).await?, false),
        };

        answer.machines.sort_by_key(|machine| machine.id);
        let limit = query.limit.map_or(usize::MAX, |limit| limit.get() as usize);
        has_more |= answer.machines.len() > limit;
        answer.machines.truncate(limit);
        let mut templates = HashMap::new();
        for machine in answer.machines.iter_mut().filter(|machine| !is_forwarded && machine.template.is_none()) {
            let key = (machine.tenant.clone(), machine.origin_digest.clone());
            let template = templates.entry(key).or_insert_with(|| self.template_of(machine));
            machine.template.clone_from(template);
        }
        answer.next = answer.machines.last().filter(|_| has_more).map(|machine| machine.id);
        Ok(answer)
    }

    async fn list_here(&self, caller: &Caller, query: &MachinesQuery) -> Result<MachinesAnswer, OperationError> {
        let owner = caller.clone();
        let filter = query.clone();
        let list = move |service: &Service| {
            // Look up each image's resident percentage only once, since thousands of machines may share one image.
            let mut percents: HashMap<ImageId, Option<u8>> = HashMap::new();
            let mut percent =
                |image| *percents.entry(image).or_insert_with(|| Some(service.images().residency(image)?.settled_percent()));
            let listed = service.machines().all();
            let visible = listed.iter().filter(|facts| owner.sees(&facts.tenant));
            let digests = service.images().digests();
            let digest = |facts: &registry::Machine| digests.get(&facts.image).copied();
            let listed =
                visible.map(|facts| machine(facts, digest(facts), &mut percent)).filter(|machine| filter.wants(machine));
            Ok(listed.collect())
        };

        let machines = self.local.host().run_read_only(list).await?;
        Ok(MachinesAnswer { machines, saved: self.locator.saved_here(caller), ..MachinesAnswer::default() })
    }

    /// Lists the machines of all nodes, and the ended ones that only the log still has. Also returns whether a node has more.
    async fn list_everywhere(
        &self,
        member: &Membership,
        caller: &Caller,
        query: &MachinesQuery,
    ) -> Result<(MachinesAnswer, bool), OperationError> {
        let list_on = |node: NodeId| async move {
            if node == member.node() {
                self.list_here(caller, query).await
            } else {
                Ok(list_on_other(member, node, caller, query).await?)
            }
        };
        let responses = broadcast(member, MovesFrom::Replica, list_on).await;

        let mut answer = MachinesAnswer { lost: lost_others(member), ..MachinesAnswer::default() };
        // A node may have been declared lost since it was asked.
        answer.lost.retain(|lost| responses.iter().all(|(node, _)| node != lost));

        let mut machines: BTreeMap<MachineId, Machine> = BTreeMap::new();
        let mut has_more = false;
        for (node, response) in responses {
            match response {
                Ok(there) => {
                    has_more |= there.next.is_some();
                    answer.saved.extend(there.saved);
                    for machine in there.machines.into_iter().filter(|machine| query.wants(machine)) {
                        insert_once(&mut machines, Machine { node: Some(node), ..machine });
                    }
                }
                Err(error) if node == member.node() => return Err(error),
                Err(_) if member.has_stopped_empty(node) => {}
                Err(_) => answer.unheard.push(node),
            }
        }

        if query.state != Listed::Running {
            let state = member.read_or_stale().await;
            let unheard_of = owned::ended(&state, caller.tenant()).filter(|(id, _)| !machines.contains_key(id));
            let ended = unheard_of.filter_map(|(_, listed)| Some(Entry::decode(&state, listed)?.machine));
            let wanted = Vec::from_iter(ended.filter(|machine| query.wants(machine)));
            machines.extend(wanted.into_iter().map(|machine| (machine.id, machine)));
        }
        let state = member.consensus.stale();
        let orphans = state.protections.keys().filter(|id| state.is_orphaned(**id) && caller.sees(&state.owned[id].tenant));
        answer.saved.extend(orphans.filter(|id| !machines.contains_key(id)));

        answer.machines = machines.into_values().collect();
        answer.saved.sort_unstable();
        answer.saved.dedup();
        Ok((answer, has_more))
    }

    fn template_of(&self, machine: &Machine) -> Option<String> {
        template_name(&self.local, &machine.tenant, machine.origin_digest.as_deref())
    }

    /// Kills machines by their IDs or names, on whichever nodes they are. For a forwarded request, kills only those on this node.
    ///
    /// # Errors
    /// Fails if no machine could be killed.
    pub async fn kill(&self, caller: &Caller, is_forwarded: bool, request: KillRequest) -> Result<KillAnswer, OperationError> {
        let (mut request, mut unresolved) = (request, Vec::new());
        if !request.all && request.ids.iter().any(|given| is_machine_name(given)) {
            check_count(request.ids.len() as u64)?;
            let resolve =
                async |given: String| self.locator.names().resolve(caller, &given).await.map_err(|error| (given, error));
            let given = futures_util::stream::iter(std::mem::take(&mut request.ids));
            for resolved in given.map(resolve).buffered(LOCATE_CONCURRENCY).collect::<Vec<_>>().await {
                resolved.map_or_else(|failure| unresolved.push(failure), |id| request.ids.push(id));
            }
        }
        if request.ids.is_empty() && !unresolved.is_empty() {
            return Err(unresolved.swap_remove(0).1);
        }
        let mut answer = match self.local.member().ok().filter(|_| !is_forwarded) {
            Some(member) if request.all => self.kill_all_everywhere(member, caller, request).await?,
            Some(member) => self.kill_everywhere(member, caller, request).await?,
            None if self.local.member().is_err() && !request.all => self.kill_standalone(caller, request).await?,
            None if self.local.member().is_err() => self.kill_all_standalone(caller, request).await?,
            None => self.kill_here(caller, request).await?,
        };
        answer.failures.extend(unresolved.into_iter().map(|(given, error)| error.of(given)));
        Ok(answer)
    }

    /// Kills running and paused machines outside a cluster.
    async fn kill_standalone(&self, caller: &Caller, request: KillRequest) -> Result<KillAnswer, OperationError> {
        let mut answer = KillAnswer { killed: Vec::new(), failures: Vec::new() };
        let mut rest = Vec::new();
        for given in request.ids {
            let is_here = self.local.service().machines().id_of(&given, caller.tenant()).is_ok();
            if !is_here
                && let Some(id) = self.locator.find_paused(caller, &given).await?
                && self.pauses.kill_if_paused(id).await?
            {
                answer.killed.push(id);
            } else {
                rest.push(given);
            }
        }

        if answer.killed.is_empty() {
            return self.kill_here(caller, KillRequest { ids: rest, all: false }).await;
        }
        for given in rest {
            match self.kill_here(caller, KillRequest { ids: vec![given.clone()], all: false }).await {
                Ok(here) => extend(&mut answer, here),
                Err(error) => answer.failures.push(error.of(given)),
            }
        }
        Ok(answer)
    }

    /// Kills the machines that run or are asleep, outside a cluster.
    async fn kill_all_standalone(&self, caller: &Caller, request: KillRequest) -> Result<KillAnswer, OperationError> {
        if !request.ids.is_empty() {
            return Err(NodeError::IdsAndAll.into());
        }

        // These go first, so that one which wakes meanwhile is found running.
        let mut answer = KillAnswer { killed: Vec::new(), failures: Vec::new() };
        for record in standalone::list(&self.local).into_iter().map(|saved| saved.record) {
            let is_wanted = record.is_asleep() && caller.tenant().is_none_or(|own| *own == record.tenant);
            if is_wanted && self.pauses.kill_if_paused(record.id).await? {
                answer.killed.push(record.id);
            }
        }

        extend(&mut answer, self.kill_here(caller, request).await?);
        Ok(answer)
    }

    async fn kill_all_everywhere(
        &self,
        member: &Membership,
        caller: &Caller,
        request: KillRequest,
    ) -> Result<KillAnswer, OperationError> {
        if !request.ids.is_empty() {
            return Err(NodeError::IdsAndAll.into());
        }

        let request = &request;
        let kill_on = |node: NodeId| async move {
            if node == member.node() {
                self.kill_here(caller, request.clone()).await
            } else {
                Ok(member.call(node, &peers::kill(request).by(caller), KILL_TIMEOUT).await?)
            }
        };

        // These go first, so that one which starts meanwhile is found on its node.
        let mut answer = self.kill_returning(member, caller).await;
        let mut local_error = None;
        for (node, response) in broadcast(member, MovesFrom::Leader, kill_on).await {
            match response {
                Ok(there) => extend(&mut answer, there),
                Err(error) if node == member.node() => local_error = Some(error),
                Err(_) if member.has_stopped_empty(node) => {}
                // The node's machines may still be running.
                Err(error) => answer.failures.push(error.of(format!("machines of node {node}"))),
            }
        }

        if let Some(error) = local_error {
            let is_about_one_machine = matches!(error.api_code(), ErrorCode::NotReady | ErrorCode::UnknownMachine);
            if answer.killed.is_empty() && !is_about_one_machine {
                return Err(error);
            }
            answer.failures.push(error.of(format!("machines of node {}", member.node())));
        }

        // A machine that was moving may have been killed on both of its nodes.
        let mut seen = HashSet::new();
        answer.killed.retain(|id| seen.insert(*id));
        Ok(answer)
    }

    /// Kills the machines that no node runs, but that are about to return from their saves, or are asleep.
    async fn kill_returning(&self, member: &Membership, caller: &Caller) -> KillAnswer {
        let state = member.consensus.stale();
        let resumes_unasked = |paused: &Paused| record_of(paused).is_ok_and(|record| record.is_recovered || record.is_asleep());
        let paused = state.paused.iter().filter(|(_, paused)| resumes_unasked(paused)).map(|(id, _)| id);
        let orphans = state.protections.keys().filter(|id| state.is_orphaned(**id));

        let is_own = |id| state.owned.get(id).is_some_and(|listed| caller.tenant().is_none_or(|own| *own == listed.tenant));
        let ids = Vec::from_iter(paused.chain(orphans).filter(|id| is_own(*id)).map(MachineId::to_string));

        let kills = futures_util::stream::iter(ids).map(async |id| self.kill_elsewhere(member, caller, &id).await);
        let outcomes: Vec<_> = kills.buffer_unordered(LOCATE_CONCURRENCY).collect().await;

        let mut answer = KillAnswer { killed: Vec::new(), failures: Vec::new() };
        for outcome in outcomes {
            match outcome {
                Ok(Some(there)) => extend(&mut answer, there),
                Ok(None) => {}
                Err(failure) => answer.failures.push(failure),
            }
        }
        answer
    }

    async fn kill_everywhere(
        &self,
        member: &Membership,
        caller: &Caller,
        request: KillRequest,
    ) -> Result<KillAnswer, OperationError> {
        check_count(request.ids.len() as u64)?;
        let (ids, tenant) = (request.ids.clone(), caller.tenant().cloned());
        let is_remote = move |service: &Service, id: &String| service.machines().id_of(id, tenant.as_ref()).is_err();
        let (away, here): (Vec<String>, Vec<String>) =
            self.local.host().run_read_only(move |service| Ok(ids.into_iter().partition(|id| is_remote(service, id)))).await?;
        let located = futures_util::stream::iter(away).map(async |id| {
            self.locator.wait_for_move(&id).await;
            let outcome = self.kill_elsewhere(member, caller, &id).await;
            (id, outcome)
        });
        let outcomes: Vec<_> = located.buffer_unordered(LOCATE_CONCURRENCY).collect().await;
        let mut answer = KillAnswer { killed: Vec::new(), failures: Vec::new() };
        // Machines that no node has are passed to this node, which reports them as not found.
        let mut rest = here.clone();
        for (id, outcome) in outcomes {
            match outcome {
                Ok(Some(there)) => extend(&mut answer, there),
                Ok(None) => rest.push(id),
                Err(failure) => answer.failures.push(failure),
            }
        }
        if !rest.is_empty() {
            match self.kill_here_or_follow(member, caller, rest, &here).await {
                Ok(here) => extend(&mut answer, here),
                Err(error) if answer.killed.is_empty() && answer.failures.is_empty() => return Err(error),
                Err(error) => answer.failures.push(error.of("the others".to_owned())),
            }
        }
        match answer.failures.first() {
            Some(first) if answer.killed.is_empty() => Err(OperationError::Elsewhere(Box::new(first.clone()))),
            _ => Ok(answer),
        }
    }

    /// Kills machines on this node. If a pause has taken away one that was `seen_here`, searches again for all that have failed.
    async fn kill_here_or_follow(
        &self,
        member: &Membership,
        caller: &Caller,
        ids: Vec<String>,
        seen_here: &[String],
    ) -> Result<KillAnswer, OperationError> {
        let first = self.kill_here(caller, KillRequest { ids: ids.clone(), all: false }).await;
        let failed = match &first {
            Ok(answer) => answer.failures.iter().map(|failure| failure.id.clone()).collect(),
            Err(_) => ids,
        };

        let is_absent = |id: &String| self.local.service().machines().id_of(id, caller.tenant()).is_err();
        if !failed.iter().any(|id| is_absent(id) && seen_here.contains(id)) {
            return first;
        }

        let second = Box::pin(self.kill_everywhere(member, caller, KillRequest { ids: failed, all: false })).await;
        match (first, second) {
            (Ok(first), Ok(second)) => Ok(KillAnswer { killed: [first.killed, second.killed].concat(), ..second }),
            (Ok(first), Err(_)) => Ok(first),
            (Err(_), second) => second,
        }
    }

    /// Kills a machine that is paused or on another node. Returns `None` if it is neither.
    async fn kill_elsewhere(&self, member: &Membership, caller: &Caller, id: &str) -> Result<Option<KillAnswer>, Failure> {
        let failed = |error: OperationError| error.of(id.to_owned());

        for _ in 0..KILL_ATTEMPTS {
            match self.locator.locate_or_paused(member, caller, id).await.map_err(failed)? {
                Location::Node(node) => {
                    let call = peers::kill(&KillRequest { ids: vec![id.to_owned()], all: false }).by(caller);
                    match member.call(node, &call, KILL_TIMEOUT).await {
                        // A pause has finished since the search.
                        Err(CallError::Remote { error, .. }) if error.is_one_of(&[ErrorCode::UnknownMachine]) => {}
                        answer => return answer.map(Some).map_err(|error| failure_of(error, id.to_owned())),
                    }
                }
                Location::Paused(paused) => {
                    if self.pauses.kill_if_paused(paused).await.map_err(failed)? {
                        return Ok(Some(KillAnswer { killed: vec![paused], failures: Vec::new() }));
                    }

                    // A resume has come first. The search covers only the other nodes.
                    if self.is_running_locally(paused) {
                        return Ok(None);
                    }
                }
                Location::Nowhere if kept_disks::find(&self.local, caller, id).is_some() => return Ok(None),
                Location::Nowhere => {
                    if let Some(freed) = self.free_disk_elsewhere(caller, id).await {
                        return Ok(Some(freed));
                    }
                    return self.locator.loss_of(caller, id).await.map_or(Ok(None), |loss| Err(failed(loss)));
                }
            }
        }

        let message = format!("machine {id} keeps being paused and resumed, so it was not killed");
        Err(failed(OperationError::new(ErrorCode::Busy, message, "repeat the request")))
    }

    /// Frees the disk of a machine that has ended on another node before that node's restart. Returns `None` if it has none.
    async fn free_disk_elsewhere(&self, caller: &Caller, id: &str) -> Option<KillAnswer> {
        let node = kept_disks::other_node(&self.local, caller, id)?;
        let call = peers::kill(&KillRequest { ids: vec![id.to_owned()], all: false }).by(caller);
        self.local.member().ok()?.call(node, &call, KILL_TIMEOUT).await.ok()
    }

    /// Kills running machines of this node, and frees the disks of those that have ended.
    async fn kill_here(&self, caller: &Caller, request: KillRequest) -> Result<KillAnswer, OperationError> {
        if request.all {
            return self.kill_running_here(caller, request).await;
        }

        let (freed, ids) = kept_disks::remove_selected(&self.local, caller, request.ids).await?;
        let mut answer = KillAnswer { killed: freed, failures: Vec::new() };
        if answer.killed.is_empty() {
            return self.kill_running_here(caller, KillRequest { ids, all: false }).await;
        }

        for given in ids {
            match self.kill_running_here(caller, KillRequest { ids: vec![given.clone()], all: false }).await {
                Ok(here) => extend(&mut answer, here),
                Err(error) => answer.failures.push(error.of(given)),
            }
        }
        Ok(answer)
    }

    async fn kill_running_here(&self, caller: &Caller, request: KillRequest) -> Result<KillAnswer, OperationError> {
        let tenant = caller.tenant().cloned();
        let killing = self.local.host().run_mutating(move |service| kill_selected(service, &request, tenant.as_ref()));
        let answer = killing.await?;

        // The destination of a move may have taken a machine already. The move then kills it there too.
        join_all(answer.killed.iter().map(|id| self.locator.wait_for_departure(*id))).await;
        self.locator.owners.report_promptly(&answer.killed).await;
        self.locator.protector.confirm_ends(&answer.killed).await?;
        Ok(answer)
    }

    /// Describes a machine, with its resource usage and console output.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such machine on this node.
    pub async fn show_machine(&self, caller: &Caller, given: String) -> Result<MachineAnswer, OperationError> {
        self.describe(self.locator.machine_of(caller, &given)?).await
    }

    pub(crate) async fn describe(&self, id: MachineId) -> Result<MachineAnswer, OperationError> {
        let describing =
            self.local.host().run_read_only(move |service| Ok(machine_answer(service, service.machines().machine(id)?)));
        let mut answer = describing.await?;
        answer.machine.template = answer.machine.template.take().or_else(|| self.template_of(&answer.machine));
        answer.machine.node = self.local.member().ok().map(|member| member.node());
        answer.protection = self.locator.protector.describe(id);
        Ok(answer)
    }

    /// Moves a running machine's private memory to the disk, and describes the machine.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such running machine on this node, or the disk is full or fails.
    pub async fn page_out(&self, caller: &Caller, given: String) -> Result<MachineAnswer, OperationError> {
        let id = self.locator.machine_of(caller, &given)?;
        let page_out = move |service: &Service| {
            service.machines().page_out_now(id)?;
            Ok(machine_answer(service, service.machines().machine(id)?))
        };
        Ok(self.local.host().run_mutating(page_out).await?)
    }

    /// Sets the remaining lifetime of a running machine (`None`: unlimited), and describes the machine.
    ///
    /// # Errors
    /// [`OperationError`] if the lifetime is out of range, or the caller has no such running machine on this node.
    pub async fn set_lifetime(
        self: &Arc<Self>,
        caller: &Caller,
        given: String,
        lifetime_ms: Option<u64>,
    ) -> Result<MachineAnswer, OperationError> {
        lifetime(lifetime_ms)?;
        let id = self.locator.machine_of(caller, &given)?;
        let guard = match self.locator.lock_here(id).await {
            Ok(guard) => guard,
            Err(error) => return self.forward_lifetime(error, lifetime_ms).await,
        };

        // This is one call, so that a full queue cannot fail a request whose change has been made.
        let setting = self.local.change(&guard, move |service, guard| {
            service.machines().set_lifetime(guard, lifetime(lifetime_ms)?)?;
            Ok(machine_answer(service, service.machines().machine(id)?))
        });
        let answer = setting.await?;
        self.save_lifetime(guard).await?;
        Ok(answer)
    }

    /// Sets the remaining lifetime of a running machine, without waiting in the node's call queue.
    ///
    /// # Errors
    /// [`OperationError`] if the lifetime is out of range, or the machine does not run on this node.
    pub async fn renew_lifetime(self: &Arc<Self>, id: MachineId, lifetime_ms: u64) -> Result<(), OperationError> {
        let lifetime = lifetime(Some(lifetime_ms))?;
        let guard = match self.locator.lock_here(id).await {
            Ok(guard) => guard,
            Err(error) => return self.forward_lifetime(error, Some(lifetime_ms)).await.map(drop),
        };

        self.local.service().machines().set_lifetime(&guard, lifetime)?;
        self.save_lifetime(guard).await
    }

    /// Like [`Self::renew_lifetime`], but never shortens the lifetime.
    ///
    /// # Errors
    /// As [`Self::renew_lifetime`].
    pub async fn extend_lifetime(self: &Arc<Self>, id: MachineId, lifetime_ms: u64) -> Result<(), OperationError> {
        let lifetime = lifetime(Some(lifetime_ms))?;
        let guard = self.locator.lock_here(id).await?;

        let ends = self.local.machine(id)?.ends;
        if ends.zip(lifetime).is_some_and(|(ends, lifetime)| ends < Instant::now() + lifetime) {
            self.local.service().machines().set_lifetime(&guard, lifetime)?;
            self.save_lifetime(guard).await?;
        }
        Ok(())
    }

    /// Sends a lifetime after its machine, if `error` says that this has moved. Otherwise returns the error.
    async fn forward_lifetime(&self, error: OperationError, lifetime_ms: Option<u64>) -> Result<MachineAnswer, OperationError> {
        let Some(&HistoryError::MovedAway { id, node }) = error.downcast_ref::<HistoryError>() else { return Err(error) };
        Ok(self.local.member()?.call(node, &peers::set_lifetime(id, lifetime_ms), TRANSFER_TIMEOUT).await?)
    }

    /// Brings a machine's new lifetime to its checkpoints and its standby.
    async fn save_lifetime(self: &Arc<Self>, guard: MachineGuard) -> Result<(), OperationError> {
        let id = guard.id();
        self.update_checkpoints(guard).await;
        self.locator.protector.hold(id).await
    }

    /// Without a quorum, this continues in the background, since a refusal would let the machine expire.
    async fn update_checkpoints(self: &Arc<Self>, guard: MachineGuard) {
        let id = guard.id();
        if !self.checkpoints.exist_for(id) {
            return;
        }

        // The guard is kept for the first attempt, so that the machine cannot leave this node before it.
        let saving = tokio::time::timeout(SAVE_TIMEOUT, self.checkpoints.update_saved_terms(&guard));
        if !matches!(saving.await, Ok(Ok(()))) && self.unsaved.lock().insert(id) {
            tracing::warn!(machine = %id, "cannot save a new lifetime in the machine's checkpoint; will retry");
            tokio::spawn(Arc::clone(self).retry_saving(id));
        }
    }

    /// Updates a machine's checkpoints once there is a quorum.
    async fn retry_saving(self: Arc<Self>, id: MachineId) {
        let Ok(member) = self.local.member() else { return };
        loop {
            tokio::time::sleep(SAVE_TIMEOUT).await;
            if member.read().await.is_err() {
                continue;
            }

            let guard = self.local.lock_machine(id).await;
            if self.checkpoints.update_saved_terms(&guard).await.is_ok() || !self.is_running_locally(id) {
                self.unsaved.lock().remove(&id);
                return;
            }
        }
    }

    /// Replaces the rules for a running machine's outgoing traffic.
    ///
    /// # Errors
    /// [`OperationError`] if the rules are invalid, or the machine does not run on this node. If the machine has checkpoints, also
    /// without a quorum. The earlier rules then stay, unless the code is [`ErrorCode::OutcomeUnknown`].
    pub async fn set_egress(self: &Arc<Self>, id: MachineId, egress: Egress) -> Result<(), OperationError> {
        let machine = self.local.service().machines().known(id);
        self.secrets.prepare_headers(&machine.map(|machine| machine.tenant).unwrap_or_default(), Some(&egress)).await?;

        let guard = self.locator.lock_here(id).await?;
        let has_checkpoints = self.checkpoints.exist_for(id);
        if has_checkpoints {
            self.local.member()?.read().await?;
        }

        let this = Arc::clone(self);
        run_to_completion(async move {
            this.local.change(&guard, move |service, guard| service.machines().set_egress(guard, egress)).await?;
            if has_checkpoints && let Err(error) = this.checkpoints.update_saved_terms(&guard).await {
                let message =
                    format!("machine {id} has the new rules, but its checkpoints may still have the old ones: {error}");
                return Err(OperationError::new(ErrorCode::OutcomeUnknown, message, "repeat the request"));
            }

            drop(guard);
            this.locator.protector.hold(id).await
        })
        .await
    }

    /// Returns the CPU time that a machine has used; zero if it no longer runs.
    ///
    /// # Errors
    /// [`OperationError`] if this node has no such machine.
    pub async fn cpu_time(&self, id: MachineId) -> Result<Duration, OperationError> {
        let machine = self.local.host().run_read_only(move |service| service.machines().machine(id)).await?;
        Ok(Duration::from_micros(machine.usage.unwrap_or_default().cpu_us))
    }

    /// Returns whether a machine runs on this node.
    #[must_use]
    pub fn is_running_locally(&self, id: MachineId) -> bool {
        self.local.service().machines().known(id).is_some_and(|machine| machine.is_live())
    }

    /// Returns whether a machine on this node has a CPU without AVX.
    #[must_use]
    pub fn lacks_avx(&self, id: MachineId) -> bool {
        self.local.service().machines().lacks_avx(id)
    }

    /// Opens a stream to the agent of a Linux guest.
    ///
    /// # Errors
    /// [`OperationError`] if the machine does not run on this node, or is not ready yet.
    pub async fn connect_to_agent(&self, id: MachineId) -> Result<UnixStream, OperationError> {
        Ok(self.local.host().run_mutating(move |service| service.machines().connect(id)).await?)
    }

    /// Kills a machine that runs on this node or is paused.
    ///
    /// # Errors
    /// [`OperationError`] if the caller has no such machine, or it has already ended.
    pub async fn kill_local_or_paused(&self, caller: &Caller, given: String) -> Result<KillAnswer, OperationError> {
        // A pause records the machine before it ends it here, so the paused machines are searched second.
        let killed = self.kill(caller, true, KillRequest { ids: vec![given.clone()], all: false }).await;
        let is_unknown = killed.as_ref().is_err_and(|error| error.api_code() == ErrorCode::UnknownMachine);

        if is_unknown && let Some(id) = self.locator.find_paused(caller, &given).await? {
            return self.kill_paused(caller, id).await;
        }
        if is_unknown && let Some(freed) = self.free_disk_elsewhere(caller, &given).await {
            return Ok(freed);
        }
        killed
    }

    /// Kills a machine of the caller that was found paused, even if it has been resumed since.
    ///
    /// # Errors
    /// [`OperationError`] if the machine has ended, or cannot be removed.
    pub async fn kill_paused(&self, caller: &Caller, id: MachineId) -> Result<KillAnswer, OperationError> {
        if self.pauses.kill_if_paused(id).await? {
            return Ok(KillAnswer { killed: vec![id], failures: Vec::new() });
        }
        self.kill(caller, false, KillRequest { ids: vec![id.to_string()], all: false }).await
    }

    /// Runs commands in a probe guest, for benchmarks.
    ///
    /// # Errors
    /// [`OperationError`] if this node runs no such probe guest, or a command fails.
    #[cfg(feature = "bench")]
    pub async fn probe(
        &self,
        given: String,
        commands: Vec<vm::probe::Command>,
    ) -> Result<Vec<node::engine::Probed>, OperationError> {
        let id = self.local.service().machines().id_of(&given, None)?;
        Ok(self.local.host().run_mutating(move |service| service.machines().probe(id, &commands)).await?)
    }
}

async fn list_on_other(
    member: &Membership,
    node: NodeId,
    caller: &Caller,
    query: &MachinesQuery,
) -> Result<MachinesAnswer, CallError> {
    member.call(node, &peers::machines(query).by(caller), LIST_TIMEOUT).await
}

/// Adds a machine to a list. Both nodes of a move may report it, and a report that it has ended never hides a live one.
fn insert_once(machines: &mut BTreeMap<MachineId, Machine>, machine: Machine) {
    let is_listed_as_live = machines.get(&machine.id).is_some_and(|listed| listed.ended.is_none());
    if machine.ended.is_none() || !is_listed_as_live {
        machines.insert(machine.id, machine);
    }
}

/// Kills the machines of this node that a request selects. Fails with the first error if none was killed.
fn kill_selected(service: &Service, request: &KillRequest, tenant: Option<&Tenant>) -> Result<KillAnswer, NodeError> {
    let (killed, failures) = match (request.ids.as_slice(), request.all) {
        ([], false) => return Err(NodeError::NothingNamed),
        ([], true) => {
            let (killed, failures) = service.machines().kill_running(tenant);
            (killed, failures.into_iter().map(|(id, error)| (id.to_string(), error)).collect::<Vec<_>>())
        }
        (_, true) => return Err(NodeError::IdsAndAll),
        (selectors, false) => {
            check_count(selectors.len() as u64)?;
            kill_each(service, selectors, tenant)
        }
    };

    let (killed, failures) = batch_outcome(killed, failures)?;
    Ok(KillAnswer { killed, failures: failures.into_iter().map(|(given, error)| failure(given, &error)).collect() })
}

/// Kills machines of this node by their IDs or ID suffixes. A failure repeats the client's text.
fn kill_each(service: &Service, selectors: &[String], tenant: Option<&Tenant>) -> Outcome<MachineId, String> {
    let lookups: Vec<_> = selectors.iter().map(|given| service.machines().id_of(given, tenant)).collect();
    let ids: Vec<MachineId> = lookups.iter().flatten().copied().collect();
    let mut outcomes = service.machines().kill(&ids).into_iter();

    let mut killed = Vec::new();
    let mut failures = Vec::new();
    for (given, lookup) in selectors.iter().zip(lookups) {
        match lookup.and_then(|_| outcomes.next().expect("each ID has an outcome")) {
            Ok(id) => killed.push(id),
            Err(error) => failures.push((given.clone(), error)),
        }
    }
    (killed, failures)
}

fn extend(answer: &mut KillAnswer, more: KillAnswer) {
    answer.killed.extend(more.killed);
    answer.failures.extend(more.failures);
}

fn failure_of(error: CallError, id: String) -> Failure {
    match error {
        CallError::Remote { error, .. } => error.of(id),
        CallError::Cluster(error) => OperationError::from(error).of(id),
    }
}
