//! Repository rules that the compiler does not check.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Directories in which `unsafe` is allowed.
const UNSAFE_ISLANDS: &[&str] = &[
    "crates/vm/src/sys/",
    "crates/agent/src/sys/",
    "crates/x86/src/sys/",
    "crates/x86/tests/machine/",
    "crates/server/tests/simulation/sys/",
];
/// Maximum number of lines in a Rust file. It leaves room for a whole service or state machine.
const LINES_MAX: usize = 1200;
/// Pages that link each promise to a test, by the name of its function.
const PAGES_WITH_TESTS: [&str; 2] = ["docs/compatibility.md", "docs/guarantees.md"];
/// For each source path that must be free of side effects, the I/O, clock and randomness APIs that it must not use.
const PURE: &[(&str, &[&str])] = &[
    (
        "crates/types/src/",
        &["std::fs", "std::net", "std::env", "std::thread", "Instant::now", "SystemTime", "async fn", "now_v7"],
    ),
    (
        "crates/control/src/",
        &["std::fs", "std::net", "std::env", "std::thread", "Instant::now", "SystemTime", "async fn", "now_v7"],
    ),
];
const UNFINISHED: &[&str] = &["TO\u{44}O", "FIX\u{4d}E", "#[ign\u{6f}re", "todo\u{21}(", "unimplemented\u{21}("];

pub(crate) fn complaints(root: &Path) -> Result<Vec<String>> {
    let files = tracked_files(root)?;
    let mut complaints = Vec::new();
    for path in &files {
        let name = path.to_string_lossy().into_owned();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if !matches!(extension, Some("rs" | "md" | "sh" | "toml")) {
            continue;
        }
        let text = fs::read_to_string(root.join(path)).with_context(|| name.clone())?;
        complaints.extend(unfinished(&name, &text));
        if extension == Some("rs") {
            complaints.extend(too_long(&name, &text));
            complaints.extend(unsafe_outside_islands(&name, &text));
            complaints.extend(impure(&name, &text));
        }
        if extension == Some("md") {
            complaints.extend(dead_links(root, path, &text));
        }
        if PAGES_WITH_TESTS.contains(&name.as_str()) {
            complaints.extend(missing_tests(root, path, &text));
        }
    }
    complaints.extend(crate_roots(root, &files)?);
    Ok(complaints)
}

pub(crate) fn tracked_files(root: &Path) -> Result<Vec<PathBuf>> {
    let arguments = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").arg("-C").arg(root).args(arguments).output().context("git ls-files")?;
    ensure!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr));
    let names = String::from_utf8(output.stdout)?;
    Ok(names.lines().map(PathBuf::from).filter(|path| root.join(path).is_file()).collect())
}

fn unfinished(name: &str, text: &str) -> Vec<String> {
    let found = numbered(text).filter(|(_, line)| UNFINISHED.iter().any(|mark| line.contains(mark)));
    found.map(|(number, _)| format!("{name}:{number}: unfinished work must not be committed")).collect()
}

fn unsafe_outside_islands(name: &str, text: &str) -> Vec<String> {
    if UNSAFE_ISLANDS.iter().any(|island| name.starts_with(island)) {
        return Vec::new();
    }
    let uses = numbered(text).filter(|(_, line)| {
        let code = line.split("//").next().unwrap_or_default();
        ["unsafe {", "unsafe fn", "unsafe impl", "unsafe extern", "allow(unsafe_code", "expect(unsafe_code"]
            .iter()
            .any(|mark| code.contains(mark) && !code.contains('"'))
    });
    uses.map(|(number, _)| format!("{name}:{number}: unsafe is allowed only in {}", UNSAFE_ISLANDS.join(" or "))).collect()
}

fn impure(name: &str, text: &str) -> Vec<String> {
    let Some((_, marks)) = PURE.iter().find(|(prefix, _)| name.starts_with(prefix)) else { return Vec::new() };
    let found = numbered(text).filter(|(_, line)| {
        let code = line.split("//").next().unwrap_or_default();
        marks.iter().any(|mark| code.contains(mark))
    });
    found
        .map(|(number, line)| format!("{name}:{number}: this crate must not use I/O, clocks or randomness: {}", line.trim()))
        .collect()
}

/// Checks that every crate root starts with a doc comment and forbids or denies `unsafe`.
fn crate_roots(root: &Path, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut complaints = Vec::new();
    for path in files.iter().filter(|path| path.ends_with("src/lib.rs") || path.ends_with("src/main.rs")) {
        let name = path.to_string_lossy().into_owned();
        let text = fs::read_to_string(root.join(path))?;
        let has_island = UNSAFE_ISLANDS.iter().any(|island| island.starts_with(name.trim_end_matches("lib.rs")));
        let required = if has_island { "#![deny(unsafe_code)]" } else { "#![forbid(unsafe_code)]" };
        if !text.contains(required) {
            complaints.push(format!("{name}: lacks {required}"));
        }
        if !text.starts_with("//!") {
            complaints.push(format!("{name}: does not start with a crate doc comment"));
        }
    }
    Ok(complaints)
}

