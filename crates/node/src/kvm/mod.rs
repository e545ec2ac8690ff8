//! The real engine, on KVM or the software CPU: a pool of jailed workers, the images in memory, and the image store.

mod build;
mod errors;
mod groups;
mod links;
mod memory;
mod move_images;
mod remote;
mod store;

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::AtFlags;
use rustix::io::Errno;
use types::{CpuProfile, Digest, FullName, ImageId, MachineId, NodeId, PageIndex, Tenant};
use uuid::Uuid;
use vm::class::Devices;
use vm::image::Image;
use vm::pool::{Jailed, PoolError, Settings};
use vm::probe::{self, Command};
use vm::{Class, Pool};

use super::cpu::CpuChoice;
use super::data::DataDirectory;
use super::engine::{
    Ended, Engine, EngineError, ErrorKind, ForkOptions, ForkStages, Forked, FreezeFacts, Guest, ImageFacts, Images, Machines,
    OpenOrder, PoolFacts, Proof, Residency, Usage,
};
use super::guest::network::Link;
use super::guest::template::{BuildOrder, Stage, StageTime};
use super::nat::{Nat, Rules};
use super::network::NetworkSettings;
use super::offer::ImageServer;
use super::pager::Pager;
use super::pager::RESERVE_BYTES;
use super::quic::Credentials;
use errors::{convert_exit, pool_error, save_error, store_error, unknown_image, unknown_machine, wrong_proof};
pub use groups::remove_groups;
use links::Links;
use move_images::file_name;
use remote::Hasher;

/// The `epoch` argument that is passed to the probe guest's commands for writing and verifying its test pattern. Both must use
/// the same value.
const EPOCH: u64 = 1;

/// Opens this host's engine, with its store in `data`, and its image server. The running executable also serves as the zygote.
///
/// # Errors
/// [`EngineError`] of kind [`ErrorKind::Host`] if this host cannot run machines.
pub fn open(
    data: &DataDirectory,
    cpu: CpuChoice,
    network: &NetworkSettings,
    credentials: &Credentials,
) -> Result<(Arc<dyn Engine>, Arc<ImageServer>), EngineError> {
    let host_error = |message: String, remedy: &str| EngineError { kind: ErrorKind::Host, message, remedy: remedy.to_owned() };
    let host = cpu.open().map_err(|error| host_error(error.to_string(), error.remedy()))?;
    move_images::learn_cpus(&host, data.images());
    let mut settings = Settings::new("/proc/self/exe", [OsString::from("zygote")]);
    settings.groups = groups::open(data);
    if !vm::jail::has_landlock() {
        tracing::warn!(
            remedy = "add landlock to the kernel's lsm= parameter",
            "Landlock is unavailable: workers run without it"
        );
    }
    let store = data
        .images()
        .try_clone_to_owned()
        .map_err(|error| host_error(format!("duplicating a file descriptor failed: {error}"), "raise ulimit -n"))?;
    move_images::remove_partial_imports(&store).map_err(|error| store_error("removing an incomplete import", error))?;
    settings.page_timeout = network.page_deadline;
    let pool = Pool::open(host, settings).map_err(|error| EngineError { kind: ErrorKind::Host, ..pool_error(error) })?;
    let (pool, state) = (Arc::new(pool), Arc::<Mutex<State>>::default());
    let (pager, offers) = remote::start(network, credentials, &pool, &state)?;
    let hasher = network.listen.map(|_| Hasher::start()).transpose()?;
    let links = network.guests.map(|guests| Links::open(guests, network.nat.as_ref())).transpose()?;
    let node = credentials.identity.node();
    Ok((Arc::new(KvmEngine { node, pool, store, saving: Mutex::new(()), state, pager, hasher, links }), offers))
}

