//! Forks running children from an image.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use types::{Guard, MachineId};

use super::block_logs::Log;
use super::machine::Jailed;
use super::mail::Running;
use super::seats::{self, Prepared};
use super::worker::{Worker, cgroup_error};
use super::{ForkOptions, Inner, PoolError, code, keeper, placer};
use crate::image::Image;
use crate::worker::monotonic_ns;
use crate::worker::protocol::{self, DESCRIPTORS_MAX, ToWorker};

/// Lowest allowed limit, in bytes, on the memory that a machine may write. A guest dirties about this much just by starting.
const LIMIT_MIN: u64 = 1 << 20;

/// Number of retries with another shell (a pre-built worker) if a child's shell is killed before it runs. The shells
/// that were idle may all have been killed together, so each of them adds one.
const SHELL_ATTEMPTS: u32 = 2;

/// How long to wait for the first VM exit of a child whose worker was prepared for its image, before asking for its status.
const FIRST_EXIT_TIMEOUT: Duration = Duration::from_millis(20);

/// A child whose fork request has been sent to a worker, and whose response is pending.
struct Sent {
    jailed: Jailed,
    origin: Origin,
}

/// How a child got its worker.
#[derive(Clone, Copy)]
struct Origin {
    had_shell: bool,
    /// Time at which the shell was taken from the pool, in nanoseconds on the monotonic clock.
    shell_ns: u64,
    was_prepared: bool,
}

/// Durations of the stages of a fork, in order. Their sum is `first`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ForkTimes {
    /// Time from the call until the guest's first VM exit. If `first_exit_seen` is false, this is only a lower bound: the time
    /// until the state was restored.
    pub first: Duration,
    /// Whether the guest had a VM exit before the fork stopped waiting for it. If not, `run` is zero.
    pub first_exit_seen: bool,
    /// Time to get a shell (a pre-built worker).
    pub shell: Duration,
    /// Time until the worker received the request.
    pub send: Duration,
    /// Time to map the image's memory.
    pub map: Duration,
    /// Time to restore the saved state.
    pub restore: Duration,
    /// Time from the restore until the first VM exit.
    pub run: Duration,
    /// Whether a pre-built worker was available, so that the fork did not have to wait for a build.
    pub had_shell: bool,
    /// Whether the shell was prepared for this image. If so, `map` is zero and `restore` covers only the time-dependent state.
    pub was_prepared: bool,
}

pub(super) fn fork_all(
    inner: &Arc<Inner>,
    image: &Arc<Image>,
    ids: &[MachineId],
    options: ForkOptions<'_>,
) -> Vec<Result<(Jailed, ForkTimes), PoolError>> {
    let started = monotonic_ns();
    if let Some(asked_bytes) = options.limit_bytes.filter(|asked| *asked < LIMIT_MIN.min(image.class().memory().bytes())) {
        return ids.iter().map(|_| Err(PoolError::Limit { asked_bytes, least_bytes: LIMIT_MIN })).collect();
    }
    let mut demand = keeper::Demand::of_children(inner, image.patch_base(), ids.len());
    // Send all requests before waiting for the first response.
    let sent: Vec<_> = ids.iter().map(|id| send_fork(inner, &mut demand, image, *id, options)).collect();
    // The children of a batch run concurrently, so they share one deadline.
    let first_exits_due = Instant::now() + FIRST_EXIT_TIMEOUT;
    for sent in sent.iter().flatten().filter(|sent| sent.origin.was_prepared) {
        request_report_if_silent(&sent.jailed.worker, first_exits_due);
    }
    let when_running = |sent: Result<Sent, PoolError>| {
        let sent = sent?;
        let running = sent.jailed.worker.wait(|mail| mail.running)?;
        let times = times(started, sent.origin, running);
        Ok((sent.jailed, times))
    };
    let again = |id| {
        let sent = send_fork(inner, &mut keeper::Demand::of(inner, image.class()), image, id, options)?;
        if sent.origin.was_prepared {
            request_report_if_silent(&sent.jailed.worker, Instant::now() + FIRST_EXIT_TIMEOUT);
        }
        Ok(sent)
    };
    let forked = ids.iter().zip(sent).map(|(id, sent)| {
        let mut was_prepared = image.is_patch() || sent.as_ref().is_ok_and(|sent| sent.origin.was_prepared);
        let mut forked = when_running(sent);
        let idle = || inner.lock().shelves.get(&image.class()).map_or(0, keeper::Shelf::idle_count);
        for _ in 0..if forked.is_ok() { 0 } else { SHELL_ATTEMPTS + idle() } {
            // A shell may be dying when it is taken. Retrying is safe, since nothing that this child did has been observed. A
            // failure of a prepared worker is also retried, so that preparation never makes a fork fail.
            let should_retry =
                matches!(forked, Err(PoolError::NeverRan(_))) || forked.is_err() && std::mem::take(&mut was_prepared);
            if !should_retry {
                break;
            }
            forked = when_running(again(*id));
        }
        forked
    });
    let forked = forked.collect();
    drop(demand);
    forked
}

