//! Reads and extends the histories of this node's machines, and lets one machine take over the ID of another.

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use agent::sandbox::NAME_SERVER;
use api::wire::{Effect, Event, History, Inheritance, Lifecycle};
use network::GuestId;
use types::{ImageId, MachineId, Reason, Tenant};
use uuid::Uuid;
use vm::class::Devices;

use super::Service;
use super::links::Succession;
use super::machines::Machines;
use crate::engine::{EngineError, ErrorKind};
use crate::error::NodeError;
use crate::guest::identity::{self, KeptConnections, Subject};
use crate::history::{Ancestor, Merged, difference, origin, sum, union, with_event, with_merge};
use crate::lifecycle::{Step, transition};
use crate::published::{Ports, Published};
use crate::registry::{Machine, MachineGuard, Origin, Start};
use crate::settings::{MachineSettings, Record, lifetime};

/// A machine that takes over the ID of another.
pub struct Successor {
    id: MachineId,
    history: History,
    /// The part of its worker's traffic that `history` has.
    recorded: Arc<[Effect]>,
    keeps_members: bool,
}

impl Successor {
    /// Returns the machine `id`, which continues with this history. With `keeps_members` it keeps its connections on private
    /// networks, because its peers have successors of the same instant.
    #[must_use]
    pub fn new(id: MachineId, history: History, keeps_members: bool) -> Self {
        Self { id, history, recorded: Arc::default(), keeps_members }
    }
}

impl Machines {
    /// Returns a machine's history, with the traffic that its worker has counted so far.
    #[must_use]
    pub fn history_of(&self, machine: &Machine) -> History {
        let effects = sum(&machine.history.effects, &difference(&self.traffic_of(machine), &machine.recorded_traffic));
        History { effects, ..History::clone(&machine.history) }
    }

    /// Returns all traffic that a machine's worker has counted.
    fn traffic_of(&self, machine: &Machine) -> Vec<Effect> {
        let id = machine.forked.id;
        let Some(link) = machine.readiness.as_ref().and_then(|readiness| readiness.link) else { return Vec::new() };
        let flows =
            self.engine.flows(id).inspect_err(|error| tracing::debug!(machine = %id, %error, "cannot read the traffic"));
        // DNS queries and claims go to the node itself.
        let outbound = flows.unwrap_or_default().into_iter().filter(|flow| *flow.peer.ip() != NAME_SERVER);
        let effect = |flow: vm::Flow| Effect {
            machine: id,
            name: self.engine.gateway().zip(link.guest).and_then(|(gateway, guest)| gateway.name_of(guest, *flow.peer.ip())),
            address: *flow.peer.ip(),
            port: flow.peer.port(),
            protocol: if flow.is_tcp { "tcp" } else { "udp" }.to_owned(),
            connections: flow.connections,
            sent_bytes: flow.sent_bytes,
            received_bytes: flow.received_bytes,
        };
        outbound.map(effect).collect()
    }

    /// Returns all that a machine keeps across a pause or a move, including its history.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown.
    pub fn full_record(&self, id: MachineId) -> Result<Record, NodeError> {
        let machine = self.registry.machine(id)?;
        Ok(Record { history: Some(self.history_of(&machine)), ..machine.record() })
    }

    /// Appends an event to a running machine's history, and adds the effects of another machine.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running.
    pub fn add_event(&self, guard: &MachineGuard, event: Event, effects: &[Effect]) -> Result<(), NodeError> {
        // The machine's own effects are counted by its worker.
        let others: Vec<Effect> = effects.iter().filter(|effect| effect.machine != event.machine).cloned().collect();
        self.registry.change(guard, |machine| {
            let effects = union(&machine.history.effects, &others);
            machine.history = Arc::new(History { effects, ..with_event(&machine.history, event) });
        })
    }

    /// Like [`Self::add_event`], for a merge that moves the common ancestor.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running.
    pub fn add_merge(&self, guard: &MachineGuard, event: Event, effects: &[Effect], merged: Merged) -> Result<(), NodeError> {
        // The ID is compared with those of the machine's branches and checkpoints, so it comes from this node's clock.
        let event = Event { id: Uuid::now_v7(), ..event };
        self.registry.change(guard, |machine| {
            machine.history = Arc::new(with_merge(&machine.history, event.id, merged));
        })?;
        self.add_event(guard, event, effects)
    }

    /// Returns the running machine that the guest network knows by this ID.
    #[must_use]
    pub fn of_guest(&self, guest: GuestId) -> Option<Machine> {
        self.registry.running_where(|machine| machine.guest_id() == Some(guest))
    }

