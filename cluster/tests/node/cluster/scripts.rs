//! Guarantees for shell scripts: exit codes, and the positions of columns.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::PipeWriter;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::stage::Cluster;
use crate::support::{CliOutput, Node, PROGRAM, eventually};

/// The headings of all tables. Scripts select columns by position, so **a line may only grow at its end**.
const HEADINGS: &str = include_str!("headings.txt");

fn command(node: &Node, line: &str) -> Command {
    let mut command = node.command(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(node.path());
    command
}

fn run(node: &Node, line: &str) -> CliOutput {
    CliOutput::of(command(node, line).output().unwrap())
}

#[test]
fn exit_code_0_means_that_everything_was_done() {
    let cluster = Cluster::with_fakes("exits", 1, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    node.json(&["fork", "warm", "--name", "box"]);
    let job = run(node, "run warm -n 1 --detach -- flood 2000000").out.trim().to_owned();
    let limited_job = run(node, "run warm -n 1 --detach --output-limit 1KiB -- flood 2000").out.trim().to_owned();

    for (line, expected) in [
        ("job wait JOB", 5),
        ("job logs JOB 0", 5),
        ("job wait LIMITED", 0),
        ("job logs LIMITED 0", 0),
        ("job attach LIMITED", 0),
        ("job results LIMITED", 0),
        ("run warm -n 1 --output-limit 8KiB --keep /out -- flood 20000", 0),
        ("run warm -n 1 --output-limit 1KiB --keep /out -- true", 5),
        ("job attach JOB --results /dev/null", 5),
        ("job results JOB --results /dev/null", 5),
        ("run warm -n 1 --results /dev/null -- flood 2000000", 5),
        ("run {input} --input warm --results /dev/null -- flood 2000000", 5),
        ("fork absent -- true", 125),
        ("fork -- absent true", 125),
        ("branch absent -- true", 125),
        ("fork -- absent", 4),
        ("branch -- absent", 4),
    ] {
        let said = run(node, &line.replace("JOB", &job).replace("LIMITED", &limited_job));
        assert_eq!(said.code, Some(expected), "{line}: {said:?}");
    }

    // `job wait` learns of the cut without the output.
    let head = format!("GET /v1/jobs/{job}/results HTTP/1.1\r\nHost: x\r\nPrefer: return=minimal\r\nConnection: close\r\n\r\n");
    let mut stream = crate::support::connect(&node.socket);
    std::io::Write::write_all(&mut stream, head.as_bytes()).unwrap();
    let minimal = std::io::read_to_string(stream).unwrap();
    assert!(minimal.contains("\"cut_bytes\":") && minimal.len() < 4096, "{minimal:.4096}");

    let limited = run(node, "run warm -n 1 --output-limit 1KiB -- flood 2000");
    assert!(limited.code == Some(0) && limited.err.contains("were cut off"), "{limited:?}");

    for (line, expected) in [
        ("ls", 0),
        ("inspect box", 0),
        ("logs box --output json", 0),
        ("events --no-follow", 0),
        ("watch box", 0),
        ("job logs JOB 0", 0),
        ("job results JOB", 0),
        ("run {input} --input warm --detach -- true", 0),
        ("run warm -n 2 -- exit 1", 141),
        ("run warm -n 2 --results /dev/stdout -- exit 1", 141),
        ("run {input} --input warm -- exit 1", 141),
        ("job attach JOB", 141),
        ("job results JOB --files kept", 141),
        ("exec box -- echo a", 141),
        ("eval box 1", 141),
        ("eval box 1 --output json", 141),
        ("cluster token other", 141),
        ("cluster pool add workers", 141),
        ("user add ann --level read --tenant default", 141),
        ("dashboard --no-open", 141),
    ] {
        let said = run_with_closed_stdout(node, &line.replace("JOB", &job));
        assert_eq!(said.code, Some(expected), "{line}, with a closed stdout: {said:?}");
    }

    for (line, expected) in [
        ("show absent", 4),
        ("show absent --output json", 4),
        ("fork absent -- true", 125),
        ("run warm -n 1 -- true", 0),
        ("run warm -n 1 -- exit 1", 5),
        ("ls --absent", 2),
    ] {
        let said = CliOutput::of(command(node, line).stderr(closed_pipe()).output().unwrap());
        assert_eq!(said.code, Some(expected), "{line}, with a closed stderr: {said:?}");
    }

    let unreadable = File::open(node.path()).unwrap();
    let said = CliOutput::of(command(node, "exec -i box -- sleep 30000").stdin(unreadable).output().unwrap());
    assert!(said.code == Some(125) && said.err.contains("standard input"), "{said:?}");
}

fn run_with_closed_stdout(node: &Node, line: &str) -> CliOutput {
    CliOutput::of(command(node, line).stdout(closed_pipe()).output().unwrap())
}

fn closed_pipe() -> PipeWriter {
    std::io::pipe().unwrap().1
}

#[test]
fn node_serves_and_stops_although_its_log_cannot_be_written() {
    let full_disk = File::options().write(true).open("/dev/full").unwrap();
    for log in [Stdio::from(closed_pipe()), Stdio::from(full_disk)] {
        let directory = tempfile::tempdir().unwrap();
        let farfork = |arguments: &[&str]| {
            let mut command = Command::new(PROGRAM);
            command.args(arguments).env("FARFORK_SOCKET", directory.path().join("socket")).current_dir(directory.path());
            command
        };

        let mut node = farfork(&["node", "--fake-engine", "", "--data", "data"]).stderr(log).spawn().unwrap();
        eventually("the node serves", || {
            assert_eq!(node.try_wait().unwrap(), None);
            farfork(&["ls"]).output().unwrap().status.success()
        });

        kill_process(Pid::from_child(&node), Signal::TERM).unwrap();
        assert_eq!(node.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn cut_export_fails_and_a_whole_one_is_recognized() {
    let cluster = Cluster::new("exports", 1, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    node.json(&["volume", "create", "data", "--size", "16MiB"]);

    for (line, expected) in
        [("volume export data -", 141), ("template export warm -", 141), ("volume export data /dev/stdout", 2)]
    {
        let said = run_with_closed_stdout(node, line);
        assert_eq!(said.code, Some(expected), "{line}: {said:?}");
    }

    assert_eq!(run(node, "volume export data data.ffv").code, Some(0));
    let said = run(node, "volume create copy --from data.ffv");
    assert!(said.code == Some(2) && said.err.contains("farfork volume import copy"), "{said:?}");
    assert_eq!(run(node, "volume import copy data.ffv").code, Some(0));
}

#[test]
fn cells_keep_their_positions() {
    let cluster = Cluster::new("layouts", 1, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);

    // In `row`, a star stands for any cell.
    let check = |line: &str, heading: &str, row: &str| {
        let said = run(node, line);
        let lines: Vec<Vec<&str>> =
            said.out.lines().map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect()).collect();
        assert!(lines.len() >= 2 && lines[0].join("|") == heading, "{line}: {said:?}");
        assert_eq!(lines[1].len(), row.split('|').count(), "{line}: {said:?}");
        for (expected, cell) in row.split('|').zip(&lines[1]) {
            assert!(expected == "*" || expected == *cell, "{line}: expected {row}: {said:?}");
        }
    };

    let fork = "MACHINE|NODE|READY|ADDRESS|NAME|FIRST us|= SHELL+SEND+MAP+RESTORE+RUN|SHELL|VERIFIED";
    check("fork warm --name box --label a=b --timings --verify", fork, "*|node-0|*|-|box|*|*|*|*");

    let current = "MACHINE|NAME|TEMPLATE|STATE|NODE|AGE|PORTS";
    let wide = format!("{current}|TENANT|PARENT|IMAGE|SETTLED|FIRST us|LABELS");
    check("ls", current, "*|box|warm|running|node-0|*|-");
    check("ls --wide", &wide, "*|box|warm|running|node-0|*|-|default|-|*|*|*|a=b");

    node.json(&["pause", "box"]);
    check("ls --paused", "MACHINE|NAME|TEMPLATE|STATE|ON NODES|AGE|LABELS", "*|box|warm|paused|node-0|*|a=b");
    check("ls --all --label a=b", current, "*|box|warm|paused|-|*|-");
    check("ls --all --label a=b --wide", &wide, "*|box|warm|paused|-|*|-|default|-|-|-|-|a=b");

    // A paused machine takes its place on a page.
    node.json(&["fork", "warm", "--label", "a=b"]);
    let page = node.json(&["ls", "--all", "--label", "a=b", "--limit", "1"]);
    assert!(page["paused"][0]["name"] == "box" && page["next"] == page["paused"][0]["id"], "{page}");
    assert!(page["machines"][0].is_null(), "{page}");
}

/// Reads the source, so that a new table, or one that is rarely printed, cannot be overlooked.
#[test]
fn headings_of_every_table_are_pinned() {
    let mut found = BTreeSet::new();
    collect_headings(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli"), &mut found);

    let pinned: BTreeSet<String> = HEADINGS.lines().map(str::to_owned).collect();
    let changed: Vec<_> = pinned.symmetric_difference(&found).collect();
    assert!(changed.is_empty(), "add columns only at the end, and record them in headings.txt: {changed:#?}");
}

/// Adds each list of capitalized strings in the source files that format tables.
fn collect_headings(path: &Path, found: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect_headings(&entry.unwrap().path(), found);
        }
        return;
    }

    let source = fs::read_to_string(path).unwrap();
    let product = source.split("mod tests {").next().unwrap();
    if !product.replace("sort_unstable(", "").contains("table(") && !product.contains("table_of(") {
        return;
    }

    for (list, _) in product.split('[').filter_map(|rest| rest.split_once(']')) {
        let json = format!("[{}]", list.trim_end().trim_end_matches(','));
        let cells: Vec<String> = serde_json::from_str(&json).unwrap_or_default();
        if cells.len() > 1 && cells.iter().any(|cell| !cell.is_empty() && cell.chars().all(|c| c.is_ascii_uppercase())) {
            found.insert(cells.join("|"));
        }
    }
}
