//! The real engine, on KVM or the software CPU: a pool of jailed workers, the images in memory, and the image store.

mod ancestors;
mod build;
mod code_files;
mod denial;
mod errors;
mod exits;
mod groups;
mod images;
mod limitations;
mod links;
mod maintenance;
mod memory;
mod parkable;
mod parking;
mod remote;
mod saved;
mod spares;
mod table;

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::num::NonZeroU64;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use network::{GuestNetwork, Link, Plug};
use parking_lot::{Mutex, MutexGuard};
use types::time::microseconds;
use types::{CpuProfile, ImageId, MachineId, NodeId, PageIndex, Tenant};
use vm::class::Devices;
use vm::disk::Disk;
use vm::image::Image;
use vm::pool::{Jailed, PageOutCause, PoolError, Settings};
use vm::probe::{self, Command};
use vm::{Class, Pool};

use super::cpu::CpuChoice;
use super::data::DataDirectory;
use super::engine::{
    Ended, Engine, EngineError, ErrorKind, ForkOptions, ForkTimes, Forked, Freeze, Identify, ImageFacts, Machines, PoolFacts,
    Progress, SpareRequest, Usage,
};
use super::guest::identity::Identified;
use super::guest::quiet::quiet_time;
use super::network::NetworkSettings;
use super::offer::ImageServer;
use super::pager::{Pager, PeerOrigin};
use super::quic::Credentials;
use super::storage::{IdleTimeouts, StorageSettings};
use crate::engine::RESERVE_BYTES;
use crate::engine::named::{SavedImages, reserve_bytes};
use code_files::CodeFiles;
pub use denial::Denial;
use errors::{pool_error, startup_error, unknown_machine, wrong_proof};
pub use groups::remove_groups;
use maintenance::Maintenance;
use parkable::{Form, Parkable, Start};
use parking::Parking;
use remote::Hasher;
use spares::{Spare, Spares};
use table::{Cache, KnownImage};

/// The `epoch` argument that is passed to the probe guest's commands for writing and verifying its test pattern. Both must use
/// the same value.
const EPOCH: u64 = 1;

/// Work that a node does in advance, so that children start sooner.
#[derive(Clone, Copy, Debug)]
pub struct Preparation {
    /// Whether the children of an image share decoded and translated code on the software CPU.
    pub shares_code: bool,
    /// Whether the software CPU translates hot code.
    pub translator: vm::Translator,
    /// Maximum number of spare children of a template.
    pub spare_children: u64,
    /// Time after which an unused machine gives up its worker. With `None`, every machine has one from its fork on.
    pub park_after: Option<Duration>,
}

