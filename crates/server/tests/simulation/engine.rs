//! An engine whose guests have one number as their memory. Its images and volumes are in a real store, and reach other hosts
//! if the source's membership permits it. It checks the invariants of machines, volumes and groups as they start.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use control::state::{HandoverStage, ImageKey};
use node::engine::named::SavedImages;
use node::engine::{
    Ended, Engine, EngineError, ErrorKind, ForkOptions, ForkTimes, Forked, Freeze, Guest, Holders, Identify, ImageFacts,
    Images, Machines, OpenSpec, PageOutCause, PoolFacts, Progress, Residency, SpareRequest, Store as NamedImages, Unshared,
    Usage,
};
use node::guest::identity::Identified;
use node::guest::template::{BuildSpec, Stage};
use node::guest_network::{GuestNetwork, Link, Membership, Plug, Rules};
use node::volumes::Volume;
use parking_lot::Mutex;
use serde_json::json;
use store::{Origin, Store, StoreError, StoredImage, Wanted};
use types::volume::{Mode, Mount};
use types::{
    CpuProfile, Digest, DiskSize, EXTENT_LEN, ExtentIndex, FullName, HashPage, Head, ImageId, MachineId, Manifest, MemorySize,
    Name, Tenant,
};
use uuid::Uuid;
use vm::class::{Class, Devices};
use vm::disk::{Base, Disk, Drive, Settings, Space};

use crate::network::host_at;
use crate::observer::Bug;
use crate::scheduler::now;
use crate::world::World;

pub(crate) struct SimulatedEngine {
    world: Arc<World>,
    host: usize,
    pub(crate) store: Arc<Store>,
    saved: SavedImages,
    repairs: Arc<Repairs>,
    images: Mutex<HashMap<ImageId, Arc<StoredImage>>>,
    /// Whether all images count as in use, as they do while background work refers to them.
    pub(crate) are_images_busy: AtomicBool,
    guests: Mutex<BTreeMap<MachineId, SimulatedGuest>>,
    /// Keeps the channel of exits open. Guests never exit by themselves.
    exits: Mutex<Option<Sender<(MachineId, Ended)>>>,
}

struct SimulatedGuest {
    image: ImageId,
    /// Keeps the image's data, as a mapping would.
    base: Arc<StoredImage>,
    memory: u64,
    is_running: bool,
    /// The time of the run from which its vCPUs are stopped.
    lease: Option<Duration>,
    writes: u64,
    /// The volume that it writes to.
    volume: Option<Volume>,
}

impl SimulatedGuest {
    fn runs(&self) -> bool {
        self.is_running && self.lease.is_none_or(|until| now() < until)
    }
}

/// Supplies blobs from the stores of other hosts.
struct Sources<'a> {
    world: &'a World,
    host: usize,
    addresses: &'a [SocketAddr],
}

/// Supplies blobs from the hosts that the cluster names.
struct Repairs {
    world: Arc<World>,
    host: usize,
    holders: OnceLock<Holders>,
}

impl Origin for Sources<'_> {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let reader = self.world.hosts.lock()[self.host].node;
        for source in self.addresses.iter().filter_map(|address| self.world.reach(self.host, host_at(*address))) {
            if source.member.may_read(reader, tenant, image) {
                let hold = source.engine.store.hold(tenant).map_err(|error| error.to_string())?;
                let blobs: Option<Vec<Vec<u8>>> = wanted.iter().map(|wanted| hold.get(wanted.digest).ok().flatten()).collect();
                if let Some(blobs) = blobs {
                    blobs.iter().for_each(|blob| deliver(blob));
                    return Ok(());
                }
            }
        }
        Err("no source that can be reached has the image".to_owned())
    }
}

impl Origin for Repairs {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let addresses = self.holders.get().map(|holders| holders(tenant, image)).unwrap_or_default();
        Sources { world: &self.world, host: self.host, addresses: &addresses }.fetch(tenant, image, wanted, deliver)
    }
}

