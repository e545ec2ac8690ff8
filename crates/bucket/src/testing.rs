//! An S3 server for tests. The server is SeaweedFS, which `make setup` installs.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::objects::Objects;
use crate::{BucketError, Settings};

/// Name of the server's only bucket.
pub const BUCKET: &str = "farfork";
const KEY_ID: &str = "farfork-test";
/// The secret key of the server's only user.
pub const SECRET_KEY: &str = "not-a-real-secret";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The server's services. Each takes an HTTP port and a gRPC port.
const SERVICES: [&str; 4] = ["master", "volume", "filer", "s3"];

/// An S3 server on loopback. It is killed when this value is dropped.
#[derive(Debug)]
pub struct Server {
    child: Child,
    /// The first of the server's consecutive ports.
    first_port: u16,
}

/// Returns the variables with which a node reaches a server or a proxy at `address`.
#[must_use]
pub fn variables(address: SocketAddr) -> Vec<(String, String)> {
    let endpoint = format!("http://{address}");
    let all = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        // This one has precedence, so it must not be inherited.
        ("AWS_ENDPOINT_URL_S3", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", KEY_ID),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_SESSION_TOKEN", ""),
    ];
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Returns the settings for a prefix in the bucket of a server or a proxy at `address`.
///
/// # Panics
/// If the prefix is invalid.
#[must_use]
pub fn settings(address: SocketAddr, prefix: &str, timeout: Duration) -> Settings {
    let variables = variables(address).into_iter().map(|(name, value)| (name, value.into())).collect();
    Settings { url: format!("s3://{BUCKET}/{prefix}").parse().expect("a valid prefix"), variables, timeout }
}

impl Server {
    /// Returns the path of SeaweedFS's program, if it is in the cache or on the `PATH`.
    #[must_use]
    pub fn program() -> Option<PathBuf> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        let search = std::env::var_os("PATH").unwrap_or_default();
        let directories =
            cache.map(|cache| cache.join("farfork/seaweedfs/bin")).into_iter().chain(std::env::split_paths(&search));
        directories.map(|directory| directory.join("weed")).find(|path| path.is_file())
    }

    /// Starts a server that keeps its data and its log in `directory`, and waits until its bucket can be written.
    ///
    /// # Errors
    /// If SeaweedFS is not installed, or does not start.
    pub fn start(directory: &Path) -> io::Result<Self> {
        let program = Self::program().ok_or_else(|| io::Error::other("SeaweedFS is not installed: run `make setup`"))?;
        fs::create_dir_all(directory.join("data"))?;
        let credentials = serde_json::json!([{ "accessKey": KEY_ID, "secretKey": SECRET_KEY }]);
        let user =
            serde_json::json!({ "name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"] });
        fs::write(directory.join("s3.json"), serde_json::json!({ "identities": [user] }).to_string())?;
        let (first_port, log) = (free_ports()?, File::create(directory.join("weed.log"))?);
        let mut command = Command::new(program);
        command.args(["server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.peers=none", "-master.volumeSizeLimitMB=1024", "-volume.max=64", "-volume.minFreeSpace=0"]);
        command.args([
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=f.sock",
        ]);
        for (service, port) in SERVICES.iter().zip((first_port..).step_by(2)) {
            command.args([format!("-{service}.port={port}"), format!("-{service}.port.grpc={}", port + 1)]);
        }
        command.env_clear().env("HOME", directory).current_dir(directory).stdin(Stdio::null());
        // Create one volume at a time instead of seven.
        command.env("WEED_MASTER_VOLUME_GROWTH_COPY_1", "1");
        let mut server = Self { child: command.stdout(log.try_clone()?).stderr(log).spawn()?, first_port };
        let began = Instant::now();
        while let Err(error) = server.create_bucket() {
            if began.elapsed() > START_TIMEOUT || server.child.try_wait()?.is_some() {
                let log = fs::read_to_string(directory.join("weed.log")).unwrap_or_default();
                return Err(io::Error::other(format!("SeaweedFS did not start: {error}\n{log}")));
            }
            thread::sleep(Duration::from_millis(100));
        }
        Ok(server)
    }

    /// Returns the address of the S3 API.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first_port + 6).into()
    }

    /// Lists the keys and sizes of the objects below a directory of the bucket.
    ///
    /// # Errors
    /// If the server fails.
    pub fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let listed = self.objects()?.list(directory, START_TIMEOUT).wait()?;
        Ok(listed.into_iter().map(|object| (object.key, object.len)).collect())
    }

    /// Replaces an object with the result of `change`, or deletes it if that is `None`. The object must not exceed 8 MiB.
    ///
    /// # Errors
    /// If the object does not exist, or the server fails.
    pub fn tamper(&self, key: &str, change: impl FnOnce(Vec<u8>) -> Option<Vec<u8>>) -> Result<(), BucketError> {
        let objects = self.objects()?;
        match change(objects.get(key, START_TIMEOUT, |bytes| Ok(bytes.to_vec())).wait()?) {
            Some(content) => objects.put(key, content.into(), START_TIMEOUT).wait(),
            None => objects.delete(key, START_TIMEOUT).wait(),
        }
    }

    /// Writes an object.
    ///
    /// # Errors
    /// If the server fails.
    pub fn put(&self, key: &str, content: Vec<u8>) -> Result<(), BucketError> {
        self.objects()?.put(key, content.into(), START_TIMEOUT).wait()
    }

    fn objects(&self) -> Result<Objects, BucketError> {
        Objects::new(&settings(self.address(), "", START_TIMEOUT))
    }

    /// Writes two objects. SeaweedFS creates the bucket for the first one, after which some versions delay writes for a while.
    fn create_bucket(&self) -> io::Result<()> {
        TcpStream::connect(self.address())?;
        let writing = |objects: Objects| objects.put("ready", vec![1; 4096].into(), Duration::from_secs(10)).wait();
        (0..2).try_for_each(|_| self.objects().and_then(writing)).map_err(io::Error::other)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
        // SeaweedFS has no option for the paths of these sockets.
        for (service, port) in SERVICES.iter().zip((self.first_port + 1..).step_by(2)) {
            drop(fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock")));
        }
    }
}

/// Returns the first of eight free ports. They lie below the ephemeral ports, which other connections could take meanwhile.
fn free_ports() -> io::Result<u16> {
    let first = u16::try_from(std::process::id() % 1000).expect("below 1,000");
    let is_free = |first: &u16| (*first..first + 8).all(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok());
    (0..1000).map(|step| 22_000 + (first + step) % 1000 * 8).find(is_free).ok_or_else(|| io::ErrorKind::AddrInUse.into())
}
