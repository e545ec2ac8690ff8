//! Requests to one registry, following the OCI distribution specification. Redirects are followed. Each host receives only its
//! own credentials, and only after it has sent a challenge.

use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::super::message::escaped;
use super::account::{Account, Login};
use super::credentials::CredentialSource;
use super::error::RegistryError;
use super::network::{Network, Origin, Sender};
use super::pool::Pool;
use super::reference::Reference;
use super::rejection::read_reason;

const REDIRECTS_MAX: usize = 5;
const TOKEN_RESPONSE_MAX: usize = 1 << 20;
/// A response times out if fewer bytes than this arrive within the read timeout.
const MIN_BYTES_PER_TIMEOUT: u64 = 64 << 10;
pub(super) const USER_AGENT: &str = concat!("farfork/", env!("CARGO_PKG_VERSION"));
/// The supported manifest media types.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Session {
    pub(super) image: Reference,
    network: Network,
    credentials: CredentialSource,
    /// Connections that are kept for further requests. With `None`, each request opens its own.
    pool: Option<Pool>,
    /// The scheme, host and port of the registry itself, as opposed to a redirect target.
    origin: OnceLock<Origin>,
    /// The hosts that have asked for authentication.
    accounts: Mutex<Vec<(Origin, Arc<Account>)>>,
    has_responded: AtomicBool,
    /// Whether even reads ask for a token that allows uploads. Some registries create a repository only for such a token.
    pub(super) is_pushing: bool,
}

/// A response body with a byte counter, used to detect a download that has become too slow.
pub(super) struct MeteredBody {
    body: Incoming,
    since: Instant,
    bytes: u64,
}

impl MeteredBody {
    pub(super) fn of(body: Incoming) -> Self {
        Self { body, since: Instant::now(), bytes: 0 }
    }
}

/// A request without its `Authorization` header, which depends on the origin.
#[derive(Clone)]
pub(super) struct Outgoing {
    method: Method,
    pub(super) url: Uri,
    origin: Origin,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// Whether the body contains a secret, which must not follow a redirect to another host.
    has_secret: bool,
}

impl Outgoing {
    fn new(method: Method, url: Uri, origin: Origin) -> Self {
        Self { method, url, origin, headers: HeaderMap::new(), body: Bytes::new(), has_secret: false }
    }
}

impl Session {
    pub(super) fn new(image: Reference, network: Network, credentials: CredentialSource) -> Self {
        let (origin, accounts, has_responded) = Default::default();
        Self { image, network, credentials, pool: None, origin, accounts, has_responded, is_pushing: false }
    }

    /// Makes the session reuse its connections, which pays for many small requests.
    pub(super) fn with_pool(self) -> Self {
        Self { pool: Some(Pool::default()), ..self }
    }

    pub(super) fn host(&self) -> &str {
        self.image.registry()
    }

    pub(super) fn retry_delay(&self) -> Duration {
        self.network.timeouts.retry_delay
    }

