//! A worker's builder thread: builds the shell (a pre-built VM), maps the image into it, and exits before the guest's first
//! instruction. It may make system calls that the rest of the worker may not.
//!
//! ```text
//! builder         Build ──▶ shell ──▶ Fork ──▶ map ──┬──▶ exits
//! vCPU 0                                             └──▶ restore ──▶ joins the builder ──▶ runs the guest
//! main thread     waits ····················································▶ control
//! ```
//!
//! A first parent keeps its builder until it is frozen, since freezing remaps its memory. From boot onwards, that builder has
//! its own seccomp filter.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Instant;

use types::{ExtentIndex, RegionKind, Source};

use super::channel::{self, Received};
use super::control::{self, Control, Until};
use super::protocol::{self, Failure, FromWorker, LazyRange, ToWorker, WireClass, WireImage};
use super::{REPORT, Shared, code, fail_and_exit, failure, monotonic_ns};
use crate::class::{Class, Devices};
use crate::cpu::ImageCpu;
use crate::device::NETWORK_NOTIFY;
use crate::disk::client::Socket;
use crate::host::Host;
use crate::image::Image;
use crate::jail::apply::{forbid_fork, limit_address_space};
use crate::jail::syscalls::confine_thread;
use crate::linux;
use crate::machine::Machine;
use crate::machine::frame::VcpuHooks;
use crate::probe;
use crate::shell::{ForkError, Shell};
use crate::state::{self, MSR_IA32_TSC, MachineState, RestorePhase};
use crate::sys::guest_memory::DISK_CACHE_FD;
use crate::sys::process::exit;
use crate::sys::slot::Slot;
use crate::sys::uffd::Mode;

const STACK_SIZE: usize = 256 << 10;

/// Runs a worker's main thread: starts the builder, then controls the machine.
pub(crate) fn live(host: Host, shared: Arc<Shared>) -> ! {
    let (handover, control) = std::sync::mpsc::channel();
    let builder = Builder { host, shared: Arc::clone(&shared), handover, buffer: Vec::new() };
    {
        // Hold the lock until the builder's handle is stored, since the first vCPU's thread will take the handle to join the
        // builder.
        let mut slot = shared.builder.lock();
        let thread = std::thread::Builder::new().name("builder".into()).stack_size(STACK_SIZE).spawn(move || builder.build());
        match thread {
            Ok(handle) => *slot = Some(handle),
            Err(error) => fail_and_exit(&shared, &failure("starting the builder", &error)),
        }
    }
    if let Err(error) = confine_thread(&shared.jail, &shared.filters.control) {
        fail_and_exit(&shared, &failure("installing the seccomp filter", &error));
    }
    match control.recv() {
        Ok(mut control) => {
            control.begin();
            control.serve(Until::Closed);
        }
        Err(_) => fail_and_exit(&shared, &failure("waiting for the machine", &io::ErrorKind::Other.into())),
    }
    exit(0)
}

/// The node's request that this worker run a machine forked from an image.
struct ForkSpec {
    id: types::MachineId,
    image: Vec<u8>,
    layers: Vec<OwnedFd>,
    received_ns: u64,
    /// Set if the image is only partially resident.
    watched: Option<Watching>,
    lazy: Vec<LazyRange>,
}

struct Watching {
    arriving: Vec<(u8, u16)>,
    is_alone: bool,
    keeps_watch: bool,
}

pub(super) struct Builder {
    pub(super) host: Host,
    pub(super) shared: Arc<Shared>,
    /// Channel on which the builder passes the finished machine to the main thread.
    pub(super) handover: Sender<Box<Control>>,
    pub(super) buffer: Vec<u8>,
}

