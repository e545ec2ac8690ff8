//! Follows containers: records their exits, removes them automatically, and pauses their idle machines. Several sockets may do
//! that at once, since every step can be repeated.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent::protocol::workload::{Report, WorkloadRequest};
use agent::protocol::{FromAgent, ToAgent};
use api::ErrorCode;
use futures_util::StreamExt;
use types::profile::{AVX_HINT, SIGILL_STATUS};

use super::{binds, health, machine, ports};
use crate::container_record::{Container, MountKind, Named, Status};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest::{self, KILLED};
use crate::times::{self, SECOND};

const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time without use after which the machine of a stopped container is paused: by the socket that has used it last, and by others.
const IDLE_NS: u64 = 10 * SECOND;
const ABANDONED_NS: u64 = 600 * SECOND;
/// Time for which an exec is kept after its exit, or without being started.
const EXEC_KEPT_NS: u64 = 300 * SECOND;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
const CLOSE_CONCURRENCY: usize = 8;

/// Starts to follow a running container, or takes note of an exit that this socket has not followed.
pub(super) fn adopt(engine: &Arc<Engine>, container: &Container) -> Arc<Local> {
    let local = engine.local(&container.id);
    if local.monitored.fetch_max(container.run.number, Ordering::Relaxed) < container.run.number {
        if container.is_running() {
            tokio::spawn(monitor(Arc::clone(engine), container.clone(), Arc::clone(&local)));
        } else {
            local.seen.send_modify(|seen| (seen.run, seen.exit_code) = (container.run.number, container.run.exit_code));
        }
    }
    local
}

async fn monitor(engine: Arc<Engine>, container: Container, local: Arc<Local>) {
    let checking = async {
        health::watch(&engine, &container).await;
        std::future::pending::<Infallible>().await
    };
    let following = async {
        let ended = tokio::select! {
            ended = wait_for_exit(&engine, &container) => ended,
            never = checking => match never {},
        };
        if let Ok((code, _)) = &ended {
            warn_if_avx_is_missing(&engine, &container, *code).await;
        }
        record_exit(&engine, &container, &local, ended).await
    };
    let exited = tokio::select! {
        exited = following => exited,
        _ = local.wait_for(|_| false) => return,
    };
    if let Some(container) = exited.filter(is_to_be_removed) {
        remove_automatically(&engine, &container, &local).await;
    }
}

/// Gives a hint if SIGILL has killed a program in a container without AVX. The program's own output stays as it is.
pub(super) async fn warn_if_avx_is_missing(engine: &Engine, container: &Container, exit_code: i32) {
    if exit_code == SIGILL_STATUS && engine.client.lacks_avx(&container.machine).await {
        let remedy = "for Docker's images, start the nodes with --default-cpu-model x86-64-v3, and pull or build them again";
        (engine.settings.warn)(&format!("container {}: {AVX_HINT}; {remedy}", container.name));
    }
}

/// Returns the exit code and whether memory ran out, or the reason why the machine has ended.
async fn wait_for_exit(engine: &Engine, container: &Container) -> Result<(i32, bool)> {
    loop {
        let waiting = async {
            let mut guest = machine::connect(engine, container).await?;
            guest.request(&ToAgent::Workload(WorkloadRequest::Wait { run: container.run.number })).await?;
            match guest.receiver.receive().await? {
                FromAgent::Workload(Report::Ended { exit, is_oom }) => Ok((guest::exit_code(exit), is_oom)),
                _ => Err(guest::unexpected()),
            }
        };
        match waiting.await {
            Err(error) if !error.is_gone() => tokio::time::sleep(RETRY_DELAY).await,
            ended => return ended,
        }
    }
}

