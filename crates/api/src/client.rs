//! Typed API client: HTTP/1.1 over a node's Unix socket, or over TLS to a cluster node.

mod builds;
mod history;
mod networks;
mod path;
mod push;
mod raw;
mod routes;
mod store;
mod tenants;
mod upload;
mod volumes;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::http::request;
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsConnector, rustls};
use types::secret::without_values;
use types::{Digest, ExitCode, Secret};

use crate::code::ErrorCode;
use crate::wire::{ErrorAnswer, ErrorBody, Image, MachineAnswer};
use path::path;
pub use path::segment;
pub use raw::RawClient;
pub use routes::NodeChange;

/// Value of the HTTP `Upgrade` header that turns a connection into a stream to a guest's agent.
pub const AGENT_PROTOCOL: &str = "farfork-agent/1";
/// The errno (`ENOTRECOVERABLE`) with which a node replaces an agent's reply on that stream, if it cannot save the change that the
/// reply acknowledges. It stands for [`ErrorCode::OutcomeUnknown`].
pub const UNSAVED_ERRNO: i32 = 131;
/// Timeout for connecting to one node before the next is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between TCP keepalive probes on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Number of times that [`Client::why_gone`] asks, and the delay between them.
const WHY_GONE_ATTEMPTS: u32 = 20;
const WHY_GONE_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// API client with one method per route. Each request opens its own connection.
#[derive(Clone, Debug)]
pub struct Client {
    target: Target,
}

/// Destination of a client's requests.
#[derive(Clone, Debug)]
pub enum Target {
    /// The Unix socket of a node on this host.
    Socket(PathBuf),
    /// A node of a cluster, over HTTPS.
    Users(Arc<Remote>),
}

/// Connection settings for a cluster.
#[derive(derive_more::Debug)]
// Omits the bearer token, which is secret.
#[debug("Remote({name}, {urls:?})")]
pub struct Remote {
    /// Name of the context that describes the cluster.
    pub name: String,
    /// URLs of the cluster's nodes. Requests go to the first node that accepts a connection.
    pub urls: Vec<Url>,
    /// TLS settings: how nodes are verified, and the user's client certificate.
    pub tls: Arc<rustls::ClientConfig>,
    /// Bearer token of the user, if any.
    pub token: Option<Secret>,
}

/// A node's URL: `https://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("https://{host}:{port}")]
pub struct Url {
    /// A host name or an IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

/// A Unix socket or TLS connection.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A successful response, both raw and parsed.
#[derive(Clone, derive_more::Debug)]
pub struct Parsed<T> {
    /// The body as received. `Debug` omits it, because it may contain a token.
    #[debug(skip)]
    pub raw: Bytes,
    /// The parsed body.
    pub value: T,
}

/// A streamed response body.
#[derive(Debug)]
pub struct BodyStream(Incoming);

impl BodyStream {
    /// Returns the next chunk, or `None` at the end of the body. Cancel safe.
    ///
    /// # Errors
    /// [`ClientError::Lost`] if the connection is lost.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        while let Some(frame) = self.0.frame().await {
            if let Ok(data) = frame?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Passes each chunk to `each` as it arrives, until the body ends.
    ///
    /// # Errors
    /// Fails if the connection is lost or `each` fails.
    pub async fn try_for_each<E: From<ClientError>>(mut self, mut each: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        while let Some(piece) = self.next().await? {
            each(&piece)?;
        }
        Ok(())
    }
}

/// The machine or image that an ID refers to.
#[derive(Clone, Debug)]
pub enum Found {
    /// A machine.
    Machine(Box<Parsed<MachineAnswer>>),
    /// An image.
    Image(Box<Parsed<Image>>),
}

impl Client {
    /// Creates a client for `target`.
    #[must_use]
    pub fn new(target: Target) -> Self {
        Self { target }
    }

    /// Returns the socket path or context name of the target, for display.
    #[must_use]
    pub fn target_name(&self) -> String {
        match &self.target {
            Target::Socket(socket) => socket.display().to_string(),
            Target::Users(remote) => remote.name.clone(),
        }
    }

