//! Sends the files of a container's disk as a tar archive, without its mounts.

use std::sync::Arc;

use agent::build::BuildRequest;
use agent::protocol::ToAgent;

use super::{follower, machine};
use crate::engine::Engine;
use crate::error::Result;
use crate::guest::{self, Guest};
use crate::http::{self, Response, Sink, TAR};

pub(crate) async fn export(engine: &Arc<Engine>, given: &str) -> Result<Response> {
    let container = follower::find_current(engine, given).await?;
    let user = engine.local(&container.id).users.subscribe();
    let mut guest = machine::connect(engine, &container).await?;
    if !guest::is_current(&mut guest).await? {
        return Err(guest::too_old("`docker export`"));
    }

    container.report(engine, "export", &[]);
    let (response, sink) = http::streamed(TAR);
    tokio::spawn(async move {
        if let Some(Err(error)) = sink.while_open(send_archive(guest, &sink)).await {
            sink.abort(&error).await;
        }
        drop(user);
    });
    Ok(response)
}

async fn send_archive(mut guest: Guest, sink: &Sink) -> Result<()> {
    guest.sender.send(&ToAgent::Build(BuildRequest::PackDisk)).await?;
    while let Some(piece) = guest::next_piece(&mut guest).await? {
        sink.send(piece).await?;
    }
    Ok(())
}
