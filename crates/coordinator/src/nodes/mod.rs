//! Listing, admitting, draining and removing nodes, and explaining placement.

mod drain;
mod health;
mod pools;
mod status;
mod trust;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::Caller;
use api::wire::{self, ClusterAnswer, ExplainAnswer, Explained, NodeFactsAnswer, NodeRow, Room};
use control::CommandResponse;
use control::command::{Command, Refusal};
use control::state::node::VERSION;
use control::state::{ImageKey, Life, Node, Resources, Role, State};
use hyper::body::Incoming;
use hyper::{Request, Response};
use jobs::service::Jobs;
use machines::fork::check_amounts;
use machines::moves::Moves;
use membership::forward::{Body, Forwarded, Lane};
use membership::placing::name_of;
use membership::token::JoinToken;
use membership::{ClusterError, LocalNode, Membership, OperationError, node_names, peers};
use node::{NodeError, ShortId};
use tokio::time::Instant;
use types::{Digest, FullName, MachineId, Name, NodeId};
use uuid::Uuid;

use drain::{lost_outputs, waits_for_in_state};

/// Timeout for another node to report its own status.
const FACTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Change to a node's status in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Stops placing new machines on the node.
    Cordon,
    /// Allows placing machines on the node again.
    Uncordon,
    /// Moves the node's images to other nodes.
    Drain,
    /// Stops draining the node.
    Undrain,
    /// Excludes the node permanently.
    Revoke,
    /// Removes the node from the cluster's state.
    Remove,
}

/// Operations on nodes.
#[derive(derive_new::new)]
pub struct Nodes {
    local: Arc<LocalNode>,
    moves: Arc<Moves>,
    jobs: Arc<Jobs>,
    #[new(value = "Instant::now()")]
    started: Instant,
}

impl Nodes {
    /// Describes the cluster and its nodes. With `is_stale`, from this node's copy of the state, which needs no quorum.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster, or a quorum is needed and there is none.
    pub async fn cluster_status(&self, is_stale: bool) -> Result<ClusterAnswer, OperationError> {
        let member = self.local.member()?;
        let caller = Caller::of_node(self.local.id(), None);
        let draining = if is_stale { BTreeMap::new() } else { self.ask_draining_nodes(&*member.read().await?, &caller).await };
        if !draining.is_empty() {
            // A machine that has just left must show as a move.
            member.read().await?;
        }
        let (state, applied) = member.consensus.stale_and_index();
        let (usage, in_use, voters) = (state.usage(), state.in_use(), member.consensus.voters());
        let room_of = |all: &BTreeMap<NodeId, Resources>, id: &NodeId| {
            let recorded = room(all.get(id).copied().unwrap_or_default());
            Room { machines: recorded.machines.max(draining.get(id).map_or(0, |facts| facts.running)), ..recorded }
        };
        let row = |(id, node): (&NodeId, &Node)| NodeRow {
            id: *id,
            name: node.facts.name.to_string(),
            address: node.facts.address.to_string(),
            life: node.life.to_string(),
            role: if node.role == Role::Voter { wire::Role::Voter } else { wire::Role::Learner },
            votes: voters.contains(id),
            is_cordoned: node.is_cordoned,
            is_draining: node.is_draining,
            moves: state.moves_from(*id) as u64,
            capacity: room(node.facts.capacity),
            taken: room_of(&usage, id),
            in_use: room_of(&in_use, id),
            images: state.images.count_held_by(*id) as u64,
            cpu: Some((&node.facts.profile).into()),
            version: node.facts.labels.get(VERSION).cloned(),
            drain_waits_for: match draining.get(id) {
                Some(facts) if !facts.drain_waits_for.is_empty() => facts.drain_waits_for.clone(),
                // The node does not respond, or has not learned of its drain yet.
                _ => waits_for_in_state(&state, *id, &caller),
            },
        };
        Ok(ClusterAnswer {
            node: member.node(),
            leader: member.consensus.leader(),
            nodes: state.nodes.iter().map(row).collect(),
            applied,
            time_ms: state.time.0,
            is_stale,
            warnings: Vec::new(),
        })
    }

    /// Asks the draining nodes for their status, and omits those that do not respond. The state learns of branches and
    /// moved machines with a delay, during which a node would look drained.
    async fn ask_draining_nodes(&self, state: &State, caller: &Caller) -> BTreeMap<NodeId, NodeFactsAnswer> {
        let mut requests = Vec::new();
        for (&id, node) in &state.nodes {
            if node.is_draining && node.life == Life::Up {
                requests.push(async move { Some((id, self.node_facts(caller, &id.to_string(), false).await.ok()?)) });
            }
        }
        futures_util::future::join_all(requests).await.into_iter().flatten().collect()
    }

