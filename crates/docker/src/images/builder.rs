//! Requests to the cluster's builder, which makes the templates of all images.

use std::fs::File;
use std::sync::Arc;

use api::wire::{BuildEvent, BuildSource, Built, ClusterBuildRequest};

use crate::engine::{Engine, Size};
use crate::error::Result;

/// Returns the request for a template of containers. Without a name, it is only an entry of the build cache.
pub(super) fn request(from: BuildSource, name: Option<String>, size: Size) -> ClusterBuildRequest {
    ClusterBuildRequest {
        name,
        memory_bytes: Some(size.memory_bytes),
        vcpus: Some(size.vcpus),
        is_for_containers: true,
        ..ClusterBuildRequest::of(from)
    }
}

/// Runs a build.
pub(super) async fn run(
    engine: &Engine,
    request: ClusterBuildRequest,
    upload: Option<Arc<File>>,
    on_event: impl FnMut(BuildEvent),
) -> Result<Built> {
    Ok(engine.client.build(&request, upload, on_event).await?)
}
