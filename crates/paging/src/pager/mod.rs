//! The pager: demand paging for images in the store and on other nodes. It reads or fetches their memory, and handles the page
//! faults of children that run before the memory has arrived (post-copy).
//!
//! ```text
//!  engine ──Open──▶ ┌───────────── one thread, one runtime ─────────────┐        other nodes
//!  pool ──Watch───▶ │ fault ─▶ fetch ─▶ transfer ─▶ Send ─▶ link ───────┼──────▶ demand, bulk
//!  server ──Pull──▶ │ wake ◀── publish, verified ◀── response ◀─────────┼──────── extents
//!                   └───────────────────────────────────────────────────┘
//! ```
//!
//! A large host has several such threads, and an image's digest decides which one serves it. Large prefetch responses are verified
//! and placed on blocking threads.
//!
//! Each thread has its own sockets. It never touches guest memory and never waits for a thread that might. If it panics, the
//! children of each of its images that is not fully resident (*settled*) are killed, because their faults can no longer be handled.

mod base;
mod child;
mod evict;
mod feed;
mod fetch;
mod handle;
mod hints;
mod learn;
mod lease;
mod peers;
mod pending;
mod place;
mod request;
mod scattered;
mod serve;
mod source;
mod stored;
mod supply;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
mod waiters;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use identity::{Identity, Trust};
use pages::client::{Client, Link};
use pages::endpoint::Tuning;
use parking_lot::Mutex;
use store::{Store, StoredImage};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::LocalSet;
use types::manifest::WorkingSetRun;
use types::{Digest, ExtentIndex, Head, Reason, Tenant};
use vm::image::Image;
use vm::{HostImage, Pool, Watched};

use super::offer::About;
use super::{PagerError, RESERVE_BYTES};
use fetch::Fetch;
pub use handle::Handle;
pub use peers::{PeerOrigin, without_peers};

/// Maximum time to wait for the pager thread to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const CORES_PER_THREAD: usize = 8;
/// Each thread has at least two connections to a holder, which accepts 32 from one node.
const THREADS_MAX: usize = 8;
/// With at most this many threads, each may have a second connection for its streams.
const TWO_FLOWS_THREADS_MAX: usize = 5;
/// Maximum number of threads that verify and place extents for one pager thread.
const PLACERS_MAX: usize = 4;

/// Maximum number of cached links to other nodes.
const LINKS_MAX: usize = 256;

/// The settings of a pager.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Number of processors that the node offers.
    pub cores: usize,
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
    pub fn new(cores: usize, deadline: Duration) -> Self {
        Self {
            cores,
            deadline,
            open_deadline: deadline,
            host_image_bytes: None,
            streams: true,
            replays: true,
            has_one_connection: false,
        }
    }
}

/// A request to open an image that other nodes hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenSpec {
    /// The image's digest.
    pub image: Digest,
    /// The tenant that owns the image.
    pub tenant: Tenant,
    /// Nodes that hold all or part of the image; at least one.
    pub holders: Vec<SocketAddr>,
}

/// Returns the addresses of the other nodes that have a tenant's image. Must not block.
pub type Holders = Box<dyn Fn(&Tenant, Digest) -> Vec<SocketAddr> + Send + Sync>;

/// Identifies an image by tenant and digest. Tenants never share memory.
pub type Key = (Tenant, Digest);

/// Looks up images that are already on this node, whose extents need not be fetched.
pub trait Library: Send + Sync {
    /// Returns a tenant's images whose digests are known.
    fn images(&self, tenant: &Tenant) -> Vec<Arc<Image>>;
    /// Returns a fully resident copy of this image, if there is one.
    fn whole(&self, key: &Key) -> Option<Arc<Image>>;

    /// Returns a copy of this image in the store, if there is one.
    fn stored(&self, key: &Key) -> Option<Arc<StoredImage>>;

    /// Returns the nearest ancestor of an image that is fully resident.
    fn resident_ancestor(&self, tenant: &Tenant, head: &Head) -> Option<Arc<Image>>;

    /// Returns the node's store.
    fn store(&self) -> &Arc<Store>;
}

/// The result of opening a remote image.
pub struct Opened {
    /// The image, which can be forked at once.
    pub image: Arc<Image>,
    /// The metadata that the holder has sent.
    pub about: About,
}

