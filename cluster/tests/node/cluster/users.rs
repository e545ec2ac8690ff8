//! Users over HTTPS: authentication, permission levels and tenant isolation.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;

use serde_json::Value;
use tempfile::TempDir;

use super::stage::Cluster;
use crate::support::{CliOutput, PROGRAM};

pub(crate) const HTTPS: [&str; 2] = ["--https", "0.0.0.0:0"];

/// A user on a host, with a separate configuration file.
pub(crate) struct User<'a> {
    cluster: &'a Cluster,
    host: usize,
    home: TempDir,
}

impl<'a> User<'a> {
    pub(crate) fn on(cluster: &'a Cluster, host: usize) -> Self {
        Self { cluster, host, home: tempfile::tempdir().unwrap() }
    }

    pub(super) fn command(&self, arguments: &[&str]) -> std::process::Command {
        let mut command = self.cluster.program(self.host, PROGRAM);
        command.env_remove("FARFORK_SOCKET").env("FARFORK_CONFIG", self.home.path().join("config.toml")).args(arguments);
        command
    }

    pub(super) fn cli(&self, arguments: &[&str]) -> CliOutput {
        CliOutput::of(self.command(arguments).stdin(std::process::Stdio::null()).output().unwrap())
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let said = self.cli(&[arguments, &["--output", "json"]].concat());
        assert_eq!(said.code, Some(0), "{arguments:?}: {said:?}");
        serde_json::from_str(&said.out).unwrap()
    }