    /// Creates a single-use token that lets a node join. `by` is the node that forwarded the request, if any.
    ///
    /// # Errors
    /// [`OperationError`] if this node or the forwarding node is not a voter, or there is no quorum.
    pub async fn token(&self, name: &Name, role: Role, by: Option<Forwarded>) -> Result<JoinToken, OperationError> {
        let member = self.local.member()?;
        Forwarded::check_voter(by)?;
        let token = member.token(name, |token| Command::AddToken { token, name: name.clone(), role }).await?;
        tracing::info!(%name, ?role, "created a join token");
        Ok(token)
    }

    /// Changes a node's status in the cluster. The node is given by its name, its ID or a suffix of its ID. `by` is the node
    /// that forwarded the request, if any. Returns warnings about data that has left the cluster with the node.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not found, or the cluster refuses. Nothing has changed, unless the error says that the
    /// outcome is unknown.
    pub async fn change_node(&self, given: &str, change: Change, by: Option<Forwarded>) -> Result<Vec<String>, OperationError> {
        Forwarded::check_voter(by)?;
        let member = self.local.member()?;
        let node = match node_names::find(&*member.read().await?, given) {
            // An admitted node may not have registered yet. Accepting its full ID lets a lost certificate be revoked before it
            // is used.
            Err(ClusterError::UnknownNode(_)) if change == Change::Revoke => {
                let full = given.parse::<Uuid>().map_err(|_| ClusterError::UnknownNode(given.to_owned()))?;
                NodeId::from_uuid(full)
            }
            found => found?,
        };
        let command = match change {
            Change::Cordon => Command::Cordon { node, is_cordoned: true },
            Change::Uncordon => Command::Cordon { node, is_cordoned: false },
            Change::Drain => Command::Drain { node, is_draining: true },
            Change::Undrain => Command::Drain { node, is_draining: false },
            Change::Revoke => Command::Revoke { node },
            Change::Remove => Command::Remove { node },
        };
        let leaves = matches!(change, Change::Revoke | Change::Remove);
        let state = member.consensus.stale();
        let is_lost = |id: &MachineId| leaves && state.standby_of(*id).is_none_or(|standby| standby == node);
        let machines = Vec::from_iter(state.owned.of_node(node).filter(is_lost));
        let Err(error) = propose_change(member, command).await else {
            let outputs = if leaves { lost_outputs(&member.consensus.stale(), node) } else { Vec::new() };
            return Ok(describe_lost(&machines).into_iter().chain(outputs).collect());
        };
        // The cluster has one refusal for a volume's writer and for its only copy.
        let is_for_volume = matches!(error, ClusterError::Refused(Refusal::HasVolume { .. }));
        let error = OperationError::from(error);
        match describe_writer(&member.consensus.stale(), node).filter(|_| is_for_volume) {
            Some(message) => {
                let remedy = "drain the node, or start it if it is down; revoke the node if it is permanently gone";
                Err(OperationError::new(error.api_code(), message, remedy))
            }
            None => Err(error),
        }
    }

    /// Returns the machines, images and other status of a node. The node is given by its name, its ID or a suffix of its ID.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not found or does not respond; also that node's own error.
    pub async fn node_facts(
        &self,
        caller: &Caller,
        given: &str,
        is_forwarded: bool,
    ) -> Result<NodeFactsAnswer, OperationError> {
        let is_this_one = ShortId::parse(given).is_ok_and(|short| short.matches(self.local.id().as_uuid()));
        let member = match self.local.member() {
            Err(_) if is_this_one => return self.local_facts(caller).await,
            member => member?,
        };
        // A known node is found without a quorum: monitoring matters most when the cluster has lost its quorum.
        let node = match node_names::find(&member.consensus.stale(), given) {
            Err(ClusterError::UnknownNode(_)) if is_this_one => member.node(),
            Err(ClusterError::UnknownNode(_)) => node_names::look_up(member, given).await?,
            found => found?,
        };
        if node == member.node() {
            return self.local_facts(caller).await;
        }
        // The forwarding node resolved the name to this node, but this node resolves it to another. Forwarding again could
        // loop.
        if is_forwarded {
            return Err(ClusterError::UnknownNode(given.to_owned()).into());
        }
        Ok(member.call(node, &peers::node_facts(node).by(caller), FACTS_TIMEOUT).await?)
    }

