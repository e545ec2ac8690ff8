//! Drives the fetch of one image: executes the commands of its [`Transfer`] state machine, and feeds the results back into that
//! state machine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pages::transfer::{Command, Config, ExtentId, Region, RequestId, SourceId, Transfer, Waiter};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use types::{EXTENT_SIZE, ExtentIndex, Guard, Reason};
use vm::host_image::SettleError;
use vm::image::Image;
use vm::{HostImage, Watched};

use super::super::metrics::{self, FaultStages};
use super::super::offer::About;
use super::base::Base;
use super::hints::{ReportedHints, Touched};
use super::source::Source;
use super::tasks::Tasks;
use super::waiters::{Waiters, Waiting};
use super::{Key, Opened, Progress, Shared};

/// Delay before retrying to finalize (settle) a fully fetched image, after an attempt failed for lack of resources.
const SETTLE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of sources. Bounded because any user who may fork on this node can add holders.
pub(super) const SOURCES_MAX: usize = 32;

/// The state of fetching one image from other nodes.
pub(super) struct Fetch {
    pub(super) key: Key,
    pub(super) host_image: Arc<HostImage>,
    pub(super) image: Arc<Image>,
    pub(super) shared: Rc<Shared>,
    pub(super) state: RefCell<State>,
    /// Wakes the timer task when the next timeout may have moved to an earlier time.
    timer: Notify,
    /// Notified when a hash page arrives or a source becomes usable.
    pub(super) learned: Notify,
    pub(super) reported: ReportedHints,
    /// The source that sent the head.
    pub(super) head_source: Cell<Option<SourceId>>,
    about: About,
    opened_at: Duration,
    /// Whether all RAM of a stored image is being read.
    pub(super) is_filling: Cell<bool>,
    was_lost: Cell<bool>,
    pub(super) pressure: MemoryPressure,
    pub(super) tasks: Tasks,
}

pub(super) struct State {
    pub(super) transfer: Transfer,
    pub(super) sources: BTreeMap<SourceId, Source>,
    pub(super) waiters: Waiters,
    pub(super) requests: HashMap<RequestId, AbortHandle>,
    pub(super) touched: Touched,
    /// Extents that can be copied from another local image. Each maps to that image, and to the region and extent index there.
    pub(super) elsewhere: HashMap<ExtentId, (Arc<Image>, usize, ExtentIndex)>,
    /// A complete local copy of the image, which can also supply evicted extents.
    pub(super) copy: Weak<Image>,
    pub(super) base: Base,
    /// Extents that have been written to the image's memory, oldest first. Eviction takes them in this order.
    pub(super) published: VecDeque<ExtentId>,
    /// Page faults that are in progress.
    pub(super) pending_faults: HashMap<ExtentId, PendingFault>,
    pub(super) wire_bytes: u64,
    /// Extents that are being read from the store on demand, with their waiters.
    pub(super) loading: HashMap<ExtentId, Vec<Waiter>>,
    /// The last failure to keep a fetched extent of the disk.
    pub(super) store_error: Option<String>,
    /// The last failure to read an extent of a stored image.
    pub(super) load_error: Option<String>,
}

/// A page fault in progress, with the durations of its completed stages.
pub(super) struct PendingFault {
    pub(super) stages: FaultStages,
    /// End time of the last completed stage.
    pub(super) since: Duration,
    pub(super) was_sent: bool,
}

/// The memory pressure that a fetch has observed.
#[derive(Default)]
pub(super) struct MemoryPressure {
    /// Whether streaming was stopped for lack of memory.
    pub(super) is_short: Cell<bool>,
    /// Time at which the host last had no memory for a page.
    pub(super) short_since: Cell<Option<Duration>>,
    /// Time at which a child was last killed to free memory.
    pub(super) killed_at: Cell<Option<Duration>>,
    /// Time at which eviction last found nothing to evict.
    pub(super) found_none: Cell<Option<Duration>>,
}

