//! The bucket of a temporary cluster: an S3 server on loopback, behind a proxy that injects faults.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bucket::testing::{BUCKET, Server, variables};
use chaos::proxy::{Listening, Proxy};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of consecutive failures to listen after which the cause is printed.
const FAILURES_REPORTED: u32 = 250;

/// A bucket. Dropping it stops the server and removes its data.
pub(crate) struct Bucket {
    pub(crate) proxy: Proxy,
    address: SocketAddr,
    /// The listener in this process's namespace. The threads that follow other namespaces end when it is dropped.
    listening: Arc<Listening>,
    _server: Server,
    _directory: TempDir,
}

impl Bucket {
    /// Starts a server with its data in a new directory under `directory`.
    pub(crate) fn start(directory: &Path) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("farfork-chaos-bucket-").tempdir_in(directory)?;
        // The start blocks on a runtime of its own, which a thread of this program's runtime may not do.
        let server = on_new_thread(|| Server::start(directory.path()).context("failed to start an S3 server"))?;
        let (proxy, listener) = (Proxy::new(server.address()), TcpListener::bind("127.0.0.1:0")?);
        let address = listener.local_addr()?;
        let listening = Arc::new(proxy.serve(listener)?);
        Ok(Self { proxy, address, listening, _server: server, _directory: directory })
    }

    /// Returns the environment with which a node uses this bucket.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        let url = ("FARFORK_STORE_BUCKET".to_owned(), format!("s3://{BUCKET}/chaos"));
        variables(self.address).into_iter().chain([url]).collect()
    }

    /// Listens in a named network namespace from now on. `farfork up` replaces its namespaces whenever no node is running.
    pub(crate) fn follow(&self, namespace: &str) {
        let (proxy, address, alive) = (self.proxy.clone(), self.address, Arc::downgrade(&self.listening));
        let path = Path::new("/run/netns").join(namespace);
        thread::spawn(move || {
            let mut current: Option<(u64, Listening)> = None;
            let mut failures = 0;
            while alive.strong_count() > 0 {
                let inode = path.metadata().ok().map(|metadata| metadata.ino());
                if current.as_ref().map(|(inode, _)| *inode) != inode {
                    let listening = listen_in(&path, address, &proxy);
                    // This fails briefly while the namespace is being set up, so only a lasting failure is reported.
                    failures = if listening.is_ok() { 0 } else { failures + 1 };
                    if let (Err(error), FAILURES_REPORTED) = (&listening, failures) {
                        eprintln!("cannot listen for the bucket in {}: {error:#}", path.display());
                    }
                    current = listening.ok();
                }
                thread::sleep(POLL_INTERVAL);
            }
        });
    }
}

/// Returns the inode of a namespace, and a listener in it.
fn listen_in(namespace: &Path, address: SocketAddr, proxy: &Proxy) -> Result<(u64, Listening)> {
    let file = File::open(namespace)?;
    let listener = on_new_thread(|| {
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(TcpListener::bind(address)?)
    })?;
    Ok((file.metadata()?.ino(), proxy.serve(listener)?))
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("a thread of the bucket failed"))?
}