    /// Returns the path of the node's socket, or `None` if the target is a cluster's HTTPS endpoint.
    #[must_use]
    pub fn socket(&self) -> Option<&Path> {
        if let Target::Socket(socket) = &self.target { Some(socket) } else { None }
    }

    /// Starts a request with the host and authorization headers.
    fn request(&self, method: Method, path: &str) -> request::Builder {
        let request = Request::builder().method(method).uri(path).header(header::HOST, "farfork");
        match &self.target {
            Target::Users(remote) => match &remote.token {
                Some(token) => request.header(header::AUTHORIZATION, format!("Bearer {}", token.expose())),
                None => request,
            },
            Target::Socket(_) => request,
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Parsed<T>, ClientError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<Parsed<T>, ClientError> {
        self.call(Method::DELETE, path, Bytes::new()).await
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<Parsed<T>, ClientError> {
        let body = serde_json::to_vec(body).expect("requests serialize to JSON");
        self.call(Method::POST, path, body.into()).await
    }

    async fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<Parsed<T>, ClientError> {
        self.call(Method::PUT, path, serde_json::to_vec(body).expect("requests serialize to JSON").into()).await
    }

    /// Sends another client's request with this client's credentials. The response may be an upgrade.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn relay(&self, mut request: Request<Incoming>) -> Result<Response<Incoming>, ClientError> {
        let mut sender = self.connect().await?;
        let own = self.request(Method::GET, "/").body(()).map_err(|_| ClientError::Request)?;
        request.headers_mut().remove(header::AUTHORIZATION);
        request.headers_mut().extend(own.into_parts().0.headers);
        Ok(sender.send_request(request).await?)
    }

    /// Finds the machine or image whose ID ends with `id`, or the machine of that name.
    ///
    /// # Errors
    /// Fails if nothing matches, if the ID is ambiguous, or if a request fails.
    pub async fn find(&self, id: &str) -> Result<Found, ClientError> {
        if crate::rules::is_machine_name(id) {
            return Ok(Found::Machine(Box::new(self.machine(id).await?)));
        }
        let image = self.image(id).await;
        if id.parse::<Digest>().is_ok() {
            // Skip the machine lookup, because only an image can be identified by a digest.
            return Ok(Found::Image(Box::new(image?)));
        }
        let machine = self.machine(id).await;
        match (machine, image) {
            (Ok(_), Ok(_)) => Err(ClientError::AmbiguousId { id: id.to_owned() }),
            (Ok(machine), Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. })) => {
                Ok(Found::Machine(Box::new(machine)))
            }
            (Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }), Ok(image)) => Ok(Found::Image(Box::new(image))),
            (Err(ClientError::Refused { status: StatusCode::NOT_FOUND, body }), Err(ClientError::Refused { status, .. }))
                if status == StatusCode::NOT_FOUND =>
            {
                Err(ClientError::UnknownId { id: id.to_owned(), loss: body.reason.is_some().then_some(body) })
            }
            // A silent node must not hide the images of this one.
            (Err(error), Ok(image)) if error.body().is_one_of(&[ErrorCode::Unreachable]) => Ok(Found::Image(Box::new(image))),
            // Pass on any other error, such as an ID that matches several machines or several images.
            (Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) | Ok(_), Err(error)) | (Err(error), _) => {
                Err(error)
            }
        }
    }

    /// Sends a GET request and returns the streamed body, once the response headers have arrived.
    async fn open(&self, path: &str) -> Result<BodyStream, ClientError> {
        self.open_request(self.request(Method::GET, path)).await
    }

    async fn open_request(&self, request: request::Builder) -> Result<BodyStream, ClientError> {
        let mut sender = self.connect().await?;
        let request = request.body(Full::new(Bytes::new()));
        let response = sender.send_request(request.map_err(|_| ClientError::Request)?).await?;
        let status = response.status();
        let body = response.into_body();
        if !status.is_success() {
            return Err(parse_error(status, &body.collect().await?.to_bytes())?);
        }
        Ok(BodyStream(body))
    }

    /// Sends a PUT request with a streamed body.
    async fn upload<T: DeserializeOwned>(
        &self,
        path: &str,
        mut pieces: mpsc::Receiver<io::Result<Bytes>>,
    ) -> Result<Parsed<T>, ClientError> {
        let pieces = futures_util::stream::poll_fn(move |context| pieces.poll_recv(context));
        self.send_large(self.request(Method::PUT, path), pieces).await
    }

    /// Returns the reason why a machine has closed a connection: it has ended, is paused, or was lost with its node. Returns `None`
    /// if it still runs, as after a move or a rollback.
    pub async fn why_gone(&self, id: &str) -> Option<ClientError> {
        // The node learns of the machine's end only after the connection has closed.
        for _ in 0..WHY_GONE_ATTEMPTS {
            if let Err(error) = self.agent(id).await {
                return Some(error);
            }
            tokio::time::sleep(WHY_GONE_DELAY).await;
        }
        None
    }

    /// Connects to the agent of a machine.
    ///
    /// # Errors
    /// Fails if the machine is not running or its agent is not ready.
    pub async fn agent(&self, id: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        let mut sender = self.connect().await?;
        let request = self
            .request(Method::POST, &path(&["machines", id, "agent"]))
            .header(header::CONNECTION, "upgrade")
            .header(header::UPGRADE, AGENT_PROTOCOL)
            .body(Full::new(Bytes::new()))
            .map_err(|_| ClientError::Request)?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            return Err(parse_error(status, &response.into_body().collect().await?.to_bytes())?);
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await?))
    }

    async fn connect<B>(&self) -> Result<SendRequest<B>, ClientError>
    where
        B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        let stream: Box<dyn Stream> = match &self.target {
            Target::Socket(socket) => {
                let no_node = |source| ClientError::NoNode { socket: socket.clone(), source };
                Box::new(UnixStream::connect(socket).await.map_err(no_node)?)
            }
            Target::Users(remote) => Box::new(remote.connect().await?),
        };
        Ok(crate::http1::connect(stream).await?)
    }

    async fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: Bytes) -> Result<Parsed<T>, ClientError> {
        let mut request = self.request(method, path);
        if !body.is_empty() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        if body.len() > upload::SMALL_BODY_BYTES {
            let request = request.header(header::CONTENT_LENGTH, body.len());
            return self.send_large(request, futures_util::stream::iter([Ok::<Bytes, io::Error>(body)])).await;
        }
        let mut sender = self.connect().await?;
        let request = request.body(Full::new(body)).map_err(|_| ClientError::Request)?;
        parse_response(sender.send_request(request).await?).await
    }
}

