//! Pulls from registries. Each test runs its own registries on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use chaos::registry::{Registry, RegistryRequest, Reply, SelfSigned, closed_port};
use hyper_util::client::proxy::matcher::Matcher;
use serde_json::json;
use types::ExitCode;

use super::super::error::RootfsError;
use super::super::registry::{PullConfig, Reference, Sources, Timeouts};
use super::super::{Rootfs, of_registry, of_sources};
use super::{Oci, Tar, check, read, warnings};

/// Basic authorization header for `user:hunter2`.
pub(super) const USER: &str = "Basic dXNlcjpodW50ZXIy";
pub(super) const AUTH: &str = r#"{ "auth": "dXNlcjpodW50ZXIy" }"#;

/// Creates an image for two platforms, in which one layer occurs twice.
pub(super) fn image(work: &Path) -> PathBuf {
    let oci = Oci::new(work.join("served"));
    let layer = |name: &str, content: &str| Tar::of(&[("etc/", ""), (name, content)]).end();
    let shared = layer("etc/shared", "1");
    let ours = vec![shared.clone(), layer("etc/arch", "amd64"), shared.clone(), layer("etc/large", &"x".repeat(3 << 20))];
    let ours = oci.image("amd64", json!({ "Cmd": ["/run"] }), ours);
    let other = oci.image("arm64", json!({}), vec![shared, layer("etc/arch", "arm64")]);
    oci.end(&[other, ours])
}

/// Returns a configuration that uses only the credentials and certificates in `work`, not the host's.
pub(super) fn config(work: &Path) -> PullConfig {
    let timeouts =
        Timeouts { connect: Duration::from_secs(20), read: Duration::from_secs(20), retry_delay: Duration::from_millis(1) };
    PullConfig {
        credentials: crate::CredentialSource::Files(vec![work.join("auth.json")]),
        certificates: vec![work.join("certs.d")],
        proxies: Matcher::builder().build_lossy(),
        timeouts,
        allows_private: true,
        layers: None,
        has_fallback: false,
    }
}

pub(super) fn reference(named: &str) -> Reference {
    Reference::of(Path::new(&format!("docker://{named}"))).unwrap().unwrap()
}

fn pull(work: &Path, named: &str) -> Result<Rootfs, RootfsError> {
    of_registry(reference(named), config(work), None, Box::new(|_| ()))
}

pub(super) fn pulled(work: &Path, registry: &Registry, name: &str) -> Rootfs {
    let made = pull(work, &format!("{}/{name}", registry.address())).unwrap_or_else(|error| panic!("{error}"));
    check(&made.path);
    assert_eq!(read(&made, "/etc/arch").as_deref(), Some("amd64"));
    assert_eq!(read(&made, "/etc/large").map(|text| text.len()), Some(3 << 20));
    made
}

/// Runs a pull that must fail. Checks that the error contains no secret, and returns the error's message and exit code.
pub(super) fn refused(work: &Path, registry: &Registry) -> (String, ExitCode) {
    match pull(work, &format!("{}/team/app:1", registry.address())) {
        Ok(_) => panic!("expected an error"),
        Err(error) => {
            let message = format!("{error}; {}", error.remedy());
            let all = format!("{message} {error:?}");
            assert!(!all.contains("hunter2") && !all.contains("dXNlcjpodW50ZXIy") && !all.contains("dXNl"), "{all}");
            (message, error.exit_code())
        }
    }
}

type Rule = Box<dyn Fn(&RegistryRequest) -> Reply + Send + Sync>;

