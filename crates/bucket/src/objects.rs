//! Requests for the objects under a prefix, with retries and deadlines.
//!
//! Requests run on threads of their own, so that a page fault never waits for the node's runtime, and callers may block on any
//! thread.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use rustix::io::Errno;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep, timeout_at};
use types::Backoff;

use crate::http::{BODY_LEN_MAX, Rejection, causes};
use crate::{BucketError, Settings};

/// The slowest transfer that does not time out, in bytes per second.
const RATE_MIN: u64 = 256 << 10;
/// Time by which each listed object extends the deadline of a listing.
const TIME_PER_LISTED: Duration = Duration::from_millis(2);
const LISTED_MAX: usize = 1 << 20;
/// Sorts before the name of every object that farfork writes.
const BEFORE_ALL_NAMES: &str = "!";
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Number of times that invalid data is requested before it counts as corrupt.
pub(crate) const READ_ATTEMPTS: usize = 3;
/// Maximum length of a cause in an error, in characters.
const CAUSE_LEN_MAX: usize = 200;

/// The objects under a prefix. Keys are relative to it.
pub(crate) struct Objects {
    store: Arc<dyn ObjectStore>,
    prefix: Arc<str>,
    /// The directory of the prefix, if the objects are files.
    directory: Option<PathBuf>,
    /// `None` only while this value is dropped.
    runtime: Option<Runtime>,
    /// Decides the fate of each request.
    #[cfg(feature = "testing")]
    pub(crate) hook: Option<Hook>,
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The key, relative to the prefix.
    pub key: String,
    /// Size in bytes. It is 0 for an archived object.
    pub len: u64,
    /// Time at which it was written, by the clock of the server.
    pub modified: SystemTime,
}

