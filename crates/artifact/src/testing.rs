//! A registry for tests: Debian's `docker-registry` on a Unix socket, behind a proxy on loopback that records and disturbs its
//! requests. Functions panic on failure.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rootfs::{CredentialSource, Credentials, RegistryReference, Repository};
use serde_json::{Value, json};

use crate::manifest::{Layer, MEDIA_TYPE};

/// The user that a private registry accepts.
pub const USER: &str = "ann";
/// The password of [`USER`].
pub const PASSWORD: &str = "hunter2";
const PASSWORD_BCRYPT: &str = "$2b$04$T50Sbm05gXWzoBj3kLt/NuBcXfnX5bC6lFQ1nheO/eMK0.h1ilTxe";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// A running registry, which is killed on drop.
pub struct Registry {
    child: Child,
    address: SocketAddr,
    proxy: Arc<Proxy>,
}

/// A request that the proxy has received.
#[derive(Clone, Debug)]
pub struct Request {
    /// The request line and the headers.
    pub head: String,
    /// Size of the request's body in bytes.
    pub sent_bytes: usize,
    /// Size of the whole response in bytes, once it is known.
    pub received_bytes: usize,
    /// Number of the connection that carried the request.
    pub connection: usize,
}

/// The proxy's treatment of a request.
#[derive(Clone, Debug)]
pub enum Action {
    /// Forwards it unchanged.
    Pass,
    /// Responds itself.
    Respond {
        /// The HTTP status.
        status: u16,
        /// Header lines, each with its line ending.
        headers: String,
        /// The body.
        body: String,
    },
    /// Closes the connection before the last byte of the response.
    Cut,
    /// Changes the last byte of the response.
    Corrupt,
    /// Removes its `Range` header.
    IgnoreRange,
}

type Rule = Box<dyn FnMut(&Request) -> Action + Send>;

struct Proxy {
    socket: PathBuf,
    rule: Mutex<Rule>,
    requests: Mutex<Vec<Request>>,
}

impl Action {
    /// A response with only a status.
    #[must_use]
    pub fn status(status: u16) -> Self {
        Self::Respond { status, headers: String::new(), body: String::new() }
    }
}

impl Request {
    /// Whether the request has this method, and its URL contains `part`.
    #[must_use]
    pub fn is(&self, method: &str, part: &str) -> bool {
        self.head.starts_with(method) && self.url().contains(part)
    }

    /// Returns the path and query.
    #[must_use]
    pub fn url(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default()
    }

    /// Returns the value of a header, whose name is in lower case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl Registry {
    /// Starts a registry with its files in `directory`. A private one requires [`USER`] and [`PASSWORD`].
    #[must_use]
    pub fn start(directory: &Path, is_private: bool) -> Self {
        let file = |name: &str| directory.join(format!("registry.{name}"));
        let mut settings = json!({
            "version": 0.1,
            "storage": { "filesystem": { "rootdirectory": file("data") } },
            "http": { "net": "unix", "addr": file("sock"), "secret": "test" },
        });
        if is_private {
            fs::write(file("users"), format!("{USER}:{PASSWORD_BCRYPT}\n")).unwrap();
            settings["auth"] = json!({ "htpasswd": { "realm": "test", "path": file("users") } });
        }
        fs::write(file("yml"), settings.to_string()).unwrap();
        let mut command = Command::new("docker-registry");
        command
            .arg("serve")
            .arg(file("yml"))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let child =
            command.stderr(File::create(file("log")).unwrap()).spawn().expect("docker-registry is installed (make setup)");

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let rule: Rule = Box::new(|_| Action::Pass);
        let proxy = Arc::new(Proxy { socket: file("sock"), rule: Mutex::new(rule), requests: Mutex::default() });
        let mut registry = Self { child, address: listener.local_addr().unwrap(), proxy };
        let proxy = Arc::downgrade(&registry.proxy);
        thread::spawn(move || accept(&listener, &proxy));
        let began = Instant::now();
        while UnixStream::connect(file("sock")).is_err() {
            let is_starting = registry.child.try_wait().unwrap().is_none() && began.elapsed() < START_TIMEOUT;
            assert!(is_starting, "the registry did not start: {}", fs::read_to_string(file("log")).unwrap());
            thread::sleep(Duration::from_millis(10));
        }
        registry
    }

    /// Makes the proxy also listen in the calling thread's network namespace, at the same address.
    pub fn listen_here(&self) {
        let (listener, proxy) = (TcpListener::bind(self.address).unwrap(), Arc::downgrade(&self.proxy));
        thread::spawn(move || accept(&listener, &proxy));
    }

    /// Returns the address of the proxy.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the reference to a tag of the repository `team/templates`.
    #[must_use]
    pub fn url(&self, tag: &str) -> String {
        format!("docker://{}/team/templates:{tag}", self.address)
    }

