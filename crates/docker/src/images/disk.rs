//! Reads all files of an image or a container, through the agent of a machine.

use std::fs::File;

use agent::build::BuildRequest;
use agent::protocol::ToAgent;
use api::wire::{ForkRequest, ForkSource, Terms};

use super::record::Image;
use super::template::template_for;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::guest;

/// Lifetime of the fork of an image, in case this process is killed.
const FORK_LIFETIME_MS: u64 = 7_200_000;
/// Time for which that fork waits if the cluster is full or a quota is reached.
const CAPACITY_TIMEOUT_MS: u64 = 30_000;

/// Saves the response to `PackDisk` or `ListDisk` in a new fork of an image. If this is cancelled, the fork's lifetime ends it.
pub(crate) async fn of_image(engine: &Engine, image: &Image, request: BuildRequest, bytes_max: u64) -> Result<File> {
    let from = ForkSource::Template(template_for(engine, image, image.size).await?);
    let terms = Terms { lifetime_ms: Some(FORK_LIFETIME_MS), ..Terms::default() };
    let forked =
        engine.client.fork(&ForkRequest { terms, wait_ms: Some(CAPACITY_TIMEOUT_MS), ..ForkRequest::of(from) }).await?;
    let machine = forked.value.children.first().ok_or_else(|| Error::failed("no machine was started"))?.id.to_string();

    let reading = async {
        let mut guest = guest::connect(&engine.client, &machine).await?;
        if !guest::is_current(&mut guest).await? {
            return Err(Error::unsupported(
                "reading an image with the guest files of an earlier release; update them on the nodes",
            ));
        }
        guest::save_response(&mut guest, &ToAgent::Build(request), bytes_max).await
    };
    let file = reading.await;

    // The machine's lifetime ends it if this fails.
    let _ = engine.client.kill_one(&machine).await;
    file
}
