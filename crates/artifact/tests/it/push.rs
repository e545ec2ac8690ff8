//! A push uploads only what the repository lacks.

use artifact::testing::Action;
use artifact::{ArtifactError, PushOptions, RegistryError, Reuse};
use types::Tenant;

use crate::support::{ANONYMOUS, Host, RANDOM_LEN, Stage, assert_content, options, seeds};

#[test]
fn derived_image_uploads_only_its_changes() {
    let (stage, base) = (Stage::new(false), seeds(600));
    let first = stage.publish(&base);
    assert!(first.uploaded_bytes > 600 * RANDOM_LEN as u64, "{first:?}");
    let again = stage.publish(&base);
    assert_eq!((again.uploaded_bytes, &again.reference), (0, &first.reference));

    // The changes are spread over all packs.
    let derived: Vec<u64> = base.iter().map(|seed| if seed % 30 == 0 { seed + 1000 } else { *seed }).collect();
    let image = stage.source.image(&derived);
    stage.registry.take_requests();
    let pushed = stage.push(&image, "two").unwrap();
    let sent_bytes: u64 = stage.registry.take_requests().iter().map(|request| request.sent_bytes as u64).sum();
    assert!(pushed.uploaded_bytes < sent_bytes && sent_bytes < pushed.total_bytes / 10, "{sent_bytes} bytes: {pushed:?}");
    assert_content(&Host::new(&[]).pull(&pushed.reference, ANONYMOUS).unwrap(), &derived);

    let with = |bases| artifact::push(&image, &stage.tag("three"), PushOptions { reuse: Reuse::Only(bases), ..options() });
    assert_eq!(with(vec![stage.tag("one")]).unwrap().reference, pushed.reference);
    let unknown = with(vec![stage.tag("none")]).unwrap_err().to_string();
    assert!(unknown.contains(":none not found"), "{unknown}");
    let alone = with(Vec::new()).unwrap();
    assert!(alone.uploaded_bytes > alone.total_bytes * 9 / 10, "{alone:?}");
}

#[test]
fn interrupted_push_leaves_no_tag_and_resumes() {
    let (stage, seeds) = (Stage::new(false), seeds(1100));
    let image = stage.source.image(&seeds);
    let mut large_packs = 0;
    stage.registry.set_rule(move |request| {
        let is_large = request.sent_bytes > 100 * RANDOM_LEN;
        large_packs += usize::from(is_large);
        if is_large && large_packs > 1 { Action::status(413) } else { Action::Pass }
    });
    let error = stage.push(&image, "one").unwrap_err();
    assert!(matches!(error, ArtifactError::Registry(RegistryError::Rejected { status: 413, .. })), "{error}");
    let host = Host::new(&[]);
    let pulled = host.pulls.begin(&Tenant::default(), &stage.tag("one"), ANONYMOUS);
    assert!(matches!(pulled, Err(ArtifactError::Registry(RegistryError::Unknown { .. }))));

    // A temporary failure is retried within the push.
    let mut has_failed = false;
    stage.registry.set_rule(move |request| {
        if request.is("PUT", "/blobs/") && !std::mem::replace(&mut has_failed, true) {
            Action::status(503)
        } else {
            Action::Pass
        }
    });
    let pushed = stage.push(&image, "one").unwrap();
    assert!((1..pushed.total_bytes - 80 * RANDOM_LEN as u64).contains(&pushed.uploaded_bytes), "{pushed:?}");
    assert_content(&host.pull(&stage.tag("one"), ANONYMOUS).unwrap(), &seeds);
}

#[test]
fn incomplete_image_can_be_pushed_to_another_repository() {
    let (stage, host, seeds) = (Stage::new(false), Host::new(&[]), seeds(40));
    let pinned = stage.publish(&seeds).reference;
    let image = stage.pull_on_demand(&host);
    assert!(matches!(artifact::push(&image, &pinned, options()), Err(ArtifactError::NoTag { .. })));
    let other = artifact::Reference::from_url(&format!("docker://{}/other", stage.registry.address())).unwrap();
    artifact::push(&image, &other, options()).unwrap();
    assert_content(&Host::new(&[]).pull(&other, ANONYMOUS).unwrap(), &seeds);
}

#[test]
fn push_reads_few_manifests() {
    let stage = Stage::new(false);
    let manifests_read = |seed: u64| {
        stage.push(&stage.source.image(&[seed, 100, 101]), &format!("tag-{seed}")).unwrap();
        stage.registry.take_requests().iter().filter(|request| request.is("GET", "/manifests/")).count()
    };
    assert_eq!((0..8).map(manifests_read).max(), Some(5));
    // The tag already has this image.
    assert_eq!(manifests_read(0), 1);
}
