//! Templates built from container images.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use chaos::registry::{Registry, Reply};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::{BASE, fork, guests, node, provide, sh};
use crate::support::ids;

/// Writes a single-layer busybox image in the format of `docker save`.
fn image(root: &Path, config: &Value) -> PathBuf {
    let (tree, layout) = (root.join("tree"), root.join("saved"));
    fs::create_dir_all(&tree).unwrap();
    fs::create_dir(&layout).unwrap();
    let base = guests().join("base.ext4").canonicalize().unwrap();
    let dump = format!("rdump / {}", tree.display());
    assert!(Command::new("debugfs").args(["-R", &dump]).arg(base).output().unwrap().status.success());
    fs::set_permissions(tree.join("tmp"), fs::Permissions::from_mode(0o1777)).unwrap();
    let layer = layout.join("layer.tar");
    assert!(Command::new("tar").arg("-C").arg(&tree).arg("-cf").args([&layer]).arg(".").status().unwrap().success());
    fs::write(layout.join("manifest.json"), r#"[{"Config":"config.json","Layers":["layer.tar"]}]"#).unwrap();
    fs::write(layout.join("config.json"), json!({ "config": config }).to_string()).unwrap();
    layout
}

/// Adds an OCI layout to a saved image, so that a registry can serve it.
fn layout(saved: &Path) -> PathBuf {
    let blobs = saved.join("blobs/sha256");
    fs::create_dir_all(&blobs).unwrap();
    let blob = |bytes: &[u8]| {
        let name: String = digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        fs::write(blobs.join(&name), bytes).unwrap();
        json!({ "digest": format!("sha256:{name}"), "size": bytes.len() })
    };
    let [config, layer] = ["config.json", "layer.tar"].map(|file| blob(&fs::read(saved.join(file)).unwrap()));
    let manifest = blob(json!({ "config": config, "layers": [layer] }).to_string().as_bytes());
    fs::write(saved.join("index.json"), json!({ "manifests": [manifest] }).to_string()).unwrap();
    saved.to_owned()
}

#[test]
fn registry_image_is_pulled_and_runs() {
    let node = node(&[]);
    let work = tempfile::tempdir().unwrap();
    let config = json!({ "Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "echo hello > /tmp/seen; exec sleep 1000"] });
    let registry = Registry::start(&layout(&image(work.path(), &config)), |_| Reply::Served);
    let image = format!("docker://{}/team/web:1", registry.address());
    let built = node.cli(&["template", "build", "web", "--rootfs", &image, "--ready", "test -s /tmp/seen", "--ram", "64MiB"]);
    assert_eq!(built.code, Some(0), "{built:?}");
    let forked = node.json(&["fork", "web"]);
    assert_eq!(sh(&node, &ids(&forked["children"])[0], "cat /tmp/seen; pidof sleep >/dev/null && echo runs"), "hello\nruns");
}

#[test]
fn template_runs_the_image_entrypoint() {
    const SEEN: &str = "cat /tmp/seen; pidof sleep >/dev/null && echo runs; id -u; pwd";
    let node = node(&[]);
    let work = tempfile::tempdir().unwrap();
    let program = "echo $(id -u) $(pwd) $GREETING > /tmp/seen; exec sleep 1000";
    let config = json!({
        "Env": ["PATH=/bin", "GREETING=hello"],
        "Entrypoint": ["sh", "-c"],
        "Cmd": [program],
        "WorkingDir": "/srv/app",
        "User": "1000",
    });
    let image = image(work.path(), &config);
    let image = image.to_str().unwrap();
    let built = node.cli(&["template", "build", "web", "--rootfs", image, "--ready", "test -s /tmp/seen", "--ram", "64MiB"]);
    assert_eq!(built.code, Some(0), "{built:?}");
    let forked = node.json(&["fork", "web"]);
    let machine = &ids(&forked["children"])[0];
    assert_eq!(sh(&node, machine, SEEN), "1000 /srv/app hello\nruns\n0\n/");
    // An explicit `--warm` replaces the image's command.
    let warm =
        "! test -e /tmp/seen && mkdir /new && dd if=/bin/busybox of=/new/file conv=fsync && ! dmesg | grep 'EXT4-fs error'";
    // On the largest disk, most block groups are uninitialized. The warm-up checks that Linux can write to that file system.
    let built =
        node.cli(&["template", "build", "own", "--rootfs", image, "--warm", warm, "--ram", "64MiB", "--disk", "256GiB"]);
    assert_eq!(built.code, Some(0), "{built:?}");
}

/// Returns a layer with a busybox `cat` whose file capability lets any user read all files.
fn layer_with_capability(root: &Path) -> Vec<u8> {
    // `struct vfs_cap_data` (linux/capability.h): revision 2, effective; CAP_DAC_READ_SEARCH is permitted.
    let capability = [&[1, 0, 0, 2, 4][..], &[0; 15]].concat();
    let busybox = fs::read(root.join("tree/usr/bin/busybox")).unwrap();
    let mut layer = tar::Builder::new(Vec::new());
    layer.append_pax_extensions([("SCHILY.xattr.security.capability", &capability[..])]).unwrap();
    let mut header = tar::Header::new_ustar();
    header.set_size(busybox.len() as u64);
    header.set_mode(0o755);
    layer.append_data(&mut header, "opt/cat", &busybox[..]).unwrap();
    layer.into_inner().unwrap()
}

#[test]
fn exec_as_image_uses_the_image_user_and_workdir() {
    let work = tempfile::tempdir().unwrap();
    let config = json!({
        "Env": ["PATH=/bin", "HOME=/srv"],
        "Cmd": ["sleep", "1000"],
        "WorkingDir": "/srv/app",
        "User": "1000:5",
    });
    let layout = image(work.path(), &config);
    fs::write(layout.join("more.tar"), layer_with_capability(work.path())).unwrap();
    fs::write(layout.join("manifest.json"), r#"[{"Config":"config.json","Layers":["layer.tar","more.tar"]}]"#).unwrap();
    let builder = node(&[]);
    let warm = ["--warm", "echo secret > /secret; chmod 600 /secret"];
    let build = ["template", "build", "app", "--rootfs", layout.to_str().unwrap()];
    let built = builder.cli(&[&build[..], &warm].concat());
    assert_eq!(built.code, Some(0), "{built:?}");
    let archive = work.path().join("app.img");
    assert_eq!(builder.cli(&["template", "export", "app", archive.to_str().unwrap()]).code, Some(0));
    drop(builder);

    let node = node(&[]);
    let imported = node.cli(&["template", "import", "app", archive.to_str().unwrap()]);
    assert_eq!(imported.code, Some(0), "{imported:?}");
    let machine = &ids(&node.json(&["fork", "app"])["children"])[0];
    let machine = &ids(&node.json(&["branch", machine])["children"])[0];
    let who = |more: &[&str]| {
        let said = node.cli(&[&["exec", machine], more, &["--", "sh", "-c", "echo $(id -u) $(id -G) $(pwd) $HOME"]].concat());
        assert_eq!(said.code, Some(0), "{more:?}: {said:?}");
        said.out.trim_end().to_owned()
    };
    assert_eq!(who(&["--as-image"]), "1000 5 /srv/app /srv");
    assert_eq!(who(&["--as-image", "--user", "root", "--workdir", "/tmp"]), "0 0 /tmp /root");
    assert_eq!(who(&["--as-image", "--workdir", "/tmp"]), "1000 5 /tmp /srv");
    assert_eq!(who(&[]), "0 0 / /srv");

    // A file capability applies to any user who can execute the file.
    let read = |program: &str| node.cli(&["exec", machine, "-u", "nobody", "--", program, "/secret"]);
    assert_eq!(read("/bin/cat").code, Some(1));
    let said = read("/opt/cat");
    assert_eq!((said.code, said.out.as_str()), (Some(0), "secret\n"), "{said:?}");

    // `--as-image` is rejected for a template that was not built from a container image.
    provide(&node, BASE);
    let machine = &fork(&node, BASE, 1)[0];
    let said = node.cli(&["exec", machine, "--as-image", "--", "true"]);
    assert!(said.code == Some(125) && said.err.contains("not built from an image"), "{said:?}");
}

#[test]
fn missing_entrypoint_builds_an_idle_template() {
    let node = node(&[]);
    let work = tempfile::tempdir().unwrap();
    let image = image(work.path(), &json!({ "Env": ["PATH=/bin"], "Cmd": ["/none"] }));
    let build = |more: &[&str]| {
        node.cli(&[&["template", "build", "--rootfs", image.to_str().unwrap(), "--ram", "64MiB"], more].concat())
    };
    let built = build(&["files"]);
    assert_eq!(built.code, Some(0), "{built:?}");
    assert!(built.err.contains("warning: files runs nothing"), "{built:?}");
    let detached = node.cli(&["run", "-d", "files"]);
    assert!(detached.code == Some(127) && detached.out.is_empty() && detached.err.contains("/none"), "{detached:?}");
    assert!(node.machines().is_empty());

    // With `--ready`, the build fails if the image's command cannot run.
    let refused = build(&["waits", "--ready", "true"]);
    assert!(refused.code == Some(4) && refused.err.contains("--warm"), "{refused:?}");
}

#[test]
fn token_in_the_image_environment_fails_the_build() {
    let (node, work) = (node(&[]), tempfile::tempdir().unwrap());
    let image = image(work.path(), &json!({ "Env": ["PATH=/bin", "HF_TOKEN=hf_value"], "Cmd": ["true"] }));
    let said = node.cli(&["template", "build", "t", "--rootfs", image.to_str().unwrap(), "--ram", "64MiB"]);
    assert!(said.code == Some(4) && said.err.contains("HF_TOKEN") && !said.err.contains("hf_value"), "{said:?}");
}

#[test]
fn failing_server_aborts_the_ready_wait_with_its_output() {
    let warm = ["--warm", "echo cannot bind >&2; exit 7", "--ready", "echo refused; false"];
    let said = node(&[]).cli(&[&["template", "build", "t", "--ram", "64MiB"], &warm[..]].concat());
    assert!(["refused", "status 7", "cannot bind"].iter().all(|words| said.err.contains(words)), "{said:?}");
}

#[test]
fn root_file_system_fills_the_disk_and_contains_tmp() {
    let node = node(&[]);
    node.json(&["template", "build", "large", "--ram", "64MiB", "--disk", "512MiB"]);
    let machine = &ids(&node.json(&["fork", "large"])["children"])[0];
    let free: u64 = sh(&node, machine, "df -m / | awk 'NR == 2 { print $4 }'").parse().unwrap();
    assert!(free > 450, "{free} MiB");
    // Growing the file system remounts it, and must leave its options as they were.
    let options = sh(&node, machine, "cat /proc/fs/ext4/vda/options");
    assert!(
        options.lines().any(|line| line == "discard") && !options.lines().any(|line| line.starts_with("init_itable")),
        "{options}"
    );
    sh(&node, machine, "dd if=/dev/zero of=/tmp/more-than-ram bs=1M count=80");
}

#[test]
fn odd_links_and_full_scratch_directories_leave_a_machine_usable() {
    let (node, work) = (node(&[]), tempfile::tempdir().unwrap());
    let layout = image(work.path(), &json!({ "Env": ["PATH=/bin"] }));
    let mut layer = tar::Builder::new(Vec::new());
    for (link, target) in [("etc/machine-id", "/dev/null"), ("etc/hosts", "/none"), ("run", "/none"), ("tmp", "/none")] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        layer.append_link(&mut header, link, target).unwrap();
    }
    fs::write(layout.join("links.tar"), layer.into_inner().unwrap()).unwrap();
    fs::write(layout.join("manifest.json"), r#"[{"Config":"config.json","Layers":["layer.tar","links.tar"]}]"#).unwrap();
    node.json(&["template", "build", "odd", "--rootfs", layout.to_str().unwrap(), "--ram", "96MiB"]);
    let machine = &ids(&node.json(&["fork", "odd"])["children"])[0];
    let filled = sh(
        &node,
        machine,
        "for at in /tmp /dev/shm /run; do cat /dev/zero 2>&1 >$at/full; done; grep -c $(hostname) /etc/hosts",
    );
    assert!(filled.matches("No space left").count() == 3 && filled.ends_with('1'), "{filled}");
    let said = node.cli(&["exec", machine, "--workdir", "/none", "--", "true"]);
    assert!(said.code == Some(127) && said.err.contains("working directory /none"), "{said:?}");
}
