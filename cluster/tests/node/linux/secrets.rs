//! Secrets that nodes add to the requests of guests, with stock curl and Python. A third namespace stands in for the internet.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::disks::only_child;
use super::world::Uplink;
use super::{BASE, Shared, exec, provide, provide_with, sh, stock_debian};
use crate::cluster::stage::Cluster;
use crate::support::Node;

/// The name of the template with a stock Debian.
pub(super) const DEBIAN: &str = "debian";
/// Has a program that records whether the CA is there as soon as it runs in a child.
const EAGER: Shared = Shared {
    name: "eager",
    arguments: &[
        "--rootfs",
        "base",
        "--ram",
        "64MiB",
        "--warm",
        "name=/proc/sys/kernel/hostname; read old <$name; \
        (while read new <$name && test $new = $old; do :; done; test -e /dev/.farfork-ca/variables; echo $? >/tmp/status) >/dev/null 2>&1 &",
    ],
};
const VALUE: &str = "sk-7f3a9c1e5b2d4086";
const CERTIFICATES: &str = "
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
$new -subj /CN=authority -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem
$new -subj /CN=server -CA ca.pem -CAkey ca.key -keyout key.pem -out certificate.pem \
    -addext 'subjectAltName=DNS:*.example.test' -addext basicConstraints=CA:FALSE";
/// Responds with the host and the length of the Authorization header, and logs the header.
const SERVER: &str = r#"
import http.server, ssl, threading
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = 'HTTP/1.1'
    def do_GET(self):
        key = ','.join(self.headers.get_all('Authorization', []))
        print(self.headers['Host'], key, file=open('seen', 'a'))
        body = f"{self.headers['Host']} {len(key)} {len(self.rfile.read(int(self.headers['Content-Length'] or 0)))}".encode()
        self.send_response(200); self.send_header('Content-Length', len(body)); self.end_headers(); self.wfile.write(body)
    do_POST = do_TRACE = do_GET
for port in 80, 443, 8080:
    server = http.server.ThreadingHTTPServer(('', port), Handler)
    if port == 443:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER); tls.load_cert_chain('certificate.pem', 'key.pem')
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
print(flush=True); input()
"#;
const E2B: &str = r#"
from e2b import Sandbox, Secret
assert Secret.create('key', 'first', {'a': 'b'}).version == 1 and Secret.update('key', 'second').metadata == {'a': 'b'}
def rules(value): return {'e2b.example.test': [{'transform': {'headers': {'Authorization': value}}}]}
def get(box): return box.commands.run('curl -s https://e2b.example.test/', user='root', timeout=0).stdout
with Sandbox.create('debian', network={'rules': rules('Bearer ' + Secret.fill('key'))}, timeout=3600) as box:
    assert get(box) == 'e2b.example.test 13 0', get(box)
    assert list(box.get_info().network['rules']) == ['e2b.example.test']
    assert Secret.destroy('key') and not Secret.exists('key') and 'secret key not found' in get(box)
    box.update_network({'rules': rules(Secret.fill('api'))})
    assert 'not for this host' in get(box)
    box.update_network({'rules': rules('literal')})
    assert get(box) == 'e2b.example.test 7 0', get(box)
assert [secret.name for secret in Secret.list().next_items()] == ['api']
"#;

/// Defines `has FILE`, which waits until a file has the CA.
const HAS: &str = r#"set -e; has() { for _ in $(seq 600); do grep -qF -e "$(sed -n 2p $FARFORK_CA_FILE)" "$1" && return; sleep 0.1; done; false; }"#;

pub(super) fn provide_debian(node: &Node) {
    provide_with(node, DEBIAN, &["--rootfs", stock_debian().to_str().unwrap(), "--ram", "256MiB"]);
}

