//! An engine without VMs, for tests. Its store and its network are real. It can be configured to be
//! slow, to fail, or to let machines exit on their own. Remote images become resident as time passes.

mod guest;
mod saved;

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use network::{GuestNetwork, Link, Plug};
use pages::client::Client;
use parking_lot::{Mutex, MutexGuard};
use store::StoredImage;
use types::{CpuProfile, Digest, ImageId, MachineId, Reason, Tenant};
use uuid::Uuid;
use vm::Class;

use super::engine::{
    Ended, Engine, EngineError, ErrorKind, ForkOptions, ForkTimes, Forked, Freeze, Guest, Identify, ImageFacts, Images,
    Machines, OpenSpec, PageOutCause, PoolFacts, Residency, SourceState, SpareRequest, Store, Unshared, Usage,
};
use crate::data::DataDirectory;
use crate::engine::named::SavedImages;
use crate::guest::identity::Identified;
use crate::guest::template::{BuildSpec, Stage};
use crate::offer::ImageServer;
use crate::quic::Credentials;
use guest::Crash;

/// Fault injection options. Text form: `fork_ms=500,fail_every=3`.
#[derive(Clone, Debug, Default)]
pub struct FakeOptions {
    /// Duration of each fork.
    pub fork: Duration,
    /// Every n-th child fails as if the host were out of resources. 0 disables this.
    pub fail_every: u64,
    /// Every n-th child fails verification. 0 disables this.
    pub wrong_every: u64,
    /// Every n-th child exits immediately. 0 disables this.
    pub end_every: u64,
    /// Maximum number of machines. 0 means no limit.
    pub machines_max: usize,
    /// Whether each kill panics.
    pub kill_panics: bool,
    /// Whether each request for a console times out.
    pub console_hangs: bool,
    /// Whether the store is full.
    pub store_full: bool,
    /// Time until a remote image is fully resident.
    pub settle: Duration,
    /// Whether the fetch of a remote image loses all of its holders once half of the memory has arrived.
    pub loses_sources: bool,
    /// Whether the engine reports the software CPU.
    pub in_software: bool,
    /// Reported memory use of each machine in bytes. With 0, images report no memory use either.
    pub machine_bytes: u64,
    /// Bytes that each freeze is expected to add. The default is `machine_bytes`.
    pub changed_bytes: Option<u64>,
    /// Size of each branch's own layer in bytes. The default is 1 MiB.
    pub layer_bytes: Option<u64>,
    /// Whether all machines but the newest are busy. That one always has more memory to page out.
    pub pages_out: bool,
}

/// Stack size of a fake agent's thread. Small, because there may be thousands.
const GUEST_STACK: usize = 256 << 10;

/// A test engine that only simulates machines.
pub struct FakeEngine {
    options: FakeOptions,
    saved: SavedImages,
    credentials: Credentials,
    client: OnceLock<Client>,
    forks: AtomicU64,
    proofs: AtomicU64,
    state: Mutex<State>,
    exit_receiver: Mutex<Option<Receiver<(MachineId, Ended)>>>,
}

struct State {
    machines: HashMap<MachineId, (ImageId, Option<Ended>)>,
    images: HashMap<ImageId, ImageFacts>,
    opened: HashMap<ImageId, Opened>,
    /// The images that have been removed, and are kept as bases.
    retained: HashSet<ImageId>,
    /// The images that have a digest.
    stored: HashMap<ImageId, Arc<StoredImage>>,
    exit_sender: Sender<(MachineId, Ended)>,
    stopped: bool,
}

impl State {
    fn find(&self, spec: &OpenSpec) -> Option<ImageFacts> {
        self.images.values().find(|facts| facts.digest == Some(spec.image) && facts.tenant == spec.tenant).cloned()
    }

    fn add_stored(&mut self, stored: &StoredImage) -> ImageFacts {
        let facts = saved::facts_of(stored);
        self.stored.insert(facts.id, stored.reopen());
        self.images.insert(facts.id, facts.clone());
        facts
    }
}