impl SimulatedEngine {
    pub(crate) fn new(world: &Arc<World>, host: usize, saved: SavedImages) -> Arc<Self> {
        let store = Arc::clone(&saved.store);
        let repairs = Arc::new(Repairs { world: Arc::clone(world), host, holders: OnceLock::new() });
        store.add_origin(Arc::clone(&repairs) as _);
        Arc::new(Self {
            world: Arc::clone(world),
            host,
            saved,
            store,
            repairs,
            images: Mutex::default(),
            are_images_busy: AtomicBool::new(false),
            guests: Mutex::default(),
            exits: Mutex::default(),
        })
    }

    pub(crate) fn machines(&self) -> Vec<MachineId> {
        self.guests.lock().keys().copied().collect()
    }

    pub(crate) fn image_count(&self) -> usize {
        self.images.lock().len()
    }

    /// Returns the memory of a machine whose vCPUs run here.
    pub(crate) fn memory_of(&self, id: MachineId) -> Option<u64> {
        self.guests.lock().get(&id).filter(|guest| guest.runs()).map(|guest| guest.memory)
    }

    /// Has a running guest write a new number to its memory, and flush it to its volume.
    pub(crate) fn write(&self, id: MachineId) -> Option<()> {
        let mut guests = self.guests.lock();
        let guest = guests.get_mut(&id).filter(|guest| guest.runs())?;
        guest.writes += 1;
        guest.memory = self.world.rng.lock().u64(1..);
        self.world.update(id, |machine| machine.write(guest.memory));
        if let Some(volume) = &mut guest.volume {
            let space = Space::new(Settings { directory: "/dev/shm".into(), ..Settings::default() });
            let mut drive = Drive::new(Disk::new(disk_size(), Arc::clone(&volume.base)), space);
            drive.write(0, &guest.memory.to_le_bytes().repeat(512)).unwrap();
            volume.base = volume.store.as_ref()?.commit(drive.disk()).ok()?;
            self.world.volumes.lock().insert(volume.mount.name.clone(), Some(guest.memory));
            self.world.volume_contents.lock().entry(volume.mount.name.clone()).or_default().push((id, guest.memory));
            self.world.event("flush", self.host, format_args!("{} {}", volume.mount.name, guest.memory));
        }
        Some(())
    }

    fn writes_to(&self, name: &Name) -> bool {
        self.guests
            .lock()
            .values()
            .any(|guest| guest.runs() && guest.volume.as_ref().is_some_and(|volume| volume.mount.name == *name))
    }

    fn check_one_place(&self, id: MachineId) {
        let processes = self.world.processes();
        let hosts: Vec<usize> = processes.iter().filter(|of| of.engine.memory_of(id).is_some()).map(|of| of.host).collect();
        if hosts.len() > 1 {
            self.world.violate(format!("machine {id} runs on the hosts {hosts:?}"));
        }
    }

    fn check_members_share_a_host(&self) {
        let mut hosts = BTreeMap::new();
        for process in self.world.processes() {
            let mut members = process.service.machines().members();
            members.retain(|member| process.engine.memory_of(member.forked.id).is_some());
            for join in members.iter().flat_map(|member| &member.terms.networks) {
                if let Some(other) = hosts.insert(join.name.clone(), process.host).filter(|other| *other != process.host) {
                    self.world
                        .violate(format!("members of network {} run on the hosts {other} and {}", join.name, process.host));
                }
            }
        }
    }

    /// Returns whether a machine is being resumed from a standby's save.
    fn is_recovery(&self, id: MachineId, image: Digest) -> bool {
        let state = self.world.process(self.host).state();
        let paused = state.paused.get(&id).filter(|paused| paused.image.digest == image);
        paused.is_some_and(|paused| storage::paused::record_of(paused).unwrap().is_recovered)
    }