pub(super) fn log_in(work: &Path, registry: &Registry, entry: &str) {
    fs::write(work.join("auth.json"), format!(r#"{{ "auths": {{ "{}": {entry} }} }}"#, registry.address())).unwrap();
}

pub(super) fn is_blob(asked: &RegistryRequest) -> bool {
    asked.path.contains("/blobs/")
}

#[test]
fn only_needed_blobs_are_fetched_and_each_once() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |_| Reply::Served);
    let made = pulled(work.path(), &registry, "team/app:1");
    assert_eq!(made.program.as_ref().unwrap().arguments, ["/run"]);
    assert_eq!(read(&made, "/etc/shared").as_deref(), Some("1"));
    let mut asked: Vec<String> = registry.asked().into_iter().map(|asked| asked.path).collect();
    // Expect six requests: the index, the manifest, the config and three layers.
    assert_eq!((asked.len(), &asked[0][..]), (6, "/v2/team/app/manifests/1"));
    asked.sort();
    asked.dedup();
    assert_eq!(asked.len(), 6);
    // A digest takes precedence over the tag.
    let index = fs::read(layout.join("index.json")).unwrap();
    let digest = super::super::digest::Digest::of(&index[..]).unwrap();
    fs::write(layout.join(digest.path()), &index).unwrap();
    pulled(work.path(), &registry, &format!("team/app:none@{digest}"));
    fs::write(layout.join(digest.path()), [&index[..], b" "].concat()).unwrap();
    let error = pull(work.path(), &format!("{}/team/app@{digest}", registry.address())).err().unwrap();
    assert!(error.to_string().contains("digest mismatch"), "{error}");
}

#[test]
fn only_the_preferred_variant_is_fetched() {
    let work = tempfile::tempdir().unwrap();
    let oci = Oci::new(work.path().join("served"));
    let [mut v3, plain] = ["v3", "plain"].map(|name| oci.image("amd64", json!({}), vec![Tar::of(&[("which", name)]).end()]));
    v3["platform"]["variant"] = json!("v3");
    let registry = Registry::start(&oci.end(&[v3, plain]), |_| Reply::Served);
    let made = pull(work.path(), &format!("{}/app", registry.address())).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((read(&made, "/which").as_deref(), registry.asked().len()), (Some("plain"), 4));
}

