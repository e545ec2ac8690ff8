//! Forwards requests for missing pages from a host image (this node's copy of a remote image) to the pager thread.

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;
use vm::{PageSource, Watched};

use super::{Key, Message};

/// The [`PageSource`] of one host image.
pub(super) struct Feed {
    pub(super) key: Key,
    pub(super) messages: UnboundedSender<Message>,
}

impl PageSource for Feed {
    fn watch(&self, child: Arc<Watched>) {
        self.messages.send(Message::Watch(child)).unwrap_or_default();
    }

    fn forget(&self, child: &Arc<Watched>) {
        self.messages.send(Message::Forget(Arc::clone(child))).unwrap_or_default();
    }

    fn want(&self, region: usize, extents: Range<u32>) {
        self.messages.send(Message::Want { key: self.key.clone(), region, extents }).unwrap_or_default();
    }
}
