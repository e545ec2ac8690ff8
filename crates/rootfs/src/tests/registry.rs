//! Images out of registries, all of which are on the loopback and belong to the test that asks them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use chaos::registry::{Asked, Registry, Reply, SelfSigned, nobody};
use hyper_util::client::proxy::matcher::Matcher;
use serde_json::json;
use types::ExitCode;

use super::super::error::RootfsError;
use super::super::registry::{Limits, Reference, Surroundings};
use super::super::{Rootfs, of_registry};
use super::{Oci, Tar, check, read, warnings};

/// user:hunter2
pub(super) const USER: &str = "Basic dXNlcjpodW50ZXIy";
pub(super) const AUTH: &str = r#"{ "auth": "dXNlcjpodW50ZXIy" }"#;

/// An image for two platforms, with one layer twice.
pub(super) fn image(work: &Path) -> PathBuf {
    let oci = Oci::new(work.join("served"));
    let layer = |name: &str, content: &str| Tar::of(&[("etc/", ""), (name, content)]).end();
    let shared = layer("etc/shared", "1");
    let ours = vec![shared.clone(), layer("etc/arch", "amd64"), shared.clone(), layer("etc/large", &"x".repeat(3 << 20))];
    let ours = oci.image("amd64", json!({ "Cmd": ["/run"] }), ours);
    let other = oci.image("arm64", json!({}), vec![shared, layer("etc/arch", "arm64")]);
    oci.end(&[other, ours])
}

/// Nothing of this host's own: credentials and certificates are those in `work`.
pub(super) fn around(work: &Path) -> Surroundings {
    let limits = Limits { connect: Duration::from_secs(20), silence: Duration::from_secs(20), pause: Duration::from_millis(1) };
    Surroundings {
        credentials: vec![work.join("auth.json")],
        certificates: vec![work.join("certs.d")],
        proxies: Matcher::builder().build(),
        limits,
    }
}

pub(super) fn reference(named: &str) -> Reference {
    Reference::of(Path::new(&format!("docker://{named}"))).unwrap().unwrap()
}

fn pull(work: &Path, named: &str) -> Result<Rootfs, RootfsError> {
    of_registry(reference(named), around(work), None, Box::new(|_| ()))
}

pub(super) fn pulled(work: &Path, registry: &Registry, name: &str) -> Rootfs {
    let made = pull(work, &format!("{}/{name}", registry.address())).unwrap_or_else(|error| panic!("{error}"));
    check(&made.path);
    assert_eq!(read(&made, "/etc/arch").as_deref(), Some("amd64"));
    assert_eq!(read(&made, "/etc/large").map(|text| text.len()), Some(3 << 20));
    made
}

/// What a user is told, which has no secret in it.
pub(super) fn refused(work: &Path, registry: &Registry) -> (String, ExitCode) {
    match pull(work, &format!("{}/team/app:1", registry.address())) {
        Ok(_) => panic!("it was taken"),
        Err(error) => {
            let said = format!("{error}; {}", error.remedy());
            let all = format!("{said} {error:?}");
            assert!(!all.contains("hunter2") && !all.contains("dXNlcjpodW50ZXIy") && !all.contains("dXNl"), "{all}");
            (said, error.exit_code())
        }
    }
}

type Rule = Box<dyn Fn(&Asked) -> Reply + Send + Sync>;

