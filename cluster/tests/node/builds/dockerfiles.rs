//! Dockerfiles on one node: the cache, secrets, failures and cancellation.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use artifact::testing::Action;
use serde_json::json;

use super::{Images, build, build_command, in_fork, sha256, shell, steps_run};
use crate::linux;
use crate::stored::Stored;
use crate::support::{CliOutput, eventually};

#[test]
fn real_only_changed_steps_are_repeated_and_the_template_is_ready() {
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let base = images.push("1", "one", json!({ "Env": ["PATH=/bin", "OF_BASE=kept"], "Cmd": ["false"] }));
    let files = "mkdir -p src/deep; echo a >src/a; echo b >src/deep/b; echo c >src/c.log; echo '**/*.log' >.dockerignore
        tar -czf archive -C src deep";
    shell(context.path(), files, &[]);
    let dockerfile = |last: &str| {
        format!(
            "FROM {base} AS tools\nRUN <<EOF\nmkdir /out; echo tool >/out/tool; echo seen in the log\nEOF\n\
             FROM {base}\nARG WORD=default\nENV GREETING=\"hello $WORD\"\nWORKDIR /app\nCOPY --chown=nobody --chmod=700 src src/\n\
             ADD archive /unpacked\nCOPY --from=tools /out/* /opt/\n\
             RUN --mount=type=cache,target=/cache echo {last} >>/cache/all && cp /cache/all /run/all\nUSER nobody\n\
             HEALTHCHECK CMD test -e /dev/shm/up\nCMD sleep 1; pwd >/dev/shm/up; exec sleep 1000\n"
        )
    };
    let built = |last: &str| build(&node, "app", context.path(), &dockerfile(last), &["--build-arg", "WORD=you"]);
    let first = built("first");
    assert_eq!(steps_run(&first), ["FROM", "RUN", "WORKDIR", "COPY", "ADD", "COPY", "RUN", "start"]);
    assert!(first.err.contains("\nseen in the log\n") && first.out.contains("20 GiB"), "{first:?}");
    let command =
        "echo $OF_BASE $GREETING; stat -c '%U %a' src/deep/b /dev/shm/up; ls src; cat /dev/shm/up /unpacked/deep/b /opt/tool
        cat /run/all; pidof sleep | wc -w; ls -d /cache /.farfork* 2>/dev/null; true";
    let expected = "kept hello you\nnobody 700\nnobody 644\na\ndeep\n/app\nb\ntool\nfirst\n1";
    assert_eq!(in_fork(&node, &["app"], &format!("cd /app; {command}")), expected);

    // Neither modification times nor ignored files count, and the registry is not asked again.
    images.registry.take_requests();
    shell(context.path(), "touch -d @1000 src/a; echo other >src/c.log", &[]);
    assert_eq!(steps_run(&built("first")), [""; 0]);
    assert_eq!(steps_run(&built("second")), ["RUN", "start"]);
    assert_eq!(images.registry.take_requests().len(), 0);
    assert_eq!(in_fork(&node, &["app"], "cat /run/all"), "first\nsecond");
    assert_eq!(node.json(&["template", "ls"])["templates"].as_array().unwrap().len(), 1);

    assert_eq!(node.json(&["template", "prune"])["removed"], 9);
    assert_eq!(Stored::of(node.path()).names().len(), 2);
    node.json(&["store", "gc"]);
    // Another size starts the command again, as the image's user.
    let resized =
        in_fork(&node, &["app", "--ram", "256MiB"], "free -m | awk '/Mem/ { print ($2 > 200) }'; pidof sleep | wc -w");
    assert_eq!((resized.as_str(), node.machines().len()), ("1\n1", 0));

    // Links lead to directories that do not exist yet, and inner mounts are named first.
    let steps = "RUN mkdir -p /src/cache /l && cd /l && for name in logs work mount; do ln -s /made/$name; done
        COPY src/a /l/logs/
        WORKDIR /l/work
        RUN --mount=type=cache,id=c,target=/src/cache --mount=source=src,target=/src cp /src/a /src/cache && ! touch /src/new
        RUN --mount=type=cache,id=c,target=/l/mount cp /made/mount/a .";
    steps_run(&build(&node, "links", context.path(), &format!("FROM {base}\n{steps}"), &[]));
    let found = in_fork(&node, &["links"], "echo /made/* /made/*/* /src/*");
    assert_eq!(found, "/made/logs /made/work /made/logs/a /made/work/a /src/cache");
}

