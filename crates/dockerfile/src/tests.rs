use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::Path;

use super::*;

fn plan(text: &str, arguments: &[(&str, &str)], target: Option<&str>) -> Result<Plan, Error> {
    let arguments: BTreeMap<_, _> = arguments.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
    Plan::new(Dockerfile::parse(text)?, arguments, target)
}

/// Evaluates the last stage on a base whose command is `old`.
fn evaluate(text: &str) -> Result<(Config, Vec<Action>), Error> {
    let plan = plan(text, &[("GIVEN", "given")], None)?;
    let index = plan.file.stages.len() - 1;
    let (mut state, mut actions) = (State::new(Config { cmd: vec!["old".into()], ..Config::default() }), Vec::new());
    for instruction in &plan.file.stages[index].instructions {
        actions.extend(state.evaluate(&plan, index, instruction)?);
    }
    Ok((state.config, actions))
}

fn run(instruction: &str) -> Run {
    match evaluate(&format!("FROM a\n{instruction}")).unwrap().1.pop() {
        Some(Action::Run(run)) => run,
        other => panic!("{other:?}"),
    }
}

#[test]
fn health_check_keeps_its_options() {
    let check = |options: &str| {
        evaluate(&format!("FROM a\nHEALTHCHECK {options} CMD true")).map(|(config, _)| config.healthcheck.unwrap())
    };
    let plain = HealthCheck { test: vec!["CMD-SHELL".into(), "true".into()], ..HealthCheck::default() };
    assert_eq!(check("--interval=0 --timeout=0s --retries=0").unwrap(), plain);

    let expected = HealthCheck {
        interval: Some(100_000_000),
        timeout: Some(90_000_000_000),
        start_period: Some(5_400_000_000_000),
        start_interval: Some(500_000_000),
        retries: Some(2),
        ..plain
    };
    let all = "--interval=100ms --timeout=1m30s --start-period=1.5h --start-interval=.5s --retries=2";
    assert_eq!(check(all).unwrap(), expected);

    for invalid in ["--interval=5", "--interval=s", "--timeout=1us", "--timeout=-1s", "--timeout=9999999h", "--retries=-1"] {
        assert!(check(invalid).is_err_and(|error| error.message.contains(invalid)), "{invalid}");
    }
}

#[test]
fn variables_expand_as_in_docker() {
    for (written, value) in [
        ("$A-${A}x", "1.2.3-1.2.3x"),
        ("'$A'\\$A\"$A \\\" \\n\"", "$A$A1.2.3 \" \\n"),
        ("${E:-d}${E-d}${N-d}${N:-${A}}", "dd1.2.3"),
        ("${A:+p}${E:+q}${E+r}${N+s}", "pr"),
        ("${A#*.}/${A##*.}/${A%.*}/${A%%.*}", "2.3/3/1.2/1"),
        ("${A/./-}/${A//./}", "1-2.3/123"),
        ("a\\ b$", "a b$"),
        ("$GIVEN$GLOBAL$HIDDEN", "giveng"),
    ] {
        let text = format!("ARG GLOBAL=g HIDDEN=h\nFROM a\nARG GIVEN=no GLOBAL\nENV A=1.2.3 E=\nENV X={written}");
        assert_eq!(evaluate(&text).unwrap().0.env.last().unwrap(), &format!("X={value}"), "{written}");
    }
    let (config, _) = evaluate("FROM a\nENV A=1\nENV A=2 B=$A\nENV C  two  words $A").unwrap();
    assert_eq!(config.env[1..], ["A=2", "B=1", "C=two  words 2"]);
}

#[test]
fn the_later_of_an_argument_and_a_variable_applies() {
    let instructions = "ENV A=env GIVEN=env KEPT=env\nARG A=arg B=arg GIVEN KEPT\nENV B=env\nENV ALL=$A,$B,$GIVEN,$KEPT\nRUN x";
    let (config, _) = evaluate(&format!("FROM a\n{instructions}")).unwrap();
    assert_eq!(config.env[1..], ["A=env", "GIVEN=env", "KEPT=env", "B=env", "ALL=arg,env,given,env"]);
    let environment = run(instructions).environment;
    let values = |name: &str| Vec::from_iter(environment.iter().filter(|of| of.0 == name).map(|of| of.1.as_str()));
    assert_eq!(["A", "B", "GIVEN"].map(values), [["arg"], ["env"], ["given"]]);
}

