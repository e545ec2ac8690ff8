//! A worker's control thread: executes the node's requests and reports the machine's events to the node.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::time::Timespec;
use types::MachineId;

use super::Shared;
use super::channel::{ReceiveError, Received};
use super::protocol::{Continuation, Failure, FromWorker, Onto, ToWorker, WireFrozen, WireParked};
use crate::device::Interest;
use crate::host::Host;
use crate::image::changes::Changes;
use crate::machine::freeze::{Captured, CopyOrder, FreezeError};
use crate::machine::{FreezeReport, Machine};
use crate::page_set::pages_of;
use crate::probe::{Command, Pending, Probe, ProbeError};
use crate::state::MachineState;
use crate::sys::copier::Sockets;
use crate::sys::process::{close_stdout, exit};

/// Time after which a guest without a VM exit is reported as running anyway.
const FIRST_EXIT_TIMEOUT: Duration = Duration::from_millis(20);
/// Like [`FIRST_EXIT_TIMEOUT`], for a guest whose first instructions may have to be fetched from another host.
const POST_COPY_FIRST_EXIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Bytes of console output that are sent with the report that a machine has stopped.
const CONSOLE_TAIL_BYTES: usize = 4096;

/// Condition on which a [`Control`] stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Until {
    /// Keep serving until the channel to the node closes and the worker exits.
    Closed,
    /// Stop serving once the machine has been frozen.
    Frozen,
}

/// Timing measurements of one fork, taken with the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct ForkTimes {
    pub(super) received_ns: u64,
    pub(super) map_ns: u64,
    pub(super) restore_ns: u64,
}

/// Machine ID and fork times of a prepared machine, known once its latch has opened.
#[derive(Debug)]
pub(super) struct Activation {
    pub(super) id: MachineId,
    pub(super) times: ForkTimes,
}

/// The state with which a prepared machine starts in place of its image's, after a patch.
#[derive(Debug)]
pub(super) struct Patched {
    pub(super) state: Box<MachineState>,
    /// The time of that state on the monotonic clock, if a parked machine continues.
    pub(super) parked_ns: Option<u64>,
}

impl Shared {
    fn take_activation(&self) -> Option<Activation> {
        self.activation.lock().take()
    }
}

/// The file at the descriptor number of standard output, which the seccomp filter allows mapping over guest memory.
enum Mappable {
    Stdout,
    Expected,
    File(File),
}

impl Mappable {
    /// Frees the number for the next descriptor that is received.
    fn expect(&mut self) {
        if matches!(std::mem::replace(self, Self::Expected), Self::Stdout) {
            close_stdout();
        }
    }

    /// Takes the file of the request that follows [`ToWorker::ExpectFile`].
    fn receive(&mut self, descriptors: Vec<OwnedFd>) -> Result<&File, Failure> {
        let received = descriptors.into_iter().next().filter(|file| file.as_raw_fd() == libc::STDOUT_FILENO);
        let received = received.ok_or_else(|| super::failure("receiving a file to map", &io::ErrorKind::NotFound.into()))?;
        *self = Self::File(received.into());
        let Self::File(file) = self else { unreachable!("set above") };
        Ok(file)
    }
}

/// The controller of one machine.
pub(super) struct Control {
    machine: Machine,
    host: Host,
    shared: Arc<Shared>,
    buffer: Vec<u8>,
    /// Fork timings that are still to be sent to the node, in the report that the machine is running.
    unreported: Option<ForkTimes>,
    /// Whether the machine is prepared and its latch has not opened yet.
    awaits_latch: bool,
    /// Whether the node has asked to be told that the machine is running once the latch (its start signal) opens.
    is_awaited: bool,
    first_exit_timeout: Duration,
    has_reported_end: bool,
    reported_code_bytes: u64,
    /// Whether the machine was killed, and the worker lives on only for its copier.
    is_halted: bool,
    /// The time on the monotonic clock from which the guest must not run, because another node may take it over.
    lease_until_ns: Option<u64>,
    /// Whether the guest is stopped only because its lease has ended.
    is_fenced: bool,
    /// For each vCPU, the probe command that it is executing, if any.
    pending: Vec<Option<Pending>>,
    /// The last file that the node has sent to be mapped. It stays open, so that nothing else gets its number.
    mappable: Mappable,
}

