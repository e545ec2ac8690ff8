//! The pager: demand paging for images that other nodes hold. It fetches their memory and handles the page faults of children
//! that run before the memory has arrived (post-copy).
//!
//! ```text
//!  engine ──Open──▶ ┌───────────── one thread, one runtime ─────────────┐        other nodes
//!  pool ──Watch───▶ │ fault ─▶ fetch ─▶ transfer ─▶ Send ─▶ link ───────┼──────▶ demand, bulk
//!  server ──Pull──▶ │ wake ◀── publish, verified ◀── response ◀─────────┼──────── extents
//!                   └───────────────────────────────────────────────────┘
//! ```
//!
//! The thread has its own socket. It never touches guest memory and never waits for a thread that might. If it panics, the
//! children of every image that is not fully resident (*settled*) are killed, because their faults can no longer be handled.

mod child;
mod evict;
mod feed;
mod fetch;
mod hints;
mod learn;
mod lease;
mod request;
mod source;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod waiters;

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use identity::{Identity, Trust};
use pages::client::{Client, Link};
use pages::endpoint::Tuning;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::task::LocalSet;
use types::{Digest, EXTENT_SIZE, ExtentIndex, Head, NodeId, Reason, Tenant};
use vm::image::Image;
use vm::{HostImage, Pool, Watched};

use super::engine::{EngineError, ErrorKind, OpenOrder, SourceFacts};
use super::metrics;
use super::offer::About;
use fetch::Fetch;

/// Maximum time to wait for the pager thread to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between sweeps for unused images.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of cached links to other nodes.
const LINKS_MAX: usize = 256;
/// Maximum number of open remote images.
const FETCHES_MAX: usize = 4096;

/// The settings of a pager.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// This node's ID.
    pub node: NodeId,
    /// Maximum time that a child waits for a page before it is killed.
    pub deadline: Duration,
    /// Timeout for opening an image.
    pub open_deadline: Duration,
    /// Memory limit in bytes for images that are not fully resident. With `None`, only the host's memory limits them.
    pub host_image_bytes: Option<u64>,
    /// Whether extents that no child has touched are fetched too, so that images become fully resident.
    pub streams: bool,
    /// Whether extents that children on other hosts touched first are prefetched.
    pub replays: bool,
    /// Whether background transfers use the same connection as the transfers that serve page faults.
    pub has_one_connection: bool,
}

impl Settings {
    /// Returns the default settings with this page deadline.
    #[must_use]
    pub(crate) fn new(node: NodeId, deadline: Duration) -> Self {
        Self {
            node,
            deadline,
            open_deadline: deadline,
            host_image_bytes: None,
            streams: true,
            replays: true,
            has_one_connection: false,
        }
    }
}

/// Host memory in bytes that images and forks must leave free for other processes.
pub(crate) const RESERVE_BYTES: u64 = 256 << 20;

/// Identifies an image by tenant and digest. Tenants never share memory.
pub(crate) type Key = (Tenant, Digest);

/// Looks up images that are already on this node, whose extents need not be fetched.
pub(crate) trait Library: Send + Sync {
    /// Returns a tenant's images whose digests are known.
    fn images(&self, tenant: &Tenant) -> Vec<Arc<Image>>;
    /// Returns a fully resident copy of this image, if there is one.
    fn whole(&self, key: &Key) -> Option<Arc<Image>>;
}

/// The result of opening a remote image.
pub(crate) struct Opened {
    pub(crate) image: Arc<Image>,
    pub(crate) about: About,
}

/// Progress statistics of a fetch, beyond those that `HostImage` already provides.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) settled_after: Option<Duration>,
    pub(crate) wire_bytes: u64,
    pub(crate) sources: Vec<SourceFacts>,
}

/// A request to the pager's thread.
enum Order {
    Open {
        order: OpenOrder,
        reply: oneshot::Sender<Result<Opened, EngineError>>,
    },
    Watch(Arc<Watched>),
    Forget(Arc<Watched>),
    Want {
        key: Key,
        region: usize,
        extents: Range<u32>,
    },
    Pull {
        key: Key,
        region: u8,
        extent: ExtentIndex,
        reply: oneshot::Sender<()>,
    },
    Progress {
        key: Key,
        reply: oneshot::Sender<Option<Progress>>,
    },
    /// Makes the pager thread panic or, if `of_task` is set, one task of each fetch.
    #[cfg(feature = "testing")]
    Panic {
        of_task: bool,
    },
    Stop,
}