#[test]
fn sources_with_known_variables_do_not_need_the_whole_context() {
    for (instructions, sources) in [
        ("ARG JAR=target/*.jar\nCOPY ${JAR} 'a'b /", "target/*.jar ab"),
        ("ARG GLOBAL GIVEN=no\nENV DIR=$GLOBAL/$GIVEN\nRUN --mount=source=$DIR,target=/m x", "global/given"),
        ("ARG A=old\nENV A=new\nARG A\nCOPY $A /", "new"),
        // These depend on the base image's variables.
        ("COPY ${OF_BASE:+a}b /", "."),
        ("ENV A=a\nENV A=${OF_BASE:-b} B=c\nCOPY $A /", "."),
        ("ENV A=a\nARG A=$OF_BASE\nCOPY $A /", "."),
    ] {
        let plan = plan(&format!("ARG GLOBAL=global\nFROM a\n{instructions}"), &[("GIVEN", "given")], None).unwrap();
        assert_eq!(plan.context_sources().join(" "), sources, "{instructions}");
    }
}

#[test]
fn line_endings_and_comments_do_not_matter() {
    let clean = "FROM a\nRUN echo a \\\n  # comment\n\n  b\nCOPY <<EOF /x\n# kept\nEOF\nCMD [\"a\", \\\n \"b\"]\n";
    let expected = evaluate(clean).unwrap();
    assert_eq!(expected.0.cmd, ["a", "b"]);
    assert!(matches!(&expected.1[0], Action::Run(run) if run.arguments[2] == "echo a   b"));
    for variant in [
        clean.replace('\n', "\r\n"),
        clean.replace('\n', "\r"),
        format!("\u{FEFF}{}", clean.trim_end()),
        clean.replace("\\\n", "\\ \t\n").replace("RUN ", "  run\t"),
        format!("# escape=`\n{}", clean.replace('\\', "`")),
    ] {
        assert_eq!(evaluate(&variant).unwrap(), expected, "{variant:?}");
    }
}

#[test]
fn heredocs_are_scripts_or_redirections() {
    assert_eq!(evaluate("FROM a\nRUN cat << EOF\nRUN next").unwrap().1.len(), 2);
    assert_eq!(run("RUN <<-EOF\n\techo $A\n\tEOF").arguments, ["/bin/sh", "-c", "echo $A\n"]);
    assert_eq!(run("RUN cat <<A >a && cat << 'B'\n1\nA\n2\nB").arguments[2], "cat <<A >a && cat << 'B'\n1\nA\n2\nB");
    assert_eq!(run("RUN <<EOF\n#!/bin/bash\nx\nEOF").script.as_deref(), Some("#!/bin/bash\nx\n"));
    for command in ["echo $(( 1 << n ))", "cat <<<word", "echo '<<A'"] {
        assert_eq!(run(&format!("RUN {command}")).arguments[2], command);
    }
    let (_, actions) = evaluate("FROM a\nENV V=v\nCOPY <<a <<'b' to\n'$V' \\$V\na\n$V\nb").unwrap();
    let [Action::Copy(copy)] = &actions[..] else { panic!("{actions:?}") };
    let text = |name: &str, content: &str| Source::Text { name: name.into(), content: content.into() };
    assert_eq!((&copy.sources[..], copy.destination.as_str()), (&[text("a", "'v' $V\n"), text("b", "$V\n")][..], "/to/"));
}

#[test]
fn entry_point_clears_only_an_inherited_command() {
    assert_eq!(evaluate("FROM a\nENTRYPOINT [\"e\"]").unwrap().0.command(), ["e"]);
    assert_eq!(evaluate("FROM a\nCMD [\"c\"]\nENTRYPOINT [\"e\"]").unwrap().0.command(), ["e", "c"]);
    assert_eq!(evaluate("FROM a\nENTRYPOINT []\nSHELL [\"sh\", \"-ec\"]\nCMD c").unwrap().0.command(), ["sh", "-ec", "c"]);
}

