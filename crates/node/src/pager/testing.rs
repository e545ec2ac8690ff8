//! Lets tests make a node's pager fail.

use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::Message;

pub(super) static THREADS: Mutex<Vec<UnboundedSender<Message>>> = Mutex::new(Vec::new());

/// Makes this process's pager threads panic or, if `of_task`, a task of each fetch.
pub fn panic(of_task: bool) {
    THREADS.lock().iter().for_each(|thread| thread.send(Message::Panic { of_task }).unwrap_or_default());
}