/// The expected use of a stored image.
pub struct Usage {
    /// The extents that a child touches first.
    pub working_set: Vec<WorkingSetRun>,
    /// Whether the image is a paused machine, and so has a single child.
    pub is_resumed: bool,
    /// Whether the image shares the memory of an ancestor.
    pub has_ancestor: bool,
}

/// Progress statistics of a fetch, beyond those that `HostImage` already provides.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Bytes of RAM and disk that are still to be fetched.
    pub absent_bytes: u64,
    /// Bytes received so far, with frame headers.
    pub wire_bytes: u64,
    /// The holders that the image is read from.
    pub sources: Vec<api::wire::Source>,
}

/// A request to the pager's thread.
enum Message {
    Open {
        spec: OpenSpec,
        reply: oneshot::Sender<Result<Opened, PagerError>>,
    },
    /// Takes over an image that was opened from the store.
    Adopt {
        key: Key,
        parts: (Arc<HostImage>, Arc<Image>),
        usage: Usage,
        reply: oneshot::Sender<Arc<Image>>,
    },
    Fill(Key),
    Sweep(oneshot::Sender<()>),
    Evict {
        bytes: u64,
        /// Receives the bytes that are still to be evicted.
        reply: oneshot::Sender<u64>,
    },
    ReadBlobs(peers::Request),
    /// Evicts some extents, because another thread has run out of memory.
    MakeRoom,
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

/// The pager's threads. Dropping this stops them, and images that are not fully resident fail.
pub struct Pager {
    handle: Handle,
    threads: Vec<PagerThread>,
}

struct PagerThread {
    messages: UnboundedSender<Message>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// State shared by all fetches of one thread.
struct Shared {
    settings: Settings,
    client: Client,
    /// Bytes that each of the client's sockets can queue.
    receive_buffer_bytes: u64,
    /// One permit for each thread that may verify and place extents.
    placers: Semaphore,
    pool: Arc<Pool>,
    library: Arc<dyn Library>,
    handle: Handle,
    /// When this thread has last asked the others to evict.
    asked_for_room: Cell<Option<Instant>>,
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

    /// Rejects an image whose own `data_bytes` do not fit into the host's free memory, unless `host_image_bytes` limits its memory.
    fn admit(&self, data_bytes: u64) -> Result<(), PagerError> {
        let needed = data_bytes + RESERVE_BYTES;
        let available = vm::host::available_memory().unwrap_or(u64::MAX);
        if self.settings.host_image_bytes.is_some() || needed <= available {
            return Ok(());
        }
        Err(PagerError::NoMemory { needed_bytes: needed, available_bytes: available })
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
    /// Starts the threads.
    ///
    /// # Errors
    /// [`PagerError::Start`] if a thread or its socket cannot be created.
    pub fn start(
        settings: Settings,
        identity: &Identity,
        trust: &Trust,
        pool: &Arc<Pool>,
        library: &Arc<dyn Library>,
    ) -> Result<Self, PagerError> {
        // A limit on resident memory evicts from any image, which only that image's thread can do.
        let count =
            if settings.host_image_bytes.is_some() { 1 } else { (settings.cores / CORES_PER_THREAD).clamp(1, THREADS_MAX) };
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| unbounded_channel()).unzip();
        let handle = Handle { threads: senders.iter().cloned().collect(), made_room: Arc::default() };
        let start =
            |channel| PagerThread::start(settings, identity, trust, Arc::clone(pool), Arc::clone(library), &handle, channel);
        let threads = senders.into_iter().zip(receivers).map(start).collect::<Result<_, _>>()?;
        Ok(Self { handle, threads })
    }

