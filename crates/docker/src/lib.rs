//! Serves the Docker Engine API, as a client of a farfork cluster (docs/guide/docker-api.md, decision 85).
//!
//! | Docker | farfork |
//! |---|---|
//! | image | a template in which nothing runs, and a record with its settings |
//! | container | a fork of that template, and a record. The guest's agent keeps its output and its state |
//! | stopped container | a paused machine |
//! | volume | a volume, which is attached while its container runs |
//! | network | a private network, and a record with its labels |
//!
//! The process keeps only connections, ports, execs, events, and the host paths of bind mounts.
#![forbid(unsafe_code)]

mod archives;
mod container_record;
mod containers;
mod engine;
mod error;
mod events;
mod filters;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod guest;
mod http;
mod images;
mod networks;
mod records;
mod routes;
mod system;
mod times;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use api::client::{Client, ClientError};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::UnixListener;

use engine::Engine;
pub use engine::{Settings, Size};

/// Delay after `accept` has failed, which it does for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(50);

/// A Docker engine whose containers are machines.
pub struct Server(Arc<Engine>);

impl Server {
    /// Checks that the cluster can be used.
    ///
    /// # Errors
    /// Fails if it is unreachable, or refuses this user.
    pub async fn connect(client: Client, settings: Settings) -> Result<Self, ClientError> {
        client.records("docker/probe").await?;
        Ok(Self(Arc::new(Engine::new(client, settings))))
    }

    /// Serves this user's connections, and looks after the containers, until the future is dropped.
    pub async fn serve(&self, listener: UnixListener) -> ! {
        tokio::spawn(images::migrate(Arc::clone(&self.0)));
        tokio::select! {
            never = self.accept(listener) => never,
            never = containers::upkeep::reconcile_forever(&self.0) => never,
        }
    }

    /// Removes or pauses the containers that have stopped. Those that run keep running.
    pub async fn close(self) {
        containers::upkeep::close(&self.0).await;
    }

    async fn accept(&self, listener: UnixListener) -> ! {
        let own = rustix::process::geteuid().as_raw();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_DELAY).await;
                continue;
            };
            if !stream.peer_cred().is_ok_and(|peer| [0, own].contains(&peer.uid())) {
                continue;
            }
            let engine = Arc::clone(&self.0);
            let service = service_fn(move |request| routes::respond(Arc::clone(&engine), request));
            // Some clients compare the names of headers exactly.
            let connection = http1::Builder::new().title_case_headers(true).serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection.with_upgrades());
        }
    }
}