impl Fetch {
    pub(super) fn new(
        shared: &Rc<Shared>,
        key: Key,
        (host_image, image): (Arc<HostImage>, Arc<Image>),
        about: About,
    ) -> Rc<Self> {
        let regions: Vec<Region> = host_image
            .head()
            .regions
            .iter()
            .enumerate()
            .map(|(number, region)| {
                let absent = host_image.data_extents(number).collect();
                Region { extents: region.map.extent_count(), absent }
            })
            .collect();
        let deadline = if Guard::MissingPages.stands() { shared.settings.deadline } else { Duration::from_secs(1) };
        let usual = Config::with_deadline(deadline);
        let config = Config { burst_window_bytes: usual.burst_window_bytes.min(shared.receive_buffer_bytes), ..usual };
        let seed = u64::from_le_bytes(key.1.as_bytes()[..8].try_into().expect("a digest has 32 bytes"));
        let transfer = Transfer::new(config, &regions, seed).expect("the default config is valid with any deadline");
        let state = State {
            transfer,
            sources: BTreeMap::new(),
            waiters: Waiters::default(),
            requests: HashMap::new(),
            touched: Touched::default(),
            elsewhere: HashMap::new(),
            copy: Weak::new(),
            base: Base::None,
            published: VecDeque::new(),
            pending_faults: HashMap::new(),
            wire_bytes: 0,
            loading: HashMap::new(),
            store_error: None,
            load_error: None,
        };
        let fetch = Rc::new(Self {
            tasks: Tasks::of(&host_image),
            key,
            host_image,
            image,
            shared: Rc::clone(shared),
            state: RefCell::new(state),
            timer: Notify::new(),
            learned: Notify::new(),
            reported: ReportedHints::default(),
            head_source: Cell::new(None),
            about,
            opened_at: shared.now(),
            is_filling: Cell::new(false),
            was_lost: Cell::new(false),
            pressure: MemoryPressure::default(),
        });
        shared.all.borrow_mut().retain(|other| other.strong_count() > 0);
        shared.all.borrow_mut().push(Rc::downgrade(&fetch));
        shared.open.lock().retain(|other| other.strong_count() > 0);
        shared.open.lock().push(Arc::downgrade(&fetch.host_image));
        let this = Rc::clone(&fetch);
        fetch.tasks.spawn(async move { this.run_timers().await });
        fetch
    }

    pub(super) fn opened(&self) -> Opened {
        Opened { image: Arc::clone(&self.image), about: self.about.clone() }
    }

    /// Returns whether children can still be forked from the image.
    pub(super) fn is_good(&self) -> bool {
        self.host_image.failed().is_none()
    }

    pub(super) fn add_holders(self: &Rc<Self>, holders: &[SocketAddr]) {
        for address in holders {
            let is_known = self.state.borrow().sources.values().any(|source| source.link.address() == *address);
            let count = self.state.borrow().sources.len();
            if !is_known && count < SOURCES_MAX && !self.host_image.is_settled() && self.host_image.stored().is_none() {
                self.add_source(self.shared.link(*address), None);
            }
        }
    }

    pub(super) fn forget(self: &Rc<Self>, child: &Arc<Watched>) {
        let mut state = self.state.borrow_mut();
        let waiter = state.waiters.remove(child);
        if let Some(waiter) = waiter {
            let now = self.shared.now();
            state.transfer.forget_waiter(now, waiter);
            drop(state);
            self.pump();
        }
    }

    /// Handles a child's page fault on an extent that may not be resident.
    pub(super) fn fault(
        self: &Rc<Self>,
        waiter: Waiter,
        child: &Watched,
        id: ExtentId,
        (ready_at, read_at): (Duration, Duration),
    ) {
        let region = usize::from(id.region);
        if self.host_image.has(region, id.extent) || self.supply(id) {
            child.wake(region, id.extent);
            return;
        }
        {
            let mut state = self.state.borrow_mut();
            state.touched.note(id);
            let stages = FaultStages { uffd_read: read_at.saturating_sub(ready_at), ..FaultStages::default() };
            state.pending_faults.entry(id).or_insert(PendingFault { stages, since: read_at, was_sent: false });
            state.transfer.demand(read_at, id, waiter);
        }
        self.load_for(id, waiter);
    }

    /// Fetches extents that will be needed soon, although no child waits for them.
    pub(super) fn want(self: &Rc<Self>, region: u8, extents: Range<u32>) {
        for extent in extents.map(ExtentIndex) {
            self.demand(ExtentId { region, extent }, Waiting::Background);
        }
    }

