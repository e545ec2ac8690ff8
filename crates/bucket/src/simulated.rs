//! A bucket in memory, for tests that decide the order and the fate of its requests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::objects::Objects;
use crate::{Bucket, BucketError};

/// The fate of a request.
pub enum Fate {
    /// It succeeds.
    Passes,
    /// It never arrives.
    Dropped,
    /// It takes effect, but its response is lost.
    Unanswered,
    /// It times out, and takes effect at the next [`Simulated::deliver_late`].
    Late,
}

/// Is called on the requesting thread, with the key or the directory of each request.
pub(crate) type Hook = (Arc<dyn Fn(&str) -> Fate + Send + Sync>, Simulated);

/// The server. Clones share it.
#[derive(Clone, Default)]
pub struct Simulated {
    objects: Arc<InMemory>,
    late: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
}

impl Simulated {
    /// Returns a client. Its requests run one at a time, and are not retried.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn client(&self, decide: impl Fn(&str) -> Fate + Send + Sync + 'static) -> Result<Arc<Bucket>, BucketError> {
        let mut objects = Objects::on(Arc::clone(&self.objects) as _, "")?;
        objects.hook = Some((Arc::new(decide), self.clone()));
        Ok(Bucket::on("memory".to_owned(), objects, Duration::from_hours(1)))
    }

    /// Carries out the requests that are late.
    ///
    /// # Errors
    /// If no runtime can be started.
    pub fn deliver_late(&self) -> std::io::Result<()> {
        let late = std::mem::take(&mut *self.late.lock());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        late.into_iter().for_each(|request| runtime.block_on(request));
        Ok(())
    }
}

/// Carries out a request as the hook decides. Returns whether the client gets the response.
pub(crate) fn run(
    (decide, server): &Hook,
    key: &str,
    runtime: &Runtime,
    request: impl Future<Output = ()> + Send + 'static,
) -> bool {
    let fate = decide(key);
    match fate {
        Fate::Passes | Fate::Unanswered => runtime.block_on(request),
        Fate::Late => server.late.lock().push(request.boxed()),
        Fate::Dropped => {}
    }
    matches!(fate, Fate::Passes)
}