async fn record_exit(engine: &Engine, container: &Container, local: &Local, ended: Result<(i32, bool)>) -> Option<Container> {
    let _lock = local.lock.lock().await;
    local.close_ports();
    let not_copied = binds::copy_back(engine, container, local).await.err().map(|error| error.message);
    if let Some(error) = &not_copied {
        (engine.settings.warn)(&format!("container {}: {error}", container.name));
    }
    let ((exit_code, is_oom), number) = (*ended.as_ref().unwrap_or(&(KILLED, false)), container.run.number);
    // Only the socket that has the host paths knows that the files are back.
    let is_kept = not_copied.is_some() || container.has_writable(MountKind::Bind) && local.binds.get().is_none();
    let error = ended.err().map(|error| error.message).or_else(|| not_copied.clone()).unwrap_or_default();
    let change = |record: &mut Container| {
        let is_current = record.run.number == number && record.is_running();
        if is_current {
            (record.status, record.used_ns) = (Status::Exited, times::now());
            let run = &mut record.run;
            (run.exit_code, run.is_oom, run.error, run.finished_ns) = (exit_code, is_oom, error.clone(), times::now());
            (run.pid, run.is_kept) = (0, run.is_kept || is_kept);
            run.ports.clear();
        }
        is_current
    };
    let mut record = loop {
        match engine.records.update(&container.id, change).await {
            Ok(record) => break record,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    if let Some(record) = record.as_mut().filter(|_| local.binds.get().is_some() && container.has_writable(MountKind::Bind)) {
        record.run.is_kept = is_kept || local.is_restarting.load(Ordering::Relaxed);
    }
    record.as_ref().unwrap_or(container).report(engine, "die", &[("exitCode", exit_code.to_string())]);
    local.seen.send_modify(|seen| (seen.run, seen.exit_code, seen.error) = (number, exit_code, not_copied));
    record
}

fn is_to_be_removed(container: &Container) -> bool {
    container.status == Status::Exited && container.host.auto_remove == Some(true) && !container.run.is_kept
}

pub(super) async fn remove_automatically(engine: &Engine, container: &Container, local: &Local) {
    // Attached clients get the rest of the output first, also those of other sockets.
    local.users.closed().await;
    let draining = async {
        let mut guest = guest::connect(&engine.client, &container.machine).await?;
        guest.request(&ToAgent::Workload(WorkloadRequest::Drain)).await?;
        Ok::<_, Error>(guest.receiver.receive().await?)
    };
    // A machine that cannot be asked has no clients.
    drop(draining.await);
    if let Err(error) = destroy(engine, container, local, false).await {
        local.seen.send_modify(|seen| seen.error = Some(error.message));
    }
}

/// Kills a container's machine, and then removes its records.
pub(super) async fn destroy(engine: &Engine, container: &Container, local: &Local, is_forced: bool) -> Result<()> {
    let _lock = local.lock.lock().await;
    if local.seen.borrow().is_removed {
        return Ok(());
    }
    if !is_forced && engine.records.get::<Container>(&container.id).await?.is_some_and(|current| current.is_running()) {
        return Err(Error::conflict(format!(
            "cannot remove container \"/{}\": container is running: stop the container before removing or force remove",
            container.name
        )));
    }
    let lost = match machine::kill(engine, &container.machine).await {
        // The machine has ended, but the last writes to a volume are lost.
        Err(error) if error.is(ErrorCode::OutputLost) => Some(error),
        killed => killed.map(|()| None)?,
    };
    while let Some(stored) = engine.records.get::<Container>(&container.id).await? {
        let name = engine.records.get::<Named>(&stored.name).await?.filter(|named| named.0 == stored.id);
        if engine.records.commit([stored.remove()].into_iter().chain(name.map(|name| name.remove())).collect()).await? {
            break;
        }
    }
    if container.is_running() && local.seen.borrow().run < container.run.number {
        container.report(engine, "die", &[("exitCode", KILLED.to_string())]);
        local.seen.send_modify(|seen| (seen.run, seen.exit_code) = (container.run.number, KILLED));
    }
    local.seen.send_modify(|seen| seen.error = lost.as_ref().map(|error| error.message.clone()));
    container.report(engine, "destroy", &[]);
    engine.forget(&container.id);
    lost.map_or(Ok(()), Err)
}

pub(crate) async fn reconcile_forever(engine: &Arc<Engine>) -> Infallible {
    loop {
        // The next round repeats one that fails, and requests report the failure meanwhile.
        reconcile(engine).await.unwrap_or_default();
        tokio::time::sleep(RECONCILE_INTERVAL).await;
    }
}

/// Catches up with what other sockets have done, or an earlier one has left.
async fn reconcile(engine: &Arc<Engine>) -> Result<()> {
    let now = times::now();
    engine.execs.lock().retain(|_, exec| exec.is_started && exec.exit_code.is_none() || now < exec.changed_ns + EXEC_KEPT_NS);
    let mut absent = engine.locals.lock().clone();
    for stored in engine.records.list::<Container>("").await? {
        let (container, engine) = (stored.value, Arc::clone(engine));
        absent.remove(&container.id);
        let local = adopt(&engine, &container);
        let Ok(lock) = local.lock.try_lock() else { continue };
        if container.is_running() {
            let is_unserved = local.listeners.lock().is_empty() && local.seen.borrow().run < container.run.number;
            // Another socket on this host may have the ports.
            if is_unserved && let Ok((_, tasks)) = ports::publish(&engine, &container.machine, &container.run.ports).await {
                *local.listeners.lock() = tasks;
            }
            continue;
        }
        drop(lock);
        let used_ns = container.used_ns.max(local.used_ns.load(Ordering::Relaxed));
        let is_mine = container.socket == engine.id;
        let idle_ns = if is_mine || is_to_be_removed(&container) { IDLE_NS } else { ABANDONED_NS };
        if now > used_ns + idle_ns && local.users.is_closed() && !container.is_saved {
            local.used_ns.store(now, Ordering::Relaxed);
            tokio::spawn(async move { put_away(&engine, &container, &local).await });
        }
    }
    // A socket that is removing a container reports that itself.
    absent.iter().filter(|(_, local)| local.lock.try_lock().is_ok()).for_each(|(id, _)| engine.forget(id));
    Ok(())
}

/// Removes a stopped container if it is to be removed, and otherwise pauses its machine.
async fn put_away(engine: &Engine, container: &Container, local: &Local) {
    if is_to_be_removed(container) {
        remove_automatically(engine, container, local).await;
    } else if let Err(error) = save(engine, container, local).await {
        (engine.settings.warn)(&format!("the stopped container {} still uses memory: {error}", container.name));
    }
}

async fn save(engine: &Engine, container: &Container, local: &Local) -> Result<()> {
    // A machine that writes to a volume cannot be paused.
    if container.has_writable(MountKind::Volume) {
        return Ok(());
    }
    let _lock = local.lock.lock().await;
    let current = engine.records.get::<Container>(&container.id).await?;
    if current.is_none_or(|current| current.is_running() || current.is_saved) || !local.users.is_closed() {
        return Ok(());
    }
    match engine.client.pause(&container.machine).await.map_err(Error::from) {
        Err(error) if error.is_gone() || error.is(ErrorCode::NotReady) => {}
        paused => drop(paused?),
    }
    // If another socket has started the container meanwhile, its monitor resumes the machine.
    let saved = |record: &mut Container| {
        record.is_saved = !record.is_running() && record.used_ns == container.used_ns;
        record.is_saved
    };
    engine.records.update(&container.id, saved).await.map(drop)
}

/// Puts away the stopped containers that this socket has used last.
pub(crate) async fn close(engine: &Arc<Engine>) {
    let finish = |container: Container| async move {
        let local = engine.local(&container.id);
        if !container.is_running() {
            put_away(engine, &container, &local).await;
        } else if local.has_files_to_copy_back() {
            let name = &container.name;
            (engine.settings.warn)(&format!("{name} still runs, so its bind mounts are not copied back; use `docker cp`"));
        }
    };
    let closing = async {
        let all = engine.records.list::<Container>("").await?.into_iter().map(|stored| stored.value);
        let own = all.filter(|container| container.socket == engine.id && !container.is_saved);
        futures_util::stream::iter(own).for_each_concurrent(CLOSE_CONCURRENCY, finish).await;
        Ok::<(), Error>(())
    };
    if !matches!(tokio::time::timeout(CLOSE_TIMEOUT, closing).await, Ok(Ok(()))) {
        (engine.settings.warn)("stopped containers may still use memory; the next `farfork docker` pauses them");
    }
}