/// `machine` is a fork of [`DEBIAN`] that trusts the CA.
fn authority_is_trusted_but_never_stored(node: &Node, machine: &str) {
    let bundle = "/etc/ssl/certs/ca-certificates.crt";
    let line = sh(node, machine, "sed -n 2p $FARFORK_CA_FILE");
    assert!(!node.cli(&["diff", machine]).out.contains("certificates"));
    // As `update-ca-certificates` replaces it.
    let replace = format!("echo company >{bundle}.new; mv -f {bundle}.new {bundle}");
    let child = only_child(&node.json(&["branch", machine, "--network"]));
    sh(node, &child, &format!("{HAS}; {replace}; has {bundle}"));
    assert!(node.cli(&["diff", &child]).out.contains(bundle));
    sh(node, &child, &format!("{HAS}; has {bundle}"));
    let offline = only_child(&node.json(&["branch", &child]));
    assert_eq!(sh(node, &offline, &format!("cat {bundle}; echo $SSL_CERT_FILE$NODE_EXTRA_CA_CERTS")), "company");

    // An image without a bundle, which then gets one, and has a variable of its own.
    provide(node, BASE);
    let bare = only_child(&node.json(&["fork", BASE.name, "--network", "--on", "node-0"]));
    let own = "echo own >/own.pem; echo NODE_EXTRA_CA_CERTS=/own.pem >/etc/farfork/environment";
    let install = format!("mkdir -p /etc/ssl/certs; {replace}; has {bundle}");
    sh(node, &bare, &format!("{HAS}; has $SSL_CERT_FILE; has $REQUESTS_CA_BUNDLE; {own}; {install}"));
    let first_lines = format!("{HAS}; for file in $SSL_CERT_FILE $NODE_EXTRA_CA_CERTS; do has $file; head -n 1 $file; done");
    assert_eq!(sh(node, &bare, &first_lines), "company\nown");
    let search =
        format!("sync; grep -cF -e '{line}' /own.pem; mkdir /tmp/disk; mount --bind / /tmp/disk; cat /tmp/disk{bundle}");
    assert_eq!(sh(node, &bare, &search), "0\ncompany");
    node.json(&["kill", &child, &offline, &bare]);
}

#[test]
fn real_secrets_reach_their_hosts_and_never_a_guest() {
    assert_secrets_reach_only_their_hosts(Uplink::Taps);
}

#[test]
fn real_secrets_reach_their_hosts_through_the_router() {
    assert_secrets_reach_only_their_hosts(Uplink::Router);
}