/// Waits until `due` for the first VM exit of a prepared worker's guest. If none is reported, asks the worker for its status.
fn request_report_if_silent(worker: &Worker, due: Instant) {
    let timeout = due.saturating_duration_since(Instant::now());
    if matches!(worker.wait_with_timeout(timeout, &mut |mail| mail.running), Err(PoolError::Stuck(_)))
        && let Err(PoolError::Step { source, .. }) = worker.send(&ToWorker::Report, &[])
    {
        // Without the request the worker would never respond, so kill it. The fork is then retried with another shell.
        worker.kill_as_crashed(format!("cannot request the worker's status: {source}"));
    }
}

fn times(started: u64, origin: Origin, running: Running) -> ForkTimes {
    let Origin { had_shell, shell_ns, was_prepared } = origin;
    let Running { received_ns, first_ns, map_ns, restore_ns } = running;
    let ns = Duration::from_nanos;
    // The timestamps come from the worker, so they are not trusted to be in order.
    let restored_ns = received_ns.saturating_add(map_ns).saturating_add(restore_ns);
    let first_exit_seen = first_ns != 0;
    let first = if first_exit_seen { first_ns } else { restored_ns };
    let after = |later: u64, earlier: u64| ns(later.saturating_sub(earlier));
    ForkTimes {
        first: after(first, started),
        first_exit_seen,
        shell: after(shell_ns, started),
        send: after(received_ns, shell_ns),
        map: ns(map_ns),
        restore: ns(restore_ns),
        run: after(first, restored_ns),
        had_shell,
        was_prepared,
    }
}

