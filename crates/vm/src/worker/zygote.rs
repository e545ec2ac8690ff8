//! The zygote: a small single-threaded process from which workers are forked. It has never created a VM, has an empty root file
//! system and no network, and holds nothing but the devices that workers need.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;

use rustix::event::epoll;
use rustix::fs::{FileType, Mode, OFlags};
use rustix::process::{Signal, WaitOptions};

use super::channel::{Channel, ReceiveError};
use super::protocol::{Exit, Failure, FromWorker, FromZygote, ToZygote};
use super::{Shared, builder};
use crate::cpu::{Backend, Maker};
use crate::facts::HostFacts;
use crate::host::Host;
use crate::jail::apply::{self, Failed};
use crate::jail::syscalls::{Filters, confine_thread};
use crate::jail::{Jail, SEE_DOCTOR};
use crate::sys::{copier, process, violations};

/// Main function of a zygote, which is a new process of the node's own binary. Standard input is its channel to the node.
pub fn main() -> ExitCode {
    match live() {
        Ok(()) => ExitCode::SUCCESS,
        Err((step, error)) => {
            eprintln!("farfork zygote: {step} failed: {error}");
            ExitCode::FAILURE
        }
    }
}

fn live() -> Result<(), Failed> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(failed("PR_SET_PDEATHSIG"))?;
    process::use_single_brk_heap();
    process::reset_fault_handlers();
    raise_oom_score();
    // Read the clock once now, so that workers do not each pay for the one-time setup that the first read performs.
    super::monotonic_ns();
    let channel = Channel::over(std::io::stdin().as_fd().try_clone_to_owned().map_err(|error| ("taking its socket", error))?);
    let null = File::open("/dev/null").map_err(|error| ("opening /dev/null", error))?;
    rustix::stdio::dup2_stdin(&null).map_err(failed("closing standard input"))?;
    let mut buffer = Vec::new();
    let greeting = channel.receive::<ToZygote>(&mut buffer).map_err(|error| ("receiving", io::Error::other(error)))?;
    let mut devices = greeting.descriptors.into_iter();
    let (maker, facts, jail) = match greeting.message {
        ToZygote::Hello { facts, jail } => (devices.next().map(Maker::inherited), facts, jail),
        ToZygote::HelloSoft { facts, jail, host_khz, translator } => (Some(Maker::Soft { host_khz, translator }), facts, jail),
        ToZygote::Spawn { .. } => return Err(("receiving", io::Error::other("expected a hello message from the node"))),
    };
    let maker = maker.ok_or_else(|| ("receiving", io::Error::other("the node did not send the KVM device")))?;
    match Zygote::confine(&channel, (maker, devices.next()), *facts, jail) {
        Ok(mut zygote) => zygote.serve(&mut buffer),
        Err(failed) => {
            let failure = confinement_failure("zygote", failed);
            channel.send(&FromZygote::Failed(failure), &[]).map_err(|error| ("sending", error))
        }
    }
}

fn confinement_failure(process: &str, (step, error): Failed) -> Failure {
    let errno = error.raw_os_error().unwrap_or(0);
    let remedy = match (step, errno) {
        ("setrlimit", _) => "raise the hard limits of this shell: sudo prlimit --pid $$ --nofile=65536 --fsize=unlimited",
        (_, libc::ENOSYS) => "use Linux 6.1 or newer",
        _ => SEE_DOCTOR,
    };
    Failure { message: format!("cannot confine the {process}: {step} failed: {error}"), remedy: remedy.to_owned(), errno }
}

/// Raises the OOM score, which workers inherit, so that the kernel kills machines before their node when memory is short.
fn raise_oom_score() {
    const OWN: &str = "/proc/self/oom_score_adj";
    let of_node = std::fs::read_to_string(OWN).ok().and_then(|text| text.trim().parse::<i32>().ok()).unwrap_or(0);
    if let Err(error) = std::fs::write(OWN, (of_node + 500).min(1000).to_string()) {
        eprintln!("farfork zygote: cannot write {OWN}: {error}; the OOM killer may kill the node before its machines");
    }
}

/// Opts out of KSM, which a service manager may have enabled for the node. It would merge pages of different tenants, and replace a
/// page that a guest has zeroed with the zero page, which a freeze takes for unchanged.
fn forbid_page_merging() -> io::Result<()> {
    match process::set_page_merging(false) {
        // The kernel has no KSM, or is older than 6.4, where a process does not inherit it.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        result => result,
    }
}

