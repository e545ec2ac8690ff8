//! The trust store: adding, persisting and removing the certificates of other nodes.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use identity::{Fingerprint, Identity, Role, Trust};
use node::DataDirectory;
use node::trust::{TrustError, TrustStore};
use serde_json::{Value, json};
use types::{NodeId, Tenant};
use uuid::Uuid;

use crate::support::{CliOutput, Node};

struct Certificate {
    node: NodeId,
    fingerprint: Fingerprint,
    pem: String,
}

fn of_node(number: u128, seconds: u64) -> Certificate {
    let node = NodeId::from_uuid(Uuid::from_u128(number));
    let until = SystemTime::now() + Duration::from_secs(seconds);
    let identity = Identity::generate_valid(node, Role::Learner, SystemTime::UNIX_EPOCH, until).unwrap();
    Certificate { node, fingerprint: identity.certificate().peer().fingerprint, pem: identity.certificate_pem().to_owned() }
}

/// Returns the certificates that connections accept.
fn accepted(connections: &Trust) -> BTreeSet<Fingerprint> {
    connections.peers().iter().map(|trusted| trusted.peer.fingerprint).collect()
}

fn tenants(names: &[&str]) -> BTreeSet<Tenant> {
    names.iter().map(|name| name.parse().unwrap()).collect()
}

fn open(path: &Path, connections: &Trust) -> Result<TrustStore, TrustError> {
    let data = DataDirectory::open(path).unwrap();
    let own = Identity::generate(NodeId::from_uuid(data.node()), Role::Learner).unwrap();
    TrustStore::open(data.trust(), &own, connections.clone(), drop)
}

#[test]
fn trust_applies_at_once_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let connections = Trust::new();
    let trust = open(directory.path(), &connections).unwrap();
    let (b, c) = (of_node(0xB, 3_600), of_node(0xC, 3_600));
    trust.add(&b.pem, tenants(&["default", "team-7"])).unwrap();
    trust.add(&c.pem, tenants(&["default"])).unwrap();
    assert_eq!(accepted(&connections), BTreeSet::from([b.fingerprint, c.fingerprint]));
    assert!(trust.allows(b.node, &"team-7".parse().unwrap()) && !trust.allows(c.node, &"team-7".parse().unwrap()));
    let file = directory.path().join(format!("trust/{}.pem", b.node));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), format!("farfork-tenants: default,team-7\n{}", b.pem));

    // A different certificate with the same node ID cannot replace the trusted one.
    let newer = of_node(0xB, 7_200);
    let error = trust.add(&newer.pem, tenants(&["default"])).unwrap_err();
    assert_eq!(error.code().as_str(), "OTHER_CERTIFICATE");
    assert_eq!(accepted(&connections), BTreeSet::from([b.fingerprint, c.fingerprint]));
    // Adding a trusted certificate again replaces its list of tenants. Text around the first PEM block is ignored.
    trust.add(&format!("of node B\n{}{}", b.pem, c.pem), tenants(&["team-8"])).unwrap();
    assert!(!trust.allows(b.node, &"team-7".parse().unwrap()) && trust.allows(b.node, &"team-8".parse().unwrap()));
    trust.remove(&b.node.to_string()).unwrap();
    trust.add(&newer.pem, tenants(&["team-8"])).unwrap();
    trust.remove(&c.node.to_string()).unwrap();
    assert_eq!(accepted(&connections), BTreeSet::from([newer.fingerprint]));
    let listed = trust.list();
    drop(trust);

    let connections = Trust::new();
    let again = open(directory.path(), &connections).unwrap();
    assert_eq!(again.list(), listed);
    assert_eq!(accepted(&connections), BTreeSet::from([newer.fingerprint]));
    assert_eq!(std::fs::read_dir(directory.path().join("trust")).unwrap().count(), 1, "nothing else is left");
}

#[test]
fn invalid_trust_changes_have_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let connections = Trust::new();
    let trust = open(directory.path(), &connections).unwrap();
    let good = of_node(0xB, 3_600).pem;
    let long = format!("{}{good}", " ".repeat(TrustStore::PEM_BYTES_MAX));
    let many: BTreeSet<Tenant> = (0..=TrustStore::TENANTS_MAX).map(|number| format!("t{number}").parse().unwrap()).collect();
    let one = || tenants(&["default"]);
    let cases = [
        (trust.add("", one()), "BAD_CERTIFICATE"),
        (trust.add(&good[..good.len() - 2], one()), "BAD_CERTIFICATE"),
        (trust.add(&long, one()), "BAD_CERTIFICATE"),
        (trust.add(&trust.own().pem, one()), "BAD_CERTIFICATE"),
        (trust.add(&of_node(0xC, 0).pem, one()), "BAD_CERTIFICATE"),
        (trust.add(&good, tenants(&[])), "BAD_TENANT"),
        (trust.add(&good, many), "BAD_TENANT"),
        (trust.remove("0000"), "UNKNOWN_NODE"),
        (trust.remove("../x"), "BAD_ID"),
    ];
    for (outcome, code) in cases {
        let error = outcome.unwrap_err();
        assert_eq!(error.code().as_str(), code, "{error}");
        assert!(!error.remedy().is_empty(), "{error}");
    }
    assert!(trust.list().is_empty() && accepted(&connections).is_empty());
    assert_eq!(std::fs::read_dir(directory.path().join("trust")).unwrap().count(), 0);
}