/// The simulated fetch of an image that was opened from other nodes.
struct Opened {
    at: Instant,
    holders: Vec<SocketAddr>,
}

impl FromStr for FakeOptions {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut options = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (key, value) = part.split_once('=').ok_or_else(|| format!("{part:?} is not key=number"))?;
            let number: u64 = value.parse().map_err(|error| format!("{part:?}: {error}"))?;
            match key {
                "fork_ms" => options.fork = Duration::from_millis(number),
                "fail_every" => options.fail_every = number,
                "wrong_every" => options.wrong_every = number,
                "end_every" => options.end_every = number,
                "machines_max" => options.machines_max = usize::try_from(number).unwrap_or(usize::MAX),
                "kill_panics" => options.kill_panics = number != 0,
                "console_hangs" => options.console_hangs = number != 0,
                "store_full" => options.store_full = number != 0,
                "settle_ms" => options.settle = Duration::from_millis(number),
                "machine_mib" => options.machine_bytes = number << 20,
                "changed_mib" => options.changed_bytes = Some(number << 20),
                "layer_mib" => options.layer_bytes = Some(number << 20),
                "pages_out" => options.pages_out = number != 0,
                "in_software" => options.in_software = number != 0,
                "loses_sources" => options.loses_sources = number != 0,
                _ => return Err(format!("unknown option for the fake engine: {key:?}")),
            }
        }
        Ok(options)
    }
}

impl FakeEngine {
    /// Opens an engine with its store in `data`, and its image server.
    ///
    /// # Errors
    /// [`EngineError`] if the store cannot be opened.
    pub fn start(
        options: FakeOptions,
        data: &DataDirectory,
        credentials: &Credentials,
    ) -> Result<(Arc<dyn Engine>, Arc<ImageServer>), EngineError> {
        let (exit_sender, exit_receiver) = channel();
        let state = State {
            machines: HashMap::new(),
            images: HashMap::new(),
            opened: HashMap::new(),
            retained: HashSet::new(),
            stored: HashMap::new(),
            exit_sender,
            stopped: false,
        };
        let engine = Arc::new(Self {
            options,
            saved: SavedImages::open(data, None)?,
            credentials: credentials.clone(),
            client: OnceLock::new(),
            forks: AtomicU64::new(0),
            proofs: AtomicU64::new(0),
            state: Mutex::new(state),
            exit_receiver: Mutex::new(Some(exit_receiver)),
        });
        Ok((engine.clone(), ImageServer::new(engine, credentials.trust.clone())))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the residency of a remote image, which grows over time.
    fn arriving(&self, opened: &Opened, all: Residency) -> Residency {
        let settle_us = self.options.settle.as_micros().max(1);
        let us = opened.at.elapsed().as_micros().min(settle_us);
        let due = u64::try_from(u128::from(all.data_bytes) * us / settle_us).unwrap_or(all.data_bytes);
        let is_lost = self.options.loses_sources && due >= all.data_bytes / 2;
        let resident_bytes = if is_lost { all.data_bytes / 2 } else { due };
        let is_settled = resident_bytes == all.data_bytes;
        let sources = opened.holders.iter().map(|holder| api::wire::Source {
            address: holder.to_string(),
            node: None,
            extents: resident_bytes / types::EXTENT_SIZE,
            bytes: resident_bytes,
            failures: u64::from(is_lost),
            state: if is_lost { SourceState::Gone } else { SourceState::Good },
        });
        let lost = Ended { reason: Reason::PageSourceLost, detail: "all holders are gone".to_owned() };
        Residency {
            resident_bytes,
            is_settled,
            settled_after: is_settled.then_some(self.options.settle),
            faults: resident_bytes / types::EXTENT_SIZE,
            wire_bytes: resident_bytes,
            sources: sources.collect(),
            failed: is_lost.then_some(lost),
            ..all
        }
    }

    fn fork_one(&self, image: ImageId, id: MachineId) -> Result<Forked, EngineError> {
        let number = self.forks.fetch_add(1, Ordering::Relaxed) + 1;
        let every = |every: u64| every > 0 && number.is_multiple_of(every);
        let mut state = self.lock();
        let full = self.options.machines_max > 0 && state.machines.len() >= self.options.machines_max;
        if state.stopped {
            return Err(error(ErrorKind::Stopping, "the engine is stopped"));
        }
        if full || every(self.options.fail_every) {
            return Err(error(ErrorKind::Exhausted, "no memory for another machine"));
        }
        let ended = every(self.options.end_every)
            .then(|| Ended { reason: Reason::GuestShutdown, detail: format!("child number {number}") });
        state.machines.insert(id, (image, ended.clone()));
        if let Some(ended) = ended {
            // Ignore a send error: the receiver has been dropped if the node is stopping.
            let _ = state.exit_sender.send((id, ended));
        }
        let times = ForkTimes {
            first: Duration::from_micros(150),
            had_shell: !number.is_multiple_of(2),
            was_prepared: false,
            shell: Duration::from_micros(10),
            send: Duration::from_micros(20),
            map: Duration::from_micros(30),
            restore: Duration::from_micros(40),
            run: Duration::from_micros(50),
            first_exit_seen: true,
        };
        Ok(Forked { id, times })
    }
}

impl Machines for FakeEngine {
    fn fork(&self, image: ImageId, ids: &[MachineId], _options: ForkOptions<'_>) -> Vec<Result<Forked, EngineError>> {
        std::thread::sleep(self.options.fork);
        if !self.lock().images.contains_key(&image) {
            return ids.iter().map(|_| Err(unknown_image(&image))).collect();
        }
        ids.iter().map(|id| self.fork_one(image, *id)).collect()
    }

