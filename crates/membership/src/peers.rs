//! Typed calls to other members. Apart from forwarded requests and streams to agents, every request to another node is a [`Call`].
//!
//! Calls use the routes of the HTTP API. Those under `/v1/between/` are only for nodes.

use std::time::Duration;

use api::caller::CALLER;
use api::wire::{
    ErrorAnswer, ErrorBody, ForkAnswer, ForkRequest, ImagesAnswer, JobHere, KillAnswer, KillRequest, LifetimeRequest,
    MachineAnswer, MachinesAnswer, MachinesQuery, NodeFactsAnswer, PushAnswer, PushRequest, RemovedAnswer, Template,
    TemplateContent, TemplatesAnswer, UsageAnswer, UsageQuery,
};
use api::{Caller, segment};
use bytes::Bytes;
use control::state::{ImageKey, JobId, Life};
use futures_util::future::{BoxFuture, join_all};
use hyper::header::{HOST, HeaderMap, HeaderName};
use hyper::{Method, Request, StatusCode};
use node::events::{Page, Range};
use node::settings::Record;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::profile::CpuidEntry;
use types::{Digest, FullName, MachineId, NodeId, Tenant};

use crate::forward::{Body, Lane, read_whole, whole};
use crate::{ClusterError, Membership};

/// Header with the timeout of the node that sends a fork, in milliseconds. Children that start after it has passed are killed.
pub const TIMEOUT_HEADER: HeaderName = HeaderName::from_static("farfork-within-ms");
/// Timeout for saving a machine to a disk, loading it, or sending it to another node.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(300);
const LIFE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request that nodes post as JSON to a route of its own.
pub trait Message: Serialize {
    /// Path of the route.
    const PATH: &'static str;
    /// Body of a successful response.
    type Response: DeserializeOwned;
}

/// A request about one machine, or about the machines of the receiver.
#[derive(Debug, Serialize, Deserialize)]
pub enum MachineRequest {
    /// Describe this machine, if it runs on the receiver.
    Describe(MachineId),
    /// List the receiver's running machines, except tasks of jobs: of one tenant, or of all.
    List(Option<Tenant>),
    /// Resume a paused machine from the image that the receiving node has saved. The number is its lifetime in milliseconds.
    Resume(MachineId, Option<u64>),
    /// Copy a paused machine to the given node.
    Spread(MachineId, NodeId),
    /// Fetch this image of a paused machine from the sending node, and save it to disk.
    Keep(MachineId, ImageKey),
    /// The receiving node may delete its saved image of this machine as soon as the cluster's state does not list that copy.
    Decided(MachineId, ImageKey),
    /// List the machines that the receiver is resuming.
    ListResuming,
    /// Tell the log now about the receiver's machines. The sender waits for the end of this one.
    Report(MachineId),
    /// Forget this machine if it has ended on the receiver, because it is being restored. Describe it otherwise.
    ForgetEnded(MachineId),
    /// Respond once the receiver's replica has all committed log entries. The receiver must read log format 7.
    CatchUp,
    /// Keep the receiver's copy of this paused machine as a checkpoint, if the given node fails while it resumes the machine.
    WatchResume(MachineId, NodeId),
    /// The resume of this machine has been answered.
    EndWatch(MachineId),
}

impl Message for MachineRequest {
    const PATH: &'static str = "/v1/between/machines";
    type Response = Vec<Record>;
}

impl Message for Range {
    const PATH: &'static str = "/v1/between/events";
    type Response = Page;
}

/// A request to another node, whose response is a `T`.
pub struct Call<T> {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
    lane: Lane,
    decode: fn(Bytes) -> Result<T, String>,
}

/// Failure of a [`Call`].
#[derive(Clone, Debug, Error)]
pub enum CallError {
    /// The node is unreachable, or has not sent a valid response in time.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The node has responded with an error.
    #[error("{}", error.message)]
    Remote {
        /// The node.
        node: NodeId,
        /// HTTP status of the response.
        status: StatusCode,
        /// The node's error.
        error: Box<ErrorBody>,
    },
}

impl CallError {
    /// Returns the HTTP status, if the node has responded with an error.
    #[must_use]
    pub fn status(&self) -> Option<StatusCode> {
        if let Self::Remote { status, .. } = self { Some(*status) } else { None }
    }
}

impl<T> Call<T> {
    /// Creates a call with a body and a response that need not be JSON.
    pub fn new(method: Method, path: String, body: Bytes, decode: fn(Bytes) -> Result<T, String>) -> Self {
        Self { method, path, headers: HeaderMap::new(), body, lane: Lane::Short, decode }
    }

