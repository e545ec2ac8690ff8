//! Forks the children of an image and sets them up: identity, published ports and verification.

use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use api::wire::Child;
use parking_lot::Mutex;
use types::MachineId;
use types::time::microseconds;
use vm::class::Devices;

use super::fork::{AT_ONCE_MAX, ForkFrom, ForkSpec};
use super::machines::Machines;
use super::{Outcome, batch_outcome, in_parallel};
use crate::engine::{Ended, Engine, EngineError, ErrorKind, ForkOptions, ForkTimes, Forked, SpareRequest};
use crate::error::NodeError;
use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::guest_error;
use crate::guest::identity::{self, Fork, Identified, Readiness, Ready, Reconnect, Subject};
use crate::history;
use crate::metrics;
use crate::published::{Ports, Published};
use crate::registry::{Image, Machine, Origin, Start};
use crate::settings::{MachineSettings, generate_secret};
use network::{GuestNetwork, Rules};

/// Timeout for another handshake with an agent that is already known to be running.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of children with an agent that start at once, for each of the host's processors.
const WAVE_PER_CPU: usize = 64;

type Children = Outcome<Child, MachineId>;

impl Machines {
    /// Forks children of an image, reserving `claim_bytes` of private memory for each. Returns the running and the failed
    /// children, or an error if all failed.
    pub(super) fn fork(&self, image: &Image, spec: &ForkSpec, claim_bytes: u64) -> Result<Children, NodeError> {
        let (began, is_resume) = (Instant::now(), spec.settings.was.is_some());
        let has_agent = image.facts.class.devices() != Devices::None;
        let has_interface = matches!(image.facts.class.devices(), Devices::Linux { network: true, .. });
        // Rules alone connect a machine where that is possible, but open no way out of an internal network.
        let is_member = spec.settings.is_member();
        let follows_rules = spec.settings.rules.is_some() && has_interface && self.engine.gateway().is_some();
        let is_connected = spec.network || follows_rules && !is_member;
        let rules = is_connected.then(|| spec.settings.rules.clone().unwrap_or_default());
        let rules = rules.map(|rules| self.with_interception(rules, &image.facts.tenant));
        let is_routed = self.engine.guest_network().is_some_and(GuestNetwork::is_routed);
        let is_linked_early = is_routed && rules.as_ref().is_some_and(|rules| rules.interception().is_none());
        let may_start_later = has_agent && self.engine.parks() && rules.is_none() && spec.may_start_later();
        if spec.settings.must_start_later && !may_start_later {
            return Err(cannot_start_later().into());
        }

        let node = *self.node.lock();
        let spares = (has_agent && spec.is_plain()).then_some(SpareRequest {
            image: image.facts.id,
            count: spec.count,
            limit_bytes: spec.limit_bytes,
            is_connected,
            is_linked_early,
            node,
        });
        let mut running = match &spares {
            Some(request) => self.start_spares(image, request, (spec, rules.as_ref()), claim_bytes, began),
            None => Vec::new(),
        };
        let ids: Vec<MachineId> = match spec.settings.ids.as_slice() {
            [] => (running.len() as u64..spec.count).map(|_| crate::machine_id::new(node)).collect(),
            ids => ids.to_vec(),
        };
        // A machine whose resume or move fails continues from its earlier state, so it must not run before it has its ports.
        let mut opened = ids.first().filter(|_| is_resume).map(|id| self.open_ports(*id, &spec.settings.ports)).transpose()?;
        self.registry.starting(&ids);
        let _starting = DropGuard::new((), |()| self.registry.finish_starting(&ids));
        let fork = Fork { since: began, children: u32::try_from(ids.len()).unwrap_or(u32::MAX) };
        let mut failures = Vec::new();
        let mut options = ForkOptions {
            limit_bytes: spec.limit_bytes,
            carried_bytes: spec.settings.was.as_ref().map_or(0, |was| was.carried_bytes(image.facts.ram_bytes)),
            written_volumes: &spec.settings.written_volumes,
            ..ForkOptions::default()
        };
        if has_agent {
            // A guest that waits for its identity uses the processors too, so a large fork starts its children in waves.
            let size = WAVE_PER_CPU * crate::cores::count();
            let may_wait = spec.settings.must_start_later || may_start_later && ids.len() as u64 > AT_ONCE_MAX;
            // The first child shows whether the others can wait.
            let (first, others) = ids.split_at(ids.len().min(may_wait.into()));

            options.reserved = if may_wait { 0 } else { ids.len().saturating_sub(size) };
            for wave in first.chunks(1).chain(others.chunks(size)) {
                let started = self.start_children(image, wave, (spec, options), claim_bytes, &mut failures);
                running.extend(self.assign_identities(started, fork, rules.as_ref(), &spec.settings, &mut failures));
                if running.is_empty() && wave != first {
                    // The whole fork fails with the first wave's error.
                    break;
                }
                (options.reserved, options.waited) = (0, began.elapsed());

                if wave == first {
                    if self.fork_later(first[0], others, (image, spec), claim_bytes, began) {
                        running.extend(others);
                        break;
                    }
                    if spec.settings.must_start_later {
                        let failed = running.drain(..).map(|id| (id, self.end_failed(id, cannot_start_later())));
                        failures.extend(failed);
                        break;
                    }
                    options.reserved = others.len().saturating_sub(size);
                }
            }
        } else {
            running = self.start_children(image, &ids, (spec, options), claim_bytes, &mut failures);
        }
        // This comes first, because an old agent keeps the variables of the CA in the same file.
        self.drop_variables(image, spec, &mut running, &mut failures);
        if let Some(rules) = &rules {
            self.install_authority(&running, rules);
        }
        let mut warnings = self.start_on_volumes(&mut running, &spec.settings, &mut failures);
        if !spec.settings.ports.is_empty() {
            running.retain(|id| {
                self.publish(*id, &spec.settings.ports, opened.take()).map_err(|error| failures.push((*id, error))).is_ok()
            });
        }
        if spec.verify {
            running = self.verified(running, &mut failures);
        }
        // A line for each task would flood the log.
        if !spec.settings.purpose.is_task() || !failures.is_empty() {
            tracing::info!(image = %image.facts.id, children = running.len(), failures = failures.len(), "fork");
        }
        let (running, failures) = batch_outcome(running, failures)?;
        // A task's machine is announced once its job is known.
        if !spec.settings.purpose.is_task() && !spec.settings.is_inspection() {
            let kind = match spec.from {
                _ if spec.settings.is_reboot => "machine.rebooted",
                ForkFrom::Remote { .. } if is_resume => "machine.moved",
                _ if is_resume => "machine.resumed",
                _ => "machine.started",
            };
            running.iter().for_each(|id| self.registry.announce(*id, kind));
        }
        let machines: Vec<Machine> = running.iter().filter_map(|id| self.known(*id)).collect();
        if let Some((request, readiness)) = spares.zip(machines.first().and_then(|machine| machine.readiness.as_ref()))
            && readiness.allows_spares(is_connected && !is_linked_early)
            // The next check of the memory would kill them.
            && !self.memory_use().is_tight()
        {
            self.engine.keep_spares(&request);
        }
        let children = machines.iter().map(|of| describe_child(of, warnings.remove(&of.forked.id).unwrap_or_default()));
        Ok((children.collect(), failures))
    }

