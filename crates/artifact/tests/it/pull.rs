//! A pulled image is usable at once, completes in the background, and never yields unverified bytes.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;

use artifact::testing::Action;
use artifact::{ArtifactError, RegistryError};
use store::{StoreError, StoredImage, Wanted};
use types::{Digest, ExtentIndex, Tenant};

use crate::support::{
    ANONYMOUS, Host, RANDOM_LEN, Stage, assert_content, eventually, extent, manifest, name, received_bytes, seeds,
};

#[test]
fn reads_fetch_only_what_they_need() {
    let (stage, host, seeds) = (Stage::new(false), Host::new(&[]), seeds(600));
    let total_bytes = stage.publish(&seeds).total_bytes;
    stage.registry.take_requests();
    let image = stage.pull_on_demand(&host);
    let pulled_bytes = received_bytes(&stage.registry.take_requests());
    assert!(pulled_bytes < total_bytes / 20, "{pulled_bytes} of {total_bytes} bytes");

    assert_eq!(image.read_extent(0, ExtentIndex(400)).unwrap(), Some(extent(400)));
    let requests = stage.registry.take_requests();
    assert!(requests.len() == 1 && received_bytes(&requests) < 2 * RANDOM_LEN as u64, "{requests:?}");

    // A sequential read gets read-ahead, and reuses connections.
    assert_content(&image, &seeds);
    let requests = stage.registry.take_requests();
    let connections: BTreeSet<usize> = requests.iter().map(|request| request.connection).collect();
    assert!(requests.len() < 60 && connections.len() < requests.len(), "{} requests on {connections:?}", requests.len());
    assert!(received_bytes(&requests) < total_bytes * 11 / 10, "{} of {total_bytes} bytes", received_bytes(&requests));
}

#[test]
fn pull_completes_in_the_background_after_an_outage() {
    let (stage, host, seeds) = (Stage::new(false), Host::new(&[]), seeds(300));
    let pinned = stage.publish(&seeds).reference;
    let image = stage.pull_manifest_only(&host, ANONYMOUS);
    assert_eq!(host.store.entry(&name()).unwrap().origin, Some(pinned.to_string()));
    assert!(matches!(image.read_extent(0, ExtentIndex(0)), Err(StoreError::Unavailable { .. })));
    eventually("the failure is reported", || host.pulls.error(image.tenant(), image.digest()).is_some());
    assert_eq!(image.damage(), None);

    stage.reopen();
    eventually("the image is complete", || host.is_complete());
    stage.close();
    assert_content(&host.restarted(&ANONYMOUS).store.open_image(&name()).unwrap(), &seeds);
}

#[test]
fn restart_resumes_from_the_same_manifest_without_repeating_downloads() {
    let (stage, host, seeds) = (Stage::new(false), Host::new(&[]), seeds(500));
    let total_bytes = stage.publish(&seeds).total_bytes;
    let image = stage.pull_on_demand(&host);
    image.prefetch((0..400).map(|extent| (0, ExtentIndex(extent)))).unwrap();
    let image = stage.pull_manifest_only(&host, ANONYMOUS);
    let restarted = host.restarted(&ANONYMOUS);
    host.store.remove(&name()).unwrap();
    assert!(matches!(host.pulls.complete(image.tenant(), image.digest()), Err(ArtifactError::Removed)));
    assert!(!restarted.is_complete());

    stage.reopen();
    stage.registry.take_requests();
    stage.publish(&[7, 8, 9]);
    eventually("the image is complete", || restarted.is_complete());
    let resumed_bytes = received_bytes(&stage.registry.take_requests());
    assert!(resumed_bytes < total_bytes / 3, "{resumed_bytes} of {total_bytes} bytes");
    stage.close();
    assert_content(&restarted.store.open_image(&name()).unwrap(), &seeds);
}

#[test]
fn second_image_downloads_only_what_the_store_lacks() {
    let (stage, host, mut seeds) = (Stage::new(false), Host::new(&[]), seeds(300));
    stage.publish(&seeds);
    let _first = host.pull(&stage.tag("one"), ANONYMOUS).unwrap();
    seeds[200] = 1000;
    let total_bytes = stage.publish(&seeds).total_bytes;
    assert!(matches!(host.pull(&stage.tag("one"), ANONYMOUS), Err(ArtifactError::Store(StoreError::NameTaken(_)))));

    host.store.remove(&name()).unwrap();
    stage.registry.take_requests();
    assert_content(&host.pull(&stage.tag("one"), ANONYMOUS).unwrap(), &seeds);
    let pulled_bytes = received_bytes(&stage.registry.take_requests());
    assert!(pulled_bytes < total_bytes / 20, "{pulled_bytes} of {total_bytes} bytes");
}

#[test]
fn branch_reads_from_its_ancestors_registry_but_another_tenant_does_not() {
    let (stage, host) = (Stage::new(false), Host::new(&[]));
    stage.publish(&seeds(8));
    let ancestor = stage.pull_on_demand(&host);
    let inherited = [5, 3, 4].map(|seed| Digest::of(&extent(seed)));

    let other = host.store.hold(&"other".parse().unwrap()).unwrap();
    stage.registry.take_requests();
    let read = other.read(ancestor.digest(), Wanted::extent(0, ExtentIndex(5), inherited[0]));
    assert!(matches!(read, Err(StoreError::Damaged { .. })) && stage.registry.take_requests().is_empty());

    let branch = StoredImage::create(host.store.hold(&Tenant::default()).unwrap(), &manifest(&inherited)).unwrap();
    assert_content(&branch, &[5, 3, 4]);
}

