//! Runs the playbooks in `deploy/ansible` against systemd hosts, with packages of this build.

mod broken;
mod failures;
mod lab;
mod played;
mod released;
mod story;
mod workflows;

use std::process::Command;

use control::state::format::NEWEST;
use lab::{cache, run};
use serde_json::json;

use crate::support::CliOutput;

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");

#[test]
fn playbooks_pass_ansible_lint() {
    let lint = cache().join("ansible/bin/ansible-lint");
    if !lint.exists() {
        return println!("SKIPPED: there is no ansible-lint: `make setup-deploy` installs it");
    }
    let path = std::env::join_paths([lint.parent().unwrap().to_owned(), "/usr/bin".into(), "/bin".into()]).unwrap();
    run(Command::new(lint)
        .args(["--offline", "--profile", "production", "."])
        .current_dir(format!("{DEPLOY}/ansible"))
        .env("PATH", path));
}

#[test]
fn chart_records_the_programs_log_format() {
    let chart = std::fs::read_to_string(format!("{DEPLOY}/helm/farfork/Chart.yaml")).unwrap();
    let annotation = format!("farfork-log-format: \"{NEWEST}\"");
    assert!(chart.lines().any(|line| line.trim() == annotation), "Chart.yaml needs the annotation {annotation}");
}

/// Runs a check script from `deploy`. The script exits with 77 if a third-party tool is missing.
fn check(script: &str) {
    let said = CliOutput::of(Command::new(format!("{DEPLOY}/{script}")).output().unwrap());
    println!("{}", said.out);
    assert!(said.code == Some(0) || said.code == Some(77) && said.out.contains("SKIPPED"), "{said:?}");
}

#[test]
fn terraform_modules_pass_their_tests() {
    check("terraform/test.sh");
}

#[test]
fn alert_rules_pass_their_tests() {
    check("monitoring/check.sh");
}

#[test]
fn python_client_works_on_the_oldest_supported_python() {
    check("package/test-python.sh");
}

#[test]
fn region_from_terraform_yields_to_the_buckets_variables() {
    let ansible = cache().join("ansible/bin/ansible");
    if !ansible.exists() {
        return println!("SKIPPED: there is no Ansible: `make setup-deploy` installs it");
    }

    let cases = [
        (json!({ "AWS_ACCESS_KEY_ID": "a" }), json!({ "AWS_ACCESS_KEY_ID": "a", "AWS_REGION": "eu-central-1" })),
        (json!({ "AWS_DEFAULT_REGION": "a" }), json!({ "AWS_DEFAULT_REGION": "a" })),
        (json!({ "AWS_ENDPOINT_URL": "a" }), json!({ "AWS_ENDPOINT_URL": "a" })),
    ];
    for (variables, expected) in cases {
        let settings = json!({ "farfork_store_bucket_region": "eu-central-1", "farfork_store_bucket_env": variables, "expected": expected });
        run(Command::new(&ansible)
            .args(["localhost", "-m", "assert", "-a", "that='farfork_bucket_variables == expected'"])
            .args(["-e", &format!("@{DEPLOY}/ansible/roles/farfork/vars/main.yml"), "-e", &settings.to_string()]));
    }
}
