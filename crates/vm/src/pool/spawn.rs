//! Creates a shell (a pre-built worker): its cgroups, its process and its VM.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;

use super::worker::{Worker, cgroup_error};
use super::{Inner, PoolError, State, Zygote};
use crate::class::{Class, CpuModel};
use crate::cpu::GuestCpu;
use crate::disk::server::Server;
use crate::host_image::Keeper;
use crate::jail::apply::THREADS_MAX;
use crate::jail::cgroup::WorkerGroup;
use crate::jail::users::uid_of_worker;
use crate::worker::channel::Channel;
use crate::worker::protocol::{Failure, ToWorker, ToZygote, WireCpu};

/// Tells the zygote to fork a worker, and the worker to build a shell.
pub(super) fn build(inner: &Inner, class: Class, is_awaited: bool) -> Result<Arc<Worker>, PoolError> {
    let step = |step| move |source| PoolError::Step { step, source };
    let (ours, theirs) = Channel::pair().map_err(step("socketpair"))?;
    let number = inner.next_worker();
    let worker = Arc::new(Worker::new(number, class, inner.host.backend(), ours));
    let zygote = {
        let mut state = inner.lock();
        let timeout = state.zygote_due.saturating_duration_since(Instant::now());
        let is_away = |state: &mut State| !state.is_stopping && matches!(state.zygote, Zygote::Failed(_));
        inner.changed.wait_while_for(&mut state, is_away, timeout);
        if state.is_stopping {
            return Err(PoolError::Stopping);
        }
        let zygote = match &state.zygote {
            Zygote::Ready(channel) => Arc::clone(channel),
            Zygote::Failed(failure) => return Err(PoolError::Failed(failure.clone())),
            Zygote::Starting => return Err(PoolError::Stopping),
        };
        // Register the worker under the lock that guards the zygote's state, so that it is cleaned up if this zygote exits.
        state.workers.insert(number, Arc::clone(&worker));
        zygote
    };
    let spawned = spawn_worker(inner, &zygote, &worker, theirs, is_awaited);
    if spawned.is_err() {
        worker.kill();
        if worker.mail().pid.is_none() {
            // The worker has no known process, so no exit will be reported for it. Remove it here.
            inner.lock().workers.remove(&number);
            inner.changed.notify_all();
        }
    }
    spawned.map(|()| worker)
}

fn spawn_worker(
    inner: &Inner,
    zygote: &Channel,
    worker: &Arc<Worker>,
    theirs: Channel,
    is_awaited: bool,
) -> Result<(), PoolError> {
    use rustix::event::epoll;
    let step = |step| move |source| PoolError::Step { step, source };
    failpoint!("pool.bear", |source| PoolError::Step { step: "requesting a worker", source });
    let events = epoll::add(&inner.events, worker.as_fd(), epoll::EventData::new_u64(worker.number), epoll::EventFlags::IN);
    events.map_err(|error| PoolError::Step { step: "epoll_ctl", source: error.into() })?;
    let uid = uid_of_worker(inner.number, worker.number);
    let memory = worker.class.memory().bytes() + worker.overhead_bytes;
    let group = inner.groups.as_ref().map(|groups| groups.worker(worker.number, memory, THREADS_MAX)).transpose();
    let group = group.map_err(cgroup_error)?;
    let join_files = group.as_ref().map_or(Ok(Vec::new()), WorkerGroup::join_files).map_err(cgroup_error)?;
    *worker.group.lock() = group;
    let descriptors: Vec<BorrowedFd<'_>> = [theirs.as_fd()].into_iter().chain(join_files.iter().map(AsFd::as_fd)).collect();
    let spawn = ToZygote::Spawn { worker: worker.number, uid };
    zygote.send(&spawn, &descriptors).map_err(step("requesting a worker"))?;
    drop(descriptors);
    drop(theirs);
    let pid = worker.wait(|mail| mail.pid)?;
    if let (Some(groups), Some(group), 2..) = (&inner.groups, &mut *worker.group.lock(), worker.class.vcpu_count()) {
        groups.separate_cpu(group, worker.number, pid).map_err(cgroup_error)?;
    }
    let class = worker.class.into();
    let build = match worker.class.cpu() {
        CpuModel::Given(name) => {
            let cpu = inner.host.cpu_of(worker.class);
            let cpu = cpu.map_err(|error| PoolError::Failed(Failure::of(&error, error.remedy())))?;
            let cpu = GuestCpu::clone(&cpu);
            ToWorker::BuildGiven { class, is_awaited, cpu: Box::new(WireCpu { name, cpu }) }
        }
        CpuModel::Host | CpuModel::Portable | CpuModel::PortableV3 => ToWorker::Build { class, is_awaited },
    };
    let disk = worker.class.disk().map(|_| attach_disk(inner, worker)).transpose().map_err(step("connecting the disk"))?;
    worker.send(&build, disk.as_ref().map(AsFd::as_fd).as_slice())?;
    drop(disk);
    worker.wait(|mail| mail.built.map(drop))
}

/// Connects a worker to the disk server, and returns the worker's socket.
fn attach_disk(inner: &Inner, worker: &Arc<Worker>) -> std::io::Result<OwnedFd> {
    let mut server = inner.disks.lock();
    let server = match &mut *server {
        Some(server) => server,
        none => none.insert(Server::start(Arc::clone(&inner.disk_space), inner.settings.page_timeout)?),
    };
    let weak = Arc::downgrade(worker);
    let (attachment, socket) = server.attach(Box::new(move |ended| weak.end(ended)))?;
    worker.disk.get_or_init(|| attachment);
    Ok(socket)
}
