//! The registry of this node's images, running machines and recently ended machines.
//!
//! ```text
//!  starting ──▶ live ──▶ claimed ──▶ exited      the newest 10,000 exited ones are remembered
//!     └────────▶ forgotten (the fork failed)
//! ```
//!
//! These are the states of a machine's worker; operations on a live machine follow its [lifecycle](crate::lifecycle). *Starting*
//! records an exit that the engine reports before the machine's fork has returned. Only one caller can claim a machine, so it is
//! killed or reaped only once.

mod accounts;
mod entries;
mod guard;
mod lifetimes;
mod rename;
mod series;
mod steps;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use api::wire::ClusterEvent;
use parking_lot::{Mutex, MutexGuard};
use types::{Digest, FullName, ImageId, MachineId, Reason, Tenant};
use uuid::Uuid;

use super::engine::{Ended, ImageFacts};
use super::error::NodeError;
use super::events::EventLog;
use super::guest::identity::Readiness;
use super::lifecycle::{InvalidTransition, Step, transition};
use super::published::Published;
pub use accounts::{Metered, Totals, visible_labels};
use api::ShortId;
pub use entries::{Exit, Image, Machine, Origin, Start};
pub use guard::MachineGuard;
pub(crate) use lifetimes::EXPIRED;
pub(crate) use series::Series;

/// Maximum number of ended machines that are remembered.
pub const ENDED_MAX: usize = 10_000;

/// All machines and images, behind one lock that is never held across an engine call.
#[derive(Debug, Default)]
pub struct Registry {
    inner: Mutex<Inner>,
    locks: guard::Locks,
    events: EventLog,
}

#[derive(Debug, Default)]
struct Inner {
    // Ordered by ID, and therefore by age, since IDs begin with a timestamp.
    machines: BTreeMap<MachineId, Machine>,
    images: BTreeMap<ImageId, Image>,
    /// The images of each series, by the ID of their state. They may have been removed from `images`.
    series: BTreeMap<Series, BTreeMap<Uuid, ImageId>>,
    starting: HashMap<MachineId, Option<Ended>>,
    ended: VecDeque<MachineId>,
    running: usize,
    /// Sum of [`Machine::claim_bytes`] of running machines that are not tasks of jobs.
    claimed_bytes: u64,
    /// Number of vCPUs of those machines.
    vcpus: u64,
    /// Number of running machines that are job tasks.
    tasks: usize,
    /// No running machine's lifetime expires before this time.
    next_end: Option<Instant>,
    /// Machines whose lifetime has expired and that are to be paused.
    to_pause: Vec<MachineId>,
    accounts: accounts::Accounts,
}

/// Numbers of machines and images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Running machines.
    pub running: usize,
    /// Ended machines that are still remembered.
    pub ended: usize,
    /// Images in memory.
    pub images: usize,
}

impl Registry {
    /// Waits until no other operation may change a machine.
    pub async fn guard(&self, id: MachineId) -> MachineGuard {
        self.locks.acquire(id).await
    }

    /// Returns whether an operation holds a machine's lock or waits for it.
    pub(crate) fn is_locked(&self, id: MachineId) -> bool {
        self.locks.is_in_use(id)
    }

    /// Marks machines as about to be forked.
    pub fn starting(&self, ids: &[MachineId]) {
        self.lock().starting.extend(ids.iter().map(|id| (*id, None)));
    }

    /// Clears the starting mark after the fork has returned. Machines that did not start are forgotten.
    pub fn finish_starting(&self, ids: &[MachineId]) {
        let mut inner = self.lock();
        ids.iter().for_each(|id| drop(inner.starting.remove(id)));
    }

    /// Registers a running machine. If the engine has already reported that the machine exited, returns the exit reason.
    #[must_use]
    pub fn started(&self, machine: Machine) -> Option<Ended> {
        let mut inner = self.lock();
        let id = machine.forked.id;
        if machine.purpose.is_task() {
            inner.tasks += 1;
        } else {
            inner.claimed_bytes += machine.claim_bytes;
            inner.vcpus += u64::from(machine.class.vcpu_count());
        }
        inner.expect_end(machine.ends);
        inner.accounts.open(&machine);
        inner.machines.insert(id, machine);
        inner.running += 1;
        inner.starting.remove(&id).flatten()
    }