impl Control {
    pub(super) fn over(machine: Machine, host: Host, shared: Arc<Shared>, buffer: Vec<u8>) -> Self {
        let pending = vec![None; usize::from(machine.class().vcpu_count())];
        Self {
            machine,
            host,
            shared,
            buffer,
            unreported: None,
            awaits_latch: false,
            is_awaited: false,
            first_exit_timeout: FIRST_EXIT_TIMEOUT,
            has_reported_end: false,
            reported_code_bytes: 0,
            is_halted: false,
            lease_until_ns: None,
            is_fenced: false,
            pending,
            mappable: Mappable::Stdout,
        }
    }

    /// Called once the forked machine has its memory and state and is running.
    pub(super) fn on_forked(&mut self, times: ForkTimes, is_watched: bool) {
        self.machine.mark_running();
        if is_watched {
            self.first_exit_timeout = POST_COPY_FIRST_EXIT_TIMEOUT;
            self.machine.may_wait_for_pages();
        }
        self.unreported = Some(times);
    }

    /// Marks the machine as prepared. It will start without the control thread's help.
    pub(super) fn on_prepared(&mut self) {
        self.awaits_latch = true;
    }

    /// Starts controlling the machine after the builder thread has handed it over.
    pub(super) fn begin(&mut self) {
        if self.awaits_latch {
            // The node may start the guest (open the latch) as soon as it has the response. The builder can map any file, so it
            // must exit first.
            self.shared.join_builder();
            self.send(&FromWorker::Done);
        }
    }

    /// Checks whether a prepared machine has started.
    fn check_activation(&mut self) {
        if let Some(Activation { id, times }) = self.shared.take_activation() {
            (self.awaits_latch, self.is_awaited) = (false, false);
            self.machine.set_id(id);
            self.on_forked(times, false);
        }
    }

    pub(super) fn resume(&mut self) {
        self.machine.resume();
    }

    pub(super) fn serve(&mut self, until: Until) {
        loop {
            self.follow_lease();
            self.report_events();
            if self.wait_for_request() {
                let frozen = self.handle_request();
                if frozen && until == Until::Frozen {
                    return;
                }
            }
        }
    }

    /// Stops the guest when its lease has ended, and lets it run again when that has been renewed. This needs no request, so it
    /// also works while the node hangs.
    fn follow_lease(&mut self) {
        let has_ended = self.lease_left() == Some(Duration::ZERO);

        if has_ended && self.machine.is_running() {
            self.machine.fence();
            self.is_fenced = true;
        } else if !has_ended && std::mem::take(&mut self.is_fenced) {
            self.machine.resume();
            self.machine.serve_devices();
        }
    }

    fn lease_left(&self) -> Option<Duration> {
        self.lease_until_ns.map(|until_ns| Duration::from_nanos(until_ns.saturating_sub(super::monotonic_ns())))
    }