#[test]
fn basic_challenge_gets_credentials() {
    let work = tempfile::tempdir().unwrap();
    let basic = |asked: &RegistryRequest| match asked.authorization.as_deref() {
        Some(USER) => Reply::Served,
        _ => Reply::status(401, &[("www-authenticate", "Basic realm=\"a, b\"")]),
    };
    let registry = Registry::start(&image(work.path()), basic);
    let (message, code) = refused(work.path(), &registry);
    assert!(
        message.contains(&format!("log in with `docker login {}`", registry.address())) && code == ExitCode::Refused,
        "{message}"
    );
    log_in(work.path(), &registry, AUTH);
    pulled(work.path(), &registry, "team/app:1");
    // The `auth` value is base64 for `someone:hunter2`.
    log_in(work.path(), &registry, r#"{ "auth": "c29tZW9uZTpodW50ZXIy" }"#);
    let (message, _) = refused(work.path(), &registry);
    assert!(message.contains("auth.json") && message.contains("as another user"), "{message}");
}

#[test]
fn broken_credential_helper_fails_only_private_images() {
    let work = tempfile::tempdir().unwrap();
    fs::write(work.path().join("auth.json"), r#"{ "credsStore": "none.farfork.exe" }"#).unwrap();
    let layout = image(work.path());
    let anybody = with_tokens(&layout, |asked| asked.authorization.is_none());
    pulled(work.path(), &anybody, "team/app:1");
    for users in [
        with_tokens(&layout, |asked| asked.authorization.is_some()),
        Registry::start(&layout, |_| Reply::status(401, &[("www-authenticate", "Basic")])),
    ] {
        let (message, code) = refused(work.path(), &users);
        assert!(message.contains("requires authentication") && message.contains("cannot be run"), "{message}");
        assert!(
            message.contains("auth.json") && message.contains("install or repair the helper") && code == ExitCode::Usage,
            "{message}"
        );
    }
    // The helper's failure is reported even if another file has credentials.
    let users = with_tokens(&layout, |asked| asked.authorization.as_deref() == Some(USER));
    fs::write(work.path().join("second.json"), format!(r#"{{ "auths": {{ "{}": {AUTH} }} }}"#, users.address())).unwrap();
    let mut both = config(work.path());
    both.credentials = crate::CredentialSource::Files(["auth.json", "second.json"].map(|file| work.path().join(file)).into());
    assert!(of_registry(reference(&format!("{}/team/app:1", users.address())), both, None, Box::new(|_| ())).is_ok());
    assert!(warnings().contains("using the credentials of"));
}

#[test]
fn only_manifest_requests_list_media_types() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start(&image(work.path()), |asked| {
        let names_manifests = asked.accept.as_deref().is_some_and(|accept| accept.contains("manifest"));
        if is_blob(asked) == names_manifests { Reply::status(406, &[]) } else { Reply::Served }
    });
    pulled(work.path(), &registry, "team/app:1");
}

/// Starts a registry with its own token service. Each token is valid for four requests.
pub(super) fn with_tokens(layout: &Path, gives: impl Fn(&RegistryRequest) -> bool + Send + Sync + 'static) -> Registry {
    let uses = AtomicUsize::new(0);
    Registry::start(layout, move |asked| {
        if asked.path.starts_with("/token") {
            let token = format!(r#"{{ "token": "t{}" }}"#, uses.load(Relaxed) / 4);
            return if gives(asked) { Reply::body(token) } else { Reply::status(401, &[]) };
        }
        if asked.authorization.as_deref() == Some(&format!("Bearer t{}", uses.load(Relaxed) / 4)) {
            uses.fetch_add(1, Relaxed);
            return Reply::Served;
        }
        let host = &asked.host;
        let how = format!("Bearer realm=\"http://{host}/token?a=b\",service=\"a b\",scope=\"repository:team/app:pull\"");
        Reply::status(401, &[("www-authenticate", &how)])
    })
}

#[test]
fn tokens_are_fetched_from_the_realm_and_renewed() {
    const QUERY: &str = "/token?a=b&scope=repository%3Ateam%2Fapp%3Apull&service=a%20b";
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let tokens =
        |registry: &Registry| registry.asked().into_iter().filter(|asked| asked.path.starts_with("/token")).collect::<Vec<_>>();
    let anybody = with_tokens(&layout, |asked| asked.authorization.is_none());
    pulled(work.path(), &anybody, "team/app:1");
    assert!(tokens(&anybody).len() >= 2 && tokens(&anybody).iter().all(|asked| asked.path == QUERY), "{:?}", tokens(&anybody));
    let users = with_tokens(&layout, |asked| asked.authorization.as_deref() == Some(USER));
    assert!(refused(work.path(), &users).0.contains("docker login"));
    log_in(work.path(), &users, AUTH);
    pulled(work.path(), &users, "team/app:1");
    // An identity token is exchanged in a POST body, never in a URL.
    let identities =
        with_tokens(&layout, |asked| asked.body.ends_with("&refresh_token=hunter2%2B") && asked.path == "/token?a=b");
    log_in(work.path(), &identities, r#"{ "identitytoken": "hunter2+" }"#);
    pulled(work.path(), &identities, "team/app:1");
}

#[test]
fn blob_redirect_target_gets_no_credentials() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let store = Registry::start(&layout, |_| Reply::Served);
    let to = store.address();
    let registry = Registry::start(&layout, move |asked| match asked.authorization.as_deref() {
        Some(USER) if is_blob(asked) => Reply::status(307, &[("location", &format!("http://{to}{}?signed=1", asked.path))]),
        Some(USER) => Reply::Served,
        _ => Reply::status(401, &[("www-authenticate", "Basic")]),
    });
    log_in(work.path(), &registry, AUTH);
    pulled(work.path(), &registry, "team/app:1");
    // The blob storage server gets four redirected requests (the config and three layers), all without credentials.
    assert!(store.asked().len() == 4 && store.asked().iter().all(|asked| asked.authorization.is_none()), "{:?}", store.asked());
}

#[test]
fn interrupted_download_resumes_with_limited_retries() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |asked| match asked.before {
        0 if is_blob(asked) => Reply::Cut(700),
        1 if is_blob(asked) => Reply::status(503, &[]),
        _ => Reply::Served,
    });
    pulled(work.path(), &registry, "team/app:1");
    let last: Vec<RegistryRequest> = registry.asked().into_iter().filter(|asked| is_blob(asked) && asked.before == 2).collect();
    assert!(last.len() == 3 && last.iter().all(|asked| asked.from == Some(700)), "{last:?}");
    let registry = Registry::start(&layout, |asked| if is_blob(asked) { Reply::Cut(10) } else { Reply::Served });
    let (message, code) = refused(work.path(), &registry);
    assert!(
        message.contains("interrupted 5 times") && message.contains("bytes: ") && code == ExitCode::Unreachable,
        "{message}"
    );
}

#[test]
fn bad_responses_give_distinct_errors() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let wants = |reply: fn(&RegistryRequest) -> Reply| -> Rule {
        Box::new(move |asked| match asked.authorization {
            None => Reply::status(401, &[("www-authenticate", "Basic")]),
            Some(_) => reply(asked),
        })
    };
    let cases: [(Rule, &str, ExitCode); 17] = [
        (
            Box::new(|asked| if is_blob(asked) { Reply::status(404, &[]) } else { Reply::Served }),
            "as a part of",
            ExitCode::Refused,
        ),
        (Box::new(|_| Reply::status(404, &[])), "check the image name and tag", ExitCode::Refused),
        (Box::new(|_| Reply::status(403, &[])), "docker login", ExitCode::Refused),
        (Box::new(|_| Reply::status(401, &[])), "without a Basic or Bearer challenge", ExitCode::Refused),
        (Box::new(|_| Reply::status(429, &[("retry-after", "900")])), "retry in 900 s; wait, or log in", ExitCode::Refused),
        (Box::new(|_| Reply::status(500, &[])), "HTTP status 500", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[("location", "/again")])), "too many redirects", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[])), "without a valid Location", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[("location", "ftp://127.0.0.1/x")])), "neither https nor http", ExitCode::Refused),
        (Box::new(|_| Reply::Endless), "longer than the 4194304 bytes", ExitCode::Refused),
        (Box::new(|_| Reply::body("<html>")), "is not a valid container image", ExitCode::Usage),
        (Box::new(|asked| if is_blob(asked) { Reply::Endless } else { Reply::Served }), "longer than the", ExitCode::Refused),
        (
            Box::new(|asked| if is_blob(asked) { Reply::body("short") } else { Reply::Served }),
            "5 bytes, expected ",
            ExitCode::Refused,
        ),
        (
            wants(|asked| Reply::body(asked.authorization.clone().unwrap_or_default())),
            "is not a valid container image",
            ExitCode::Usage,
        ),
        (
            wants(|asked| Reply::body(json!({ "manifests": asked.authorization }).to_string())),
            "is not a valid container image",
            ExitCode::Usage,
        ),
        (
            wants(|asked| Reply::body(json!({ "manifests": [{ "digest": asked.authorization }] }).to_string())),
            "invalid digest",
            ExitCode::Usage,
        ),
        (
            Box::new(|_| Reply::status(401, &[("www-authenticate", "Bearer realm=\"ftp://127.0.0.1/\"")])),
            "neither https nor http",
            ExitCode::Refused,
        ),
    ];
    for (rule, expected, expected_code) in cases {
        let registry = Registry::start(&layout, rule);
        log_in(
            work.path(),
            &registry,
            if expected.contains("log in") || expected.contains("challenge") || expected == "docker login" {
                "{}"
            } else {
                AUTH
            },
        );
        let (message, code) = refused(work.path(), &registry);
        assert!(message.contains(expected) && code == expected_code, "{expected}: {message} {code:?}");
    }
}