    /// Handles the engine's report that machine `id` exited on its own. Returns whether the caller must reap the machine.
    /// Returns `false` if the machine is being killed or is still starting; in the latter case, [`Registry::started`] later
    /// returns the exit reason.
    #[must_use]
    pub fn report_exit(&self, id: MachineId, ended: &Ended) -> bool {
        let mut inner = self.lock();
        if let Some(early) = inner.starting.get_mut(&id) {
            *early = Some(ended.clone());
            return false;
        }
        inner.claim(id, Some(ended)).is_some()
    }

    /// Claims a running machine, which gives the caller the exclusive right and the duty to kill or reap it.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown, has ended, is already claimed or is taking the ID of another.
    pub fn claim(&self, id: MachineId) -> Result<MachineId, NodeError> {
        self.lock().claimable(id)?.is_claimed = true;
        Ok(id)
    }

    /// Like [`Registry::claim`], for a caller that is going to record this end.
    pub(crate) fn claim_for(&self, id: MachineId, end: &Ended) -> Result<MachineId, NodeError> {
        let mut inner = self.lock();
        inner.claimable(id)?;
        Ok(inner.claim(id, Some(end)).expect("the machine is live"))
    }

    /// Like [`Registry::claim`], for a client's request. Clients take "has ended" for a success, so a machine that is only
    /// leaving its worker gets another error.
    pub(crate) fn claim_on_request(&self, id: MachineId) -> Result<MachineId, NodeError> {
        let mut inner = self.lock();
        if let Some(machine) = inner.machines.get(&id).filter(|machine| machine.is_leaving()) {
            return Err(InvalidTransition { state: machine.lifecycle, step: Step::End }.into());
        }

        let machine = inner.claimable(id)?;
        machine.is_claimed = true;
        machine.is_killed_on_request = true;
        Ok(id)
    }

    /// Like [`Registry::claim`], for all running machines.
    #[must_use]
    pub fn claim_all(&self) -> Vec<MachineId> {
        let mut inner = self.lock();
        let ids: Vec<MachineId> = inner.machines.keys().copied().collect();
        ids.into_iter().filter_map(|id| inner.claim(id, None)).collect()
    }

    /// Undoes [`Registry::claim`], so that the machine counts as running again. Does nothing if the machine has ended.
    pub fn release_claim(&self, id: MachineId) {
        let mut inner = self.lock();
        if let Some(machine) = inner.machines.get_mut(&id)
            && machine.is_claimed
        {
            machine.is_claimed = false;
            machine.claimed_end = None;
            machine.is_killed_on_request = false;
            let ends = machine.ends;
            inner.expect_end(ends);
        }
    }

    /// Records that a claimed machine has ended.
    pub fn ended(&self, id: MachineId, ended: Ended, console: Arc<[u8]>, console_dropped_bytes: u64) {
        let inner = &mut *self.lock();
        let Some(machine) = inner.machines.get_mut(&id) else { return };
        debug_assert!(machine.is_claimed, "{id} was not claimed");
        let Ok(lifecycle) = transition(machine.lifecycle, Step::End) else { return };
        if inner.accounts.close(machine) {
            let (reason, message) = (Some(ended.reason.code().to_owned()), Some(format!("{:.500}", ended.detail)));
            self.events.record(ClusterEvent { reason, message, ..accounts::event("machine.ended", lifecycle, machine) });
        }
        machine.lifecycle = lifecycle;
        machine.is_claimed = false;
        machine.claimed_end = None;
        machine.exit = Some(Exit { ended, at: identity::clock::wall(), console, console_dropped_bytes });
        machine.published = Arc::default();
        let claim_bytes = machine.claim_bytes;
        let vcpus = machine.class.vcpu_count();
        let is_task = machine.purpose.is_task();
        inner.running -= 1;
        if is_task {
            inner.tasks -= 1;
        } else {
            inner.claimed_bytes -= claim_bytes;
            inner.vcpus -= u64::from(vcpus);
        }
        inner.ended.push_back(id);
        if inner.ended.len() > ENDED_MAX
            && let Some(oldest) = inner.ended.pop_front()
        {
            inner.machines.remove(&oldest);
        }
    }