/// Opens this host's engine, with its store in `data`, and its image server. The running executable also serves as the zygote.
///
/// # Errors
/// [`EngineError`] of kind [`ErrorKind::Host`] if this host cannot run machines.
pub fn open(
    data: &DataDirectory,
    cpu: CpuChoice,
    preparation: Preparation,
    network: &NetworkSettings,
    storage: &StorageSettings,
    credentials: &Credentials,
) -> Result<(Arc<dyn Engine>, Arc<ImageServer>), EngineError> {
    let host_error = |message: String, remedy: &str| EngineError { kind: ErrorKind::Host, message, remedy: remedy.to_owned() };
    let host = cpu.open().map_err(|error| host_error(error.to_string(), error.remedy()))?;
    let saved = SavedImages::open(data, storage.store_limit_bytes)?;
    saved::learn_cpus(&host, &saved.store);
    let mut settings = Settings::new("/proc/self/exe", [OsString::from("zygote")]);
    settings.groups = groups::open(data);
    settings.shares_code = preparation.shares_code;
    if host.backend() == vm::Backend::Soft {
        settings.translator = preparation.translator.on_this_host();
    }
    limitations::log(&host);
    // Machines leave more space than the store does, so that a machine can still be paused after others have filled the disk.
    let (directory, limit_bytes) = (data.path().to_owned(), storage.machine_disk_bytes);
    let disks = vm::disk::Settings { directory, reserve_bytes: 2 * reserve_bytes(data.path()), limit_bytes };
    settings.disks = disks.clone();
    settings.page_timeout = network.page_deadline;
    let pool = Pool::open(host, settings).map_err(startup_error)?;
    // This comes before the node joins its cluster, so that nothing is placed on a host that would lose it.
    pool.self_test().map_err(startup_error)?;

    let (pool, state) = (Arc::new(pool), Arc::<Mutex<State>>::default());
    let (pager, offers) = remote::start(network, credentials, &pool, &saved.volumes, &state)?;
    let peers = Arc::new(PeerOrigin::new(pager.handle()));
    saved.store.add_origin(Arc::clone(&peers) as _);
    let cache = Arc::new(Cache { state: Arc::clone(&state), store: Arc::clone(&saved.store), pager: pager.handle() });
    let code = CodeFiles::new(data, Arc::clone(&saved.store));
    let maintenance = Maintenance::start(&cache, &saved.migration, code.clone(), *storage)?;
    let hasher = network.listen.map(|_| Hasher::start()).transpose()?;
    let spare_taps_max = crate::cores::scale(links::SPARE_TAPS_MAX);
    let network = network.guests.as_ref().map(|guests| GuestNetwork::open(guests, spare_taps_max)).transpose()?.map(Arc::new);
    let node = credentials.identity.node();
    let no_thread = |error| host_error(format!("cannot start a thread: {error}"), "raise the thread limit (ulimit -u)");
    let spares = Spares::start(&pool, preparation.spare_children, network.clone()).map_err(no_thread)?;
    let parking = Parking::start(&pool, preparation.park_after).map_err(no_thread)?;
    state.lock().spares = Arc::clone(&spares);
    let engine =
        KvmEngine { node, pool, disks, saved, peers, state, pager, cache, code, maintenance, spares, parking, hasher, network };
    Ok((Arc::new(engine), offers))
}

struct KvmEngine {
    node: NodeId,
    pool: Arc<Pool>,
    disks: vm::disk::Settings,
    saved: SavedImages,
    peers: Arc<PeerOrigin>,
    state: Arc<Mutex<State>>,
    pager: Pager,
    cache: Arc<Cache>,
    code: CodeFiles,
    maintenance: Maintenance,
    spares: Arc<Spares>,
    parking: Arc<Parking>,
    /// Hashes images in the background if this node listens, because other nodes request images by digest.
    hasher: Option<Hasher>,
    network: Option<Arc<GuestNetwork>>,
}

#[derive(Default)]
struct State {
    machines: HashMap<MachineId, Machine>,
    images: HashMap<ImageId, KnownImage>,
    /// The engine's spare children, which do not keep their images open.
    spares: Arc<Spares>,
    /// `KnownImage::pattern_pages` of the probe images that were copied from other nodes, since the store does not keep it.
    patterns: HashMap<(Tenant, types::Digest), u64>,
    /// The images that were reported as sharing no memory with their ancestors.
    reported_unshared: HashSet<ImageId>,
    /// A lock for each image that a node without userfaultfd is fetching.
    fetches: HashMap<(Tenant, types::Digest), Arc<Mutex<()>>>,
}

enum Machine {
    Running(Running),
    /// The machine exited on its own. `console` is its last output.
    Gone {
        ended: Ended,
        console: (Vec<u8>, u64),
        disk: Option<Disk>,
    },
}

#[derive(Clone)]
struct Running {
    machine: Arc<Parkable>,
    /// The image that the machine was forked from, which may have been removed since.
    image: ImageId,
    /// The image that the machine was forked from. Kept here because [`Jailed::image`] blocks during a freeze.
    base: Arc<Image>,
    tenant: Tenant,
    pattern_pages: Option<u64>,
}

