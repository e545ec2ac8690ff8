//! Publishes ports on this host's loopback address.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::container_record::{Container, Port};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};
use crate::guest;

/// Delay after `accept` has failed, which it does for lack of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(50);

/// Serves the ports of a running container that this socket has not started, unless another socket on this host has them.
pub(super) async fn take_over(engine: &Arc<Engine>, container: &Container, local: &Local) -> Result<()> {
    if !local.listeners.lock().is_empty() || local.seen.borrow().stopped >= container.run.number {
        return Ok(());
    }

    // A run has no ports yet if a rollback has started it.
    let wanted = if container.run.ports.is_empty() { &container.ports } else { &container.run.ports };
    let Ok((ports, listeners)) = publish(engine, &container.machine, wanted).await else { return Ok(()) };
    if ports != container.run.ports {
        let record = |record: &mut Container| {
            record.run.ports.clone_from(&ports);
            record.is_running()
        };
        engine.records.update(&container.id, record).await?;
    }
    *local.listeners.lock() = listeners;
    Ok(())
}

/// Serves ports until the tasks are dropped. Returns the ports with the numbers that they have got.
pub(super) async fn publish(engine: &Arc<Engine>, machine: &str, ports: &[Port]) -> Result<(Vec<Port>, JoinSet<()>)> {
    let (mut published, mut tasks) = (Vec::new(), JoinSet::new());
    for Port { guest, host } in ports.iter().copied() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, host)).await.map_err(|error| {
            let cause =
                if error.kind() == std::io::ErrorKind::AddrInUse { "port is already allocated" } else { &error.to_string() };
            Error::failed(format!("Bind for 127.0.0.1:{host} failed: {cause}"))
        })?;
        published.push(Port { guest, host: listener.local_addr()?.port() });
        let (engine, machine) = (Arc::clone(engine), machine.to_owned());
        tasks.spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => drop(tokio::spawn(forward(Arc::clone(&engine), machine.clone(), guest, stream))),
                    Err(_) => tokio::time::sleep(ACCEPT_DELAY).await,
                }
            }
        });
    }
    Ok((published, tasks))
}

async fn forward(engine: Arc<Engine>, machine: String, port: u16, mut here: TcpStream) -> Result<()> {
    here.set_nodelay(true)?;
    let mut there = guest::connect(&engine.client, &machine).await?.dial(port).await?;
    Ok(tokio::io::copy_bidirectional(&mut here, &mut there).await.map(drop)?)
}