    /// Returns what the children inherit of a machine that has just been frozen as `image`.
    pub(super) fn inheritance(&self, parent: MachineId, image: ImageId) -> Option<Arc<Inheritance>> {
        let machine = self.known(parent)?;
        let (history, egress) = (self.history_of(&machine), machine.egress_lists());
        let variables = machine.variables.as_deref().cloned();
        Some(Arc::new(Inheritance { parent, state: *image.as_uuid(), history, egress, variables }))
    }

    /// Replaces a machine's published ports, unless it has these already.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is not running, or a port is in use.
    pub fn set_published(&self, guard: &MachineGuard, ports: &[Ports]) -> Result<(), NodeError> {
        let id = guard.id();
        if self.known(id).is_some_and(|machine| machine.published.iter().map(Published::ports).eq(ports.iter().copied())) {
            return Ok(());
        }
        let published = self.open_ports(id, ports)?;
        self.registry.change(guard, |machine| machine.published = published)
    }
}

impl Service {
    /// Calls `work` with the image of the state at a branch. Returns `None` unless a machine of this node still runs from it.
    ///
    /// # Errors
    /// Those of `work`.
    pub fn with_state<T>(
        &self,
        tenant: &Tenant,
        state: Uuid,
        work: impl FnOnce(ImageId) -> Result<T, NodeError>,
    ) -> Result<Option<T>, NodeError> {
        let is_child = |machine: &Machine| machine.state_at_branch == Some(state) && machine.tenant == *tenant;
        let Some(child) = self.machines.registry.running_where(is_child) else { return Ok(None) };
        // The image gets a second ID, since the user may have removed it or may do so meanwhile.
        let image = self.images.register_image(self.engine.image_of(child.forked.id)?, Origin::Store, None);
        let result = work(image.facts.id);
        self.discard_image(&image);
        result.map(Some)
    }

    /// Lets a machine take over the ID of another, like [`Self::take_over`]. Its traffic so far stays under its own ID. If `copy`
    /// is given, that branch of the stopped `successor` continues in its place.
    ///
    /// # Errors
    /// Those of [`Self::take_over`].
    pub fn adopt(
        &self,
        guard: &MachineGuard,
        old: &Machine,
        successor: &Machine,
        copy: Option<MachineId>,
        event: Event,
    ) -> Result<(), NodeError> {
        let (id, child, traffic) = (old.forked.id, successor.forked.id, self.machines.traffic_of(successor));
        let own = sum(&successor.history.effects, &difference(&traffic, &successor.recorded_traffic));
        let effects = union(&own, &self.machines.history_of(old).effects);
        let history = History { effects, ..with_event(&successor.history, event) };
        let Some(copy) = copy else {
            let recorded = traffic.into_iter().map(|effect| Effect { machine: id, ..effect }).collect();
            return self.replace(guard, old, Successor { recorded, ..Successor::new(child, history, false) });
        };

        // A child that has been killed must not live on in its copy.
        self.machines.registry.running_machine(child).inspect_err(|_| _ = self.discard(copy))?;
        self.take_over(guard, old, Successor::new(copy, history, false))?;

        if let Ok(child) = self.machines.registry.claim(child) {
            self.machines.end_claimed(child, &format!("it continues as {id}"))?;
        }
        self.machines.registry.forget_ended(child);
        Ok(())
    }

    /// Kills a machine if it runs, and gives `successor` its ID, name, terms, ports and access tokens. `old` is its entry from
    /// the start of the operation. The machine is *replacing* until the caller finishes its [`Transition`](super::Transition).
    ///
    /// # Errors
    /// [`NodeError`] if `successor` is not running, or the machine has been killed since. `successor` is then discarded.
    pub fn take_over(&self, guard: &MachineGuard, old: &Machine, successor: Successor) -> Result<(), NodeError> {
        let child = successor.id;
        self.replace(guard, old, successor).inspect_err(|_| _ = self.discard(child))
    }

    /// Like [`Self::take_over`], for a machine that no node has.
    ///
    /// # Errors
    /// [`NodeError`] if `successor` is not running.
    pub fn restore(&self, guard: &MachineGuard, old: &Record, successor: Successor) -> Result<(), NodeError> {
        let child = successor.id;
        let rename = |network| self.rename(guard, old, None, successor, network);
        self.machines.prepare_succession(old).and_then(rename).inspect_err(|_| _ = self.discard(child))
    }

    fn replace(&self, guard: &MachineGuard, old: &Machine, successor: Successor) -> Result<(), NodeError> {
        let id = old.forked.id;
        let child = successor.id;

        // Once the machine is killed, the loss of its successor would leave neither.
        self.machines.registry.hold_successor(child)?;
        let _hold = DropGuard::new((), |()| self.machines.registry.release_successor(child));
        let record = Record { console: self.machines.console_to_keep(id), ..old.record() };
        let network = self.machines.prepare_succession(&record)?;

        if self.leave(guard) == Some(Reason::Killed) && old.is_live() {
            return Err(NodeError::Ended { id: id.to_string(), reason: Reason::Killed, detail: "killed meanwhile".to_owned() });
        }
        self.rename(guard, &record, old.is_live().then_some(old), successor, network)
    }