/// The pager thread. Dropping this stops the thread, and images that are not fully resident fail.
pub(crate) struct Pager {
    orders: UnboundedSender<Order>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Sends requests to the pager's thread. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Handle {
    orders: UnboundedSender<Order>,
}

/// State shared by all fetches.
struct Shared {
    settings: Settings,
    client: Client,
    pool: Arc<Pool>,
    library: Arc<dyn Library>,
    orders: UnboundedSender<Order>,
    /// The images that are being fetched. They are marked as failed if the thread panics.
    open: Arc<Mutex<Vec<Weak<HostImage>>>>,
    began: tokio::time::Instant,
    /// Cached links to other nodes, since a new link needs handshakes.
    links: RefCell<HashMap<SocketAddr, Link>>,
    /// All fetches, so that memory can be evicted from any of them.
    all: RefCell<Vec<std::rc::Weak<Fetch>>>,
}

impl Shared {
    /// Returns the link to a node, which all images share.
    fn link(&self, address: SocketAddr) -> Link {
        let mut links = self.links.borrow_mut();
        if links.len() >= LINKS_MAX {
            // Clearing the cache does not close links that are in use, since each user holds its own clone.
            links.clear();
        }
        links.entry(address).or_insert_with(|| self.client.link(address, None)).clone()
    }

    /// Returns the fetches that have evictable memory, largest first.
    fn largest(&self) -> Vec<Rc<Fetch>> {
        let mut all = self.all.borrow_mut();
        all.retain(|fetch| fetch.strong_count() > 0);
        let mut open: Vec<Rc<Fetch>> = all.iter().filter_map(std::rc::Weak::upgrade).collect();
        open.retain(|fetch| fetch.is_good() && !fetch.host_image.is_settled());
        open.sort_by_key(|fetch| std::cmp::Reverse(fetch.host_image.resident_bytes()));
        open
    }

    /// Returns the time since the pager started.
    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Rejects an image that does not fit into the host's free memory, unless `host_image_bytes` limits its memory.
    fn admit(&self, head: &Head) -> Result<(), EngineError> {
        let extents: u64 = head.regions.iter().map(|region| u64::from(region.map.data_extent_count())).sum();
        let needed = extents * EXTENT_SIZE + RESERVE_BYTES;
        let available = vm::host::available_memory().unwrap_or(u64::MAX);
        if self.settings.host_image_bytes.is_some() || needed <= available {
            return Ok(());
        }
        Err(EngineError {
            kind: ErrorKind::Exhausted,
            message: format!(
                "not enough memory for the image: {needed} bytes needed (with a safety margin), {available} available"
            ),
            remedy: "fork it on another node, or limit its resident memory with --host-image-memory".to_owned(),
        })
    }

    /// Returns the resident bytes of all images that are not fully resident.
    fn resident_bytes(&self) -> u64 {
        let open = self.open.lock();
        let open = open.iter().filter_map(Weak::upgrade);
        let unsettled = open.filter(|host_image| !host_image.is_settled() && host_image.failed().is_none());
        unsettled.map(|host_image| host_image.resident_bytes()).sum()
    }
}

impl Pager {
    /// Starts the thread.
    ///
    /// # Errors
    /// [`EngineError`] of kind [`ErrorKind::Host`] if the thread or its socket cannot be created.
    pub(crate) fn start(
        settings: Settings,
        identity: &Identity,
        trust: &Trust,
        pool: Arc<Pool>,
        library: Arc<dyn Library>,
    ) -> Result<Self, EngineError> {
        // Give the thread its own copy of the certificate and key, which it needs to restart after a panic.
        let certificate = (identity.certificate_pem().to_owned(), identity.key_pem().to_owned());
        let identity = Identity::from_pem(certificate.0.as_bytes(), certificate.1.as_bytes());
        let identity = identity.map_err(|error| host_error(error.to_string()))?;
        let trust = trust.clone();
        let (orders, mut received) = unbounded_channel();
        let (started, has_started) = std::sync::mpsc::channel();
        let own = orders.clone();
        let thread_main = move || {
            let open: Arc<Mutex<Vec<Weak<HostImage>>>> = Arc::default();
            loop {
                let once = || run(settings, &identity, &trust, &pool, &library, &own, &open, &mut received, &started);
                let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(once)) else { return };
                let left = std::mem::take(&mut *open.lock());
                for host_image in left.iter().filter_map(Weak::upgrade).filter(|host_image| !host_image.is_settled()) {
                    fail_after_panic(&host_image, &*panic);
                }
            }
        };
        let thread = std::thread::Builder::new().name("pager".to_owned()).spawn(thread_main);
        let thread = thread.map_err(|error| host_error(format!("cannot start the pager thread: {error}")))?;
        match has_started.recv_timeout(START_TIMEOUT) {
            Ok(Ok(())) => {
                #[cfg(feature = "testing")]
                testing::FIRST.get_or_init(|| orders.clone());
                Ok(Self { orders, thread: Mutex::new(Some(thread)) })
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(host_error("the pager thread did not start in time".to_owned())),
        }
    }

