//! Threads for sessions. A thread whose session is over waits for the next, since starting one takes longer than most answers.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use parking_lot::{Mutex, MutexGuard};

/// Room for a session: buffers are on the heap.
const STACK_SIZE: usize = 256 << 10;
/// The most threads that wait for a session. Others end with their sessions.
const IDLE_MAX: usize = 4;

/// The pool of threads. `W` is the work that a thread is given.
pub(super) struct Threads<W> {
    work: Arc<dyn Fn(W) + Send + Sync>,
    idle: Arc<Idle<W>>,
    /// Serves sessions one by one when no thread can be started, so that a guest out of processes can still be branched.
    reserve: Sender<W>,
}

/// A channel to each thread that waits.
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
            super::say(&format!("no reserve thread: {error}"));
        }
        Self { work, idle: Arc::new(Idle(Mutex::default())), reserve }
    }

    /// Does the work on a thread of its own.
    pub(super) fn give(&self, what: W) -> io::Result<()> {
        let next = self.idle.lock().pop();
        let what = match next {
            None => what,
            Some(thread) => match thread.send(what) {
                Ok(()) => return Ok(()),
                Err(unsent) => unsent.0,
            },
        };
        let (work, idle) = (Arc::clone(&self.work), Arc::clone(&self.idle));
        let (sender, receiver) = channel();
        let own_sender = sender.clone();
        let life = move || {
            for what in receiver {
                work(what);
                let mut idle = idle.lock();
                if idle.len() == IDLE_MAX {
                    return;
                }
                idle.push(own_sender.clone());
            }
        };
        match std::thread::Builder::new().stack_size(STACK_SIZE).spawn(life) {
            Ok(_) => sender.send(what).map_err(|_| io::ErrorKind::BrokenPipe.into()),
            Err(error) => self.reserve.send(what).map_err(|_| error),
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
    fn each_has_its_own_thread_and_threads_are_used_again() {
        let (told, tell) = (channel(), Mutex::new(Vec::new()));
        let ran = Arc::new(tell);
        let noted = Arc::clone(&ran);
        let sender = Mutex::new(told.0);
        let threads = Threads::new(move |wait: Receiver<()>| {
            noted.lock().push(std::thread::current().id());
            sender.lock().send(()).unwrap();
            // Until its other end is gone.
            wait.recv().unwrap_err();
        });
        // Twice as many as may wait, all at once.
        let all: Vec<_> = (0..2 * IDLE_MAX).map(|_| channel::<()>()).collect();
        let (ends, work): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        work.into_iter().for_each(|wait| threads.give(wait).unwrap());
        ends.iter().for_each(|_| told.1.recv().unwrap());
        let first: HashSet<_> = ran.lock().drain(..).collect();
        assert_eq!(first.len(), 2 * IDLE_MAX);
        drop(ends);
        let started = Instant::now();
        while threads.idle.lock().len() < IDLE_MAX && started.elapsed() < Duration::from_secs(60) {
            std::thread::sleep(Duration::from_millis(1));
        }
        // One after another is done by those that are left.
        for _ in 0..3 {
            let (end, wait) = channel();
            threads.give(wait).unwrap();
            told.1.recv().unwrap();
            drop(end);
        }
        assert!(ran.lock().iter().all(|id| first.contains(id)));
    }
}