    /// Fetches an extent that another node needs.
    pub(super) fn pull(self: &Rc<Self>, region: u8, extent: ExtentIndex, reply: oneshot::Sender<()>) {
        self.demand(ExtentId { region, extent }, Waiting::Pull(reply));
    }

    fn demand(self: &Rc<Self>, id: ExtentId, waiting: Waiting) {
        if self.host_image.has(usize::from(id.region), id.extent) || self.supply(id) {
            return waiting.notify();
        }
        if !self.is_good() || self.host_image.is_settled() {
            // The fetch has failed or finished, so nothing more will arrive. Wake the waiter, which then checks whether the
            // extent is present.
            return waiting.notify();
        }
        let mut state = self.state.borrow_mut();
        let waiter = state.waiters.add(|_| waiting);
        let now = self.shared.now();
        // An extent of the disk is absent again if the store has found it corrupt.
        if self.host_image.is_disk(usize::from(id.region)) && state.transfer.is_present(id) {
            state.transfer.on_evicted(now, id);
        }
        state.transfer.demand(now, id, waiter);
        drop(state);
        self.load_for(id, waiter);
        self.pump();
    }

    /// Executes the transfer's commands until there are none left.
    pub(super) fn pump(self: &Rc<Self>) {
        loop {
            let command = self.state.borrow_mut().transfer.poll();
            let Some(command) = command else { break };
            tracing::trace!(image = %self.key.1, %command);
            match command {
                Command::Send { request, source, extents, urgency } => self.send(request, source, extents, urgency),
                Command::Cancel { request } => {
                    if let Some(task) = self.state.borrow_mut().requests.remove(&request) {
                        task.abort();
                    }
                }
                Command::Wake { extent, waiters } => self.wake(extent, &waiters),
                Command::GiveUp { extent, waiters, waited } => self.give_up(extent, &waiters, waited),
                Command::Quarantine { source, extent } => self.quarantine(source, extent),
                Command::Settled => self.settle(),
            }
        }
        self.timer.notify_one();
    }

