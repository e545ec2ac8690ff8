//! The thread that starts the zygote, handles messages from it and from all workers, and notices when they exit.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::worker::Worker;
use super::{Inner, Zygote};
use crate::cpu::Maker;
use crate::jail::SEE_DOCTOR;
use crate::sys::uffd::Factory;
use crate::worker::channel::{Channel, ReceiveError, Received};
use crate::worker::protocol::{Failure, FromWorker, FromZygote, ToZygote};

/// Epoll tag of the zygote's channel; workers are tagged with their numbers, which begin at 1.
const ZYGOTE: u64 = 0;
/// Delay before restarting a zygote that has exited.
const RESTART_PAUSE: Duration = Duration::from_millis(200);
/// How long forks wait for a restarted zygote before they fail.
const ZYGOTE_RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Main loop of the thread. This thread is the zygote's parent, so the kernel kills the zygote when this thread exits.
pub(super) fn drive(inner: Arc<Inner>) {
    let mut buffer = Vec::new();
    let mut was_ready = false;
    loop {
        let ended = match start_zygote(&inner) {
            Ok(None) => return,
            Ok(Some((mut child, channel))) => {
                let ended = listen(&inner, &channel, &mut buffer);
                // Close the channel, which makes the zygote exit if it is still running.
                channel.shut_down();
                reap_zygote(&mut child);
                epoll::delete(&inner.events, &*channel).unwrap_or_default();
                ended
            }
            Err(error) => Failure {
                message: format!("cannot start the zygote: {error}"),
                remedy: "check that the farfork executable still exists".to_owned(),
                errno: error.raw_os_error().unwrap_or(0),
            },
        };
        let mut state = inner.lock();
        if matches!(state.zygote, Zygote::Ready(_)) {
            (was_ready, state.zygote_due) = (true, Instant::now() + ZYGOTE_RESTART_TIMEOUT);
        }
        // Mark the zygote as failed before `forget_all`, so that no new worker is registered that `forget_all` would miss.
        state.zygote = Zygote::Failed(ended);
        state.zygote_channel = None;
        // Give up if no zygote ever became ready, since a restart would fail too. Otherwise keep restarting it.
        let is_over = state.is_stopping || !was_ready;
        drop(state);
        forget_all(&inner);
        inner.code.clear();
        inner.changed.notify_all();
        if is_over {
            return;
        }
        std::thread::sleep(RESTART_PAUSE);
    }
}

/// Starts the zygote. Returns `None` if the pool is stopping.
fn start_zygote(inner: &Inner) -> io::Result<Option<(Child, Arc<Channel>)>> {
    let (ours, theirs) = Channel::pair()?;
    let ours = Arc::new(ours);
    {
        let mut state = inner.lock();
        if state.is_stopping {
            return Ok(None);
        }
        // Store the channel now, so that `Pool::stop` can stop the zygote even while it is starting.
        state.zygote_channel = Some(Arc::clone(&ours));
    }
    let (program, arguments) = &inner.settings.zygote;
    let stdin = Stdio::from(theirs.into_descriptor());
    let mut child = Command::new(program).args(arguments).stdin(stdin).stdout(Stdio::null()).env_clear().spawn()?;
    let listened = epoll::add(&inner.events, &*ours, epoll::EventData::new_u64(ZYGOTE), epoll::EventFlags::IN);
    let admitted = inner.groups.as_ref().map_or(Ok(()), |groups| groups.admit_zygote(child.id()));
    if let Err(error) = listened.map_err(io::Error::from).and(admitted.map_err(io::Error::other)) {
        ours.shut_down();
        reap_zygote(&mut child);
        return Err(error);
    }
    let (facts, jail) = (Box::new(inner.host.facts.clone()), inner.settings.jail.clone());
    let hello = match inner.host.maker() {
        Maker::Kvm(_) => ToZygote::Hello { facts, jail },
        Maker::Soft { host_khz, .. } => {
            ToZygote::HelloSoft { facts, jail, host_khz: *host_khz, translator: inner.settings.translator }
        }
    };
    // A failed send can be ignored: if the zygote has already exited, the first receive reports that.
    let mut devices = Vec::from_iter(inner.host.maker().descriptor());
    devices.extend(inner.host.faults().and_then(Factory::descriptor));
    ours.send(&hello, &devices).unwrap_or_default();
    Ok(Some((child, ours)))
}