#[test]
fn only_the_stages_of_the_target_are_built() {
    let text = "ARG V=1\nFROM a:$V AS First\nCOPY one two** /\nFROM b AS unused\nCOPY three /\nFROM first AS last\n\
                COPY --from=c x y\nRUN --mount=source=four,target=/m --mount=from=0,target=/n x\nFROM scratch\nCOPY $X /";
    let last = plan(text, &[("V", "2"), ("TYPO", ""), ("http_proxy", "")], Some("LAST")).unwrap();
    assert_eq!(last.stages, [(0, Base::Image("a:2".into())), (2, Base::Stage(0))].into());
    assert_eq!(Vec::from_iter(&last.images), ["a:2", "c"]);
    assert_eq!((last.context_sources().join(" ").as_str(), last.unused_arguments()), ("one two* four", vec!["TYPO"]));
    assert_eq!(plan(text, &[], None).unwrap().context_sources(), ["."]);
}

#[test]
fn unsupported_forms_fail_the_plan_only_in_needed_stages() {
    for instruction in [
        "RUN --mount=type=ssh x",
        "RUN --device=gpu x",
        "RUN --network=host x",
        "ONBUILD RUN <<EOF\nx\nEOF",
        "COPY --chmod=u+q a b",
        "ADD --keep-git-dir https://example.com/a.git?ref=v1 /a",
        "ADD ssh://example.com/a /a",
        "ADD me@example.com:a /a",
    ] {
        let text = format!("FROM a AS other\n{instruction}\nFROM a");
        assert_eq!(plan(&text, &[], None).unwrap().stages.len(), 1, "{instruction}");
        assert_eq!(plan(&text, &[], Some("other")).unwrap_err().line, 2, "{instruction}");
    }
}

#[test]
fn the_last_stage_of_a_name_counts() {
    let text = "FROM a AS x\nFROM x AS x\nFROM b AS y\nCOPY --from=x a b";
    let stages = [(0, Base::Image("a".into())), (1, Base::Stage(0)), (2, Base::Image("b".into()))];
    assert_eq!(plan(text, &[], None).unwrap().stages, BTreeMap::from(stages));
    assert_eq!(plan(text, &[], Some("x")).unwrap().stages.len(), 2);
}

#[test]
fn predefined_arguments_name_the_target_and_can_be_overridden() {
    let image =
        |text: &str, target: Option<&str>| plan(text, &[("TARGETOS", "given")], target).unwrap().images.pop_first().unwrap();
    let text = "FROM a:$TARGETSTAGE AS one\nFROM one AS two";
    assert_eq!([image(text, None), image(text, Some("one"))], ["a:two", "a:one"]);
    assert_eq!(image("FROM $TARGETOS:$TARGETSTAGE", None), "given:default");
}

#[test]
fn mount_options_mean_what_they_do_in_buildkit() {
    let cache = |seed: Option<(Origin, String)>| MountKind::Cache { id: "/m".into(), seed };
    let secret = MountKind::Secret { id: "team/key".into(), variable: None, is_required: false };
    for (options, kind, target, is_read_only) in [
        ("type=cache,from=b,source=/s,target=/m", cache(Some((Origin::Image("b".into()), "/s".into()))), "/m", false),
        ("type=cache,from=b,uid=1,target=/m", cache(None), "/m", false),
        ("Type=Cache,from=scratch,Target=/m,rw=0", cache(None), "/m", true),
        ("type=secret,source=team/key,required=False,ro", secret, "/run/secrets/key", true),
        ("from=scratch,target=/m,ro=false", MountKind::Bind { from: Origin::Scratch, source: String::new() }, "/m", false),
        ("type=tmpfs,target=/m,rw", MountKind::Memory, "/m", false),
    ] {
        let mount = run(&format!("RUN --security=sandbox --mount={options} x")).mounts.remove(0);
        assert_eq!((mount.kind, mount.target.as_deref(), mount.is_read_only), (kind, Some(target), is_read_only), "{options}");
    }
}

#[test]
fn outer_mounts_come_first() {
    let mounts = run("RUN --mount=type=secret,target=/a/b/c --mount=type=cache,target=/a/b --mount=target=/z/../a/ x").mounts;
    let targets: Vec<_> = mounts.iter().filter_map(|mount| mount.target.as_deref()).collect();
    assert_eq!(targets, ["/a", "/a/b", "/a/b/c"]);
}

