//! Tests of `deploy/progress.sh`.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/progress.sh");

fn progress(seconds: &str, script: &str) -> Command {
    let mut command = Command::new(SCRIPT);
    command.args(["building", "sh", "-c", script]).env("FARFORK_PROGRESS_SECONDS", seconds);
    command
}

#[test]
fn output_and_exit_status_are_those_of_the_command() {
    let script = r"echo out; echo '   Compiling a v1' >&2; printf 'error: a\\b' >&2; exit 7";
    let output = progress("600", script).output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..], &output.stderr[..]), (Some(7), &b"out\n"[..], &b"error: a\\b\n"[..]));
}

#[test]
fn a_silent_command_is_reported_while_it_runs() {
    let script = "echo '   Compiling a v1' >&2; echo '   Compiling tokio v1' >&2; cat";
    let mut child = progress("0.05", script).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    let mut lines = stderr.by_ref().lines().take(2000).map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("building: ") && line.ends_with(", crate 2 (tokio)")));
    drop(child.stdin.take());
    let last = stderr.lines().last().unwrap().unwrap();
    assert!(child.wait().unwrap().success() && last.starts_with("building: done after "), "{last}");
}