    pub(crate) fn handle(&self) -> Handle {
        Handle { orders: self.orders.clone() }
    }

    /// Stops the thread and waits for it to exit.
    pub(crate) fn stop(&self) {
        self.orders.send(Order::Stop).unwrap_or_default();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the pager panicked while stopping");
        }
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Handle {
    /// Opens an image. Blocks until a holder responds or all have failed.
    ///
    /// # Errors
    /// [`EngineError`] if no holder returns a usable head, memory is short, or the pager is stopping.
    pub(crate) fn open(&self, order: OpenOrder) -> Result<Opened, EngineError> {
        self.request(|reply| Order::Open { order, reply }).unwrap_or_else(|| Err(stopping()))
    }

    /// Returns the fetch progress of an open image.
    pub(crate) fn progress(&self, key: Key) -> Option<Progress> {
        self.request(|reply| Order::Progress { key, reply }).flatten()
    }

    /// Fetches an extent for another node. Completes when it has arrived, or cannot be fetched.
    pub(crate) async fn pull(&self, key: Key, region: u8, extent: ExtentIndex) {
        let (reply, response) = oneshot::channel();
        if self.orders.send(Order::Pull { key, region, extent, reply }).is_ok() {
            // A dropped sender means that the extent could not be fetched.
            response.await.unwrap_or_default();
        }
    }

    fn request<T>(&self, order: impl FnOnce(oneshot::Sender<T>) -> Order) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.orders.send(order(reply)).ok()?;
        response.blocking_recv().ok()
    }
}

/// Runs the pager until it receives [`Order::Stop`].
#[expect(clippy::too_many_arguments, reason = "the thread's whole state, passed once")]
fn run(
    settings: Settings,
    identity: &Identity,
    trust: &Trust,
    pool: &Arc<Pool>,
    library: &Arc<dyn Library>,
    orders: &UnboundedSender<Order>,
    open: &Arc<Mutex<Vec<Weak<HostImage>>>>,
    received: &mut UnboundedReceiver<Order>,
    started: &std::sync::mpsc::Sender<Result<(), EngineError>>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            let error = host_error(format!("cannot create the pager's runtime: {error}"));
            return started.send(Err(error)).unwrap_or_default();
        }
    };
    LocalSet::new().block_on(&runtime, async {
        let tuning = Tuning { has_one_connection: settings.has_one_connection, ..Tuning::default() };
        let client = match Client::new(identity, trust, &tuning) {
            Ok(client) => client,
            Err(error) => return started.send(Err(host_error(error.to_string()))).unwrap_or_default(),
        };
        started.send(Ok(())).unwrap_or_default();
        let shared = Rc::new(Shared {
            settings,
            client,
            pool: Arc::clone(pool),
            library: Arc::clone(library),
            orders: orders.clone(),
            open: Arc::clone(open),
            began: tokio::time::Instant::now(),
            links: RefCell::default(),
            all: RefCell::default(),
        });
        serve(&shared, received).await;
        shared.client.close();
    });
}

