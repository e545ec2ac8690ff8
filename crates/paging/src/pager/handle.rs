//! The pager's interface to other threads.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use store::StoredImage;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use types::{Digest, ExtentIndex};
use vm::HostImage;
use vm::image::Image;

use super::feed::Feed;
use super::{Key, Message, OpenSpec, Opened, Progress, Usage};
use crate::PagerError;

/// Sends requests to the pager's threads. Clones are cheap.
#[derive(Clone)]
pub struct Handle {
    pub(super) threads: Arc<[UnboundedSender<Message>]>,
    /// When a thread has last evicted something for another.
    pub(super) made_room: Arc<Mutex<Option<Instant>>>,
}

impl Handle {
    /// Returns the thread that serves an image.
    pub(super) fn thread(&self, image: Digest) -> &UnboundedSender<Message> {
        &self.threads[usize::from(image.as_bytes()[0]) % self.threads.len()]
    }

    /// Opens an image. Blocks until a holder responds or all have failed.
    ///
    /// # Errors
    /// [`PagerError`] if no holder returns a usable head, memory is short, or the pager is stopping.
    pub fn open(&self, spec: OpenSpec) -> Result<Opened, PagerError> {
        request(self.thread(spec.image), |reply| Message::Open { spec, reply }).unwrap_or(Err(PagerError::Stopping))
    }

    /// Returns the fetch progress of an open image.
    pub fn progress(&self, key: Key) -> Option<Progress> {
        request(self.thread(key.1), |reply| Message::Progress { key, reply }).flatten()
    }

    /// Fetches an extent for another node. Completes when it has arrived, or cannot be fetched.
    pub(crate) async fn pull(&self, key: Key, region: u8, extent: ExtentIndex) {
        let (reply, response) = oneshot::channel();
        if self.thread(key.1).send(Message::Pull { key, region, extent, reply }).is_ok() {
            // A dropped sender means that the extent could not be fetched.
            response.await.unwrap_or_default();
        }
    }

    /// Opens a stored image and starts prefetching its working set. If the image is open already, returns that one.
    ///
    /// # Errors
    /// [`PagerError`] if the image cannot be read or cannot run here, or the pager is stopping.
    pub fn open_stored(
        &self,
        host: &vm::Host,
        stored: &Arc<StoredImage>,
        ancestor: Option<&Image>,
        usage: Usage,
    ) -> Result<Arc<Image>, PagerError> {
        let key = (stored.tenant().clone(), stored.digest());
        let feed = Arc::new(Feed { key: key.clone(), messages: self.thread(key.1).clone() });
        // This reads the disk, so it must not run on the pager's thread.
        let parts = HostImage::open_stored(host, stored, ancestor, feed)
            .map_err(|error| PagerError::Open { image: key.1, error: Box::new(error) })?;
        request(self.thread(key.1), |reply| Message::Adopt { key, parts, usage, reply }).ok_or(PagerError::Stopping)
    }

    /// Starts reading all RAM of an open stored image.
    pub fn fill(&self, key: Key) {
        self.thread(key.1).send(Message::Fill(key)).unwrap_or_default();
    }

    /// Closes the images that nothing uses any more, and waits until their memory is freed.
    pub fn sweep(&self) {
        self.threads.iter().for_each(|thread| _ = request(thread, Message::Sweep));
    }

    /// Evicts about `bytes` of extents that can be read again, and waits until their memory is freed.
    pub fn evict(&self, mut bytes: u64) {
        for thread in &*self.threads {
            bytes = request(thread, |reply| Message::Evict { bytes, reply }).unwrap_or(bytes);
        }
    }
}

/// Sends a message to a thread, and blocks until it replies. Returns `None` if the thread has stopped.
fn request<T>(thread: &UnboundedSender<Message>, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Option<T> {
    let (reply, response) = oneshot::channel();
    thread.send(message(reply)).ok()?;
    response.blocking_recv().ok()
}
