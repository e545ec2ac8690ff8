//! Checks of GitHub's workflows that actionlint cannot make.

const KVM: &str = include_str!("../../../../.github/workflows/kvm.yml");
const RELEASE: &str = include_str!("../../../../.github/workflows/release.yml");
const CI: &str = include_str!("../../../../.ci/run");

#[test]
fn kvm_workflow_installs_micromamba_and_runs_what_ci_runs() {
    assert!(CI.contains("make test-all") && KVM.contains(r#"["test-all", "bench"]"#));

    let (before_tests, _) = KVM.split_once(r#"make "$TARGET""#).unwrap();
    assert!(before_tests.contains("bin/micromamba"), "the tests get Node.js and their other tools through micromamba");
}

#[test]
fn workflows_use_the_oldest_supported_rust_and_no_retired_runner() {
    let image = concat!("rust:", env!("CARGO_PKG_RUST_VERSION"), "-bookworm");
    for workflow in [KVM, RELEASE] {
        assert_eq!(workflow.matches(image).count(), workflow.matches("rust:").count(), "an image is not {image}");
        assert!(!workflow.contains("ubuntu-22.04"));
    }
}
