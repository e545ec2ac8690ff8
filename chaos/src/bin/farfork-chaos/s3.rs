//! The bucket of a temporary cluster: an S3 server on loopback, behind a proxy that injects faults.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, anyhow};
use bucket::testing::{BUCKET, Server, variables};
use chaos::proxy::{Listening, Proxy};
use tempfile::TempDir;

/// A bucket. Dropping it stops the server and removes its data.
pub(crate) struct Bucket {
    pub(crate) proxy: Proxy,
    address: SocketAddr,
    _listening: Listening,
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
        let listening = proxy.serve(listener)?;
        Ok(Self { proxy, address, _listening: listening, _server: server, _directory: directory })
    }

    /// Returns the environment with which a node uses this bucket.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        let url = ("FARFORK_STORE_BUCKET".to_owned(), format!("s3://{BUCKET}/chaos"));
        variables(self.address).into_iter().chain([url]).collect()
    }
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("a thread of the bucket failed"))?
}
