//! `cargo xtask test`: runs the tests of a suite that this host can run.

use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};

use crate::background::Background;
use crate::report::{self, Outcome};
use crate::{kvm, nextest};

/// The tests that need tools which Debian does not have, or the sandbox images.
const INTEGRATIONS: &str = "binary_id(farfork-bucket::s3) or binary_id(farfork::node) and \
    test(/^(deploy|schemathesis|builds::docker|cluster::(bucket|dashboard|sdks))::|^cluster::backups::.*bucket/)";
/// The tests that only compute, with no real clock, so that they may run at any speed. None of them needs KVM.
const COMPUTING: &str = "binary_id(farfork-server::simulation) or binary_id(farfork-pages::transfer) or package(farfork-control) \
    or binary_id(farfork-consensus::raft) and test(/^members::/) \
    or binary_id(farfork-x86::corpora) or package(farfork-agent) and test(/^trees::tests::sequences::/) \
    or package(farfork-rootfs) and test(/^tests::sharing::/)";
/// nextest's profile for them.
const COMPUTING_PROFILE: &str = "computing";

/// A selection of tests. None includes those that `.config/nextest.toml` leaves to the soak.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
pub(crate) enum Suite {
    /// The fast tests of `make check`
    Quick,
    /// The tests of `make test`
    Core,
    /// The tests with outside tools, of `make test-integrations`
    Integrations,
    /// Both `core` and `integrations`
    All,
}

impl Suite {
    fn profile(self) -> &'static str {
        if self == Self::Quick { "check" } else { "test" }
    }

    fn includes_core(self) -> bool {
        matches!(self, Self::Core | Self::All)
    }

    /// Returns nextest's filter for the tests that run at normal priority.
    fn filter(self) -> String {
        match self {
            Self::Quick => "all()".to_owned(),
            Self::Core => format!("not ({COMPUTING} or {INTEGRATIONS})"),
            Self::Integrations => INTEGRATIONS.to_owned(),
            Self::All => format!("not ({COMPUTING})"),
        }
    }
}

/// Runs a suite, prints its summary, and returns whether it has passed.
pub(crate) fn run(suite: Suite, with_lint: bool) -> Result<bool> {
    let root = crate::root();
    let needing_kvm = kvm::needing(&root, &nextest::list(&root)?)?;

    let mut outcomes = Vec::new();
    let mut filter = suite.filter();
    if !kvm::is_available() {
        filter = format!("({filter}) and not ({})", kvm::filter(&root)?);
        if suite.includes_core() {
            let reason = "there is no /dev/kvm, or not for this user: load kvm_intel or kvm_amd, and join the group kvm";
            outcomes.extend(needing_kvm.iter().map(|test| Outcome::not_run(test, reason)));
        }
    }

    let mut command = nextest::run(&root, suite.profile())?;
    let kvm_calls = root.join("target/asked-for-kvm");
    fs::write(&kvm_calls, "")?;
    command.args(["-E", &filter]).env("FARFORK_ASKED_FOR_KVM", &kvm_calls);

    let mut reports = vec![nextest::report(&root, suite.profile())];
    if suite.includes_core() {
        reports.push(nextest::report(&root, COMPUTING_PROFILE));
    }
    for earlier in reports.iter().filter(|junit| junit.exists()) {
        fs::remove_file(earlier)?;
    }

    let mut background = Vec::new();
    if suite.includes_core() {
        let mut computing = nextest::run(&root, COMPUTING_PROFILE)?;
        background.push(Background::start(&root, "computing-tests", computing.args(["-E", COMPUTING]))?);
    }
    if with_lint {
        let mut make = Command::new("make");
        background.push(Background::start(&root, "lint", make.args(["--no-print-directory", "lint-builds"]))?);
    }

    // Wait for every command before an error is returned, so that none keeps running.
    let status = command.status().context("cargo nextest run");
    let finished: Vec<Result<bool>> = background.into_iter().map(Background::finish).collect();
    let mut has_passed = status?.success();
    for result in finished {
        has_passed &= result?;
    }

    for junit in reports {
        outcomes.extend(report::parse(&fs::read_to_string(junit).context("cannot read nextest's report; no tests ran")?)?);
    }
    report::write_times(&root, &outcomes)?;
    has_passed &= kvm::check_list(&needing_kvm, &fs::read_to_string(&kvm_calls)?, &outcomes);
    has_passed &= report::close(&root, outcomes, env::var("CI").is_ok_and(|value| value == "true"))?;
    Ok(has_passed)
}