/// Waits for a zygote whose channel is closed to exit, and kills it after 2 s.
fn reap_zygote(child: &mut Child) {
    for _ in 0..200 {
        if !matches!(child.try_wait(), Ok(None)) {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap_or_default();
    child.wait().map(drop).unwrap_or_default();
}

/// Handles messages until the zygote exits. Returns the reason.
fn listen(inner: &Arc<Inner>, zygote: &Arc<Channel>, buffer: &mut Vec<u8>) -> Failure {
    let mut happened = Vec::with_capacity(256);
    loop {
        happened.clear();
        let waited =
            rustix::io::retry_on_intr(|| epoll::wait(&inner.events, rustix::buffer::spare_capacity(&mut happened), None));
        if let Err(error) = waited {
            return Failure { message: format!("epoll_wait failed: {error}"), remedy: "restart the node".into(), errno: 0 };
        }
        for event in happened.drain(..) {
            match event.data.u64() {
                ZYGOTE => {
                    if let Err(failure) = handle_zygote_message(inner, zygote, buffer) {
                        return failure;
                    }
                }
                number => {
                    let worker = inner.lock().workers.get(&number).cloned();
                    if let Some(worker) = worker {
                        handle_worker_message(inner, &worker, buffer);
                    }
                }
            }
        }
    }
}

fn handle_zygote_message(inner: &Inner, zygote: &Arc<Channel>, buffer: &mut Vec<u8>) -> Result<(), Failure> {
    let Received { message, descriptors } = zygote.receive::<FromZygote>(buffer).map_err(|error| {
        let remedy = "check the node's log for the zygote's last output".to_owned();
        Failure { message: format!("the zygote exited: {error}"), remedy, errno: 0 }
    })?;
    let worker_of = |number| inner.lock().workers.get(&number).cloned();
    match message {
        FromZygote::Ready => {
            inner.lock().zygote = Zygote::Ready(Arc::clone(zygote));
            inner.changed.notify_all();
        }
        FromZygote::Failed(failure) => return Err(failure),
        FromZygote::Spawned { worker, pid } => {
            let pidfd: Option<OwnedFd> = descriptors.into_iter().next();
            if let Some(worker) = worker_of(worker) {
                if pidfd.is_none() {
                    // Without a pidfd the worker cannot be killed, so close its channel to make it exit.
                    worker.channel.shut_down();
                }
                worker.deliver(|mail| match pidfd {
                    Some(pidfd) => (mail.pid, mail.pidfd) = (Some(pid), Some(pidfd)),
                    None => mail.failed = Some(no_descriptor()),
                });
            }
        }
        FromZygote::NotSpawned { worker, errno } => {
            if let Some(worker) = worker_of(worker) {
                let error = io::Error::from_raw_os_error(errno);
                let message = format!("cannot fork a worker: {error}");
                let remedy = match errno {
                    // A namespace has reached its limit, is denied, or is missing from the kernel.
                    libc::ENOSPC | libc::EPERM | libc::EACCES | libc::EINVAL => SEE_DOCTOR.to_owned(),
                    _ => "raise the limits on processes and threads (ulimit -u, pids.max, kernel.pid_max)".to_owned(),
                };
                worker.deliver(|mail| mail.failed = Some(Failure { message, remedy, errno }));
                forget(inner, &worker);
            }
        }
        FromZygote::Exited { worker, how } => {
            if let Some(worker) = worker_of(worker) {
                // Handle the messages that the worker sent before it exited, which are still queued in its channel.
                while drain(&worker, buffer) == Drained::Message {}
                on_worker_exit(inner, &worker, Some(how));
            }
        }
    }
    Ok(())
}

fn no_descriptor() -> Failure {
    Failure {
        message: "too many open files: cannot receive a worker's pidfd".to_owned(),
        remedy: "raise the limit on open files (ulimit -n), or kill other machines".to_owned(),
        errno: libc::EMFILE,
    }
}

fn handle_worker_message(inner: &Inner, worker: &Arc<Worker>, buffer: &mut Vec<u8>) {
    if drain(worker, buffer) == Drained::Closed {
        // The worker closed its channel, so it is probably exiting and the zygote will report its status. Kill it in case not.
        epoll::delete(&inner.events, worker).unwrap_or_default();
        worker.kill_process();
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Drained {
    Message,
    Nothing,
    /// The channel is closed, so no more messages will arrive.
    Closed,
}

/// Handles one pending message, if there is any.
fn drain(worker: &Arc<Worker>, buffer: &mut Vec<u8>) -> Drained {
    match worker.channel.try_receive::<FromWorker>(buffer) {
        Ok(Some(received)) => {
            worker.take(received);
            Drained::Message
        }
        Ok(None) => Drained::Nothing,
        Err(ReceiveError::Gone) => Drained::Closed,
        Err(error) => {
            // The worker's own code never sends such a message, so the worker may be compromised.
            worker.kill_as_crashed(format!("the worker sent an invalid message: {error}"));
            Drained::Closed
        }
    }
}

/// Handles the exit of a worker.
fn on_worker_exit(inner: &Inner, worker: &Arc<Worker>, how: Option<crate::worker::protocol::Exit>) {
    let (machine, ended) = worker.on_exit(how);
    if let Some(machine) = machine {
        inner.lock().ends.retain(|subscriber| subscriber.send((machine, ended.clone())).is_ok());
    }
    forget(inner, worker);
}

/// Frees what the pool holds for a worker that has exited.
fn forget(inner: &Inner, worker: &Arc<Worker>) {
    epoll::delete(&inner.events, worker.as_fd()).unwrap_or_default();
    worker.release_host_image();
    worker.close_tracker();
    inner.code.note_exit(worker);
    let group = worker.group.lock().take();
    // The kernel may take a moment to see that the cgroup is empty. Other threads retry, since this thread must not block.
    let left = group.and_then(|mut group| (!group.remove()).then_some(group));
    let mut state = inner.lock();
    state.groups_left.extend(left);
    state.workers.remove(&worker.number);
    if let Some(shelf) = state.shelves.get_mut(&worker.class) {
        shelf.forget(worker);
    }
    drop(state);
    inner.changed.notify_all();
}

/// Handles the exit of the zygote, which makes the kernel kill all workers.
fn forget_all(inner: &Inner) {
    let workers: Vec<Arc<Worker>> = inner.lock().workers.values().cloned().collect();
    for worker in workers {
        worker.channel.shut_down();
        on_worker_exit(inner, &worker, None);
    }
}
