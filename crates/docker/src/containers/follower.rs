//! Keeps a container's record up to date with its machine, through exits, restarts, pauses, moves and rollbacks.
//!
//! Several sockets may follow one container. Each reads the record *before* it asks the agent, and starts over if the record has
//! changed meanwhile, so an old status never replaces a newer one. A follower makes no requests while nothing changes.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use agent::protocol::workload::{self, Report, WorkloadRequest};
use agent::protocol::{FromAgent, ToAgent};
use api::ErrorCode;
use tokio::sync::mpsc;
use tokio::time::Instant;
use types::Backoff;

use super::{binds, earlier_agent, joins, machine, mounts, removal, state};
use crate::container_record::{Container, Status, find};
use crate::engine::{Engine, LinkState, Local, Seen};
use crate::error::Result;
use crate::guest::{self, Guest};
use crate::records::Stored;
use crate::times;

/// The delay after a failure doubles between these limits.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Time for which a request waits for a record to be brought up to date. After that, it gets the record as it is.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after `create` for which the record is taken to be unchanged.
const RECENT_NS: u64 = times::SECOND;
/// Limits on what a guest, which is not trusted, reports.
const STATUSES_PER_SECOND_MAX: u32 = 50;
const RUN_MAX: u64 = 1 << 48;

/// Finds a container, and makes sure that its record is up to date.
pub(super) async fn find_current(engine: &Arc<Engine>, given: &str) -> Result<Stored<Container>> {
    let container = find(engine, given).await?;
    let local = engine.local(&container.id);
    if container.status == Status::Created && container.socket == engine.id && !container.is_saved {
        note(engine, &container, &local);
        return Ok(container);
    }

    if follow(engine, &container, true) {
        catch_up(&[local]).await;
        return find(engine, &container.id).await;
    }
    Ok(container)
}

/// Like [`find_current`], for the requests that follow `create` in each `docker run`. They need no record that is read anew: they
/// read it later, or wait for the first run in any case.
pub(super) async fn find_for_run(engine: &Arc<Engine>, given: &str) -> Result<Container> {
    let local = engine.locals.lock().get(given).cloned();
    let created = local.filter(|local| local.seen.borrow().started == 0).and_then(|local| local.created.lock().clone());
    match created.filter(|created| times::now() < created.used_ns + RECENT_NS) {
        Some(created) => Ok(created),
        None => Ok(find_current(engine, given).await?.value),
    }
}

/// Lists the containers, and makes sure that their records are up to date.
pub(super) async fn list_current(engine: &Arc<Engine>) -> Result<Vec<Stored<Container>>> {
    let containers = engine.records.list::<Container>("").await?;
    let connecting = follow_all(engine, &containers).await?;
    if connecting.is_empty() {
        return Ok(containers);
    }

    catch_up(&connecting).await;
    engine.records.list("").await
}

/// Follows the containers whose machines are not paused. Returns those whose records may be out of date.
pub(super) async fn follow_all(engine: &Arc<Engine>, containers: &[Stored<Container>]) -> Result<Vec<Arc<Local>>> {
    let mut paused = HashSet::new();
    if containers.iter().any(|container| container.is_saved) {
        paused.extend(engine.client.list_paused().await?.value.machines.iter().map(|machine| machine.id.to_string()));
    }

    let mut connecting = Vec::new();
    for container in containers {
        let local = engine.local(&container.id);
        if container.is_saved && paused.contains(&container.machine) {
            note(engine, container, &local);
        } else if follow(engine, container, false) {
            connecting.push(local);
        }
    }
    Ok(connecting)
}

