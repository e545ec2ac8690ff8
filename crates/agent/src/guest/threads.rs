//! A thread pool for sessions. Threads are reused, because starting one takes longer than most requests.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use parking_lot::{Mutex, MutexGuard};

/// Stack size of a session thread. Buffers are on the heap.
const STACK_SIZE: usize = 256 << 10;
/// Maximum number of idle threads. Further threads exit when their sessions end.
const IDLE_MAX: usize = 4;

/// The thread pool. `W` is the type of a work item.
pub(super) struct Threads<W> {
    work: Arc<dyn Fn(W) + Send + Sync>,
    idle: Arc<Idle<W>>,
    /// Channel to a reserve thread, which serves sessions one by one when no new thread can be started. A guest that has
    /// reached its process limit can thus still be branched.
    reserve: Sender<W>,
}

/// The pool's idle threads, each represented by the channel on which it waits for work.
struct Idle<W>(Mutex<Vec<Sender<W>>>);

impl<W> Idle<W> {
    fn lock(&self) -> MutexGuard<'_, Vec<Sender<W>>> {
        self.0.lock()
    }
}

impl<W: Send + 'static> Threads<W> {
    pub(super) fn new(work: impl Fn(W) + Send + Sync + 'static) -> Self {
        let (work, (reserve, queue)) = (Arc::new(work), channel());
        let its_work = Arc::clone(&work);
        let thread = std::thread::Builder::new().stack_size(STACK_SIZE).spawn(move || queue.into_iter().for_each(&*its_work));
        if let Err(error) = thread {
            super::log(&format!("cannot start the reserve thread: {error}"));
        }
        Self { work, idle: Arc::new(Idle(Mutex::default())), reserve }
    }

    /// Runs a work item on an idle or new thread.
    pub(super) fn dispatch(&self, item: W) -> io::Result<()> {
        let next = self.idle.lock().pop();
        let item = match next {
            None => item,
            Some(thread) => match thread.send(item) {
                Ok(()) => return Ok(()),
                Err(unsent) => unsent.0,
            },
        };
        let (work, idle) = (Arc::clone(&self.work), Arc::clone(&self.idle));
        let (sender, receiver) = channel();
        let own_sender = sender.clone();
        let thread_main = move || {
            for item in receiver {
                work(item);
                let mut idle = idle.lock();
                if idle.len() == IDLE_MAX {
                    return;
                }
                idle.push(own_sender.clone());
            }
        };
        match std::thread::Builder::new().stack_size(STACK_SIZE).spawn(thread_main) {
            Ok(_) => sender.send(item).map_err(|_| io::ErrorKind::BrokenPipe.into()),
            Err(error) => self.reserve.send(item).map_err(|_| error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::mpsc::Receiver;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn items_run_concurrently_and_threads_are_reused() {
        let (started_channel, thread_ids) = (channel(), Mutex::new(Vec::new()));
        let ran = Arc::new(thread_ids);
        let noted = Arc::clone(&ran);
        let sender = Mutex::new(started_channel.0);
        let threads = Threads::new(move |wait: Receiver<()>| {
            noted.lock().push(std::thread::current().id());
            sender.lock().send(()).unwrap();
            // Block until the sender is dropped.
            wait.recv().unwrap_err();
        });
        // Run twice as many items as there may be idle threads, all at once.
        let all: Vec<_> = (0..2 * IDLE_MAX).map(|_| channel::<()>()).collect();
        let (ends, work): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        work.into_iter().for_each(|wait| threads.dispatch(wait).unwrap());
        ends.iter().for_each(|_| started_channel.1.recv().unwrap());
        let first: HashSet<_> = ran.lock().drain(..).collect();
        assert_eq!(first.len(), 2 * IDLE_MAX);
        drop(ends);
        let started = Instant::now();
        while threads.idle.lock().len() < IDLE_MAX && started.elapsed() < Duration::from_secs(60) {
            std::thread::sleep(Duration::from_millis(1));
        }
        // Sequential items reuse the remaining threads.
        for _ in 0..3 {
            let (end, wait) = channel();
            threads.dispatch(wait).unwrap();
            started_channel.1.recv().unwrap();
            drop(end);
        }
        assert!(ran.lock().iter().all(|id| first.contains(id)));
    }
}