    /// Registers children that start at their first use, if their `sibling` has nothing to do. Returns whether it has.
    fn fork_later(
        &self,
        sibling: MachineId,
        ids: &[MachineId],
        (image, spec): (&Image, &ForkSpec),
        claim_bytes: u64,
        began: Instant,
    ) -> bool {
        let registry = Arc::downgrade(&self.registry);
        let identify = Box::new(move |id: MachineId, connect: Reconnect<'_>| {
            let fork = Fork { since: Instant::now(), children: 1 };
            let Ready { readiness, connection } =
                identity::assign(connect().ok_or(AgentError::Gone)?, connect, id, None, fork)?;
            if let Some(registry) = registry.upgrade() {
                registry.ready(id, readiness);
            }
            Ok(connection)
        });

        let readiness = self.known(sibling).and_then(|machine| machine.readiness);
        let allows_waiting = readiness.is_some_and(|readiness| readiness.allows_spares(false));
        if !allows_waiting || !self.engine.fork_later(sibling, ids, spec.limit_bytes, identify) {
            return false;
        }

        let after = began.elapsed();
        for id in ids {
            let times = ForkTimes { first: after, shell: after, ..ForkTimes::default() };
            self.register_child(Forked { id: *id, times }, image, spec, claim_bytes);
            if spec.limit_bytes.is_none() {
                self.accounts().add_unstarted(*id, claim_bytes, image.facts.class.vcpu_count());
            }

            let hostname = identity::hostname(*id);
            self.registry.ready(*id, Readiness { after, link: None, was_gated: true, hostname, steps: Vec::new() });
        }
        true
    }

    /// Starts and registers spare children, if the engine has some. Returns those that run; a new child replaces one that fails.
    fn start_spares(
        &self,
        image: &Image,
        request: &SpareRequest,
        (spec, network): (&ForkSpec, Option<&Rules>),
        claim_bytes: u64,
        began: Instant,
    ) -> Vec<MachineId> {
        let start = |(id, identified): (MachineId, Identified)| {
            self.registry.starting(&[id]);
            let _starting = DropGuard::new((), |()| self.registry.finish_starting(&[id]));
            let started = self.engine.set_running(id, true).and_then(|()| {
                let first = began.elapsed();
                let link = self.connect_spare(id, identified.link(), network)?;
                let ready = identified.start(link, began).map_err(|error| guest_error("setting the clock", &error, &[]))?;
                Ok((first, keep_connection(&*self.engine, id, ready)))
            });
            let (first, readiness) = started
                .inspect_err(|error| {
                    tracing::warn!(machine = %id, %error, "cannot start a spare child; forking a new one");
                    self.engine.kill(id).unwrap_or_default();
                })
                .ok()?;
            let times = ForkTimes { first, restore: first, had_shell: true, first_exit_seen: true, ..ForkTimes::default() };
            self.register_child(Forked { id, times }, image, spec, claim_bytes);
            metrics::ready(&readiness);
            self.registry.ready(id, readiness);
            Some(id)
        };
        let spares = self.engine.take_spares(request).into_iter();
        if network.is_none_or(|rules| rules.interception().is_none()) {
            return spares.filter_map(start).collect();
        }
        // Each guest has to install a CA, which is worth a thread.
        let spares: Vec<_> = spares.map(|spare| Mutex::new(Some(spare))).collect();
        in_parallel(&spares, |spare| start(spare.lock().take()?)).into_iter().flatten().collect()
    }

    /// Forks and registers children. Returns those that run.
    fn start_children(
        &self,
        image: &Image,
        ids: &[MachineId],
        (spec, options): (&ForkSpec, ForkOptions<'_>),
        claim_bytes: u64,
        failures: &mut Vec<(MachineId, NodeError)>,
    ) -> Vec<MachineId> {
        let outcomes = self.engine.fork(image.facts.id, ids, options);
        assert_eq!(outcomes.len(), ids.len(), "the engine returns one result per ID");
        let mut running = Vec::with_capacity(ids.len());
        for (id, outcome) in ids.iter().zip(outcomes) {
            let limits = Some(spec.settings.terms.rate_limits).filter(|limits| !limits.is_empty());
            let limit = |forked| {
                let leased = spec.settings.lease.map_or(Ok(()), |until| self.engine.set_lease(*id, Some(until)));
                let limited = leased.and_then(|()| limits.map_or(Ok(()), |limits| self.engine.limit_rates(*id, limits)));
                limited.inspect_err(|_| self.engine.kill(*id).unwrap_or_default()).map(|()| forked)
            };
            match outcome.and_then(limit) {
                Ok(forked) => {
                    assert_eq!(forked.id, *id, "the engine returns results in the order of the IDs");
                    self.register_child(forked, image, spec, claim_bytes);
                    running.push(*id);
                }
                Err(error) => failures.push((*id, NodeError::Engine(error))),
            }
        }
        running
    }

    fn register_child(&self, forked: Forked, image: &Image, spec: &ForkSpec, claim_bytes: u64) {
        metrics::forked(&forked);
        let (id, was) = (forked.id, spec.settings.was.as_deref());
        let inheritance = match &spec.settings.inheritance {
            _ if was.is_some() || spec.settings.is_inspection() => None,
            Some(inheritance) => Some(inheritance),
            _ => image.inheritance.as_ref(),
        };
        let history = match (was, inheritance) {
            (Some(was), _) => was.history.clone().unwrap_or_else(|| history::of_fork(id, None)),
            (None, Some(inheritance)) => history::of_branch(id, inheritance),
            (None, None) => history::of_fork(id, image.facts.digest),
        };
        let frozen = if let Origin::Machine(parent) = image.origin { Some(parent) } else { None };
        let inherited_egress = spec.settings.offline_egress.clone();
        let written = &spec.settings.written_volumes;
        let inherited = image.facts.volumes.iter().filter(|mount| written.iter().all(|volume| volume.mount.path != mount.path));
        let opened = written.iter().chain(&spec.settings.volumes).map(|volume| &volume.mount);
        let early_end = self.registry.started(Machine {
            forked,
            image: image.facts.id,
            tenant: image.facts.tenant.clone(),
            parent: was.map_or(inheritance.map(|of| of.parent).or(frozen), |was| was.parent),
            created: was.map_or_else(::identity::clock::wall, |was| UNIX_EPOCH + Duration::from_millis(was.created_unix_ms)),
            start: was.map_or(Start::Fork, |was| Start::Later { fork_ready_us: was.ready_us }),
            limit_bytes: spec.limit_bytes,
            forked_ram_bytes: spec.limit_bytes.and(was.and_then(|was| was.forked_ram_bytes).or(Some(image.facts.ram_bytes))),
            claim_bytes,
            purpose: spec.settings.purpose,
            name: spec.settings.name.clone(),
            class: image.facts.class,
            terms: Arc::clone(&spec.settings.terms),
            earlier_console: was.and_then(|was| was.console.clone()).map(Arc::new),
            offline_egress: was.map_or(inherited_egress, |was| was.offline_egress.clone()),
            is_way_out_borrowed: was.map_or(spec.settings.is_way_out_borrowed, |was| was.is_way_out_borrowed),
            private_address: spec.settings.private_addresses.lock().pop(),
            original: spec.settings.original.clone(),
            volumes: inherited.chain(opened).map(Into::into).collect(),
            mounting: Arc::default(),
            secret: was.map_or_else(generate_secret, |was| was.secret.clone()),
            variables: was.map_or(inheritance.and_then(|of| of.variables.clone()), |was| was.variables.clone()).map(Arc::new),
            uses: Arc::default(),
            asleep_on: None,
            published: Arc::default(),
            ends: spec.settings.lifetime.map(|lifetime| Instant::now() + lifetime),
            is_due: false,
            task: None,
            verified_pages: None,
            readiness: None,
            history: Arc::new(history),
            recorded_traffic: Arc::default(),
            state_at_branch: inheritance.map(|of| of.state),
            lifecycle: spec.settings.lifecycle(),
            is_stopped: false,
            lease: spec.settings.lease,
            is_saved: false,
            is_claimed: false,
            claimed_end: None,
            is_killed_on_request: false,
            is_successor: false,
            exit: None,
        });
        if let Some(ended) = early_end
            && self.registry.report_exit(id, &ended)
        {
            self.reap_claimed(id, ended);
        }
    }

    /// Gives each child its own identity. If this fails for a child, the child is killed, since it may be identical to a
    /// sibling.
    fn assign_identities(
        &self,
        ids: Vec<MachineId>,
        fork: Fork,
        network: Option<&Rules>,
        settings: &MachineSettings,
        failures: &mut Vec<(MachineId, NodeError)>,
    ) -> Vec<MachineId> {
        let result = in_parallel(&ids, |id| {
            self.mount_volumes(*id, &settings.volumes)?;
            let prepared = settings.plug.lock().take();
            let link = match prepared {
                Some(plug) => Some(self.plug(*id, plug, network)?),
                None => self.connect_network(*id, network)?,
            };
            let stream = self.engine.connect(*id)?;
            let reconnect = || self.engine.connect(*id).ok();
            if settings.is_inspection() {
                return identity::stop(stream, &reconnect, *id, fork.since)
                    .map_err(|error| guest_error("reading files", &error, &[]));
            }

            let subject = Subject { id: *id, namesake: settings.original.as_ref().map_or(*id, |original| original.id) };
            if let Some(was) = settings.was.as_ref().filter(|_| !settings.is_reboot) {
                let resume = if was.is_recovered { identity::recover } else { identity::resume };
                return Ok(resume(stream, &reconnect, subject, link, fork.since));
            }
            let assigned = match settings.original {
                Some(_) => identity::assign_copy(stream, &reconnect, subject, link, fork.since),
                None => identity::assign(stream, &reconnect, *id, link, fork)
                    .map(|ready| keep_connection(&*self.engine, *id, ready)),
            };
            assigned.map_err(|error| {
                let (console, _) = self.engine.console(*id).unwrap_or_default();
                guest_error(&format!("setting the identity of machine {id}"), &error, &console)
            })
        });
        let mut ready = Vec::with_capacity(ids.len());
        for (id, result) in ids.into_iter().zip(result) {
            match result {
                Ok(readiness) => {
                    tracing::debug!(machine = %id, after = ?readiness.after, "machine is ready");
                    metrics::ready(&readiness);
                    self.registry.ready(id, readiness);
                    ready.push(id);
                }
                Err(error) => {
                    tracing::warn!(machine = %id, %error, "machine did not become ready");
                    let error = self.end_failed(id, error);
                    failures.push((id, error));
                }
            }
        }
        ready
    }

    /// Restarts the template's commands on the children's volumes. Children in which that fails are killed, and removed from
    /// `running`. Returns the warnings of the others.
    fn start_on_volumes(
        &self,
        running: &mut Vec<MachineId>,
        settings: &MachineSettings,
        failures: &mut Vec<(MachineId, NodeError)>,
    ) -> HashMap<MachineId, Vec<String>> {
        let mut warned = HashMap::new();
        if settings.volumes.is_empty() || settings.is_inspection() || settings.awaits_variables {
            return warned;
        }
        let ids = std::mem::take(running);
        for (id, result) in ids.iter().zip(in_parallel(&ids, |id| self.finish_mounts(*id, &settings.volumes))) {
            match result {
                Ok(warnings) => {
                    warnings.iter().for_each(|warning| tracing::warn!(machine = %id, "{warning}"));
                    warned.insert(*id, warnings);
                    running.push(*id);
                }
                Err(error) => failures.push((*id, self.end_failed(*id, error))),
            }
        }
        warned
    }

    /// Publishes a child's ports, which may be open already, and kills the child if that fails.
    fn publish(&self, id: MachineId, ports: &[Ports], opened: Option<Arc<[Published]>>) -> Result<(), NodeError> {
        let capabilities = || {
            let client = BlockingClient::handshake(self.engine.connect(id)?, HANDSHAKE_TIMEOUT);
            client.and_then(|mut client| client.capabilities()).map_err(|error| guest_error("publishing ports", &error, &[]))
        };
        let open = || {
            if !capabilities()?.sandbox {
                let why = "the template was built by an older farfork version and must be rebuilt".to_owned();
                return Err(NodeError::Publish { given: "the machine's ports".to_owned(), why });
            }
            self.open_ports(id, ports)
        };
        match opened.map_or_else(open, Ok) {
            Ok(published) => self.registry.published(id, published).inspect(|()| self.waiting_ports.close(id)),
            Err(error) => self.end_claimed(self.registry.claim(id)?, "its ports could not be published").and(Err(error)),
        }
    }

    pub(super) fn open_ports(&self, id: MachineId, ports: &[Ports]) -> Result<Arc<[Published]>, NodeError> {
        self.waiting_ports.get(id).map_or_else(|| Published::open_all(ports, &self.engine, id), Ok)
    }

    /// Verifies each child's memory and identity. A child that fails is killed, so that it is not mistaken for a good one.
    fn verified(&self, ids: Vec<MachineId>, failures: &mut Vec<(MachineId, NodeError)>) -> Vec<MachineId> {
        let proofs = in_parallel(&ids, |id| self.engine.verify(*id));
        let mut good = Vec::with_capacity(ids.len());
        for (id, proof) in ids.into_iter().zip(proofs) {
            match proof {
                Ok(pages) => {
                    self.registry.verified(id, pages);
                    good.push(id);
                }
                Err(error) => {
                    tracing::error!(machine = %id, %error, "verification failed");
                    let error = self.end_failed(id, error);
                    failures.push((id, error));
                }
            }
        }
        good
    }

    /// Puts the reason for a machine's end before an error of its agent, if it has ended.
    fn with_exit_reason(&self, id: MachineId, error: EngineError) -> EngineError {
        // A worker's connections close before the node learns of its end. Any request to it waits for that.
        let _ = self.engine.console(id);

        let cause = match (self.engine.connect(id), self.registry.running_machine(id)) {
            (Err(EngineError { kind: ErrorKind::Ended(_), message, .. }), _) => message,
            (_, Err(ended @ NodeError::Ended { .. })) => ended.to_string(),
            _ => return error,
        };
        EngineError { message: format!("{cause}; {}", error.message), ..error }
    }

    /// Kills a child that failed verification or setup, and returns the error to report. If the child had already exited, that
    /// error is its exit reason, which is more informative than `proof`.
    pub(super) fn end_failed(&self, id: MachineId, proof: EngineError) -> NodeError {
        let proof = if proof.kind == ErrorKind::Guest { self.with_exit_reason(id, proof) } else { proof };

        match (self.registry.claim(id), proof.kind) {
            (Ok(id), ErrorKind::Ended(reason)) => {
                self.reap_claimed(id, Ended { reason, detail: proof.message.clone() });
                proof.into()
            }
            (Ok(id), _) => {
                if let Err(error) = self.end_claimed(id, "it did not become ready") {
                    tracing::warn!(machine = %id, %error, "cannot kill a machine that failed verification or setup");
                }
                proof.into()
            }
            (Err(ended @ NodeError::Ended { .. }), ErrorKind::UnknownMachine) => ended,
            (Err(_), _) => proof.into(),
        }
    }
}

