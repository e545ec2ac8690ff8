//! Authentication where a registry or its token service redirects. All servers are on the loopback and belong to the test.

use std::net::SocketAddr;
use std::path::Path;

use chaos::registry::{Registry, RegistryRequest, Reply};

use super::registry::{AUTH, USER, image, is_blob, log_in, pulled, refused, with_tokens};

fn redirect(to: SocketAddr, asked: &RegistryRequest) -> Reply {
    Reply::status(307, &[("location", &format!("http://{to}{}", asked.path))])
}

/// Starts a registry that accepts the token `t`. Its token service redirects to the path `/moved` on the server `to`, or on the
/// same server if `to` is `None`.
fn with_moved_service(layout: &Path, to: Option<SocketAddr>) -> Registry {
    Registry::start(layout, move |asked| {
        if asked.path.starts_with("/token") {
            let host = to.map_or_else(|| asked.host.clone(), |to| to.to_string());
            Reply::status(307, &[("location", &format!("http://{host}/moved"))])
        } else if asked.path == "/moved" {
            let is_known = asked.authorization.as_deref() == Some(USER) || asked.body.ends_with("refresh_token=hunter2");
            if is_known { Reply::body(r#"{ "token": "", "access_token": "t" }"#) } else { Reply::status(401, &[]) }
        } else if asked.authorization.as_deref() == Some("Bearer t") {
            Reply::Served
        } else {
            Reply::status(401, &[("www-authenticate", &format!("Bearer realm=\"http://{}/token\"", asked.host))])
        }
    })
}

#[test]
fn redirect_target_does_not_get_the_first_hosts_credentials() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let second = with_tokens(&layout, |asked| asked.authorization.is_none());
    let to = second.address();
    let first = Registry::start(&layout, move |asked| match asked.authorization.as_deref() {
        Some(USER) => redirect(to, asked),
        _ => Reply::status(401, &[("www-authenticate", "Basic")]),
    });
    log_in(work.path(), &first, AUTH);
    pulled(work.path(), &first, "team/app:1");
    assert!(second.asked().iter().all(|asked| asked.authorization.as_deref() != Some(USER)), "{:?}", second.asked());
    assert!(
        first.asked().iter().all(|asked| matches!(asked.authorization.as_deref(), None | Some(USER))),
        "{:?}",
        first.asked()
    );
}

#[test]
fn host_after_a_redirect_gets_its_own_credentials_and_is_named_in_errors() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let second = with_tokens(&layout, |asked| asked.authorization.as_deref() == Some(USER));
    let to = second.address();
    let first = Registry::start(&layout, move |asked| redirect(to, asked));
    log_in(work.path(), &first, AUTH);
    let (message, _) = refused(work.path(), &first);
    assert!(message.contains(&format!("docker login {to}")), "{message}");
    log_in(work.path(), &second, AUTH);
    pulled(work.path(), &first, "team/app:1");
    assert!(first.asked().iter().all(|asked| asked.authorization.is_none()), "{:?}", first.asked());
    let store = Registry::start(&layout, |_| Reply::status(403, &[]));
    let to = store.address();
    let first = Registry::start(&layout, move |asked| if is_blob(asked) { redirect(to, asked) } else { Reply::Served });
    let (message, _) = refused(work.path(), &first);
    assert!(message.starts_with(&format!("{to} responded with HTTP status 403")), "{message}");
}

#[test]
fn token_service_redirects_are_followed_and_secrets_stay_with_its_host() {
    const IDENTITY: &str = r#"{ "identitytoken": "hunter2" }"#;
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let registry = with_moved_service(&layout, None);
    for entry in [AUTH, IDENTITY] {
        log_in(work.path(), &registry, entry);
        pulled(work.path(), &registry, "team/app:1");
    }
    let service = Registry::start(&layout, |_| Reply::body(r#"{ "token": "t" }"#));
    let registry = with_moved_service(&layout, Some(service.address()));
    log_in(work.path(), &registry, AUTH);
    pulled(work.path(), &registry, "team/app:1");
    log_in(work.path(), &registry, IDENTITY);
    assert!(refused(work.path(), &registry).0.contains("must not receive the identity token"));
    assert!(
        service.asked().iter().all(|asked| asked.authorization.is_none() && asked.body.is_empty()),
        "{:?}",
        service.asked()
    );
}
