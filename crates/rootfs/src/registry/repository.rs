//! Blocking access to the manifests and blobs of one repository, from any number of threads. Transient failures are retried.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, LazyLock, mpsc};
use std::time::{Duration, Instant};

use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::runtime::{Builder, Runtime};
use types::Backoff;

use super::super::digest::Digest;
use super::super::paths;
use super::account::Account;
use super::credentials::{CredentialSource, Credentials};
use super::error::RegistryError;
use super::network::{Network, Timeouts};
use super::pull::{ATTEMPTS_MAX, MANIFEST_MAX, RETRY_AFTER_MAX, range_start};
use super::reference::Reference;
use super::session::{MeteredBody, Outgoing, Session};

/// After a 429 the registry is asked again after this time at the latest.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// Longest `Retry-After` that a push waits for.
const PUSH_WAIT_MAX: Duration = Duration::from_secs(120);
/// A repository still counts as throttled for this long after its backoff, so that the retries can finish.
const THROTTLE_GRACE: Duration = Duration::from_secs(30);

/// Drives the connections of all repositories, so that a caller needs no runtime and may be inside another.
static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).thread_name("registry").enable_all().build());

/// A repository in a registry. Mirrors are not used.
pub struct Repository {
    session: Arc<Session>,
    redirects: Arc<Redirects>,
    /// End of the backoff after the last 429. No thread sends a request before it.
    retry_at: Mutex<Option<Instant>>,
}

/// For each blob whose last read was redirected, the request that it led to.
type Redirects = Mutex<HashMap<String, Outgoing>>;

#[derive(Deserialize)]
struct TagList {
    #[serde(default)]
    tags: Option<Vec<String>>,
}

impl CredentialSource {
    /// Returns the files in which this user's container tools keep their credentials.
    #[must_use]
    pub fn of_user() -> Self {
        Self::Files(paths::registry_credentials())
    }

    /// Returns the credentials for a repository. This may run a credential helper, whose failure is only a warning.
    ///
    /// # Errors
    /// If a file is unreadable or invalid.
    pub fn find(self, reference: &Reference) -> Result<Option<Credentials>, RegistryError> {
        match self {
            Self::Files(files) => Ok(Account::load(&files, reference.clone())?.into_credentials()),
            Self::Given(given) => Ok(given),
        }
    }
}

impl Repository {
    /// Prepares access to the repository of `reference`, with this host's CA certificates and proxy. Sends nothing yet.
    ///
    /// # Errors
    /// If a CA certificate for the registry is invalid.
    pub fn new(reference: Reference, credentials: CredentialSource) -> Result<Self, RegistryError> {
        Self::open(reference, credentials, false)
    }

    /// Like [`Repository::new`], but asks for permission to upload from the first request on.
    ///
    /// # Errors
    /// If a CA certificate for the registry is invalid.
    pub fn for_push(reference: Reference, credentials: CredentialSource) -> Result<Self, RegistryError> {
        Self::open(reference, credentials, true)
    }

    fn open(reference: Reference, credentials: CredentialSource, is_pushing: bool) -> Result<Self, RegistryError> {
        let certificates = paths::registry_certificates(reference.registry());
        let network = Network::new(reference.registry(), &certificates, Matcher::from_env(), Timeouts::default())?;
        let mut session = Session::new(reference, network, credentials).with_pool();
        session.is_pushing = is_pushing;
        Ok(Self { session: Arc::new(session), redirects: Arc::default(), retry_at: Mutex::new(None) })
    }

    /// Returns the reference that the repository was opened with.
    #[must_use]
    pub fn reference(&self) -> &Reference {
        &self.session.image
    }