#[test]
fn corrupt_responses_are_detected() {
    let (stage, host) = (Stage::new(false), Host::new(&[]));
    let pinned = stage.publish(&seeds(8)).reference;
    // A pull requests the manifest, the index, the head and the hash page.
    for (corrupted, complaint) in
        ["the manifest does not match", "its index does not match", "a record", "a record"].into_iter().enumerate()
    {
        let mut count = 0..;
        stage.registry.set_rule(move |_| if count.next() == Some(corrupted) { Action::Corrupt } else { Action::Pass });
        let error = Host::new(&[]).pull(&pinned, ANONYMOUS).unwrap_err();
        assert!(error.to_string().contains(complaint), "response {corrupted}: {error}");
    }

    let image = stage.pull_on_demand(&host);
    stage.registry.set_rule(|_| Action::Corrupt);
    let error = image.read_extent(0, ExtentIndex(6)).unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }) && error.to_string().contains("is corrupt"), "{error}");
    stage.reopen();
    assert_content(&image, &seeds(8));

    let respond = |body: String| {
        stage.registry.set_rule(move |_| Action::Respond { status: 200, headers: String::new(), body: body.clone() })
    };
    respond(r#"{"schemaVersion":2,"manifests":[]}"#.to_owned());
    assert!(matches!(host.pull(&stage.tag("one"), ANONYMOUS), Err(ArtifactError::NotATemplate { .. })));
    respond(" ".repeat(5 << 20));
    assert!(matches!(host.pull(&stage.tag("one"), ANONYMOUS), Err(ArtifactError::Registry(RegistryError::TooLong { .. }))));
}

#[test]
fn broken_connections_and_ignored_ranges_are_tolerated() {
    let (stage, seeds) = (Stage::new(false), seeds(80));
    stage.publish(&seeds);
    let mut count = 0..;
    stage.registry.set_rule(move |_| if count.next() == Some(4) { Action::Cut } else { Action::Pass });
    assert_content(&Host::new(&[]).pull(&stage.tag("one"), ANONYMOUS).unwrap(), &seeds);
    stage.registry.set_rule(|_| Action::IgnoreRange);
    assert_content(&Host::new(&[]).pull(&stage.tag("one"), ANONYMOUS).unwrap(), &seeds);
}

#[test]
fn repeated_pull_repairs_a_damaged_image() {
    let (stage, host) = (Stage::new(false), Host::new(&[]));
    stage.publish(&seeds(8));
    let image = host.pull(&stage.tag("one"), ANONYMOUS).unwrap();
    let packs = std::fs::read_dir(host.store.path().join("default/packs")).unwrap().map(|entry| entry.unwrap().path());
    for pack in packs.filter(|path| path.extension().is_some_and(|extension| extension == "pack")) {
        let (bytes, content) = (std::fs::read(&pack).unwrap(), extent(5));
        if let Some(at) = bytes.windows(16).position(|window| window == &content[..16]) {
            File::options().write(true).open(&pack).unwrap().write_all_at(&[!bytes[at]], at as u64).unwrap();
        }
    }
    assert!(matches!(image.read_extent(0, ExtentIndex(5)), Err(StoreError::Damaged { .. })));
    host.pull(&stage.tag("one"), ANONYMOUS).unwrap();
    stage.close();
    assert_eq!(image.damage(), None);
    assert_content(&image, &seeds(8));
}

#[test]
fn repeated_pull_from_another_registry_is_remembered() {
    let (first, second, host) = (Stage::new(false), Stage::new(false), Host::new(&[]));
    first.publish(&seeds(8));
    second.publish(&seeds(8));
    first.pull_manifest_only(&host, ANONYMOUS);
    let pulled = host.pulls.begin(&Tenant::default(), &second.tag("one"), ANONYMOUS).unwrap();
    second.close();
    host.pulls.save(&pulled, &name()).unwrap();
    let restarted = host.restarted(&ANONYMOUS);
    second.reopen();
    eventually("the image is complete", || restarted.is_complete());
}

#[test]
fn redirect_is_reused_until_it_expires() {
    let (stage, host) = (Stage::new(false), Host::new(&[]));
    stage.publish(&seeds(100));
    let image = stage.pull_on_demand(&host);
    for (link, extents) in [("?first", [10, 30, 50]), ("?second", [20, 40, 60])] {
        stage.registry.set_rule(move |request| match request.url() {
            url if url.ends_with(link) => Action::Pass,
            url if url.contains('?') => Action::status(403),
            url => Action::Respond { status: 307, headers: format!("Location: {url}{link}\r\n"), body: String::new() },
        });
        stage.registry.take_requests();
        for number in extents {
            assert_eq!(image.read_extent(0, ExtentIndex(number)).unwrap(), Some(extent(number.into())));
        }
        let requests = stage.registry.take_requests();
        assert_eq!(requests.iter().filter(|request| !request.url().contains('?')).count(), 1, "{requests:?}");
    }
}

#[test]
fn long_retry_after_stops_all_requests_and_marks_the_image_as_throttled() {
    let (stage, host) = (Stage::new(false), Host::new(&[]));
    stage.publish(&seeds(8));
    let image = stage.pull_on_demand(&host);
    stage.close();
    assert!(image.read_extent(0, ExtentIndex(0)).is_err() && !image.is_throttled());

    stage.registry.set_rule(|_| Action::Respond {
        status: 429,
        headers: "Retry-After: 900\r\n".to_owned(),
        body: String::new(),
    });
    stage.registry.take_requests();
    for number in 0..8 {
        let error = image.read_extent(0, ExtentIndex(number)).unwrap_err();
        assert!(error.to_string().contains("rate limit") && image.is_throttled(), "{error}");
    }
    assert_eq!(stage.registry.take_requests().len(), 1);
}
