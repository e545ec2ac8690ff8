//! The threads of Raft and of the heartbeats, which requests and their streams cannot occupy.

use std::io;
use std::pin::pin;

use tokio::runtime::{Builder, Handle};

/// One thread may be busy with a snapshot.
const THREADS: usize = 2;

/// Starts the threads. They run until the process exits.
pub(crate) fn start() -> io::Result<Handle> {
    let runtime = Builder::new_multi_thread().worker_threads(THREADS).thread_name("raft").enable_all().build()?;
    Ok(Box::leak(Box::new(runtime)).handle().clone())
}

/// Polls `future` in the current task, but puts the tasks, timers and sockets that it creates on `runtime`.
pub(crate) async fn within<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    std::future::poll_fn(|context| {
        let _entered = runtime.enter();
        future.as_mut().poll(context)
    })
    .await
}