    fn freeze(&self, machine: MachineId, egress: Option<api::wire::Egress>) -> Result<(ImageFacts, Freeze), EngineError> {
        let mut state = self.lock();
        let (image, ended) = state.machines.get(&machine).ok_or_else(|| unknown_machine(&machine))?;
        if let Some(ended) = ended {
            return Err(error(ErrorKind::Ended(ended.reason), &ended.detail));
        }
        let base = state.images.get(image).cloned().ok_or_else(|| unknown_image(image))?;
        let facts = ImageFacts {
            id: ImageId::from_uuid(Uuid::now_v7()),
            digest: None,
            depth: base.depth + 1,
            own_bytes: self.options.layer_bytes.unwrap_or(1 << 20),
            stored_bytes: base.stored_bytes + (1 << 20),
            ram_bytes: base.stored_bytes + (1 << 20),
            verifiable: false,
            egress,
            ..base
        };
        state.images.insert(facts.id, facts.clone());
        let freeze = Freeze { stall_us: 900, copy_us: 1_500, dirty_pages: 100, copied_extents: 16 };
        Ok((facts, freeze))
    }

    fn connect(&self, machine: MachineId) -> Result<UnixStream, EngineError> {
        let state = self.lock();
        let (_, ended) = state.machines.get(&machine).ok_or_else(|| unknown_machine(&machine))?;
        if let Some(ended) = ended {
            return Err(error(ErrorKind::Ended(ended.reason), &ended.detail));
        }
        let (ours, its) = UnixStream::pair().map_err(|source| error(ErrorKind::Exhausted, &source.to_string()))?;
        let exit_sender = state.exit_sender.clone();
        let crash: Crash = Box::new(move |reason| {
            // Ignore a send error: the receiver has been dropped if the node is stopping.
            let _ = exit_sender.send((machine, Ended { reason, detail: "requested by the test".to_owned() }));
        });
        let spawned = std::thread::Builder::new().stack_size(GUEST_STACK).spawn(move || guest::serve(its, &crash));
        spawned.map_err(|source| error(ErrorKind::Exhausted, &source.to_string()))?;
        Ok(ours)
    }