    /// Gives `successor` an unused ID and its terms. `live` is the entry that had them, if it was running until now.
    fn rename(
        &self,
        guard: &MachineGuard,
        old: &Record,
        live: Option<&Machine>,
        successor: Successor,
        network: Succession,
    ) -> Result<(), NodeError> {
        let Successor { id: successor, history, recorded, keeps_members } = successor;
        let id = old.id;
        let machines = &self.machines;
        let began = Instant::now();
        let ends = match live {
            Some(live) => live.ends,
            // A machine that had ended gets its whole lifetime again.
            None => lifetime(old.terms.lifetime_ms)?.map(|lifetime| began + lifetime),
        };
        let mut link = None;
        machines.registry.rename(successor, guard, |machine| {
            if machine.lifecycle != Lifecycle::Replacing {
                machine.lifecycle = transition(machine.lifecycle, Step::Replace)?;
            }
            let lease = live.and_then(|live| live.lease);
            if lease != machine.lease {
                self.engine.set_lease(successor, lease)?;
                machine.lease = lease;
            }
            self.engine.rename_machine(successor, id)?;
            let terms = Arc::make_mut(&mut machine.terms);
            (terms.labels, terms.publish) = (old.terms.labels.clone(), old.terms.publish.clone());
            terms.egress.clone_from(&old.terms.egress);
            terms.networks.clone_from(&old.terms.networks);
            terms.survive = old.terms.survive;
            terms.idle_ms = old.terms.idle_ms;
            machine.private_address = old.private_address;
            machine.is_way_out_borrowed = old.is_way_out_borrowed;
            machine.original.clone_from(&old.original);
            (terms.lifetime_ms, terms.at_end) = (old.terms.lifetime_ms, old.terms.at_end);
            (machine.secret, machine.parent) = (old.secret.clone(), old.parent);
            machine.published = live.map(|live| Arc::clone(&live.published)).unwrap_or_default();
            machine.name.clone_from(&old.name);
            machine.earlier_console = old.console.clone().map(Arc::new);
            machine.offline_egress.clone_from(&old.offline_egress);
            machine.created = UNIX_EPOCH + Duration::from_millis(old.created_unix_ms);
            machine.start = Start::Later { fork_ready_us: old.ready_us };
            (machine.ends, machine.is_due) = (ends, false);
            machine.state_at_branch.take_if(|state| origin(&history) != Some(Ancestor::State(*state)));
            (machine.history, machine.recorded_traffic) = (Arc::new(history), recorded);
            link = machine.readiness.as_ref().and_then(|readiness| readiness.link);
            Ok(())
        })?;
        machines.accounts().remove(successor);
        if live.is_none()
            && let Err(error) = MachineSettings::for_resume(old.clone()).and_then(|of| machines.set_published(guard, &of.ports))
        {
            tracing::warn!(machine = %id, %error, "cannot publish ports again");
        }
        if machines.known(id).is_some_and(|machine| machine.class.devices() != Devices::None) {
            let kept = match network.plug {
                None => KeptConnections::All,
                Some(_) if keeps_members => KeptConnections::ToMembers,
                Some(_) => KeptConnections::None,
            };
            if let Some(plug) = network.plug {
                // This fails only if the worker has.
                link = Some(self.engine.plug(id, plug).map_err(|error| machines.end_failed(id, error))?);
            }
            // The new identity would remove a CA that was installed for the successor's own ID.
            if let Some(rules) = &network.rules {
                machines.install_authority_early(id, rules);
            }

            let subject = Subject { id, namesake: old.namesake().id };
            let assign = |stream| {
                let assigned = identity::reassign(stream, &|| self.engine.connect(id).ok(), subject, link, kept, began);
                assigned.map_err(|error| crate::guest::guest_error("setting the identity", &error, &[]))
            };
            match self.engine.connect(id).and_then(assign) {
                Ok(readiness) => machines.registry.ready(id, readiness),
                Err(error @ EngineError { kind: ErrorKind::Ended(_), .. }) => return Err(machines.end_failed(id, error)),
                Err(error) => {
                    tracing::warn!(machine = %id, %error, "the guest keeps its previous host name and address");
                    machines.registry.change(guard, |machine| {
                        if let Some(readiness) = &mut machine.readiness {
                            Arc::make_mut(readiness).link = link;
                        }
                    })?;
                }
            }
        }
        Ok(())
    }
}