    /// Whether the registry has responded at least once. If so, a later failure is probably temporary.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded.load(Ordering::Relaxed)
    }

    /// Sends a GET for the image's `kind/name`, starting at byte `from`. Any unsuccessful response becomes an error.
    pub(super) async fn get(&self, kind: &str, name: &str, from: u64) -> Result<Response<Incoming>, RegistryError> {
        let mut request = self.prepare(Method::GET, kind, name).await?;
        if from > 0 {
            request.headers.insert(header::RANGE, HeaderValue::try_from(format!("bytes={from}-")).expect("the range is ASCII"));
        }
        Ok(self.request(request).await?.1)
    }

    /// Builds a request for the repository's `kind/name`.
    pub(super) async fn prepare(&self, method: Method, kind: &str, name: &str) -> Result<Outgoing, RegistryError> {
        let origin = match self.origin.get() {
            Some(origin) => origin,
            None => {
                let found = self.network.origin(self.image.host()).await?;
                self.origin.get_or_init(|| found)
            }
        };
        let scheme = if origin.is_plain { "http" } else { "https" };
        let url =
            format!("{scheme}://{}{}/v2/{}/{kind}/{name}", self.image.host(), self.image.base_path(), self.image.repository());
        let url: Uri = url.parse().map_err(|_| self.invalid_response("the registry's address does not form a valid URL"))?;
        let mut request = Outgoing::new(method, url, origin.clone());
        // Accept any type for blobs: some registries reject a request whose `Accept` types do not match the blob.
        request.headers.insert(header::ACCEPT, HeaderValue::from_static(if kind == "manifests" { MANIFESTS } else { "*/*" }));
        Ok(request)
    }

    /// Builds a request for the `Location` in the response to `from`.
    pub(super) fn referral(&self, method: Method, from: &Outgoing, response: &HeaderMap) -> Result<Outgoing, RegistryError> {
        let to = response.get(header::LOCATION).and_then(|to| to.to_str().ok());
        let url = to
            .and_then(|to| resolve(&from.url, to))
            .ok_or_else(|| self.invalid_response("redirect without a valid Location header"))?;
        let origin = self.allowed_origin(&from.origin, &url)?;
        Ok(Outgoing::new(method, url, origin))
    }

    /// Sends a request, following redirects and logging in as necessary. Returns the last request and its response. Any
    /// unsuccessful response becomes an error.
    pub(super) async fn request(&self, request: Outgoing) -> Result<(Outgoing, Response<Incoming>), RegistryError> {
        // A token can expire during a transfer, so each request may log in once per host.
        let mut logged_in: Vec<Origin> = Vec::new();
        loop {
            let (last, mut response) = self.follow(request.clone(), |to| self.authorization(to)).await?;
            let is_final = logged_in.contains(&last.origin) || logged_in.len() > REDIRECTS_MAX;
            if response.status() != StatusCode::UNAUTHORIZED || is_final {
                let is_stored = !last.method.is_safe() && response.status().is_success();
                let account = self.account(&last.origin);
                if !last.method.is_safe() {
                    self.check_rejection(&last, &mut response, account.as_deref()).await?;
                }
                let response =
                    if is_stored { response } else { self.check_status(response, &last.origin, account.as_deref())? };
                return Ok((last, response));
            }
            let account = self.open_account(&last)?;
            let authorization = self.log_in(&account, response.headers(), &last).await?;
            *account.authorization.lock() = Some(authorization);
            logged_in.push(last.origin);
        }
    }

    /// Returns the next chunk of a response body, or `None` at its end.
    pub(super) async fn chunk(&self, of: &mut MeteredBody) -> Result<Option<Bytes>, RegistryError> {
        loop {
            let frame = self.with_timeout(self.host(), of.body.frame()).await?;
            let Some(frame) = frame else { return Ok(None) };
            let frame = frame.map_err(|error| broken(self.host(), &error))?;
            let limit = self.network.timeouts.read;
            if of.since.elapsed() > limit {
                if of.bytes < MIN_BYTES_PER_TIMEOUT {
                    return Err(RegistryError::Timeout { host: self.host().to_owned(), timeout: limit });
                }
                (of.since, of.bytes) = (Instant::now(), 0);
            }
            if let Ok(bytes) = frame.into_data() {
                of.bytes += bytes.len() as u64;
                return Ok(Some(bytes));
            }
        }
    }

    pub(super) fn invalid_response(&self, what: &'static str) -> RegistryError {
        RegistryError::InvalidResponse { host: self.host().to_owned(), what }
    }

    /// Sends a request and follows its redirects. Returns the last request and its response.
    async fn follow(
        &self,
        mut request: Outgoing,
        authorization: impl Fn(&Origin) -> Option<HeaderValue>,
    ) -> Result<(Outgoing, Response<Incoming>), RegistryError> {
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(&request, authorization(&request.origin)).await?;
            if !response.status().is_redirection() {
                return Ok((request, response));
            }
            let Outgoing { url, origin, .. } = self.referral(request.method.clone(), &request, response.headers())?;
            if request.has_secret && origin != request.origin {
                return Err(self.invalid_response(
                    "the token service redirects to another host, which must not receive the identity token",
                ));
            }
            (request.url, request.origin) = (url, origin);
        }
        Err(self.invalid_response("too many redirects"))
    }

    /// Returns the origin of `url`, to which the server at `from` has referred this client. Fails if following it is not
    /// allowed.
    fn allowed_origin(&self, from: &Origin, url: &Uri) -> Result<Origin, RegistryError> {
        let to = Origin::of(url).ok_or_else(|| self.invalid_response("it refers to a URL that is neither https nor http"))?;
        let plain = || RegistryError::Plain { host: self.host().to_owned(), to: to.host.clone() };
        if from.may_redirect_to(&to) { Ok(to) } else { Err(plain()) }
    }

    async fn send(&self, outgoing: &Outgoing, authorization: Option<HeaderValue>) -> Result<Response<Incoming>, RegistryError> {
        let host = self.name_of(&outgoing.origin);
        if let Some(sender) = self.pool.as_ref().and_then(|pool| pool.take(&outgoing.origin)) {
            match self.send_on(sender, &host, outgoing, authorization.clone()).await {
                // The server may have closed the idle connection.
                Err(RegistryError::Interrupted { .. }) => {}
                other => return other,
            }
        }
        let sender = self.network.connect(&outgoing.origin, &host).await?;
        self.send_on(sender, &host, outgoing, authorization).await
    }

    async fn send_on(
        &self,
        mut sender: Sender,
        host: &str,
        outgoing: &Outgoing,
        authorization: Option<HeaderValue>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let path = outgoing.url.path_and_query().map_or("/", |path| path.as_str());
        let request = Request::builder().method(outgoing.method.clone()).uri(path).body(Full::new(outgoing.body.clone()));
        let mut request = request.map_err(|_| self.invalid_response("invalid URL"))?;
        *request.headers_mut() = outgoing.headers.clone();
        let authority = outgoing.url.authority().map(|authority| authority.as_str()).unwrap_or_default();
        // Strip user information before an @.
        let authority = authority.rsplit('@').next().unwrap_or_default();
        let authority = HeaderValue::try_from(authority).map_err(|_| self.invalid_response("invalid URL"))?;
        request.headers_mut().insert(header::HOST, authority);
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        if !outgoing.method.is_safe() {
            request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(outgoing.body.len()));
        }
        if let Some(authorization) = authorization {
            request.headers_mut().insert(header::AUTHORIZATION, authorization);
        }
        // The response follows the body, so an upload gets one more read timeout for each MiB.
        let periods = u32::try_from(1 + (outgoing.body.len() >> 20)).unwrap_or(u32::MAX);
        let limit = self.network.timeouts.read.saturating_mul(periods);
        let response = timeout(limit, sender.send_request(request)).await;
        let response = response.map_err(|_| RegistryError::Timeout { host: host.to_owned(), timeout: limit })?;
        let response = response.map_err(|error| broken(host, &error))?;
        self.has_responded.store(true, Ordering::Relaxed);
        if let Some(pool) = &self.pool {
            pool.put(&outgoing.origin, sender);
        }
        Ok(response)
    }

    async fn with_timeout<T>(&self, host: &str, what: impl Future<Output = T>) -> Result<T, RegistryError> {
        let limit = self.network.timeouts.read;
        timeout(limit, what).await.map_err(|_| RegistryError::Timeout { host: host.to_owned(), timeout: limit })
    }

    /// Converts a client error in the response to an upload into an error with the registry's reason.
    async fn check_rejection(
        &self,
        request: &Outgoing,
        response: &mut Response<Incoming>,
        account: Option<&Account>,
    ) -> Result<(), RegistryError> {
        let status = response.status().as_u16();
        if !(400..500).contains(&status) || matches!(status, 401 | 408 | 429) {
            return Ok(());
        }
        let reason = timeout(self.network.timeouts.read, read_reason(response.body_mut())).await.unwrap_or_default();
        let reason = reason.filter(|reason| !account.is_some_and(|account| account.is_quoted_in(reason)));
        // Registries also respond with 403 to a full quota. Without a reason it is taken for a lack of permission.
        if status == 403 && reason.is_none() {
            return Ok(());
        }
        let part = if request.url.path().contains("/manifests/") { "the manifest" } else { "a blob" };
        Err(RegistryError::Rejected {
            host: self.name_of(&request.origin),
            part,
            status,
            reason: reason.as_deref().map(escaped),
        })
    }

    /// Converts an unsuccessful response from `from` into an error. `account` is the account used for the request.
    fn check_status(
        &self,
        response: Response<Incoming>,
        from: &Origin,
        account: Option<&Account>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let (host, image) = (self.name_of(from), self.image.to_string());
        Err(match (response.status(), account) {
            (StatusCode::OK | StatusCode::PARTIAL_CONTENT, _) => return Ok(response),
            (StatusCode::NOT_FOUND, _) => RegistryError::Unknown { host, image },
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, Some(account)) => account.denied(&self.image),
            // Suggest a login only for the registry itself: it does not help if a storage service rejects a signed URL.
            (StatusCode::FORBIDDEN, None) if self.is_registry(from) => {
                RegistryError::Anonymous { host, image, login: self.image.login() }
            }
            (StatusCode::TOO_MANY_REQUESTS, _) => {
                let login = account.map_or_else(|| self.is_registry(from).then(|| self.image.login()), Account::missing_login);
                RegistryError::RateLimited { host, after: retry_after(response.headers()), login }
            }
            (status, _) => RegistryError::Status { host, status: status.as_u16() },
        })
    }

    fn is_registry(&self, origin: &Origin) -> bool {
        self.origin.get() == Some(origin)
    }

    /// Returns the name of an origin for messages.
    fn name_of(&self, origin: &Origin) -> String {
        if self.is_registry(origin) { self.host().to_owned() } else { origin.to_string() }
    }

    fn account(&self, origin: &Origin) -> Option<Arc<Account>> {
        self.accounts.lock().iter().find(|(of, _)| of == origin).map(|(_, account)| Arc::clone(account))
    }

    fn authorization(&self, origin: &Origin) -> Option<HeaderValue> {
        self.account(origin).and_then(|account| account.authorization.lock().clone())
    }

    /// Returns the account for the host that responded to this request with 401, loading it on first use.
    fn open_account(&self, request: &Outgoing) -> Result<Arc<Account>, RegistryError> {
        let origin = &request.origin;
        if let Some(account) = self.account(origin) {
            return Ok(account);
        }
        let place = if self.is_registry(origin) {
            Some(self.image.clone())
        } else {
            let at = |repository: &str| Reference::qualified(&format!("{origin}/{repository}"));
            repository_in(request.url.path()).and_then(at).or_else(|| at(self.image.repository()))
        };
        let place = place.ok_or_else(|| RegistryError::Status { host: origin.to_string(), status: 401 })?;
        let account = Arc::new(match &self.credentials {
            CredentialSource::Files(files) => Account::load(files, place)?,
            CredentialSource::Given(given) => Account::given(given.clone().filter(|_| self.is_registry(origin)), place),
        });
        self.accounts.lock().push((origin.clone(), Arc::clone(&account)));
        // If another request has added an account meanwhile, the first one counts.
        Ok(self.account(origin).unwrap_or(account))
    }

    /// Responds to the authentication challenges in the response to `from`. Returns the `Authorization` header.
    async fn log_in(&self, account: &Account, challenges: &HeaderMap, from: &Outgoing) -> Result<HeaderValue, RegistryError> {
        let is_write = !from.method.is_safe() || (self.is_pushing && self.is_registry(&from.origin));
        let (url, authorization, form) = match account.login(challenges, &self.image, is_write)? {
            Login::Basic(authorization) => return Ok(authorization),
            Login::Token { url, authorization, form } => (url, authorization, form),
        };
        let service = self.allowed_origin(&from.origin, &url)?;
        let mut request = Outgoing::new(Method::GET, url, service.clone());
        if let Some(form) = form {
            request.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
            (request.method, request.body, request.has_secret) = (Method::POST, form.into(), true);
        }
        let (last, response) = self.follow(request, |to| authorization.clone().filter(|_| *to == service)).await?;
        match response.status() {
            StatusCode::BAD_REQUEST => return Err(account.denied(&self.image)),
            StatusCode::NOT_FOUND => return Err(RegistryError::Status { host: self.name_of(&last.origin), status: 404 }),
            _ => {}
        }
        let (mut body, mut text) =
            (MeteredBody::of(self.check_status(response, &last.origin, Some(account))?.into_body()), Vec::new());
        while let Some(chunk) = self.chunk(&mut body).await? {
            text.extend_from_slice(&chunk);
            if text.len() > TOKEN_RESPONSE_MAX {
                return Err(self.invalid_response("the token response is too large"));
            }
        }
        account.bearer(&text)
    }
}