    /// Whether the registry's rate limit has recently refused a request, so that a failed read will succeed later.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.retry_at.lock().is_some_and(|at| Instant::now() < at + THROTTLE_GRACE)
    }

    /// Downloads the manifest with the tag or digest of `version`. A digest is verified.
    ///
    /// # Errors
    /// [`RegistryError::Unknown`] if there is no such manifest; other errors if the download fails.
    pub fn manifest(&self, version: &Reference) -> Result<Vec<u8>, RegistryError> {
        let manifest = self.retry(|session| document(session, "manifests", version.version().to_owned(), "the manifest"))?;
        if version.digest().is_some_and(|digest| !digest.matches(&manifest[..]).unwrap_or(false)) {
            return Err(self.session.invalid_response("the manifest does not match its digest"));
        }
        Ok(manifest)
    }

    /// Lists the repository's tags, as far as the registry sends them in one response.
    ///
    /// # Errors
    /// [`RegistryError::Unknown`] if there is no such repository; other errors if the request fails.
    pub fn tags(&self) -> Result<Vec<Reference>, RegistryError> {
        let list = self.retry(|session| document(session, "tags", "list".to_owned(), "the list of tags"))?;
        let list: TagList = serde_json::from_slice(&list).map_err(|_| self.session.invalid_response("invalid list of tags"))?;
        Ok(list.tags.iter().flatten().filter_map(|tag| self.reference().with_version(tag)).collect())
    }

    /// Whether the repository has a blob.
    ///
    /// # Errors
    /// If the digest is invalid, or the request fails.
    pub fn has_blob(&self, digest: &str) -> Result<bool, RegistryError> {
        let digest = self.checked(digest)?;
        match self.retry(|session| head(session, digest.clone())) {
            Err(RegistryError::Unknown { .. }) => Ok(false),
            found => found.map(|()| true),
        }
    }

    /// Downloads a range of a blob, which the caller has to bound and to verify. The result has exactly the range's length.
    ///
    /// # Errors
    /// If the digest is invalid, the repository lacks the blob or the range, or the download fails.
    pub fn read_blob(&self, digest: &str, range: Range<u64>) -> Result<Vec<u8>, RegistryError> {
        let digest = self.checked(digest)?;
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let read = self.retry(|session| read_range(session, Arc::clone(&self.redirects), digest.clone(), range.clone()));
        read.map_err(|error| match error {
            RegistryError::Unknown { host, image } => RegistryError::Missing { host, image, part: digest },
            other => other,
        })
    }

    /// Uploads a blob whose digest is `digest`.
    ///
    /// # Errors
    /// If the digest is invalid, or the upload fails.
    pub fn put_blob(&self, digest: &str, content: Vec<u8>) -> Result<(), RegistryError> {
        let (digest, content) = (self.checked(digest)?, Bytes::from(content));
        self.retry(|session| upload(session, digest.clone(), content.clone()))
    }

    /// Uploads a manifest under the tag of the repository's reference.
    ///
    /// # Errors
    /// If the upload fails.
    pub fn put_manifest(&self, media_type: &'static str, content: Vec<u8>) -> Result<(), RegistryError> {
        let content = Bytes::from(content);
        self.retry(|session| upload_manifest(session, media_type, content.clone()))
    }

    /// Validates a digest, which becomes part of a URL.
    fn checked(&self, digest: &str) -> Result<String, RegistryError> {
        Digest::parse(digest).map(|digest| digest.to_string()).ok_or_else(|| self.session.invalid_response("invalid digest"))
    }

    fn retry<T, F>(&self, attempt: impl Fn(Arc<Session>) -> F) -> Result<T, RegistryError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, RegistryError>> + Send + 'static,
    {
        let mut attempts = 0;
        let mut backoff = Backoff::new(self.session.retry_delay(), BACKOFF_MAX);
        loop {
            let delay = backoff.next_delay();
            attempts += 1;
            let is_last = attempts >= ATTEMPTS_MAX;
            self.wait_for_backoff()?;
            let outcome = self.block_on(attempt(Arc::clone(&self.session)));
            if let Err(RegistryError::RateLimited { after, .. }) = &outcome {
                let mut retry_at = self.retry_at.lock();
                *retry_at = (*retry_at).max(Some(Instant::now() + after.unwrap_or(delay).min(BACKOFF_MAX)));
            }
            match outcome {
                Err(RegistryError::RateLimited { after: Some(after), .. }) if after <= self.wait_max() && !is_last => {}
                Err(RegistryError::Interrupted { host, received, cause, .. }) if is_last => {
                    return Err(RegistryError::Interrupted { host, attempts, received, cause });
                }
                Err(error) if error.is_transient() && self.session.has_responded() && !is_last => {}
                outcome => return outcome,
            }
            std::thread::sleep(delay);
        }
    }

    /// Sleeps through a short backoff. During a long one it fails without a request, so that no thread is tied up.
    fn wait_for_backoff(&self) -> Result<(), RegistryError> {
        let retry_at = *self.retry_at.lock();
        let left = retry_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        if left > self.wait_max() {
            return Err(RegistryError::RateLimited { host: self.session.host().to_owned(), after: Some(left), login: None });
        }
        std::thread::sleep(left);
        Ok(())
    }

    fn wait_max(&self) -> Duration {
        if self.session.is_pushing { PUSH_WAIT_MAX } else { RETRY_AFTER_MAX }
    }

    fn block_on<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, RegistryError>> + Send + 'static,
    ) -> Result<T, RegistryError> {
        let failed =
            |why: String| RegistryError::Unreachable { host: self.session.host().to_owned(), source: io::Error::other(why) };
        let runtime = RUNTIME.as_ref().map_err(|error| failed(error.to_string()))?;
        let (sender, outcome) = mpsc::channel();
        runtime.spawn(async move { sender.send(request.await).is_ok() });
        outcome.recv().map_err(|_| failed("the request was aborted".to_owned()))?
    }
}