pub(super) fn log_in(work: &Path, registry: &Registry, entry: &str) {
    fs::write(work.join("auth.json"), format!(r#"{{ "auths": {{ "{}": {entry} }} }}"#, registry.address())).unwrap();
}

pub(super) fn is_blob(asked: &Asked) -> bool {
    asked.path.contains("/blobs/")
}

#[test]
fn only_what_this_host_needs_is_fetched_and_each_part_once() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |_| Reply::Served);
    let made = pulled(work.path(), &registry, "team/app:1");
    assert_eq!(made.program.as_ref().unwrap().arguments, ["/run"]);
    assert_eq!(read(&made, "/etc/shared").as_deref(), Some("1"));
    let mut asked: Vec<String> = registry.asked().into_iter().map(|asked| asked.path).collect();
    // The index, the manifest, the config and three layers.
    assert_eq!((asked.len(), &asked[0][..]), (6, "/v2/team/app/manifests/1"));
    asked.sort();
    asked.dedup();
    assert_eq!(asked.len(), 6);
    // By its digest, and not by the tag beside it.
    let index = fs::read(layout.join("index.json")).unwrap();
    let digest = super::super::digest::Digest::of(&index[..]).unwrap();
    fs::write(layout.join(digest.path()), &index).unwrap();
    pulled(work.path(), &registry, &format!("team/app:none@{digest}"));
    fs::write(layout.join(digest.path()), [&index[..], b" "].concat()).unwrap();
    let error = pull(work.path(), &format!("{}/team/app@{digest}", registry.address())).err().unwrap();
    assert!(error.to_string().contains("is not what its digest says"), "{error}");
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
fn who_asks_is_shown_to_a_registry_that_wants_to_know() {
    let work = tempfile::tempdir().unwrap();
    let basic = |asked: &Asked| match asked.authorization.as_deref() {
        Some(USER) => Reply::Served,
        _ => Reply::status(401, &[("www-authenticate", "Basic realm=\"a, b\"")]),
    };
    let registry = Registry::start(&image(work.path()), basic);
    let (said, code) = refused(work.path(), &registry);
    assert!(
        said.contains(&format!("log in with `docker login {}`", registry.address())) && code == ExitCode::Refused,
        "{said}"
    );
    log_in(work.path(), &registry, AUTH);
    pulled(work.path(), &registry, "team/app:1");
    // someone:hunter2
    log_in(work.path(), &registry, r#"{ "auth": "c29tZW9uZTpodW50ZXIy" }"#);
    let (said, _) = refused(work.path(), &registry);
    assert!(said.contains("auth.json") && said.contains("as another user"), "{said}");
}

#[test]
fn a_program_for_credentials_that_is_broken_matters_only_to_images_that_need_some() {
    let work = tempfile::tempdir().unwrap();
    fs::write(work.path().join("auth.json"), r#"{ "credsStore": "none.farfork.exe" }"#).unwrap();
    let layout = image(work.path());
    let anybody = with_tokens(&layout, |asked| asked.authorization.is_none());
    pulled(work.path(), &anybody, "team/app:1");
    for users in [
        with_tokens(&layout, |asked| asked.authorization.is_some()),
        Registry::start(&layout, |_| Reply::status(401, &[("www-authenticate", "Basic")])),
    ] {
        let (said, code) = refused(work.path(), &users);
        assert!(said.contains("only to users that it knows") && said.contains("cannot be run"), "{said}");
        assert!(said.contains("auth.json") && said.contains("install or repair it") && code == ExitCode::Usage, "{said}");
    }
    // Its failure is reported even if another file has credentials.
    let users = with_tokens(&layout, |asked| asked.authorization.as_deref() == Some(USER));
    fs::write(work.path().join("second.json"), format!(r#"{{ "auths": {{ "{}": {AUTH} }} }}"#, users.address())).unwrap();
    let mut both = around(work.path());
    both.credentials.push(work.path().join("second.json"));
    assert!(of_registry(reference(&format!("{}/team/app:1", users.address())), both, None, Box::new(|_| ())).is_ok());
    assert!(warnings().contains("using the credentials of"));
}

#[test]
fn only_manifests_are_asked_for_by_their_types() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start(&image(work.path()), |asked| {
        let names_manifests = asked.accept.as_deref().is_some_and(|accept| accept.contains("manifest"));
        if is_blob(asked) == names_manifests { Reply::status(406, &[]) } else { Reply::Served }
    });
    pulled(work.path(), &registry, "team/app:1");
}

/// A registry that takes tokens of its own service. Each is good for four requests.
pub(super) fn with_tokens(layout: &Path, gives: impl Fn(&Asked) -> bool + Send + Sync + 'static) -> Registry {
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
fn tokens_are_fetched_where_a_registry_says_and_anew_when_they_have_run_out() {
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
    // An identity token is exchanged, and stands in no URL.
    let identities =
        with_tokens(&layout, |asked| asked.body.ends_with("&refresh_token=hunter2%2B") && asked.path == "/token?a=b");
    log_in(work.path(), &identities, r#"{ "identitytoken": "hunter2+" }"#);
    pulled(work.path(), &identities, "team/app:1");
}

#[test]
fn where_a_registry_sends_for_layers_nobody_is_told_who_asks() {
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
    // The config and three layers.
    assert!(store.asked().len() == 4 && store.asked().iter().all(|asked| asked.authorization.is_none()), "{:?}", store.asked());
}

#[test]
fn a_layer_that_breaks_off_goes_on_where_it_was_and_not_for_ever() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |asked| match asked.before {
        0 if is_blob(asked) => Reply::Cut(700),
        1 if is_blob(asked) => Reply::status(503, &[]),
        _ => Reply::Served,
    });
    pulled(work.path(), &registry, "team/app:1");
    let last: Vec<Asked> = registry.asked().into_iter().filter(|asked| is_blob(asked) && asked.before == 2).collect();
    assert!(last.len() == 3 && last.iter().all(|asked| asked.from == Some(700)), "{last:?}");
    let registry = Registry::start(&layout, |asked| if is_blob(asked) { Reply::Cut(10) } else { Reply::Served });
    let (said, code) = refused(work.path(), &registry);
    assert!(said.contains("broke off 5 times") && said.contains("bytes: ") && code == ExitCode::Unreachable, "{said}");
}

#[test]
fn what_a_registry_says_instead_of_an_image_is_told_apart() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let wants = |reply: fn(&Asked) -> Reply| -> Rule {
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
        (Box::new(|_| Reply::status(404, &[])), "look at the name and the tag", ExitCode::Refused),
        (Box::new(|_| Reply::status(403, &[])), "docker login", ExitCode::Refused),
        (Box::new(|_| Reply::status(401, &[])), "does not say how to log in", ExitCode::Refused),
        (Box::new(|_| Reply::status(429, &[("retry-after", "90")])), "again in 90 s; wait, or log in", ExitCode::Refused),
        (Box::new(|_| Reply::status(500, &[])), "HTTP status 500", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[("location", "/again")])), "leads on and on", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[])), "leads nowhere", ExitCode::Refused),
        (Box::new(|_| Reply::status(302, &[("location", "ftp://127.0.0.1/x")])), "neither https nor http", ExitCode::Refused),
        (Box::new(|_| Reply::Endless), "longer than the 4194304 bytes", ExitCode::Refused),
        (Box::new(|_| Reply::body("<html>")), "is no image", ExitCode::Usage),
        (Box::new(|asked| if is_blob(asked) { Reply::Endless } else { Reply::Served }), "longer than the", ExitCode::Refused),
        (
            Box::new(|asked| if is_blob(asked) { Reply::body("short") } else { Reply::Served }),
            "5 bytes, and ",
            ExitCode::Refused,
        ),
        (wants(|asked| Reply::body(asked.authorization.clone().unwrap_or_default())), "is no image", ExitCode::Usage),
        (wants(|asked| Reply::body(json!({ "manifests": asked.authorization }).to_string())), "is no image", ExitCode::Usage),
        (
            wants(|asked| Reply::body(json!({ "manifests": [{ "digest": asked.authorization }] }).to_string())),
            "no digest",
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
        log_in(work.path(), &registry, if expected.contains("log in") || expected == "docker login" { "{}" } else { AUTH });
        let (said, code) = refused(work.path(), &registry);
        assert!(said.contains(expected) && code == expected_code, "{expected}: {said} {code:?}");
    }
}