    /// Makes the call on behalf of a caller. Without one, this node is the caller.
    #[must_use]
    pub fn by(mut self, caller: &Caller) -> Self {
        self.headers.insert(CALLER, caller.header());
        self
    }

    /// Discards the body of a successful response.
    #[must_use]
    pub fn ignoring_response(self) -> Call<()> {
        Call {
            method: self.method,
            path: self.path,
            headers: self.headers,
            body: self.body,
            lane: self.lane,
            decode: |_| Ok(()),
        }
    }

    /// Builds the HTTP request.
    #[must_use]
    pub fn request(&self) -> Request<Body> {
        let request = Request::builder().method(&self.method).uri(&self.path).header(HOST, "farfork").extension(self.lane);
        let mut request = request.body(whole(self.body.clone())).expect("the path is percent-encoded");
        request.headers_mut().extend(self.headers.clone());
        request
    }

    /// Parses the response. The inner `Err` is the error that the node has sent.
    ///
    /// # Errors
    /// A description, if the response is invalid.
    pub fn parse(&self, status: StatusCode, body: Bytes) -> Result<Result<T, ErrorBody>, String> {
        if status.is_success() {
            return (self.decode)(body).map(Ok).map_err(|error| format!("invalid response: {error}"));
        }
        let response = serde_json::from_slice::<ErrorAnswer>(&body).map_err(|_| format!("unexpected HTTP status {status}"))?;
        Ok(Err(response.error))
    }
}

impl<T: DeserializeOwned> Call<T> {
    /// Creates the call that sends a message.
    pub fn of<M: Message<Response = T>>(message: &M) -> Self {
        Self::post(M::PATH.to_owned(), message)
    }

    fn get(path: String) -> Self {
        Self::new(Method::GET, path, Bytes::new(), |body| serde_json::from_slice(&body).map_err(|error| error.to_string()))
    }

    fn post(path: String, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("requests serialize to JSON").into();
        Self { method: Method::POST, body, ..Self::get(path) }
    }
}

/// Forks children on the receiver, which kills them if they start later than `timeout`.
#[must_use]
pub fn fork(request: &ForkRequest, timeout: Duration) -> Call<ForkAnswer> {
    let lane = if request.exec.is_some() { Lane::Long } else { Lane::Short };
    let mut call = Call { lane, ..Call::post("/v1/forks".to_owned(), request) };
    call.headers.insert(TIMEOUT_HEADER, u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).into());
    call
}

/// Describes the receiver's machine with this ID or ID suffix.
#[must_use]
pub fn machine(given: &str) -> Call<MachineAnswer> {
    Call::get(format!("/v1/machines/{}", segment(given)))
}

/// Lists the receiver's machines.
#[must_use]
pub fn machines(query: &MachinesQuery) -> Call<MachinesAnswer> {
    let label = query.label.as_ref().map(|label| format!("&label={}", segment(label)));
    let page = [query.limit.map(|limit| format!("&limit={limit}")), query.after.map(|after| format!("&after={after}"))];
    let filters: String = page.into_iter().chain([label]).flatten().collect();
    Call::get(format!("/v1/machines?state={}{filters}", query.state))
}

/// Kills machines of the receiver.
#[must_use]
pub fn kill(request: &KillRequest) -> Call<KillAnswer> {
    Call::post("/v1/machines/kill".to_owned(), request)
}

/// Kills a machine of the receiver, even if it has been paused meanwhile.
#[must_use]
pub fn kill_one(id: MachineId) -> Call<()> {
    Call { method: Method::DELETE, ..machine(&id.to_string()) }.ignoring_response()
}

/// Sets the remaining lifetime of a machine of the receiver.
#[must_use]
pub fn set_lifetime(id: MachineId, lifetime_ms: Option<u64>) -> Call<MachineAnswer> {
    Call::post(format!("/v1/machines/{id}/lifetime"), &LifetimeRequest { lifetime_ms })
}

/// Lists the receiver's images.
#[must_use]
pub fn images() -> Call<ImagesAnswer> {
    Call::get("/v1/images".to_owned())
}

/// Removes an image from the receiver's memory.
#[must_use]
pub fn remove_image(given: &str) -> Call<RemovedAnswer> {
    Call { method: Method::DELETE, ..Call::get(format!("/v1/images/{}", segment(given))) }
}