/// Carries out or drops the request for a key, in a test. Returns whether the client gets the response.
#[cfg(feature = "testing")]
type Hook = Arc<dyn Fn(&str, &Runtime, futures_util::future::BoxFuture<'static, ()>) -> bool + Send + Sync>;

/// A running request.
#[must_use]
pub(crate) struct Pending<T>(mpsc::Receiver<Result<T, BucketError>>);

impl<T> Pending<T> {
    /// Blocks until the request has succeeded, or its last attempt has failed.
    pub(crate) fn wait(self) -> Result<T, BucketError> {
        self.0.recv().unwrap_or_else(|_| Err(BucketError::Unavailable { cause: "the request was aborted".to_owned() }))
    }
}

impl Objects {
    pub(crate) fn new(settings: &Settings) -> Result<Self, BucketError> {
        Self::on(Arc::new(settings.client()?), &settings.url.prefix)
    }

    /// Uses the files below `prefix` in an existing directory as objects. They are synced when they are written.
    pub(crate) fn in_directory(directory: &std::path::Path, prefix: &str) -> Result<Self, BucketError> {
        let failed = |error| BucketError::Directory { path: directory.display().to_string(), cause: last_cause(&error) };
        let files = LocalFileSystem::new_with_prefix(directory).map_err(failed)?.with_fsync(true);
        let mut objects = Self::on(Arc::new(files), prefix)?;
        objects.directory = Some(directory.join(prefix));
        Ok(objects)
    }

    pub(crate) fn on(store: Arc<dyn ObjectStore>, prefix: &str) -> Result<Self, BucketError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).thread_name("bucket").enable_all().build();
        Ok(Self {
            store,
            prefix: prefix.into(),
            directory: None,
            runtime: Some(runtime.map_err(BucketError::Threads)?),
            #[cfg(feature = "testing")]
            hook: None,
        })
    }

    /// Returns the path of an object, if it is a file.
    pub(crate) fn path_of(&self, key: &str) -> Option<PathBuf> {
        self.directory.as_ref().map(|directory| directory.join(key))
    }

    /// Reads a whole object, and returns what `verify` makes of it.
    pub(crate) fn get<T: Send + 'static>(
        &self,
        key: &str,
        timeout: Duration,
        verify: impl Fn(&[u8]) -> Result<T, String> + Clone + Send + 'static,
    ) -> Pending<T> {
        self.start(key, timeout, move |store, path, deadline| {
            let verify = verify.clone();
            async move {
                let corrupt = |why: String| BucketError::Corrupt { key: path.to_string(), why };
                let response = within(deadline, &path, store.get(&path)).await?;
                if response.meta.size > BODY_LEN_MAX as u64 {
                    return Err(corrupt("the object is too long".to_owned()));
                }
                let bytes = within(deadline, &path, response.bytes()).await?;
                verify(&bytes).map_err(corrupt)
            }
        })
    }

    /// Reads a part of an object. The caller verifies it, including its length.
    pub(crate) fn get_range(&self, key: &str, range: Range<u64>, timeout: Duration) -> Pending<Bytes> {
        self.start(key, timeout, move |store, path, deadline| {
            let range = range.clone();
            async move {
                let deadline = deadline + transfer_time(range.end - range.start);
                let response = timeout_at(deadline, store.get_range(&path, range)).await.map_err(|_| timed_out())?;
                response.map_err(|error| classify_read(&error, &path))
            }
        })
    }

    pub(crate) fn put(&self, key: &str, content: Bytes, timeout: Duration) -> Pending<()> {
        self.start(key, timeout, move |store, path, deadline| {
            let (deadline, content) = (deadline + transfer_time(content.len() as u64), content.clone());
            async move { within(deadline, &path, store.put(&path, content.into())).await.map(drop) }
        })
    }

    /// Deletes an object, if it exists.
    pub(crate) fn delete(&self, key: &str, timeout: Duration) -> Pending<()> {
        self.start(key, timeout, |store, path, deadline| async move {
            match within(deadline, &path, store.delete(&path)).await {
                Err(BucketError::Missing { .. }) => Ok(()),
                deleted => deleted,
            }
        })
    }

    /// Lists all objects below a directory.
    pub(crate) fn list(&self, directory: &str, timeout: Duration) -> Pending<Vec<Listed>> {
        let prefix = Arc::clone(&self.prefix);
        self.start(directory, timeout, move |store, path, mut deadline| {
            let prefix = Arc::clone(&prefix);
            async move {
                // SeaweedFS before 4.13 returns a wrong continuation token unless the request has an offset. Its listing then
                // skips objects without an error, and a collection would take their data for garbage.
                let offset = path.clone().join(BEFORE_ALL_NAMES);
                let mut objects = store.list_with_offset(Some(&path), &offset);
                let mut listed = Vec::new();

                for _ in 0..=LISTED_MAX {
                    let Some(object) = within(deadline, &path, objects.try_next()).await? else { return Ok(listed) };
                    let (key, modified) = (object.location.as_ref().strip_prefix(&*prefix), object.last_modified.into());
                    listed.extend(key.map(|key| Listed { key: key.to_owned(), len: object.size, modified }));
                    deadline += TIME_PER_LISTED;
                }
                Err(BucketError::TooLarge { limit: LISTED_MAX, what: "objects in one directory" })
            }
        })
    }

    /// Lists the names of the subdirectories of a directory.
    pub(crate) fn subdirectories(&self, directory: &str, timeout: Duration) -> Pending<Vec<String>> {
        self.start(directory, timeout, |store, path, deadline| async move {
            let listed = within(deadline, &path, store.list_with_delimiter(Some(&path))).await?;
            Ok(listed.common_prefixes.iter().filter_map(|prefix| prefix.filename().map(str::to_owned)).collect())
        })
    }

    /// Starts a request. `attempt` receives the client, the object's path and its deadline, and is repeated for `timeout`.
    fn start<T: Send + 'static, F: Future<Output = Result<T, BucketError>> + Send>(
        &self,
        key: &str,
        timeout: Duration,
        attempt: impl Fn(Arc<dyn ObjectStore>, Path, Instant) -> F + Send + 'static,
    ) -> Pending<T> {
        let (store, path) = (Arc::clone(&self.store), Path::from(format!("{}{key}", self.prefix)));
        let (sender, receiver) = mpsc::sync_channel(1);
        let request = async move {
            let began = Instant::now();
            let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX).with_jitter(fastrand::u64(..));
            let mut reads = 1;

            let outcome = loop {
                let delay = backoff.next_delay();
                let attempting = attempt(Arc::clone(&store), path.clone(), Instant::now() + timeout / 2);
                match attempting.await {
                    Err(BucketError::Corrupt { .. }) if reads < READ_ATTEMPTS => reads += 1,
                    Err(BucketError::Unavailable { .. }) if began.elapsed() + delay < timeout => {}
                    outcome => break outcome,
                }
                sleep(delay).await;
            };
            // The caller may have given up because another request has failed.
            drop(sender.try_send(outcome));
        };
        let runtime = self.runtime.as_ref().expect("not dropped yet");
        #[cfg(feature = "testing")]
        if let Some(hook) = &self.hook {
            let (lost, failure) = mpsc::sync_channel(1);
            drop(lost);
            return Pending(if hook(key, runtime, Box::pin(request)) { receiver } else { failure });
        }
        runtime.spawn(request);
        Pending(receiver)
    }
}