#[test]
fn layers_that_are_not_what_their_digest_says_and_images_for_others_are_refused() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = Registry::start(&layout, |_| Reply::Served);
    for blob in fs::read_dir(layout.join("blobs/sha256")).unwrap() {
        let (path, bytes) = blob.map(|blob| (blob.path(), fs::read(blob.path()).unwrap())).unwrap();
        if bytes.len() > 3 << 20 {
            fs::write(&path, vec![0; bytes.len()]).unwrap();
            let (said, _) = refused(work.path(), &registry);
            assert!(said.contains("/team/app:1") && said.contains("is not what its digest says"), "{said}");
        }
    }
    let oci = Oci::new(layout);
    let other = oci.image("arm64", json!({}), vec![]);
    oci.end(&[other]);
    assert!(refused(work.path(), &registry).0.contains("no image for linux/amd64, but for linux/arm64"));
}

#[test]
fn a_registry_that_is_not_there_or_says_nothing_is_given_up() {
    let work = tempfile::tempdir().unwrap();
    let (_bound, address) = nobody();
    let error = pull(work.path(), &format!("{address}/app")).err().unwrap();
    assert!(error.to_string().contains("cannot be reached") && error.exit_code() == ExitCode::Unreachable, "{error}");
    for reply in [Reply::Silent, Reply::Slow] {
        let registry = Registry::start(work.path(), move |_| reply.clone());
        let mut around = around(work.path());
        around.limits.silence = Duration::from_millis(300);
        let error = of_registry(reference(&format!("{}/app", registry.address())), around, None, Box::new(|_| ()));
        let error = error.err().unwrap();
        assert!(
            error.to_string().contains("next to nothing, for 0.3 s") && error.exit_code() == ExitCode::Unreachable,
            "{error}"
        );
    }
}

#[test]
fn tls_is_trusted_by_the_certificates_of_container_tools() {
    let work = tempfile::tempdir().unwrap();
    let registry = Registry::start_with_tls(&image(work.path()), SelfSigned::Server, |_| Reply::Served);
    let (said, code) = refused(work.path(), &registry);
    assert!(said.contains("cannot be trusted") && said.contains("/ca.crt") && code == ExitCode::Refused, "{said}");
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
    // A directory that cannot be read is named as a possible cause.
    fs::write(&certificates, "").unwrap();
    let (said, _) = refused(work.path(), &registry);
    assert!(said.contains("cannot be trusted") && said.contains("certs.d cannot be read"), "{said}");
    fs::remove_file(&certificates).unwrap();
    fs::create_dir(&certificates).unwrap();
    trust(&registry);
    pulled(work.path(), &registry, "team/app:1");
    assert!(refused(work.path(), &start(SelfSigned::Authority)).0.contains("cannot be trusted"));
    for (kind, expected) in [(SelfSigned::Expired, "expired"), (SelfSigned::OtherName, "not valid for name")] {
        let registry = start(kind);
        trust(&registry);
        let (said, _) = refused(work.path(), &registry);
        assert!(said.contains(expected) && !said.contains("ca.crt"), "{said}");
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
        let (said, _) = refused(work.path(), &registry);
        assert!(said.contains(expected) && registry.asked().len() == 5, "{said}");
    }
}