    fn add_image(&self, stored: Arc<StoredImage>) -> ImageFacts {
        let id = ImageId::from_uuid(Uuid::now_v7());
        let facts = facts(&self.world, id, &stored);
        self.images.lock().insert(id, stored);
        facts
    }

    fn stored(&self, image: ImageId) -> Result<Arc<StoredImage>, EngineError> {
        let of_guest = || self.guests.lock().values().find(|guest| guest.image == image).map(|guest| Arc::clone(&guest.base));
        let known = self.images.lock().get(&image).cloned();
        known.or_else(of_guest).ok_or_else(|| error(ErrorKind::UnknownImage, image))
    }

    fn with_guest<T>(&self, id: MachineId, work: impl FnOnce(&mut SimulatedGuest) -> T) -> Result<T, EngineError> {
        self.guests.lock().get_mut(&id).map(work).ok_or_else(|| error(ErrorKind::UnknownMachine, id))
    }

    fn start(&self, image: ImageId, id: MachineId) -> Result<Forked, EngineError> {
        let base = self.images.lock().get(&image).cloned().ok_or_else(|| error(ErrorKind::UnknownImage, image))?;
        let memory = number_in(&*base)?;
        let digest = base.digest();
        self.guests
            .lock()
            .insert(id, SimulatedGuest { image, base, memory, is_running: true, lease: None, writes: 0, volume: None });
        self.check_one_place(id);

        let is_recovery = self.is_recovery(id, digest);
        if is_recovery {
            self.world.note_recoveries(&self.world.process(self.host).state());
        }
        self.world.update(id, |machine| {
            if machine.memory != memory && !(is_recovery && machine.earlier[machine.acknowledged..].contains(&memory)) {
                self.world.violate(format!("machine {id} continues from {memory}, but has last written {}", machine.memory));
            }
            if is_recovery && machine.has_ended {
                self.world.violate(format!("machine {id} has returned, although its kill was acknowledged"));
            }

            machine.write(memory);
            (machine.starts, machine.may_be_lost) = (machine.starts + 1, false);
            self.world.end_pause(machine);
        });
        Ok(Forked { id, times: ForkTimes::default() })
    }
}

impl Machines for SimulatedEngine {
    fn connect(&self, machine: MachineId) -> Result<UnixStream, EngineError> {
        self.with_guest(machine, |_| ()).map(|()| self.world.agents.connect())
    }

    fn has_guest_network(&self) -> bool {
        true
    }

    fn make_link(&self, rules: Option<&Rules>, membership: Option<Membership>) -> Result<Plug, EngineError> {
        let address = membership.map_or(Ipv4Addr::UNSPECIFIED, |membership| membership.address);
        let guest = rules.map(|_| json!({ "Routed": 0 }));
        let link = json!({ "guest": guest, "address": address, "prefix": 16, "gateway": address, "in_router": null });
        let descriptor = File::open("/dev/null").unwrap().into();
        Ok(Plug { link: serde_json::from_value(link).unwrap(), descriptor, framing: vm::Framing::Batched })
    }

    fn plug(&self, machine: MachineId, plug: Plug) -> Result<Link, EngineError> {
        self.check_members_share_a_host();
        self.with_guest(machine, |_| plug.link)
    }

    fn set_running(&self, machine: MachineId, is_to_run: bool) -> Result<(), EngineError> {
        // Another writer may have come while this one was stopped.
        let restarts = |guest: &SimulatedGuest| is_to_run && !guest.is_running && guest.lease.is_none_or(|until| now() < until);
        if let Some(volume) = self.with_guest(machine, |guest| guest.volume.clone().filter(|_| restarts(guest)))? {
            self.attach_volume(machine, &volume)?;
        }
        self.with_guest(machine, |guest| guest.is_running = is_to_run)?;
        self.check_one_place(machine);
        self.check_members_share_a_host();
        Ok(())
    }

