//! Publishes ports on this host's loopback address.

use std::net::Ipv4Addr;
use std::sync::Arc;

use agent::client::ports::{Ports, listen};
use agent::tunnel::Reach;
use tokio::task::JoinSet;

use crate::container_record::{Container, Port};
use crate::engine::{Engine, Local};
use crate::error::{Error, Result};

/// Serves the ports of a running container that this socket has not started, unless another socket on this host has them.
pub(super) async fn take_over(engine: &Arc<Engine>, container: &Container, local: &Local) -> Result<()> {
    if !local.listeners.lock().is_empty() || local.seen.borrow().stopped >= container.run.number {
        return Ok(());
    }

    // A run has no ports yet if a rollback has started it.
    let wanted = if container.run.ports.is_empty() { &container.ports } else { &container.run.ports };
    let Ok((ports, listeners)) = publish(engine, container, wanted) else { return Ok(()) };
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

/// Serves ports until the tasks are dropped. Returns the ports with the numbers that they have got. As in Docker, a container without
/// a network has none.
pub(super) fn publish(engine: &Engine, container: &Container, wanted: &[Port]) -> Result<(Vec<Port>, JoinSet<()>)> {
    let mut published = Vec::new();
    let mut tasks = JoinSet::new();
    if container.networks.contains_key("none") {
        return Ok((published, tasks));
    }

    let client = engine.client.clone();
    let machine = container.machine.clone();
    let ports = Ports::new(Reach::External, move || {
        let client = client.clone();
        let machine = machine.clone();
        async move { Ok::<_, Error>(client.agent(&machine).await?) }
    });

    for Port { guest, host } in wanted.iter().copied() {
        let listener = listen((Ipv4Addr::LOCALHOST, host).into()).map_err(|error| {
            let cause =
                if error.kind() == std::io::ErrorKind::AddrInUse { "port is already allocated" } else { &error.to_string() };
            Error::failed(format!("Bind for 127.0.0.1:{host} failed: {cause}"))
        })?;
        published.push(Port { guest, host: listener.local_addr()?.port() });

        // Clients poll ports until a server is ready, so a refusal is not worth a message.
        tasks.spawn(Arc::clone(&ports).serve(listener, guest, drop));
    }
    Ok((published, tasks))
}