#[test]
fn corrupt_layers_and_other_platforms_are_refused() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |_| Reply::Served);
    for blob in fs::read_dir(layout.join("blobs/sha256")).unwrap() {
        let (path, bytes) = blob.map(|blob| (blob.path(), fs::read(blob.path()).unwrap())).unwrap();
        if bytes.len() > 3 << 20 {
            fs::write(&path, vec![0; bytes.len()]).unwrap();
            let (message, _) = refused(work.path(), &registry);
            assert!(message.contains("/team/app:1") && message.contains("digest mismatch"), "{message}");
        }
    }
    let oci = Oci::new(layout);
    let other = oci.image("arm64", json!({}), vec![]);
    oci.end(&[other]);
    assert!(refused(work.path(), &registry).0.contains("no image for linux/amd64, only for linux/arm64"));
}

#[test]
fn unreachable_or_stalled_registry_fails() {
    let work = tempfile::tempdir().unwrap();
    let (_bound, address) = closed_port();
    let error = pull(work.path(), &format!("{address}/app")).err().unwrap();
    assert!(error.to_string().contains("cannot connect to") && error.exit_code() == ExitCode::Unreachable, "{error}");
    for reply in [Reply::Silent, Reply::Slow] {
        let registry = Registry::start(work.path(), move |_| reply.clone());
        let mut config = config(work.path());
        config.timeouts.read = Duration::from_millis(300);
        let error = of_registry(reference(&format!("{}/app", registry.address())), config, None, Box::new(|_| ()));
        let error = error.err().unwrap();
        assert!(
            error.to_string().contains("little or no data for 0.3 s") && error.exit_code() == ExitCode::Unreachable,
            "{error}"
        );
    }
}