    fn fork(&self, image: ImageId, ids: &[MachineId], options: ForkOptions<'_>) -> Vec<Result<Forked, EngineError>> {
        let start = |id: &MachineId| {
            let forked = self.start(image, *id)?;
            options.written_volumes.iter().try_for_each(|volume| self.attach_volume(*id, volume).map(drop)).map(|()| forked)
        };
        ids.iter().map(start).collect()
    }

    fn freeze(&self, machine: MachineId, _: Option<api::wire::Egress>) -> Result<(ImageFacts, Freeze), EngineError> {
        let image = new_image(&self.store, self.with_guest(machine, |guest| guest.memory)?, self.world.uuid())?;
        if let Some(Volume { mount, store: Some(store), .. }) = self.with_guest(machine, |guest| guest.volume.clone())? {
            let digest = store.keep().ok_or_else(|| error(ErrorKind::Store, machine))?;
            self.world.frozen_mounts.lock().insert(image.digest(), Mount { mode: Mode::CopyOnWrite, digest, ..mount });
        }
        Ok((self.add_image(image), Freeze::default()))
    }

    fn verify(&self, machine: MachineId) -> Result<u64, EngineError> {
        Err(error(ErrorKind::WrongProof, machine))
    }

    fn kill(&self, machine: MachineId) -> Result<(), EngineError> {
        self.guests.lock().remove(&machine).ok_or_else(|| error(ErrorKind::UnknownMachine, machine))?;
        let is_handed_over = self.world.reach(self.host, self.host).is_some_and(|process| {
            process.state().histories.handovers.values().any(|of| of.machine == machine && of.stage == HandoverStage::Taken)
        });
        let is_elsewhere = self.world.processes().iter().any(|process| process.engine.memory_of(machine).is_some());
        self.world.update(machine, |known| known.may_be_lost |= is_handed_over && !is_elsewhere);
        Ok(())
    }

    fn usage(&self, machine: MachineId) -> Result<Usage, EngineError> {
        self.with_guest(machine, |_| Usage::default())
    }

    fn measure(&self) -> HashMap<MachineId, (u64, Duration)> {
        HashMap::new()
    }

    fn rename_machine(&self, from: MachineId, to: MachineId) -> Result<(), EngineError> {
        let guest = self.guests.lock().remove(&from).ok_or_else(|| error(ErrorKind::UnknownMachine, from))?;
        self.world.update(from, |adopted| adopted.is_killed = true);
        self.world.update(to, |machine| {
            machine.write(guest.memory);
            machine.has_ended = false;
            machine.starts += 1;
            // A lost machine returns with the lifetime of its checkpoint.
            machine.has_lifetime &= !machine.may_be_lost;
        });

        self.guests.lock().insert(to, guest);
        self.check_one_place(to);
        Ok(())
    }

    fn image_of(&self, machine: MachineId) -> Result<ImageFacts, EngineError> {
        Ok(self.add_image(self.with_guest(machine, |guest| Arc::clone(&guest.base))?))
    }

    fn attach_volume(&self, machine: MachineId, volume: &Volume) -> Result<usize, EngineError> {
        let name = &volume.mount.name;
        if let Some(other) = self.world.processes().iter().find(|process| process.engine.writes_to(name)) {
            self.world.violate(format!("volume {name} has writers on the hosts {} and {}", other.host, self.host));
        }
        let content = number_in(&*volume.base)?;
        if let Some(flushed) =
            self.world.volumes.lock().insert(name.clone(), Some(content)).flatten().filter(|of| *of != content)
            && !self.world.is_recovered_version(volume.mount.digest)
        {
            self.world.violate(format!("volume {name} has {content} on host {}, but {flushed} was flushed to it", self.host));
        }
        self.world.volume_contents.lock().entry(name.clone()).or_default().push((machine, content));
        self.with_guest(machine, |guest| guest.volume = Some(volume.clone())).map(|()| 0)
    }

    fn detach_volume(&self, machine: MachineId, _path: &str) -> Result<(), EngineError> {
        self.with_guest(machine, |guest| guest.volume = None)
    }

