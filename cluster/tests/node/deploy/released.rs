//! Data written by the first release (commit 49a0916) survives an upgrade to this build.

use std::time::{SystemTime, UNIX_EPOCH};

use super::lab;
use super::played::{inventory, packages, play};

/// Data directory of a one-node cluster, with its passphrase, a template, a job with results, and two users.
const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/deploy/data-49a0916.tar.zst");
/// A time at which the certificates in `DATA` are valid: 2026-12-20.
const WRITTEN_S: u64 = 1_797_724_800;

#[test]
fn upgrade_from_the_first_release_keeps_all_data() {
    lab::inside("deploy::released::upgrade_from_the_first_release_keeps_all_data", |lab| {
        lab.start(&[("node-1", "bookworm")]);
        let host = lab.host("node-1");
        let state = lab.path().join("node-1/upper/var/lib");
        std::fs::create_dir_all(&state).unwrap();
        lab::run(std::process::Command::new("tar").args(["--zstd", "-xf", DATA, "--directory"]).arg(&state));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let off = i128::from(WRITTEN_S) - i128::from(now);
        host.sh(&format!(
            "install -D -m 600 /var/lib/farfork/ca-passphrase /etc/farfork/ca-passphrase && rm /var/lib/farfork/ca-passphrase
             mkdir -p /etc/systemd/system/farfork.service.d
             printf '[Service]\nEnvironment=FARFORK_TEST_CLOCK_SECONDS={off}\n' >/etc/systemd/system/farfork.service.d/clock.conf"
        ));
        play(lab, &inventory(lab, &packages(lab, 1), &[("node-1", true)]), "site", &[]).assert_ok();

        assert_eq!(host.json("template ls")["templates"][0]["name"], "base");
        let users = host.json("user ls");
        let names: Vec<_> = users["users"].as_array().unwrap().iter().map(|user| user["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["ann", "ops"]);
        let job = &host.json("job ls")["jobs"][0];
        assert_eq!(job["counts"]["succeeded"], 3, "{job}");
        let results = host.sh(&format!("farfork job results {}", job["id"].as_str().unwrap()));
        assert_eq!(results.matches("task ").count(), 3, "{results}");
        assert!(host.sh("farfork audit verify").starts_with("lines 1 to "));
        // The certificate authority that the first release created can still issue join tokens.
        assert!(host.sh("farfork cluster token node-2").starts_with("ffjoin1-"));
    });
}
