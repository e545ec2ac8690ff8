//! `cargo xtask test`: runs the tests that this host can run. Tests that need KVM are listed in one file, which is checked both
//! ways: a test that calls `vm::harness::needs_kvm` must be listed, and a listed test must call it.

use std::collections::BTreeSet;
use std::env;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::background::Background;
use crate::nextest::{self, Test};
use crate::report::{self, Outcome};

const LIST: &str = ".config/needs-kvm";
/// Device number of /dev/kvm on every Linux system: 10, 232.
const KVM: u64 = 10 << 8 | 232;

/// Whether this process may use KVM.
pub(crate) fn is_available() -> bool {
    let device = File::options().read(true).write(true).open("/dev/kvm");
    device.and_then(|device| device.metadata()).is_ok_and(|device| device.rdev() == KVM)
}

/// One line of the list of tests that need KVM.
struct Need {
    binary: String,
    /// A test name, a module name followed by `::`, or empty for the whole binary.
    name: String,
}

impl Need {
    fn read(root: &Path) -> Result<Vec<Self>> {
        let text = fs::read_to_string(root.join(LIST)).context(LIST)?;
        Ok(Self::parse(&text))
    }

    fn parse(text: &str) -> Vec<Self> {
        let need = |line: &str| {
            let (binary, name) = line.split_once(' ').unwrap_or((line, ""));
            Self { binary: binary.to_owned(), name: name.to_owned() }
        };
        text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()).map(need).collect()
    }

    fn covers(&self, test: &Test) -> bool {
        let is_in = self.name.is_empty() || self.name.ends_with("::");
        test.suite == self.binary && (test.case == self.name || is_in && test.case.starts_with(&self.name))
    }

    /// Returns the filter expression for nextest's `-E`.
    fn filter(&self) -> String {
        match self.name.as_str() {
            "" => format!("binary_id(={})", self.binary),
            module if module.ends_with("::") => format!("(binary_id(={}) and test(/^{module}/))", self.binary),
            test => format!("(binary_id(={}) and test(={test}))", self.binary),
        }
    }
}

/// The tests that only compute, with no real clock, so that they may run at any speed. None of them needs KVM.
const COMPUTING: &str = "binary_id(farfork-server::simulation) or binary_id(farfork-pages::transfer) or package(farfork-control) \
    or binary_id(farfork-consensus::raft) and test(/^members::/)";
/// nextest's profile for them.
const COMPUTING_PROFILE: &str = "computing";

/// Returns the names of the tests that need KVM. Fails if a line of the list matches no test.
pub(crate) fn needing(root: &Path, tests: &[Test]) -> Result<BTreeSet<String>> {
    let needs = Need::read(root)?;
    for need in &needs {
        let is_found = tests.iter().any(|test| need.covers(test));
        ensure!(is_found, "{LIST}: no test matches `{} {}`", need.binary, need.name);
    }
    Ok(tests.iter().filter(|test| needs.iter().any(|need| need.covers(test))).map(Test::name).collect())
}