    /// Records that a machine has received its identity.
    pub fn ready(&self, id: MachineId, readiness: Readiness) {
        if let Some(machine) = self.lock().machines.get_mut(&id) {
            machine.readiness = Some(Arc::new(readiness));
        }
    }

    /// Records the ports that a machine's fork has published.
    pub(crate) fn published(&self, id: MachineId, published: Arc<[Published]>) -> Result<(), NodeError> {
        self.lock().live(id)?.published = published;
        Ok(())
    }

    /// Records the job task that a machine runs, and reports its start.
    pub fn runs_task(&self, id: MachineId, job: Uuid, task: u32) {
        if let Some(machine) = self.lock().machines.get_mut(&id) {
            machine.task = Some((job, task));
        }
        self.announce(id, "machine.started");
    }

    /// Records the number of memory pages that a machine's guest has verified against its image.
    pub fn verified(&self, id: MachineId, pages: u64) {
        if let Some(machine) = self.lock().machines.get_mut(&id) {
            machine.verified_pages = Some(pages);
        }
    }

    /// Resolves a machine's ID or ID suffix, optionally within one tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the ID is unknown or ambiguous.
    pub fn machine_id(&self, given: &str, tenant: Option<&Tenant>) -> Result<MachineId, NodeError> {
        self.lock().machine_of(given, tenant)
    }

    /// Returns a running or ended machine.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown.
    pub fn machine(&self, id: MachineId) -> Result<Machine, NodeError> {
        self.lock().machines.get(&id).cloned().ok_or_else(|| unknown(id))
    }

    /// Returns a running machine.
    ///
    /// # Errors
    /// [`NodeError`] if the machine is unknown or has ended.
    pub fn running_machine(&self, id: MachineId) -> Result<Machine, NodeError> {
        self.lock().live(id).cloned()
    }

    /// Returns all machines, oldest first.
    #[must_use]
    pub fn machines(&self) -> Vec<Machine> {
        self.lock().machines.values().cloned().collect()
    }

    /// Returns what `read` makes of each machine, oldest first, without copying the machines.
    pub(crate) fn select<T>(&self, read: impl Fn(&Machine) -> Option<T>) -> Vec<T> {
        self.lock().machines.values().filter_map(read).collect()
    }

    /// Returns the running and ended machines that have a name.
    #[must_use]
    pub fn named(&self, name: &FullName) -> Vec<Machine> {
        let has_name = |machine: &&Machine| machine.name.as_ref() == Some(&name.name) && machine.tenant == name.tenant;
        self.lock().machines.values().filter(has_name).cloned().collect()
    }

    /// Returns the machines with private addresses that run, or are just leaving their workers.
    #[must_use]
    pub(crate) fn members(&self) -> Vec<Machine> {
        let is_member = |machine: &&Machine| machine.private_address.is_some() && (machine.is_live() || machine.is_leaving());
        self.lock().machines.values().filter(is_member).cloned().collect()
    }

    /// Reads a machine's entry without copying it.
    pub(crate) fn inspect<T>(&self, id: MachineId, read: impl FnOnce(&Machine) -> T) -> Option<T> {
        self.lock().machines.get(&id).map(read)
    }

    /// Returns a running machine that `is_wanted` accepts.
    #[must_use]
    pub(crate) fn running_where(&self, is_wanted: impl Fn(&Machine) -> bool) -> Option<Machine> {
        self.lock().machines.values().find(|machine| machine.is_live() && is_wanted(machine)).cloned()
    }

    /// Registers an image, unless it is already registered. Returns the registered one.
    pub fn add_image(&self, image: Image) -> Image {
        self.lock().images.entry(image.facts.id).or_insert(image).clone()
    }

    /// Records an image's digest.
    pub fn hashed_image(&self, id: ImageId, digest: Digest) {
        if let Some(image) = self.lock().images.get_mut(&id) {
            image.facts.digest = Some(digest);
        }
    }