fn assert_secrets_reach_only_their_hosts(uplink: Uplink) {
    let (mut cluster, files) = (Cluster::unstarted("keys", 3), tempfile::tempdir().unwrap());
    if !cluster.is_isolated() {
        return println!("SKIPPED: NAT takes network namespaces");
    }
    assert!(Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(&files).output().unwrap().status.success());
    let std::net::IpAddr::V4(address) = cluster.host_address(2) else { panic!("the hosts have IPv4 addresses") };
    let flags = format!("{} --guest-dns=127.0.0.1:5353 --guest-open={address}/32 --e2b=127.0.0.1:3000", uplink.flags());
    cluster.node_args = flags.split(' ').map(str::to_owned).chain([super::cpu(), "--suspect-after=15s".to_owned()]).collect();
    cluster.node_env.push(("SSL_CERT_FILE", files.path().join("ca.pem")));
    let cluster = cluster.joined(1);
    // On the third node, the names lead to the node's own host.
    for host in 0..3 {
        super::world::name_server(cluster.run_on(host, || std::net::UdpSocket::bind("127.0.0.1:5353").unwrap()), address);
    }
    let mut server = cluster.program(2, "python3");
    let mut server =
        server.args(["-c", SERVER]).current_dir(&files).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(server.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let node = cluster.node(0);
    provide_debian(node);

    let file = files.path().join("value");
    let set = |name: &str, value: &str, more: &[&str]| {
        std::fs::write(&file, value).unwrap();
        node.cli(&[&["secret", "set", name, "--from-file", file.to_str().unwrap()], more].concat())
    };
    let hosts = ["--host", "API.example.test.,wrong-certificate.test"];
    assert!(
        set("api", "a\nb", &hosts).err.contains("several lines")
            && set("api", "a", &["--host", "https://a.test"]).code == Some(2)
    );
    assert_eq!(set("api", &format!("\u{feff}{VALUE}\r\n"), &hosts).code, Some(0));
    assert_eq!(set("other/api", "theirs", &["--host", "free.example.test"]).code, Some(0));
    let fork = |more: &[&str]| only_child(&node.json(&[&["fork", DEBIAN, "--network"], more].concat()));
    let id = fork(&["--on", "node-0"]);
    let stock_curl = |machine: &str, arguments: &str| exec(node, machine, &format!("curl -sS {arguments} 2>&1")).out;
    // Loading the whole CA bundle takes seconds on the software CPU.
    let curl = |machine: &str, arguments: &str| stock_curl(machine, &format!("--cacert $FARFORK_CA_FILE {arguments}"));
    let with_key = format!("api.example.test {} 0", "Bearer ".len() + VALUE.len());
    assert_eq!(
        stock_curl(&id, "-H 'Authorization: dummy' https://api.example.test/ https://api.example.test/"),
        with_key.repeat(2)
    );
    assert_eq!(node.json(&["log", &id])["effects"][0]["name"], "api.example.test");
    let python = "import urllib.request as u; print(u.urlopen('https://api.example.test/', b'x' * 100000).read().decode())";
    assert_eq!(sh(node, &id, &format!("python3 -c \"{python}\"")), format!("{} 100000", with_key.strip_suffix(" 0").unwrap()));
    for (arguments, expected) in [
        ("http://api.example.test/", "api.example.test 0 0"),
        ("http://api.example.test:8080/", "api.example.test:8080 0 0"),
        // Other hosts are not intercepted, so the guest sees the server's own CA.
        ("https://free.example.test/", "unable to get local issuer"),
        ("-k https://free.example.test/", "free.example.test 0 0"),
        ("-H 'Host: free.example.test' https://api.example.test/", "differs from the name"),
        ("--request-target https://free.example.test/ https://api.example.test/", &with_key),
        ("--connect-to ::api.example.test: https://free.example.test/", "free.example.test 0 0"),
        ("-X TRACE https://api.example.test/", "TRACE is not allowed"),
        ("https://wrong-certificate.test/", "certificate"),
    ] {
        let output = curl(&id, arguments);
        assert!(output.contains(expected), "{arguments}: {output}");
    }

    // The proxy opens no way past the rules of the machine or the node.
    let proxied = sh(node, &id, "getent hosts api.example.test | cut -d ' ' -f 1");
    let direct = format!("--connect-to ::{proxied}: https://api.example.test/");
    for more in [
        &["--on", "node-0", "--allow", "free.example.test"][..],
        &["--on", "node-0", "--deny", &address.to_string()],
        &["--on", "node-2"],
    ] {
        assert!(curl(&fork(more), &direct).contains("do not allow this host"), "{more:?}");
    }
    let branch = only_child(&node.json(&["branch", &id, "--network", "--on", "node-1"]));
    assert_eq!(stock_curl(&branch, &direct), with_key);
    let task = node.cli(&["run", DEBIAN, "-n", "1", "--network", "--", "printenv", "SSL_CERT_FILE"]);
    assert!(task.out.contains("ca-certificates.crt"), "{task:?}");

    authority_is_trusted_but_never_stored(node, &id);
    provide(node, EAGER);
    let (spare, _) = super::spares::take_spare(node, EAGER, &["--network", "--on", "node-0"], std::time::Duration::ZERO);
    let status = sh(node, spare["id"].as_str().unwrap(), "until test -s /tmp/status; do sleep 0.1; done; cat /tmp/status");
    assert_eq!(status, "0", "a spare child has the CA before its programs continue");

    assert_eq!(set("api", "new", &[hosts[0], hosts[1], "--allow-http", "--prefix", ""]).code, Some(0));
    assert_eq!(curl(&branch, "https://api.example.test/ http://api.example.test/"), "api.example.test 3 0".repeat(2));
    node.json(&["node", "cordon", "node-2"]);
    let key = node.cli(&["user", "add", "sdk", "--e2b", "--level", "admin"]).out;
    let cache = std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(|| Path::new(&std::env::var_os("HOME").unwrap()).join(".cache"), Into::into);
    let mut sdk = cluster.program(1, cache.join("farfork/python/bin/python").to_str().unwrap());
    sdk.env_clear()
        .env("E2B_API_KEY", key.trim())
        .envs(["E2B_API_URL", "E2B_SANDBOX_URL"].map(|name| (name, "http://127.0.0.1:3000")));
    assert!(sdk.args(["-c", E2B]).status().unwrap().success());
    node.json(&["secret", "rm", "api"]);
    assert_eq!(curl(&branch, &direct), "api.example.test 0 0");

    let seen = std::fs::read_to_string(files.path().join("seen")).unwrap();
    assert!(seen.contains(VALUE) && seen.contains("Bearer second") && !seen.contains("theirs"), "{seen}");
    assert!(seen.lines().all(|line| !line.contains(VALUE) || line.starts_with("api.example.test ")), "{seen}");
    let written = (0..3).map(|host| cluster.node(host).log() + &cluster.node(host).cli(&["audit", "ls", "-n", "1000"]).out);
    assert!(written.chain([node.cli(&["events", "--no-follow"]).out]).all(|text| !text.contains(VALUE)));
    drop(server.stdin.take());
    server.wait().unwrap();
}