    /// Runs a command that must fail and returns its error code.
    pub(super) fn refused(&self, arguments: &[&str]) -> String {
        let said = self.cli(&[arguments, &["--output", "json"]].concat());
        assert!(matches!(said.code, Some(3 | 4)), "{arguments:?}: {said:?}");
        said.error_code()
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.home.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Adds a context from the output of `user add`.
    pub(crate) fn context(&self, name: &str, of: &Value, port: u16) -> CliOutput {
        let token = self.file("token", of["token"].as_str().unwrap());
        let url = format!("https://{}:{port}", self.cluster.host_address(self.host));
        let authority = of["authority"].as_str().unwrap();
        let token = token.to_str().unwrap();
        self.cli(&["context", "add", name, "--url", &url, "--authority", authority, "--token-file", token])
    }
}

/// Reads a node's HTTPS port from its log.
pub(crate) fn port(cluster: &Cluster, host: usize) -> u16 {
    let log = cluster.node(host).log();
    let line = log.lines().find(|line| line.contains("listening for users")).unwrap_or_else(|| panic!("{log}"));
    line.rsplit(':').next().unwrap().trim().parse().unwrap()
}

fn two_nodes(name: &str) -> Cluster {
    let mut cluster = Cluster::new(name, 2, 1);
    for host in 0..2 {
        cluster.crash(host);
        cluster.start_with(host, &HTTPS);
    }
    cluster.wait_for_nodes(2, 1);
    cluster
}

fn machine(forked: &Value) -> &str {
    forked["children"][0]["id"].as_str().unwrap()
}

#[test]
fn jobs_are_scoped_to_tenants_and_work_over_https() {
    let mut cluster = Cluster::with_fakes("users-j", 2, 1);
    for host in 0..2 {
        cluster.crash(host);
        cluster.start_with(host, &HTTPS);
    }
    cluster.wait_for_nodes(2, 1);
    cluster.template(0, "warm");
    let node = cluster.node(0);
    let added = |arguments: &[&str]| node.json(&[&["user", "add"], arguments].concat());
    let (ann, ben, eve) = (User::on(&cluster, 1), User::on(&cluster, 1), User::on(&cluster, 1));
    ann.context("c", &added(&["ann", "--level", "submit", "--tenant", "default"]), port(&cluster, 1));
    ben.context("c", &added(&["ben", "--level", "read", "--tenant", "default"]), port(&cluster, 1));
    eve.context("c", &added(&["eve", "--level", "submit", "--tenant", "team-7"]), port(&cluster, 1));
    let run = ann.cli(&["run", "warm", "-n", "20", "--name", "hers", "--", "echo", "{index}"]);
    assert_eq!(run.code, Some(0), "{run:?}");
    let mut said: Vec<String> = run
        .out
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap()["stdout"].as_str().unwrap().trim().to_owned())
        .collect();
    said.sort_by_key(|text| text.parse::<u32>().unwrap());
    assert_eq!(said, (0..20).map(|task| task.to_string()).collect::<Vec<_>>());
    assert!(run.err.contains("20 succeeded, 0 failed"), "{run:?}");
    let failed = ann.cli(&["run", "warm", "--input", "0", "--input", "3", "--", "exit", "{input}"]);
    assert_eq!(failed.code, Some(5), "{failed:?}");
    let jobs = ben.json(&["job", "ls"]);
    let id = jobs["jobs"][0]["id"].as_str().unwrap();
    assert_eq!((&jobs["jobs"][0]["name"], &jobs["jobs"][0]["submitted_by"]), (&"hers".into(), &"user ann".into()));
    assert_eq!(ben.cli(&["job", "logs", id, "7"]).out, "7\n");
    assert_eq!(ben.json(&["explain", id, "7"])["state"], "ended");
    assert_eq!(
        (ben.refused(&["job", "cancel", id]), ben.refused(&["job", "rm", id])),
        ("FORBIDDEN".into(), "FORBIDDEN".into())
    );
    // Another tenant's job is indistinguishable from a job that does not exist.
    let unknown_id = "00000000-0000-7000-8000-000000000001";
    for subcommand in
        [&["job", "show"][..], &["job", "cancel"], &["job", "rm"], &["job", "results"], &["job", "wait"], &["job", "attach"]]
    {
        let [theirs, none] = [id, unknown_id].map(|id| {
            let said = eve.cli(&[subcommand, &[id, "--output", "json"]].concat());
            assert_ne!(said.code, Some(0), "{subcommand:?}: {said:?}");
            (said.code, said.err.replace(id, "ID"))
        });
        assert_eq!(theirs, none, "{subcommand:?}");
    }
    assert_eq!(eve.json(&["job", "ls"])["jobs"].as_array().unwrap().len(), 0);
    assert_eq!(eve.refused(&["run", "default/warm", "-n", "1", "--eval", "1"]), "UNKNOWN_TEMPLATE");
    assert_eq!(ann.cli(&["job", "rm", id]).code, Some(0));
    assert_eq!(ben.json(&["job", "ls"])["jobs"].as_array().unwrap().len(), 1);
}