/// Starts a follower unless there is one, or nothing can have happened and the caller does not `insist`. Returns whether the
/// record may be out of date.
pub(super) fn follow(engine: &Arc<Engine>, container: &Container, insists: bool) -> bool {
    let local = engine.local(&container.id);
    note(engine, container, &local);

    let state = local.link.borrow().state;
    match state {
        LinkState::Following => false,
        LinkState::Lost(run) | LinkState::Waiting(run) if run == container.run.number && !insists => false,
        LinkState::Connecting => true,
        LinkState::Absent | LinkState::Lost(_) | LinkState::Waiting(_) => {
            spawn(engine, &container.id, None);
            true
        }
    }
}

/// Follows a run that this socket has just started, on an idle connection if there is one. The caller holds the container's lock.
pub(super) fn follow_started(engine: &Arc<Engine>, record: Stored<Container>, guest: Option<Guest>) {
    observe(engine, &record, &engine.local(&record.id));
    spawn(engine, &record.id.clone(), guest.map(|guest| (record, guest)));
}

/// Starts a follower in place of any other.
pub(super) fn spawn(engine: &Arc<Engine>, id: &str, connection: Option<(Stored<Container>, Guest)>) {
    let local = engine.local(id);
    let mut generation = 0;
    local.link.send_modify(|link| {
        link.generation += 1;
        link.state = if connection.is_some() { LinkState::Following } else { LinkState::Connecting };
        generation = link.generation;
    });

    let follower = Follower { engine: Arc::clone(engine), local, id: id.to_owned(), generation };
    tokio::spawn(async move { follower.run(connection).await });
}

async fn catch_up(locals: &[Arc<Local>]) {
    let waiting = async {
        for local in locals {
            // `local` has the sender.
            let _ = local.link.subscribe().wait_for(|link| link.state != LinkState::Connecting).await;
        }
    };
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, waiting).await;
}

/// Takes note of a container that this socket has created.
pub(super) fn note_created(engine: &Engine, container: &Container) {
    let local = engine.local(&container.id);
    note(engine, container, &local);
    *local.created.lock() = Some(Container { used_ns: times::now(), ..container.clone() });
}

/// Takes note of a record, unless a follower does. That one copies files back before it lets requests see an exit.
fn note(engine: &Engine, container: &Container, local: &Local) {
    let is_followed = matches!(local.link.borrow().state, LinkState::Connecting | LinkState::Following);
    let is_known = local.seen.borrow().is_known;
    if !is_known || !is_followed && !local.has_files_to_copy_back() {
        observe(engine, container, local);
    }
}

/// Reports what has happened to a container since this socket last saw it, and wakes the requests that wait for that. Returns
/// whether it has stopped.
pub(super) fn observe(engine: &Engine, container: &Container, local: &Local) -> bool {
    let mut has_stopped = false;
    local.seen.send_if_modified(|seen| {
        let is_outdated = container.run.number < seen.started || container.is_running() && container.run.number <= seen.stopped;
        if is_outdated {
            return false;
        }

        let old = seen.clone();
        *seen = seen_of(container, &old);
        has_stopped = old.is_known && seen.stopped > old.stopped;
        if old.is_known {
            report_changes(engine, container, &old, seen);
        }
        true
    });
    has_stopped
}

fn seen_of(container: &Container, old: &Seen) -> Seen {
    let run = &container.run;
    let ended = if container.has_program() { run.number.saturating_sub(1) } else { run.number };
    let exit_code = if container.has_program() { run.previous_exit_code } else { run.exit_code };
    Seen {
        is_known: true,
        started: run.number,
        ended: ended.max(old.ended),
        stopped: if container.is_running() { old.stopped } else { run.number },
        exit_code: if ended > old.ended || !old.is_known { exit_code } else { old.exit_code },
        is_paused: container.status == Status::Paused,
        is_healthy: run.health.as_ref().and_then(|health| health.is_healthy),
        error: old.error.clone().filter(|_| run.number == old.started),
        ..old.clone()
    }
}