    /// Replaces the ID of each member of the cluster in a text with its name.
    #[must_use]
    pub fn with_names(&self, text: &str) -> String {
        let state = self.local.stale_state();
        let nodes = state.nodes.iter().map(|(id, node)| (id.to_string(), node.facts.name.as_str()));
        nodes.filter(|(id, _)| text.contains(id)).fold(text.to_owned(), |text, (id, name)| text.replace(&id, name))
    }

    /// Explains where `count` machines would run now. `given` names a template, an image, or a machine, which stands for its
    /// image.
    ///
    /// # Errors
    /// [`OperationError`] if `given` is not found, the amounts are out of range, or there is no quorum.
    pub async fn explain(
        &self,
        caller: &Caller,
        given: &str,
        count: u64,
        limit_bytes: Option<u64>,
    ) -> Result<ExplainAnswer, OperationError> {
        let member = self.local.member()?;
        check_amounts(count, limit_bytes)?;
        let state = member.read().await?;
        let (image, runs_on) = self.resolve_explained(member, &state, caller, given).await?;
        let plan = Membership::place((&state, &*member.loads().await), &image, count, limit_bytes, &BTreeMap::new());
        let named = |id: &types::NodeId| name_of(&state, *id);
        let nodes = plan.verdicts.iter().map(|(id, verdict)| {
            let holder = state.images.get(&image).and_then(|image| image.holders.get(id));
            let planned = plan.opens.iter().find(|(node, _)| node == id).map(|(_, sources)| sources);
            let sources = planned.or_else(|| holder.map(|holder| &holder.sources));
            Explained {
                name: named(id),
                id: *id,
                count: verdict.count(),
                why: verdict.to_string(),
                settled_percent: holder.map(|holder| holder.percent),
                sources: sources.into_iter().flatten().map(named).collect(),
            }
        });
        let runs_on = runs_on.map(|node| named(&node));
        Ok(ExplainAnswer { image: image.digest.to_string(), runs_on, left: plan.left, nodes: nodes.collect() })
    }

    /// Resolves `given` (a template, an image or a machine) to an image. For a machine, also returns the node that it runs on.
    async fn resolve_explained(
        &self,
        member: &Membership,
        state: &State,
        caller: &Caller,
        given: &str,
    ) -> Result<(ImageKey, Option<NodeId>), OperationError> {
        let own = caller.tenant().cloned().unwrap_or_default();
        let unknown = || NodeError::UnknownTemplate { name: given.to_owned() };
        if let Ok(digest) = given.parse() {
            let key = ImageKey { tenant: own, digest };
            let is_known = state.images.contains_key(&key);
            return if is_known { Ok((key, None)) } else { Err(NodeError::UnknownImage { id: given.to_owned() }.into()) };
        }
        let named = caller.name(given);
        if let Ok(name) = &named
            && let Some(digest) = Membership::template(state, name)
        {
            return Ok((ImageKey { tenant: name.tenant.clone(), digest }, None));
        }
        if ShortId::parse(given).is_err() {
            return Err(named.err().map_or_else(|| unknown().into(), OperationError::from));
        }
        let (looked_for, tenant) = (given.to_owned(), caller.tenant().cloned());
        let here = self.local.host().run_read_only(move |service| {
            let id = service.machines().id_of(&looked_for, tenant.as_ref())?;
            let machine = service.machines().machine(id)?.machine;
            Ok((machine.tenant, service.images().digests().get(&machine.image).copied()))
        });
        let (tenant, digest, node) = match here.await {
            Ok((tenant, digest)) => (tenant, digest, member.node()),
            Err(NodeError::UnknownMachine { .. }) => {
                let node = member.locate(given, caller).await?.ok_or_else(unknown)?;
                let found = member.call(node, &peers::machine(given).by(caller), member.timing.stretch(FACTS_TIMEOUT)).await;
                let machine =
                    found.map_err(|error| error.status().map_or(error.into(), |_| OperationError::from(unknown())))?.machine;
                let tenant = machine.tenant.parse().map_err(NodeError::from)?;
                (tenant, machine.image_digest.and_then(|digest| digest.parse().ok()), node)
            }
            Err(error) => return Err(error.into()),
        };
        let key = digest.map(|digest| ImageKey { tenant, digest }).filter(|key| state.images.contains_key(key));
        // If the cluster does not know the machine's image, the image exists only on the machine's node, so there is no
        // placement to explain.
        let key = key.ok_or_else(|| ClusterError::LocalImage { machine: given.to_owned(), node: name_of(state, node) })?;
        Ok((key, Some(node)))
    }

