//! The async tasks of a fetch, which are aborted when the fetch ends.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use tokio::task::AbortHandle;
use vm::HostImage;

/// The running tasks of a fetch.
pub(super) struct Tasks {
    /// Weak, so that running tasks do not keep the image in use.
    host_image: Weak<HostImage>,
    running: RefCell<Vec<AbortHandle>>,
}

impl Tasks {
    pub(super) fn of(host_image: &Arc<HostImage>) -> Self {
        Self { host_image: Arc::downgrade(host_image), running: RefCell::default() }
    }

    /// Spawns a task that runs until the fetch ends.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) -> AbortHandle {
        let handle = self.spawn_detached(task);
        let mut running = self.running.borrow_mut();
        running.retain(|task| !task.is_finished());
        running.push(handle.clone());
        handle
    }

    /// Spawns a task on this thread, which the caller must abort. A panic in the task may leave page faults unhandled, so it fails
    /// the image and kills its children, unless the image is already settled.
    pub(super) fn spawn_detached(&self, task: impl Future<Output = ()> + 'static) -> AbortHandle {
        let host_image = Weak::clone(&self.host_image);
        let task = async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await
                && let Some(host_image) = host_image.upgrade().filter(|host_image| !host_image.is_settled())
            {
                super::fail_after_panic(&host_image, &*panic);
            }
        };
        tokio::task::spawn_local(task).abort_handle()
    }

    /// Aborts all tasks. A task that calls this stops at its next await.
    pub(super) fn abort_all(&self) {
        self.running.borrow_mut().drain(..).for_each(|task| task.abort());
    }
}