pub(super) fn broken(host: &str, error: &hyper::Error) -> RegistryError {
    let cause = error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    RegistryError::Interrupted { host: host.to_owned(), attempts: 1, received: 0, cause }
}

/// Extracts the repository from `/v2/REPOSITORY/KIND/NAME`.
fn repository_in(path: &str) -> Option<&str> {
    path.strip_prefix("/v2/")?.rsplitn(3, '/').nth(2)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    let seconds = text.parse().ok().map(Duration::from_secs);
    seconds.or_else(|| httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok())
}

/// Resolves a redirect location against the request's URL.
pub(super) fn resolve(from: &Uri, to: &str) -> Option<Uri> {
    let (scheme, authority) = (from.scheme_str()?, from.authority()?);
    let url = match to {
        _ if to.contains("://") && !to.starts_with(['/', '?']) => to.to_owned(),
        _ if to.starts_with("//") => format!("{scheme}:{to}"),
        _ if to.starts_with('/') => format!("{scheme}://{authority}{to}"),
        _ => format!("{scheme}://{authority}{}/{to}", from.path().rsplit_once('/')?.0),
    };
    url.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absolute_and_relative_redirects_resolve() {
        let from: Uri = "https://a.example/v2/x/blobs/y?z".parse().unwrap();
        for (to, url) in [
            ("https://b.example/c?d=e%2F", "https://b.example/c?d=e%2F"),
            ("//b.example/c", "https://b.example/c"),
            ("/c?u=http://d", "https://a.example/c?u=http://d"),
            ("c", "https://a.example/v2/x/blobs/c"),
        ] {
            assert_eq!(resolve(&from, to), Some(url.parse().unwrap()), "{to}");
        }
        assert_eq!(resolve(&from, "https://a b/"), None);
    }

    #[test]
    fn retry_after_accepts_seconds_and_dates() {
        let later = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(600));
        let parse =
            |text: &str| retry_after(&HeaderMap::from_iter([(header::RETRY_AFTER, HeaderValue::try_from(text).unwrap())]));
        assert_eq!(parse("30"), Some(Duration::from_secs(30)));
        assert!(parse(&later).is_some_and(|after| (500..=600).contains(&after.as_secs())));
        assert_eq!((parse("soon"), retry_after(&HeaderMap::new())), (None, None));
    }
}