struct KvmEngine {
    node: NodeId,
    pool: Arc<Pool>,
    store: OwnedFd,
    /// Serializes saves, so that a name stays unused between the check and the write.
    saving: Mutex<()>,
    state: Arc<Mutex<State>>,
    pager: Pager,
    /// Hashes images in the background, because other nodes request images by digest. `None` if this node does not listen for
    /// other nodes.
    hasher: Option<Hasher>,
    links: Option<Links>,
}

#[derive(Default)]
struct State {
    machines: HashMap<MachineId, Machine>,
    images: HashMap<ImageId, KnownImage>,
}

enum Machine {
    Running(Running),
    /// The machine exited on its own. `console` is its last output.
    Gone {
        ended: Ended,
        console: (Vec<u8>, u64),
    },
}

#[derive(Clone)]
struct Running {
    jailed: Arc<Jailed>,
    /// The image that the machine was forked from, which may have been removed since.
    image: ImageId,
    /// The image that the machine was forked from. Kept here because [`Jailed::image`] blocks during a freeze.
    base: Arc<Image>,
    tenant: Tenant,
    pattern_pages: Option<u64>,
}

#[derive(Clone)]
struct KnownImage {
    image: Arc<Image>,
    tenant: Tenant,
    /// If a built-in guest wrote a test pattern, the number of pages that hold it, counted from the start of the guest's work
    /// area.
    pattern_pages: Option<u64>,
}

impl KvmEngine {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn known(&self, image: ImageId) -> Result<KnownImage, EngineError> {
        self.lock().images.get(&image).cloned().ok_or_else(|| unknown_image(image))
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

    fn keep(&self, known: KnownImage) -> Result<ImageFacts, EngineError> {
        let facts = facts(&known)?;
        if let Some(hasher) = &self.hasher {
            hasher.hash(&known.image);
        }
        self.lock().images.insert(facts.id, known);
        Ok(facts)
    }

    /// Checks that a name is unused in the store. The result only holds while `saving` is locked.
    fn check_free(&self, name: &FullName) -> Result<(), EngineError> {
        match rustix::fs::statat(&self.store, file_name(name), AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(()),
            Ok(_) => Err(EngineError {
                kind: ErrorKind::NameTaken,
                message: format!("image {name} already exists in the store"),
                remedy: "choose another name, or remove the existing image (farfork image rm)".to_owned(),
            }),
            Err(error) => Err(store_error("checking whether the name exists", error)),
        }
    }

    /// Rejects a fork whose children would not fit into the host's memory even if they never wrote a page.
    fn check_memory(&self, class: Class, count: usize) -> Result<(), EngineError> {
        let available = vm::host::available_memory().unwrap_or(u64::MAX);
        let needed = RESERVE_BYTES + vm::pool::machine_cost_bytes(class) * u64::try_from(count).unwrap_or(u64::MAX);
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
        let jailed = self.running(machine)?.jailed;
        if jailed.class().devices() == Devices::None {
            let message = format!("machine {machine} is not a Linux guest");
            let remedy = "fork a machine from a template (farfork template ls)".to_owned();
            return Err(EngineError { kind: ErrorKind::Guest, message, remedy });
        }
        jailed.connect(agent::protocol::PORT).map_err(pool_error)
    }

    fn check_guest_network(&self) -> Result<(), EngineError> {
        self.links().map(drop)
    }

    fn plug(&self, machine: MachineId, rules: &Rules) -> Result<Link, EngineError> {
        self.plug_in(machine, rules)
    }

    fn nat(&self) -> Option<&Nat> {
        self.links.as_ref()?.nat.as_deref()
    }