#[test]
fn users_are_limited_by_tenant_and_level() {
    let cluster = two_nodes("users");
    let node = cluster.node(0);
    let added = |arguments: &[&str]| node.json(&[&["user", "add"], arguments].concat());
    let (ann, ben, root) = (User::on(&cluster, 0), User::on(&cluster, 0), User::on(&cluster, 1));
    ann.context("c", &added(&["ann", "--level", "submit", "--tenant", "team-7"]), port(&cluster, 0));
    ben.context("c", &added(&["ben", "--level", "read", "--tenant", "team-7"]), port(&cluster, 0));
    root.context("c", &added(&["root", "--level", "admin", "--all-tenants"]), port(&cluster, 1));
    assert_eq!(
        (ann.json(&["whoami"])["who"].clone(), ann.json(&["whoami"])["tenant"].clone()),
        ("user ann".into(), "team-7".into())
    );

    // Fork one machine as Ann and one through the local socket. Users see only their tenant's machines; an admin of all tenants
    // sees both, from any node.
    let hers = ann.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    let hosts = node.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
    let (her_machine, hosts_machine) = (machine(&hers), machine(&hosts));
    let listed = |user: &User<'_>| user.json(&["ls"])["machines"].as_array().unwrap().len();
    assert_eq!((listed(&ann), listed(&ben), listed(&root)), (1, 1, 2));
    assert_eq!(ben.json(&["show", her_machine])["machine"]["tenant"], "team-7");
    // Another tenant's machine is indistinguishable from a machine that does not exist.
    let unknown_id = "00000000-0000-7000-8000-000000000001";
    for subcommand in [&["show"][..], &["kill"], &["branch"], &["logs"], &["exec"]] {
        let end = if subcommand == ["exec"] { &["--", "true"][..] } else { &[] };
        let [theirs, none] = [hosts_machine, unknown_id].map(|id| {
            let said = ann.cli(&[subcommand, &[id, "--output", "json"], end].concat());
            assert_ne!(said.code, Some(0), "{subcommand:?}: {said:?}");
            (said.code, said.err.replace(id, "ID"))
        });
        assert_eq!(theirs, none, "{subcommand:?}");
    }
    let hosts_image = hosts["image"]["id"].as_str().unwrap();
    assert_eq!(ann.refused(&["fork", hosts_image]), "UNKNOWN_ID");
    assert_eq!(ann.json(&["image", "ls"])["images"].as_array().unwrap().len(), 1);
    // Each user is limited by their permission level.
    assert_eq!(ben.refused(&["fork", "--guest", "probe"]), "FORBIDDEN");
    assert_eq!(ben.refused(&["kill", her_machine]), "FORBIDDEN");
    assert_eq!(ann.refused(&["image", "save", hers["image"]["id"].as_str().unwrap(), "warm"]), "FORBIDDEN");
    assert_eq!(ann.refused(&["fork", "--guest", "probe", "--tenant", "default"]), "FORBIDDEN");
    assert_eq!(ann.refused(&["fork", her_machine, "--on", &cluster.address(1)]), "FORBIDDEN");
    for subcommand in
        [&["node", "ls"][..], &["user", "ls"], &["cluster", "token", "x"], &["node", "drain", "node-1"], &["trust", "ls"]]
    {
        assert_eq!(ann.refused(subcommand), "FORBIDDEN", "{subcommand:?}");
    }
    assert_eq!(root.cli(&["--context", "c", "ls"]).code, Some(0), "an explicit context works");
    assert_eq!(root.refused(&["trust", "ls"]), "FORBIDDEN", "only local callers may manage trust");
    assert_eq!(root.json(&["user", "ls"])["users"].as_array().unwrap().len(), 3);
    // Ann's `kill --all` kills only the machines of her own tenant.
    assert_eq!(ann.json(&["kill", "--all"])["killed"].as_array().unwrap().len(), 1);
    assert_eq!((listed(&ann), listed(&root)), (0, 1));
    // Removing a user takes effect immediately.
    node.json(&["user", "rm", "ann"]);
    assert_eq!(ann.refused(&["whoami"]), "UNAUTHORIZED");
}

