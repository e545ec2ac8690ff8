//! Handlers for images. In a path, a loaded image is named by its ID, an ID suffix or its digest, and a saved image by
//! `name:` and its name, so the two cannot be confused.

use ::node::NodeError;
use api::Caller;
use api::rules::NAME_PREFIX;
use api::wire::{ErrorAnswer, Image, ImagesAnswer, NameRequest, RemoveImageQuery, RemovedAnswer};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use membership::forward::Forwarded;
use types::Name;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};

/// Lists this node's images, and the names in its store
#[utoipa::path(
    get,
    path = "/v1/images",
    tag = "images",
    responses(
        (status = 200, description = "List of images", body = ImagesAnswer),
        (status = "5XX", description = "The store cannot be read", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<ImagesAnswer>, ApiError> {
    Ok(Json(app.services().images.list_images(&caller).await?))
}

/// Shows an image
#[utoipa::path(
    get,
    path = "/v1/images/{id}",
    tag = "images",
    params(("id" = String, Path, description = "ID of the image, or its last 4 or more hex digits; or its digest")),
    responses((status = 200, description = "The image", body = Image))
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Image>, ApiError> {
    Ok(Json(app.services().images.show_image(&caller, id).await?))
}

/// Saves an image under a name; only data that this node's store lacks is written
#[utoipa::path(
    post,
    path = "/v1/images/{id}/save",
    tag = "images",
    params(("id" = String, Path, description = "ID of the image, or its last 4 or more hex digits; or its digest")),
    request_body = NameRequest,
    responses(
        (status = 200, description = "The image is saved", body = Image),
        (status = "4XX", description = "Refused; 409 NAME_TAKEN if another image has this name", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the store is unchanged", body = ErrorAnswer)
    )
)]
pub(crate) async fn save(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<NameRequest>,
) -> Result<Json<Image>, ApiError> {
    about.set(|| request.name.clone());
    // Parse the name without a tenant prefix, because an image is always saved in its own tenant.
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    Ok(Json(app.services().images.save_image(&caller, id, name).await?))
}

/// Shows an image with its digest, which is the same on every node; hashes the image if necessary
#[utoipa::path(
    post,
    path = "/v1/images/{id}/digest",
    tag = "images",
    params(("id" = String, Path, description = "ID of the image, or its last 4 or more hex digits; or its digest")),
    responses((status = 200, description = "The image, with its digest", body = Image))
)]
pub(crate) async fn digest(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Image>, ApiError> {
    Ok(Json(app.services().images.hash_image(&caller, id).await?))
}

/// Loads a saved image, which gives it an ID
///
/// Only its manifest is read. The data is read and verified when machines need it.
#[utoipa::path(
    post,
    path = "/v1/images/load",
    tag = "images",
    request_body = NameRequest,
    responses(
        (status = 200, description = "The image can be forked", body = Image),
        (
            status = "4XX",
            description = "Refused; 422 BAD_IMAGE if the manifest is corrupt or the image needs another CPU",
            body = ErrorAnswer
        )
    )
)]
pub(crate) async fn load(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    JsonBody(request): JsonBody<NameRequest>,
) -> Result<Json<Image>, ApiError> {
    about.set(|| request.name.clone());
    let name = caller.name(&request.name)?;
    Ok(Json(app.services().images.load_image(name).await?))
}

/// Removes an image from memory, or deletes a saved image
///
/// Machines that were forked from the image keep running. Level `submit` may remove images in memory that forks and branches
/// have created or opened. Saved images, and those that a template or a job of the cluster refers to, require `admin`.
/// In a cluster a saved image is a template, whose deleted copy is stored again; remove the template instead.
#[utoipa::path(
    delete,
    path = "/v1/images/{id}",
    tag = "images",
    params((
        "id" = String,
        Path,
        description = "ID of an image, its last 4 or more hex digits, or its digest; or `name:` and a saved image's name"
    ), RemoveImageQuery),
    responses((status = 200, description = "The image was removed", body = RemovedAnswer))
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(id): PathText,
    QueryOf(query): QueryOf<RemoveImageQuery>,
) -> Result<Json<RemovedAnswer>, ApiError> {
    let removed = match id.strip_prefix(NAME_PREFIX) {
        Some(_) if query.on.is_some() => {
            return Err(ApiError::bad_request(
                "`on` cannot be used with a saved image: send the request to the node that has it".to_owned(),
            ));
        }
        Some(name) => {
            let name = app.services().images.delete_saved_image(&caller, name).await?;
            format!("{NAME_PREFIX}{name}")
        }
        None => app.services().images.remove_image(&caller, id, query.on.as_deref(), forwarded.is_some()).await?,
    };
    Ok(Json(RemovedAnswer { removed }))
}
