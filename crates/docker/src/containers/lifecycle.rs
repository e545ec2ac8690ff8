//! Starts, stops and removes containers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent::protocol::workload::{REVISION_WORKLOAD, Start, TAG, WorkloadRequest};
use agent::protocol::{Exec, FromAgent, ToAgent};
use agent::sandbox::{ProgramAction, ProgramSelector};
use hyper::StatusCode;
use serde_json::json;

use super::monitor::{adopt, destroy, remove_automatically};
use super::options::signal;
use super::{binds, health, machine, ports};
use crate::container_record::{
    Container, Health, MountKind, Named, Run, Status, check_name, find, given, name_in_use, no_such, terminal_size,
};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::guest::{self, ESRCH, SIGKILL};
use crate::http::{self, Call, Response};
use crate::records::add;
use crate::times;

const STOP_TIMEOUT_S: i64 = 10;
/// Time for a killed container to be recorded as exited, which includes copying its bind mounts back.
const KILL_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) async fn start(engine: &Arc<Engine>, given: &str) -> Result<Response> {
    let id = find(engine, given).await?.value.id;
    let local = engine.local(&id);
    let lock = local.lock.lock().await;
    let container = find(engine, &id).await?.value;
    match container.status {
        Status::Running => return Ok(http::empty(StatusCode::NOT_MODIFIED)),
        Status::Paused => return Err(Error::conflict("cannot start a paused container, try unpause instead")),
        Status::Created | Status::Exited => {}
    }
    let error = match run(engine, &container, &local).await {
        Ok(()) => return Ok(http::done()),
        Err(error) => error,
    };
    let (exit_code, error) = match error.errno {
        Some(_) => {
            let (code, message) = guest::start_failure(container.command().first().map_or("", String::as_str), &error);
            (code, Error::invalid(format!("failed to create task for container: {message}")))
        }
        None => (128, error),
    };
    let failed = |record: &mut Container| {
        (record.run.exit_code, record.run.error) = (exit_code, error.message.clone());
        !record.is_running()
    };
    engine.records.update(&id, failed).await?;
    local.seen.send_modify(|seen| (seen.failed_starts, seen.exit_code) = (seen.failed_starts + 1, exit_code));
    drop(lock);
    // After an earlier run, the machine may have the only copy of files for bind mounts.
    if container.host.auto_remove == Some(true) && container.run.number == 0 {
        remove_automatically(engine, &container, &local).await;
    }
    Err(error)
}

async fn run(engine: &Arc<Engine>, container: &Container, local: &Local) -> Result<()> {
    let mut guest = machine::connect(engine, container).await?;
    if guest.revision().await? < REVISION_WORKLOAD {
        return Err(Error::failed(
            "the image was booted with the guest files of an earlier farfork; update them, and pull it again",
        ));
    }
    if container.run.number == 0 && local.binds.get().is_none() {
        // The socket that has created the container may have been killed before it did this.
        machine::keep(engine, container).await?;
    }
    binds::mount(&mut guest, container, local).await?;
    let (ports, listeners) = ports::publish(engine, &container.machine, &container.ports).await?;
    let (number, started_ns) = (container.run.number + 1, times::now());
    let request = Start {
        run: number,
        program: Exec {
            terminal: container.has_terminal().then(|| terminal_size(container.host.console_size.as_deref())),
            has_input: container.config.open_stdin == Some(true),
            ..container.program(container.command())
        },
        hostname: container.config.hostname.clone().unwrap_or_default(),
        hosts: container.hosts.clone(),
        powers_off: container.host.auto_remove == Some(true) && !container.has_writable(MountKind::Bind),
        syncs: container.has_writable(MountKind::Volume),
    };
    let FromAgent::Started { pid } = guest::ask(&mut guest, ToAgent::Workload(WorkloadRequest::Start(request))).await? else {
        return Err(guest::unexpected());
    };
    let health = health::command(container).map(|_| Health::default());
    let run = Run { number, pid, started_ns, finished_ns: container.run.finished_ns, ports, health, ..Run::default() };
    let started = |record: &mut Container| {
        let is_new = record.run.number < number;
        if is_new {
            (record.status, record.run, record.is_saved) = (Status::Running, run.clone(), false);
            (record.socket, record.used_ns) = (engine.id.clone(), started_ns);
        }
        is_new
    };
    let record = engine.records.update(&container.id, started).await?.ok_or_else(|| no_such(&container.id))?;
    *local.listeners.lock() = listeners;
    record.report(engine, "start", &[]);
    adopt(engine, &record);
    local.seen.send_modify(|seen| seen.error = None);
    Ok(())
}