    fn set_running(&self, machine: MachineId, is_to_run: bool) -> Result<(), EngineError> {
        self.running(machine)?.jailed.set_running(is_to_run).map_err(pool_error)
    }

    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions) -> Vec<Result<Forked, EngineError>> {
        let known = self.known(image).and_then(|known| self.check_memory(known.image.class(), ids.len()).map(|()| known));
        let known = match known {
            Ok(known) => known,
            Err(error) => return ids.iter().map(|_| Err(error.clone())).collect(),
        };
        let options = vm::pool::ForkOptions { limit_bytes: options.limit_bytes };
        let outcomes = self.pool.fork(&known.image, ids, options);
        let mut state = self.lock();
        let keep = |(outcome, id): (Result<_, PoolError>, &MachineId)| {
            let (jailed, times): (Jailed, vm::pool::ForkTimes) = outcome.map_err(pool_error)?;
            let machine = match jailed.ended() {
                // The machine exited before it was registered.
                Some(ended) => Machine::Gone { ended: convert_exit(ended), console: jailed.console().unwrap_or_default() },
                None => {
                    let (tenant, pattern_pages) = (known.tenant.clone(), known.pattern_pages);
                    Machine::Running(Running {
                        jailed: Arc::new(jailed),
                        image,
                        base: Arc::clone(&known.image),
                        tenant,
                        pattern_pages,
                    })
                }
            };
            state.machines.insert(*id, machine);
            let stages = ForkStages {
                shell: times.shell,
                send: times.send,
                map: times.map,
                restore: times.restore,
                run: times.run,
                first_exit_seen: times.first_exit_seen,
            };
            Ok(Forked { id: *id, first: times.first, stages, had_shell: times.had_shell })
        };
        outcomes.into_iter().zip(ids).map(keep).collect()
    }

    fn freeze(&self, machine: MachineId) -> Result<(ImageFacts, FreezeFacts), EngineError> {
        let Running { jailed, tenant, pattern_pages, .. } = self.running(machine)?;
        let frozen = jailed.freeze().map_err(pool_error)?;
        let facts = self.keep(KnownImage { image: frozen.image, tenant, pattern_pages })?;
        let report = frozen.report;
        let freeze = FreezeFacts {
            stall: report.stall,
            copy: report.copy,
            dirty_pages: report.dirty_pages,
            copied_extents: report.copied_extents,
        };
        Ok((facts, freeze))
    }

    fn verify(&self, machine: MachineId) -> Result<Proof, EngineError> {
        let Running { jailed, pattern_pages, .. } = self.running(machine)?;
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
        Ok(Proof { pages })
    }