#[test]
fn unpack_flag_applies_to_files_and_downloads() {
    for (flag, expected) in [("--chmod=$UNSET", (true, false)), ("--unpack", (true, true)), ("--unpack=false", (false, false))]
    {
        let (_, actions) = evaluate(&format!("FROM a\nADD {flag} a /")).unwrap();
        let [Action::Copy(copy)] = &actions[..] else { panic!("{actions:?}") };
        assert_eq!((copy.unpacks, copy.unpacks_downloads), expected, "{flag}");
    }
}

#[test]
fn errors_name_their_line() {
    let doubling = format!("ENV A=x{}", "\nENV A=$A$A".repeat(30));
    for (instructions, line, part) in [
        ("RNU x", 3, "RNU"),
        ("ONBUILD RUN x", 3, "ONBUILD is not supported"),
        ("RUN a \\\n b\nRUN --mount=type=ssh x", 5, "type=ssh is not supported"),
        ("RUN --mount=type=cache x", 3, "no target"),
        ("RUN --security=insecure x", 3, "--security=insecure is not supported"),
        ("RUN --network=host x", 3, "--network=host"),
        ("RUN <<EOF\nx", 3, "does not end"),
        ("COPY --parents --from=c a b", 3, "--parents is not supported together with --from"),
        ("COPY --parents=yes a b", 3, "neither true nor false"),
        ("ARG M=u+q\nCOPY --chmod=$M a b", 4, "--chmod=u+q is invalid"),
        ("COPY --from=1 a b", 3, "does not come before"),
        ("COPY a", 3, "two arguments"),
        ("ADD https://example.com/a.git#main /a", 3, "Git"),
        ("ARG U=https://example.com/a.git?ref=v1\nADD $U /a", 4, "Git"),
        ("ENV A", 3, "no value"),
        ("ENV A=\"b", 3, "closing"),
        ("ENV A=\"${B:?give B}\"", 3, "give B"),
        ("FROM --platform=linux/arm64 b", 3, "linux/arm64"),
        ("FROM $UNSET", 3, "empty"),
        (&doubling, 24, "larger than"),
    ] {
        let error = evaluate(&format!("# comment\nFROM a\n{instructions}")).unwrap_err();
        assert!(error.line == line && error.message.contains(part), "{instructions}: {error}");
    }
    for text in ["", "RUN x\nFROM a", "# syntax=other/frontend\nFROM a", "FROM a\0"] {
        assert_eq!(evaluate(text).unwrap_err().line, 1, "{text}");
    }
}

fn packed(directory: &Path, sources: &[impl AsRef<str>], ignore: &str) -> Context {
    Context::open(pack(directory, sources, &Ignore::parse(ignore).unwrap()).unwrap()).unwrap()
}

fn files(context: &Context) -> Vec<String> {
    let all = context.select(".").unwrap().remove(0).children.into_iter();
    all.filter(|(_, item)| item.kind != ItemKind::Directory).map(|(name, _)| name.display().to_string()).collect()
}

fn tree(names: &[&str]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    for name in names {
        fs::create_dir_all(directory.path().join(name).parent().unwrap()).unwrap();
        fs::write(directory.path().join(name), name).unwrap();
    }
    directory
}

#[test]
fn only_needed_files_that_are_not_ignored_are_packed() {
    let directory = tree(&["a.log", "a.txt", "docs/a.md", "docs/keep/b.md", "src/a.log", "src/deep/a.tmp", "src/main"]);
    assert_eq!(files(&packed(directory.path(), &["*.txt", "./src/m*"], "")), ["a.txt", "src/main"]);
    assert_eq!(files(&packed(directory.path(), &["[!b]**.t?t"], "")), ["a.txt"]);
    assert_eq!(files(&packed(directory.path(), &["**/*.md"], "")), ["docs/a.md", "docs/keep/b.md"]);
    let missing = packed(directory.path(), &["."], "*.log").select("a.log").unwrap_err();
    assert!(missing.to_string().contains(".dockerignore"), "{missing}");
}

