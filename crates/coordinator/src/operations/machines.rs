//! Finds, lists and kills machines, on whichever node they are.

use crate::member::peers::{self, CallError};
use api::wire::Failure;
use std::collections::HashMap;
use std::time::Duration;

use api::Caller;
use api::wire::{KillAnswer, KillRequest, Listed, Machine, MachinesAnswer, State};
use futures_util::StreamExt;
use node::registry;
use node::service::{Service, check_count};
use node::view::{failure, machine};
use types::{ImageId, NodeId};

use super::relay::Location;
use super::{OperationError, Operations};
use crate::member::Membership;

/// Timeout for other nodes to list their machines.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent lookups of which other node has a machine.
const LOCATE_CONCURRENCY: usize = 16;
/// Timeout for other nodes to kill machines.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

impl Operations {
    /// Resolves a machine ID among the machines of the caller's tenant on this node. For an admin of all tenants, returns
    /// `given` unchanged.
    ///
    /// # Errors
    /// Fails if the ID matches none of the tenant's machines, or several.
    pub async fn machine_of(&self, caller: &Caller, given: String) -> Result<String, OperationError> {
        let Some(tenant) = caller.tenant().cloned() else { return Ok(given) };
        Ok(self.host().run_read_only(move |service| Ok(service.machines().id_of(&given, Some(&tenant))?.to_string())).await?)
    }

    /// Resolves an image ID among the images of the caller's tenant on this node. For an admin of all tenants, returns `given`
    /// unchanged.
    ///
    /// # Errors
    /// Fails if the ID matches none of the tenant's images, or several.
    pub(super) async fn image_of(&self, caller: &Caller, given: String) -> Result<String, OperationError> {
        let Some(tenant) = caller.tenant().cloned() else { return Ok(given) };
        Ok(self.host().run_read_only(move |service| Ok(service.images().id_of(&given, Some(&tenant))?.to_string())).await?)
    }

    /// Lists the machines of all nodes, oldest first. For a forwarded request, lists only this node's.
    ///
    /// # Errors
    /// Fails only if this node cannot list its machines. Other nodes that do not respond are named in the response.
    pub async fn machines(&self, caller: &Caller, is_forwarded: bool, state: Listed) -> Result<MachinesAnswer, OperationError> {
        let wanted = move |machine: &Machine| match state {
            Listed::All => true,
            Listed::Running => machine.state == State::Running,
            Listed::Ended => machine.state == State::Ended,
        };
        let owner = caller.clone();
        let list = move |service: &Service| {
            // Look up each image's resident percentage only once, since thousands of machines may share one image.
            let mut percents: HashMap<ImageId, Option<u8>> = HashMap::new();
            let mut percent =
                |image| *percents.entry(image).or_insert_with(|| Some(service.images().residency(image)?.settled_percent()));
            let listed = service.machines().all();
            let visible = listed.iter().filter(|facts| owner.sees(&facts.tenant));
            let digests = service.images().digests();
            let digest = |facts: &registry::Machine| digests.get(&facts.image).copied();
            let listed = visible.map(|facts| machine(facts, digest(facts), &mut percent)).filter(wanted);
            Ok(listed.collect())
        };
        let here: Vec<Machine> = self.host().run_read_only(list).await?;
        let Some(member) = self.member().ok().filter(|_| !is_forwarded) else {
            return Ok(MachinesAnswer { machines: here, unheard: Vec::new() });
        };
        let of = |node: NodeId, machines: Vec<Machine>| {
            machines.into_iter().map(move |machine| Machine { node: Some(node), ..machine })
        };
        let mut machines: Vec<Machine> = of(member.node(), here).collect();
        let mut unheard = Vec::new();
        for (node, response) in member.call_others(&peers::machines(state).by(caller), LIST_TIMEOUT).await {
            match response {
                Ok(response) => machines.extend(of(node, response.machines)),
                Err(_) => unheard.push(node),
            }
        }
        machines.sort_by_key(|machine| machine.id);
        Ok(MachinesAnswer { machines, unheard })
    }

    /// Kills machines, on whichever nodes they are. For a forwarded request, kills only those on this node.
    ///
    /// # Errors
    /// Fails if no machine could be killed.
    pub async fn kill(&self, caller: &Caller, is_forwarded: bool, request: KillRequest) -> Result<KillAnswer, OperationError> {
        match self.member().ok().filter(|_| !is_forwarded) {
            Some(member) => self.kill_everywhere(member, caller, request).await,
            None => self.kill_here(caller, request).await,
        }
    }

    async fn kill_everywhere(
        &self,
        member: &Membership,
        caller: &Caller,
        request: KillRequest,
    ) -> Result<KillAnswer, OperationError> {
        if request.all {
            let call = peers::kill(&request).by(caller);
            let mut answer = self.kill_here(caller, request).await?;
            for (node, response) in member.call_others(&call, KILL_TIMEOUT).await {
                match response {
                    Ok(there) => extend(&mut answer, there),
                    // The node's machines may still be running.
                    Err(error) => answer.failures.push(failure_of(error, format!("machines of node {node}"))),
                }
            }
            return Ok(answer);
        }
        check_count(request.ids.len() as u64)?;
        let (ids, tenant) = (request.ids.clone(), caller.tenant().cloned());
        let is_remote = move |service: &Service, id: &String| service.machines().id_of(id, tenant.as_ref()).is_err();
        let (away, here): (Vec<String>, Vec<String>) =
            self.host().run_read_only(move |service| Ok(ids.into_iter().partition(|id| is_remote(service, id)))).await?;
        let located = futures_util::stream::iter(away).map(async |id| {
            self.wait_for_move(&id).await;
            let killing = async {
                match self.locate_or_paused(member, caller, &id).await.map_err(|error| error.of(id.clone()))? {
                    Location::Node(node) => {
                        let call = peers::kill(&KillRequest { ids: vec![id.clone()], all: false }).by(caller);
                        member.call(node, &call, KILL_TIMEOUT).await.map(Some).map_err(|error| failure_of(error, id.clone()))
                    }
                    Location::Paused(_) => {
                        let killed = self.kill_paused(caller, &id).await.map_err(|error| error.of(id.clone()))?;
                        Ok(killed.map(|id| KillAnswer { killed: vec![id], failures: Vec::new() }))
                    }
                    Location::Nowhere => Ok(None),
                }
            };
            let outcome: Result<Option<KillAnswer>, Failure> = killing.await;
            (id, outcome)
        });
        let outcomes: Vec<_> = located.buffer_unordered(LOCATE_CONCURRENCY).collect().await;
        let mut answer = KillAnswer { killed: Vec::new(), failures: Vec::new() };
        // Machines that no node has are passed to this node, which reports them as not found.
        let mut rest = here;
        for (id, outcome) in outcomes {
            match outcome {
                Ok(Some(there)) => extend(&mut answer, there),
                Ok(None) => rest.push(id),
                Err(failure) => answer.failures.push(failure),
            }
        }
        if !rest.is_empty() {
            match self.kill_here(caller, KillRequest { ids: rest, all: false }).await {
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

    async fn kill_here(&self, caller: &Caller, request: KillRequest) -> Result<KillAnswer, OperationError> {
        let tenant = caller.tenant().cloned();
        let (killed, failures) = self
            .host()
            .run_mutating(move |service| service.machines().kill(&request.ids, request.all, tenant.as_ref()))
            .await?;
        let failures = failures.into_iter().map(|(id, error)| failure(id, &error)).collect();
        Ok(KillAnswer { killed, failures })
    }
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