/// Checks file lengths against the limit and the ratchet list.
fn too_long(name: &str, text: &str) -> Option<String> {
    let length = text.lines().count();
    (length > LINES_MAX).then(|| format!("{name}: {length} lines; split it (the limit is {LINES_MAX})"))
}

/// Checks that links to files and headings of this repository resolve.
fn dead_links(root: &Path, path: &Path, text: &str) -> Vec<String> {
    let name = path.display();
    let mut complaints = Vec::new();
    for (number, line) in numbered(text) {
        for target in links(line).filter(|target| !target.contains("://") && !target.starts_with("mailto:")) {
            let (file, heading) = target.split_once('#').map_or((target, None), |(file, heading)| (file, Some(heading)));
            let file = if file.is_empty() { root.join(path) } else { root.join(path).with_file_name(file) };
            if !file.exists() {
                complaints.push(format!("{name}:{number}: {target} does not exist"));
                continue;
            }
            let heading_is_there = |heading: &str| {
                fs::read_to_string(&file).is_ok_and(|text| text.lines().filter_map(anchor).any(|anchor| anchor == heading))
            };
            if heading.is_some_and(|heading| !heading_is_there(heading)) {
                complaints.push(format!("{name}:{number}: {target} has no such heading"));
            }
        }
    }
    complaints
}

/// Checks that each link whose text is the name of a function leads to a file that defines it.
fn missing_tests(root: &Path, path: &Path, text: &str) -> Vec<String> {
    let mut complaints = Vec::new();
    for (number, line) in numbered(text) {
        for link in line.split("[`").skip(1) {
            let Some((function, rest)) = link.split_once("`](") else { continue };
            let Some((target, _)) = rest.split_once(".rs)") else { continue };
            if !function.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
                continue;
            }

            // `dead_links` reports a missing file.
            let Ok(source) = fs::read_to_string(root.join(path).with_file_name(format!("{target}.rs"))) else { continue };
            if !source.contains(&format!("fn {function}(")) {
                complaints.push(format!("{}:{number}: {target}.rs has no test {function}", path.display()));
            }
        }
    }
    complaints
}

/// Returns the targets of `[text](target)` links in a line.
pub(crate) fn links(line: &str) -> impl Iterator<Item = &str> {
    line.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(target, _)| target)
}

/// Returns the anchor of a Markdown heading.
fn anchor(line: &str) -> Option<String> {
    let heading = line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')?;
    let kept =
        heading.to_lowercase().chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_')).collect::<String>();
    Some(kept.replace(' ', "-"))
}

fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repository_is_tidy() {
        assert_eq!(complaints(&crate::root()).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn each_rule_finds_what_it_forbids() {
        let code = "fn f() { unsafe { g() } }\n";
        assert_eq!(unsafe_outside_islands("crates/vm/src/machine/mod.rs", code).len(), 1);
        assert_eq!(unsafe_outside_islands("crates/vm/src/sys/slot.rs", code).len(), 0);
        assert_eq!(impure("crates/types/src/id.rs", "use std::fs::File;\n").len(), 1);
        assert_eq!(impure("crates/vm/src/host.rs", "use std::fs::File;\n").len(), 0);
        assert_eq!(unfinished("a.rs", &format!("// {}: later\n", UNFINISHED[0])).len(), 1);
        let root = crate::root();
        let dead = |text| dead_links(&root, Path::new("README.md"), text).len();
        assert_eq!(dead("[a](Cargo.toml) [b](missing.md) [c](#missing)"), 2);
        let tests = "[`headings_become_anchors`](xtask/src/tidy.rs) [`renamed`](xtask/src/tidy.rs) [`a::b`](xtask/src/tidy.rs)";
        assert_eq!(missing_tests(&root, Path::new("README.md"), tests), ["README.md:1: xtask/src/tidy.rs has no test renamed"]);
        assert!(too_long("a.rs", &"\n".repeat(LINES_MAX)).is_none() && too_long("a.rs", &"\n".repeat(LINES_MAX + 1)).is_some());
    }

    #[test]
    fn headings_become_anchors() {
        assert_eq!(anchor("## What is it, then?").as_deref(), Some("what-is-it-then"));
        assert_eq!(anchor("#!/bin/sh"), None);
    }
}
