//! Stops, pauses, changes and removes containers, and waits for them.

use std::sync::Arc;
use std::time::Duration;

use agent::protocol::workload::{Restart, TAG, WorkloadRequest};
use agent::sandbox::{ProgramAction, ProgramSelector};
use hyper::StatusCode;
use serde_json::json;

use super::follower::{self, find_current};
use super::options::{self, signal};
use super::{joins, machine, removal, start};
use crate::container_record::{Container, Named, Status, check_name, find, given, name_in_use, no_such};
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::filters::PruneFilters;
use crate::guest::{self, ESRCH, SIGKILL};
use crate::http::{self, Call, Response};
use crate::records::add;

const STOP_TIMEOUT_S: i64 = 10;
/// Time for a killed container to be recorded as exited, which includes copying its bind mounts back.
const KILL_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval at which SIGKILL is repeated, in case a rollback has undone it.
const KILL_INTERVAL: Duration = Duration::from_secs(2);
/// Time for a pause or its end to be recorded.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a signal to a container's program. If it `stops` the container, the program is not restarted, and continues if it is
/// paused.
async fn send_signal(engine: &Arc<Engine>, container: &Container, signal: i32, stops: bool) -> Result<()> {
    let sending = async {
        let mut guest =
            if stops { machine::wake(engine, container).await? } else { machine::connect(engine, container).await? };
        if stops && container.restart_policy() != Restart::Never && guest::is_current(&mut guest).await? {
            guest::ask_workload(&mut guest, WorkloadRequest::SetRestart(Restart::Never)).await?;
        }

        guest::tell(&mut guest, ProgramSelector::Tag(TAG.to_owned()), ProgramAction::Signal(signal)).await?;
        if stops && container.status == Status::Paused && signal != SIGKILL {
            guest::ask_workload(&mut guest, WorkloadRequest::Suspend(false)).await?;
        }
        Ok::<(), Error>(())
    };
    let sent = sending.await;

    // A paused machine has had no follower.
    follower::follow(engine, container, true);
    match sent {
        // The follower is about to report the exit.
        Err(error) if error.errno == Some(ESRCH) || error.is_gone() => Ok(()),
        sent => sent,
    }
}

/// Sends a signal, and SIGKILL after a timeout. Returns once the container has stopped.
async fn terminate(engine: &Arc<Engine>, container: &Container, mut signal: i32, mut timeout: Duration) -> Result<()> {
    let local = engine.local(&container.id);
    container.report(engine, "kill", &[("signal", signal.to_string())]);

    let mut killing = Duration::ZERO;
    while killing < KILL_TIMEOUT {
        send_signal(engine, container, signal, true).await?;
        if let Ok(seen) = tokio::time::timeout(timeout, local.wait_for(|seen| seen.stopped >= container.run.number)).await {
            return seen.error.map_or(Ok(()), |error| Err(Error::failed(error)));
        }

        if signal != SIGKILL {
            container.report(engine, "kill", &[("signal", SIGKILL.to_string())]);
        }
        signal = SIGKILL;
        timeout = KILL_INTERVAL;
        killing += KILL_INTERVAL;
    }
    Err(Error::failed(format!("container {} does not exit; `docker rm -f` removes it", container.name)))
}

fn stop_signal(container: &Container) -> Result<i32> {
    signal(given(&container.config.stop_signal).as_deref().unwrap_or("TERM"))
}

async fn stop_running(engine: &Arc<Engine>, container: &Container, call: &Call) -> Result<()> {
    let signal = call.value("signal").map_or_else(|| stop_signal(container), signal)?;
    let seconds = call.parsed("t")?.or(container.config.stop_timeout).unwrap_or(STOP_TIMEOUT_S);
    let timeout = u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs);

    terminate(engine, container, signal, timeout).await?;
    container.report(engine, "stop", &[]);
    Ok(())
}

pub(crate) async fn stop(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find_current(engine, given).await?;
    if !container.is_running() {
        return Ok(http::empty(StatusCode::NOT_MODIFIED));
    }
    stop_running(engine, &container, call).await.map(|()| http::done())
}

