//! Requests to one registry, following the OCI distribution specification. Redirects are followed. Each host receives only its
//! own credentials, and only after it has sent a challenge.

use std::cell::{Cell, OnceCell, RefCell};
use std::error::Error;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Uri};
use tokio::time::timeout;

use super::account::{Account, Login};
use super::error::RegistryError;
use super::network::{Network, Origin};
use super::reference::Reference;

const REDIRECTS_MAX: usize = 5;
const TOKEN_RESPONSE_MAX: usize = 1 << 20;
/// A response times out if fewer bytes than this arrive within the read timeout.
const MIN_BYTES_PER_TIMEOUT: u64 = 64 << 10;
const USER_AGENT: &str = concat!("farfork/", env!("CARGO_PKG_VERSION"));
/// The supported manifest media types.
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Session {
    pub(super) image: Reference,
    network: Network,
    /// Files that may hold credentials.
    files: Vec<PathBuf>,
    /// The scheme, host and port of the registry itself, as opposed to a redirect target.
    origin: OnceCell<Origin>,
    /// The hosts that have asked for authentication.
    accounts: RefCell<Vec<(Origin, Rc<Account>)>>,
    has_responded: Cell<bool>,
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
struct Outgoing {
    url: Uri,
    origin: Origin,
    headers: HeaderMap,
    /// The form body of a POST request, which contains a secret. With `None`, the request is a GET.
    form: Option<String>,
}

impl Session {
    pub(super) fn new(image: Reference, network: Network, files: Vec<PathBuf>) -> Self {
        let (origin, accounts, has_responded) = Default::default();
        Self { image, network, files, origin, accounts, has_responded }
    }

    pub(super) fn host(&self) -> &str {
        self.image.registry()
    }

    pub(super) fn retry_delay(&self) -> Duration {
        self.network.timeouts.retry_delay
    }

    /// Whether the registry has responded at least once. If so, a later failure is probably temporary.
    pub(super) fn has_responded(&self) -> bool {
        self.has_responded.get()
    }

    /// Sends a GET for the image's `kind/name`, starting at byte `from`. Any unsuccessful response becomes an error.
    pub(super) async fn get(&self, kind: &str, name: &str, from: u64) -> Result<Response<Incoming>, RegistryError> {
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
        let mut headers = HeaderMap::new();
        // Accept any type for blobs: some registries reject a request whose `Accept` types do not match the blob.
        headers.insert(header::ACCEPT, HeaderValue::from_static(if kind == "manifests" { MANIFESTS } else { "*/*" }));
        if from > 0 {
            headers.insert(header::RANGE, HeaderValue::try_from(format!("bytes={from}-")).expect("the range is ASCII"));
        }
        let request = Outgoing { url, origin: origin.clone(), headers, form: None };
        // A token can expire during a pull, so each request may log in once per host.
        let mut logged_in: Vec<Origin> = Vec::new();
        loop {
            let (last, response) = self.follow(request.clone(), |to| self.authorization(to)).await?;
            let is_final = logged_in.contains(&last.origin) || logged_in.len() > REDIRECTS_MAX;
            if response.status() != StatusCode::UNAUTHORIZED || is_final {
                return self.check_status(response, &last.origin, self.account(&last.origin).as_deref());
            }
            let account = self.open_account(&last)?;
            let authorization = self.log_in(&account, response.headers(), &last.origin).await?;
            account.authorization.replace(Some(authorization));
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
            let to = response.headers().get(header::LOCATION).and_then(|to| to.to_str().ok());
            let url = to
                .and_then(|to| resolve(&request.url, to))
                .ok_or_else(|| self.invalid_response("redirect without a valid Location header"))?;
            let origin = self.allowed_origin(&request.origin, &url)?;
            if request.form.is_some() && origin != request.origin {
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
        let mut sender = self.network.connect(&outgoing.origin, &host).await?;
        let path = outgoing.url.path_and_query().map_or("/", |path| path.as_str());
        let method = if outgoing.form.is_some() { Method::POST } else { Method::GET };
        let body = Full::new(Bytes::from(outgoing.form.clone().unwrap_or_default()));
        let mut request =
            Request::builder().method(method).uri(path).body(body).map_err(|_| self.invalid_response("invalid URL"))?;
        *request.headers_mut() = outgoing.headers.clone();
        let authority = outgoing.url.authority().map(|authority| authority.as_str()).unwrap_or_default();
        // Strip user information before an @.
        let authority = authority.rsplit('@').next().unwrap_or_default();
        let authority = HeaderValue::try_from(authority).map_err(|_| self.invalid_response("invalid URL"))?;
        request.headers_mut().insert(header::HOST, authority);
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        if let Some(authorization) = authorization {
            request.headers_mut().insert(header::AUTHORIZATION, authorization);
        }
        let response = self.with_timeout(&host, sender.send_request(request)).await?.map_err(|error| broken(&host, &error))?;
        self.has_responded.set(true);
        Ok(response)
    }

    async fn with_timeout<T>(&self, host: &str, what: impl Future<Output = T>) -> Result<T, RegistryError> {
        let limit = self.network.timeouts.read;
        timeout(limit, what).await.map_err(|_| RegistryError::Timeout { host: host.to_owned(), timeout: limit })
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

    fn account(&self, origin: &Origin) -> Option<Rc<Account>> {
        self.accounts.borrow().iter().find(|(of, _)| of == origin).map(|(_, account)| Rc::clone(account))
    }

    fn authorization(&self, origin: &Origin) -> Option<HeaderValue> {
        self.account(origin).and_then(|account| account.authorization.borrow().clone())
    }

    /// Returns the account for the host that responded to this request with 401, loading it on first use.
    fn open_account(&self, request: &Outgoing) -> Result<Rc<Account>, RegistryError> {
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
        let account = Rc::new(Account::load(&self.files, place)?);
        self.accounts.borrow_mut().push((origin.clone(), Rc::clone(&account)));
        Ok(account)
    }

    /// Responds to the authentication challenges of the host at `from`. Returns the `Authorization` header.
    async fn log_in(&self, account: &Account, challenges: &HeaderMap, from: &Origin) -> Result<HeaderValue, RegistryError> {
        let (url, authorization, form) = match account.login(challenges, &self.image)? {
            Login::Basic(authorization) => return Ok(authorization),
            Login::Token { url, authorization, form } => (url, authorization, form),
        };
        let service = self.allowed_origin(from, &url)?;
        let mut headers = HeaderMap::new();
        if form.is_some() {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
        }
        let request = Outgoing { url, origin: service.clone(), headers, form };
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

fn broken(host: &str, error: &hyper::Error) -> RegistryError {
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
fn resolve(from: &Uri, to: &str) -> Option<Uri> {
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