#[test]
fn real_secrets_and_failed_or_cancelled_steps_leave_nothing_behind() {
    const SECRET: &str = "a1b2c3-never-stored";
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let base = images.push("1", "one", json!({}));
    let built = |text: &str, more: &[&str]| build(&node, "app", context.path(), &format!("FROM {base}\n{text}"), more);
    fs::write(context.path().join("token"), SECRET).unwrap();
    let mounts =
        "RUN --mount=type=secret,id=t,required --mount=type=secret,id=t,env=T echo $T | cat - /run/secrets/t | wc -c >/size";
    steps_run(&built(mounts, &["--secret", "id=t,src=token"]));
    assert_eq!(in_fork(&node, &["app"], "cat /size; ls /run"), (2 * SECRET.len() + 1).to_string());
    for name in Stored::of(node.path()).names() {
        // The archive is mostly the zeros of the disk, so only its start is searched, which has the RAM and the disk's files.
        let script = r#"! "$0" --socket "$1" template export "$2" - | head -c 2400M | tr -d '\0' | grep -qaF "$3""#;
        let arguments = [crate::support::PROGRAM, node.socket.to_str().unwrap(), &name, SECRET];
        assert!(std::process::Command::new("sh").args(["-c", script]).args(arguments).status().unwrap().success(), "{name}");
    }
    assert!(!(node.log() + &node.cli(&["audit", "ls"]).out).contains(SECRET));

    images.registry.set_rule(|request| match request.url() {
        "/file" => Action::Respond { status: 200, headers: String::new(), body: "served".to_owned() },
        "/moved" => Action::Respond { status: 302, headers: "Location: /file\r\n".to_owned(), body: String::new() },
        _ => Action::Pass,
    });
    let (server, before) = (images.registry.address(), Stored::of(node.path()).names());
    for (text, line, part) in [
        ("RUN echo why; exit 3".to_owned(), 2, "exit status 3: why"),
        ("\nCOPY missing /".to_owned(), 3, "missing is not in the build context"),
        ("RUN --mount=type=secret,id=other,required true".to_owned(), 2, "the secret other is required"),
        ("ONBUILD RUN true".to_owned(), 2, "ONBUILD is not supported"),
        // These are refused before the step that would fail first.
        ("RUN false\nCOPY --chmod=${UNSET:-u+q} token /".to_owned(), 3, "--chmod=u+q is invalid"),
        (format!("RUN false\nADD --unpack http://{server}/a.tar.bz2 /"), 3, "bzip2 archives are not supported"),
        (format!("COPY --from={server}/team/none / /"), 2, "not found"),
        (format!("ADD --checksum={} http://{server}/moved /", sha256(b"other")), 2, "does not have the checksum"),
    ] {
        let said = built(&text, &[]);
        assert!(said.code != Some(0) && said.err.contains(&format!("error: app.Dockerfile:{line}: ")), "{said:?}");
        assert!(said.err.contains(part), "{said:?}");
    }

    let endless = format!("FROM {base}\nRUN echo started; sleep 1000");
    let mut child = build_command(&node, "app", context.path(), &endless, &[]).stderr(Stdio::piped()).spawn().unwrap();
    assert!(BufReader::new(child.stderr.as_mut().unwrap()).lines().any(|line| line.unwrap() == "started"));
    child.kill().unwrap();
    child.wait().unwrap();
    eventually("the build's machine is gone", || node.machines().is_empty());
    assert_eq!(Stored::of(node.path()).names(), before);

    // Equal builds that run at once share their steps.
    let text = format!("FROM {base}\nADD http://{server}/moved /");
    let spawn =
        |name| build_command(&node, name, context.path(), &text, &[]).stderr(Stdio::piped()).stdout(Stdio::null()).spawn();
    let both = ["one", "two"].map(spawn).map(|child| CliOutput::of(child.unwrap().wait_with_output().unwrap()));
    let mut steps = both.iter().flat_map(steps_run).collect::<Vec<_>>();
    steps.sort_unstable();
    assert_eq!((steps, in_fork(&node, &["two"], "cat /moved").as_str()), (vec!["ADD", "start"], "served"));

    let machine = crate::support::ids(&node.json(&["fork", "one"])["children"]).remove(0);
    node.json(&["snapshot", &machine, "mine"]);
    assert!(build(&node, "mine", context.path(), &text, &[]).err.contains("mine"));
    assert_ne!(Stored::of(node.path()).digest("mine"), Stored::of(node.path()).digest("one"));
}

#[test]
fn real_forced_builds_keep_their_own_steps_and_a_warm_up_can_be_cancelled() {
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let base = images.push("1", "one", json!({ "Volumes": { "/of-base": {} } }));
    shell(context.path(), "echo text | gzip >text.gz; echo BZh >plain.bz2; head -c 12 text.gz >short.gz", &[]);
    shell(context.path(), "mkdir -p one/two other; touch one/two/p.json one/two/code other/p.json", &[]);
    let text = format!(
        "FROM {base} AS a\nRUN echo x >/x\nFROM {base}\nRUN echo x >/x\nCOPY --from=a /x /y\nADD *.gz *.bz2 /in/\nVOLUME /data
        COPY --parents --exclude=other **/p.json /repo"
    );
    steps_run(&build(&node, "app", context.path(), &text, &["--no-cache"]));
    let seen = in_fork(
        &node,
        &["app"],
        "cat /y /in/plain.bz2; zcat /in/text.gz; wc -c </in/short.gz; ls -d /data /of-base; find /repo -type f",
    );
    assert_eq!(seen, "x\nBZh\ntext\n12\n/data\n/of-base\n/repo/one/two/p.json");

    assert!(node.cli(&["fork", "app", "--ram", "8MiB"]).err.contains("give the machine more memory"));
    node.json(&["fork", "app", "--name", "runs"]);
    assert!(node.cli(&["fork", "runs", "--disk", "2GiB"]).err.contains("runs is neither"));
    node.json(&["rm", "runs"]);
    let said = node.cli(&["run", "-n", "2", "--template", "docker://127.0.0.1:1/a:{index}", "--", "true"]);
    assert!(said.out.is_empty() && said.err.contains("farfork cluster init"), "{said:?}");

    // Both builds have the same last entry, so the second runs only once the first has released it.
    let warm = ["--warm", "sleep 1000", "--deadline"];
    let mut first = build_command(&node, "app", context.path(), &text, &[&warm[..], &["1000"]].concat());
    let mut child = first.stderr(Stdio::piped()).spawn().unwrap();
    assert!(BufReader::new(child.stderr.as_mut().unwrap()).lines().any(|line| line.unwrap().contains("start with")));
    std::thread::sleep(std::time::Duration::from_secs(4));
    child.kill().unwrap();
    child.wait().unwrap();
    let second = build(&node, "app", context.path(), &text, &[&warm[..], &["1"]].concat());
    assert!(second.code != Some(0) && second.err.contains("within 1000 ms"), "{second:?}");
}

