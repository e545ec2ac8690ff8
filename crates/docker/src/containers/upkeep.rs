//! Looks after all containers: follows those of other sockets, and removes or pauses those that have stopped. Several sockets may
//! do that at once, since every step can be repeated.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use api::ErrorCode;
use futures_util::StreamExt;

use super::{connect, follower, joins, machine, mounts, ports, removal};
use crate::container_record::Container;
use crate::engine::{Engine, LinkState, Local};
use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::networks::Network;
use crate::times::{self, SECOND};

const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Time without use after which the machine of a stopped container is paused: by the socket that has used it last, and by others.
const IDLE_NS: u64 = 10 * SECOND;
const ABANDONED_NS: u64 = 600 * SECOND;
/// Time for which an exec is kept after its exit, or without being started.
const EXEC_KEPT_NS: u64 = 300 * SECOND;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
const CLOSE_CONCURRENCY: usize = 8;
/// The labels with which the libraries of Testcontainers mark what their reaper removes. Containers for reuse have neither.
const SESSION_LABELS: [&str; 2] = ["org.testcontainers.session-id", "org.testcontainers.sessionId"];

pub(crate) async fn reconcile_forever(engine: &Arc<Engine>) -> ! {
    loop {
        // The next round repeats one that fails, and requests report the failure meanwhile.
        let _ = reconcile(engine).await;
        tokio::time::sleep(RECONCILE_INTERVAL).await;
    }
}

/// Catches up with what other sockets and farfork's own commands have done. Takes two requests if nothing has changed.
async fn reconcile(engine: &Arc<Engine>) -> Result<()> {
    let now = times::now();
    engine.execs.lock().retain(|_, exec| exec.is_started && exec.exit_code.is_none() || now < exec.changed_ns + EXEC_KEPT_NS);

    // A socket that is creating or removing a container holds its lock, and reports that itself.
    let mut absent = engine.locals.lock().clone();
    absent.retain(|_, local| local.lock.try_lock().is_ok());
    let containers = engine.records.list::<Container>("").await?;
    follower::follow_all(engine, &containers).await?;

    for stored in containers {
        let container = stored.value;
        absent.remove(&container.id);
        let local = engine.local(&container.id);
        let Ok(lock) = local.lock.try_lock() else { continue };
        if container.is_running() {
            ports::take_over(engine, &container, &local).await?;
            continue;
        }
        drop(lock);

        let used_ns = container.used_ns.max(local.used_ns.load(Ordering::Relaxed));
        let is_mine = container.socket == engine.id || removal::is_due(&container, &local);
        let is_idle = now > used_ns + if is_mine { IDLE_NS } else { ABANDONED_NS } && local.users.is_closed();
        if is_idle && has_work(&container, &local) {
            local.used_ns.store(now, Ordering::Relaxed);
            let engine = Arc::clone(engine);
            tokio::spawn(async move { put_away(&engine, container, &local).await });
        }
    }

    for (id, local) in absent {
        if local.lock.try_lock().is_ok() {
            engine.forget(&id);
        }
    }
    Ok(())
}

/// Returns whether a stopped container has to be removed, or has a machine that takes memory.
fn has_work(container: &Container, local: &Local) -> bool {
    removal::is_due(container, local)
        || !container.is_saved && local.link.borrow().state != LinkState::Lost(container.run.number)
}

/// Removes a stopped container if it is to be removed, and otherwise pauses its machine.
async fn put_away(engine: &Arc<Engine>, container: Container, local: &Local) {
    if removal::is_due(&container, local) {
        removal::remove_automatically(Arc::clone(engine), container).await;
    } else if let Err(error) = save(engine, &container.id, local).await {
        engine.warn(&container.name, format!("it has stopped, but still uses memory: {error}"));
    }
}

async fn save(engine: &Engine, id: &str, local: &Local) -> Result<()> {
    let _lock = local.lock.lock().await;
    let current = engine.records.get::<Container>(id).await?;
    let Some(container) = current.filter(|current| !current.is_running() && !current.is_saved && local.users.is_closed())
    else {
        return Ok(());
    };

    // A socket may have been killed before it did this. If it fails, the machine is paused with its volumes and names.
    let _ = tokio::join!(mounts::release(engine, &container), joins::drop_names(engine, &container));
    match engine.client.pause(&container.machine).await.map_err(Error::from) {
        Err(error) if error.is_gone() || error.is(ErrorCode::NotReady) => return Ok(()),
        paused => drop(paused?),
    }

    let saved = |record: &mut Container| {
        record.is_saved = true;
        record.run.number == container.run.number && record.used_ns == container.used_ns
    };
    let record = engine.records.update(id, saved).await?;
    if let Some(record) = record.filter(|record| record.run.number != container.run.number) {
        // Another socket has started the container meanwhile.
        machine::wake(engine, &record).await?;
        if record.is_running() {
            joins::join(engine, &record).await?;
        }
    }
    Ok(())
}

/// Puts away the stopped containers that this socket has used last, and removes what Testcontainers has left.
pub(crate) async fn close(engine: &Arc<Engine>) {
    let closing = async {
        let all = follower::list_current(engine).await?.into_iter().map(|stored| stored.value);
        let own: Vec<Container> = all.filter(|container| container.socket == engine.id).collect();
        let sessions: Vec<String> = own.iter().filter_map(|container| session_of(&container.labels())).collect();
        futures_util::stream::iter(own).for_each_concurrent(CLOSE_CONCURRENCY, |container| finish(engine, container)).await;

        if !sessions.is_empty() {
            for network in engine.records.list::<Network>("").await? {
                if session_of(&network.labels).is_some_and(|session| sessions.contains(&session)) {
                    connect::remove(engine, &network).await?;
                }
            }
        }
        Ok::<(), Error>(())
    };
    if !matches!(tokio::time::timeout(CLOSE_TIMEOUT, closing).await, Ok(Ok(()))) {
        (engine.settings.warn)("stopped containers may still use memory; the next `farfork docker` pauses them");
    }
}

async fn finish(engine: &Arc<Engine>, container: Container) {
    let local = engine.local(&container.id);
    if session_of(&container.labels()).is_some() {
        if let Err(error) = removal::destroy(engine, &container, true, true).await {
            engine.warn(&container.name, format!("Testcontainers has left it, and it cannot be removed: {error}"));
        }
    } else if container.is_running() {
        if local.has_files_to_copy_back() {
            engine.warn(&container.name, "it still runs, so its bind mounts are no longer copied back; use `docker cp`");
        }
    } else if has_work(&container, &local) {
        put_away(engine, container, &local).await;
    }
}

fn session_of(labels: &Labels) -> Option<String> {
    SESSION_LABELS.iter().find_map(|label| labels.get(*label)).cloned()
}
