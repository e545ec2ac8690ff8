//! Mirror configuration of container tools. External host names are only listed, never contacted.

use std::fs;
use std::path::Path;

use chaos::registry::{Registry, Reply};

use super::super::of_sources;
use super::super::registry::{MirrorFiles, Sources};
use super::registry::{AUTH, config, image, is_blob, log_in, reference};
use super::{read, warnings};

fn write(root: &Path, file: &str, text: &str) {
    let path = root.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn files(root: &Path) -> MirrorFiles {
    MirrorFiles::under(&root.join("etc"), Some(root.join("own").as_path()), None)
}

/// Returns the sources of an image in order, or the error.
fn listed(root: &Path, name: &str) -> String {
    match files(root).sources(&reference(name)) {
        Ok(Sources { first, last }) => {
            let names: Vec<String> = first.iter().chain([&last]).map(ToString::to_string).collect();
            names.join(" ").replace("docker://", "")
        }
        Err(error) => error.to_string(),
    }
}

#[test]
fn registries_conf_gives_mirrors_by_the_longest_prefix() {
    let work = tempfile::tempdir().unwrap();
    let text = r#"
        unqualified-search-registries = ["docker.io"]
        [[registry]]
        location = "docker.io"
        mirror = [{ location = "m.example/hub" }, { location = "pinned", pull-from-mirror = "digest-only" }]
        [[registry]]
        prefix = "docker.io/team"
        location = "own.example:5000/moved"
        [[registry]]
        prefix = "*.corp.example"
        blocked = true
        mirror-by-digest-only = true
        mirror = [{ location = "m.example" }]
    "#;
    write(work.path(), "etc/containers/registries.conf", text);
    let digest = format!("sha256:{}", "0".repeat(64));
    for (name, expected) in [
        ("python:3", "m.example/hub/library/python:3 docker.io/library/python:3"),
        ("a/b@D", "m.example/hub/a/b@D pinned/a/b@D docker.io/a/b@D"),
        ("team/app", "own.example:5000/moved/app:latest"),
        ("teams/app", "m.example/hub/teams/app:latest docker.io/teams/app:latest"),
        ("docker.io:5000/app", "docker.io:5000/app:latest"),
        ("a.corp.example/app@D", "m.example/app@D"),
    ] {
        assert_eq!(listed(work.path(), &name.replace('D', &digest)), expected.replace('D', &digest));
    }
    assert!(listed(work.path(), "a.corp.example/app").contains("is blocked by"));
    write(work.path(), "etc/containers/registries.conf.d/a.conf", "[[registry]]\nprefix = 'docker.io'\nlocation = 'd.example'");
    assert_eq!(listed(work.path(), "a/b:1"), "d.example/a/b:1");
    write(work.path(), "own/containers/registries.conf", "");
    assert_eq!((listed(work.path(), "a/b:1").as_str(), warnings().as_str()), ("docker.io/a/b:1", ""));
}

#[test]
fn daemon_json_gives_mirrors_of_docker_hub_and_mistakes_are_warnings() {
    let work = tempfile::tempdir().unwrap();
    let text = r#"{ "debug": true, "registry-mirrors": ["https://m.example/", "http://plain.example", "https://u:hunter2@x.example"] }"#;
    write(work.path(), "etc/docker/daemon.json", text);
    assert_eq!(listed(work.path(), "python:3"), "m.example/library/python:3 docker.io/library/python:3");
    let message = warnings();
    assert!(
        message.contains("mirror 2 is ignored: only loopback") && message.contains("mirror 3") && !message.contains("hunter2"),
        "{message}"
    );
    assert_eq!(listed(work.path(), "other.example/a:1"), "other.example/a:1");
    write(work.path(), "etc/docker/daemon.json", "{");
    write(work.path(), "etc/containers/registries.conf", "[[registry");
    assert_eq!(listed(work.path(), "a/b:1"), "docker.io/a/b:1");
    let message = warnings();
    assert!(message.contains("daemon.json is ignored") && message.contains("registries.conf is ignored"), "{message}");
}

#[test]
fn mirrors_are_tried_in_order_without_the_registrys_credentials() {
    let work = tempfile::tempdir().unwrap();
    let layout = image(work.path());
    let private = Registry::start(&layout, |_| Reply::status(401, &[("www-authenticate", "Basic")]));
    let partial = Registry::start(&layout, |asked| if is_blob(asked) { Reply::status(404, &[]) } else { Reply::Served });
    let [good, origin] = [(); 2].map(|()| Registry::start(&layout, |_| Reply::Served));
    log_in(work.path(), &origin, AUTH);
    let pull = |urls: &[String]| {
        write(work.path(), "etc/docker/daemon.json", &serde_json::json!({ "registry-mirrors": urls }).to_string());
        // The test's own registry stands in for Docker Hub.
        let first = files(work.path()).sources(&reference("team/app:1")).unwrap().first;
        let sources = Sources { first, last: reference(&format!("{}/team/app:1", origin.address())) };
        let made = of_sources(sources, |_| config(work.path()), None, |_| ()).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(read(&made, "/etc/arch").as_deref(), Some("amd64"));
    };
    let urls = [&private, &partial, &good].map(|mirror| format!("http://{}/cache/", mirror.address()));
    pull(&urls);
    assert_eq!((good.asked()[0].path.as_str(), origin.asked().len()), ("/cache/v2/team/app/manifests/1", 0));
    assert!(private.asked().iter().all(|asked| asked.authorization.is_none()));
    assert_eq!(warnings().matches("trying the next source").count(), 2);
    pull(&urls[..2]);
    assert_eq!(origin.asked().len(), 6);
}