    async fn run_timers(self: Rc<Self>) {
        loop {
            let due = self.state.borrow().transfer.next_timeout();
            let due = due.map(|due| self.shared.began + due);
            let timer = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = timer => {
                    let now = self.shared.now();
                    self.state.borrow_mut().transfer.tick(now);
                    self.pump();
                }
                () = self.timer.notified() => {}
            }
        }
    }

    fn wake(&self, id: ExtentId, waiters: &[Waiter]) {
        let mut state = self.state.borrow_mut();
        let fault = state.pending_faults.remove(&id);
        state.waiters.wake(id, waiters);
        if let Some(PendingFault { mut stages, since, was_sent: true }) = fault {
            stages.wake = self.shared.now().saturating_sub(since);
            metrics::fault(&stages);
        }
    }

    fn give_up(&self, id: ExtentId, waiters: &[Waiter], waited: Duration) {
        // An extent that the image does not have is given up without waiting.
        if !waited.is_zero() && self.is_throttled() {
            let mut state = self.state.borrow_mut();
            for waiter in waiters {
                state.transfer.demand(self.shared.now(), id, *waiter);
            }
            return;
        }
        if !Guard::MissingPages.stands() && self.host_image.publish_zeros(usize::from(id.region), id.extent).is_ok() {
            return self.wake(id, waiters);
        }
        let mut state = self.state.borrow_mut();
        state.pending_faults.remove(&id);
        let sources: Vec<String> = state.sources.values().map(ToString::to_string).collect();
        let cause = match (self.host_image.stored(), &state.load_error) {
            (None, _) => format!("sources: {}", sources.join(", ")),
            (Some(_), Some(error)) => error.clone(),
            (Some(_), None) => "the disk, bucket or registry that has it does not respond".to_owned(),
        };
        let (ExtentId { region, extent }, image) = (id, self.key.1);
        let detail = format!("extent {extent} of region {region} of image {image} did not arrive within {waited:.1?}; {cause}");
        // If the host ran out of memory during the wait, report that as the reason rather than the loss of the sources.
        let was_short = self.pressure.short_since.get().is_some_and(|since| self.shared.now().saturating_sub(since) < waited);
        let reason = if was_short { Reason::RamUnavailable } else { Reason::PageSourceLost };
        let detail = state.store_error.as_ref().map_or_else(|| detail.clone(), |error| format!("{detail}; {error}"));
        state.waiters.give_up(waiters, &vm::Ended { reason, detail });
    }

    fn quarantine(&self, source: SourceId, id: ExtentId) {
        metrics::quarantined();
        if let Some(source) = self.state.borrow_mut().sources.get_mut(&source) {
            tracing::error!(image = %self.key.1, %source, extent = %id, "source quarantined for sending corrupt data");
            source.quarantine();
        }
    }

    /// Finalizes (settles) the image once all extents are resident, after which page faults no longer need the pager.
    fn settle(self: &Rc<Self>) {
        let this = Rc::clone(self);
        self.tasks.spawn(async move {
            let (host_image, image) = (Arc::clone(&this.host_image), Arc::clone(&this.image));
            // Settling unmaps and seals the image, so run it on a blocking thread. Later images need the manifest to share its memory.
            let settling =
                move || host_image.settle().inspect(|()| drop(host_image.stored().is_none().then(|| image.manifest())));
            let settled = tokio::task::spawn_blocking(settling).await;
            match settled {
                Ok(Ok(())) => this.on_settled(),
                Err(panic) => this.abort(&panic),
                Ok(Err(SettleError::Absent { .. })) => {
                    let now = this.shared.now();
                    this.state.borrow_mut().transfer.stream(now, this.shared.settings.streams);
                    this.pump();
                }
                Ok(Err(error @ SettleError::Poisoned(_))) => this.abort(&error),
                Ok(Err(error @ SettleError::Step { .. })) => {
                    tracing::warn!(image = %this.key.1, %error, "cannot settle the image yet; retrying");
                    tokio::time::sleep(SETTLE_RETRY_DELAY).await;
                    this.settle();
                }
            }
        });
    }

    fn on_settled(&self) {
        let after = self.shared.now().saturating_sub(self.opened_at);
        tracing::info!(image = %self.key.1, seconds = after.as_secs_f64(), "image settled");
        self.release_sources();
        self.end_tasks();
    }

    /// Aborts the fetch of a poisoned image: one whose memory contains pages that the pager did not write.
    pub(super) fn abort(&self, error: &dyn std::fmt::Display) {
        if self.was_lost.replace(true) {
            return;
        }
        tracing::error!(image = %self.key.1, %error, "image is poisoned");
        metrics::poisoned();
        self.host_image.fail(vm::Ended { reason: Reason::ImagePoisoned, detail: error.to_string() });
        self.release_sources();
        self.end_tasks();
        self.state.borrow_mut().waiters.clear();
    }

    /// Checks whether the image's memory contains pages that the pager did not write, and aborts the fetch if so.
    pub(super) fn check_for_poison(&self) {
        if !self.host_image.is_settled() && self.is_good() {
            self.host_image.check_pages();
            if let Some(ended) = self.host_image.failed() {
                self.abort(ended);
            }
        }
    }

    /// Returns whether the image, a branch of it, or a child is still in use.
    pub(super) fn is_needed(&self) -> bool {
        // Ignore internal references: the fetch holds one to the image and one to the host image, and the image holds another
        // to the host image.
        Arc::strong_count(&self.image) > 1 || Arc::strong_count(&self.host_image) > 2
    }

    /// Stops the fetch. Always returns `false`, so that a `retain` closure can close and remove a fetch in one call.
    pub(super) fn close(&self) -> bool {
        self.release_sources();
        self.end_tasks();
        self.state.borrow_mut().waiters.clear();
        if !self.host_image.is_settled() {
            let detail = "the image was closed before it was fully fetched".to_owned();
            self.host_image.fail(vm::Ended { reason: Reason::PageSourceLost, detail });
        }
        false
    }

    fn end_tasks(&self) {
        self.tasks.abort_all();
        let mut state = self.state.borrow_mut();
        state.waiters.notify_requests();
        state.requests.clear();
        state.published = VecDeque::new();
        (state.elsewhere, state.base) = Default::default();
    }

    pub(super) fn progress(&self) -> Progress {
        let state = self.state.borrow();
        let stats: BTreeMap<_, _> = state.transfer.sources().collect();
        let sources = state.sources.iter().map(|(id, source)| source.facts(stats.get(id))).collect();
        Progress { absent_bytes: state.transfer.stats().absent * EXTENT_SIZE, wire_bytes: state.wire_bytes, sources }
    }
}