impl Remote {
    /// Connects to the first node that accepts a connection.
    async fn connect(&self) -> Result<TlsStream<TcpStream>, ClientError> {
        let mut tried = Vec::new();
        for url in &self.urls {
            let connecting = tokio::time::timeout(CONNECT_TIMEOUT, self.connect_with(url)).await;
            match connecting.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(stream) => return Ok(stream),
                Err(error) => tried.push(format!("{url}: {error}")),
            }
        }
        Err(ClientError::NoCluster { context: self.name.clone(), tried: tried.join("; ") })
    }

    async fn connect_with(&self, url: &Url) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect((url.host.as_str(), url.port)).await?;
        stream.set_nodelay(true)?;
        // A client that only reads, such as `exec`, would otherwise wait forever for a node that has lost power.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
        let name = ServerName::try_from(url.host.clone()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.tls)).connect(name, stream).await
    }
}

/// Reads a whole response and returns its value, or the error that it reports.
async fn parse_response<T: DeserializeOwned>(response: Response<Incoming>) -> Result<Parsed<T>, ClientError> {
    let status = response.status();
    let raw = response.into_body().collect().await?.to_bytes();
    if !status.is_success() {
        return Err(parse_error(status, &raw)?);
    }
    let value = serde_json::from_slice(&raw).map_err(|error| ClientError::invalid_response(status, &error))?;
    Ok(Parsed { raw, value })
}

/// Parses the error in an unsuccessful response.
fn parse_error(status: StatusCode, raw: &[u8]) -> Result<ClientError, ClientError> {
    let body = serde_json::from_slice::<ErrorAnswer>(raw).map_err(|error| ClientError::invalid_response(status, &error))?;
    Ok(ClientError::Refused { status, body: Box::new(body.error) })
}

