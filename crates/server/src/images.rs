//! Handlers of images. In paths an image in memory goes by its id or the end of it; `name:` and a name stands for a saved one,
//! so that nothing can be both.

use axum::extract::State as Shared;
use axum::{Extension, Json};
use types::{FullName, Name, Tenant};

use super::audit::About;
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};
use super::routes::App;
use ::node::NodeError;
use ::node::view::image;
use api::Caller;
use api::wire::{ErrorAnswer, Image, ImagesAnswer, NameRequest, RemoveImageQuery, RemovedAnswer, Stored};
use coordinator::member::forward::Forwarded;

/// The prefix of a saved image's name, where an id could stand as well.
pub const NAME_PREFIX: &str = "name:";

/// Lists the images in this node's memory and in its store
#[utoipa::path(
    get,
    path = "/v1/images",
    tag = "images",
    responses(
        (status = 200, description = "List of images", body = ImagesAnswer),
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (status = "5XX", description = "The store cannot be read", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<ImagesAnswer>, ApiError> {
    let (images, stored) = app.look(|service| service.images().all()).await?;
    let is_callers = |tenant: &Tenant| caller.sees(tenant);
    let images = images.iter().filter(|view| is_callers(&view.image.facts.tenant)).map(image).collect();
    let stored = stored.into_iter().filter(|(name, _)| is_callers(&name.tenant));
    let stored = stored.map(|(name, file_bytes)| Stored { name: name.to_string(), file_bytes }).collect();
    Ok(Json(ImagesAnswer { images, stored }))
}

/// Shows an image in memory
#[utoipa::path(
    get,
    path = "/v1/images/{id}",
    tag = "images",
    params(("id" = String, Path, description = "Id of the image, or its last 4 or more hex digits; or its digest")),
    responses(
        (status = 200, description = "The image", body = Image),
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Image>, ApiError> {
    let id = app.operations().image_of(&caller, id).await?;
    Ok(Json(image(&app.look(move |service| service.images().image(&id)).await?)))
}

/// Saves an image in memory to this node's store, under a name
#[utoipa::path(
    post,
    path = "/v1/images/{id}/save",
    tag = "images",
    params(("id" = String, Path, description = "Id of the image, or its last 4 or more hex digits; or its digest")),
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
    Extension(about): Extension<About>,
    PathText(id): PathText,
    JsonBody(request): JsonBody<NameRequest>,
) -> Result<Json<Image>, ApiError> {
    about.say(|| request.name.clone());
    // Without a tenant: the image's own counts.
    let name = Name::parse(&request.name).map_err(NodeError::from)?;
    let id = app.operations().image_of(&caller, id).await?;
    let (looked_at, saved) = (id.clone(), name.clone());
    let tenant = app.look(move |service| Ok(service.images().image(&looked_at)?.image.facts.tenant)).await?;
    let full = FullName { tenant, name };
    let view = app.operations().make_template(&full, move |service| service.images().save(&id, &saved)).await?;
    Ok(Json(image(&view)))
}

/// Shows an image in memory with its digest, which is the same on every node; hashes the image if need be
#[utoipa::path(
    post,
    path = "/v1/images/{id}/digest",
    tag = "images",
    params(("id" = String, Path, description = "Id of the image, or its last 4 or more hex digits; or its digest")),
    responses(
        (status = 200, description = "The image, with its digest", body = Image),
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn digest(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
) -> Result<Json<Image>, ApiError> {
    let id = app.operations().image_of(&caller, id).await?;
    Ok(Json(image(&app.act(move |service| service.images().hashed(&id)).await?)))
}

/// Loads a saved image into memory, and verifies it
#[utoipa::path(
    post,
    path = "/v1/images/load",
    tag = "images",
    request_body = NameRequest,
    responses(
        (status = 200, description = "The image is in memory", body = Image),
        (
            status = "4XX",
            description = "Refused; 422 BAD_IMAGE if the image is damaged or needs another CPU",
            body = ErrorAnswer
        ),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
)]
pub(crate) async fn load(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<About>,
    JsonBody(request): JsonBody<NameRequest>,
) -> Result<Json<Image>, ApiError> {
    about.say(|| request.name.clone());
    let name = caller.name(&request.name)?;
    let loading = app.act(move |service| service.admit_load(&name).and_then(|()| service.images().load(&name)));
    Ok(Json(image(&loading.await?)))
}

/// Forgets an image in memory, or deletes a saved one
///
/// Machines that were forked from the image keep running. Callers of level `submit` may remove images in memory that forks and
/// branches have made or opened; what is saved, and what a template or a job of the cluster refers to, needs `admin`.
#[utoipa::path(
    delete,
    path = "/v1/images/{id}",
    tag = "images",
    params((
        "id" = String,
        Path,
        description = "Id of an image in memory, its last 4 or more hex digits, or its digest; or `name:` and a saved image's name"
    ), RemoveImageQuery),
    responses(
        (status = 200, description = "The image was removed", body = RemovedAnswer),
        (status = "4XX", description = "Refused; the body's code and remedy say why", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the body's code and remedy say why", body = ErrorAnswer)
    )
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
            return Err(ApiError::bad_request("saved images are removed on the node that is asked".to_owned()));
        }
        Some(name) => {
            let name = app.operations().saved_image_to_remove(&caller, name)?;
            app.act(move |service| service.images().delete(&name).map(|()| format!("{NAME_PREFIX}{name}"))).await?
        }
        None => app.operations().remove_image(&caller, id, query.on.as_deref(), forwarded.is_some()).await?,
    };
    Ok(Json(RemovedAnswer { removed }))
}