    /// Pushes a container image to a tag of `team/app`, and returns its name without `docker://`. Each layer is given as it is
    /// stored, and uncompressed.
    #[must_use]
    pub fn push_image(&self, tag: &str, layers: &[(&[u8], &[u8])], config: &Value) -> String {
        let name = format!("{}/team/app:{tag}", self.address);
        let login = Credentials::Password { user: USER.to_owned(), password: PASSWORD.parse().unwrap() };
        let reference = RegistryReference::from_url(&format!("docker://{name}")).unwrap();
        let repository = Repository::new(reference, CredentialSource::Given(Some(login))).unwrap();
        let put = |kind: &str, bytes: &[u8]| {
            let digest = Layer::of(bytes).to_string();
            if !repository.has_blob(&digest).unwrap() {
                repository.put_blob(&digest, bytes.to_vec()).unwrap();
            }
            json!({ "mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": bytes.len() })
        };
        let diff_ids: Vec<String> = layers.iter().map(|(_, plain)| Layer::of(plain).to_string()).collect();
        let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
        let history = vec![json!({ "created": "2020-01-01T00:00:00Z" }); layers.len()];
        let config = json!({ "architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs, "history": history });
        let kind = |stored: &[u8]| if stored.starts_with(b"\x1F\x8B") { "layer.v1.tar+gzip" } else { "layer.v1.tar" };
        let layers: Vec<Value> = layers.iter().map(|(stored, _)| put(kind(stored), stored)).collect();
        let config = put("config.v1+json", config.to_string().as_bytes());
        let manifest = json!({ "schemaVersion": 2, "mediaType": MEDIA_TYPE, "config": config, "layers": layers });
        repository.put_manifest(MEDIA_TYPE, manifest.to_string().into_bytes()).unwrap();
        self.take_requests();
        name
    }

    /// Writes a Docker configuration file with the credentials for this registry.
    pub fn log_in(&self, file: &Path) {
        let auths = json!({ self.address.to_string(): { "auth": STANDARD.encode(format!("{USER}:{PASSWORD}")) } });
        fs::write(file, json!({ "auths": auths }).to_string()).unwrap();
    }

    /// Sets the rule that decides about further requests.
    pub fn set_rule(&self, rule: impl FnMut(&Request) -> Action + Send + 'static) {
        *self.proxy.rule.lock() = Box::new(rule);
    }

    /// Returns the requests since the last call.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.proxy.requests.lock())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Ignore errors: the registry may have exited. The connection wakes the thread that accepts, so that it can exit too.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = TcpStream::connect(self.address);
    }
}

fn accept(listener: &TcpListener, proxy: &Weak<Proxy>) {
    for (connection, client) in listener.incoming().enumerate() {
        let (Some(proxy), Ok(client)) = (proxy.upgrade(), client) else { return };
        thread::spawn(move || proxy.serve(&client, connection));
    }
}

impl Proxy {
    fn serve(&self, mut client: &TcpStream, connection: usize) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut reader = BufReader::new(client);
        while reader.fill_buf()?.first().is_some_and(|byte| *byte != TLS_HANDSHAKE) {
            let mut request = Request { head: String::new(), sent_bytes: 0, received_bytes: 0, connection };
            while !request.head.ends_with("\r\n\r\n") && reader.read_line(&mut request.head)? > 0 {}
            request.sent_bytes = request.header("content-length").map_or(0, |length| length.parse().unwrap());
            let mut body = vec![0; request.sent_bytes];
            reader.read_exact(&mut body)?;

            let action = (self.rule.lock())(&request);
            let mut response = match &action {
                Action::Respond { status, headers, body } => {
                    let sent = if request.is("HEAD", "") { "" } else { body };
                    format!("HTTP/1.1 {status} Test\r\n{headers}Content-Length: {}\r\n\r\n{sent}", body.len()).into_bytes()
                }
                Action::IgnoreRange => self.forward(&request.head.replace("\r\nrange:", "\r\nignored:"), &body)?,
                Action::Pass | Action::Cut | Action::Corrupt => self.forward(&request.head, &body)?,
            };
            self.requests.lock().push(Request { received_bytes: response.len(), ..request });
            let last = response.len() - 1;
            match action {
                Action::Cut => return client.write_all(&response[..last]),
                Action::Corrupt => response[last] ^= 1,
                _ => {}
            }
            client.write_all(&response)?;
        }
        Ok(())
    }

    /// Sends a request to the registry on a connection of its own. The response does not ask to close the connection.
    fn forward(&self, head: &str, body: &[u8]) -> io::Result<Vec<u8>> {
        let mut registry = UnixStream::connect(&self.socket)?;
        // Ignore errors: the registry may refuse a request before it has read all of it.
        let _ = registry.write_all(&[head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes(), body].concat());
        let mut response = Vec::new();
        let _ = registry.read_to_end(&mut response);
        let close = b"Connection: close\r\n";
        let at = response.windows(close.len()).position(|window| window == close).ok_or(io::ErrorKind::InvalidData)?;
        response.drain(at..at + close.len());
        Ok(response)
    }
}
