//! The rules of private networks: their running members are on one node, and a network with members stays.

use std::collections::BTreeSet;

use types::{MachineId, NodeId, Tenant};

use crate::command::{Command, Refusal};
use crate::state::{HandoverStage, HistoryStep, NETWORK_KEY_PREFIX, PauseStep, RecordChange, State, Target, Transfer};

/// The machines that one entry lets a node start, and their networks.
#[derive(Default)]
struct Arrivals<'a> {
    machines: BTreeSet<MachineId>,
    networks: BTreeSet<(&'a Tenant, &'a str)>,
}

impl<'a> Arrivals<'a> {
    fn add(&mut self, machine: MachineId, tenant: &'a Tenant, networks: &'a BTreeSet<String>) {
        self.machines.insert(machine);
        self.networks.extend(networks.iter().map(|network| (tenant, network.as_str())));
    }

    fn add_listed(&mut self, state: &'a State, machine: MachineId) {
        if let Some(listed) = state.owned.get(&machine) {
            self.add(machine, &listed.tenant, &listed.networks);
        }
    }

    fn add_claimed(&mut self, transfer: &'a Transfer) {
        if transfer.to == Target::Starting {
            self.add(transfer.machine, &transfer.tenant, &transfer.networks);
        }
    }

    fn add_resumed(&mut self, state: &'a State, machine: MachineId, step: &PauseStep) {
        if *step == PauseStep::Take {
            self.add_listed(state, machine);
        }
    }

    fn add_moved(&mut self, state: &'a State, step: &HistoryStep) {
        if let HistoryStep::Advance(id, HandoverStage::Taken) = step
            && let Some(handover) = state.histories.handovers.get(id)
        {
            self.add_listed(state, handover.machine);
        }
    }

    fn check(&self, state: &State, node: NodeId) -> Result<(), Refusal> {
        if self.networks.is_empty() {
            return Ok(());
        }

        let moving = state.moving_machines();
        for (tenant, network) in &self.networks {
            let mut others = state.running_members(tenant, network).collect::<Vec<_>>();
            others.retain(|(member, _)| !self.machines.contains(member));

            // A move that fails takes its machines back to their source, so neither of its nodes is certain.
            if others.iter().any(|(member, _)| moving.contains(member)) {
                return Err(Refusal::NetworkInMove((*network).to_owned()));
            }

            // A lost node that returns may have split the network already.
            if let Some(&(machine, home)) = others.first().filter(|_| others.iter().all(|(_, home)| *home != node)) {
                return Err(Refusal::NetworkElsewhere { network: (*network).to_owned(), machine, node: home });
            }
        }
        Ok(())
    }
}

/// Checks a command against the members of networks. The machines of a group arrive together, so this precedes all its steps.
pub(super) fn check(state: &State, command: &Command) -> Result<(), Refusal> {
    let mut arrivals = Arrivals::default();
    let node = match command {
        Command::Transfer { node, transfers, .. } => {
            transfers.iter().for_each(|transfer| arrivals.add_claimed(transfer));
            node
        }
        Command::Pause { node, machine, step, .. } => {
            arrivals.add_resumed(state, *machine, step);
            node
        }
        Command::PauseGroup { node, steps } => {
            steps.iter().for_each(|(machine, _, step)| arrivals.add_resumed(state, *machine, step));
            node
        }
        Command::History { node, step } => {
            arrivals.add_moved(state, step);
            node
        }
        Command::MoveGroup { node, steps } => {
            steps.iter().for_each(|step| arrivals.add_moved(state, step));
            node
        }
        Command::Records(tenant, changes) => return changes.iter().try_for_each(|change| check_record(state, tenant, change)),
        _ => return Ok(()),
    };
    arrivals.check(state, *node)
}

fn check_record(state: &State, tenant: &Tenant, change: &RecordChange) -> Result<(), Refusal> {
    let removed = change.key.strip_prefix(NETWORK_KEY_PREFIX).filter(|_| change.new.is_none());
    match removed {
        Some(network) if state.owned.members(tenant, network).next().is_some() => {
            Err(Refusal::NetworkInUse(network.to_owned()))
        }
        _ => Ok(()),
    }
}
