//! Downloads the manifests and blobs of an image, with retries and resumption.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::StatusCode;
use hyper::body::Body;
use hyper::header::{self, HeaderMap};
use hyper_util::client::proxy::matcher::Matcher;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};
use types::Backoff;

use super::super::digest::Digest;
use super::super::message::warn;
use super::super::packed::Packed;
use super::credentials::CredentialSource;
use super::error::RegistryError;
use super::layers::{LayerCache, LayerLock};
use super::network::{Network, Timeouts};
use super::reference::Reference;
use super::session::{MeteredBody, Session};

/// Maximum manifest size, which is the size that registries are required to accept.
pub(super) const MANIFEST_MAX: u64 = 4 << 20;
/// Maximum number of concurrent downloads.
const CONCURRENT_DOWNLOADS: usize = 3;
/// Maximum number of attempts per download. The count resets after every `PROGRESS_BYTES` received.
pub(super) const ATTEMPTS_MAX: u32 = 5;
const PROGRESS_BYTES: u64 = 1 << 20;
/// Longest `Retry-After` delay that counts as an ordinary retry.
pub(super) const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
/// Total time that a pull spends in longer delays. A delay that would exceed it fails the pull.
const BACKOFF_TOTAL_MAX: Duration = Duration::from_secs(300);
/// The entry point of an OCI layout.
const INDEX: &str = "index.json";

/// Host configuration for pulling an image.
pub(crate) struct PullConfig {
    pub(crate) credentials: CredentialSource,
    /// Directories with CA certificates that are trusted in addition to the system's.
    pub(crate) certificates: Vec<PathBuf>,
    pub(crate) proxies: Matcher,
    pub(crate) timeouts: Timeouts,
    /// Whether the registry and the hosts that it refers to may have private addresses.
    pub(crate) allows_private: bool,
    pub(crate) layers: Option<LayerCache>,
    /// Whether another source is tried if this one fails. If so, a long rate limit fails the pull at once.
    pub(crate) has_fallback: bool,
}

/// A manifest or blob to download, with the digest and size from its descriptor.
pub(crate) struct Part {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    /// Whether this is a manifest, which registries serve at a different endpoint than blobs.
    pub(crate) is_manifest: bool,
}

/// An image that is being pulled from a registry.
pub(crate) struct Pull {
    /// The image reference, for messages.
    name: PathBuf,
    session: Session,
    /// Drives the connections while the caller blocks on a download.
    runtime: Runtime,
    parts: RefCell<Parts>,
    progress: Progress,
    wait_budget: WaitBudget,
    layers: Option<LayerCache>,
    /// Digest of the top-level manifest.
    digest: String,
}

/// Downloaded parts, stored back to back in an unnamed temporary file, and cached ones. They are indexed by layout path.
struct Parts {
    file: Arc<File>,
    end: u64,
    ranges: BTreeMap<String, Packed>,
}

/// Download progress: bytes received, and the total known so far.
struct Progress {
    on_progress: Box<dyn Fn(String)>,
    received: Cell<u64>,
    of: Cell<u64>,
}

/// A pull's budget for long `Retry-After` delays.
struct WaitBudget {
    left: Cell<Duration>,
    /// End of the latest delay.
    until: Cell<Instant>,
}

/// A download and its expected size.
struct Download<'a> {
    kind: &'static str,
    name: &'a str,
    /// Name of the download in messages.
    part: &'a str,
    bytes: u64,
    /// Whether `bytes` is the exact size or an upper limit.
    is_exact: bool,
}

