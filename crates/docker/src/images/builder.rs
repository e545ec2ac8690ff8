//! Requests to the cluster's builder, which makes the templates of all images.

use std::fs::File;
use std::sync::Arc;

use api::ErrorCode;
use api::client::ClientError;
use api::wire::{BuildEvent, BuildSource, BuildStart, Built, ClusterBuildRequest};

use super::record::new_template_name;
use crate::engine::{Engine, Size};
use crate::error::{Error, Result};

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

/// Runs a build. On nodes of an earlier release, the template is an ordinary one, and that of a pull has no name.
pub(super) async fn run(
    engine: &Engine,
    request: ClusterBuildRequest,
    upload: Option<Arc<File>>,
    mut on_event: impl FnMut(BuildEvent),
) -> Result<Built> {
    if let Some(built) = try_run(engine, &request, upload.clone(), &mut on_event).await? {
        return Ok(built);
    }

    let name = request.name.clone().filter(|_| upload.is_some());
    let no_command = !matches!(request.from, BuildSource::Template(_));
    let start = BuildStart { no_command, allow_secrets: name.is_some(), ..BuildStart::default() };
    let earlier = ClusterBuildRequest { name, start, is_for_containers: false, ..request };

    let built = try_run(engine, &earlier, upload, &mut on_event).await?;
    built.ok_or_else(|| Error::unsupported("this command or option on nodes of an earlier release; upgrade the nodes"))
}

/// Runs a build. Returns `None` if the node is of an earlier release, and cannot parse the request.
pub(super) async fn try_run(
    engine: &Engine,
    request: &ClusterBuildRequest,
    upload: Option<Arc<File>>,
    on_event: impl FnMut(BuildEvent),
) -> Result<Option<Built>> {
    let has_upload = upload.is_some();
    let error = match engine.client.build(request, upload, on_event).await {
        Ok(built) => return Ok(Some(built)),
        Err(error) => error,
    };

    // Such a node closes the connection without reading an upload, so its response may be lost.
    let is_cut_off = has_upload && matches!(error, ClientError::Lost(_));
    let error = Error::from(error);
    if error.is(ErrorCode::BadJson) || (is_cut_off && is_of_earlier_release(engine).await) { Ok(None) } else { Err(error) }
}

/// Returns whether the node does not know builds for containers. Any other node reports that the source is unknown.
pub(super) async fn is_of_earlier_release(engine: &Engine) -> bool {
    let probe = request(BuildSource::Template(new_template_name()), None, engine.settings.size);
    engine.client.build(&probe, None, drop).await.is_err_and(|error| Error::from(error).is(ErrorCode::BadJson))
}