    fn promote_volume(&self, machine: MachineId, volume: &Volume) -> Result<(), EngineError> {
        self.with_guest(machine, |_| ())?;
        let name = &volume.mount.name;
        let content = number_in(&*volume.base)?;
        let store = volume.store.as_ref().expect("the volume is persistent");
        let committed = store.commit(&Disk::new(disk_size(), Arc::clone(&volume.base)));
        let base = committed.map_err(|cause| error(ErrorKind::Store, cause))?;

        // After the loss of a host, the volume may lack some flushes anyway.
        let is_intact = self.world.volumes.lock().insert(name.clone(), Some(content)).flatten().is_some();
        let contents = self.world.volume_contents.lock().get(name).cloned().unwrap_or_default();
        let mut undone = contents.iter().rev().take_while(|(_, number)| *number != content);
        if is_intact && let Some((other, _)) = undone.find(|(writer, _)| *writer != machine) {
            self.world.violate(format!("the rollback of {machine} has undone what {other} wrote to volume {name}"));
        }

        self.world.event("revert", self.host, format_args!("{name} {content}"));
        self.attach_volume(machine, &Volume { base, ..volume.clone() }).map(drop)
    }

    fn console(&self, machine: MachineId) -> Result<(Vec<u8>, u64), EngineError> {
        self.with_guest(machine, |_| (Vec::new(), 0))
    }

    fn ended(&self) -> Receiver<(MachineId, Ended)> {
        let (sender, receiver) = channel();
        *self.exits.lock() = Some(sender);
        receiver
    }

    fn has_exited(&self, _machine: MachineId) -> bool {
        false
    }

    fn disk_of(&self, _machine: MachineId) -> Option<Disk> {
        None
    }

    fn keep_connection(&self, _machine: MachineId, _stream: UnixStream) {}

    fn guest_network(&self) -> Option<&GuestNetwork> {
        None
    }

    fn interrupt(&self, machine: MachineId) -> Result<(), EngineError> {
        self.set_running(machine, false)
    }

    fn set_lease(&self, machine: MachineId, until: Option<tokio::time::Instant>) -> Result<(), EngineError> {
        // The owner's clock is slower than the standby's.
        let percent = if self.world.bug == Some(Bug::PromotesEarly) { 300 } else { 105 };
        let left = until.map(|until| until.saturating_duration_since(tokio::time::Instant::now()) * percent / 100);
        self.with_guest(machine, |guest| guest.lease = left.map(|left| now() + left))?;
        self.check_one_place(machine);
        Ok(())
    }