async fn serve(shared: &Rc<Shared>, received: &mut UnboundedReceiver<Order>) {
    let fetches: Rc<RefCell<HashMap<Key, Rc<Fetch>>>> = Rc::default();
    // One lock per image that is being opened, so that concurrent requests for the same image wait for the first request.
    let opening: Rc<RefCell<HashMap<Key, Rc<tokio::sync::Mutex<()>>>>> = Rc::default();
    let of = |key: &Key| fetches.borrow().get(key).cloned();
    let of_child = |child: &Watched| {
        let is_it = |fetch: &&Rc<Fetch>| Arc::ptr_eq(&fetch.host_image, child.host_image());
        fetches.borrow().values().find(is_it).cloned()
    };
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        let order = tokio::select! {
            order = received.recv() => order,
            _ = sweep.tick() => {
                fetches.borrow_mut().retain(|_, fetch| fetch.is_needed() || fetch.close());
                let all: Vec<_> = fetches.borrow().values().cloned().collect();
                all.iter().for_each(Fetch::stream_if_room);
                all.iter().for_each(|fetch| fetch.check_for_poison());
                metrics::read_leases_held(fetches.borrow().values().map(|fetch| fetch.leases()).sum());
                continue;
            }
        };
        let Some(order) = order else { break };
        match order {
            Order::Open { order, reply } => {
                let (shared, fetches, opening) = (Rc::clone(shared), Rc::clone(&fetches), Rc::clone(&opening));
                tokio::task::spawn_local(async move {
                    let key = (order.tenant.clone(), order.image);
                    let turn_of = Rc::clone(opening.borrow_mut().entry(key.clone()).or_default());
                    let _turn = turn_of.lock().await;
                    let known = fetches.borrow().get(&key).filter(|fetch| fetch.is_good()).cloned();
                    let opened = match known {
                        Some(fetch) => {
                            fetch.add_holders(&order.holders);
                            Ok(fetch)
                        }
                        None if fetches.borrow().len() >= FETCHES_MAX => Err(too_many()),
                        None => Fetch::open(&shared, key.clone(), &order.holders).await,
                    };
                    let opened = opened.map(|fetch| {
                        let before = fetches.borrow_mut().insert(key.clone(), Rc::clone(&fetch));
                        if let Some(failed) = before.filter(|before| !Rc::ptr_eq(before, &fetch)) {
                            failed.close();
                        }
                        fetch.opened()
                    });
                    // If only the `opening` map and this task reference the lock, no other request is waiting and the entry can
                    // be removed.
                    if Rc::strong_count(&turn_of) <= 2 {
                        opening.borrow_mut().remove(&key);
                    }
                    // Ignore a send error. If the caller has gone, the image stays open until the periodic sweep finds it
                    // unused.
                    drop(reply.send(opened));
                });
            }
            Order::Watch(child) => match of_child(&child) {
                Some(fetch) => fetch.watch(child),
                // The image was closed while this child was starting, so nothing can serve the child's page faults.
                None => child.end(vm::Ended { reason: Reason::PageSourceLost, detail: "the image was closed".to_owned() }),
            },
            Order::Forget(child) => {
                if let Some(fetch) = of_child(&child) {
                    fetch.forget(&child);
                }
            }
            Order::Want { key, region, extents } => {
                if let (Some(fetch), Ok(region)) = (of(&key), u8::try_from(region)) {
                    fetch.want(region, extents);
                }
            }
            Order::Pull { key, region, extent, reply } => {
                if let Some(fetch) = of(&key) {
                    fetch.pull(region, extent, reply);
                }
            }
            Order::Progress { key, reply } => drop(reply.send(of(&key).map(|fetch| fetch.progress()))),
            #[cfg(feature = "testing")]
            Order::Panic { of_task } => {
                assert!(of_task, "a test asked for it");
                for fetch in fetches.borrow().values() {
                    fetch.tasks.spawn(async { panic!("a test asked for it") });
                }
            }
            Order::Stop => break,
        }
    }
    for fetch in fetches.borrow().values() {
        fetch.close();
    }
}

/// Fails an image after the thread or task that handled its page faults has panicked.
fn fail_after_panic(host_image: &HostImage, panic: &(dyn std::any::Any + Send)) {
    let said = panic.downcast_ref::<&str>().map(|said| (*said).to_owned());
    let said = said.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default();
    tracing::error!(image = %host_image.digest(), said, "the pager panicked; killing the image's children");
    let detail = "the pager crashed while fetching the machine's memory".to_owned();
    host_image.fail(vm::Ended { reason: Reason::PageSourceLost, detail });
}

fn host_error(message: String) -> EngineError {
    let remedy = "raise the limits on threads and open files (ulimit -u, ulimit -n)".to_owned();
    EngineError { kind: ErrorKind::Host, message, remedy }
}

fn too_many() -> EngineError {
    EngineError {
        kind: ErrorKind::Exhausted,
        message: format!("too many open remote images: the limit is {FETCHES_MAX}"),
        remedy: "remove some images (farfork image rm)".to_owned(),
    }
}

fn stopping() -> EngineError {
    let message = "the pager is stopping".to_owned();
    EngineError { kind: ErrorKind::Stopping, message, remedy: "retry when the node has restarted".to_owned() }
}

/// Formats holder addresses for a message.
fn list(holders: &[SocketAddr]) -> String {
    holders.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