    /// Returns a handle for sending requests to the threads.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Stops the threads and waits for them to exit.
    pub fn stop(&self) {
        self.threads.iter().for_each(PagerThread::stop);
    }
}

impl PagerThread {
    fn start(
        settings: Settings,
        identity: &Identity,
        trust: &Trust,
        pool: Arc<Pool>,
        library: Arc<dyn Library>,
        handle: &Handle,
        (messages, mut received): (UnboundedSender<Message>, UnboundedReceiver<Message>),
    ) -> Result<Self, PagerError> {
        // Give the thread its own copy of the certificate and key, which it needs to restart after a panic.
        let certificate = (identity.certificate_pem().to_owned(), identity.key_pem().to_owned());
        let identity = Identity::from_pem(certificate.0.as_bytes(), certificate.1.as_bytes());
        let identity = identity.map_err(|error| PagerError::Start(error.to_string()))?;
        let trust = trust.clone();
        let (started, has_started) = std::sync::mpsc::channel();
        let handle = handle.clone();
        let thread_main = move || {
            let open: Arc<Mutex<Vec<Weak<HostImage>>>> = Arc::default();
            loop {
                let once = || run(settings, &identity, &trust, &pool, &library, &handle, &open, &mut received, &started);
                let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(once)) else { return };
                let left = std::mem::take(&mut *open.lock());
                for host_image in left.iter().filter_map(Weak::upgrade).filter(|host_image| !host_image.is_settled()) {
                    fail_after_panic(&host_image, &*panic);
                }
            }
        };
        let thread = std::thread::Builder::new().name("pager".to_owned()).spawn(thread_main);
        let thread = thread.map_err(|error| PagerError::Start(format!("cannot start the pager thread: {error}")))?;
        match has_started.recv_timeout(START_TIMEOUT) {
            Ok(Ok(())) => {
                #[cfg(feature = "testing")]
                testing::THREADS.lock().push(messages.clone());
                Ok(Self { messages, thread: Mutex::new(Some(thread)) })
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(PagerError::Start("the pager thread did not start in time".to_owned())),
        }
    }

    fn stop(&self) {
        self.messages.send(Message::Stop).unwrap_or_default();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the pager panicked while stopping");
        }
    }
}

impl Drop for PagerThread {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Runs the pager until it receives [`Message::Stop`].
#[expect(clippy::too_many_arguments, reason = "the thread's whole state, passed once")]
fn run(
    settings: Settings,
    identity: &Identity,
    trust: &Trust,
    pool: &Arc<Pool>,
    library: &Arc<dyn Library>,
    handle: &Handle,
    open: &Arc<Mutex<Vec<Weak<HostImage>>>>,
    received: &mut UnboundedReceiver<Message>,
    started: &std::sync::mpsc::Sender<Result<(), PagerError>>,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            let error = PagerError::Start(format!("cannot create the pager's runtime: {error}"));
            return started.send(Err(error)).unwrap_or_default();
        }
    };
    // Do not wait for the runtime's blocking threads at the end. They may be waiting for the pager itself.
    let runtime = DropGuard::new(runtime, tokio::runtime::Runtime::shutdown_background);
    LocalSet::new().block_on(&runtime, async {
        let tuning = Tuning {
            has_one_connection: settings.has_one_connection,
            accepts_jumbo_packets: true,
            bulk_sockets: if handle.threads.len() <= TWO_FLOWS_THREADS_MAX { 2 } else { 1 },
            ..Tuning::default()
        };
        let client = match Client::new(identity, trust, &tuning) {
            Ok(client) => client,
            Err(error) => return started.send(Err(PagerError::Start(error.to_string()))).unwrap_or_default(),
        };
        started.send(Ok(())).unwrap_or_default();
        let shared = Rc::new(Shared {
            settings,
            client,
            receive_buffer_bytes: pages::endpoint::receive_buffer_bytes(&tuning),
            placers: Semaphore::new((settings.cores / 2).clamp(1, PLACERS_MAX)),
            pool: Arc::clone(pool),
            library: Arc::clone(library),
            handle: handle.clone(),
            asked_for_room: Cell::default(),
            open: Arc::clone(open),
            began: tokio::time::Instant::now(),
            links: RefCell::default(),
            all: RefCell::default(),
        });
        serve::serve(&shared, received).await;
        shared.client.close();
    });
}

/// Fails an image after the thread or task that handled its page faults has panicked.
fn fail_after_panic(host_image: &HostImage, panic: &(dyn std::any::Any + Send)) {
    let said = panic.downcast_ref::<&str>().map(|said| (*said).to_owned());
    let said = said.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default();
    tracing::error!(image = %host_image.digest(), said, "the pager panicked; killing the image's children");
    let detail = "the pager crashed while fetching the machine's memory".to_owned();
    host_image.fail(vm::Ended { reason: Reason::PageSourceLost, detail });
}