fn failed(step: &'static str) -> impl Fn(rustix::io::Errno) -> Failed {
    move |error| (step, error.into())
}

struct Zygote<'a> {
    channel: &'a Channel,
    maker: Maker,
    faults: Option<OwnedFd>,
    proc: OwnedFd,
    facts: HostFacts,
    jail: Jail,
    filters: Arc<Filters>,
    events: OwnedFd,
    /// Readable when any worker has exited. One pidfd per worker is avoided, since each new worker would have to close all
    /// earlier ones.
    exits: OwnedFd,
    /// Maps the PID of each live worker to the number that the node gave the worker.
    children: HashMap<i32, u64>,
}

/// Epoll tags of the channel to the node and of worker exits.
const CHANNEL: u64 = 0;
const EXITS: u64 = 1;

impl<'a> Zygote<'a> {
    fn confine(
        channel: &'a Channel,
        (maker, faults): (Maker, Option<OwnedFd>),
        facts: HostFacts,
        jail: Jail,
    ) -> Result<Self, Failed> {
        if maker.backend() == Backend::Soft {
            x86::prepare();
        }
        let filters = Filters::compile(&jail, maker.backend()).map_err(|error| ("compiling the seccomp filters", error))?;
        let events = epoll::create(epoll::CreateFlags::CLOEXEC).map_err(failed("epoll_create"))?;
        epoll::add(&events, channel, epoll::EventData::new_u64(CHANNEL), epoll::EventFlags::IN).map_err(failed("epoll_ctl"))?;
        let exits = process::child_exit_signalfd().map_err(|error| ("signalfd", error))?;
        epoll::add(&events, &exits, epoll::EventData::new_u64(EXITS), epoll::EventFlags::IN).map_err(failed("epoll_ctl"))?;
        forbid_page_merging().map_err(|error| ("PR_SET_MEMORY_MERGE", error))?;
        process::check_close_range().map_err(|error| ("close_range", error))?;
        let proc = apply::confine_zygote(&jail)?;
        confine_thread(&jail, &filters.zygote).map_err(|error| ("installing the seccomp filter", error))?;
        channel.send(&FromZygote::Ready, &[]).map_err(|error| ("sending", error))?;
        Ok(Self {
            channel,
            maker,
            faults,
            proc,
            facts,
            jail,
            filters: Arc::new(filters),
            events,
            exits,
            children: HashMap::new(),
        })
    }

    fn serve(&mut self, buffer: &mut Vec<u8>) -> Result<(), Failed> {
        let mut ready = Vec::with_capacity(2);
        loop {
            ready.clear();
            let waited =
                rustix::io::retry_on_intr(|| epoll::wait(&self.events, rustix::buffer::spare_capacity(&mut ready), None));
            waited.map_err(failed("epoll_wait"))?;
            for event in ready.drain(..) {
                match event.data.u64() {
                    CHANNEL => match self.handle_request(buffer) {
                        Ok(()) => {}
                        // The node has exited or closed the channel. The kernel kills the remaining workers when the zygote
                        // exits.
                        Err(ReceiveError::Gone) => return Ok(()),
                        Err(error) => return Err(("receiving", io::Error::other(error))),
                    },
                    _ => self.reap()?,
                }
            }
        }
    }

    fn handle_request(&mut self, buffer: &mut Vec<u8>) -> Result<(), ReceiveError> {
        let received = self.channel.receive::<ToZygote>(buffer)?;
        let ToZygote::Spawn { worker, uid } = received.message else {
            return Err(io::Error::other("unexpected request for the zygote").into());
        };
        let mut descriptors = received.descriptors.into_iter();
        let Some(socket) = descriptors.next() else {
            // The worker's socket was dropped on receipt, because this process has too many open files.
            return Ok(self.channel.send(&FromZygote::NotSpawned { worker, errno: libc::EMFILE }, &[])?);
        };
        let groups: Vec<OwnedFd> = descriptors.collect();
        match self.fork_worker(socket, &groups, uid) {
            Ok(child) => {
                self.channel.send(&FromZygote::Spawned { worker, pid: child.pid }, &[child.pidfd.as_fd()])?;
                self.children.insert(child.pid, worker);
            }
            Err(error) => {
                let errno = error.raw_os_error().unwrap_or(libc::EIO);
                self.channel.send(&FromZygote::NotSpawned { worker, errno }, &[])?;
            }
        }
        Ok(())
    }