fn report_changes(engine: &Engine, container: &Container, old: &Seen, new: &Seen) {
    let died = |exit_code: i32| container.report(engine, "die", &[("exitCode", exit_code.to_string())]);
    if new.started > old.started {
        if old.ended < old.started {
            died(container.run.previous_exit_code);
        }
        container.report(engine, "start", &[]);
    }
    if new.ended == new.started && new.ended > old.ended {
        died(container.run.exit_code);
    }

    if container.is_running() && new.is_paused != old.is_paused {
        container.report(engine, if new.is_paused { "pause" } else { "unpause" }, &[]);
    }
    if let Some(health) = container.run.health.as_ref().filter(|_| new.is_healthy.is_some() && new.is_healthy != old.is_healthy)
    {
        container.report(engine, &format!("health_status: {}", health.status()), &[]);
    }
}

/// The task that follows one container.
struct Follower {
    engine: Arc<Engine>,
    local: Arc<Local>,
    id: String,
    generation: u64,
}

impl Follower {
    async fn run(&self, mut connection: Option<(Stored<Container>, Guest)>) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        while !self.is_replaced() {
            let began = Instant::now();
            match self.connect_and_watch(connection.take()).await {
                Ok(LinkState::Connecting) => self.set_state(LinkState::Connecting),
                Ok(state) => return self.set_state(state),
                Err(_) => {
                    if began.elapsed() > RETRY_DELAY_MAX {
                        backoff.reset();
                    }
                    let delay = backoff.next_delay();

                    // A move or a rollback ends the connection, and requests wait for the next one. They do not wait for a node
                    // that stays unreachable.
                    self.set_state(if delay < RETRY_DELAY_MAX { LinkState::Connecting } else { LinkState::Following });
                    tokio::time::sleep(delay).await;
                }
            }
        }
        self.set_state(LinkState::Absent);
    }

    /// Follows the machine on one connection, and returns the state afterwards.
    async fn connect_and_watch(&self, connection: Option<(Stored<Container>, Guest)>) -> Result<LinkState> {
        if let Some((record, guest)) = connection {
            return self.watch(record, guest).await;
        }

        let Some(mut record) = self.engine.records.get::<Container>(&self.id).await? else { return Ok(LinkState::Absent) };
        let (new, state) = match guest::connect(&self.engine.client, &record.machine).await {
            Ok(guest) => return self.watch(record, guest).await,
            Err(error) if error.is_gone() => {
                (state::without_program(&record, &error.message, times::now()), LinkState::Lost(record.run.number))
            }
            Err(error) if error.is(ErrorCode::NotReady) && machine::is_paused(&self.engine, &record).await => {
                (state::with_paused_machine(&record), LinkState::Absent)
            }
            Err(error) => return Err(error),
        };
        Ok(if self.record(&mut record, new, false).await? { state } else { LinkState::Connecting })
    }

    async fn watch(&self, mut record: Stored<Container>, mut guest: Guest) -> Result<LinkState> {
        let is_current = guest::is_current(&mut guest).await?;
        if !is_current && !record.is_running() {
            let new = Container { is_saved: false, ..record.value.clone() };
            let is_recorded = self.record(&mut record, new, true).await?;
            return Ok(if is_recorded { LinkState::Waiting(record.run.number) } else { LinkState::Connecting });
        }

        let container = record.value.clone();
        let (sender, mut statuses) = mpsc::channel(1);
        let receiving = async move {
            tokio::select! {
                result = async {
                    if is_current {
                        receive_statuses(guest, &sender).await
                    } else {
                        earlier_agent::watch(&self.engine, &container, guest, &sender).await
                    }
                } => result,
                () = sender.closed() => Ok(()),
                () = self.until_replaced() => Ok(()),
            }
        };

        // A step of this loop is never cancelled, since it may be copying files.
        let recording = async move {
            while let Some(status) = statuses.recv().await {
                self.local.health.lock().clone_from(&status.health);
                let new = state::with_status(&record, &status, times::now());
                if !self.record(&mut record, new, true).await? {
                    break;
                }
                self.set_state(LinkState::Following);
            }
            Ok(())
        };

        let (received, recorded) = tokio::join!(receiving, recording);
        received.and(recorded).map(|()| LinkState::Connecting)
    }

    /// Replaces the record, after finishing a run that has ended. Returns `false` if the record has changed meanwhile.
    async fn record(&self, record: &mut Stored<Container>, mut new: Container, is_reachable: bool) -> Result<bool> {
        let engine = &self.engine;
        let local = &self.local;
        let _lock = local.lock.lock().await;
        if self.is_replaced() {
            return Ok(false);
        }

        let has_stopped = !new.is_running() && local.seen.borrow().stopped < new.run.number;
        let mut failure = None;
        if has_stopped {
            local.close_ports();
            failure = self.finish(&new, is_reachable).await.err().map(|error| error.message);
            if new.run.error.is_empty() {
                new.run.error = failure.clone().unwrap_or_default();
            }
        }

        if new != record.value {
            let Some(stored) = engine.records.replace(record, new).await? else { return Ok(false) };
            *record = stored;
        }

        if let Some(failure) = failure {
            engine.warn(&record.name, &failure);
            local.seen.send_modify(|seen| seen.error = Some(failure));
        }
        if is_reachable && record.is_running() && record.run.number > local.seen.borrow().started {
            self.take_up(record).await;
        }
        if observe(engine, record, local) && removal::is_due(record, local) {
            tokio::spawn(removal::remove_exited(Arc::clone(engine), record.clone(), None));
        }
        Ok(true)
    }

    /// Undoes [`Self::finish`] for a run that this socket has not started. A rollback may have brought the run back, or that step
    /// may have come after another socket's start.
    async fn take_up(&self, container: &Container) {
        binds::revive(&self.local);
        if container.address.is_some()
            && let Err(error) = joins::join(&self.engine, container).await
        {
            self.engine.warn(&container.name, format!("its names may not resolve: {error}"));
        }
    }

    /// Copies the files of a container that has stopped back, and releases its volumes and names.
    async fn finish(&self, container: &Container, is_reachable: bool) -> Result<()> {
        let engine = &self.engine;
        binds::copy_back(engine, container, &self.local).await?;
        if !is_reachable {
            return Ok(());
        }

        machine::warn_if_avx_is_missing(engine, container, container.run.exit_code).await;
        if removal::is_due(container, &self.local) {
            return Ok(());
        }

        // Another socket may have started the container again, or removed it. What is left is released before the pause.
        let _ = tokio::join!(mounts::release(engine, container), joins::drop_names(engine, container));
        Ok(())
    }

    fn is_replaced(&self) -> bool {
        self.local.link.borrow().generation != self.generation || self.local.seen.borrow().is_removed
    }

    async fn until_replaced(&self) {
        let mut link = self.local.link.subscribe();
        tokio::select! {
            _ = link.wait_for(|link| link.generation != self.generation) => {}
            _ = self.local.wait_for(|_| false) => {}
        }
    }

    fn set_state(&self, state: LinkState) {
        self.local
            .link
            .send_if_modified(|link| link.generation == self.generation && std::mem::replace(&mut link.state, state) != state);
    }
}

async fn receive_statuses(mut guest: Guest, statuses: &mpsc::Sender<workload::Status>) -> Result<()> {
    guest.request(&ToAgent::Workload(WorkloadRequest::Watch)).await?;
    let mut second = Instant::now();
    let mut count = 0;
    loop {
        let status = match guest.receiver.receive().await? {
            FromAgent::Workload(Report::Status(status)) if status.run <= RUN_MAX => status,
            _ => return Err(guest::unexpected()),
        };
        if statuses.send(*status).await.is_err() {
            return Ok(());
        }

        // Each status may become an entry in the cluster's log.
        count += 1;
        if count == STATUSES_PER_SECOND_MAX {
            tokio::time::sleep_until(second + Duration::from_secs(1)).await;
            second = Instant::now();
            count = 0;
        }
    }
}