impl Builder {
    fn build(mut self) {
        let mut cache_number = match reserve_cache_number() {
            Ok(reserved) => Some(reserved),
            Err(error) => fail_and_exit(&self.shared, &failure("reserving a file descriptor", &error)),
        };
        let Received { message, descriptors } = self.receive();
        let (class, is_awaited) = match message {
            ToWorker::Build { class, is_awaited } => (class, is_awaited),
            ToWorker::BuildGiven { class, is_awaited, cpu } => {
                self.host.take_given(cpu.name, cpu.cpu);
                (class, is_awaited)
            }
            other => self.fail_on_unexpected(&other),
        };
        let started = Instant::now();
        let (shell, fresh) = if is_awaited { self.shell(class, true) } else { self.build_shell_in_thread(class) };
        if shell.class().disk().is_some() {
            match descriptors.into_iter().next().ok_or_else(|| io::ErrorKind::NotFound.into()).and_then(Socket::install) {
                Ok(socket) => shell.frame.core.bus.lock().connect_disks(Box::new(socket)),
                Err(error) => fail_and_exit(&self.shared, &failure("connecting the disk", &error)),
            }
        }
        if let Some(state) = &fresh {
            self.rehearse_fork(shell.class(), state);
        }
        let took_ns = u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.report_built(&shell, took_ns);

        let mut layers = Vec::new();
        let mut lazy = Vec::new();
        loop {
            let received_ns;
            let Received { message, mut descriptors } = {
                let received = self.receive();
                received_ns = monotonic_ns();
                received
            };
            if !matches!(message, ToWorker::SharedCode | ToWorker::BlockLog | ToWorker::Decode | ToWorker::DiskCache) {
                layers.append(&mut descriptors);
            }
            match message {
                ToWorker::Layers => {}
                ToWorker::Lazy(ranges) => lazy = ranges,
                ToWorker::SharedCode => self.check("mapping shared code", code::use_shared(&shell, descriptors)),
                ToWorker::BlockLog => self.check("mapping the block log", code::use_log(&shell, descriptors)),
                ToWorker::DiskCache => {
                    self.check("opening the disk cache", use_disk_cache(&shell, descriptors, cache_number.take()));
                }
                ToWorker::Decode => {
                    // The image and a child's log are not trusted. This filter allows memory and files, but no new processes.
                    self.host.close_faults();
                    self.check(
                        "installing the seccomp filter",
                        confine_thread(&self.shared.jail, &self.shared.filters.first_parent),
                    );
                    self.check("decoding shared code", code::decode(&shell, descriptors));
                    self.shared.channel.send(&FromWorker::Done, &[]).unwrap_or_default();
                    exit(0);
                }
                ToWorker::Fork { id, image } => {
                    let spec = ForkSpec { id, image, layers, received_ns, watched: None, lazy };
                    return self.fork((shell, fresh), spec);
                }
                ToWorker::Prepare { image, first, written } => {
                    return self.prepare((shell, fresh), (&image, &first, &written), layers);
                }
                ToWorker::ForkWatched { id, image, arriving, is_alone, keeps_watch } => {
                    let watched = Some(Watching { arriving, is_alone, keeps_watch });
                    let spec = ForkSpec { id, image, layers, received_ns, watched, lazy };
                    return self.fork((shell, fresh), spec);
                }
                ToWorker::BootProbe { id } => {
                    let boot = move |shell, memory| {
                        probe::boot_in(shell, memory, id).map_err(|error| Failure::of(&error, error.remedy()))
                    };
                    return self.boot(shell, layers, boot);
                }
                ToWorker::BootLinux { id, start } => {
                    let boot = move |shell, memory| {
                        linux::boot_in(shell, memory, id, start).map_err(|error| Failure::of(&error, error.remedy()))
                    };
                    return self.boot(shell, layers, boot);
                }
                other => self.fail_on_unexpected(&other),
            }
        }
    }

    /// Tells the node that the shell is ready. Its userfaultfd goes along, since the node can trust it only before a guest runs.
    fn report_built(&self, shell: &Shell, took_ns: u64) {
        let tracker = self.host.faults().and_then(|faults| faults.tracker().ok());
        let tracker = tracker.map(|tracker| self.shared.tracker.get_or_init(|| tracker).as_fd());

        let built = FromWorker::Built { took_ns, starts: shell.region_starts() };
        if self.shared.channel.send(&built, tracker.as_slice()).is_err() {
            exit(0);
        }
    }

    fn receive(&mut self) -> Received<ToWorker> {
        match self.shared.channel.receive(&mut self.buffer) {
            Ok(received) => received,
            // The node has closed the channel: it has exited, or no longer needs this worker's shell (pre-built VM).
            Err(channel::ReceiveError::Gone) => exit(0),
            Err(error) => fail_and_exit(&self.shared, &failure("receiving a request", &io::Error::other(error))),
        }
    }