    /// Records the provisional digest by which an image was offered to another node.
    pub fn offered_image(&self, id: ImageId, provisional_digest: Digest) {
        if let Some(image) = self.lock().images.get_mut(&id) {
            image.provisional_digest = Some(provisional_digest);
        }
    }

    /// Records that an image was saved under a name.
    pub fn saved_image(&self, facts: ImageFacts, name: FullName) {
        if let Some(image) = self.lock().images.get_mut(&facts.id) {
            image.facts = facts;
            (image.name, image.inheritance) = (Some(name), None);
        }
    }

    /// Unregisters an image.
    pub fn remove_image(&self, id: ImageId) {
        self.lock().images.remove(&id);
    }

    /// Clears this store name from the images that have it, after the saved file was deleted.
    pub fn remove_name(&self, name: &FullName) {
        for image in self.lock().images.values_mut().filter(|image| image.name.as_ref() == Some(name)) {
            image.name = None;
        }
    }

    /// Returns an image by its ID, ID suffix or digest. Among images with the same digest, returns the oldest.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn image(&self, given: &str) -> Result<Image, NodeError> {
        self.image_among(given, None)
    }

    /// Like [`Registry::image`], but prefers an image of this tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn image_for(&self, given: &str, tenant: Option<&Tenant>) -> Result<Image, NodeError> {
        self.image_among(given, tenant).or_else(|_| self.image(given))
    }

    /// Like [`Registry::image`], optionally within one tenant.
    ///
    /// # Errors
    /// [`NodeError`] if the image is unknown or the ID is ambiguous.
    pub fn image_among(&self, given: &str, tenant: Option<&Tenant>) -> Result<Image, NodeError> {
        let inner = self.lock();
        Ok(inner.images[&inner.image_of(given, tenant)?].clone())
    }

    /// Returns all images, oldest first.
    #[must_use]
    pub fn images(&self) -> Vec<Image> {
        self.lock().images.values().cloned().collect()
    }

    /// Returns the images that `is_wanted` accepts, oldest first. A node may have thousands, so the others are not copied.
    #[must_use]
    pub(crate) fn images_where(&self, is_wanted: impl Fn(&Image) -> bool) -> Vec<Image> {
        self.lock().images.values().filter(|image| is_wanted(image)).cloned().collect()
    }

    /// Returns the IDs of the images that `is_wanted` accepts, oldest first.
    pub(crate) fn image_ids(&self, is_wanted: impl Fn(&Image) -> bool) -> Vec<ImageId> {
        self.lock().images.values().filter(|image| is_wanted(image)).map(|image| image.facts.id).collect()
    }

    /// Returns the number of running machines that are not job tasks, their vCPUs, and the bytes of memory reserved for them.
    #[must_use]
    pub fn taken(&self) -> (u64, u64, u64) {
        let inner = self.lock();
        ((inner.running - inner.tasks) as u64, inner.vcpus, inner.claimed_bytes)
    }

    /// Returns each running machine's ID, [`Machine::claim_bytes`] and whether it runs a task.
    #[must_use]
    pub fn claims(&self) -> Vec<(MachineId, u64, bool)> {
        let inner = self.lock();
        let running = inner.machines.values().filter(|machine| machine.is_live());
        running.map(|machine| (machine.forked.id, machine.claim_bytes, machine.purpose.is_task())).collect()
    }

    /// Removes the machines that have a memory limit from a set, and returns the vCPUs of the others.
    pub(crate) fn retain_unlimited(&self, ids: &mut HashSet<MachineId>) -> u64 {
        let inner = self.lock();
        ids.retain(|id| inner.machines.get(id).is_some_and(|machine| machine.limit_bytes.is_none()));
        ids.iter().map(|id| u64::from(inner.machines[id].class.vcpu_count())).sum()
    }

    /// Returns the number of running machines per image, omitting images without any.
    #[must_use]
    pub fn running_by_image(&self) -> HashMap<ImageId, u64> {
        let mut counts = HashMap::new();
        for machine in self.lock().machines.values().filter(|machine| machine.is_live()) {
            *counts.entry(machine.image).or_default() += 1;
        }
        counts
    }

    /// Returns the numbers of machines and images.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let inner = self.lock();
        Counts { running: inner.running, ended: inner.ended.len(), images: inner.images.len() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No update can panic halfway, so the state stays consistent after a panic.
        self.inner.lock()
    }
}

