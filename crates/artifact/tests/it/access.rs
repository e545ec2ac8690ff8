//! Credentials and signatures.

use artifact::testing::{Action, PASSWORD, Registry, USER};
use artifact::{ArtifactError, CredentialSource, Credentials, PushOptions, RegistryError, Signature, SigningKey};
use types::Digest;

use crate::support::{ANONYMOUS, Host, Stage, assert_content, eventually, name, options, seeds};

fn password(password: &str) -> CredentialSource {
    CredentialSource::Given(Some(Credentials::Password { user: USER.to_owned(), password: password.to_owned().into() }))
}

fn new_key() -> SigningKey {
    SigningKey::from_pem(SigningKey::generate_pem().unwrap().expose().as_bytes()).unwrap()
}

#[test]
fn only_signatures_of_listed_keys_are_accepted() {
    let (stage, key, stranger) = (Stage::new(false), new_key(), new_key());
    let (image, host) = (stage.source.image(&seeds(8)), Host::new(&[new_key().public_key(), key.public_key()]));
    let push = |signatures: &[Signature]| {
        artifact::push(&image, &stage.tag("one"), PushOptions { signatures: signatures.to_vec(), ..options() })
    };
    let pull = || host.pull(&stage.tag("one"), ANONYMOUS);

    push(&[]).unwrap();
    assert!(matches!(pull(), Err(ArtifactError::Unsigned { .. })));
    push(&[stranger.sign(image.digest())]).unwrap();
    assert!(matches!(pull(), Err(ArtifactError::Untrusted { .. })));
    let of_other_image = key.sign(Digest::of(b"other"));
    assert!(matches!(push(&[of_other_image]), Err(ArtifactError::WrongSignature { .. })));

    // The registry attaches a trusted key's signature of another image.
    let repository = rootfs::Repository::new(stage.tag("one"), ANONYMOUS).unwrap();
    let manifest = String::from_utf8(repository.manifest(&stage.tag("one")).unwrap()).unwrap();
    let body = manifest.replace(&stranger.sign(image.digest()).to_string(), &of_other_image.to_string());
    assert_ne!(body, manifest);
    stage.registry.set_rule(move |_| Action::Respond { status: 200, headers: String::new(), body: body.clone() });
    assert!(matches!(pull(), Err(ArtifactError::Untrusted { .. })));
    assert_eq!((host.store.used_bytes(), host.store.entries()), (0, Vec::new()));

    stage.reopen();
    push(&[stranger.sign(image.digest()), key.sign(image.digest())]).unwrap();
    assert_content(&pull().unwrap(), &seeds(8));
}

#[test]
fn private_registry_needs_credentials_again_after_a_restart() {
    let (stage, host) = (Stage::new(true), Host::new(&[]));
    let image = stage.source.image(&seeds(8));
    let push = |credentials| artifact::push(&image, &stage.tag("one"), PushOptions { credentials, ..options() });
    assert!(matches!(push(ANONYMOUS), Err(ArtifactError::Registry(RegistryError::Anonymous { .. }))));
    let error = push(password("swordfish")).unwrap_err();
    assert!(matches!(error, ArtifactError::Registry(RegistryError::DeniedGiven { .. })), "{error}");
    assert!(!format!("{error} {error:?} {}", error.remedy()).contains("swordfish"));
    push(password(PASSWORD)).unwrap();

    stage.pull_manifest_only(&host, password(PASSWORD));
    let file = host.directory.path().join("config.json");
    stage.registry.log_in(&file);
    let (with_file, without) = (host.restarted(&CredentialSource::Files(vec![file])), host.restarted(&ANONYMOUS));
    stage.reopen();
    eventually("the node's own credentials complete the image", || with_file.is_complete());
    let error = without.pulls.complete(image.tenant(), image.digest()).unwrap_err();
    assert!(matches!(error, ArtifactError::Registry(RegistryError::Anonymous { .. })), "{error}");
    assert!(without.store.entry(&name()).unwrap().origin.is_some());
    assert_content(&without.pull(&stage.tag("one"), password(PASSWORD)).unwrap(), &seeds(8));
}

#[test]
fn push_asks_for_the_scope_of_an_upload_from_the_start() {
    let stage = Stage::new(false);
    let realm = format!("http://{}/token", stage.registry.address());
    let challenge = format!("WWW-Authenticate: Bearer realm=\"{realm}\",scope=\"repository:team/templates:pull\"\r\n");
    stage.registry.set_rule(move |request| {
        let respond =
            |status, headers: &str, body: &str| Action::Respond { status, headers: headers.to_owned(), body: body.to_owned() };
        let is_read = request.is("GET", "") || request.is("HEAD", "");
        match request.header("authorization").unwrap_or_default() {
            "Bearer write" => Action::Pass,
            "Bearer read" if is_read => Action::Pass,
            basic if basic.starts_with("Basic ") && request.is("GET", "/token") => {
                respond(200, "", if request.url().contains("push") { r#"{"token":"write"}"# } else { r#"{"token":"read"}"# })
            }
            _ => respond(401, &challenge, ""),
        }
    });
    let options = PushOptions { credentials: password(PASSWORD), ..options() };
    artifact::push(&stage.source.image(&seeds(8)), &stage.tag("one"), options).unwrap();
    assert_eq!(stage.registry.take_requests().iter().filter(|request| request.is("GET", "/token")).count(), 1);
    assert_content(&Host::new(&[]).pull(&stage.tag("one"), password(PASSWORD)).unwrap(), &seeds(8));
}

#[test]
fn credentials_do_not_follow_a_redirect_to_another_host() {
    let (stage, host) = (Stage::new(true), Host::new(&[]));
    let options = PushOptions { credentials: password(PASSWORD), ..options() };
    artifact::push(&stage.source.image(&seeds(8)), &stage.tag("one"), options).unwrap();
    let other = Registry::start(host.directory.path(), true);
    let address = other.address();
    stage.registry.set_rule(move |request| {
        let headers = format!("Location: http://{address}{}\r\n", request.url());
        if request.is("GET", "/blobs/") { Action::Respond { status: 307, headers, body: String::new() } } else { Action::Pass }
    });
    let error = host.pull(&stage.tag("one"), password(PASSWORD)).unwrap_err();
    assert!(matches!(error, ArtifactError::Registry(RegistryError::Anonymous { .. })), "{error}");
    let requests = other.take_requests();
    assert!(!requests.is_empty() && requests.iter().all(|request| request.header("authorization").is_none()), "{requests:?}");
}

#[test]
fn rejected_upload_shows_the_registrys_reason_but_no_password() {
    let stage = Stage::new(true);
    let image = stage.source.image(&seeds(8));
    for (status, message, ending) in [
        (400, "too many references", "the manifest with HTTP status 400: DENIED: too many references"),
        (403, "quota\\nexceeded", "the manifest with HTTP status 403: DENIED: quota\\nexceeded"),
        (400, PASSWORD, "the manifest with HTTP status 400"),
    ] {
        let body = format!(r#"{{"errors":[{{"code":"DENIED","message":"{message}"}}]}}"#);
        let rejection = Action::Respond { status, headers: String::new(), body };
        stage.registry.set_rule(move |request| if request.is("PUT", "/manifests/") { rejection.clone() } else { Action::Pass });
        let options = PushOptions { credentials: password(PASSWORD), ..options() };
        let error = artifact::push(&image, &stage.tag("one"), options).unwrap_err().to_string();
        assert!(error.ends_with(ending), "{error}");
    }
}