#[test]
fn machines_and_templates_keep_their_tenant_on_every_node() {
    let mut cluster = two_nodes("tenants");
    let lead = {
        let node = cluster.node(0);
        let lead = node.json(&["user", "add", "lead", "--level", "admin", "--tenant", "team-7"]);
        // Two tenants use the same template name.
        cluster.template(0, "warm");
        lead
    };
    {
        let (here, there) = (User::on(&cluster, 0), User::on(&cluster, 1));
        here.context("c", &lead, port(&cluster, 0));
        there.context("c", &lead, port(&cluster, 1));
        assert_eq!(there.refused(&["fork", "warm"]), "UNKNOWN_TEMPLATE");
        assert_eq!(there.refused(&["fork", "default/warm"]), "UNKNOWN_TEMPLATE");
        let forked = here.json(&["fork", "--guest", "probe", "--ram", "16MiB"]);
        let image = forked["image"]["id"].as_str().unwrap();
        here.json(&["image", "save", image, "warm"]);
        let names = |user: &User<'_>| user.json(&["template", "ls"])["templates"].to_string();
        assert!(names(&here).contains("team-7/warm") && !names(&here).contains("\"warm\""), "{}", names(&here));
        // Go through the other node, which has neither the machine nor the template.
        assert_eq!(there.json(&["show", machine(&forked)])["machine"]["tenant"], "team-7");
        let forks = there.json(&["fork", "warm", "-n", "3"]);
        assert_eq!(forks["image"]["tenant"], "team-7");
        assert_eq!(there.json(&["explain", "warm"])["image"], forks["image"]["digest"]);
        there.json(&["kill", machine(&forked)]);
        let said = cluster.node(0).json(&["audit", "ls"])["lines"].to_string();
        assert!(said.contains("user lead through node"), "{said}");
        there.json(&["kill", "--all"]);
    }
    // After a restart each template still belongs to its tenant.
    cluster.crash(0);
    cluster.start_with(0, &HTTPS);
    cluster.wait_for_nodes(2, 1);
    let user = User::on(&cluster, 0);
    user.context("c", &lead, port(&cluster, 0));
    crate::support::eventually("the templates are reloaded", || {
        user.cli(&["fork", "warm"]).code == Some(0) && cluster.node(0).cli(&["fork", "warm"]).code == Some(0)
    });
    assert_eq!(user.json(&["fork", "warm"])["image"]["tenant"], "team-7");
    assert_eq!(cluster.node(0).json(&["fork", "warm"])["image"]["tenant"], "default");
    user.json(&["template", "rm", "warm"]);
    assert_eq!(cluster.node(0).json(&["fork", "warm"])["image"]["tenant"], "default");
}

#[test]
fn submit_level_can_run_bench_and_remove_fork_images_but_not_templates() {
    let mut cluster = Cluster::unstarted_with_fakes("users-b", 2);
    cluster.node_args.extend(HTTPS.map(str::to_owned));
    cluster.init(0);
    cluster.add_node(1, false);
    cluster.wait_for_nodes(2, 1);
    cluster.template(0, "warm");
    let added = |level: &str, tenant: &str| {
        cluster.node(0).json(&["user", "add", &format!("{level}-{tenant}"), "--level", level, "--tenant", tenant])
    };
    let (ann, ben, eve) = (User::on(&cluster, 0), User::on(&cluster, 0), User::on(&cluster, 0));
    ann.context("c", &added("submit", "default"), port(&cluster, 0));
    ben.context("c", &added("read", "default"), port(&cluster, 0));
    eve.context("c", &added("submit", "team-7"), port(&cluster, 0));
    let images = |host: usize| crate::support::ids(&cluster.node(host).json(&["image", "ls"])["images"]);
    let before = (images(0), images(1));
    let measured = eve.json(&["bench", "--quick", "--on", "node-1"]);
    let names = measured["figures"].as_array().unwrap().iter().map(|figure| figure["name"].as_str().unwrap());
    assert!(names.clone().any(|name| name == "first-fork") && names.clone().any(|name| name == "fan-out"), "{measured}");
    assert_eq!((images(0), images(1), cluster.node(0).machines().len()), (before.0.clone(), before.1, 0));
    assert_eq!(ben.refused(&["bench", "--quick"]), "FORBIDDEN");
    // Ann may not remove the template's image or file. She may remove the image that her own fork created, and users of other
    // tenants cannot see that image.
    assert_eq!(ann.refused(&["image", "rm", &before.0[0]]), "FORBIDDEN");
    assert_eq!(ann.refused(&["image", "rm", "warm"]), "FORBIDDEN");
    let forked = ann.json(&["fork", "--guest", "probe", "--on", "node-1"]);
    let (id, digest) = (forked["image"]["id"].as_str().unwrap(), forked["image"]["digest"].as_str().unwrap());
    assert_eq!(eve.refused(&["image", "rm", id]), "UNKNOWN_IMAGE");
    assert_eq!(eve.refused(&["image", "rm", digest, "--on", "node-1"]), "UNKNOWN_IMAGE");
    assert_eq!(ben.refused(&["image", "rm", id]), "FORBIDDEN");
    ann.json(&["image", "rm", digest, "--on", "node-1"]);
    assert_eq!((images(0).len(), images(1).len()), (before.0.len() + 1, 0));
    ann.json(&["image", "rm", id]);
    assert_eq!(images(0), before.0);
    assert_eq!(ann.json(&["ls"])["machines"].as_array().unwrap().len(), 1, "the machine keeps running");
}