    fn verify(&self, machine: MachineId) -> Result<u64, EngineError> {
        let number = self.proofs.fetch_add(1, Ordering::Relaxed) + 1;
        let wrong = self.options.wrong_every > 0 && number.is_multiple_of(self.options.wrong_every);
        match self.lock().machines.get(&machine) {
            None => Err(unknown_machine(&machine)),
            Some(_) if wrong => Err(error(ErrorKind::WrongProof, "page 7 does not match the image")),
            Some(_) => Ok(16_128),
        }
    }

    fn kill(&self, machine: MachineId) -> Result<(), EngineError> {
        assert!(!self.options.kill_panics, "kill_panics is set");
        self.lock().machines.remove(&machine).map(|_| ()).ok_or_else(|| unknown_machine(&machine))
    }

    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError> {
        let cost = Usage {
            is_parked: false,
            pss_bytes: 2 << 20,
            private_bytes: 1 << 20,
            page_table_bytes: 40 << 10,
            paged_out_bytes: 0,
            cpu_us: 3_000,
            faults: 5,
        };
        self.lock().machines.get(&machine).map(|_| cost).ok_or_else(|| unknown_machine(&machine))
    }

    fn measure(&self) -> HashMap<MachineId, (u64, Duration)> {
        let (state, now) = (self.lock(), std::time::UNIX_EPOCH.elapsed().unwrap_or_default());
        let newest = state.machines.keys().max();
        let cpu = |id| if self.options.pages_out && Some(id) != newest { now } else { Duration::ZERO };
        state.machines.keys().map(|id| (*id, (self.options.machine_bytes, cpu(id)))).collect()
    }

    fn page_out(&self, _machine: MachineId, _cause: PageOutCause) -> Result<u64, EngineError> {
        Ok(self.options.pages_out.into())
    }

    fn changed_bytes(&self, _machine: MachineId) -> u64 {
        self.options.changed_bytes.unwrap_or(self.options.machine_bytes)
    }

    fn written_bytes(&self, _machine: MachineId) -> u64 {
        self.options.machine_bytes
    }

    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError> {
        if self.options.console_hangs {
            return Err(EngineError { kind: ErrorKind::Internal, message: "timed out".to_owned(), remedy: String::new() });
        }

        let state = self.lock();
        state.machines.get(&machine).map(|_| (b"hello from a fake\n".to_vec(), 0)).ok_or_else(|| unknown_machine(&machine))
    }

    fn ended(&self) -> Receiver<(MachineId, Ended)> {
        let exit_receiver = self.exit_receiver.lock().take();
        exit_receiver.expect("ended() is called only once")
    }

    fn keep_connection(&self, _machine: MachineId, _stream: UnixStream) {}

    fn guest_network(&self) -> Option<&GuestNetwork> {
        None
    }

    fn plug(&self, _machine: MachineId, _plug: Plug) -> Result<Link, EngineError> {
        Err(no_guests())
    }

    fn set_running(&self, _machine: MachineId, _is_to_run: bool) -> Result<(), EngineError> {
        Err(no_guests())
    }

    fn interrupt(&self, machine: MachineId) -> Result<(), EngineError> {
        self.set_running(machine, false)
    }

    fn set_lease(&self, _machine: MachineId, _until: Option<tokio::time::Instant>) -> Result<(), EngineError> {
        Err(no_guests())
    }

    fn progress(&self, _machine: MachineId) -> Option<crate::engine::Progress> {
        None
    }

    fn has_exited(&self, _machine: MachineId) -> bool {
        false
    }

    fn disk_of(&self, _machine: MachineId) -> Option<vm::disk::Disk> {
        None
    }

    fn parks(&self) -> bool {
        false
    }

    fn fork_later(&self, _sibling: MachineId, _ids: &[MachineId], _limit_bytes: Option<u64>, _identify: Identify) -> bool {
        false
    }

    fn parked(&self) -> HashSet<MachineId> {
        HashSet::new()
    }

    fn set_room(&self, _bytes: u64) {}

    fn take_spares(&self, _request: &SpareRequest) -> Vec<(MachineId, Identified)> {
        Vec::new()
    }

