//! Starts containers.

use std::path::Path;
use std::sync::Arc;

use agent::protocol::workload::{self, Launch, Report, Restart, Start, WorkloadRequest};
use agent::protocol::{Exec, FromAgent};
use hyper::StatusCode;

use super::{binds, follower, health, joins, machine, mounts, options, ports, removal, short_run, state};
use crate::container_record::{Container, MountKind, Status, find, no_such, terminal_size};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, Guest};
use crate::http::{self, Response};
use crate::records::Stored;
use crate::times;

/// Exit code of a container that could not be started for another reason than its program.
const NOT_STARTED: i32 = 128;

/// Counts the connections that a start has lost. This container or another may move the machine, to connect their networks.
#[derive(Default)]
struct Reconnects(u32);

impl Reconnects {
    const MAX: u32 = 4;

    /// Returns a new connection if the old one has caused the error, and otherwise the error.
    async fn after(&mut self, error: Error, engine: &Engine, container: &Container) -> Result<Guest> {
        self.0 += 1;
        if !error.is_disconnected || self.0 > Self::MAX {
            return Err(error);
        }
        machine::connect(engine, container).await
    }
}

pub(crate) async fn start(engine: &Arc<Engine>, given: &str) -> Result<Response> {
    let found = follower::find_for_run(engine, given).await?;
    if found.status == Status::Paused && found.is_saved {
        // A node that has preserved the machine through its restart may not have resumed it yet.
        machine::wake(engine, &found).await?;
        follower::find_current(engine, &found.id).await?;
    }

    let id = found.id;
    let local = engine.local(&id);
    let lock = local.lock.lock().await;
    let stored = find(engine, &id).await?;
    let container = stored.value.clone();
    match container.status {
        Status::Running => return Ok(http::empty(StatusCode::NOT_MODIFIED)),
        Status::Paused => return Err(Error::conflict("cannot start a paused container, try unpause instead")),
        Status::Created | Status::Exited => {}
    }

    let Err(error) = run(engine, stored, &local).await else { return Ok(http::done()) };
    let (exit_code, error) = match error.errno {
        Some(_) => {
            let (code, message) = guest::start_failure(container.command().first().map_or("", String::as_str), &error);
            (code, Error::invalid(format!("failed to create task for container: {message}")))
        }
        None => (NOT_STARTED, error),
    };
    let failed = |record: &mut Container| {
        record.run.exit_code = exit_code;
        record.run.error.clone_from(&error.message);
        !record.is_running()
    };
    if let Some(record) = engine.records.update(&id, failed).await?.filter(|record| !record.is_running()) {
        // What is left is released before the machine is paused.
        let _ = tokio::join!(mounts::release(engine, &record), joins::drop_names(engine, &record));
    }

    local.seen.send_modify(|seen| {
        seen.failed_starts += 1;
        seen.exit_code = exit_code;
    });
    drop(lock);

    // After an earlier run, the machine may have the only copy of files for bind mounts.
    if container.run.number == 0 {
        binds::forget(&local);
        if container.host.auto_remove == Some(true) {
            removal::remove_automatically(Arc::clone(engine), container).await;
        }
    }
    Err(error)
}

