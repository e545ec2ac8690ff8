//! Lets tests make a node's pager fail.

use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use vm::HostImage;

use super::Message;

pub(super) static THREADS: Mutex<Vec<UnboundedSender<Message>>> = Mutex::new(Vec::new());

/// Makes this process's pager threads panic or, if `of_task`, a task of each fetch.
pub fn panic(of_task: bool) {
    THREADS.lock().iter().for_each(|thread| thread.send(Message::Panic { of_task }).unwrap_or_default());
}

/// With `FARFORK_TEST_LATE_FAULTS`, waits until after the image has settled, like a pager that gets no processor time.
pub(super) async fn delay_faults(host_image: &HostImage) {
    let mut is_waiting = std::env::var_os("FARFORK_TEST_LATE_FAULTS").is_some();
    while is_waiting {
        is_waiting = !host_image.is_settled();
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}