    fn keep_spares(&self, _request: &SpareRequest) {}

    fn shares_code(&self) -> bool {
        false
    }

    fn share_code(&self, _image: ImageId) -> bool {
        false
    }

    #[cfg(feature = "bench")]
    fn probe(&self, _machine: MachineId, _commands: &[vm::probe::Command]) -> Result<Vec<super::engine::Probed>, EngineError> {
        Err(no_guests())
    }

    fn cpu_time(&self, _machine: MachineId) -> Option<Duration> {
        None
    }

    fn page_out_room_bytes(&self) -> u64 {
        0
    }

    fn mapped_bytes(&self, _machine: MachineId) -> u64 {
        0
    }

    fn limit_rates(&self, _machine: MachineId, _limits: api::wire::RateLimits) -> Result<(), EngineError> {
        Ok(())
    }

    fn can_limit_cpu(&self) -> bool {
        false
    }

    fn flows(&self, _machine: MachineId) -> Result<Vec<vm::Flow>, EngineError> {
        Ok(Vec::new())
    }

    fn rename_machine(&self, _from: MachineId, _to: MachineId) -> Result<(), EngineError> {
        Err(no_guests())
    }

    fn image_of(&self, _machine: MachineId) -> Result<ImageFacts, EngineError> {
        Err(no_guests())
    }

    fn attach_volume(&self, _machine: MachineId, _volume: &vm::disk::Volume) -> Result<usize, EngineError> {
        Err(no_guests())
    }

    fn detach_volume(&self, _machine: MachineId, _path: &str) -> Result<(), EngineError> {
        Err(no_guests())
    }

