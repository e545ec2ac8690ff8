//! The ways to install farfork, as an ordinary user with an empty home.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::local::{commands_after, is_possible};
use super::session::Session;
use super::{COMMAND_TIMEOUT, root};
use crate::linux;
use crate::support::PROGRAM;

/// PyPI's default limit.
const WHEEL_BYTES_MAX: u64 = 100_000_000;

/// Starts a session that has neither the program nor the guest files.
fn bare_session() -> Session {
    let mut session = Session::start_unprivileged(COMMAND_TIMEOUT);
    session.output("unset FARFORK_GUESTS; PATH=/usr/bin:/bin; test -w /dev/kvm || unset FARFORK_CPU; test -z \"$(ls -A)\"");
    session
}

fn run(command: &mut Command) {
    let said = command.output().unwrap();
    assert!(said.status.success(), "{command:?}: {said:?}");
}

/// Returns the platform wheel: that of `make wheel` in the soak, and otherwise one with the program under test.
fn wheel(work: &Path) -> PathBuf {
    let released = std::env::var_os("FARFORK_TEST_WHEELS").map(PathBuf::from);
    if released.is_none() {
        run(Command::new(root().join("deploy/package/wheel.sh"))
            .arg(PROGRAM)
            .arg(linux::guests())
            .arg(work)
            .env("WHEEL_LEVEL", "1"));
    }
    let files = std::fs::read_dir(released.as_deref().unwrap_or(work)).unwrap().map(|entry| entry.unwrap().path());
    let wheel = files.into_iter().find(|path| path.to_str().unwrap().ends_with("x86_64.whl")).unwrap();
    assert!(released.is_none() || wheel.metadata().unwrap().len() < WHEEL_BYTES_MAX);
    wheel
}

#[test]
fn readme_example_runs_from_the_wheel() {
    if !is_possible() {
        return;
    }
    let (work, mut session) = (tempfile::tempdir().unwrap(), bare_session());
    session.put(&wheel(work.path()));
    session.output("mkdir -p target/wheel && mv ./*.whl target/wheel && export PIP_NO_INDEX=1");
    for command in commands_after("docs/getting-started.md", "make wheel") {
        session.output(&command);
    }

    session.output("farfork up");
    let example = commands_after("README.md", "make demo");
    let printed: Vec<String> =
        example.iter().filter(|line| line.starts_with("farfork ")).map(|line| session.output(line)).collect();
    assert_eq!(printed.last().unwrap(), "hello");
    let client = "import farfork; print(farfork.Client().machine('b').eval('6 * 7'))";
    assert_eq!(session.output(&format!("python -c \"{client}\"")), "42");
    assert_eq!(session.output("farfork run base -n 2 -q true | wc -l"), "2");

    // A node that the user starts at the default socket takes precedence, as it did before `up` had a context.
    session.output("mkdir -m 700 run && export XDG_RUNTIME_DIR=$PWD/run");
    session.output("farfork node &");
    assert_eq!(session.output("farfork ls -q; farfork --context farfork-up ls -q | wc -l"), "2");
    assert!(session.output("farfork up").contains("export FARFORK_SOCKET="));
    session.output("farfork down");
    assert_eq!(session.output("farfork context ls --output json"), "[]");
}

/// Checks that a program without guest files says how to get them, and works once it has them.
fn check_program_alone(program: &Path) {
    let mut session = bare_session();
    session.put(program);
    session.output("./farfork up --nodes 1");
    for command in ["./farfork fork python", "./farfork template build base"] {
        let (code, printed) = session.run(command).unwrap();
        assert!(code != "0" && printed.lines().count() == 2 && printed.contains("from a release of farfork"), "{printed}");
    }
    session.output("./farfork down && FARFORK_GUESTS=/run/session/guests ./farfork up");
    assert!(session.output("./farfork run base -n 1 -q echo works").contains("works"));
}

#[test]
fn program_without_guest_files_says_how_to_get_them() {
    if is_possible() {
        check_program_alone(Path::new(PROGRAM));
    }
}

#[test]
fn cargo_installs_the_program_from_git() {
    if !is_possible() {
        return;
    }
    let (work, repository) = (tempfile::tempdir().unwrap(), format!("file://{}", root().canonicalize().unwrap().display()));
    let mut cargo = Command::new("cargo");
    cargo.args(["install", "--locked", "--profile", "quick", "--git", &repository, "farfork", "--root"]).arg(work.path());
    run(cargo.env_remove("CARGO_TARGET_DIR"));
    check_program_alone(&work.path().join("bin/farfork"));
}

#[test]
fn contexts_without_a_current_one_are_mentioned() {
    if is_possible() {
        let mut session = bare_session();
        session.put(Path::new(PROGRAM));
        session.output(r#"printf '[contexts.lab]\nsocket = "lab.sock"\n' >config.toml"#);
        let (code, printed) = session.run("FARFORK_CONFIG=config.toml ./farfork ls").unwrap();
        assert!(code != "0" && printed.contains("no context is chosen") && printed.contains("one of: lab"), "{printed}");
    }
}