/// Lists the receiver's templates.
#[must_use]
pub fn templates() -> Call<TemplatesAnswer> {
    Call::get("/v1/templates".to_owned())
}

/// Describes the receiver's file of a template.
#[must_use]
pub fn template(name: &FullName) -> Call<Template> {
    Call::get(template_path(name, ""))
}

/// Deletes the receiver's file of a template that was removed or replaced.
#[must_use]
pub fn remove_template(name: &FullName) -> Call<()> {
    Call { method: Method::DELETE, ..template(name) }.ignoring_response()
}

/// Returns the digest of the receiver's template, and the state of its pull.
#[must_use]
pub fn template_content(name: &FullName) -> Call<TemplateContent> {
    Call::get(template_path(name, "/content"))
}

/// Has the receiver push a template to a registry.
#[must_use]
pub fn push_template(name: &FullName, request: &PushRequest) -> Call<PushAnswer> {
    Call::post(template_path(name, "/push"), request)
}

/// Returns the status of the receiver, whose ID is `node`.
#[must_use]
pub fn node_facts(node: NodeId) -> Call<NodeFactsAnswer> {
    Call::get(format!("/v1/nodes/{node}"))
}

/// Returns the usage that the receiver has recorded.
#[must_use]
pub fn usage(UsageQuery { since, until, label, tenant }: UsageQuery) -> Call<UsageAnswer> {
    let parameters = [("since", since), ("until", until), ("label", label), ("tenant", tenant)];
    let parameters = parameters.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", segment(&value?))));
    Call::get(format!("/v1/usage?{}", parameters.collect::<Vec<_>>().join("&")))
}

/// Returns the receiver's counters for a job.
#[must_use]
pub fn job_counters(job: JobId) -> Call<Option<JobHere>> {
    Call::get(format!("/v1/between/jobs/{}", job.0))
}

/// Returns the CPUID table with this digest.
#[must_use]
pub fn cpuid_table(digest: Digest) -> Call<Vec<CpuidEntry>> {
    Call::get(format!("/v1/between/cpus/{digest}"))
}

fn template_path(name: &FullName, suffix: &str) -> String {
    format!("/v1/templates/{}{suffix}", segment(&name.to_string()))
}

impl Membership {
    /// Calls another node.
    ///
    /// # Errors
    /// Fails if the node is unknown or unreachable, does not respond within `timeout`, or responds with an error.
    pub async fn call<T>(&self, node: NodeId, call: &Call<T>, timeout: Duration) -> Result<T, CallError> {
        let (status, body) = self.exchange(node, call.request(), timeout).await?;
        let response = call.parse(status, body).map_err(|detail| ClusterError::NoAnswer { node, detail })?;
        response.map_err(|error| CallError::Remote { node, status, error: Box::new(error) })
    }

    /// Calls all other nodes that are not lost, concurrently.
    pub async fn call_others<T>(&self, call: &Call<T>, timeout: Duration) -> Vec<(NodeId, Result<T, CallError>)> {
        join_all(self.others().into_iter().map(|node| async move { (node, self.call(node, call, timeout).await) })).await
    }

    /// Sends a message that may take long, because it transfers a machine. Gives up as soon as the node is no longer up.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub async fn call_while_up<M: Message>(&self, node: NodeId, message: &M) -> Result<M::Response, CallError> {
        let call = Call::of(message);
        tokio::select! {
            response = self.call(node, &call, TRANSFER_TIMEOUT) => response,
            silent = self.until_down(node) => Err(silent.into()),
        }
    }

    /// Waits until the cluster no longer considers a node up, and returns the error that says so.
    pub async fn until_down(&self, node: NodeId) -> ClusterError {
        while self.consensus.stale().nodes.get(&node).is_some_and(|of| of.life == Life::Up) {
            tokio::time::sleep(LIFE_POLL_INTERVAL).await;
        }
        ClusterError::NoAnswer { node, detail: "it has stopped sending heartbeats".to_owned() }
    }

    fn exchange(
        &self,
        node: NodeId,
        request: Request<Body>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(StatusCode, Bytes), ClusterError>> {
        Box::pin(async move {
            let no_answer = |detail: String| ClusterError::NoAnswer { node, detail };
            let exchanging =
                async { read_whole(self.send(node, request).await?).await.map_err(|error| no_answer(error.to_string())) };
            tokio::time::timeout(timeout, exchanging).await.map_err(|_| no_answer(format!("timed out after {timeout:?}")))?
        })
    }
}
