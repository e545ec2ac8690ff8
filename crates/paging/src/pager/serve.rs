//! The pager thread's main loop: handles the requests of other threads, and closes unused images.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use types::Reason;
use vm::Watched;

use super::fetch::Fetch;
use super::{Key, Message, Shared, evict, peers};
use crate::PagerError;
use crate::metrics;
use crate::offer::About;

/// Interval between sweeps for unused images.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of open images on one thread.
const FETCHES_MAX: usize = 4096;

/// This thread's part of the metric of read leases.
struct CountedLeases(usize);

impl CountedLeases {
    fn set(&mut self, count: usize) {
        metrics::read_leases_held(std::mem::replace(&mut self.0, count), count);
    }
}

impl Drop for CountedLeases {
    fn drop(&mut self) {
        self.set(0);
    }
}

pub(super) async fn serve(shared: &Rc<Shared>, received: &mut UnboundedReceiver<Message>) {
    let fetches: Rc<RefCell<HashMap<Key, Rc<Fetch>>>> = Rc::default();
    // One lock per image that is being opened, so that concurrent requests for the same image wait for the first request.
    let opening: Rc<RefCell<HashMap<Key, Rc<tokio::sync::Mutex<()>>>>> = Rc::default();
    let of = |key: &Key| fetches.borrow().get(key).cloned();
    let of_child = |child: &Watched| {
        let is_it = |fetch: &&Rc<Fetch>| Arc::ptr_eq(&fetch.host_image, child.host_image());
        fetches.borrow().values().find(is_it).cloned()
    };
    let mut leases = CountedLeases(0);
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        let message = tokio::select! {
            message = received.recv() => message,
            _ = sweep.tick() => {
                fetches.borrow_mut().retain(|_, fetch| fetch.is_needed() || fetch.close());
                let all: Vec<_> = fetches.borrow().values().cloned().collect();
                all.iter().for_each(Fetch::stream_if_room);
                all.iter().for_each(|fetch| fetch.check_for_poison());
                leases.set(fetches.borrow().values().map(|fetch| fetch.leases()).sum());
                continue;
            }
        };
        let Some(message) = message else { break };
        match message {
            Message::Open { spec, reply } => {
                let (shared, fetches, opening) = (Rc::clone(shared), Rc::clone(&fetches), Rc::clone(&opening));
                tokio::task::spawn_local(async move {
                    let key = (spec.tenant.clone(), spec.image);
                    let turn_of = Rc::clone(opening.borrow_mut().entry(key.clone()).or_default());
                    let _turn = turn_of.lock().await;
                    let known = fetches.borrow().get(&key).filter(|fetch| fetch.is_good()).cloned();
                    let opened = match known {
                        Some(fetch) => {
                            fetch.add_holders(&spec.holders);
                            Ok(fetch)
                        }
                        None if fetches.borrow().len() >= FETCHES_MAX => Err(PagerError::TooManyImages { limit: FETCHES_MAX }),
                        None => Fetch::open(&shared, key.clone(), &spec.holders).await,
                    };
                    let opened = opened.map(|fetch| {
                        let before = fetches.borrow_mut().insert(key.clone(), Rc::clone(&fetch));
                        if let Some(failed) = before.filter(|before| !Rc::ptr_eq(before, &fetch)) {
                            failed.close();
                        }
                        fetch.opened()
                    });
                    // If only the `opening` map and this task reference the lock, no other request is waiting and the entry can
                    // be removed.
                    if Rc::strong_count(&turn_of) <= 2 {
                        opening.borrow_mut().remove(&key);
                    }
                    // Ignore a send error. If the caller has gone, the image stays open until the periodic sweep finds it
                    // unused.
                    drop(reply.send(opened));
                });
            }
            Message::Adopt { key, parts, usage, reply } => {
                let fetch = of(&key).filter(|fetch| fetch.is_good()).unwrap_or_else(|| {
                    let fetch = Fetch::new(shared, key.clone(), parts, About::default());
                    fetches.borrow_mut().insert(key, Rc::clone(&fetch)).inspect(|failed| _ = failed.close());
                    fetch.prefetch_stored(&usage.working_set, usage.is_resumed && usage.has_ancestor);
                    if usage.is_resumed {
                        fetch.tasks.spawn(Rc::clone(&fetch).free_overwritten_pages());
                    }
                    fetch
                });
                drop(reply.send(Arc::clone(&fetch.image)));
            }
            Message::Fill(key) => of(&key).iter().for_each(Fetch::fill),
            Message::Sweep(reply) => {
                fetches.borrow_mut().retain(|_, fetch| fetch.is_needed() || fetch.close());
                // The aborted tasks of a closed image hold its memory until they have been polled once more.
                tokio::task::yield_now().await;
                reply.send(()).unwrap_or_default();
            }
            Message::Evict { bytes, reply } => reply.send(evict::free(shared, bytes)).unwrap_or_default(),
            Message::MakeRoom => shared.make_room_for_others(),
            Message::ReadBlobs(request) => drop(tokio::task::spawn_local(peers::read_blobs(Rc::clone(shared), request))),
            Message::Watch(child) => match of_child(&child) {
                Some(fetch) => fetch.watch(child),
                // The image was closed while this child was starting, so nothing can serve the child's page faults.
                None => child.end(vm::Ended { reason: Reason::PageSourceLost, detail: "the image was closed".to_owned() }),
            },
            Message::Forget(child) => {
                if let Some(fetch) = of_child(&child) {
                    fetch.forget(&child);
                }
            }
            Message::Want { key, region, extents } => {
                if let (Some(fetch), Ok(region)) = (of(&key), u8::try_from(region)) {
                    fetch.want(region, extents);
                }
            }
            Message::Pull { key, region, extent, reply } => {
                if let Some(fetch) = of(&key) {
                    fetch.pull(region, extent, reply);
                }
            }
            Message::Progress { key, reply } => drop(reply.send(of(&key).map(|fetch| fetch.progress()))),
            #[cfg(feature = "testing")]
            Message::Panic { of_task } => {
                assert!(of_task, "a test asked for it");
                for fetch in fetches.borrow().values() {
                    fetch.tasks.spawn(async { panic!("a test asked for it") });
                }
            }
            Message::Stop => break,
        }
    }
    for fetch in fetches.borrow().values() {
        fetch.close();
    }
}
