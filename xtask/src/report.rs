//! Prints the summary of a test run from nextest's JUnit report: the most expensive tests, every skip, the causes of failures,
//! and the totals.
//!
//! A test that cannot run on a host, in whole or in part, prints a line `SKIPPED: reason`. nextest counts it as passed.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// File with the skip reasons that CI allows.
const ALLOWED_SKIPS: &str = ".config/allowed-skips";
/// File with the CPU time and the duration of each test.
const TIMES: &str = "target/test-times.tsv";
const MOST_EXPENSIVE_SHOWN: usize = 10;
const EXCERPT_LINES_MAX: usize = 12;

/// The result of one test.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) seconds: f64,
    /// CPU time of the test and of the processes that it started.
    pub(crate) cpu_seconds: f64,
    pub(crate) has_failed: bool,
    /// Reasons for the test's skips.
    pub(crate) skips: Vec<String>,
    /// The test's `held: ` lines: the properties that it checked, with counts.
    pub(crate) held: Vec<String>,
    /// The lines of the output that explain a failure.
    pub(crate) excerpt: Vec<String>,
}

impl Outcome {
    /// Returns the outcome of a test that was excluded from the run.
    pub(crate) fn not_run(name: &str, reason: &str) -> Self {
        Self { name: name.to_owned(), skips: vec![reason.to_owned()], ..Self::default() }
    }

    /// Whether this is the named test, and it passed without a skip.
    pub(crate) fn is_pass_of(&self, name: &str) -> bool {
        self.name == name && !self.has_failed && self.skips.is_empty()
    }
}

