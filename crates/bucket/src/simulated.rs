//! A bucket in memory, for tests that decide the order and the fate of its requests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::memory::InMemory;
use parking_lot::Mutex;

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

/// The server. Clones share it.
#[derive(Clone, Default)]
pub struct Simulated {
    objects: Arc<InMemory>,
    late: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
}

impl Simulated {
    /// Returns a client. Its requests run one at a time, and are not retried. `decide` is called on the requesting thread, with
    /// the key or the directory of each request.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn client(&self, decide: impl Fn(&str) -> Fate + Send + Sync + 'static) -> Result<Arc<Bucket>, BucketError> {
        let mut objects = Objects::on(Arc::clone(&self.objects) as _, "")?;
        let late = Arc::clone(&self.late);
        objects.hook = Some(Arc::new(move |key, runtime, request| {
            let fate = decide(key);
            match fate {
                Fate::Passes | Fate::Unanswered => runtime.block_on(request),
                Fate::Late => late.lock().push(request),
                Fate::Dropped => {}
            }
            matches!(fate, Fate::Passes)
        }));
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