    fn check(&self, step: &str, result: io::Result<()>) {
        if let Err(error) = result {
            fail_and_exit(&self.shared, &failure(step, &error));
        }
    }

    fn fail_on_unexpected(&self, request: &ToWorker) -> ! {
        let what = format!("handling the unexpected request {request:?} in a shell");
        fail_and_exit(&self.shared, &failure(&what, &io::ErrorKind::InvalidInput.into()))
    }

    /// Builds the shell in a helper thread. A fork waits for the calling thread to exit, and the helper speeds that exit up:
    /// the caller's stack stays small, and the C library's thread exit code has already run once.
    fn build_shell_in_thread(&mut self, class: WireClass) -> (Shell, Option<MachineState>) {
        let shared = Arc::clone(&self.shared);
        let built = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("builder".into()).stack_size(STACK_SIZE);
            thread.spawn_scoped(scope, || self.shell(class, false)).map(std::thread::ScopedJoinHandle::join)
        });
        match built {
            Ok(Ok(shell)) => shell,
            Ok(Err(_)) => fail_and_exit(&shared, &failure("building the shell", &io::ErrorKind::Other.into())),
            Err(error) => fail_and_exit(&shared, &failure("starting the builder", &error)),
        }
    }

    fn shell(&mut self, class: WireClass, is_awaited: bool) -> (Shell, Option<MachineState>) {
        let class = match Class::try_from(class) {
            Ok(class) => class,
            Err(error) => fail_and_exit(&self.shared, &failure("reading the class", &io::Error::other(error))),
        };
        let hooks = VcpuHooks { confine: Some(confine_vcpu), observer: Some(Arc::clone(&self.shared) as _) };
        let shell = match Shell::build_with_hooks(&self.host, class, hooks) {
            Ok(shell) => shell,
            Err(error) => fail_and_exit(&self.shared, &Failure::of(&error, error.remedy())),
        };
        self.host.close_device();
        code::watch_size(&shell, &self.shared);
        if matches!(class.devices(), Devices::Linux { network: true, .. }) {
            let registered = shell.frame.core.vm.signal_on_write(NETWORK_NOTIFY, &self.shared.bell);
            self.check("connecting the network card", registered.map_err(io::Error::other));
        }
        let fresh = (!is_awaited).then(|| self.rehearse(&shell));
        if let Err(error) = limit_address_space(&self.shared.jail, class, self.host.backend()) {
            fail_and_exit(&self.shared, &failure("limiting the address space", &error));
        }
        (shell, fresh)
    }

    /// Warms up the shell's threads by running a restore once, since first-touch page faults cost more than all the system
    /// calls. Restores the initial state of a new machine, and returns it.
    fn rehearse(&self, shell: &Shell) -> MachineState {
        let core = shell.frame.core.clone();
        let captured = state::capture(&core).map(|state| state.encode());
        let mut state = captured.and_then(|bytes| MachineState::decode(&bytes));
        // Skip the TSC, so that a machine that boots in this shell starts with KVM's own count.
        for vcpu in state.iter_mut().flat_map(|state| &mut state.vcpus) {
            vcpu.msrs.retain(|(index, _)| *index != MSR_IA32_TSC);
        }
        let (sender, done) = std::sync::mpsc::channel();
        let restore = move || {
            let restored = state.and_then(|state| state::restore(&core, &state, None, RestorePhase::All).map(|()| state));
            core.vcpu(0).rehearse();
            sender.send(restored).unwrap_or_default();
        };
        shell.frame.monitor.give_task(Box::new(restore));
        match done.recv() {
            Ok(Ok(state)) => {
                // Preallocate in this thread, since the seccomp filter of the vCPU's thread forbids the ioctl.
                shell.frame.core.preallocate_page_tables();
                state
            }
            Ok(Err(error)) => fail_and_exit(&self.shared, &Failure::of(&error, error.remedy())),
            Err(_) => fail_and_exit(&self.shared, &failure("warming up a vCPU thread", &io::ErrorKind::Other.into())),
        }
    }

    /// Warms up the builder by decoding a fork request for an image without memory.
    fn rehearse_fork(&self, class: Class, state: &MachineState) {
        // Fault in an extra 4 KiB of stack, since decoding a real request uses slightly more stack than this warm-up.
        std::hint::black_box(&mut [0u8; 4096]);
        let extents =
            |bytes: u64| u32::try_from(bytes.div_ceil(types::EXTENT_SIZE)).expect("a class's extent count fits in u32");
        let map = |bytes| types::ExtentMap::from_data(extents(bytes), &[], types::LayerIndex(0));
        let regions = class.regions().into_iter().map(|(_, bytes)| (map(bytes), 0)).collect();
        let image = WireImage { class: class.into(), state: state.encode(), identity_page: None, regions };
        let image = postcard::to_vec(&image).expect("plain data");
        let encoded = protocol::encode(&ToWorker::Fork { id: types::MachineId::from_uuid(uuid::Uuid::nil()), image });
        let read = protocol::decode(&encoded).map_err(|error| failure("decoding a request", &io::Error::other(error)));
        let read = read.and_then(|request| match request {
            ToWorker::Fork { image, .. } => receive_image(&self.host, &image, Vec::new()),
            other => self.fail_on_unexpected(&other),
        });
        if let Err(failed) = read {
            fail_and_exit(&self.shared, &failed);
        }
    }

    fn fork(mut self, (shell, fresh): (Shell, Option<MachineState>), spec: ForkSpec) {
        let ForkSpec { id, image, layers, received_ns, watched, lazy } = spec;
        let is_watched = watched.is_some() || !lazy.is_empty();
        if !is_watched {
            // Wake the vCPU's thread while the image is being mapped, unless mapping may have to wait for another host.
            shell.frame.monitor.announce_task();
        }
        let image = match receive_image(&self.host, &image, layers) {
            Ok(image) => Arc::new(image),
            Err(failed) => fail_and_exit(&self.shared, &failed),
        };
        let watch = |slots: &[(RegionKind, Slot)]| {
            let watched = watched.as_ref().map_or(Ok(()), |watching| self.watch(&image, watching, slots));
            watched.and_then(|()| self.register_lazy(&lazy, slots)).map_err(|source| ForkError::Watch { source })
        };
        let machine = match shell.map(&image, id, watch) {
            Ok(machine) => machine,
            Err(error) => fail_and_exit(&self.shared, &Failure::of(&error, error.remedy())),
        };
        self.host.close_faults();
        let map_ns = u64::try_from(machine.stages().map.as_nanos()).unwrap_or(u64::MAX);
        let Self { host, shared, handover, buffer } = self;
        let core = machine.frame.core.clone();
        let monitor = Arc::clone(&machine.frame.monitor);
        let mut control = Box::new(Control::over(machine, host, Arc::clone(&shared), buffer));
        let runner = Arc::clone(&monitor);
        // The state is restored by the vCPU's own thread, which has to be woken anyway.
        monitor.give_task(Box::new(move || {
            let started = monotonic_ns();
            if let Err(error) = state::restore(&core, image.state(), fresh.as_ref(), RestorePhase::All) {
                fail_and_exit(&shared, &Failure::of(&error, error.remedy()));
            }
            let restore_ns = monotonic_ns() - started;
            // Wait for the builder to exit: no thread that can map any file may exist while the guest runs.
            shared.join_builder();
            runner.run();
            control.on_forked(control::ForkTimes { received_ns, map_ns, restore_ns }, is_watched);
            // This cannot fail: the main thread waits for the machine as long as the worker lives.
            handover.send(control).unwrap_or_default();
        }));
    }

    /// Registers absent memory with a userfaultfd and sends it to the node, which then receives the page faults.
    fn watch(&self, image: &Image, watching: &Watching, slots: &[(RegionKind, Slot)]) -> io::Result<()> {
        if watching.is_alone {
            forbid_fork()?;
        }
        let watch = self.host.faults().ok_or(io::ErrorKind::Unsupported)?.watch()?;
        for ((number, region), (_, slot)) in (0u8..).zip(image.regions()).zip(slots) {
            for run in region.map().data_runs() {
                let is_arriving = |layer: types::LayerIndex| watching.arriving.contains(&(number, layer.0));
                if matches!(run.source, Source::Layer(layer) if is_arriving(layer)) {
                    watch.register(slot, &run.bytes(), Mode::Holes)?;
                }
            }
        }
        let starts = slots.iter().map(|(_, slot)| slot.start().0 as u64).collect();
        self.shared.channel.send(&FromWorker::Watched { starts }, &[watch.as_fd()])?;
        if watching.keeps_watch {
            *self.shared.watch.lock() = Some(watch);
        }
        Ok(())
    }

    /// Registers the ranges whose pages the node maps when they are touched.
    fn register_lazy(&self, ranges: &[LazyRange], slots: &[(RegionKind, Slot)]) -> io::Result<()> {
        for LazyRange { region, extents, is_being_copied } in ranges {
            let tracker = self.shared.tracker.get().ok_or(io::ErrorKind::Unsupported)?;
            let bytes = ExtentIndex(extents.start).byte_offset()..ExtentIndex(extents.end).byte_offset();
            let mode = if *is_being_copied { Mode::Unmapped } else { Mode::UnmappedAndWrites };
            tracker.register(&slots[usize::from(*region)].1, &bytes, mode)?;
        }
        Ok(())
    }

    fn boot(mut self, shell: Shell, memory: Vec<OwnedFd>, boot: impl FnOnce(Shell, Vec<File>) -> Result<Machine, Failure>) {
        self.host.close_faults();
        let memory = memory.into_iter().map(File::from).collect();
        let machine = match boot(shell, memory) {
            Ok(machine) => machine,
            Err(failed) => fail_and_exit(&self.shared, &failed),
        };
        if let Err(error) = confine_thread(&self.shared.jail, &self.shared.filters.first_parent) {
            fail_and_exit(&self.shared, &failure("installing the seccomp filter", &error));
        }
        let Self { host, shared, handover, buffer } = self;
        let mut control = Box::new(Control::over(machine, host, Arc::clone(&shared), buffer));
        control.on_forked(control::ForkTimes { received_ns: monotonic_ns(), map_ns: 0, restore_ns: 0 }, false);
        control.resume();
        control.serve(Until::Frozen);
        handover.send(control).unwrap_or_default();
    }
}