impl Drop for Objects {
    fn drop(&mut self) {
        // A blocking shutdown is not allowed inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes * 1000 / RATE_MIN)
}

async fn within<T>(
    deadline: Instant,
    path: &Path,
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, BucketError> {
    match timeout_at(deadline, request).await {
        Ok(outcome) => outcome.map_err(|error| classify(&error, path)),
        Err(_) => Err(timed_out()),
    }
}

fn timed_out() -> BucketError {
    BucketError::Unavailable { cause: "the request timed out".to_owned() }
}

/// Returns the innermost cause. It may quote the server's response, so it is cleaned and shortened.
fn last_cause(error: &object_store::Error) -> String {
    let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
    cause.chars().filter(|c| !c.is_control()).take(CAUSE_LEN_MAX).collect()
}

fn io_cause(error: &object_store::Error) -> Option<&io::Error> {
    causes(error).find_map(|cause| cause.downcast_ref::<io::Error>())
}

/// Like [`classify`], but a bad sector counts as damage to one object.
fn classify_read(error: &object_store::Error, path: &Path) -> BucketError {
    if io_cause(error).and_then(Errno::from_io_error) == Some(Errno::IO) {
        return BucketError::Corrupt { key: path.to_string(), why: last_cause(error) };
    }
    classify(error, path)
}

fn classify(error: &object_store::Error, path: &Path) -> BucketError {
    let Some(rejection) = causes(error).find_map(|cause| cause.downcast_ref::<Rejection>()) else {
        let (key, cause) = (path.to_string(), last_cause(error));
        let io_kind = io_cause(error).map(io::Error::kind);
        return match error {
            _ if matches!(io_kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) => BucketError::Full { key, cause },
            object_store::Error::NotFound { .. } => BucketError::Missing { key },
            object_store::Error::Generic { store: "LocalFileSystem", .. } if io_kind.is_some() => {
                BucketError::Directory { path: key, cause }
            }
            // A range lies beyond the end of a file.
            object_store::Error::Generic { store: "LocalFileSystem", .. } => BucketError::Corrupt { key, why: cause },
            _ => BucketError::Unavailable { cause },
        };
    };
    let (key, cause) = (path.to_string(), rejection.to_string());
    match (rejection.status.as_u16(), rejection.code.as_deref()) {
        (404, Some("NoSuchKey")) => BucketError::Missing { key },
        (403, Some("InvalidObjectState")) => BucketError::Archived { key },
        (301 | 307, _) | (400, Some("AuthorizationHeaderMalformed" | "IllegalLocationConstraintException")) => {
            match rejection.region.clone() {
                Some(region) => BucketError::WrongRegion { region },
                None => BucketError::Refused { cause },
            }
        }
        (400, Some("InvalidRequest")) => BucketError::InvalidRequest { cause },
        (416, _) => BucketError::Corrupt { key, why: "the object is truncated".to_owned() },
        (408 | 409 | 429 | 500.., _) | (_, Some("RequestTimeout")) => BucketError::Unavailable { cause },
        _ => BucketError::Refused { cause },
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    #[test]
    fn bad_sector_is_damage_only_when_it_is_read() {
        let failure =
            |errno: Errno| object_store::Error::Generic { store: "LocalFileSystem", source: Box::new(io::Error::from(errno)) };
        let path = Path::from("a.pack");
        assert!(classify_read(&failure(Errno::IO), &path).is_of_one_object());
        assert!(!classify_read(&failure(Errno::ACCESS), &path).is_of_one_object());
        assert!(!classify(&failure(Errno::IO), &path).is_of_one_object());
    }

    #[test]
    fn archived_object_is_not_a_refusal_of_the_whole_bucket() {
        let forbidden = |code: &str| {
            let rejection = Rejection { status: StatusCode::FORBIDDEN, code: Some(code.to_owned()), region: None };
            classify(&object_store::Error::Generic { store: "S3", source: Box::new(rejection) }, &Path::from("a.pack"))
        };
        assert!(forbidden("InvalidObjectState").is_of_one_object());
        assert!(!forbidden("AccessDenied").is_of_one_object());
    }
}