    /// Waits for an event and handles it, unless it is a request from the node. Returns whether a request is pending.
    fn wait_for_request(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let bell = crate::sys::borrow_fd(&shared.bell);
        let mut fds = vec![PollFd::new(&shared.channel, PollFlags::IN), PollFd::from_borrowed_fd(bell, PollFlags::IN)];
        let of_devices = if self.machine.is_running() { self.machine.device_interest() } else { Interest::default() };
        fds.extend(of_devices.descriptors.iter().map(|(fd, interest)| PollFd::new(fd, *interest)));
        fds.extend(of_devices.disk_events.map(|events| PollFd::from_borrowed_fd(rustix::stdio::stdin(), events)));
        let timeout = (self.unreported.is_some() || self.is_awaited).then_some(self.first_exit_timeout);
        let lease_left = self.lease_left().filter(|_| self.machine.is_running());
        let timeout = [timeout, of_devices.timeout, lease_left]
            .into_iter()
            .flatten()
            .min()
            .and_then(|timeout| Timespec::try_from(timeout).ok());
        let ready = rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, timeout.as_ref()));
        let is_readable = |fd: &PollFd<'_>| !fd.revents().is_empty();
        let (has_request, rung) = (is_readable(&fds[0]), is_readable(&fds[1]));
        drop(fds);
        if rung {
            // EAGAIN: the eventfd has already been read.
            shared.bell.read().unwrap_or_default();
        }
        if ready == Ok(0) {
            self.report_running(0);
        }
        if self.machine.is_running() {
            self.machine.serve_devices();
        }
        has_request
    }

    /// Reports events to the node: the first exit, probe replies, and the machine stopping.
    fn report_events(&mut self) {
        if self.awaits_latch {
            self.check_activation();
        }
        let first_ns = self.shared.first_exit_ns.load(Ordering::Acquire);
        if first_ns != 0 {
            self.report_running(first_ns);
        }
        for vcpu in 0..self.pending.len() {
            let Some(pending) = self.pending[vcpu] else { continue };
            if let Some(answer) = Probe::on(&self.machine, vcpu).look(pending) {
                self.pending[vcpu] = None;
                let vcpu = u8::try_from(vcpu).expect("a class has few vCPUs");
                let answer = answer.map_err(|error| probe_failure(&error));
                self.send(&FromWorker::Answer { vcpu, answer });
            }
        }
        self.report_code_size();
        if let (false, Some(ended)) = (self.has_reported_end, self.machine.ended()) {
            self.has_reported_end = true;
            let (printed, _) = self.machine.console().contents();
            let console = printed[printed.len().saturating_sub(CONSOLE_TAIL_BYTES)..].to_vec();
            self.send(&FromWorker::Ended { reason: ended.reason, detail: ended.detail, console });
        }
    }

    fn report_code_size(&mut self) {
        let bytes = self.shared.code_bytes.iter().map(|bytes| bytes.load(Ordering::Relaxed)).sum();
        if std::mem::replace(&mut self.reported_code_bytes, bytes) != bytes {
            self.send(&FromWorker::CodeBytes(bytes));
        }
    }

    fn report_running(&mut self, first_ns: u64) {
        if let Some(ForkTimes { received_ns, map_ns, restore_ns }) = self.unreported.take() {
            self.send(&FromWorker::Running { received_ns, first_ns, map_ns, restore_ns });
        }
    }

    /// Handles one request. Returns whether it completed a freeze.
    fn handle_request(&mut self) -> bool {
        let Received { message, descriptors } = match self.shared.channel.receive(&mut self.buffer) {
            Ok(received) => received,
            Err(ReceiveError::Gone) => exit(0),
            Err(error) => {
                let failed = super::failure("receiving a request", &io::Error::other(error));
                super::fail_and_exit(&self.shared, &failed)
            }
        };

        // A guest that the node has stopped stays so when its lease is renewed.
        if matches!(message, ToWorker::Pause | ToWorker::Suspend | ToWorker::Halt) {
            self.is_fenced = false;
        }

        match message {
            ToWorker::Lease { until_ns } => self.lease_until_ns = until_ns,
            ToWorker::Freeze { may_fork, is_tracked, arriving } => {
                let frozen = self.freeze(descriptors, may_fork, is_tracked, &arriving);
                return self.report_freeze(frozen);
            }
            ToWorker::FreezeSmall => {
                let frozen = self.freeze_small(descriptors);
                return self.report_freeze(frozen);
            }
            ToWorker::Confirm => self.machine.confirm_freeze(),
            ToWorker::Rebase { region, extents, onto } => {
                let private_pages = self.rebase(region.into(), &extents, descriptors, onto);
                self.send(&FromWorker::Pages(private_pages));
            }
            ToWorker::CountUnused { region, extents } => {
                self.send(&FromWorker::Pages(self.count_unused(region.into(), &extents)))
            }
            ToWorker::Halt => {
                self.is_halted = true;
                // If pausing fails, the machine stops.
                self.machine.pause().unwrap_or_default();
            }
            ToWorker::Park { quiet_since_ns } => {
                let parked = self.park(&descriptors, quiet_since_ns);
                self.send(&FromWorker::Parked(parked));
            }
            ToWorker::Patch { state, continuation } => match self.patch(&state, continuation, descriptors) {
                Ok(()) => self.send(&FromWorker::Done),
                Err(error) => super::fail_and_exit(&self.shared, &super::failure("applying a patch", &error)),
            },
            ToWorker::Resume if self.is_halted => self.send(&FromWorker::Done),
            ToWorker::Resume if self.lease_left() == Some(Duration::ZERO) => {
                self.is_fenced = true;
                self.send(&FromWorker::Done);
            }
            ToWorker::LetGo => {
                drop(self.shared.watch.lock().take());
                self.send(&FromWorker::HasLetGo);
            }
            // `wait_for_request` sends the report, unless it has been sent already.
            ToWorker::Report => self.is_awaited = self.awaits_latch,
            ToWorker::Pause => {
                // If pausing fails, the machine stops, and the node learns of that from a separate report.
                if self.machine.pause().is_ok() {
                    self.send(&FromWorker::Done);
                }
            }
            ToWorker::Suspend => {
                if self.machine.suspend() {
                    self.send(&FromWorker::Done);
                }
            }
            ToWorker::Resume => {
                self.machine.resume();
                self.send(&FromWorker::Done);
                // The guest's last notification of the network card may have arrived while it was paused.
                self.machine.serve_devices();
            }
            ToWorker::LimitRates { disk, network } => {
                self.machine.limit_rates(disk, network);
                self.send(&FromWorker::Done);
            }
            ToWorker::Flows => self.send(&FromWorker::Flows(self.machine.flows())),
            ToWorker::ExpectFile => self.mappable.expect(),
            ToWorker::PageOut { extents_max, pages_min } => {
                let freed_pages = self.page_out(descriptors, extents_max as usize, pages_min.into());
                self.send(&FromWorker::Pages(freed_pages));
            }
            ToWorker::Probe { vcpu, command } => self.post_command(vcpu, command),
            ToWorker::StopProbe { vcpu } => {
                if let Some(pending) = self.pending.get_mut(usize::from(vcpu)) {
                    let probe = Probe::on(&self.machine, usize::from(vcpu));
                    *pending = pending.or_else(|| probe.inherited(Command::Ping).ok());
                    probe.tell_to_stop().unwrap_or_default();
                }
            }
            ToWorker::Connect { port } => {
                // If the socket was dropped on receipt (too many open files), no response is needed: the node sees the
                // connection close.
                if let Some(socket) = descriptors.into_iter().next() {
                    self.machine.connect(port, socket);
                }
            }
            ToWorker::Plug(framing) => match descriptors.into_iter().next() {
                Some(link) => {
                    self.machine.plug(link, framing);
                    self.send(&FromWorker::Done);
                }
                None => {
                    let failed = super::failure("connecting the network card", &io::Error::from(io::ErrorKind::NotFound));
                    super::fail_and_exit(&self.shared, &failed)
                }
            },
            ToWorker::Touched => {
                let touched = self.machine.touched(&self.host).unwrap_or_default();
                self.send(&FromWorker::Touched(touched));
            }
            ToWorker::Console => {
                let (bytes, dropped) = self.machine.console().contents();
                self.send(&FromWorker::Console { bytes, dropped });
            }
            #[cfg(feature = "testing")]
            ToWorker::Test(command) => {
                if let Some(answer) = super::testing::execute(command, &mut self.machine, &self.shared, descriptors) {
                    self.send(&answer);
                }
            }
            ToWorker::Build { .. }
            | ToWorker::BuildGiven { .. }
            | ToWorker::Layers
            | ToWorker::Lazy(_)
            | ToWorker::SharedCode
            | ToWorker::BlockLog
            | ToWorker::DiskCache
            | ToWorker::Decode
            | ToWorker::Fork { .. }
            | ToWorker::ForkWatched { .. }
            | ToWorker::Prepare { .. }
            | ToWorker::BootProbe { .. }
            | ToWorker::BootLinux { .. } => {
                let message = "a running machine received a request that is only valid for a shell".to_owned();
                self.send(&FromWorker::NotFrozen(Failure {
                    message,
                    remedy: "report this as a bug in farfork".into(),
                    errno: 0,
                }));
            }
        }
        false
    }

    fn park(&mut self, files: &[OwnedFd], quiet_since_ns: u64) -> Result<Option<Box<WireParked>>, Failure> {
        let [pages] = files else { return Err(missing_files("receiving the file for the written pages")) };
        let now = Instant::now();
        let quiet_since = now - Duration::from_nanos(super::monotonic_ns().saturating_sub(quiet_since_ns));

        let parked = self.machine.park(&self.host, pages.as_fd(), quiet_since).map_err(|error| freeze_failure(&error))?;
        let Some((changes, state)) = parked else { return Ok(None) };
        let captured_ns = super::monotonic_ns();

        let (console, dropped_bytes) = self.machine.console().contents();
        let is_plugged = self.machine.is_plugged();
        let continuation = Continuation { is_plugged, captured_ns, console, dropped_bytes, flows: self.machine.flows() };
        Ok(Some(Box::new(WireParked { changes: Changes::encode(&changes), state: state.encode(), continuation })))
    }

    fn patch(&self, state: &[u8], continuation: Option<Box<Continuation>>, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let is_plugged = continuation.as_ref().is_some_and(|continuation| continuation.is_plugged);
        if !self.awaits_latch || descriptors.len() != 1 + usize::from(is_plugged) {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let mut descriptors = descriptors.into_iter();
        let records = File::from(descriptors.next().expect("counted above"));
        crate::image::patch::apply(records, self.machine.memory())?;

        let state = Box::new(MachineState::decode(state).map_err(io::Error::other)?);
        let parked_ns = continuation.as_ref().map(|continuation| continuation.captured_ns);
        *self.shared.patched.lock() = Some(Patched { state, parked_ns });

        if let Some(continuation) = continuation {
            self.machine.continue_with(descriptors.next(), &continuation.flows);
            self.machine.console().replace(continuation.console, continuation.dropped_bytes);
        }
        Ok(())
    }

    fn page_out(&mut self, descriptors: Vec<OwnedFd>, extents_max: usize, pages_min: u64) -> Result<u64, Failure> {
        let file = self.mappable.receive(descriptors)?;
        self.machine.page_out(&self.host, file.as_fd(), extents_max, pages_min).map_err(|error| freeze_failure(&error))
    }

    fn rebase(&mut self, region: usize, extents: &[Range<u32>], descriptors: Vec<OwnedFd>, onto: Onto) -> Result<u64, Failure> {
        let file = self.mappable.receive(descriptors)?;
        self.machine.rebase(&self.host, region, extents, file, onto).map_err(|error| freeze_failure(&error))
    }

    fn count_unused(&self, region: usize, extents: &[Range<u32>]) -> Result<u64, Failure> {
        let counts = extents.iter().map(|extents| self.machine.count_unused(&self.host, region, pages_of(extents)));
        counts.sum::<io::Result<u64>>().map_err(|error| super::failure("reading the pagemap", &error))
    }

    fn post_command(&mut self, vcpu: u8, command: Command) {
        let index = usize::from(vcpu);
        let answer = match self.pending.get(index) {
            None => Err("the machine has no such vCPU".to_owned()),
            Some(Some(_)) => Err("the probe is busy with another command".to_owned()),
            Some(None) => Probe::on(&self.machine, index).post(command).map_err(|error| error.to_string()),
        };
        match answer {
            Ok(pending) => self.pending[index] = Some(pending),
            Err(message) => {
                let failure = Failure { message, remedy: "retry when the previous command has completed".into(), errno: 0 };
                self.send(&FromWorker::Answer { vcpu, answer: Err(failure) });
            }
        }
    }

    fn freeze(
        &mut self,
        descriptors: Vec<OwnedFd>,
        may_fork: bool,
        is_tracked: bool,
        arriving: &[Vec<Range<u32>>],
    ) -> Result<WireFrozen, Failure> {
        if self.machine.image().is_none() {
            let captured = self.machine.capture_first_parent().map_err(|error| freeze_failure(&error))?;
            return Ok(self.report_of(captured, 0));
        }

        let files: Vec<File> = descriptors.into_iter().map(File::from).collect();
        let expected = files.split_first_chunk().filter(|(_, layers)| layers.len() == self.machine.class().regions().len());
        let ([messages, lifeline, changes_file], layers) = expected.ok_or_else(|| missing_files("receiving the new layers"))?;

        let sockets = Sockets { messages: messages.as_fd(), lifeline: lifeline.as_fd() };
        let order = CopyOrder { layers, sockets, may_fork, is_tracked, arriving };
        let captured = self.machine.capture_changes(&self.host, order).map_err(|error| freeze_failure(&error))?;
        self.report_changes(captured, changes_file)
    }

    fn freeze_small(&mut self, descriptors: Vec<OwnedFd>) -> Result<WireFrozen, Failure> {
        let Ok([changes_file, pages]) = <[OwnedFd; 2]>::try_from(descriptors) else {
            return Err(missing_files("receiving the file for the written pages"));
        };

        let captured = self.machine.capture_small(&self.host, pages.as_fd()).map_err(|error| freeze_failure(&error))?;
        self.report_changes(captured, &File::from(changes_file))
    }

    fn report_changes(&self, captured: Captured, changes_file: &File) -> Result<WireFrozen, Failure> {
        let changes = Changes::encode(&captured.changes);
        changes_file.write_all_at(&changes, 0).map_err(|error| super::failure("writing the list of changes", &error))?;
        Ok(self.report_of(captured, changes.len() as u64))
    }

    /// Sends the result of a freeze, and returns whether it has succeeded.
    fn report_freeze(&self, frozen: Result<WireFrozen, Failure>) -> bool {
        let is_frozen = frozen.is_ok();
        self.send(&frozen.map_or_else(FromWorker::NotFrozen, |frozen| FromWorker::Frozen(Box::new(frozen))));
        is_frozen
    }

    fn report_of(&self, captured: Captured, changes_len: u64) -> WireFrozen {
        let FreezeReport { stall, rest, capture, scan, instant, .. } = captured.report;
        let ns = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        WireFrozen {
            state: captured.state.encode(),
            identity_page: self.machine.identity_page(),
            maps: captured.maps,
            changes_len,
            disk_mark: captured.disk_mark,
            took_ns: [stall, rest, capture, scan, instant].map(ns),
        }
    }

    fn send(&self, message: &FromWorker) {
        match self.shared.channel.send(message, &[]) {
            Ok(()) => {}
            // The node has exited, which the next wait will detect.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            // Exit, since the node would otherwise keep waiting for the response.
            Err(error) => super::fail_and_exit(&self.shared, &super::failure("responding to the node", &error)),
        }
    }
}

/// The kernel drops the descriptors of a message if the worker has too many open files.
fn missing_files(step: &'static str) -> Failure {
    super::failure(step, &rustix::io::Errno::MFILE.into())
}

fn freeze_failure(error: &FreezeError) -> Failure {
    let errno = match error {
        FreezeError::Step { source, .. } => source.raw_os_error().unwrap_or(0),
        _ => 0,
    };
    Failure { errno, ..Failure::of(error, error.remedy()) }
}

fn probe_failure(error: &ProbeError) -> Failure {
    Failure::of(error, "fork again from its image")
}
