//! Requests and responses between well-behaved nodes.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use chaos::relay::{Config, Direction, Impairment, Relay};
use identity::certificate::Peer;
use pages::LinkError;
use pages::endpoint::{Limits, Tuning};
use pages::fakes::{Ask, Gate, MemoryImage, OpenGate};
use pages::wire::{Content, EXTENT_BYTES, Hints, Refusal, RefusalCode, Renewed, Urgency};
use types::manifest::{WorkingSetRun, decode_hash_page};
use types::{Digest, ExtentIndex, Head, Tenant};

use crate::common::{Holder, LeaseGate, Reader, TIMEOUT, code, fetch, id, identity, request};

fn image() -> MemoryImage {
    MemoryImage::patterned(Tenant::default_tenant(), 64)
}

#[tokio::test(flavor = "multi_thread")]
async fn extents_arrive_intact_and_zero_extents_have_no_payload() {
    let image = image();
    let holder = Holder::of(LeaseGate::new(), [image.clone()]);
    let (_reader, link) = holder.reader(&["default"]);
    let opened = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    assert!(opened.is_complete);
    let head = Head::decode(&opened.head, image.digest()).unwrap();
    let digests = decode_hash_page(&opened.hash_pages[0], 64, head.regions[0].hash_pages[0]).unwrap();
    let page = link.hash_page(&opened.lease, image.digest(), 0, 0, TIMEOUT).await.unwrap();
    assert_eq!(page, opened.hash_pages[0]);
    for may_compress in [false, true] {
        for (first, urgency) in (0..64).step_by(16).zip([Urgency::Demand, Urgency::Replay, Urgency::Stream].into_iter().cycle())
        {
            let mut request = request(&opened.lease, image.digest(), (first..first + 16).rev());
            (request.may_compress, request.urgency) = (may_compress, urgency);
            let (answers, end) = fetch(&link, &request).await;
            end.unwrap();
            assert!(
                answers.iter().map(|answer| &answer.id).eq(request.extents.as_slice()),
                "extents should arrive in request order"
            );
            for answer in answers {
                let extent = answer.id.extent;
                let expected = image.extent(extent).map_or(Content::Zero, |data| Content::Data(data.clone()));
                assert_eq!(answer.content, expected, "{extent}");
                match answer.content {
                    Content::Data(data) => assert_eq!(Digest::of(&data), digests[extent.0 as usize]),
                    _ => assert!(answer.wire_bytes < 64, "{} bytes for a zero extent", answer.wire_bytes),
                }
                let compresses = may_compress && extent.0 % 4 == 1;
                assert_eq!(answer.wire_bytes < EXTENT_BYTES / 2, compresses || extent.0 % 4 == 0, "{extent}");
            }
        }
    }
}

/// A gate that blocks the second extent of a request until the reader has received the first.
struct AfterTheFirst(Mutex<Receiver<ExtentIndex>>);

impl Gate for AfterTheFirst {
    fn grant(&self, peer: &Peer, tenant: &Tenant, image: Digest) -> Result<Renewed, Refusal> {
        OpenGate.grant(peer, tenant, image)
    }

    fn renew(&self, peer: &Peer, lease: &[u8]) -> Result<Renewed, Refusal> {
        OpenGate.renew(peer, lease)
    }

    fn release(&self, peer: &Peer, lease: &[u8]) -> Result<(), Refusal> {
        OpenGate.release(peer, lease)
    }