#[test]
fn certificate_is_accepted_however_it_was_saved() {
    let directory = tempfile::tempdir().unwrap();
    let trust = open(directory.path(), &Trust::new()).unwrap();
    let pem = of_node(0xB, 3_600).pem;
    for text in [pem.trim_end().to_owned(), pem.replace('\n', "\r\n"), pem.replace('\n', " \n  "), format!("\u{feff}{pem}")] {
        assert_eq!(trust.add(&text, tenants(&["default"])).unwrap().certificate.pem, pem, "{text:?}");
    }
    let error = trust.add(&pem.replace('\n', " "), tenants(&["default"])).unwrap_err();
    assert!(error.to_string().contains("line breaks are missing"), "{error}");
}

#[test]
fn ambiguous_id_suffix_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let trust = open(directory.path(), &Trust::new()).unwrap();
    for number in [0x1_5555, 0x2_5555] {
        trust.add(&of_node(number, 3_600).pem, tenants(&["default"])).unwrap();
    }
    assert!(matches!(trust.remove("5555"), Err(TrustError::Ambiguous { count: 2, .. })));
    assert_eq!(trust.remove("15555").unwrap().certificate.peer().node, NodeId::from_uuid(Uuid::from_u128(0x1_5555)));
}

#[test]
fn corrupt_file_is_named_and_no_certificate_is_accepted() {
    let good = of_node(0xB, 3_600);
    let name = format!("{}.pem", good.node);
    let other = format!("{}.pem", NodeId::from_uuid(Uuid::from_u128(0xC)));
    let whole = format!("farfork-tenants: default\n{}", good.pem);
    let cases: &[(&str, &[u8])] = &[
        (&name, b""),
        (&name, good.pem.as_bytes()),
        (&name, &whole.as_bytes()[..whole.len() - 2]),
        (&name, b"farfork-tenants: \n"),
        (&name, b"\xff\xfe"),
        (&name, &vec![b' '; 1 << 20]),
        (&other, whole.as_bytes()),
    ];
    for (file, bytes) in cases {
        let directory = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(directory.path()).unwrap());
        std::fs::write(directory.path().join("trust").join(file), bytes).unwrap();
        let connections = Trust::new();
        let error = open(directory.path(), &connections).err().unwrap();
        assert!(error.to_string().contains(file) && error.code().as_str() == "STORE", "{error}");
        assert!(accepted(&connections).is_empty());
    }
    // When the trust store is opened, a leftover `.new` file is ignored, and a symlink is an error instead of being followed.
    let directory = tempfile::tempdir().unwrap();
    drop(DataDirectory::open(directory.path()).unwrap());
    let elsewhere = directory.path().join("elsewhere");
    std::fs::write(&elsewhere, &whole).unwrap();
    std::fs::write(directory.path().join("trust").join(format!("{other}.new")), b"half").unwrap();
    assert!(open(directory.path(), &Trust::new()).unwrap().list().is_empty());
    symlink(&elsewhere, directory.path().join("trust").join(&name)).unwrap();
    assert!(matches!(open(directory.path(), &Trust::new()), Err(TrustError::Io { .. })));
}

#[test]
fn the_command_line_exchanges_certificates() {
    let (a, b) = (Node::start(""), Node::start(""));
    let shown = a.cli(&["trust", "show"]);
    assert!(shown.out.starts_with("-----BEGIN CERTIFICATE-----\n") && shown.err.contains("valid for"), "{shown:?}");
    let own = a.json(&["trust", "show"]);
    assert_eq!(own["pem"].as_str(), Some(shown.out.as_str()));
    let file = a.path().join("a.pem");
    std::fs::write(&file, &shown.out).unwrap();
    let added = b.json(&["trust", "add", file.to_str().unwrap(), "--tenant", "team-7", "--tenant", "default"]);
    assert_eq!(added["tenants"], json!(["default", "team-7"]));
    assert_eq!(b.json(&["trust", "ls"])["nodes"], json!([added]));
    let id = own["node"].as_str().unwrap();
    assert!(b.cli(&["trust", "ls"]).out.contains(id));
    let themselves = a.cli(&["trust", "add", file.to_str().unwrap(), "--output", "json"]);
    assert_eq!((themselves.code, themselves.error_code().as_str()), (Some(2), "BAD_CERTIFICATE"));
    let refused = b.cli(&["trust", "rm", "0000", "--output", "json"]);
    assert_eq!((refused.code, refused.error_code().as_str()), (Some(4), "UNKNOWN_NODE"));
    assert_eq!(b.cli(&["trust", "rm", &id[28..]]).out, format!("{id}\n"));
    assert_eq!(b.json(&["trust", "ls"]), json!({"nodes": []}));

    let piped = add_from_stdin(&b, shown.out.as_bytes());
    assert_eq!(piped.code, Some(0), "{piped:?}");
    let again = Node::start_in(b.crash(), &["--fake-engine", ""]);
    let kept: Value = again.json(&["trust", "ls"]);
    assert_eq!((&kept["nodes"][0]["certificate"], &kept["nodes"][0]["tenants"]), (&own, &json!(["default"])));
    let endless = add_from_stdin(&again, &vec![b'x'; 1 << 20]);
    assert_eq!(endless.code, Some(2), "{endless:?}");
}

fn add_from_stdin(node: &Node, bytes: &[u8]) -> CliOutput {
    let mut command: Command = node.command(&["trust", "add", "-"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The command may stop reading before the end of the input.
    let _ = child.stdin.take().unwrap().write_all(bytes);
    CliOutput::of(child.wait_with_output().unwrap())
}