/// Parses nextest's report.
pub(crate) fn parse(junit: &str) -> Result<Vec<Outcome>> {
    let document = roxmltree::Document::parse(junit)?;
    let cases = document.descendants().filter(|node| node.has_tag_name("testcase"));
    cases
        .map(|case| {
            let attribute = |name: &str| case.attribute(name).with_context(|| format!("a testcase has no {name} attribute"));
            let children =
                |names: [&'static str; 2]| case.children().filter(move |child| names.contains(&child.tag_name().name()));
            let output = children(["system-out", "system-err"]).filter_map(|child| child.text());
            let cpu_time = output.clone().flat_map(str::lines).find_map(|line| marked(line, crate::cpu_time::MARKER));
            Ok(Outcome {
                name: format!("{} {}", attribute("classname")?, attribute("name")?),
                seconds: attribute("time")?.parse()?,
                cpu_seconds: cpu_time.map_or(Ok(0.0), |seconds| seconds.parse())?,
                has_failed: children(["failure", "error"]).next().is_some(),
                excerpt: output.clone().flat_map(excerpt).take(EXCERPT_LINES_MAX).collect(),
                skips: output.clone().flat_map(str::lines).filter_map(|line| marked(line, "skipped")).collect(),
                held: output.flat_map(str::lines).filter_map(|line| marked(line, "held")).collect(),
            })
        })
        .collect()
}

/// Returns the seeds, the panics, and the failures that pytest and Schemathesis report.
fn excerpt(output: &str) -> impl Iterator<Item = String> {
    let is_panic = |line: &str| line.contains(" panicked at ");
    let is_marked = |line: &str| line.contains("FARFORK_SEED=") || line.starts_with("E   ") || line.starts_with("___");
    let pairs = output.lines().zip([""].into_iter().chain(output.lines()));
    pairs
        .filter(move |(line, previous)| is_marked(line) || is_panic(line) || is_panic(previous))
        .map(|(line, _)| format!("{line:.300}"))
}

/// Returns the rest of a line of a test's output that begins with `marker` and a colon.
fn marked(line: &str, marker: &str) -> Option<String> {
    // libtest prints `test NAME ... ` without a newline before the test's own output.
    let own = line.strip_prefix("test ").and_then(|rest| rest.split_once(" ... ")).map_or(line, |(_, rest)| rest);
    let (word, rest) = own.split_once(": ")?;
    word.eq_ignore_ascii_case(marker).then(|| rest.to_owned())
}

/// Writes the times of all tests to a file, and prints those that took the most CPU time.
pub(crate) fn write_times(root: &Path, outcomes: &[Outcome]) -> Result<()> {
    let mut tests: Vec<&Outcome> = outcomes.iter().collect();
    tests.sort_by(|a, b| b.cpu_seconds.total_cmp(&a.cpu_seconds));

    let mut rows = vec!["CPU\telapsed\ttest\n".to_owned()];
    rows.extend(tests.iter().map(|test| format!("{:.2}\t{:.2}\t{}\n", test.cpu_seconds, test.seconds, test.name)));
    fs::write(root.join(TIMES), rows.concat()).context(TIMES)?;

    let total: f64 = tests.iter().map(|test| test.cpu_seconds).sum();
    rows.truncate(1 + MOST_EXPENSIVE_SHOWN);
    print!("the tests took {total:.0} CPU seconds; {TIMES} begins:\n{}", rows.concat());
    Ok(())
}

/// Prints the summary. Returns `false` if `is_strict` and a skip is not allowed.
pub(crate) fn close(root: &Path, mut outcomes: Vec<Outcome>, is_strict: bool) -> Result<bool> {
    outcomes.sort_by(|a, b| a.name.cmp(&b.name));
    for test in &outcomes {
        test.skips.iter().for_each(|reason| println!("SKIPPED {}: {reason}", test.name));
    }
    for test in outcomes.iter().filter(|test| test.has_failed) {
        println!("FAILED {}", test.name);
        test.excerpt.iter().for_each(|line| println!("    {line}"));
    }
    let allowed = fs::read_to_string(root.join(ALLOWED_SKIPS)).context(ALLOWED_SKIPS)?;
    let refused = if is_strict { unlisted(&outcomes, &allowed) } else { Vec::new() };
    refused.iter().for_each(|skip| println!("error: a skip that {ALLOWED_SKIPS} does not allow: {skip}"));
    let failed = outcomes.iter().filter(|test| test.has_failed).count();
    let skipped = outcomes.iter().filter(|test| !test.has_failed && !test.skips.is_empty()).count();
    println!("{} passed, {failed} failed, {skipped} skipped", outcomes.len() - failed - skipped);
    Ok(refused.is_empty())
}

/// Returns the skips whose reason matches no line of the list.
fn unlisted(outcomes: &[Outcome], list: &str) -> Vec<String> {
    let allowed: Vec<&str> = list.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let skips = outcomes.iter().flat_map(|test| test.skips.iter().map(move |reason| (&test.name, reason)));
    skips
        .filter(|(_, reason)| !allowed.iter().any(|text| reason.contains(text)))
        .map(|(name, reason)| format!("{name}: {reason}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPORT: &str = r#"<testsuites><testsuite>
        <testcase name="one" classname="a" time="0.5"><system-out>running 1 test
test one ... SKIPPED: needs root &amp; loop devices
main: 7 us (skipped: there is none)</system-out><system-err>skipped: no KVM
CPU seconds: 0.25</system-err></testcase>
        <testcase name="two" classname="a" time="12.25"><failure type="test failure"/><system-out>FARFORK_SEED=7
running
E   assert 1 == 2</system-out><system-err>thread 'two' panicked at a.rs:1:
too few
the node's log</system-err></testcase>
    </testsuite></testsuites>"#;

    #[test]
    fn skips_and_failures_are_read_from_the_report() {
        let skips = vec!["needs root & loop devices".to_owned(), "no KVM".to_owned()];
        let one = Outcome { name: "a one".to_owned(), seconds: 0.5, cpu_seconds: 0.25, skips, ..Outcome::default() };
        let excerpt =
            ["FARFORK_SEED=7", "E   assert 1 == 2", "thread 'two' panicked at a.rs:1:", "too few"].map(str::to_owned).into();
        let two = Outcome { name: "a two".to_owned(), seconds: 12.25, has_failed: true, excerpt, ..Outcome::default() };
        assert_eq!(parse(REPORT).unwrap(), [one, two]);
    }

    #[test]
    fn a_skip_that_is_not_listed_fails_a_strict_run() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join(".config")).unwrap();
        let passes = |list: &str, is_strict| {
            fs::write(root.path().join(ALLOWED_SKIPS), list).unwrap();
            close(root.path(), parse(REPORT).unwrap(), is_strict).unwrap()
        };
        assert!(!passes("# needs root\n\nno KVM\n", true));
        assert!(passes("no KVM\n", false) && passes("no KVM\nneeds root\n", true));
    }
}