#[test]
fn real_build_starts_again_when_a_forced_build_replaces_its_step() {
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let base = images.push("1", "one", json!({}));
    let first = format!("FROM {base} AS first\nRUN cat /proc/sys/kernel/random/uuid >/id\n");
    let text =
        format!("{first}FROM {base}\nRUN echo waiting; until rm /go; do sleep 0.2; done 2>&-\nCOPY --from=first /id /id");
    let mut waiting = build_command(&node, "app", context.path(), &text, &[]).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(waiting.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(log.any(|line| line.trim() == "waiting"));
    let machine = node.machines().remove(0);
    steps_run(&build(&node, "forced", context.path(), &first, &["--no-cache"]));
    node.cli(&["exec", &machine, "--", "touch", "/go"]);
    let rest: Vec<String> = log.collect();
    assert!(waiting.wait().unwrap().success() && rest.iter().any(|line| line.contains("starting again")), "{rest:?}");
    assert_eq!(in_fork(&node, &["app"], "cat /id"), in_fork(&node, &["forced"], "cat /id"));
}

#[test]
fn real_directories_and_wildcards_behave_as_in_buildkit() {
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let base = images.push("1", "one", json!({}));
    shell(context.path(), "mkdir -m 700 libs; echo plain >libs/a-plain.jar; echo whole >libs/a.jar", &[]);
    shell(context.path(), "chmod 600 libs/a.jar; tar -cf libs.tar libs", &[]);
    let body = fs::read_to_string(context.path().join("libs.tar")).unwrap();
    let download = Action::Respond { status: 200, headers: String::new(), body };
    images.registry.set_rule(move |request| if request.url() == "/libs.tar" { download.clone() } else { Action::Pass });
    let server = images.registry.address();
    let text = format!(
        "FROM {base}\nARG JAR=libs/*.jar\nCOPY --chmod=go+r,u+x $JAR /app.jar\nCOPY libs /copy\nWORKDIR /work
        ADD --unpack http://{server}/libs.tar /got
        RUN --mount=type=cache,from={base},source=/etc,target=/c cp /c/passwd /seeded; rmdir /work
        RUN --mount=source=libs,target=/m stat -c %a /m >/mode; rmdir /work\nHEALTHCHECK CMD test -s /where\nCMD pwd >/where"
    );
    let said = build(&node, "app", context.path(), &text, &["--deadline", "60"]);
    assert!(said.code == Some(0) && said.err.contains("2 files match"), "{said:?}");
    assert_eq!(in_fork(&node, &["app"], "cat /app.jar /where /mode; stat -c %a /copy"), "whole\n/work\n700\n755");
    assert_eq!(in_fork(&node, &["app"], "stat -c %a /app.jar; cat /got/libs/a.jar; grep -c ^nobody: /seeded"), "744\nwhole\n1");
}

#[test]
fn real_name_can_be_built_again_after_a_forced_build_was_cancelled() {
    let (images, node, context) = (Images::start(false), linux::node(&[]), tempfile::tempdir().unwrap());
    let text = format!("FROM {}", images.push("1", "one", json!({})));
    let flags = ["--warm", "sleep 2", "--no-cache"];
    steps_run(&build(&node, "app", context.path(), &text, &flags));
    let stored = Stored::of(node.path());
    let first = stored.digest("app");
    let entries = || Vec::from_iter(stored.names().into_iter().filter(|name| name != "app"));
    let entry = entries().into_iter().find(|name| stored.digest(name) == first).unwrap();

    // The forced build removes that entry, so it starts only now.
    let mut forced = build_command(&node, "app", context.path(), &text, &flags).stderr(Stdio::null()).spawn().unwrap();
    eventually("the last entry is removed", || !entries().contains(&entry));
    forced.kill().unwrap();
    forced.wait().unwrap();
    steps_run(&build(&node, "app", context.path(), &text, &flags));
    assert_ne!(stored.digest("app"), first);
}