/// Runs the tests, except those that need KVM if it is unavailable, and checks the list against their `needs_kvm` calls.
/// `quick` selects the tests of `make check`.
pub(crate) fn run(quick: bool, with_lint: bool) -> Result<bool> {
    let root = crate::root();
    let needing = needing(&root, &nextest::list(&root)?)?;
    let profile = if quick { "check" } else { "test" };
    let mut command = nextest::run(&root, profile)?;
    let mut outcomes = Vec::new();
    let mut left_out = Vec::from_iter((!quick).then(|| COMPUTING.to_owned()));
    if !is_available() {
        let reason = "there is no /dev/kvm, or not for this user: load kvm_intel or kvm_amd, and join the group kvm";
        outcomes.extend(needing.iter().filter(|_| !quick).map(|test| Outcome::not_run(test, reason)));
        left_out.extend(Need::read(&root)?.iter().map(Need::filter));
    }
    if !left_out.is_empty() {
        command.args(["-E", &format!("not ({})", left_out.join(" or "))]);
    }
    let log = root.join("target/asked-for-kvm");
    fs::create_dir_all(root.join("target"))?;
    fs::write(&log, "")?;
    let profiles = [profile].into_iter().chain((!quick).then_some(COMPUTING_PROFILE));
    let reports: Vec<_> = profiles.map(|profile| nextest::report(&root, profile)).collect();
    reports.iter().filter(|junit| junit.exists()).try_for_each(fs::remove_file)?;
    let mut beside = Vec::new();
    if !quick {
        let mut computing = nextest::run(&root, COMPUTING_PROFILE)?;
        beside.push(Background::start(&root, "computing-tests", computing.args(["-E", COMPUTING]))?);
    }
    if with_lint {
        beside.push(Background::start(&root, "lint", Command::new("make").args(["--no-print-directory", "lint"]))?);
    }
    let status = command.env("FARFORK_ASKED_FOR_KVM", &log).status().context("cargo nextest run");
    let finished: Vec<Result<bool>> = beside.into_iter().map(Background::finish).collect();
    let has_passed =
        status?.success() && finished.into_iter().collect::<Result<Vec<_>>>()?.iter().all(|has_passed| *has_passed);
    for junit in reports {
        outcomes.extend(report::parse(&fs::read_to_string(junit).context("cannot read nextest's report; no tests ran")?)?);
    }
    let asked: BTreeSet<String> = fs::read_to_string(&log)?.lines().map(str::to_owned).collect();
    let unlisted: Vec<_> = asked.difference(&needing).collect();
    unlisted.iter().for_each(|test| eprintln!("error: {test} needs KVM: add it to {LIST}"));
    let stale = stale(&needing, &asked, &outcomes);
    stale.iter().for_each(|test| eprintln!("error: {test} does not need KVM: remove it from {LIST}"));
    let are_skips_allowed = report::close(&root, outcomes, env::var("CI").is_ok_and(|value| value == "true"))?;
    Ok(has_passed && are_skips_allowed && unlisted.is_empty() && stale.is_empty())
}

/// Returns the listed tests that passed without calling `needs_kvm`. A test that failed, skipped or belongs to another profile
/// may not have reached that call.
fn stale<'a>(listed: &'a BTreeSet<String>, asked: &'a BTreeSet<String>, outcomes: &[Outcome]) -> Vec<&'a String> {
    listed.difference(asked).filter(|test| outcomes.iter().any(|outcome| outcome.is_pass_of(test))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_that_ran_to_its_end_can_be_stale() {
        let junit = r#"<testsuite>
            <testcase classname="a" name="asks" time="1"/>
            <testcase classname="a" name="stale" time="1"/>
            <testcase classname="a" name="fails" time="1"><failure/></testcase>
            <testcase classname="a" name="skips" time="1"><system-out>SKIPPED: needs root</system-out></testcase>
        </testsuite>"#;
        let listed = ["a asks", "a stale", "a fails", "a skips", "a only_in_the_soak"].map(str::to_owned).into();
        assert_eq!(stale(&listed, &["a asks".to_owned()].into(), &report::parse(junit).unwrap()), ["a stale"]);
    }

    #[test]
    fn a_line_covers_a_test_a_module_or_a_binary() {
        let needs = Need::parse("# why\nfarfork::node real::\nfarfork::node api::one\nfarfork-vm::it\n");
        let covered = |suite: &str, case: &str| needs.iter().any(|need| need.covers(&Test::of(suite, case)));
        assert!(
            covered("farfork::node", "real::any") && covered("farfork::node", "api::one") && covered("farfork-vm::it", "a")
        );
        assert!(!covered("farfork::node", "api::one_more") && !covered("farfork-pages::it", "a"));
        let filters: Vec<String> = needs.iter().map(Need::filter).collect();
        assert_eq!(filters[0], "(binary_id(=farfork::node) and test(/^real::/))");
        assert_eq!(filters[2], "binary_id(=farfork-vm::it)");
    }
}