    /// Starts a worker in the cgroups of [`WorkerGroup::join_files`](crate::jail::cgroup::WorkerGroup::join_files).
    fn fork_worker(&self, socket: OwnedFd, groups: &[OwnedFd], uid: u32) -> io::Result<process::Child> {
        let namespaces = apply::namespaces_of_worker(&self.jail);
        let is_directory =
            |file: &&OwnedFd| rustix::fs::fstat(file).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_dir());
        let Some(directory) = groups.first().filter(is_directory) else {
            return process::fork_into(namespaces, None, || self.be_worker(socket, groups, uid));
        };
        let copy = socket.try_clone()?;
        match process::fork_into(namespaces, Some(directory.as_fd()), || self.be_worker(copy, &[], uid)) {
            // The seccomp filters of some container runtimes hide `clone3`.
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
                let members = rustix::fs::openat(directory, "cgroup.procs", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
                process::fork_into(namespaces, None, || self.be_worker(socket, &[members], uid))
            }
            forked => forked,
        }
    }

    fn reap(&mut self) -> Result<(), Failed> {
        // Drain the signal first, so that any later exit raises a new signal. One signal may stand for several exits.
        rustix::io::read(&self.exits, &mut [0; size_of::<libc::signalfd_siginfo>()]).unwrap_or_default();
        loop {
            let (pid, status) = match rustix::process::wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                Ok(None) | Err(rustix::io::Errno::CHILD) => return Ok(()),
                Err(error) => return Err(failed("wait4")(error)),
            };
            let Some(worker) = self.children.remove(&pid.as_raw_pid()) else { continue };
            let signal = status.terminating_signal().map(Exit::Signal);
            let how = signal.or(status.exit_status().map(Exit::Status)).unwrap_or(Exit::Status(-1));
            self.channel.send(&FromZygote::Exited { worker, how }, &[]).map_err(|error| ("sending", error))?;
        }
    }

    /// Runs a worker, in the new process. Never returns.
    fn be_worker(&self, socket: OwnedFd, groups: &[OwnedFd], uid: u32) -> ! {
        // Join the cgroups first, so that they account for everything that the worker allocates.
        let entered = groups.iter().try_for_each(|group| rustix::io::write(group, b"0").map(drop));
        let mut kept = vec![self.proc.as_fd(), socket.as_fd()];
        kept.extend(self.maker.descriptor());
        kept.extend(self.faults.as_ref().map(AsFd::as_fd));
        process::close_all_but(&kept);
        process::ignore_children();
        copier::leave_reaping_to_the_kernel();
        let channel = Channel::over(socket);
        let inherit = |fd: &OwnedFd| fd.try_clone().map_err(|error| ("duplicating a descriptor", error));
        let confined = entered.map_err(failed("entering its control groups"));
        let host = confined
            .and_then(|()| inherit(&self.proc))
            .and_then(|proc| apply::confine_worker(&self.jail, proc, uid))
            .and_then(|pagemap| {
                let maker = self.maker.try_clone().map_err(|error| ("duplicating a descriptor", error))?;
                let faults = self.faults.as_ref().map(inherit).transpose()?.map(File::from);
                let mut kept = vec![channel.as_fd(), pagemap.as_fd()];
                kept.extend(maker.descriptor());
                kept.extend(faults.as_ref().map(AsFd::as_fd));
                process::close_all_but(&kept);
                Ok(Host::inherited(maker, pagemap, faults, self.facts.clone()))
            });
        let host = match host {
            Ok(host) => host,
            Err(failed) => {
                let failure = confinement_failure("worker", failed);
                channel.send(&FromWorker::Failed(failure), &[]).unwrap_or_default();
                process::exit(1)
            }
        };
        match Shared::new(channel, Arc::clone(&self.filters), self.jail.clone()) {
            Ok(shared) => {
                super::report_panics(&shared);
                if self.jail.names_violations() {
                    violations::handle_with(super::report_violation);
                }
                builder::live(host, Arc::clone(&shared))
            }
            Err(_) => process::exit(1),
        }
    }
}
