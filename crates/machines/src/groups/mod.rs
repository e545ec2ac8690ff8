//! Operations on groups: the running machines that private networks connect (decision 112, `docs/design/groups.md`).
//!
//! | file | contents |
//! |---|---|
//! | this one | pause, resume, move, checkpoint, rollback and kill, which are those of single machines with several at once |
//! | `blueprint` | what a copy keeps of its original |
//! | `copies` | captures a group at one instant, and starts copies of it |
//! | `snapshots` | saves such a capture, and starts copies of that |

mod blueprint;
mod copies;
mod snapshots;

use std::sync::Arc;

use api::wire::{Group, GroupCheckpoint, GroupMember, GroupRolledBack, KillRequest, ResumeGroupRequest, ResumeRequest};
use api::{Caller, ErrorCode, NetworkName};
use membership::OperationError;
use membership::background::run_to_completion;
use node::settings::Record;
use types::NodeId;

use crate::checkpoints::Checkpoints;
use crate::inventory::Machines;
use crate::moves::Moves;
use crate::networks::{Networks, Unit, parse_any_name};
use crate::pause::Pauses;
use crate::rollbacks::Rollbacks;
pub use copies::{Copies, CopyRequest};
pub use snapshots::{GroupSnapshots, templates_of_snapshot};

/// Number of times that a group's machines are killed, since others may join it or be resumed meanwhile.
const KILL_ROUNDS: u32 = 3;

/// Applies the operations of single machines to groups.
#[derive(derive_new::new)]
pub struct Groups {
    networks: Arc<Networks>,
    pauses: Arc<Pauses>,
    moves: Arc<Moves>,
    machines: Arc<Machines>,
    checkpoints: Arc<Checkpoints>,
    rollbacks: Arc<Rollbacks>,
}

impl Groups {
    /// Pauses the group of a network whose members run on this node.
    ///
    /// # Errors
    /// As [`Pauses::pause`], for all its machines together.
    pub async fn pause(&self, caller: &Caller, given: &str) -> Result<Group, OperationError> {
        let network = self.networks.group_here(caller, given).await?;
        let records = self.pauses.pause_group(Unit::Group(network.clone())).await?;
        Ok(view(&network, members_of(&records, None)))
    }

    /// Resumes the members of a network that were paused as a group, and returns the group that then runs. Members that were
    /// paused alone stay paused.
    ///
    /// # Errors
    /// Fails if no member runs or was paused with a group, or as [`Pauses::resume`].
    pub async fn resume(&self, caller: &Caller, given: &str, request: ResumeGroupRequest) -> Result<Group, OperationError> {
        let network = parse_any_name(caller, given)?;
        let request = ResumeRequest { on: request.on, ..ResumeRequest::default() };
        for id in self.networks.paused_groups(&network).await? {
            Box::pin(self.pauses.resume(id, &request)).await?;
        }

        let members = self.networks.running_group(&network).await?;
        if members.is_empty() {
            let message = format!("network {network} has no paused group");
            let remedy = "resume machines that were paused alone with `farfork resume`; `farfork network ls` lists them";
            return Err(OperationError::new(ErrorCode::NotReady, message, remedy));
        }
        Ok(view(&network, members))
    }

    /// Moves the group of a network whose members run on this node to another one, by default any with room.
    ///
    /// # Errors
    /// As [`Moves::move_machine`], for all its machines together.
    pub async fn move_group(&self, caller: &Caller, given: &str, to: Option<&str>) -> Result<Group, OperationError> {
        let network = self.networks.group_here(caller, given).await?;
        let departure = self.moves.move_unit(Unit::Group(network.clone()), to).await?;
        Ok(view(&network, members_of(&departure.records, Some(departure.node))))
    }

    /// Saves a checkpoint of the group of a network whose members run on this node.
    ///
    /// # Errors
    /// As [`Checkpoints::checkpoint`], for all its machines together.
    pub async fn checkpoint(
        self: &Arc<Self>,
        caller: &Caller,
        given: &str,
        message: Option<String>,
    ) -> Result<GroupCheckpoint, OperationError> {
        let network = self.networks.group_here(caller, given).await?;
        let this = Arc::clone(self);
        let saving = async move {
            let held = this.networks.hold(&Unit::Group(network)).await?;
            this.checkpoints.save(&held.guards, message, true).await
        };

        let checkpoints = self.checkpoints.save_with_copies(saving).await?;
        Ok(GroupCheckpoint { id: checkpoints[0].id, checkpoints })
    }

    /// Returns the machines of a checkpoint of a network's group to it.
    ///
    /// # Errors
    /// As [`Rollbacks::roll_back`], for all its machines together.
    pub async fn roll_back(
        &self,
        caller: &Caller,
        given: &str,
        checkpoint: Option<String>,
    ) -> Result<GroupRolledBack, OperationError> {
        let network = parse_any_name(caller, given)?;
        self.rollbacks.roll_back_group(caller, &network, checkpoint).await
    }

    /// Kills the running and paused machines that a network connects, and returns them.
    ///
    /// # Errors
    /// Fails if the network is not found, a node does not respond, or a machine remains.
    pub async fn kill(self: &Arc<Self>, caller: &Caller, given: &str) -> Result<Group, OperationError> {
        let network = parse_any_name(caller, given)?;
        let this = Arc::clone(self);
        let caller = caller.clone();
        run_to_completion(async move { this.kill_connected(&caller, &network).await }).await
    }

    async fn kill_connected(&self, caller: &Caller, network: &NetworkName) -> Result<Group, OperationError> {
        // The machines that connect the other networks to this one may be the first to end.
        let (mut members, networks) = self.networks.connected_members(vec![network.clone()]).await?;
        if members.is_empty() {
            self.networks.check_exists(network).await?;
        }

        let mut killed: Vec<GroupMember> = Vec::new();
        let mut failure = None;
        for _ in 0..KILL_ROUNDS {
            if members.is_empty() {
                break;
            }
            let ids = members.iter().map(|member| member.machine.to_string()).collect();
            failure = match Box::pin(self.machines.kill(caller, false, KillRequest { ids, all: false })).await {
                Ok(answer) => answer.failures.into_iter().next().map(|failure| OperationError::Elsewhere(Box::new(failure))),
                Err(error) => Some(error),
            };

            members.retain(|member| killed.iter().all(|other| other.machine != member.machine));
            killed.extend(members.into_iter().map(|member| GroupMember { node: None, ..member }));
            members = self.networks.connected_members(networks.clone()).await?.0;
        }

        if members.is_empty() {
            return Ok(view(network, killed));
        }
        let message = format!("machines keep joining network {network}");
        Err(failure.unwrap_or_else(|| OperationError::new(ErrorCode::Busy, message, "retry when they have started")))
    }
}

fn members_of(records: &[Record], node: Option<NodeId>) -> Vec<GroupMember> {
    let member = |record: &Record| {
        let service = record.namesake().service(&record.terms);
        Some(GroupMember { service, machine: record.id, node, address: record.private_address? })
    };
    records.iter().filter_map(member).collect()
}

fn view(network: &NetworkName, members: Vec<GroupMember>) -> Group {
    Group { network: network.name.clone(), tenant: network.tenant.to_string(), members }
}