    fn promote_volume(&self, _machine: MachineId, _volume: &vm::disk::Volume) -> Result<(), EngineError> {
        Err(no_guests())
    }
}

impl Images for FakeEngine {
    fn prepare(&self, _guest: Guest, class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError> {
        let facts = ImageFacts {
            id: ImageId::from_uuid(Uuid::now_v7()),
            digest: None,
            tenant: tenant.clone(),
            is_patch: false,
            volumes: Vec::new(),
            egress: None,
            class,
            depth: 0,
            own_bytes: class.memory().bytes() / 4,
            stored_bytes: class.memory().bytes() / 4,
            ram_bytes: class.memory().bytes() / 4,
            verifiable: true,
            cpu: self.cpu(),
        };
        self.lock().images.insert(facts.id, facts.clone());
        Ok(facts)
    }

    fn open(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError> {
        let known = self.lock().find(spec);
        if let Some(known) = known {
            self.lock().retained.remove(&known.id);
            return Ok(known);
        }
        let stored = self.fetch(spec)?;
        let mut state = self.lock();
        Ok(state.find(spec).unwrap_or_else(|| {
            let facts = state.add_stored(&stored);
            state.opened.insert(facts.id, Opened { at: Instant::now(), holders: spec.holders.clone() });
            facts
        }))
    }

    fn digest(&self, image: ImageId) -> Result<Digest, EngineError> {
        Ok(self.stored(image)?.digest())
    }

    fn residency(&self, image: ImageId) -> Result<Residency, EngineError> {
        let state = self.lock();
        let facts = state.images.get(&image).ok_or_else(|| unknown_image(&image))?;
        let children = state.machines.values().filter(|(of, ended)| *of == image && ended.is_none()).count();
        let children = u32::try_from(children).unwrap_or(u32::MAX);
        let here = Residency { data_bytes: facts.stored_bytes, resident_bytes: facts.stored_bytes, ..Residency::default() };
        Ok(match state.opened.get(&image) {
            None => Residency { is_settled: true, children, ..here },
            Some(opened) => Residency { children, ..self.arriving(opened, here) },
        })
    }

    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError> {
        self.lock().images.get(&image).cloned().ok_or_else(|| unknown_image(&image))
    }

    fn resident_bytes(&self, images: &[ImageId]) -> u64 {
        if self.options.machine_bytes == 0 {
            return 0;
        }
        let state = self.lock();
        let is_base = |id: &ImageId| state.machines.values().any(|(of, _)| of == id);
        state
            .images
            .values()
            .filter(|facts| images.contains(&facts.id) || is_base(&facts.id))
            .map(|facts| facts.own_bytes)
            .sum()
    }

    fn is_in_use(&self, image: ImageId) -> bool {
        self.lock().machines.values().any(|(of, _)| *of == image)
    }

    fn forget(&self, image: ImageId) -> Result<(), EngineError> {
        let mut state = self.lock();
        state.stored.remove(&image);
        state.images.remove(&image).map(|_| ()).ok_or_else(|| unknown_image(&image))
    }

    fn retain(&self, image: ImageId) -> Result<(), EngineError> {
        self.image(image)?;
        self.lock().retained.insert(image);
        Ok(())
    }

    fn release_retained(&self, wanted: &HashSet<ImageId>) {
        let State { images, retained, stored, .. } = &mut *self.lock();
        for id in retained.extract_if(|id| !wanted.contains(id)) {
            images.remove(&id);
            stored.remove(&id);
        }
    }

    fn release_memory(&self, _bytes: u64, _is_urgent: bool) {
        self.release_retained(&HashSet::new());
    }

    fn build(&self, _spec: &BuildSpec, _tenant: &Tenant, _progress: &mut dyn FnMut(Stage)) -> Result<ImageFacts, EngineError> {
        Err(no_guests())
    }

    fn provisional_digest(&self, _image: ImageId) -> Result<Option<Digest>, EngineError> {
        Ok(None)
    }

    fn encode_patch(&self, _image: ImageId, _is_held: &dyn Fn(Digest) -> bool) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(None)
    }

    fn open_patch(&self, _tenant: &Tenant, _patch: &[u8]) -> Result<ImageFacts, EngineError> {
        Err(no_guests())
    }

    fn arrived(&self, _image: ImageId, _groups: usize) -> Option<Vec<u32>> {
        None
    }

    fn close(&self, _image: ImageId) {}

    fn take_unshared(&self) -> Vec<Unshared> {
        Vec::new()
    }

    fn fill(&self, _image: ImageId) -> Result<(), EngineError> {
        Ok(())
    }
}

impl Engine for FakeEngine {
    fn cpu(&self) -> CpuProfile {
        let hardware = ("FakeVendor12".to_owned(), 1, 1);
        let (vendor, family, model) = if self.options.in_software { ("GenuineIntel".to_owned(), 6, 26) } else { hardware };
        CpuProfile { vendor, family, model, cpuid: Digest::of(b"fake"), tsc_khz: 1_000_000 }
    }

    fn host(&self) -> Option<&vm::Host> {
        None
    }

    fn pool(&self) -> Vec<PoolFacts> {
        let mut classes: HashMap<Class, PoolFacts> = HashMap::new();
        for facts in self.lock().images.values() {
            let facts = PoolFacts { class: facts.class, ready: 4, building: 1, wanted: 8, spare_children: 0 };
            classes.insert(facts.class, facts);
        }
        classes.into_values().collect()
    }

    fn stop(&self) {
        let mut state = self.lock();
        state.machines.clear();
        state.stopped = true;
    }
}

fn no_guests() -> EngineError {
    let message = "this engine runs no guests".to_owned();
    EngineError { kind: ErrorKind::Host, message, remedy: "use a node with a real engine".to_owned() }
}

fn unknown_machine(id: &MachineId) -> EngineError {
    error(ErrorKind::UnknownMachine, &format!("no machine {id}"))
}

fn unknown_image(id: &dyn std::fmt::Display) -> EngineError {
    error(ErrorKind::UnknownImage, &format!("no image {id}"))
}

fn error(kind: ErrorKind, message: &str) -> EngineError {
    EngineError {
        kind,
        message: message.to_owned(),
        remedy: "the fake engine simulated this failure; start it with different options".to_owned(),
    }
}