fn send_fork(
    inner: &Arc<Inner>,
    demand: &mut keeper::Demand<'_>,
    image: &Arc<Image>,
    id: MachineId,
    options: ForkOptions<'_>,
) -> Result<Sent, PoolError> {
    let class = image.class();
    let base = image.patch_base();
    let limit_bytes = options.limit_bytes.unwrap_or(class.memory().bytes()).min(class.memory().bytes());
    let volumes = image.volumes().ok_or_else(|| PoolError::Volume("the image's volumes are not open".to_owned()))?;
    let written = |path: &str| options.written_volumes.iter().find(|volume| volume.mount.path == path);
    let volumes: Vec<_> = volumes.iter().map(|volume| written(&volume.mount.path).unwrap_or(volume).clone()).collect();
    // From here on, the `Jailed` handle owns the worker, so an early return kills the worker.
    let become_child = |worker: Arc<Worker>| {
        worker.assign(id, image.disk().cloned(), worker.disk_cache(base));
        let mut jailed = Jailed::child(id, inner, worker, image, limit_bytes);
        jailed.carried_bytes = options.carried_bytes;
        jailed.inherit_volumes(image.volume_layout(), &volumes)?;
        options.limit_bytes.map_or(Ok(()), |_| jailed.last.limit_memory(0)).map(|()| jailed)
    };

    // Only the bottom layers, which are usually a template's. Moving another would no longer charge it to its machine.
    for layer in base.regions().iter().filter_map(|region| region.layers().first()) {
        layer.note_child();
    }

    let mut prepared = demand.take_prepared();
    let mut had_shell = true;
    if prepared.is_none() && image.is_patch() {
        // Only a prepared worker can apply a patch.
        let worker;
        (worker, had_shell) = demand.take()?;
        prepared = Some(seats::prepare(inner, Arc::clone(&worker), base).inspect_err(|_| worker.kill())?);
    }

    if let Some(Prepared { worker, latch, log }) = prepared {
        let shell_ns = monotonic_ns();
        let jailed = become_child(worker)?;
        if let Some(patch) = image.patch() {
            let records = patch.to_file().map_err(|source| PoolError::Step { step: "unpacking a patch", source })?;
            jailed.request_done(&ToWorker::Patch { state: image.state().encode(), continuation: None }, &[records.as_fd()])?;
        }

        latch.open(id);
        jailed.worker.mail().latch = Some(latch);
        code::note_fork(inner, base, || log);
        return Ok(Sent { jailed, origin: Origin { had_shell, shell_ns, was_prepared: true } });
    }

    let layers = image.read_only_layers().map_err(|source| PoolError::Step { step: "opening the image read-only", source })?;
    let (worker, had_shell) = demand.take()?;
    let shell_ns = monotonic_ns();
    let jailed = become_child(worker)?;

    // This comes first, since a branch from another node may take over the code of its series.
    let log = code::note_fork(inner, image, || Log::create(&jailed.worker));
    code::send_code(inner, &jailed.worker, image)?;
    log.map_or(Ok(()), |log| log.send_to(&jailed.worker))?;

    jailed.worker.send_disk_cache(jailed.worker.disk.get().and_then(|disk| disk.cache()).as_deref())?;
    placer::start(&jailed.worker, image)?;
    let bytes = image.wire().to_vec();
    let fork = match image.unsettled() {
        None => ToWorker::Fork { id, image: bytes },
        Some(host_image) => {
            jailed.worker.await_watched(host_image);
            // A process forked by the worker would inherit its memory but not its userfaultfd. Reading an absent page there
            // would put a zero page into the image, visible to all children.
            let is_alone = !jailed.worker.lock_processes().map_err(cgroup_error)?;
            let keeps_watch = Guard::WorkerKeepsUserfaultfd.stands();
            ToWorker::ForkWatched { id, image: bytes, arriving: image.arriving_layers(), is_alone, keeps_watch }
        }
    };
    let fork = protocol::encode(&fork);
    let descriptors: Vec<BorrowedFd<'_>> = layers.iter().map(AsFd::as_fd).collect();
    let (first, last) = descriptors.split_at((descriptors.len().max(1) - 1) / DESCRIPTORS_MAX * DESCRIPTORS_MAX);
    for some in first.chunks(DESCRIPTORS_MAX) {
        jailed.worker.send(&ToWorker::Layers, some)?;
    }
    jailed.worker.sent(jailed.worker.channel.send_bytes(&fork, last))?;
    Ok(Sent { jailed, origin: Origin { had_shell, shell_ns, was_prepared: false } })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times_with_first_exit(first_ns: u64) -> ForkTimes {
        let origin = Origin { had_shell: true, shell_ns: 110, was_prepared: false };
        times(100, origin, Running { received_ns: 130, first_ns, map_ns: 30, restore_ns: 40 })
    }

    #[test]
    fn first_exit_is_reported() {
        let times = times_with_first_exit(250);
        assert!(times.first_exit_seen);
        assert_eq!((times.first, times.run), (Duration::from_nanos(150), Duration::from_nanos(50)));
    }

    #[test]
    fn missing_first_exit_is_flagged() {
        let times = times_with_first_exit(0);
        assert!(!times.first_exit_seen);
        assert_eq!((times.first, times.run), (Duration::from_nanos(100), Duration::ZERO));
        assert_eq!(times.first, times.shell + times.send + times.map + times.restore);
    }
}
