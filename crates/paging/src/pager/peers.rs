//! Other nodes as an origin of the store. This is how images are copied to a second node, and how lost blobs are repaired.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use pages::client::{Link, LinkError, ReceivedExtent};
use pages::transfer::{ExtentId, Urgency};
use pages::wire::{self, Content, EXTENTS_MAX, ExtentsRequest, LeaseToken, RefusalCode};
use store::{Origin, Place, Wanted};
use types::{Digest, Tenant};

use super::handle::Handle;
use super::{Holders, Key, Message, Shared};
use crate::metrics::{self, PageBytes};
use crate::offer::About;

/// Number of concurrent requests to a holder.
const IN_FLIGHT: usize = 8;
/// A holder has 1/`OPEN_SHARE` of the page deadline to respond to a repair, so that a waiting child has time for other holders.
const OPEN_SHARE: u32 = 4;

thread_local! {
    /// Whether this thread is serving another node.
    static IS_SERVING: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` without asking other nodes for blobs. Two nodes that have lost the same blob would ask each other forever.
pub fn without_peers<T>(work: impl FnOnce() -> T) -> T {
    struct Reset;
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_SERVING.set(false);
        }
    }
    let _reset = Reset;
    IS_SERVING.set(true);
    work()
}

/// Reads blobs from the nodes that hold their image.
pub struct PeerOrigin {
    pager: Handle,
    holders: OnceLock<Holders>,
    /// Whether a holder that lacks a blob has failed. In a repair it has not: the blob is then known to be lost.
    must_deliver: bool,
    /// The metadata that the first holder sent with an image.
    about: Arc<OnceLock<About>>,
}

/// A request to the pager's thread.
pub(super) struct Request {
    key: Key,
    holder: SocketAddr,
    wanted: Vec<Wanted>,
    is_repair: bool,
    about: Arc<OnceLock<About>>,
    /// Receives unverified blobs, and an error if the holder fails.
    reply: Sender<Result<Bytes, LinkError>>,
}

impl PeerOrigin {
    /// Creates the origin for repairs, which knows no holders until [`PeerOrigin::set_holders`].
    pub fn new(pager: Handle) -> Self {
        Self { pager, holders: OnceLock::new(), must_deliver: false, about: Arc::default() }
    }

    /// Sets the function that finds the holders of an image. Only the first call has an effect.
    pub fn set_holders(&self, holders: Holders) {
        self.holders.get_or_init(|| holders);
    }

    /// Returns an origin that reads from these nodes.
    pub fn at(&self, holders: Vec<SocketAddr>) -> Self {
        let holders: Holders = Box::new(move |_, _| holders.clone());
        Self { pager: self.pager.clone(), holders: OnceLock::from(holders), must_deliver: true, about: Arc::default() }
    }

    /// Returns the metadata of the image that was read through an origin from [`PeerOrigin::at`].
    pub fn about(&self) -> Option<&About> {
        self.about.get()
    }
}

impl Origin for PeerOrigin {
    fn fetch(&self, tenant: &Tenant, image: Digest, wanted: &[Wanted], deliver: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let holders = self.holders.get().map(|holders| holders(tenant, image)).unwrap_or_default();
        if IS_SERVING.get() && !holders.is_empty() {
            return Err("this node's copy is corrupt".to_owned());
        }
        let mut pending: HashSet<Digest> = wanted.iter().map(|wanted| wanted.digest).collect();
        let mut failures = Vec::new();
        for holder in holders {
            let (reply, responses) = channel();
            let wanted = wanted.iter().filter(|wanted| pending.contains(&wanted.digest)).copied().collect();
            let about = Arc::clone(&self.about);
            let request = Request { about, key: (tenant.clone(), image), holder, wanted, is_repair: !self.must_deliver, reply };
            self.pager
                .thread(request.key.1)
                .send(Message::ReadBlobs(request))
                .map_err(|_| "the node is stopping".to_owned())?;
            let mut failure = None;
            for response in responses {
                match response {
                    Ok(blob) if pending.remove(&Digest::of(&blob)) => deliver(&blob),
                    Ok(_) => failure = Some("it sent corrupt data".to_owned()),
                    Err(LinkError::Refused(refusal))
                        if !self.must_deliver && matches!(refusal.code, RefusalCode::UnknownImage | RefusalCode::Failed) => {}
                    Err(error) => failure = Some(error.to_string()),
                }
            }
            if pending.is_empty() {
                return Ok(());
            }
            let failure = failure.or_else(|| self.must_deliver.then(|| "it does not have all of the image".to_owned()));
            failures.extend(failure.map(|failure| format!("node at {holder}: {failure}")));
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    fn is_last_resort(&self) -> bool {
        true
    }
}

/// Reads blobs from one holder, under a lease that lasts for this call.
pub(super) async fn read_blobs(shared: Rc<Shared>, Request { key, holder, wanted, is_repair, about, reply }: Request) {
    let (link, timeout) = (shared.link(holder), shared.settings.deadline);
    let send = |response| reply.send(response).unwrap_or_default();
    let opened = match link.open(&key.0, key.1, if is_repair { timeout / OPEN_SHARE } else { timeout }).await {
        Ok(opened) => opened,
        Err(error) => return send(Err(error)),
    };
    let sent = About::decode(&opened.about);
    if sent.nonce.is_some() {
        let refusal = wire::Refusal::new(RefusalCode::UnknownImage, "a provisional image cannot be stored");
        return send(Err(refusal.into()));
    }
    about.get_or_init(|| sent);
    if wanted.iter().any(|wanted| wanted.place == Place::Head) {
        send(Ok(Bytes::copy_from_slice(&opened.head)));
    }
    let reader = Reader { shared: &shared, link: &link, lease: &opened.lease, image: key.1, send: &|blob| send(Ok(blob)) };
    if let Err(error) = reader.read(&wanted).await {
        send(Err(error));
    }
    drop(reply);
    // If the release fails, the lease expires anyway.
    link.release(&opened.lease, timeout).await.unwrap_or_default();
}

struct Reader<'a> {
    shared: &'a Shared,
    link: &'a Link,
    lease: &'a LeaseToken,
    image: Digest,
    send: &'a dyn Fn(Bytes),
}

impl Reader<'_> {
    async fn read(&self, wanted: &[Wanted]) -> Result<(), LinkError> {
        let timeout = self.shared.settings.deadline;
        let (mut pages, mut extents) = (Vec::new(), Vec::new());
        for wanted in wanted {
            match wanted.place {
                Place::Head => {}
                Place::HashPage { region, page } => pages.push((region, page)),
                Place::Extent { region, extent } => extents.push(ExtentId { region, extent }),
            }
        }
        let read_page = |(region, page)| async move {
            (self.send)(Bytes::copy_from_slice(&self.link.hash_page(self.lease, self.image, region, page, timeout).await?));
            Ok::<_, LinkError>(())
        };
        futures_util::stream::iter(pages).map(Ok).try_for_each_concurrent(IN_FLIGHT, read_page).await?;
        // A single extent is one that a guest is waiting for.
        let urgency = if extents.len() == 1 { Urgency::Demand } else { Urgency::Replay };
        let requests = extents.chunks(EXTENTS_MAX).filter_map(|some| wire::Wanted::new(some.to_vec()).ok());
        let wire_bytes = RefCell::new(0);
        let each = |received: ReceivedExtent| {
            *wire_bytes.borrow_mut() += received.wire_bytes as u64;
            if let Content::Data(bytes) = received.content {
                (self.send)(bytes);
            }
        };
        let read_extents = |extents| async move {
            let request = ExtentsRequest { lease: self.lease.clone(), image: self.image, urgency, extents, may_compress: true };
            self.link.extents(&request, timeout, each).await
        };
        let outcome = futures_util::stream::iter(requests).map(Ok).try_for_each_concurrent(IN_FLIGHT, read_extents).await;
        metrics::page_bytes(PageBytes::Replay, wire_bytes.take());
        outcome
    }
}