impl Pull {
    /// Starts a pull by fetching the image's top-level manifest. `on_progress` receives progress messages.
    pub(crate) fn begin(image: Reference, config: PullConfig, on_progress: Box<dyn Fn(String)>) -> Result<Self, RegistryError> {
        let disk = |source| RegistryError::Disk { host: image.registry().to_owned(), source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(disk)?;
        let file = Arc::new(tempfile::tempfile().map_err(disk)?);
        let network = Network::new(image.registry(), &config.certificates, config.proxies, config.timeouts)?;
        let mut pull = Self {
            name: PathBuf::from(image.to_string()),
            session: Session::new(image, network.allowing_private(config.allows_private), config.credentials),
            runtime,
            parts: RefCell::new(Parts { file, end: 0, ranges: BTreeMap::new() }),
            progress: Progress { on_progress, received: Cell::new(0), of: Cell::new(0) },
            wait_budget: WaitBudget::new(if config.has_fallback { Duration::ZERO } else { BACKOFF_TOTAL_MAX }),
            layers: config.layers,
            digest: String::new(),
        };
        pull.digest = pull.index()?.to_string();
        Ok(pull)
    }

    pub(crate) fn digest(&self) -> &str {
        &self.digest
    }

    pub(crate) fn name(&self) -> &PathBuf {
        &self.name
    }

    pub(crate) fn has(&self, path: &str) -> bool {
        self.parts.borrow().ranges.contains_key(path)
    }

    pub(crate) fn open(&self, path: &str) -> Option<Packed> {
        self.parts.borrow().ranges.get(path).cloned()
    }

    /// Downloads the parts that are missing. Their digests are verified later, when they are read.
    pub(crate) fn fetch(&self, wanted: &[Part]) -> Result<(), RegistryError> {
        let (by_path, mut missing): (BTreeMap<String, &Part>, _) =
            (wanted.iter().map(|part| (part.digest.path(), part)).collect(), Vec::new());
        for (path, part) in by_path.into_iter().filter(|(path, _)| !self.has(path)) {
            let layers = self.layers.as_ref().filter(|_| !part.is_manifest);
            let lock = layers.map(|layers| layers.lock(&part.digest)).transpose().map_err(|source| self.disk(source))?;
            let mut parts = self.parts.borrow_mut();
            match layers.and_then(|layers| layers.get(&part.digest)) {
                Some(cached) => drop(parts.ranges.insert(path, cached)),
                None => missing.push((part, parts.reserve(part.bytes).map_err(|source| self.disk(source))?, lock)),
            }
        }
        self.progress.expect(missing.iter().map(|(part, ..)| part.bytes).sum());
        let used: Vec<String> = wanted.iter().map(|part| part.digest.to_string()).collect();
        let fetched = stream::iter(missing).map(|(part, at, lock)| self.fetch_one(part, at, lock, &used));
        self.runtime.block_on(fetched.buffer_unordered(CONCURRENT_DOWNLOADS).try_collect::<()>())
    }

    /// Downloads a part, and caches it if it is locked. `used` names the layers that must stay in the cache.
    async fn fetch_one(&self, part: &Part, at: u64, lock: Option<LayerLock>, used: &[String]) -> Result<(), RegistryError> {
        self.part(part, at).await?;
        let packed = self.parts.borrow().packed(at, part.bytes);
        if let Some((layers, _lock)) = self.layers.as_ref().zip(lock) {
            layers.put(&part.digest, &packed, used).unwrap_or_else(|error| warn(&format!("cannot cache a layer: {error}")));
        }
        self.parts.borrow_mut().ranges.insert(part.digest.path(), packed);
        Ok(())
    }

    async fn part(&self, part: &Part, at: u64) -> Result<(), RegistryError> {
        let digest = part.digest.to_string();
        let kind = if part.is_manifest { "manifests" } else { "blobs" };
        let wanted = Download { kind, name: &digest, part: &digest, bytes: part.bytes, is_exact: true };
        self.download(&wanted, at).await.map(drop).map_err(|error| match error {
            RegistryError::Unknown { host, image } => RegistryError::Missing { host, image, part: digest.clone() },
            other => other,
        })
    }

    /// Fetches the manifest for the image's tag or digest, and creates an `index.json` that points to it. Returns its digest.
    fn index(&self) -> Result<Digest, RegistryError> {
        let version = self.session.image.version();
        let wanted = Download { kind: "manifests", name: version, part: "the manifest", bytes: MANIFEST_MAX, is_exact: false };
        let at = self.parts.borrow().end;
        let bytes = self.runtime.block_on(self.download(&wanted, at))?;
        let mut parts = self.parts.borrow_mut();
        let manifest = parts.packed(at, bytes);
        let digest = match self.session.image.digest() {
            Some(digest) => digest,
            None => Digest::of(manifest.part()).map_err(|source| self.disk(source))?,
        };
        let index = json!({ "manifests": [{ "digest": digest.to_string(), "size": bytes }] }).to_string();
        parts.end = at + bytes;
        let begin = parts
            .reserve(index.len() as u64)
            .and_then(|begin| parts.file.write_all_at(index.as_bytes(), begin).map(|()| begin));
        let begin = begin.map_err(|source| self.disk(source))?;
        let index = parts.packed(begin, index.len() as u64);
        parts.ranges.extend([(digest.path(), manifest), (INDEX.to_owned(), index)]);
        Ok(digest)
    }

    /// Downloads to offset `at` of the file, retrying transient failures. Returns the length.
    async fn download(&self, wanted: &Download<'_>, at: u64) -> Result<u64, RegistryError> {
        let mut received = 0;
        let mut attempts = 0;
        let mut counted = 0;
        let mut backoff = Backoff::new(self.session.retry_delay(), RETRY_AFTER_MAX);

        loop {
            let error = match self.try_download(wanted, at, &mut received).await {
                Ok(()) => return Ok(received),
                Err(error) => error,
            };
            if received >= counted + PROGRESS_BYTES {
                attempts = 0;
                counted = received;
                backoff.reset();
            }

            let retry_delay = backoff.next_delay();
            attempts += 1;
            let is_transient = error.is_transient() && self.session.has_responded();
            let delay = match error {
                RegistryError::RateLimited { after: Some(after), .. }
                    if attempts < ATTEMPTS_MAX && self.wait_budget.admit(after, Instant::now()) =>
                {
                    if after > RETRY_AFTER_MAX {
                        let host = self.session.host();
                        warn(&format!("rate limit reached on {host}; waiting {} s for {}", after.as_secs(), wanted.part));
                    }
                    after.max(retry_delay)
                }
                RegistryError::Interrupted { host, cause, .. } if attempts >= ATTEMPTS_MAX => {
                    return Err(RegistryError::Interrupted { host, attempts, received, cause });
                }
                _ if is_transient && attempts < ATTEMPTS_MAX => retry_delay,
                error => return Err(error),
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Makes one download attempt, resuming after the `received` bytes if possible.
    async fn try_download(&self, wanted: &Download<'_>, at: u64, received: &mut u64) -> Result<(), RegistryError> {
        if wanted.is_exact && *received == wanted.bytes && *received > 0 {
            return Ok(());
        }
        // Resume only downloads of known size. A manifest requested by tag starts over, because the tag may now point
        // elsewhere.
        let from = if wanted.is_exact { *received } else { 0 };
        let response = self.session.get(wanted.kind, wanted.name, from).await?;
        let begin = match response.status() {
            StatusCode::PARTIAL_CONTENT if range_start(response.headers()) == Some(from) => from,
            StatusCode::PARTIAL_CONTENT => {
                return Err(self.session.invalid_response("Content-Range does not match the requested range"));
            }
            _ => 0,
        };
        self.progress.rewind(*received - begin);
        *received = begin;
        let host = || self.session.host().to_owned();
        let body = response.into_body();
        let rest = body.size_hint().exact();
        if let Some(found) =
            rest.map(|rest| begin.saturating_add(rest)).filter(|found| wanted.is_exact && *found != wanted.bytes)
        {
            return Err(RegistryError::Length { host: host(), part: wanted.part.to_owned(), bytes: wanted.bytes, found });
        }
        let mut body = MeteredBody::of(body);
        while let Some(chunk) = self.session.chunk(&mut body).await? {
            let next = *received + chunk.len() as u64;
            if next > wanted.bytes {
                return Err(RegistryError::TooLong { host: host(), part: wanted.part.to_owned(), bytes: wanted.bytes });
            }
            self.parts.borrow().file.write_all_at(&chunk, at + *received).map_err(|source| self.disk(source))?;
            *received = next;
            self.progress.advance(chunk.len() as u64);
        }
        if wanted.is_exact && *received < wanted.bytes {
            return Err(RegistryError::Interrupted {
                host: host(),
                attempts: 1,
                received: *received,
                cause: "the response ended early".to_owned(),
            });
        }
        Ok(())
    }

    fn disk(&self, source: io::Error) -> RegistryError {
        RegistryError::Disk { host: self.session.host().to_owned(), source }
    }
}

impl Parts {
    fn packed(&self, begin: u64, length: u64) -> Packed {
        Packed { file: Arc::clone(&self.file), begin, length }
    }

    /// Reserves `bytes` bytes in the file and returns their offset.
    fn reserve(&mut self, bytes: u64) -> io::Result<u64> {
        let begin = self.end;
        let end = begin.checked_add(bytes).filter(|end| i64::try_from(*end).is_ok());
        self.end = end.ok_or(io::ErrorKind::FileTooLarge)?;
        Ok(begin)
    }
}

impl Progress {
    fn expect(&self, bytes: u64) {
        self.of.set(self.of.get().saturating_add(bytes));
    }

    fn advance(&self, bytes: u64) {
        let (before, now) = (self.received.get(), self.received.get() + bytes);
        self.received.set(now);
        if before >> 20 != now >> 20 {
            (self.on_progress)(format!("{} of {} MiB", now >> 20, self.of.get().div_ceil(1 << 20)));
        }
    }

    fn rewind(&self, bytes: u64) {
        self.received.set(self.received.get().saturating_sub(bytes));
    }
}

impl WaitBudget {
    fn new(budget: Duration) -> Self {
        Self { left: Cell::new(budget), until: Cell::new(Instant::now()) }
    }

    /// Returns whether a delay may be waited for, and charges a long one. Overlapping delays count once.
    fn admit(&self, delay: Duration, now: Instant) -> bool {
        if delay <= RETRY_AFTER_MAX {
            return true;
        }
        let added = delay.saturating_sub(self.until.get().saturating_duration_since(now));
        let Some(left) = self.left.get().checked_sub(added) else { return false };
        self.left.set(left);
        self.until.set(self.until.get().max(now + delay));
        true
    }
}

/// Parses the start offset from `Content-Range: bytes START-END/TOTAL`.
pub(super) fn range_start(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_RANGE)?.to_str().ok()?.strip_prefix("bytes ")?.split_once('-')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_delays_share_one_budget() {
        let backoff = WaitBudget::new(BACKOFF_TOTAL_MAX);
        let start = Instant::now();
        let admit = |delay_s, at_s| backoff.admit(Duration::from_secs(delay_s), start + Duration::from_secs(at_s));
        assert!(!admit(301, 0) && !admit(u64::MAX, 0));
        assert!((0..CONCURRENT_DOWNLOADS).all(|_| admit(200, 0)));
        assert!(!admit(101, 200) && admit(100, 200));
        assert!(!admit(11, 300) && admit(10, 300));
    }
}