pub(crate) async fn restart(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find_current(engine, given).await?;
    if container.is_running() {
        if container.host.auto_remove == Some(true) {
            let keep = |record: &mut Container| !std::mem::replace(&mut record.run.is_kept, true);
            engine.records.update(&container.id, keep).await?;
        }
        stop_running(engine, &container, call).await?;
    }

    start::start(engine, &container.id).await?;
    container.report(engine, "restart", &[]);
    Ok(http::done())
}

pub(crate) async fn kill(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    let container = find_current(engine, given).await?;
    let signal = signal(call.value("signal").unwrap_or("KILL"))?;
    container.check_is_running().map_err(|error| Error::conflict(format!("cannot kill container: {given}: {error}")))?;

    if signal == SIGKILL {
        terminate(engine, &container, signal, KILL_INTERVAL).await?;
    } else {
        container.report(engine, "kill", &[("signal", signal.to_string())]);
        send_signal(engine, &container, signal, stop_signal(&container).is_ok_and(|stop| stop == signal)).await?;
    }
    Ok(http::done())
}

pub(crate) async fn suspend(engine: &Arc<Engine>, given: &str, is_pause: bool) -> Result<Response> {
    let container = find_current(engine, given).await?;
    if is_pause {
        container.check_has_program()?
    } else {
        container.check_is_running()?
    }
    if (container.status == Status::Paused) == is_pause {
        let state = if is_pause { "already" } else { "not" };
        return Err(Error::conflict(format!("container {} is {state} paused", container.id)));
    }

    let mut guest = machine::wake(engine, &container).await?;
    guest::ask_workload(&mut guest, WorkloadRequest::Suspend(is_pause)).await?;
    if guest::is_current(&mut guest).await? {
        follower::follow(engine, &container, true);
    } else {
        let change = |record: &mut Container| {
            let is_running = record.is_running();
            record.status = if is_pause { Status::Paused } else { Status::Running };
            record.is_saved = false;
            is_running
        };
        engine.records.update(&container.id, change).await?;
        follower::spawn(engine, &container.id, None);
    }

    let local = engine.local(&container.id);
    let recorded = local.wait_for(|seen| seen.is_paused == is_pause || seen.ended >= container.run.number);
    let late = |_| Error::failed(format!("the state of container {} cannot be recorded", container.name));
    tokio::time::timeout(PAUSE_TIMEOUT, recorded).await.map_err(late)?;
    Ok(http::done())
}

pub(crate) async fn rename(engine: &Engine, given: &str, call: &Call) -> Result<Response> {
    let name = call.value("name").unwrap_or_default().trim_start_matches('/');
    check_name("container", name)?;
    let id = find(engine, given).await?.value.id;
    let local = engine.local(&id);
    let _lock = local.lock.lock().await;

    loop {
        let stored = find(engine, &id).await?;
        if let Some(other) = engine.records.get::<Named>(name).await? {
            return Err(name_in_use(name, &other));
        }

        let renamed = Container { name: name.to_owned(), ..stored.value.clone() };
        let mut changes = vec![stored.replace(&renamed), add(name, &Named(id.clone()))];
        changes.extend(engine.records.get::<Named>(&stored.name).await?.map(|old| old.remove()));
        if !engine.records.commit(changes).await? {
            continue;
        }

        renamed.report(engine, "rename", &[("oldName", format!("/{}", stored.name))]);
        if renamed.is_running()
            && let Err(error) = joins::join(engine, &renamed).await
        {
            engine.warn(name, format!("other containers cannot resolve this name before its next start: {error}"));
        }
        return Ok(http::done());
    }
}

