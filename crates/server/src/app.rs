//! State that all handlers share, and the limits of the server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ::node::{NodeError, Service, metrics};
use api::Caller;
use coordinator::{NodeSettings, Services};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use types::{NodeId, Tenant};
use uuid::Uuid;

use super::audit_log::Auditor;

/// Maximum number of large request bodies that are handled at once. Handling one keeps several copies of it in memory.
pub(crate) const LARGE_BODIES_MAX: usize = 4;

/// State that all handlers share. Clones refer to the same state.
#[derive(Clone)]
pub struct App {
    shared: Arc<Shared>,
}

struct Shared {
    services: Arc<Services>,
    limits: Limits,
    auditor: Arc<Auditor>,
    gateway: Arc<e2b::Gateway>,
    https: OnceLock<HttpsEndpoint>,
    /// Limits the number of long-lived streams: connections to guests' agents, and event streams of jobs.
    streams: Arc<Semaphore>,
    /// The share of those streams that each tenant may hold on the routes for programs, files and events.
    tenant_streams: Mutex<HashMap<Tenant, Arc<Semaphore>>>,
    /// Limits the number of requests with large bodies that are handled at once.
    large_bodies: Arc<Semaphore>,
    /// Whether the server has stopped accepting requests.
    is_closing: watch::Sender<bool>,
}

/// A long-lived stream, counted for the node and for a tenant.
pub(crate) struct StreamSlot {
    _permits: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

/// The node's HTTPS endpoint, whose address is given to newly added users.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpsEndpoint {
    pub(crate) address: SocketAddr,
    /// Whether the endpoint presents the operator's certificate instead of the node's own.
    pub(crate) has_custom_certificate: bool,
}

/// Resource limits and timeouts of the server.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of open connections per listener; further ones wait to be accepted.
    pub connections_max: usize,
    /// Maximum size of a request body, in bytes.
    pub body_bytes_max: usize,
    /// Timeout for reading a request's headers. The same timeout applies separately to its body.
    pub read_timeout: Duration,
    /// Timeout for a client that has stopped reading its response.
    pub write_deadline: Duration,
    /// Time that requests in flight get to finish when the node stops.
    pub stop_timeout: Duration,
    /// Maximum number of concurrent calls to the engine.
    pub calls_max: u32,
    /// Maximum number of queued calls to the engine; further ones are refused.
    pub queued_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            body_bytes_max: 1 << 20,
            read_timeout: Duration::from_secs(10),
            write_deadline: Duration::from_secs(10),
            stop_timeout: Duration::from_secs(10),
            calls_max: 64,
            queued_max: 4096,
        }
    }
}

impl Limits {
    /// Returns the limits for this host. Unless their number is given, connections may use a quarter of the file descriptors, and
    /// there is at most one for each MiB of memory.
    #[must_use]
    pub fn of_host(connections_max: Option<u32>) -> Self {
        let least = Self::default();
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
        let by_host = (files / 4).min(vm::host::total_memory() >> 20).max(least.connections_max as u64);
        Self {
            connections_max: usize::try_from(connections_max.map_or(by_host, u64::from)).unwrap_or(usize::MAX),
            calls_max: least.calls_max.max(u32::try_from(::node::cores::count() * 4).unwrap_or(0)),
            queued_max: least.queued_max.max(::node::cores::count() * 256),
            ..least
        }
    }
}

impl App {
    /// Creates the API of the node with this service and ID. Handlers reach the service only through [`Services`].
    #[must_use]
    pub fn new(service: Arc<Service>, node: Uuid, limits: Limits) -> Self {
        metrics::install();
        let Limits { calls_max, queued_max, .. } = limits;
        let settings = NodeSettings { node: NodeId::from_uuid(node), version: crate::VERSION, calls_max, queued_max };
        let services = Services::new(service, settings);
        let auditor = Arc::new(Auditor::default());
        let gateway = e2b::Gateway::new(services.clone(), Arc::<Auditor>::clone(&auditor));
        let shared = Shared {
            services,
            limits,
            auditor,
            gateway,
            https: OnceLock::new(),
            streams: Arc::new(Semaphore::new(limits.connections_max)),
            tenant_streams: Mutex::default(),
            large_bodies: Arc::new(Semaphore::new(LARGE_BODIES_MAX)),
            is_closing: watch::Sender::new(false),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the services behind the routes.
    #[must_use]
    pub fn services(&self) -> &Arc<Services> {
        &self.shared.services
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.shared.limits
    }

    pub(crate) fn auditor(&self) -> &Arc<Auditor> {
        &self.shared.auditor
    }

    pub(crate) fn gateway(&self) -> Arc<e2b::Gateway> {
        Arc::clone(&self.shared.gateway)
    }

    pub(crate) fn set_https(&self, endpoint: HttpsEndpoint) {
        self.shared.https.get_or_init(|| endpoint);
    }

    pub(crate) fn https(&self) -> Option<HttpsEndpoint> {
        self.shared.https.get().copied()
    }

    /// Ends the responses that would never end by themselves, so that a stop need not wait for them.
    pub(crate) fn close(&self) {
        self.shared.is_closing.send_replace(true);
    }

    /// Waits for [`Self::close`].
    pub(crate) async fn closed(&self) {
        // The wait cannot fail, because `self` has the sender.
        let _ = self.shared.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Waits for a slot for a large request body.
    pub(crate) async fn large_body_slot(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.shared.large_bodies).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Takes a slot for a long-lived stream, or fails with [`NodeError::Busy`]. One tenant gets at most three quarters of them.
    pub(crate) fn stream_slot(&self, caller: &Caller) -> Result<StreamSlot, NodeError> {
        self.stream_slot_of(caller.tenant())
    }

    /// Like [`Self::stream_slot`], for a request that another node makes on behalf of a tenant.
    pub(crate) fn stream_slot_of(&self, tenant: Option<&types::Tenant>) -> Result<StreamSlot, NodeError> {
        let queued = (self.shared.limits.connections_max * 3).div_ceil(4);
        let of_tenant = tenant.map(|tenant| {
            let mut all = self.shared.tenant_streams.lock();
            Arc::clone(all.entry(tenant.clone()).or_insert_with(|| Arc::new(Semaphore::new(queued)))).try_acquire_owned()
        });
        let of_tenant = of_tenant.transpose().map_err(|_| NodeError::Busy { queued })?;
        let permit = Arc::clone(&self.shared.streams).try_acquire_owned();
        Ok(StreamSlot {
            _permits: (permit.map_err(|_| NodeError::Busy { queued: self.shared.limits.connections_max })?, of_tenant),
        })
    }
}