    /// Resolves the name, ID or ID suffix of a cluster node. Returns `None` if it is this node.
    ///
    /// # Errors
    /// [`OperationError`] if this node is not in a cluster, or no node or several nodes match.
    pub async fn other_node(&self, given: &str) -> Result<Option<NodeId>, OperationError> {
        let member = self.local.member()?;
        let node = node_names::look_up(member, given).await?;
        Ok((node != member.node()).then_some(node))
    }

    /// Returns the other node that handles requests with this idempotency key, or `None` if this node handles them. Rendezvous
    /// hashing makes all nodes choose the same node.
    ///
    /// # Errors
    /// [`OperationError`] if the node is not in a cluster.
    pub fn node_for_idempotency_key(&self, key: Digest) -> Result<Option<NodeId>, OperationError> {
        let state = self.local.member()?.consensus.stale();
        let up = state.nodes.iter().filter(|(_, node)| node.life == Life::Up);
        let node = up.map(|(id, _)| *id).min_by_key(|node| Digest::of(format!("{key}{node}").as_bytes()));
        Ok(node.filter(|node| *node != self.local.id()))
    }

    /// Forwards an API request to another member, on behalf of the caller.
    ///
    /// # Errors
    /// [`OperationError`] if that node is unreachable or does not respond.
    pub async fn forward_as(
        &self,
        node: NodeId,
        caller: &Caller,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, OperationError> {
        Ok(self.local.member()?.pass_on(node, caller, request).await?)
    }

    /// Forwards a request that carries its own credentials to another member. Such requests may stay open for long, so they
    /// are spread over several connections.
    ///
    /// # Errors
    /// [`OperationError`] if that node is unreachable or does not respond.
    pub async fn forward_verbatim(
        &self,
        node: NodeId,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, OperationError> {
        request.extensions_mut().insert(Lane::Long);
        Ok(self.local.member()?.send(node, request).await?)
    }
}

async fn propose_change(member: &Membership, command: Command) -> Result<(), ClusterError> {
    if let Command::Revoke { node } | Command::Remove { node } = &command
        && member.consensus.voters() == [*node]
    {
        return Err(ClusterError::LastVote(*node));
    }
    tracing::info!(%command, "proposing a change to a node");
    match member.propose(None, command).await? {
        CommandResponse::Refused(refusal) => Err(refusal.into()),
        _ => Ok(()),
    }
}

/// Names the machines that were lost with a node, if there are any.
fn describe_lost(machines: &[MachineId]) -> Option<String> {
    const NAMED_MAX: usize = 20;
    let ids: Vec<String> = machines.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    let more = if machines.len() > NAMED_MAX { format!(" and {} more", machines.len() - NAMED_MAX) } else { String::new() };
    (!ids.is_empty()).then(|| format!("machines lost with the node: {}{more}; see `farfork ls --all`", ids.join(", ")))
}

/// Describes a running machine on `node` that writes to a volume, if there is one.
fn describe_writer(state: &State, node: NodeId) -> Option<String> {
    state.volumes.named.iter().find_map(|((tenant, name), volume)| {
        let machine =
            volume.writer.filter(|writer| writer.node == node && !state.paused.contains_key(&writer.machine))?.machine;
        let volume = FullName { tenant: tenant.clone(), name: name.clone() };
        let node = name_of(state, node);
        Some(format!("machine {machine} on node {node} writes to volume {volume}, and other copies may lack its changes"))
    })
}

fn room(of: Resources) -> Room {
    let Resources { memory_bytes, cpu_millis, machines } = of;
    Room { memory_bytes, cpu_millis, machines }
}

#[cfg(test)]
mod tests {
    use control::state::{Volume, Writer};
    use types::{Digest, DiskSize, MachineId, Tenant};

    use super::*;

    #[test]
    fn only_the_node_of_a_writer_is_described_as_writing() {
        let [writing, other] = [1, 2].map(|number| NodeId::from_uuid(Uuid::from_u128(number)));
        let volume = Volume {
            id: Uuid::nil(),
            size: DiskSize::from_bytes(1 << 30).unwrap(),
            digest: Digest::of(b"version"),
            fallback: None,
            pending: None,
            writer: Some(Writer { node: writing, machine: MachineId::from_uuid(Uuid::from_u128(3)) }),
            token: "token".to_owned().into(),
        };
        let mut state = State::default();
        state.volumes.named.insert((Tenant::default(), Name::parse("data").unwrap()), volume);
        assert!(describe_writer(&state, writing).unwrap().contains("writes to volume data"));
        assert_eq!(describe_writer(&state, other), None);
    }
}