pub(crate) async fn update(engine: &Arc<Engine>, given: &str, mut call: Call) -> Result<Response> {
    let body = call.json().await?;
    let id = find_current(engine, given).await?.value.id;
    let local = engine.local(&id);
    let _lock = local.lock.lock().await;

    let old = find(engine, &id).await?.value;
    let (host, warnings) = options::updated(&old.host, &body)?;
    let new = Container { host, ..old.clone() };
    if new.is_running() && new.restart_policy() != old.restart_policy() {
        let mut guest = machine::connect(engine, &new).await?;
        if !guest::is_current(&mut guest).await? {
            return Err(guest::too_old("restart policies"));
        }
        guest::ask_workload(&mut guest, WorkloadRequest::SetRestart(new.restart_policy())).await?;
    }

    let change = |record: &mut Container| {
        record.host.clone_from(&new.host);
        true
    };
    engine.records.update(&id, change).await?.ok_or_else(|| no_such(given))?.report(engine, "update", &[]);
    Ok(http::ok(&json!({"Warnings": warnings})))
}

pub(crate) async fn wait(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    // Whether it runs now matters only to the default condition.
    let container = match call.value("condition") {
        None | Some("not-running") => find_current(engine, given).await?.value,
        Some(_) => follower::find_for_run(engine, given).await?,
    };
    let local = engine.local(&container.id);
    let number = container.run.number;
    let next_exit = number + u64::from(!container.has_program());
    let (run, failed_starts) = match call.value("condition").unwrap_or("not-running") {
        "not-running" => (if container.is_running() { next_exit } else { number }, u64::MAX),
        "next-exit" => (next_exit, local.seen.borrow().failed_starts + 1),
        "removed" => (u64::MAX, u64::MAX),
        other => return Err(Error::invalid(format!("invalid condition: {other:.40}"))),
    };
    // A container that is stopped between two restarts has no further exit.
    let stop = if container.run.is_restarting && run == next_exit { number } else { u64::MAX };

    // Clients wait for the headers before they start the container.
    let (response, sink) = http::streamed(http::JSON);
    let old_error = local.seen.borrow().error.clone();
    tokio::spawn(async move {
        let waiting = local.wait_for(|seen| {
            let has_failed = seen.failed_starts >= failed_starts || seen.error.is_some() && seen.error != old_error;
            seen.ended >= run || seen.stopped >= stop || has_failed
        });
        let Some(seen) = sink.while_open(waiting).await else { return };

        // The client may have left.
        let error = seen.error.map(|message| json!({"Message": message}));
        let _ = sink.line(&json!({"StatusCode": seen.exit_code, "Error": error})).await;
    });
    Ok(response)
}

pub(crate) async fn remove(engine: &Arc<Engine>, given: &str, call: &Call) -> Result<Response> {
    if call.flag("link") {
        return Err(Error::unsupported("links on the default network"));
    }

    let is_forced = call.flag("force");
    let mut container = find(engine, given).await?;
    if !is_forced && container.is_running() {
        // It may have exited while no socket was following it.
        container = find_current(engine, given).await?;
    }
    let has_files = container.is_running() && engine.local(&container.id).has_files_to_copy_back();
    if is_forced
        && has_files
        && let Err(error) = terminate(engine, &container, SIGKILL, KILL_INTERVAL).await
    {
        // If only the copy has failed, `docker cp` can still fetch the files.
        if !find(engine, &container.id).await?.is_running() {
            return Err(error);
        }
        engine.warn(&container.name, format!("the latest changes in its bind mounts are lost: {error}"));
    }
    removal::destroy(engine, &container, is_forced, call.flag("v")).await.map(|()| http::done())
}

pub(crate) async fn prune(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
    let filters = PruneFilters::parse(call.value("filters"), &[])?;
    let mut removed = Vec::new();
    let mut bytes = 0_u64;
    for container in follower::list_current(engine).await? {
        if container.is_running() || !filters.matches(container.created_ns, &container.labels()) {
            continue;
        }

        match removal::destroy(engine, &container, false, false).await {
            // It has been started meanwhile.
            Err(error) if error.status == StatusCode::CONFLICT => continue,
            destroyed => destroyed?,
        }
        bytes = bytes.saturating_add(container.written_bytes);
        removed.push(container.value.id);
    }
    Ok(http::ok(&json!({"ContainersDeleted": removed, "SpaceReclaimed": bytes})))
}