#[test]
fn dockerignore_passes_the_cases_shared_with_the_clients() {
    #[derive(serde::Deserialize)]
    struct Table {
        cases: Vec<Case>,
    }

    #[derive(Default, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Case {
        name: String,
        rules: String,
        excluded: Vec<String>,
        kept: Vec<String>,
        invalid_line: Option<usize>,
    }

    let table: Table = serde_json::from_str(include_str!("../tests/dockerignore.json")).unwrap();
    for Case { name, rules, excluded, mut kept, invalid_line } in table.cases {
        assert_eq!(Ignore::parse(&rules).err().map(|error| error.line), invalid_line, "{name}");
        if invalid_line.is_some() {
            continue;
        }

        let names: Vec<&str> = excluded.iter().chain(&kept).map(String::as_str).collect();
        let directory = tree(&names);
        let mut found = files(&packed(directory.path(), &["."], &rules));

        found.sort();
        kept.sort();
        assert_eq!(found, kept, "{name}");
    }
}

#[test]
fn dockerignore_with_nul_is_refused() {
    assert_eq!(Ignore::parse("a\nb\0").unwrap_err().line, 2);
}

#[test]
fn parents_and_exclusions_narrow_a_copy() {
    let directory = tree(&["!a", "a.md", "p.json", "src/one/p.json", "src/one/x.md", "src/two/deep/p.json"]);
    for (arguments, expected) in [
        ("--parents src/*/p.json", "src src/one src/one/p.json"),
        ("--parents ./src/./**/p.json", "one one/p.json two two/deep two/deep/p.json"),
        ("--parents --exclude=src/two **/p.json", "p.json src src/one src/one/p.json"),
        ("--parents /src/two/", "src src/two src/two/deep src/two/deep/p.json"),
        ("--parents src/one/./", "p.json x.md"),
        ("--parents !a", "!a"),
        ("--parents none/*", ""),
        ("--parents src/none", "src/none is not in the build context, or .dockerignore excludes it"),
        ("--parents=false src/one/p.json", "p.json"),
        ("--exclude=*.md *.*", "p.json"),
        ("--exclude=*.md --exclude=\"t*\" src", "one one/p.json one/x.md"),
        ("--exclude=* --exclude=!**/*.md src", "one one/x.md"),
    ] {
        let text = format!("FROM a\nCOPY {arguments} /to");
        let context = packed(directory.path(), &plan(&text, &[], None).unwrap().context_sources(), "");
        let [Action::Copy(copy)] = &evaluate(&text).unwrap().1[..] else { panic!("{text}") };
        let [Source::Path(source)] = &copy.sources[..] else { panic!("{copy:?}") };
        let paths = |top: Selected| match top.item.kind {
            ItemKind::Directory => top.children.into_iter().map(|(path, _)| path).collect(),
            _ => vec![top.name],
        };
        let copied = match copy.filter.select(&context, source) {
            Ok(all) => all.into_iter().flat_map(paths).map(|path| path.display().to_string()).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        };
        assert_eq!(copied, expected, "{arguments}");
    }
}

#[test]
fn links_are_followed_only_within_the_context() {
    let directory = tree(&["real/file", "etc/hostname"]);
    for (link, target) in [("link", "real"), ("out", "../../../etc/hostname"), ("host", "/etc/passwd"), ("loop", "loop")] {
        symlink(target, directory.path().join(link)).unwrap();
    }
    for (source, expected) in [("link/file", Some("real/file")), ("out", Some("etc/hostname")), ("host", None), ("loop", None)]
    {
        let context = packed(directory.path(), &[source], "");
        let content = context.select(source).ok().map(|selected| {
            let mut text = String::new();
            context.content(&selected[0].item).read_to_string(&mut text).unwrap();
            text
        });
        assert_eq!(content.as_deref(), expected, "{source}");
    }
}

#[test]
fn digest_depends_on_content_but_not_on_times_or_other_files() {
    let directory = tree(&["a/x", "a.b", "b"]);
    let digest = || {
        let context = packed(directory.path(), &["."], "");
        context.digest(&context.select("a").unwrap()).unwrap()
    };
    let first = digest();
    fs::File::open(directory.path().join("a/x")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::write(directory.path().join("a.b"), "other").unwrap();
    assert_eq!(digest(), first);
    fs::write(directory.path().join("a/x"), "a/y").unwrap();
    assert_ne!(digest(), first);
}

#[test]
fn large_context_is_refused_before_it_is_read() {
    let directory = tree(&["small"]);
    fs::File::create(directory.path().join("large")).unwrap().set_len(10 << 30).unwrap();
    assert!(matches!(pack(directory.path(), &["."], &Ignore::default()), Err(ContextError::TooLarge)));
    assert_eq!(files(&packed(directory.path(), &["small"], "")), ["small"]);
}