async fn run(engine: &Arc<Engine>, stored: Stored<Container>, local: &Local) -> Result<()> {
    let mut guest = match machine::connect(engine, &stored).await {
        Err(error) if error.is_gone() => {
            return Err(Error::conflict(format!(
                "container {} has lost its files, because its machine has ended. Its volumes are kept: remove it and create it \
                 again, as `docker compose up --force-recreate` does. Cause: {error}",
                stored.name
            )));
        }
        connected => connected?,
    };
    let has = guest::in_time(guest.capabilities()).await?;
    if !has.workload {
        return Err(Error::failed(
            "the image was booted with the guest files of an earlier farfork; update them, and pull it again",
        ));
    }
    if !has.confinement && options::is_confined(&stored.host)? {
        return Err(guest::too_old("--cap-drop, --read-only, --pids-limit, --ulimit, --security-opt and options of --tmpfs"));
    }
    let mut confinement = options::confinement(&stored.host)?;
    if stored.mounts.iter().any(|mount| Path::new(&mount.target).starts_with("/dev/shm")) {
        // A new /dev/shm would hide that mount.
        confinement.shm_bytes = None;
    }
    if stored.run.number == 0 && local.binds.get().is_none() {
        // The socket that has created the container may have been killed before it did this.
        machine::keep(engine, &stored).await?;
    }

    let mut container = stored.value.clone();
    let mut reconnects = Reconnects::default();
    while let Err(error) = mounts::mount_for_run(engine, &mut guest, &container, local).await {
        guest = reconnects.after(error, engine, &container).await?;
    }
    let (ports, listeners) = ports::publish(engine, &container, &container.ports)?;
    container.address = joins::join(engine, &container).await?;

    let request = launch_of(&container, joins::hosts(engine, &container).await?);
    let number = request.start.run;
    let status = loop {
        // The agent starts a run only once.
        let launched = if has.confinement {
            launch(&mut guest, WorkloadRequest::LaunchConfined(Box::new(request.clone()), Box::new(confinement.clone()))).await
        } else if has.containers {
            launch(&mut guest, WorkloadRequest::Launch(Box::new(request.clone()))).await
        } else {
            start_in_earlier_agent(&mut guest, request.clone()).await
        };
        match launched {
            Ok(status) => break status,
            Err(error) => guest = reconnects.after(error, engine, &container).await?,
        }
    };

    let mut guest = Some(guest);
    if short_run::is_possible(&container, local)
        && status.is_running()
        && let Some(guest) = guest.take()
        && short_run::finish(engine, &stored, &status, guest).await
    {
        return Ok(());
    }

    // The follower records the end, even of a run that another socket has started and that is over.
    let status = workload::Status { end: status.end.filter(|end| end.run < status.run), is_restarting: false, ..status };
    let started = |record: &mut Container| {
        if record.run.number < number {
            *record = state::with_status(record, &status, times::now());
        }
        if record.is_running() && record.run.ports.is_empty() {
            record.run.ports.clone_from(&ports);
        }
        record.address = container.address;
        record.socket.clone_from(&engine.id);
        record.used_ns = times::now();
        true
    };
    let record = engine.records.update_from(stored, started).await?.ok_or_else(|| no_such(&container.id))?;

    *local.listeners.lock() = listeners;
    follower::follow_started(engine, record, guest);
    Ok(())
}

fn launch_of(container: &Container, hosts: Vec<String>) -> Launch {
    let program = Exec {
        terminal: container.has_terminal().then(|| terminal_size(container.host.console_size.as_deref())),
        has_input: container.config.open_stdin == Some(true),
        ..container.program(container.command())
    };
    let start = Start {
        run: container.run.number + 1,
        program,
        hostname: container.config.hostname.clone().unwrap_or_default(),
        hosts,
        powers_off: container.host.auto_remove == Some(true) && !container.has_writable(MountKind::Bind),
        syncs: container.has_writable(MountKind::Volume),
    };

    Launch {
        start,
        is_pid_1: container.is_pid_1,
        is_read_only: container.host.readonly_rootfs == Some(true),
        groups: container.host.group_add.clone().unwrap_or_default(),
        sysctls: container.host.sysctls.clone().into_iter().flatten().collect(),
        volumes: container.volumes().map(|mount| mount.target.clone()).collect(),
        restart: container.restart_policy(),
        health_check: health::check_of(container),
    }
}

async fn launch(guest: &mut Guest, request: WorkloadRequest) -> Result<workload::Status> {
    match guest::ask_workload(guest, request).await? {
        FromAgent::Workload(Report::Status(status)) => Ok(*status),
        _ => Err(guest::unexpected()),
    }
}

/// Starts the program beside an agent that has no namespaces.
async fn start_in_earlier_agent(guest: &mut Guest, request: Launch) -> Result<workload::Status> {
    if !request.groups.is_empty() || !request.sysctls.is_empty() || request.restart != Restart::Never {
        return Err(guest::too_old("--restart, --group-add and --sysctl"));
    }

    let run = request.start.run;
    let started_ns = times::now();
    let health = request.health_check.map(|_| workload::Health::default());
    match guest::ask_workload(guest, WorkloadRequest::Start(request.start)).await? {
        FromAgent::Started { pid } => Ok(workload::Status { run, pid, started_ns, health, ..workload::Status::default() }),
        _ => Err(guest::unexpected()),
    }
}