async fn send_signal(engine: &Engine, container: &Container, signal: i32) -> Result<()> {
    let sending = async {
        let mut guest = machine::connect(engine, container).await?;
        guest::tell(&mut guest, ProgramSelector::Tag(TAG.to_owned()), ProgramAction::Signal(signal)).await
    };
    container.report(engine, "kill", &[("signal", signal.to_string())]);
    match sending.await {
        // The monitor is about to report the exit.
        Err(error) if error.errno == Some(ESRCH) || error.is_gone() => Ok(()),
        sent => sent,
    }
}

/// Sends a signal, and SIGKILL after a timeout. Returns once the container has exited.
async fn terminate(engine: &Arc<Engine>, container: &Container, signal: i32, timeout: Duration) -> Result<()> {
    let local = adopt(engine, container);
    for (signal, timeout) in [(signal, timeout), (SIGKILL, KILL_TIMEOUT)] {
        send_signal(engine, container, signal).await?;
        if container.status == Status::Paused && signal != SIGKILL {
            guest::ask(&mut machine::connect(engine, container).await?, ToAgent::Workload(WorkloadRequest::Suspend(false)))
                .await?;
        }
        if let Ok(seen) = tokio::time::timeout(timeout, local.wait_for(|seen| seen.run >= container.run.number)).await {
            return seen.error.map_or(Ok(()), |error| Err(Error::failed(error)));
        }
    }
    Err(Error::failed(format!("container {} does not exit; `docker rm -f` removes it", container.name)))
}

async fn stop_running(engine: &Arc<Engine>, container: &Container, call: &Call) -> Result<()> {
    let name = call.value("signal").map(str::to_owned).or_else(|| given(&container.config.stop_signal));
    let seconds = call.parsed("t")?.or(container.config.stop_timeout).unwrap_or(STOP_TIMEOUT_S);
    let timeout = u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs);
    terminate(engine, container, signal(name.as_deref().unwrap_or("TERM"))?, timeout).await?;
    container.report(engine, "stop", &[]);
    Ok(())
}

pub(crate) async fn stop(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find(engine, given).await?;
    if !container.is_running() {
        return Ok(http::empty(StatusCode::NOT_MODIFIED));
    }
    stop_running(engine, &container, call).await.map(|()| http::done())
}

pub(crate) async fn restart(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find(engine, given).await?;
    if container.is_running() {
        let local = engine.local(&container.id);
        let keep = |record: &mut Container| !std::mem::replace(&mut record.run.is_kept, true);
        engine.records.update(&container.id, keep).await?;
        local.is_restarting.store(true, Ordering::Relaxed);
        let stopped = stop_running(engine, &container, call).await;
        local.is_restarting.store(false, Ordering::Relaxed);
        stopped?;
    }
    start(engine, &container.id).await?;
    container.report(engine, "restart", &[]);
    Ok(http::done())
}

pub(crate) async fn kill(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let (container, signal) = (find(engine, given).await?, signal(call.value("signal").unwrap_or("KILL"))?);
    container.check_is_running().map_err(|error| Error::conflict(format!("cannot kill container: {given}: {error}")))?;
    match signal {
        SIGKILL => terminate(engine, &container, signal, KILL_TIMEOUT).await?,
        _ => send_signal(engine, &container, signal).await?,
    }
    Ok(http::done())
}

