//! Lets tests make a node's pager fail.

use std::sync::OnceLock;

use tokio::sync::mpsc::UnboundedSender;

use super::Message;

pub(super) static FIRST: OnceLock<UnboundedSender<Message>> = OnceLock::new();

/// Makes this process's pager thread panic or, if `of_task`, a task of each fetch.
pub fn panic(of_task: bool) {
    if let Some(pager) = FIRST.get() {
        pager.send(Message::Panic { of_task }).unwrap_or_default();
    }
}