    fn progress(&self, machine: MachineId) -> Option<Progress> {
        self.with_guest(machine, |guest| Progress { changes: guest.writes, cpu: Duration::ZERO }).ok()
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
    fn probe(&self, _machine: MachineId, _commands: &[vm::probe::Command]) -> Result<Vec<node::engine::Probed>, EngineError> {
        Err(unsupported())
    }

    fn cpu_time(&self, _machine: MachineId) -> Option<Duration> {
        None
    }

    fn page_out(&self, _machine: MachineId, _cause: PageOutCause) -> Result<u64, EngineError> {
        Ok(0)
    }

    fn page_out_room_bytes(&self) -> u64 {
        0
    }

    fn changed_bytes(&self, _machine: MachineId) -> u64 {
        0
    }

    fn written_bytes(&self, _machine: MachineId) -> u64 {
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
}

impl Images for SimulatedEngine {
    fn prepare(&self, _guest: Guest, _class: Class, tenant: &Tenant) -> Result<ImageFacts, EngineError> {
        Err(error(ErrorKind::Host, tenant))
    }

    fn build(&self, _: &BuildSpec, _: &Tenant, _: &mut dyn FnMut(Stage)) -> Result<ImageFacts, EngineError> {
        Ok(self.add_image(new_image(&self.store, 0, self.world.uuid())?))
    }

    fn open(&self, spec: &OpenSpec) -> Result<ImageFacts, EngineError> {
        let known = self
            .images
            .lock()
            .iter()
            .find(|(_, image)| image.digest() == spec.image)
            .map(|(id, of)| facts(&self.world, *id, of));
        known.map_or_else(|| Ok(self.add_image(self.fetch(spec)?)), Ok)
    }

    fn digest(&self, image: ImageId) -> Result<Digest, EngineError> {
        Ok(self.stored(image)?.digest())
    }

    fn residency(&self, image: ImageId) -> Result<Residency, EngineError> {
        let bytes = facts(&self.world, image, &*self.stored(image)?).stored_bytes;
        Ok(Residency { is_settled: true, data_bytes: bytes, resident_bytes: bytes, ..Residency::default() })
    }

    fn image(&self, image: ImageId) -> Result<ImageFacts, EngineError> {
        self.images
            .lock()
            .get(&image)
            .map(|stored| facts(&self.world, image, stored))
            .ok_or_else(|| error(ErrorKind::UnknownImage, image))
    }

    fn resident_bytes(&self, _images: &[ImageId]) -> u64 {
        0
    }

    fn is_in_use(&self, image: ImageId) -> bool {
        self.are_images_busy.load(Ordering::Relaxed) || self.guests.lock().values().any(|guest| guest.image == image)
    }

    fn forget(&self, image: ImageId) -> Result<(), EngineError> {
        self.images.lock().remove(&image).map(drop).ok_or_else(|| error(ErrorKind::UnknownImage, image))
    }

    fn provisional_digest(&self, _image: ImageId) -> Result<Option<Digest>, EngineError> {
        Ok(None)
    }

    fn encode_patch(&self, _image: ImageId, _is_held: &dyn Fn(Digest) -> bool) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(None)
    }

    fn open_patch(&self, _tenant: &Tenant, _patch: &[u8]) -> Result<ImageFacts, EngineError> {
        Err(unsupported())
    }

    fn arrived(&self, _image: ImageId, _groups: usize) -> Option<Vec<u32>> {
        None
    }

    fn release_memory(&self, _bytes: u64, _is_urgent: bool) {}

    fn retain(&self, image: ImageId) -> Result<(), EngineError> {
        self.forget(image)
    }

    fn release_retained(&self, _wanted: &HashSet<ImageId>) {}

    fn close(&self, _image: ImageId) {}

    fn take_unshared(&self) -> Vec<Unshared> {
        Vec::new()
    }

    fn fill(&self, _image: ImageId) -> Result<(), EngineError> {
        Ok(())
    }
}

impl NamedImages for SimulatedEngine {
    fn save(&self, image: ImageId, name: &FullName, _progress: &mut dyn FnMut(u64, u64)) -> Result<ImageFacts, EngineError> {
        let stored = self.stored(image)?;
        stored.save_as(name)?;
        Ok(facts(&self.world, image, &stored))
    }

    fn load(&self, stored: &StoredImage, _name: &FullName) -> Result<ImageFacts, EngineError> {
        Ok(self.add_image(stored.reopen()))
    }

    fn saved(&self) -> &SavedImages {
        &self.saved
    }

    fn fetch(&self, spec: &OpenSpec) -> Result<Arc<StoredImage>, EngineError> {
        let sources = Sources { world: &self.world, host: self.host, addresses: &spec.holders };
        let fetched = self.store.hold(&spec.tenant).and_then(|hold| StoredImage::fetch(hold, spec.image, Some(&sources)));
        let complete = fetched.and_then(|image| image.fetch_missing(Some(&sources), &mut |_, _| true).map(|_| image));
        complete.map_err(|cause| match EngineError::from(cause) {
            full @ EngineError { kind: ErrorKind::StoreFull, .. } => full,
            other => EngineError { kind: ErrorKind::Unreachable, ..other },
        })
    }