#[test]
fn unknown_callers_are_rejected() {
    let cluster = two_nodes("strangers");
    let node = cluster.node(0);
    let added = node.json(&["user", "add", "ann", "--level", "submit"]);
    let port = port(&cluster, 0);
    let user = User::on(&cluster, 0);
    // Connecting fails with a wrong token, a wrong CA, or a port with no node behind it.
    let wrong = |key: &str, value: &str| {
        let mut answer = added.clone();
        answer[key] = value.into();
        answer
    };
    assert_eq!(user.context("token", &wrong("token", &format!("ffuser_{}", "0".repeat(64))), port).code, Some(0));
    assert_eq!(user.refused(&["ls"]), "UNAUTHORIZED");
    user.context("authority", &wrong("authority", &"7".repeat(64)), port);
    let said = user.cli(&["ls"]);
    assert!(said.code == Some(3) && said.err.contains("authority"), "{said:?}");
    user.context("nobody", &added, 1);
    assert_eq!((user.cli(&["ls"]).code, &*user.refused(&["ls"])), (Some(3), "NO_NODE"));
    user.context("good", &added, port);
    assert_eq!(user.json(&["whoami"])["who"], "user ann");
    assert_eq!(user.cli(&["--context", "token", "ls"]).code, Some(4));
    assert_eq!(user.cli(&["context", "use", "none"]).code, Some(2));
    // Users are identified by key, so another certificate with the same name is rejected.
    let [own, other] = [(); 2].map(|()| {
        let id = types::NodeId::from_uuid(uuid::Uuid::now_v7());
        identity::Identity::generate(id, identity::Role::Learner).unwrap()
    });
    let pem = user.file("ci.pem", own.certificate_pem());
    node.json(&["user", "add", "ci", "--level", "read", "--certificate", pem.to_str().unwrap()]);
    for (name, identity) in [("ci", &own), ("other", &other)] {
        let certificate = user.file(&format!("{name}.pem"), identity.certificate_pem());
        let key = user.file(&format!("{name}.key"), identity.key_pem());
        let url = format!("https://{}:{port}", cluster.host_address(0));
        let authority = added["authority"].as_str().unwrap();
        let (certificate, key) = (certificate.to_str().unwrap(), key.to_str().unwrap());
        let said = user.cli(&[
            "context",
            "add",
            name,
            "--url",
            &url,
            "--authority",
            authority,
            "--certificate",
            certificate,
            "--key",
            key,
        ]);
        assert_eq!(said.code, Some(0), "{said:?}");
    }
    assert_eq!(user.json(&["--context", "ci", "whoami"])["who"], "user ci");
    assert_eq!(user.refused(&["--context", "other", "whoami"]), "UNAUTHORIZED");
    // Add a user whose access expires after one second.
    let brief = node.json(&["user", "add", "brief", "--level", "read", "--for", "1s"]);
    user.context("brief", &brief, port);
    crate::support::eventually("the user has expired", || user.cli(&["--context", "brief", "whoami"]).code == Some(4));
    // Plaintext and silent connections are closed and do not block other clients.
    let address = (cluster.host_address(0), port);
    let mut rude = run_on(&cluster, address);
    rude.write_all(b"GET /v1/machines HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    let _ = rude.read_to_end(&mut answer);
    assert!(!answer.starts_with(b"HTTP"), "{answer:?}");
    let silent: Vec<TcpStream> = (0..50).map(|_| run_on(&cluster, address)).collect();
    assert_eq!(user.json(&["--context", "good", "whoami"])["who"], "user ann");
    drop(silent);
    // A request is audited even if the client disconnects before the response, whatever the outcome.
    let forks = || node.json(&["audit", "ls", "-n", "1000"])["lines"].to_string().matches("/v1/forks").count();
    let before = forks();
    let body = r#"{"from":{"guest":"probe"},"count":3}"#;
    let whole = format!("POST /v1/forks HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    // Retry: if the node sees the disconnect before it starts the request, it drops the request without auditing it.
    crate::support::eventually("the request is audited", || {
        std::os::unix::net::UnixStream::connect(&node.socket).unwrap().write_all(whole.as_bytes()).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(500));
        forks() > before
    });
    // Rejected callers are audited, and tampering with the audit log is detected.
    let lines = node.json(&["audit", "ls", "-n", "1000"])["lines"].clone();
    assert!(lines.to_string().contains("a stranger"), "{lines}");
    assert!(!lines.to_string().contains("ffuser_"), "tokens are not logged");
    let data = node.path().join("data");
    let verified = node.cli(&["audit", "verify", "--data", data.to_str().unwrap()]);
    assert_eq!(verified.code, Some(0), "{verified:?}");
    let log = data.join("audit.jsonl");
    let text = std::fs::read_to_string(&log).unwrap();
    std::fs::write(&log, text.replacen("a stranger", "uid 0", 1)).unwrap();
    let verified = node.cli(&["audit", "verify", "--data", data.to_str().unwrap(), "--output", "json"]);
    assert_eq!((verified.code, &*verified.error_code()), (Some(4), "AUDIT"), "{verified:?}");
}

fn run_on(cluster: &Cluster, address: (std::net::IpAddr, u16)) -> TcpStream {
    cluster.run_on(0, move || TcpStream::connect(address).unwrap())
}

#[test]
fn renewed_certificate_is_served_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let [certificate, key] = ["https.pem", "https.key"].map(|name| directory.path().join(name));
    let in_short = |pem: &str| pem.split_whitespace().collect::<String>();
    let renew = || {
        let id = types::NodeId::from_uuid(uuid::Uuid::now_v7());
        let identity = identity::Identity::generate(id, identity::Role::Learner).unwrap();
        std::fs::write(&certificate, identity.certificate_pem()).unwrap();
        std::fs::write(&key, identity.key_pem()).unwrap();
        in_short(identity.certificate_pem())
    };
    let first = renew();
    let mut cluster = Cluster::unstarted_with_fakes("renewed", 1);
    let files = [("--https-certificate", &certificate), ("--https-key", &key)];
    cluster.node_args.extend(HTTPS.map(str::to_owned));
    cluster.node_args.extend(files.iter().flat_map(|(flag, file)| [(*flag).to_owned(), file.display().to_string()]));
    cluster.init(0);
    let address = format!("({:?}, {})", cluster.host_address(0).to_string(), port(&cluster, 0));
    let shown = || {
        let program = format!("import ssl; print(ssl.get_server_certificate({address}))");
        let said = cluster.program(0, "python3").args(["-c", &program]).output().unwrap();
        assert!(said.status.success(), "{said:?}");
        in_short(&String::from_utf8(said.stdout).unwrap())
    };
    assert_eq!(shown(), first);
    let hint = cluster.node(0).cli(&["user", "add", "ann", "--level", "read"]).err;
    assert!(hint.contains("--ca PATH") && !hint.contains("--authority"), "{hint}");
    std::fs::write(&key, "half of a").unwrap();
    cluster.signal(0, rustix::process::Signal::HUP);
    crate::support::eventually("the node logs the failed reload", || cluster.node(0).log().contains("keeping the old one"));
    assert_eq!(shown(), first);
    let second = renew();
    cluster.signal(0, rustix::process::Signal::HUP);
    crate::support::eventually("the new certificate is served", || shown() == second);
}