/// Downloads a manifest or another small document.
async fn document(
    session: Arc<Session>,
    kind: &'static str,
    name: String,
    part: &'static str,
) -> Result<Vec<u8>, RegistryError> {
    let mut body = MeteredBody::of(session.get(kind, &name, 0).await?.into_body());
    let mut content = Vec::new();
    while let Some(chunk) = session.chunk(&mut body).await? {
        if (content.len() + chunk.len()) as u64 > MANIFEST_MAX {
            return Err(RegistryError::TooLong { host: session.host().to_owned(), part: part.to_owned(), bytes: MANIFEST_MAX });
        }
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

async fn head(session: Arc<Session>, digest: String) -> Result<(), RegistryError> {
    let request = session.prepare(Method::HEAD, "blobs", &digest).await?;
    session.request(request).await.map(drop)
}

/// Reads from where the registry has redirected an earlier read of the blob, which spares the registry's request budget.
async fn read_range(
    session: Arc<Session>,
    redirects: Arc<Redirects>,
    digest: String,
    range: Range<u64>,
) -> Result<Vec<u8>, RegistryError> {
    let known = redirects.lock().get(&digest).cloned();
    if let Some(request) = known {
        match request_range(&session, request, range.clone()).await {
            Ok((_, content)) => return Ok(content),
            Err(error @ RegistryError::RateLimited { .. }) => return Err(error),
            // The link has probably expired.
            Err(_) => drop(redirects.lock().remove(&digest)),
        }
    }
    let request = session.prepare(Method::GET, "blobs", &digest).await?;
    let url = request.url.clone();
    let (last, content) = request_range(&session, request, range).await?;
    if last.url != url {
        redirects.lock().insert(digest, last);
    }
    Ok(content)
}

/// Returns the last request after any redirects, and the content of the range.
async fn request_range(
    session: &Session,
    mut request: Outgoing,
    range: Range<u64>,
) -> Result<(Outgoing, Vec<u8>), RegistryError> {
    let wanted = HeaderValue::try_from(format!("bytes={}-{}", range.start, range.end - 1)).expect("the range is ASCII");
    request.headers.insert(header::RANGE, wanted);
    let (last, response) = session.request(request).await?;
    let begin = match response.status() {
        StatusCode::PARTIAL_CONTENT if range_start(response.headers()) == Some(range.start) => range.start,
        StatusCode::PARTIAL_CONTENT => return Err(session.invalid_response("Content-Range does not match the requested range")),
        // Range requests are optional for registries.
        _ => 0,
    };
    Ok((last, cut(session, response.into_body(), begin, range).await?))
}

/// Reads `range` from a body that starts at offset `at` of its blob.
async fn cut(session: &Session, body: Incoming, mut at: u64, range: Range<u64>) -> Result<Vec<u8>, RegistryError> {
    let (mut body, mut content) = (MeteredBody::of(body), Vec::new());
    // A body that ends with the range is read to its end, so that its connection can be reused.
    while at <= range.end {
        let Some(chunk) = session.chunk(&mut body).await? else { break };
        let position = |offset: u64| usize::try_from(offset.saturating_sub(at)).unwrap_or(usize::MAX).min(chunk.len());
        content.extend_from_slice(&chunk[position(range.start)..position(range.end)]);
        at += chunk.len() as u64;
    }
    if at < range.end { Err(session.invalid_response("a blob is shorter than its manifest states")) } else { Ok(content) }
}

async fn upload(session: Arc<Session>, digest: String, content: Bytes) -> Result<(), RegistryError> {
    let start = session.prepare(Method::POST, "blobs", "uploads/").await?;
    let (start, started) = session.request(start).await?;
    let mut put = session.referral(Method::PUT, &start, started.headers())?;
    let separator = if put.url.query().is_some() { '&' } else { '?' };
    let url = format!("{}{separator}digest={}", put.url, api::client::segment(&digest));
    put.url = url.parse().map_err(|_| session.invalid_response("invalid URL"))?;
    put.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    put.body = content;
    session.request(put).await.map(drop)
}

async fn upload_manifest(session: Arc<Session>, media_type: &'static str, content: Bytes) -> Result<(), RegistryError> {
    let mut put = session.prepare(Method::PUT, "manifests", session.image.version()).await?;
    put.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    put.body = content;
    session.request(put).await.map(drop)
}
