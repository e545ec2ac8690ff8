//! Mutual authentication of readers and holders.

use std::assert_matches;
use std::time::{Duration, SystemTime};

use identity::trust::{NotTrusted, TrustError};
use identity::{Certificate, Identity, Role};
use pages::LinkError;
use pages::fakes::{Lie, MemoryImage, OpenGate};
use pages::wire::RefusalCode;
use types::{NodeId, Tenant};
use uuid::Uuid;

use crate::common::{Holder, Reader, TIMEOUT, code, id, identity, request};

fn image() -> MemoryImage {
    MemoryImage::patterned(Tenant::default_tenant(), 64)
}

#[track_caller]
fn assert_not_trusted<T: std::fmt::Debug>(outcome: Result<T, LinkError>) -> NotTrusted {
    match outcome {
        Err(LinkError::NotTrusted { source, .. }) => source,
        other => panic!("expected a trust error: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trust_must_be_mutual() {
    let image = image();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let tenant = Tenant::default_tenant();
    let reader = Reader::of(identity());
    // Opening fails in three cases: neither side trusts the other, only the reader trusts, and only the holder trusts.
    assert_not_trusted(reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    reader.trust.add(holder.identity.certificate(), []).unwrap();
    assert_not_trusted(reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    reader.trust.remove(holder.identity.node());
    holder.trust.add(reader.identity.certificate(), [tenant.clone()]).unwrap();
    assert_not_trusted(reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    // Both sides trust each other.
    reader.trust.add(holder.identity.certificate(), []).unwrap();
    reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await.unwrap();
    // Trust applies only to the listed tenants.
    holder.trust.add(reader.identity.certificate(), ["other".parse().unwrap()]).unwrap();
    let refused = reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await;
    assert_eq!(code(refused), RefusalCode::OtherTenant);
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_future_and_copied_certificates_are_refused_on_both_sides() {
    let image = image();
    let tenant = Tenant::default_tenant();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let node = || NodeId::from_uuid(Uuid::now_v7());
    let (hour, now) = (Duration::from_hours(1), SystemTime::now());
    let expired = Identity::generate_valid(node(), Role::Learner, now - 2 * hour, now - hour).unwrap();
    let future = Identity::generate_valid(node(), Role::Learner, now + hour, now + 2 * hour).unwrap();
    for identity in [expired, future] {
        let reader = Reader::of(identity);
        holder.meet(&reader, &["default"]);
        assert_not_trusted(reader.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    }
    // The holder rejects an impostor that has a trusted node's ID, but its own key and certificate.
    let (good, link) = holder.reader(&["default"]);
    link.open(&tenant, image.digest(), TIMEOUT).await.unwrap();
    let copy = Reader::of(Identity::generate(good.identity.node(), Role::Learner).unwrap());
    copy.trust.add(holder.identity.certificate(), []).unwrap();
    assert_not_trusted(copy.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    // The reader also rejects a holder if it trusts a different certificate for that holder's node ID.
    let wary = Reader::of(identity());
    holder.trust.add(wary.identity.certificate(), [tenant.clone()]).unwrap();
    let false_holder = Identity::generate(holder.identity.node(), Role::Learner).unwrap();
    wary.trust.add(false_holder.certificate(), []).unwrap();
    assert_not_trusted(wary.link(&holder).open(&tenant, image.digest(), TIMEOUT).await);
    let twice = wary.trust.add(holder.identity.certificate(), []);
    assert_matches!(twice, Err(TrustError::NodeHasAnother { .. }));
}

#[tokio::test(flavor = "multi_thread")]
async fn unexpected_node_is_rejected() {
    let holder = Holder::of(OpenGate, []);
    let (reader, _) = holder.reader(&["default"]);
    let expected = identity().node();
    let link = reader.client.link(holder.server.address(), Some(expected));
    let refusal = assert_not_trusted(link.connect(TIMEOUT).await);
    assert_eq!(refusal, NotTrusted::OtherNode { expected, actual: holder.identity.node() });
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_peer_is_disconnected_mid_response() {
    let image = image();
    let tenant = Tenant::default_tenant();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let (reader, link) = holder.reader(&["default"]);
    let lease = link.open(&tenant, image.digest(), TIMEOUT).await.unwrap().lease;
    holder.store.lie_about(id(3), Some(Lie::Silent));
    let waiting = tokio::spawn({
        let (link, request) = (link.clone(), request(&lease, image.digest(), [3]));
        async move { link.extents(&request, TIMEOUT, |_| {}).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(holder.trust.remove(reader.identity.node()));
    assert_not_trusted(waiting.await.unwrap());
    assert_not_trusted(link.open(&tenant, image.digest(), TIMEOUT).await);
    // Removing trust on the reader's side also takes effect at once.
    holder.trust.add(reader.identity.certificate(), [tenant.clone()]).unwrap();
    link.open(&tenant, image.digest(), TIMEOUT).await.unwrap();
    reader.trust.remove(holder.identity.node());
    assert_not_trusted(link.open(&tenant, image.digest(), TIMEOUT).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_does_not_outlive_its_certificate() {
    let image = image();
    let tenant = Tenant::default_tenant();
    let holder = Holder::of(OpenGate, [image.clone()]);
    let now = SystemTime::now();
    let node = NodeId::from_uuid(Uuid::now_v7());
    let reader = Reader::of(Identity::generate_valid(node, Role::Learner, now, now + Duration::from_secs(3)).unwrap());
    holder.meet(&reader, &["default"]);
    let link = reader.link(&holder);
    let lease = link.open(&tenant, image.digest(), TIMEOUT).await.unwrap().lease;
    holder.store.lie_about(id(3), Some(Lie::Silent));
    assert_not_trusted(link.extents(&request(&lease, image.digest(), [3]), TIMEOUT, |_| {}).await);
}

/// A certificate is useless without its key, because the handshake signature is checked.
#[tokio::test(flavor = "multi_thread")]
async fn certificate_with_the_wrong_key_is_rejected() {
    let (one, other) = (identity(), identity());
    let mixed = Identity::from_pem(one.certificate_pem().as_bytes(), other.key_pem().as_bytes());
    assert!(mixed.is_err());
    assert_eq!(Certificate::from_pem(one.certificate_pem().as_bytes()).as_ref(), Ok(one.certificate()));
}