pub(crate) async fn suspend(engine: &Engine, given: &str, is_pause: bool) -> Result<Response> {
    let container = find(engine, given).await?;
    let (from, to) = if is_pause { (Status::Running, Status::Paused) } else { (Status::Paused, Status::Running) };
    container.check_is_running()?;
    if container.status != from {
        return Err(Error::conflict(format!(
            "container {} is {} paused",
            container.id,
            if is_pause { "already" } else { "not" }
        )));
    }
    guest::ask(&mut machine::connect(engine, &container).await?, ToAgent::Workload(WorkloadRequest::Suspend(is_pause))).await?;
    engine.records.update(&container.id, |record: &mut Container| std::mem::replace(&mut record.status, to) == from).await?;
    container.report(engine, if is_pause { "pause" } else { "unpause" }, &[]);
    Ok(http::done())
}

pub(crate) async fn rename(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let name = call.value("name").unwrap_or_default().trim_start_matches('/');
    check_name("container", name)?;
    loop {
        let stored = find(engine, given).await?;
        if let Some(other) = engine.records.get::<Named>(name).await? {
            return Err(name_in_use(name, &other));
        }
        let renamed = Container { name: name.to_owned(), ..stored.value.clone() };
        let mut changes = vec![stored.replace(&renamed), add(name, &Named(stored.id.clone()))];
        changes.extend(engine.records.get::<Named>(&stored.name).await?.map(|old| old.remove()));
        if engine.records.commit(changes).await? {
            renamed.report(engine, "rename", &[("oldName", format!("/{}", stored.name))]);
            return Ok(http::done());
        }
    }
}

pub(crate) async fn wait(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find(engine, given).await?;
    let local = adopt(engine, &container);
    let (run, failed_starts) = match call.value("condition").unwrap_or("not-running") {
        "not-running" => (container.run.number, u64::MAX),
        "next-exit" => (container.run.number + u64::from(!container.is_running()), local.seen.borrow().failed_starts + 1),
        "removed" => (u64::MAX, u64::MAX),
        other => return Err(Error::invalid(format!("invalid condition: {other:.40}"))),
    };
    // Clients wait for the headers before they start the container.
    let (response, sink) = http::streamed(http::JSON);
    let old_error = local.seen.borrow().error.clone();
    tokio::spawn(async move {
        let waiting = local.wait_for(|seen| {
            seen.run >= run || seen.failed_starts >= failed_starts || seen.error.is_some() && seen.error != old_error
        });
        let Some(seen) = sink.while_open(waiting).await else { return };
        let error = seen.error.map(|message| json!({"Message": message}));
        sink.line(&json!({"StatusCode": seen.exit_code, "Error": error})).await.unwrap_or_default();
    });
    Ok(response)
}

pub(crate) async fn remove(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    if call.flag("link") {
        return Err(Error::unsupported("links"));
    }
    let container = find(engine, given).await?;
    let local = adopt(engine, &container);
    if container.is_running() && call.flag("force") && local.has_files_to_copy_back() {
        terminate(engine, &container, SIGKILL, KILL_TIMEOUT).await?;
    }
    destroy(engine, &container, &local, call.flag("force")).await.map(|()| http::done())
}

pub(crate) async fn prune(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
    let (filters, mut removed) = (Filters::parse(call.value("filters"), &[])?, Vec::new());
    for container in engine.records.list::<Container>("").await? {
        if !container.is_running() && filters.has_labels(&container.labels()) {
            match destroy(engine, &container, &engine.local(&container.id), false).await {
                // It has been started meanwhile.
                Err(error) if error.status == StatusCode::CONFLICT => {}
                destroyed => destroyed.map(|()| removed.push(container.value.id))?,
            }
        }
    }
    Ok(http::ok(&json!({"ContainersDeleted": removed, "SpaceReclaimed": 0})))
}