impl Inner {
    fn live(&mut self, id: MachineId) -> Result<&mut Machine, NodeError> {
        if self.machines.get(&id).is_some_and(|machine| !machine.is_live()) {
            return Err(self.ended_error(id));
        }
        self.machines.get_mut(&id).ok_or_else(|| unknown(id))
    }

    fn claimable(&mut self, id: MachineId) -> Result<&mut Machine, NodeError> {
        let machine = self.live(id)?;
        if machine.is_successor {
            return Err(InvalidTransition { state: machine.lifecycle, step: Step::End }.into());
        }
        Ok(machine)
    }

    fn machine_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<MachineId, NodeError> {
        let is_of = |machine: &Machine| tenant.is_none_or(|tenant| machine.tenant == *tenant);
        let id = resolve(given, &self.machines, is_of, MachineId::as_uuid, MachineId::from_uuid)?;
        id.ok_or_else(|| NodeError::UnknownMachine { id: given.to_owned() })
    }

    fn image_of(&self, given: &str, tenant: Option<&Tenant>) -> Result<ImageId, NodeError> {
        let is_of = |image: &Image| tenant.is_none_or(|tenant| image.facts.tenant == *tenant);
        let id = match given.parse::<Digest>() {
            Ok(digest) => {
                let mut images = self.images.values().filter(|image| is_of(image));
                images
                    .find(|image| image.facts.digest == Some(digest) || image.provisional_digest == Some(digest))
                    .map(|image| image.facts.id)
            }
            Err(_) => resolve(given, &self.images, is_of, ImageId::as_uuid, ImageId::from_uuid)?,
        };
        id.ok_or_else(|| NodeError::UnknownImage { id: given.to_owned() })
    }

    fn expect_end(&mut self, ends: Option<Instant>) {
        self.next_end = [self.next_end, ends].into_iter().flatten().min();
    }

    fn claim(&mut self, id: MachineId, end: Option<&Ended>) -> Option<MachineId> {
        let machine = self.machines.get_mut(&id).filter(|machine| machine.is_live())?;
        machine.is_claimed = true;
        machine.claimed_end = end.cloned().map(Arc::new);
        Some(id)
    }

    fn ended_error(&self, id: MachineId) -> NodeError {
        let machine = self.machines.get(&id);
        let recorded = machine.and_then(|machine| machine.exit.as_ref()).map(|exit| &exit.ended);
        let (reason, detail) = match recorded.or_else(|| machine?.claimed_end.as_deref()) {
            Some(ended) => (ended.reason, ended.detail.clone()),
            None => (Reason::Killed, "it is being stopped right now".to_owned()),
        };
        NodeError::Ended { id: id.to_string(), reason, detail }
    }
}

fn unknown(id: MachineId) -> NodeError {
    NodeError::UnknownMachine { id: id.to_string() }
}

/// Resolves `given` to a key of `map` that is visible to the caller. A full ID is looked up; a suffix needs a scan.
fn resolve<K: Copy + Ord, V>(
    given: &str,
    map: &BTreeMap<K, V>,
    is_visible: impl Fn(&V) -> bool,
    uuid: fn(&K) -> &Uuid,
    key: fn(Uuid) -> K,
) -> Result<Option<K>, NodeError> {
    /// Maximum number of candidates listed for an ambiguous ID.
    const LISTED_MAX: usize = 8;
    let short = ShortId::parse(given)?;
    if let Some(full) = short.full() {
        return Ok(Some(key(full)).filter(|key| map.get(key).is_some_and(&is_visible)));
    }
    let visible = map.iter().filter(|(key, value)| short.matches(uuid(key)) && is_visible(value));
    let candidates: Vec<K> = visible.map(|(key, _)| *key).take(LISTED_MAX).collect();
    match candidates.as_slice() {
        [] => Ok(None),
        [key] => Ok(Some(*key)),
        several => Err(NodeError::Ambiguous {
            given: given.to_owned(),
            candidates: several.iter().map(|key| uuid(key).to_string()).collect(),
        }),
    }
}

#[cfg(test)]
mod tests;