    fn import_volume(&self, tenant: &Tenant, _file: &File) -> Result<(Digest, DiskSize, u64), EngineError> {
        let content = new_image(&self.store, 0, self.world.uuid())?;
        let (digest, data_bytes) = self.saved.volumes.save(tenant, disk_size(), vec![Base::page(&*content, 0).unwrap()])?;
        Ok((digest, disk_size(), data_bytes))
    }

    fn set_holders(&self, holders: Holders) {
        self.repairs.holders.get_or_init(|| holders);
    }

    fn check_runnable(&self, _head: &Head, _name: &FullName) -> Result<(), EngineError> {
        Ok(())
    }

    fn make_resident(&self, _image: ImageId, _room_bytes: u64) -> Result<(), EngineError> {
        Ok(())
    }

    fn used_volumes(&self) -> Result<BTreeSet<ImageKey>, EngineError> {
        Ok(self.saved().volumes.used(Vec::new())?)
    }
}

impl Engine for SimulatedEngine {
    fn cpu(&self) -> CpuProfile {
        cpu()
    }

    fn host(&self) -> Option<&vm::Host> {
        None
    }

    fn pool(&self) -> Vec<PoolFacts> {
        Vec::new()
    }

    fn stop(&self) {
        self.guests.lock().clear();
    }
}

/// Stores an image without a name. `nonce` makes it differ from all others, as the rest of a guest's memory would.
pub(crate) fn new_image(store: &Arc<Store>, number: u64, nonce: Uuid) -> Result<Arc<StoredImage>, StoreError> {
    let mut extent = vec![0; EXTENT_LEN];
    extent[..8].copy_from_slice(&number.to_le_bytes());
    extent[EXTENT_LEN - 16..].copy_from_slice(nonce.as_bytes());
    let mut digests = vec![Digest::ZERO_CONTENT; disk_size().extent_count() as usize];
    digests[0] = Digest::of(&extent);
    let hold = store.hold(&Tenant::default())?;
    hold.put(digests[0], &extent)?;
    let page = HashPage::new(digests);
    StoredImage::create(hold, &Manifest::new(Head::of_volume(disk_size(), vec![page.digest()]), vec![vec![page]]).unwrap())
}

fn unsupported() -> EngineError {
    error(ErrorKind::Host, "the simulation lacks this feature")
}

fn number_in(image: &dyn Base) -> Result<u64, EngineError> {
    let extent = image.read(ExtentIndex(0)).map_err(|cause| error(ErrorKind::Store, cause))?;
    Ok(u64::from_le_bytes(*extent.expect("the first extent has data").first_chunk().unwrap()))
}

fn disk_size() -> DiskSize {
    DiskSize::from_bytes(16 << 20).unwrap()
}

pub(crate) fn memory_size() -> MemorySize {
    MemorySize::from_bytes(64 << 20).unwrap()
}

fn cpu() -> CpuProfile {
    CpuProfile { vendor: "GenuineIntel".into(), family: 6, model: 26, cpuid: Digest::of(b""), tsc_khz: 1_000_000 }
}

fn facts(world: &World, id: ImageId, stored: &StoredImage) -> ImageFacts {
    let devices = Devices::Linux { disk: Some(disk_size()), network: true, balloon: false, volumes: true };
    let bytes = types::EXTENT_SIZE;
    ImageFacts {
        id,
        digest: Some(stored.digest()),
        tenant: stored.tenant().clone(),
        class: Class::with_devices(memory_size(), 1, devices).unwrap(),
        depth: 0,
        is_patch: false,
        own_bytes: bytes,
        stored_bytes: bytes,
        ram_bytes: bytes,
        verifiable: false,
        cpu: cpu(),
        egress: None,
        volumes: Vec::from_iter(world.frozen_mounts.lock().get(&stored.digest()).cloned()),
    }
}

fn error(kind: ErrorKind, about: impl std::fmt::Display) -> EngineError {
    EngineError { message: format!("{kind:?}: {about}"), kind, remedy: String::new() }
}