    fn check(&self, _peer: &Peer, _lease: &[u8], ask: &Ask) -> Result<(), Refusal> {
        if ask.extents.as_ref().is_none_or(|(_, extents)| extents.start != 1) {
            return Ok(());
        }
        match self.0.lock().unwrap().recv_timeout(TIMEOUT / 2) {
            Ok(ExtentIndex(0)) => Ok(()),
            other => Err(Refusal::new(RefusalCode::Failed, format_args!("the first extent has not arrived: {other:?}"))),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_extent_is_sent_before_the_next_one_of_its_request_is_read() {
    let image = image();
    let (arrived, arrivals) = channel();
    // Use a single-threaded runtime, because a real node reads extents and sends them on the same thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let holder = {
        let _within = runtime.enter();
        Holder::of(AfterTheFirst(Mutex::new(arrivals)), [image.clone()])
    };
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let serving = std::thread::spawn(move || runtime.block_on(stopped));
    let (_reader, link) = holder.reader(&["default"]);
    let opened = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    let request = request(&opened.lease, image.digest(), 0..2);
    link.extents(&request, TIMEOUT, |answer| arrived.send(answer.id.extent).unwrap()).await.unwrap();
    stop.send(()).unwrap();
    serving.join().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_and_released_and_hints_are_recorded() {
    let image = image();
    let gate = LeaseGate::new();
    let holder = Holder::of(gate.clone(), [image.clone()]);
    let (_reader, link) = holder.reader(&["default"]);
    let opened = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    gate.advance(Duration::from_secs(50));
    let renewed = link.renew(&opened.lease, TIMEOUT).await.unwrap();
    gate.advance(Duration::from_secs(50));
    let runs = Hints::first_of([WorkingSetRun { region: 0, start: ExtentIndex(5), count: 3 }]);
    link.hints(&renewed.lease, image.digest(), runs.clone(), TIMEOUT).await.unwrap();
    assert_eq!(holder.store.hints_received(), [(image.digest(), runs)]);
    assert!(gate.leases.lock().unwrap().holds_on(image.digest()));
    link.release(&renewed.lease, TIMEOUT).await.unwrap();
    assert!(!gate.leases.lock().unwrap().holds_on(image.digest()));
    assert_eq!(code(link.renew(&renewed.lease, TIMEOUT).await), RefusalCode::Replayed);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_images_and_extents_are_reported() {
    let image = image();
    let holder = Holder::of(LeaseGate::new(), [image.clone()]);
    let (_reader, link) = holder.reader(&["default"]);
    let other = Digest::of(b"other");
    assert_eq!(code(link.open(&Tenant::default_tenant(), other, TIMEOUT).await), RefusalCode::UnknownImage);
    holder.store.lose(id(2));
    let opened = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
    assert!(!opened.is_complete);
    let (answers, end) = fetch(&link, &request(&opened.lease, image.digest(), 2..4)).await;
    end.unwrap();
    assert_eq!(answers[0].content, Content::Absent);
    assert!(matches!(answers[1].content, Content::Data(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn link_reconnects_after_a_holder_restart() {
    let image = image();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let (reader, link) = holder.reader(&["default"]);
    let dead_link = reader.client.link("127.0.0.1:9".parse().unwrap(), None);
    let short = Duration::from_millis(200);
    let unreachable = dead_link.open(&Tenant::default_tenant(), image.digest(), short).await.unwrap_err();
    assert!(matches!(unreachable, LinkError::TimedOut { .. } | LinkError::Unreachable { .. }), "{unreachable}");

    let first = link.connect(TIMEOUT).await.unwrap();
    assert_eq!(first.node, holder.identity.node());
    let _holder = holder.restart(&Tuning::default()).await;
    link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_retried_after_an_idle_timeout() {
    let image = image();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let relay = Relay::start(Config::to(holder.server.address())).unwrap();
    let hasty = Tuning { idle_timeout: Duration::from_millis(400), keep_alive: Duration::from_millis(50), ..Tuning::default() };
    let reader = Reader::tuned(identity(), &hasty);
    holder.meet(&reader, &["default"]);
    let link = reader.client.link(relay.address(), Some(holder.identity.node()));
    let tenant = Tenant::default_tenant();
    let lease = link.open(&tenant, image.digest(), TIMEOUT).await.unwrap().lease;

    let set = |impairment| [Direction::ToUpstream, Direction::ToClient].iter().for_each(|way| relay.set(*way, impairment));
    set(Impairment::blocked());
    let wanted = request(&lease, image.digest(), [0]);
    let mut call = std::pin::pin!(async { tokio::join!(link.open(&tenant, image.digest(), TIMEOUT), fetch(&link, &wanted)) });
    // Send the requests, then do not poll them until their connection has timed out.
    tokio::time::timeout(Duration::from_millis(20), &mut call).await.unwrap_err();
    while link.peer().is_some() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    set(Impairment::default());
    let (opened, (extents, end)) = call.await;
    opened.unwrap();
    assert_eq!((extents.len(), end), (1, Ok(())));
}

/// A restarted holder ignores packets of its old connections, and cannot reset them. The reader must replace such a connection
/// instead of waiting for the idle timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_has_fallen_silent_is_replaced() {
    let image = image();
    let patient = Tuning { idle_timeout: 3 * TIMEOUT, ..Tuning::default() };
    let holder = Holder::with(OpenGate, [image.clone()], (patient.clone(), Limits::default()));
    let relay = Relay::start(Config::to(holder.server.address())).unwrap();
    let reader = Reader::tuned(identity(), &patient);
    holder.meet(&reader, &["default"]);
    let link = reader.client.link(relay.address(), Some(holder.identity.node()));
    let tenant = Tenant::default_tenant();
    link.open(&tenant, image.digest(), TIMEOUT).await.unwrap();

    let set = |impairment| [Direction::ToUpstream, Direction::ToClient].iter().for_each(|way| relay.set(*way, impairment));
    set(Impairment::blocked());
    // Make three calls that time out before the silent connection is detected, then one call with a long timeout.
    for _ in 0..3 {
        let error = link.open(&tenant, image.digest(), Duration::from_millis(250)).await.unwrap_err();
        assert!(matches!(error, LinkError::TimedOut { .. }), "{error}");
    }
    let call = tokio::spawn({
        let (link, tenant, digest) = (link.clone(), tenant.clone(), image.digest());
        async move { link.open(&tenant, digest, TIMEOUT).await }
    });
    let holder = holder.restart(&patient).await;
    assert!(!call.is_finished(), "a call cannot finish while the path is blocked");
    set(Impairment::default());
    call.await.unwrap().unwrap();
    assert_eq!(holder.server.counters().accepted, 1);
}

/// The pager runs its client on a single thread, in futures that are not `Send`, so the client must support that.
#[test]
fn a_client_works_in_a_current_thread_runtime() {
    let image = image();
    let serving = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let entered = serving.enter();
    let holder = Holder::of(LeaseGate::new(), [image.clone()]);
    drop(entered);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let got = std::rc::Rc::new(std::cell::Cell::new(0));
    let counting = std::rc::Rc::clone(&got);
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime, async move {
        let (_reader, link) = holder.reader(&["default"]);
        let opened = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap();
        let task = tokio::task::spawn_local(async move {
            let request = request(&opened.lease, image.digest(), 0..16);
            link.extents(&request, TIMEOUT, |_| counting.set(counting.get() + 1)).await
        });
        task.await.unwrap().unwrap();
    });
    assert_eq!(got.get(), 16);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_bulk_socket_is_a_flow_of_its_own() {
    let image = image();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let relay = Relay::start(Config::to(holder.server.address())).unwrap();
    let reader = Reader::tuned(identity(), &Tuning { bulk_sockets: 2, ..Tuning::default() });
    holder.meet(&reader, &["default"]);
    let link = reader.client.link(relay.address(), Some(holder.identity.node()));
    let lease = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap().lease;

    let mut wanted = request(&lease, image.digest(), 0..4);
    wanted.urgency = Urgency::Stream;
    for number in 0..4 {
        let (extents, end) = fetch(&link.on_flow(number), &wanted).await;
        assert_eq!((extents.len(), end), (4, Ok(())));
    }

    assert_eq!(relay.counters().flows, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_reader_that_accepts_jumbo_packets_gets_them() {
    for accepts_jumbo_packets in [false, true] {
        let image = image();
        let holder = Holder::of(OpenGate, [image.clone()]);
        let relay = Relay::start(Config::to(holder.server.address())).unwrap();
        let reader = Reader::tuned(identity(), &Tuning { accepts_jumbo_packets, ..Tuning::default() });
        holder.meet(&reader, &["default"]);
        let link = reader.client.link(relay.address(), Some(holder.identity.node()));
        let lease = link.open(&Tenant::default_tenant(), image.digest(), TIMEOUT).await.unwrap().lease;

        // The holder probes for larger packets between responses.
        let mut wanted = request(&lease, image.digest(), 2..4);
        wanted.urgency = Urgency::Stream;
        for _ in 0..40 {
            fetch(&link, &wanted).await.1.unwrap();
        }

        let sent = relay.counters().to_client;
        assert_eq!(sent.received_bytes / sent.received > 1500, accepts_jumbo_packets, "{sent:?}");
        assert_eq!(link.has_jumbo_packets(), accepts_jumbo_packets);
    }
}
