//! Tests of the manual. Its examples must print what the pages show, on a fresh host with the software CPU, and every `farfork`
//! invocation in it must parse. Needs root, and the output of `make guest`.
//!
//! `FARFORK_PAGE=docs/guide/jobs.md` tests a single page. `FARFORK_UPDATE=1` writes the actual output into the pages.

mod install;
mod invocations;
mod local;
mod page;
mod session;
mod shape;

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::linux;
use crate::support::eventually;
pub(crate) use page::Page;
use page::Step;
use session::Session;

/// Number of pages tested in parallel. Most of their commands only wait.
const PARALLEL_PAGES: usize = 2;
/// Timeout for one command. The slowest command builds a template.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// Limits for writing a command's output into a manual page: output of more than 24 lines is cut to 16 lines.
const SHOWN_LINES: [usize; 2] = [24, 16];

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn pages() -> Vec<Page> {
    let wanted = std::env::var("FARFORK_PAGE").ok();
    let names = page::names(root()).into_iter().filter(|name| wanted.as_ref().is_none_or(|wanted| name == wanted));
    let pages: Vec<Page> = names.map(|name| Page::read(root(), &name)).collect();
    assert!(!pages.is_empty(), "no page is named {wanted:?}");
    pages
}

#[test]
fn every_invocation_in_the_manual_parses() {
    let mut complaints = Vec::new();
    for Page { name, setup, steps, scripts } in pages() {
        let setup = setup.into_iter().map(|command| (1, command));
        let steps = steps.into_iter().map(|step| (step.line, step.command));
        for (line, commands) in setup.chain(steps).chain(scripts) {
            let wrong = invocations::complaints(&commands);
            complaints.extend(wrong.into_iter().map(|wrong| format!("{name}:{line}: {wrong}")));
        }
    }
    assert!(complaints.is_empty(), "{}", complaints.join("\n"));
}

#[test]
fn examples_print_what_the_manual_says() {
    if !Session::is_possible() {
        return println!("SKIPPED: the manual's examples, which take root, and namespaces");
    }
    let pages: Mutex<VecDeque<Page>> = Mutex::new(pages().into_iter().filter(|page| !page.steps.is_empty()).collect());
    let complaints = Mutex::new(Vec::new());
    let next = || pages.lock().unwrap().pop_front();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_PAGES {
            scope.spawn(|| {
                while let Some(page) = next() {
                    let began = Instant::now();
                    let wrong = run_page(&page, COMMAND_TIMEOUT);
                    println!("{}: {} commands in {:.1?}", page.name, page.steps.len(), began.elapsed());
                    complaints.lock().unwrap().extend(wrong);
                }
            });
        }
    });
    let complaints = complaints.into_inner().unwrap();
    assert!(complaints.is_empty(), "\n{}", complaints.join("\n"));
}

#[test]
fn wrong_and_hanging_examples_are_reported_and_killed() {
    if !Session::is_possible() {
        return println!("SKIPPED: sessions take root, and namespaces");
    }
    let page = Page::parse("```console\n$ echo a\na\n$ echo b\nc\n$ sleep 98765 & sleep 98765\n$ echo d\n```\n");
    let complaints = run_page(&page, Duration::from_secs(5));
    let [wrong, hangs] = &complaints[..] else { panic!("{complaints:?}") };
    assert!(wrong.contains(":4: $ echo b\n") && wrong.contains("  c\nprinted:\n  b\n"), "{wrong}");
    assert!(hangs.contains(":6: $ sleep") && hangs.contains("5s"), "{hangs}");
    eventually("no command is left running", || {
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let mut lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
        !lines.any(|line| line == b"sleep\x0098765\0")
    });
}

/// Runs a page's commands, each with the given timeout. Returns a message for each mismatch.
fn run_page(page: &Page, timeout: Duration) -> Vec<String> {
    let mut session = Session::start(timeout);
    for command in &page.setup {
        let said = match command.strip_prefix("farfork template build ") {
            Some(template) => provide(&mut session, template),
            None => session.must(command),
        };
        if let Err(why) = said {
            return vec![format!("{}: setup: {command}: {why}", page.name)];
        }
    }
    let (mut complaints, mut printed) = (Vec::new(), Vec::new());
    for step in &page.steps {
        let Step { line, command, expected, .. } = step;
        let at = format!("{}:{line}: $ {command}", page.name);
        match session.run(command) {
            // Stop testing this page, because its later commands depend on the command that failed.
            Err(why) => {
                complaints.push(format!("{at}\n{why}"));
                break;
            }
            Ok((_, output)) if !shape::agree(expected, &output) => {
                let expected = expected.iter().map(|line| format!("  {}\n", shape::shape(line))).collect::<String>();
                let real = output.lines().map(|line| format!("  {line}\n")).collect::<String>();
                complaints
                    .push(format!("{at}\nexpected, ignoring IDs, numbers, times and widths:\n{expected}printed:\n{real}"));
                printed.push((step, output));
            }
            Ok(_) => {}
        }
    }
    if std::env::var_os("FARFORK_UPDATE").is_some() {
        update(page, &printed);
    }
    complaints
}

/// Imports a template from the test cache into the session's node, building the cached file first if it is missing. The build
/// uses a separate node, so that commands which print an image's origin give the same output in both cases.
fn provide(session: &mut Session, template: &str) -> Result<(), String> {
    let name = template.split(' ').next().unwrap_or_default();
    let of_all = format!("page-{}", &types::Digest::of(template.as_bytes()).to_string()[..8]);
    let kept = linux::kept(&of_all, &[template], "soft", |new| {
        let mut builder = Session::start(COMMAND_TIMEOUT);
        builder.must("farfork node --guest-network 10.90.0.0/16 &")?;
        builder.must(&format!("farfork template build {template} && farfork template export {name} {}", new.display()))
    })?;
    session.must(&format!("farfork template import {name} {}", kept.display()))
}

/// Writes the actual output of commands into their page, truncating long outputs.
fn update(page: &Page, printed: &[(&Step, String)]) {
    let path = root().join(&page.name);
    let text = fs::read_to_string(&path).unwrap();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (step, output) in printed.iter().rev() {
        let [most, kept] = SHOWN_LINES;
        let mut shown: Vec<&str> = output.trim_end().lines().collect();
        if shown.len() > most {
            shown.splice(kept.., ["..."]);
        }
        let indent = " ".repeat(step.indent);
        lines.splice(step.lines.clone(), shown.iter().map(|line| format!("{indent}{line}")));
    }
    fs::write(path, lines.join("\n") + "\n").unwrap();
}