#[test]
fn certificates_in_certs_d_are_trusted() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start_with_tls(&image(work.path()), SelfSigned::Server, |_| Reply::Served);
    let (message, code) = refused(work.path(), &registry);
    assert!(message.contains("is not trusted") && message.contains("/ca.crt") && code == ExitCode::Refused, "{message}");
    let certificates = work.path().join("certs.d");
    fs::create_dir(&certificates).unwrap();
    fs::write(certificates.join("ca.crt"), registry.authority().unwrap()).unwrap();
    pulled(work.path(), &registry, "team/app:1");
    fs::write(certificates.join("ca.crt"), "hunter2").unwrap();
    assert!(refused(work.path(), &registry).0.contains("cannot be used as a certificate"));
}

#[test]
fn self_signed_ca_certificate_is_trusted_for_its_own_name_and_dates() {
    let work = tempfile::tempdir().unwrap();
    let (layout, certificates) = (image(work.path()), work.path().join("certs.d"));
    let start = |kind| Registry::start_with_tls(&layout, kind, |_| Reply::Served);
    let trust = |registry: &Registry| fs::write(certificates.join("ca.crt"), registry.authority().unwrap()).unwrap();
    let registry = start(SelfSigned::Authority);
    // If a certificate directory cannot be read, the error names that directory as a possible cause.
    fs::write(&certificates, "").unwrap();
    let (message, _) = refused(work.path(), &registry);
    assert!(message.contains("is not trusted") && message.contains("certs.d cannot be read"), "{message}");
    fs::remove_file(&certificates).unwrap();
    fs::create_dir(&certificates).unwrap();
    trust(&registry);
    pulled(work.path(), &registry, "team/app:1");
    assert!(refused(work.path(), &start(SelfSigned::Authority)).0.contains("is not trusted"));
    for (kind, expected) in [(SelfSigned::Expired, "expired"), (SelfSigned::OtherName, "not valid for name")] {
        let registry = start(kind);
        trust(&registry);
        let (message, _) = refused(work.path(), &registry);
        assert!(message.contains(expected) && !message.contains("ca.crt"), "{message}");
    }
}

#[test]
fn rate_limits_and_timeouts_are_retried_a_few_times() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    for (status, expected) in [(429, "too many requests"), (408, "HTTP status 408; try again")] {
        let registry =
            Registry::start(&layout, move |asked| if asked.before < 2 { Reply::status(status, &[]) } else { Reply::Served });
        pulled(work.path(), &registry, "team/app:1");
        let registry = Registry::start(&layout, move |_| Reply::status(status, &[]));
        let (message, _) = refused(work.path(), &registry);
        assert!(message.contains(expected) && registry.asked().len() == 5, "{message}");
    }
}

#[test]
fn rate_limited_mirror_is_not_waited_for() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let mirror = Registry::start(&layout, |_| Reply::status(429, &[("retry-after", "11")]));
    let registry = Registry::start(&layout, |_| Reply::Served);
    let image_at = |source: &Registry| reference(&format!("{}/team/app:1", source.address()));
    let sources = Sources { first: vec![image_at(&mirror)], last: image_at(&registry) };
    of_sources(sources, |_| config(work.path()), None, |_| ()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(mirror.asked().len(), 1);
}