/// Leaves the connection of a child's identity to its first command.
fn keep_connection(engine: &dyn Engine, id: MachineId, ready: Ready) -> Readiness {
    if let Some(stream) = ready.connection {
        engine.keep_connection(id, stream);
    }
    ready.readiness
}

fn cannot_start_later() -> EngineError {
    EngineError {
        kind: ErrorKind::Exhausted,
        message: "the children would all start at once, and the node has no room for that".to_owned(),
        remedy: "fork fewer children".to_owned(),
    }
}

/// Describes a new machine in the response to its fork.
fn describe_child(machine: &Machine, warnings: Vec<String>) -> Child {
    let Machine { forked, verified_pages, readiness, published, .. } = machine;
    Child {
        id: forked.id,
        name: None,
        first_us: microseconds(forked.times.first),
        stages_us: forked.stages_us(),
        had_shell: forked.times.had_shell,
        verified_pages: *verified_pages,
        ready_us: readiness.as_ref().map(|readiness| microseconds(readiness.after)),
        address: readiness.as_ref().and_then(|readiness| readiness.link).map(|link| link.address().to_string()),
        private_address: machine.private_address.map(|address| address.to_string()),
        published: published.iter().map(Published::view).collect(),
        warnings,
        node: None,
        exec: None,
        exec_error: None,
    }
}