    #[cfg(feature = "bench")]
    fn probe(&self, machine: MachineId, commands: &[Command]) -> Result<Vec<super::engine::Probed>, EngineError> {
        let jailed = self.running(machine)?.jailed;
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
            // Kill explicitly. Dropping this reference is not enough, because concurrent calls may hold others.
            running.jailed.kill();
        }
        removed.map(drop).ok_or_else(|| unknown_machine(machine))
    }

    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError> {
        let jailed = self.running(machine)?.jailed;
        let memory = jailed.memory().map_err(|error| EngineError {
            kind: ErrorKind::Internal,
            message: format!("cannot read the memory usage of machine {machine}: {error}"),
            remedy: "retry: the machine may have just exited".to_owned(),
        })?;
        let vm::pool::Memory { pss_bytes, private_bytes, page_table_bytes, cpu } = memory;
        Ok(Usage { pss_bytes, private_bytes, page_table_bytes, cpu, faults: jailed.faults() })
    }

    fn private_bytes(&self) -> HashMap<MachineId, u64> {
        self.measure_machines()
    }

    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError> {
        if let Some(Machine::Gone { console, .. }) = self.lock().machines.get(&machine) {
            return Ok(console.clone());
        }
        self.running(machine)?.jailed.console().map_err(pool_error)
    }

    fn ended(&self) -> Receiver<(MachineId, Ended)> {
        let ends = self.pool.ends();
        let (sender, receiver) = channel();
        let state = Arc::clone(&self.state);
        let relay = move || {
            for (id, ended) in ends {
                let ended = convert_exit(ended);
                let gone = {
                    let mut state = state.lock();
                    match state.machines.get_mut(&id) {
                        Some(machine) => match machine {
                            Machine::Running(running) => {
                                let console = running.jailed.console().unwrap_or_default();
                                let gone = Machine::Gone { ended: ended.clone(), console };
                                Some(std::mem::replace(machine, gone))
                            }
                            Machine::Gone { .. } => None,
                        },
                        None => None,
                    }
                };
                drop(gone);
                if sender.send((id, ended)).is_err() {
                    return;
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("ends".into()).spawn(relay) {
            tracing::error!(%error, "cannot start the exit monitor thread: machine exits will go unnoticed");
        }
        receiver
    }
}

impl Images for KvmEngine {
    fn prepare(&self, guest: Guest, class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError> {
        let Guest::Probe = guest;
        self.pool.host().check_class(class).map_err(|error| EngineError {
            kind: ErrorKind::Unfit,
            message: error.to_string(),
            remedy: error.remedy().to_owned(),
        })?;
        self.check_memory(class, 1)?;
        let count = probe::work_pages(class.memory()).min(class.memory().bytes() / types::PAGE_SIZE / 4);
        let parent = self.pool.boot_probe(class, MachineId::from_uuid(Uuid::now_v7())).map_err(pool_error)?;
        let fill = Command::Fill { first: probe::first_work_page(), count, epoch: EPOCH };
        let [filled, ..] = parent.call(0, fill).map_err(pool_error)?;
        if filled != count {
            return Err(wrong_proof(format!("the parent wrote {filled} of {count} pages")));
        }
        let image = parent.freeze().map_err(pool_error)?.image;
        self.keep(KnownImage { image, tenant: tenant.clone(), pattern_pages: Some(count) })
    }

    fn build(
        &self,
        order: &BuildOrder,
        tenant: &Tenant,
        progress: &mut dyn FnMut(Stage),
    ) -> Result<(ImageFacts, Vec<StageTime>), EngineError> {
        self.build_template(order, tenant, progress)
    }

    fn open(&self, order: &OpenOrder) -> Result<ImageFacts, EngineError> {
        self.open_remote(order)
    }

    fn digest(&self, image: ImageId) -> Result<Digest, EngineError> {
        let image = self.known(image)?.image;
        remote::hash(&image).map_err(|error| save_error(&error))?;
        Ok(image.digest().expect("an image with a manifest has a digest"))
    }

    fn residency(&self, image: ImageId) -> Result<Residency, EngineError> {
        self.residency_of(image)
    }

    fn data_bytes(&self, image: ImageId) -> Result<u64, EngineError> {
        self.data_bytes_of(image)
    }

    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError> {
        facts(&self.known(image)?)
    }

    fn resident_bytes(&self, images: &[ImageId]) -> u64 {
        self.measure_images(images)
    }

    fn is_in_use(&self, image: ImageId) -> bool {
        self.lock().images.get(&image).is_some_and(|known| remote::is_in_use(&known.image))
    }

    fn forget(&self, image: ImageId) -> Result<(), EngineError> {
        let removed = self.lock().images.remove(&image);
        removed.map(drop).ok_or_else(|| unknown_image(image))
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
        };
        self.pool.shelves().into_iter().map(facts).collect()
    }

    fn stop(&self) {
        self.lock().machines.clear();
        self.pool.stop();
        self.pager.stop();
        if let Some(nat) = self.nat() {
            nat.stop();
        }
        self.lock().images.clear();
    }
}

fn facts(known: &KnownImage) -> Result<ImageFacts, EngineError> {
    let image = &known.image;
    let bytes = |bytes: std::io::Result<u64>| {
        bytes.map_err(|error| EngineError {
            kind: ErrorKind::Internal,
            message: format!("cannot read the size of image {}: {error}", image.id()),
            remedy: "check the kernel log for the cause".to_owned(),
        })
    };
    Ok(ImageFacts {
        id: image.id(),
        digest: image.digest(),
        tenant: known.tenant.clone(),
        class: image.class(),
        depth: image.depth(),
        own_bytes: bytes(image.own_bytes())?,
        stored_bytes: bytes(image.stored_bytes())?,
        verifiable: known.pattern_pages.is_some(),
        cpu: image.cpu().clone(),
    })
}
