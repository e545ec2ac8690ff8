//! The tests that need KVM. They are listed in one file, which is checked both ways: a test that calls
//! `vm::harness::needs_kvm` must be listed, and a listed test must call it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::nextest::Test;
use crate::report::Outcome;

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

/// Returns the names of the tests that need KVM. Fails if a line of the list matches no test.
pub(crate) fn needing(root: &Path, tests: &[Test]) -> Result<BTreeSet<String>> {
    let needs = Need::read(root)?;
    for need in &needs {
        let is_found = tests.iter().any(|test| need.covers(test));
        ensure!(is_found, "{LIST}: no test matches `{} {}`", need.binary, need.name);
    }
    Ok(tests.iter().filter(|test| needs.iter().any(|need| need.covers(test))).map(Test::name).collect())
}

/// Returns nextest's filter for the tests that need KVM.
pub(crate) fn filter(root: &Path) -> Result<String> {
    let filters: Vec<String> = Need::read(root)?.iter().map(Need::filter).collect();
    Ok(filters.join(" or "))
}

/// Compares the list with the tests that called `needs_kvm`, one on each line of `calls`. Returns whether they agree.
pub(crate) fn check_list(listed: &BTreeSet<String>, calls: &str, outcomes: &[Outcome]) -> bool {
    let asked: BTreeSet<String> = calls.lines().map(str::to_owned).collect();
    for test in asked.difference(listed) {
        eprintln!("error: {test} needs KVM: add it to {LIST}");
    }

    let stale = stale(listed, &asked, outcomes);
    for test in &stale {
        eprintln!("error: {test} does not need KVM: remove it from {LIST}");
    }
    asked.is_subset(listed) && stale.is_empty()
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
        assert_eq!(stale(&listed, &["a asks".to_owned()].into(), &crate::report::parse(junit).unwrap()), ["a stale"]);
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
