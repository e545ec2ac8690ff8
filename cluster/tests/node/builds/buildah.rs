//! Compares the files and settings that Dockerfiles give with those of Debian's `buildah`. Needs root.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{Images, build, in_fork, shell, steps_run};
use crate::linux;
use crate::support::is_root;

const CASES: &str = include_str!("cases.txt");
const CONTEXT: &str = r#"
    umask 022
    mkdir -p src/deep/er src/empty bin 'with space' docs/keep
    for name in a.txt b.txt c.md src/main src/.hidden src/deep/er/x src/skip.log bin/tool 'with space/a b' docs/a docs/keep/b; do
        echo "$name" >"$name"
    done
    chmod 755 bin/tool; chmod 600 c.md; chmod 750 src/deep; ln -s main src/link; ln -s a.txt alias; chown 7:8 b.txt
    printf '**/*.log\ndocs\n!docs/keep\n*.Dockerfile\n' >.dockerignore
    tar -cf plain.tar --owner 5 --group 6 src; tar -czf some.tgz bin; tar -cJf some.txz docs; gzip -c a.txt >text.gz"#;
/// Lists all files except those that a container runtime or the agent provides.
const LIST: &str = r#"PATH=/bin; for root in / /run; do
    find $root -xdev -mindepth 1 \( -path /proc -o -path /sys -o -path /dev -o -path /run -o -path /lost+found -o -path /etc/farfork \
        -o -path /usr/lib/farfork -o -path /etc/hosts -o -path /etc/hostname -o -path /etc/resolv.conf -o -path /etc/machine-id \
        -o -path /etc/mtab -o -path /run/.containerenv \) -prune -o -print0 >/dev/shm/names
    xargs -0 -r stat -c '%N %F %a %u:%g' </dev/shm/names
    find $root -xdev -type f -size -100 ! -path '/etc/*' ! -path '/usr/lib/farfork/*' ! -name .containerenv -print0 | xargs -0 -r md5sum
done"#;

fn buildah(storage: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("buildah");
    command.arg("--root").arg(storage.join("root")).arg("--runroot").arg(storage.join("run")).args(["--storage-driver", "vfs"]);
    let output =
        command.args(arguments).env("BUILDAH_ISOLATION", "chroot").output().expect("buildah is installed (make setup)");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the settings that both builders have, with the order of variables and empty values normalized.
fn settings(mut config: Value) -> Value {
    config["Labels"].as_object_mut().map(|labels| labels.remove("io.buildah.version"));
    config["Env"].as_array_mut().unwrap().sort_by_key(Value::to_string);
    config["Healthcheck"] = config["Healthcheck"]["Test"].take();
    let names = "Env Cmd Entrypoint User WorkingDir Labels ExposedPorts Volumes StopSignal Shell Healthcheck".split(' ');
    let is_empty = |value: &Value| [json!(null), json!(""), json!([]), json!({})].contains(value);
    names.filter(|name| !is_empty(&config[name])).map(|name| (name, config[name].clone())).collect()
}

#[test]
fn real_files_and_settings_equal_those_of_buildah() {
    if !is_root() {
        return println!("SKIPPED: the comparison with buildah, which needs root");
    }
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let config = json!({ "Env": ["PATH=/usr/bin:/bin", "OF_BASE=base"], "Cmd": ["true"], "Labels": { "of": "base" } });
    let (base, storage) = (images.push("1", "one", config), images.work.path());
    shell(context.path(), CONTEXT, &[]);
    let (secret, mut differences) = (format!("id=token,src={}", context.path().join("a.txt").display()), Vec::new());
    let flags = ["--build-arg", "GIVEN=given", "--secret", &secret];
    let cases: Vec<(&str, &str)> = CASES.split("#### ").skip(1).map(|case| case.split_once('\n').unwrap()).collect();
    assert!(cases.len() >= 20);
    for (name, text) in cases {
        steps_run(&build(
            &node,
            name,
            context.path(),
            &text.replace("BASE_IMAGE", &base),
            &[&flags[..], &["--warm", "true"]].concat(),
        ));
        let file = context.path().join(format!("{name}.Dockerfile"));
        let more = ["--format=docker", "--tls-verify=false", "-t", name, "-f", file.to_str().unwrap()];
        buildah(storage, &[&["build"], &flags[..], &more, &[context.path().to_str().unwrap()]].concat());
        let container = buildah(storage, &["from", "--pull-never", name]);
        let theirs = buildah(storage, &["run", "--user", "0", container.trim(), "/bin/sh", "-c", LIST]);
        let ours = in_fork(&node, &[name], &format!("/bin/cat /etc/farfork/image.json; echo; {LIST}"));
        let (record, ours) = ours.split_once('\n').unwrap();
        let (ours, theirs): (BTreeSet<&str>, BTreeSet<&str>) = (ours.lines().collect(), theirs.lines().collect());
        assert!(ours.len() > 100, "{name}: {ours:?}");
        differences.extend(ours.difference(&theirs).map(|line| format!("{name}: only farfork: {line}")));
        differences.extend(theirs.difference(&ours).map(|line| format!("{name}: only buildah: {line}")));
        let theirs: Value = serde_json::from_str(&buildah(storage, &["inspect", "--type", "image", name])).unwrap();
        let ours = settings(serde_json::from_str::<Value>(record).unwrap()["config"].take());
        let theirs = settings(theirs["Docker"]["config"].clone());
        differences.extend((ours != theirs).then(|| format!("{name}: farfork has {ours}, buildah has {theirs}")));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