/// Occupies the disk cache's descriptor number, so that no layer of an image gets it: a running worker may map that number.
fn reserve_cache_number() -> io::Result<OwnedFd> {
    let reserved = rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stdout(), DISK_CACHE_FD.into())?;
    if reserved.as_raw_fd() == i32::from(DISK_CACHE_FD) { Ok(reserved) } else { Err(io::ErrorKind::ResourceBusy.into()) }
}

fn use_disk_cache(shell: &Shell, mut descriptors: Vec<OwnedFd>, reserved: Option<OwnedFd>) -> io::Result<()> {
    let (cache, mut reserved) = descriptors.pop().zip(reserved).ok_or(io::ErrorKind::NotFound)?;
    rustix::io::dup2(cache, &mut reserved)?;
    shell.frame.core.bus.lock().disk().ok_or(io::ErrorKind::NotFound)?.use_cache(reserved);
    Ok(())
}

/// Installs the seccomp filter of a vCPU's thread.
fn confine_vcpu() -> io::Result<()> {
    let shared = REPORT.get().expect("report_panics is called before any vCPU thread starts");
    confine_thread(&shared.jail, &shared.filters.vcpu)
}

/// Decodes an image that the node has sent.
pub(super) fn receive_image(host: &Host, bytes: &[u8], layers: Vec<OwnedFd>) -> Result<Image, Failure> {
    let bad =
        |error: &dyn std::fmt::Display| failure(&format!("reading the image ({error})"), &io::ErrorKind::InvalidData.into());
    let wire: WireImage = postcard::from_bytes(bytes).map_err(|error| bad(&error))?;
    // This CPU is only a placeholder: the node fills in the real CPU of any image made from this machine.
    let cpu = ImageCpu::new(host.cpu().clone(), Vec::new(), None);
    Image::received(cpu, wire, layers).map_err(|error| bad(&error))
}