impl KvmEngine {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn running(&self, machine: MachineId) -> Result<Running, EngineError> {
        match self.lock().machines.get(&machine) {
            Some(Machine::Running(running)) => Ok(running.clone()),
            Some(Machine::Gone { ended, .. }) => Err(EngineError {
                kind: ErrorKind::Ended(ended.reason),
                message: format!("machine {machine} has ended ({}: {})", ended.reason, ended.detail),
                remedy: "fork a new machine from the same image".to_owned(),
            }),
            None => Err(unknown_machine(machine)),
        }
    }

    /// Returns the worker of a machine, which is woken or started if it has none.
    fn awake(&self, machine: MachineId) -> Result<Arc<Jailed>, EngineError> {
        self.parking.wake(&self.running(machine)?.machine)
    }

    /// Returns the form of a machine, without waiting for a change of it.
    fn peek(&self, machine: MachineId) -> Form {
        self.running(machine).map_or(Form::Killed, |running| running.machine.peek())
    }

    /// Returns the engine's record of a new machine that has a worker.
    fn adopt(&self, jailed: Arc<Jailed>) -> Arc<Parkable> {
        let has_agent = jailed.class().devices() != Devices::None;
        let machine = Parkable::new(jailed.id(), Form::Awake(jailed));
        if has_agent {
            self.parking.watch(&machine);
        }
        machine
    }

    /// Stops or resumes a machine's vCPUs by `change`. A machine whose vCPUs are stopped is not parked.
    fn set_paused(
        &self,
        machine: MachineId,
        is_paused: bool,
        change: impl FnOnce(&Jailed) -> Result<(), PoolError>,
    ) -> Result<(), EngineError> {
        let machine = self.running(machine)?.machine;
        let jailed = self.parking.wake(&machine)?;
        machine.set_paused(is_paused);
        change(&jailed).map_err(pool_error)
    }

    /// Frees spare children and unused images if the host has less than `needed_bytes` available, unless even all of its memory
    /// would be too little. Returns the available bytes.
    fn make_room(&self, needed_bytes: u64) -> u64 {
        let available_bytes = vm::host::available_memory().unwrap_or(u64::MAX);
        if needed_bytes <= available_bytes || needed_bytes > vm::host::total_memory() {
            return available_bytes;
        }

        self.spares.clear();
        self.cache.release_all_retained();
        self.cache.release(needed_bytes - available_bytes, IdleTimeouts::all(Duration::ZERO));
        vm::host::available_memory().unwrap_or(u64::MAX)
    }

    /// Rejects a fork whose children would not fit into the host's memory even if they never wrote a page.
    fn check_memory(&self, class: Class, count: usize) -> Result<(), EngineError> {
        let needed = RESERVE_BYTES + vm::pool::machine_cost_bytes(class) * u64::try_from(count).unwrap_or(u64::MAX);
        let available = self.make_room(needed);
        if needed <= available {
            return Ok(());
        }
        Err(EngineError {
            kind: ErrorKind::Exhausted,
            message: format!("not enough memory: {count} machines need at least {needed} bytes, and {available} are available"),
            remedy: "kill other machines, or fork fewer".to_owned(),
        })
    }
}

impl Machines for KvmEngine {
    fn connect(&self, machine: MachineId) -> Result<UnixStream, EngineError> {
        // A parked guest would start before its new worker has the lease.
        if self.running(machine)?.machine.is_suspended() {
            let message = format!("machine {machine} is suspended");
            let remedy = "connect its node to the cluster again".to_owned();
            return Err(EngineError { kind: ErrorKind::Refused, message, remedy });
        }

        let jailed = self.awake(machine)?;
        if jailed.class().devices() == Devices::None {
            let message = format!("machine {machine} is not a Linux guest");
            let remedy = "fork a machine from a template (farfork template ls)".to_owned();
            return Err(EngineError { kind: ErrorKind::Guest, message, remedy });
        }
        jailed.connect(agent::protocol::PORT).map_err(pool_error)
    }

    fn keep_connection(&self, machine: MachineId, stream: UnixStream) {
        if let Ok(Form::Awake(jailed)) = self.running(machine).map(|running| running.machine.peek()) {
            jailed.keep_stream(agent::protocol::PORT, stream);
        }
    }