/// Reason why a request failed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ClientError {
    #[error("cannot connect to a node at {}: {source}", socket.display())]
    NoNode { socket: PathBuf, source: io::Error },
    #[error("cannot connect to any node of context {context}: {tried}")]
    NoCluster { context: String, tried: String },
    #[error("cannot build the request: the token contains invalid characters")]
    Request,
    #[error("connection to the node was lost: {}", with_cause(_0))]
    Lost(#[from] hyper::Error),
    #[error("the node did not respond within {} s", within.as_secs())]
    Late { within: Duration },
    #[error("invalid response from the node ({status}): {why}")]
    Parsed { status: StatusCode, why: String },
    #[error("{}", loss.as_ref().map_or_else(|| format!("no machine or image {id}"), |loss| loss.message.clone()))]
    UnknownId { id: String, loss: Option<Box<ErrorBody>> },
    #[error("ambiguous ID: {id} matches both a machine and an image")]
    AmbiguousId { id: String },
    #[error("{}", body.message)]
    Refused { status: StatusCode, body: Box<ErrorBody> },
}

impl ClientError {
    /// Creates the error for a response that cannot be parsed. Removes values from the parser's message, as they may be tokens.
    fn invalid_response(status: StatusCode, error: &serde_json::Error) -> Self {
        Self::Parsed { status, why: without_values(&error.to_string()) }
    }

    /// Returns the process exit code for this error.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Self::NoNode { .. } | Self::NoCluster { .. } | Self::Lost(_) | Self::Late { .. } => ExitCode::Unreachable,
            Self::Request => ExitCode::Usage,
            Self::Refused { status: StatusCode::BAD_REQUEST, .. } => ExitCode::Usage,
            // The node that got the request could not reach another node.
            Self::Refused { body, .. } if body.is_one_of(&[ErrorCode::Unreachable, ErrorCode::NoAnswer]) => {
                ExitCode::Unreachable
            }
            Self::Parsed { .. } | Self::UnknownId { .. } | Self::AmbiguousId { .. } | Self::Refused { .. } => ExitCode::Refused,
        }
    }

    /// Returns the error in the format of the API's error responses.
    #[must_use]
    pub fn body(&self) -> ErrorBody {
        let body = |code: &str, remedy: &str| ErrorBody::new(code, self.to_string(), remedy);
        match self {
            Self::NoNode { source, .. } => body("NO_NODE", no_node_remedy(source)),
            Self::NoCluster { .. } => {
                let remedy =
                    "check that the nodes run with --https, and check the context's URLs and CA (`farfork context ls`)";
                body("NO_NODE", remedy)
            }
            Self::Request => body("USAGE", "use the token that `farfork user add` printed"),
            Self::Lost(_) => body("NODE_LOST", "check the node's log; `farfork ls` shows whether the request took effect"),
            Self::Late { .. } => body(ErrorCode::NoAnswer.as_str(), "check that the node is running, and read its log"),
            Self::Parsed { .. } => body("BAD_ANSWER", "use the same version of farfork as the node"),
            Self::UnknownId { loss: Some(loss), .. } => ErrorBody { code: "UNKNOWN_ID".to_owned(), ..(**loss).clone() },
            Self::UnknownId { .. } => body("UNKNOWN_ID", "list IDs with `farfork ls --all` and `farfork image ls`"),
            Self::AmbiguousId { .. } => body(ErrorCode::AmbiguousId.as_str(), "give more digits from the end of the ID"),
            Self::Refused { body, .. } => (**body).clone(),
        }
    }
}

/// Formats a hyper error with its source: the error itself only names the step that failed.
fn with_cause(error: &hyper::Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

fn no_node_remedy(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::PermissionDenied => "run the command as the user that runs the node",
        // A new node at this socket would not have the data of the one that left it.
        io::ErrorKind::ConnectionRefused => {
            "its node has stopped: start it as before, for example with `farfork up` and the same --data, or `systemctl start farfork`"
        }
        _ => "start one with `farfork up` or `farfork node`, or name its socket with --socket or FARFORK_SOCKET",
    }
}