    fn guest_network(&self) -> Option<&GuestNetwork> {
        self.network.as_deref()
    }

    fn plug(&self, machine: MachineId, plug: Plug) -> Result<Link, EngineError> {
        links::plug(&*self.awake(machine)?, plug)
    }

    fn set_running(&self, machine: MachineId, is_to_run: bool) -> Result<(), EngineError> {
        self.set_paused(machine, !is_to_run, |jailed| jailed.set_running(is_to_run))
    }

    fn interrupt(&self, machine: MachineId) -> Result<(), EngineError> {
        self.set_paused(machine, true, Jailed::interrupt)
    }

    fn set_lease(&self, machine: MachineId, until: Option<tokio::time::Instant>) -> Result<(), EngineError> {
        match self.running(machine) {
            // A machine that reboots keeps its lease without a worker.
            Err(EngineError { kind: ErrorKind::Ended(_), .. }) => Ok(()),
            running => running?.machine.set_lease(until.map(Instant::from)).map_err(pool_error),
        }
    }

    fn progress(&self, machine: MachineId) -> Option<Progress> {
        self.running(machine).ok()?.machine.progress()
    }

    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions<'_>) -> Vec<Result<Forked, EngineError>> {
        let (known, base) = match self.open_for_fork(image, ids.len(), options.reserved) {
            Ok(opened) => opened,
            Err(error) => return ids.iter().map(|_| Err(error.clone())).collect(),
        };
        self.spares.note_fork();
        let outcomes = self.pool.fork(
            &base,
            ids,
            vm::pool::ForkOptions {
                limit_bytes: options.limit_bytes,
                carried_bytes: options.carried_bytes,
                written_volumes: options.written_volumes,
            },
        );
        self.fill_if_hot(&known, &base);
        let mut state = self.lock();
        let keep = |(outcome, id): (Result<_, PoolError>, &MachineId)| {
            let (jailed, mut times): (Jailed, ForkTimes) = outcome.map_err(pool_error)?;
            let machine = match jailed.ended() {
                // The machine exited before it was registered.
                Some(ended) => Machine::Gone { ended, console: jailed.console().unwrap_or_default(), disk: None },
                None => {
                    let (tenant, pattern_pages) = (known.tenant.clone(), known.pattern_pages);
                    Machine::Running(Running {
                        machine: self.adopt(Arc::new(jailed)),
                        image,
                        base: Arc::clone(&base),
                        tenant,
                        pattern_pages,
                    })
                }
            };
            state.machines.insert(*id, machine);
            times.shell += options.waited;
            times.first += options.waited;
            Ok(Forked { id: *id, times })
        };
        outcomes.into_iter().zip(ids).map(keep).collect()
    }

    fn parks(&self) -> bool {
        self.parking.is_enabled()
    }

    fn fork_later(&self, sibling: MachineId, ids: &[MachineId], limit_bytes: Option<u64>, identify: Identify) -> bool {
        let Ok(running) = self.running(sibling) else { return false };
        // Another node may no longer have the image when a child is used.
        let is_local = running.base.unsettled().is_none_or(|host_image| host_image.stored().is_some());
        if !is_local || quiet_time(&|| self.connect(sibling).ok()).has_timer {
            return false;
        }

        // This makes the image hot.
        let Ok((known, base)) = self.open_for_fork(running.image, 1, 0) else { return false };
        self.fill_if_hot(&known, &base);

        let start = Arc::new(Start { image: Arc::clone(&base), limit_bytes, identify });
        let mut state = self.lock();
        for id in ids {
            let machine = Parkable::new(*id, Form::Unstarted(Arc::clone(&start)));
            state.machines.insert(*id, Machine::Running(Running { machine, base: Arc::clone(&base), ..running.clone() }));
        }
        true
    }

    fn set_room(&self, bytes: u64) {
        self.parking.set_room(bytes);
    }

    fn take_spares(&self, request: &SpareRequest) -> Vec<(MachineId, Identified)> {
        let mut state = self.lock();
        let Some(known) = state.images.get_mut(&request.image).filter(|known| known.damage().is_none()) else {
            return Vec::new();
        };
        let Some(base) = known.open.clone() else { return Vec::new() };
        let (spares, tenant) = (self.spares.take(request), known.tenant.clone());
        known.used = Instant::now();
        let register = |Spare { jailed, identified }: Spare| {
            let (id, base, tenant) = (jailed.id(), Arc::clone(&base), tenant.clone());
            let running = Running { machine: self.adopt(jailed), image: request.image, base, tenant, pattern_pages: None };
            state.machines.insert(id, Machine::Running(running));
            (id, identified)
        };
        spares.into_iter().map(register).collect()
    }

    fn shares_code(&self) -> bool {
        self.pool.shares_code()
    }

    fn share_code(&self, image: ImageId) -> bool {
        let open = self.lock().images.get(&image).and_then(|known| known.open.clone());
        open.is_some_and(|image| self.pool.share_code(&image))
    }

    fn keep_spares(&self, request: &SpareRequest) {
        // Hold the lock, so that the image is not removed or closed in between.
        let state = self.lock();
        let hot = state.images.get(&request.image).filter(|known| known.is_hot());
        if let Some(image) = hot.and_then(|known| known.open.as_ref()).filter(|image| image.unsettled().is_none()) {
            self.spares.keep(request, image);
        }
    }

    fn freeze(&self, machine: MachineId, egress: Option<api::wire::Egress>) -> Result<(ImageFacts, Freeze), EngineError> {
        let Running { tenant, pattern_pages, .. } = self.running(machine)?;
        let jailed = self.awake(machine)?;
        let frozen = jailed.freeze_or_patch(crate::egress::encode(egress.as_ref())).map_err(pool_error)?;

        let mut known = KnownImage::new(frozen.image, tenant, pattern_pages);
        known.machine = Some(machine);
        let facts = self.keep(known)?;
        let report = frozen.report;
        let freeze = Freeze {
            stall_us: microseconds(report.stall),
            copy_us: microseconds(report.copy),
            dirty_pages: report.dirty_pages,
            copied_extents: report.copied_extents,
        };
        Ok((facts, freeze))
    }

    fn verify(&self, machine: MachineId) -> Result<u64, EngineError> {
        let pattern_pages = self.running(machine)?.pattern_pages;
        let jailed = self.awake(machine)?;
        let Some(pages) = pattern_pages else {
            return Err(EngineError {
                kind: ErrorKind::WrongProof,
                message: format!("the guest of machine {machine} does not support memory verification"),
                remedy: "only children of images created by `farfork fork --guest probe` can be verified".to_owned(),
            });
        };
        let [low, high, ..] = jailed.call(0, Command::Who).map_err(pool_error)?;
        let said = [low.to_le_bytes(), high.to_le_bytes()].concat();
        if said != machine.as_uuid().as_bytes() {
            return Err(wrong_proof(format!("machine {machine} reports the wrong ID")));
        }
        let verify = Command::Verify { first: probe::first_work_page(), count: pages, epoch: EPOCH };
        let [differ, first, compared, _] = jailed.call(0, verify).map_err(pool_error)?;
        if differ > 0 || compared != pages {
            let first = PageIndex(first).0;
            return Err(wrong_proof(format!("{differ} of {compared} pages of machine {machine} differ, from page {first}")));
        }
        Ok(pages)
    }

    #[cfg(feature = "bench")]
    fn probe(&self, machine: MachineId, commands: &[Command]) -> Result<Vec<super::engine::Probed>, EngineError> {
        let jailed = self.awake(machine)?;
        let each = |command: &Command| {
            let began = std::time::Instant::now();
            let reply = jailed.call(0, *command).map_err(pool_error)?;
            Ok(super::engine::Probed { reply, took: began.elapsed() })
        };
        commands.iter().map(each).collect()
    }

    fn kill(&self, machine: MachineId) -> Result<(), EngineError> {
        let removed = self.lock().machines.remove(&machine);
        if let Some(Machine::Running(running)) = &removed {
            running.machine.kill();
            self.parking.forget(&running.machine);
        }
        removed.map(drop).ok_or_else(|| unknown_machine(machine))
    }

    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError> {
        let parkable = self.running(machine)?.machine;
        let form = parkable.form();
        let earlier_us = microseconds(parkable.earlier_cpu());
        let Form::Awake(jailed) = form else {
            let bytes = if let Form::Parked(parked) = form { parked.bytes() } else { 0 };
            return Ok(Usage {
                pss_bytes: bytes,
                private_bytes: bytes,
                cpu_us: earlier_us,
                is_parked: true,
                ..Usage::default()
            });
        };

        let memory = jailed.memory().map_err(|error| EngineError {
            kind: ErrorKind::Internal,
            message: format!("cannot read the memory usage of machine {machine}: {error}"),
            remedy: "retry: the machine may have just exited".to_owned(),
        })?;
        let vm::pool::Memory { pss_bytes, private_bytes, page_table_bytes, cpu } = memory;
        Ok(Usage {
            pss_bytes,
            private_bytes,
            page_table_bytes,
            paged_out_bytes: jailed.paged_out_bytes(),
            cpu_us: earlier_us + microseconds(cpu),
            is_parked: false,
            faults: jailed.faults(),
        })
    }

    fn measure(&self) -> HashMap<MachineId, (u64, Duration)> {
        self.measure_machines()
    }

    fn parked(&self) -> HashSet<MachineId> {
        let is_parked = |machine: &Machine| match machine {
            Machine::Running(running) => !matches!(running.machine.peek(), Form::Awake(_)),
            Machine::Gone { .. } => false,
        };
        self.lock().machines.iter().filter(|(_, machine)| is_parked(machine)).map(|(id, _)| *id).collect()
    }

    fn cpu_time(&self, machine: MachineId) -> Option<Duration> {
        let machine = self.running(machine).ok()?.machine;
        let own = if let Form::Awake(jailed) = machine.peek() { jailed.cpu_time().ok()? } else { Duration::ZERO };
        Some(machine.earlier_cpu() + own)
    }

    fn page_out(&self, machine: MachineId, cause: PageOutCause) -> Result<u64, EngineError> {
        let machine = self.running(machine)?.machine;
        let Form::Awake(jailed) = machine.form() else { return Ok(0) };

        // Parking frees more, and is impossible after a page-out.
        if self.parking.may_still_park(&machine, cause) && jailed.may_be_parked() {
            return Ok(0);
        }

        // A save would bring the memory back.
        machine.upkeep(&jailed, || jailed.page_out(cause)).map_err(pool_error)
    }

    fn page_out_room_bytes(&self) -> u64 {
        let space = rustix::fs::statvfs(&self.disks.directory);
        space.map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize).saturating_sub(self.disks.reserve_bytes))
    }

    fn changed_bytes(&self, machine: MachineId) -> u64 {
        match self.peek(machine) {
            Form::Awake(jailed) => jailed.changed_bytes(),
            Form::Parked(parked) => parked.written_bytes(),
            Form::Unstarted(_) | Form::Killed => 0,
        }
    }

    fn written_bytes(&self, machine: MachineId) -> u64 {
        match self.peek(machine) {
            Form::Awake(jailed) => jailed.written_bytes(),
            Form::Parked(parked) => parked.written_bytes(),
            Form::Unstarted(_) | Form::Killed => 0,
        }
    }

    fn mapped_bytes(&self, machine: MachineId) -> u64 {
        if let Form::Awake(jailed) = self.peek(machine) { jailed.mapped_bytes() } else { 0 }
    }

    fn limit_rates(&self, machine: MachineId, limits: api::wire::RateLimits) -> Result<(), EngineError> {
        let [disk, network] =
            [limits.disk_bytes_per_second, limits.network_bytes_per_second].map(|rate| NonZeroU64::new(rate?));
        let limits = vm::pool::RateLimits { cpu_millis: limits.cpu_millis, disk, network };

        let machine = self.running(machine)?.machine;
        let jailed = self.parking.wake(&machine)?;
        jailed.limit_rates(limits).map_err(pool_error)?;
        machine.set_limits(limits);
        Ok(())
    }

    fn can_limit_cpu(&self) -> bool {
        self.pool.has_groups()
    }

    fn flows(&self, machine: MachineId) -> Result<Vec<vm::Flow>, EngineError> {
        match self.running(machine)?.machine.form() {
            Form::Awake(jailed) => jailed.flows().map_err(pool_error),
            Form::Parked(parked) => Ok(parked.flows()),
            Form::Unstarted(_) | Form::Killed => Ok(Vec::new()),
        }
    }

    fn rename_machine(&self, from: MachineId, to: MachineId) -> Result<(), EngineError> {
        let mut state = self.lock();
        let machine = state.machines.remove(&from).ok_or_else(|| unknown_machine(from))?;
        state.machines.insert(to, machine);
        Ok(())
    }

    fn image_of(&self, machine: MachineId) -> Result<ImageFacts, EngineError> {
        let Running { base, tenant, pattern_pages, .. } = self.running(machine)?;
        let mut known = KnownImage::new(base, tenant, pattern_pages);
        known.id = ImageId::from_uuid(uuid::Uuid::now_v7());
        self.keep(known)
    }

    fn attach_volume(&self, machine: MachineId, volume: &vm::disk::Volume) -> Result<usize, EngineError> {
        self.awake(machine)?.attach(volume).map_err(pool_error)
    }

    fn detach_volume(&self, machine: MachineId, path: &str) -> Result<(), EngineError> {
        self.awake(machine)?.detach(path).map_err(pool_error)
    }

    fn promote_volume(&self, machine: MachineId, volume: &vm::disk::Volume) -> Result<(), EngineError> {
        self.awake(machine)?.promote(volume).map_err(pool_error)
    }

    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError> {
        if let Some(Machine::Gone { console, .. }) = self.lock().machines.get(&machine) {
            return Ok(console.clone());
        }
        self.running(machine)?.machine.form().console().map_err(pool_error)
    }

    fn has_exited(&self, machine: MachineId) -> bool {
        match self.running(machine) {
            Ok(running) => matches!(running.machine.peek(), Form::Awake(jailed) if jailed.ended().is_some()),
            Err(error) => matches!(error.kind, ErrorKind::Ended(_)),
        }
    }

    fn disk_of(&self, machine: MachineId) -> Option<Disk> {
        if let Some(Machine::Gone { disk, .. }) = self.lock().machines.get(&machine) {
            return disk.clone();
        }
        self.peek(machine).root_disk()
    }

    fn ended(&self) -> Receiver<(MachineId, Ended)> {
        exits::watch(self)
    }
}

impl Engine for KvmEngine {
    fn cpu(&self) -> CpuProfile {
        self.pool.host().cpu().clone()
    }

    fn host(&self) -> Option<&vm::Host> {
        Some(self.pool.host())
    }

    fn pool(&self) -> Vec<PoolFacts> {
        let facts = |shelf: vm::pool::ShelfFacts| PoolFacts {
            class: shelf.class,
            ready: shelf.ready,
            building: shelf.building,
            wanted: shelf.wanted,
            spare_children: self.spares.count(shelf.class),
        };
        self.pool.shelves().into_iter().map(facts).collect()
    }

    fn stop(&self) {
        self.maintenance.stop();
        self.spares.stop();
        self.parking.stop();
        self.lock().machines.clear();
        self.pool.stop();
        self.pager.stop();
        if let Some(network) = &self.network {
            network.stop();
        }
        self.lock().images.clear();
    }
}
