//! Handlers that push templates to container registries and pull them. Both make the node connect to a host that the caller
//! names, so they are for admins of all tenants.

use api::Caller;
use api::wire::{ErrorAnswer, PullRequest, PushAnswer, PushRequest, TemplateContent};
use artifact::Reference;
use axum::Json;
use axum::extract::{Extension, State as Shared};
use membership::forward::Forwarded;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Pushes a template to a container registry, as an OCI artifact
///
/// Only the parts that the repository lacks are uploaded, so repeating an interrupted request resumes it.
#[utoipa::path(
    post,
    path = "/v1/templates/{name}/push",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the template")),
    request_body = PushRequest,
    responses(
        (status = 200, description = "The registry has the whole template", body = PushAnswer),
        (status = "5XX", description = "Failed; 502 REGISTRY if the registry is unreachable or refuses", body = ErrorAnswer)
    )
)]
pub(crate) async fn push(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<PushRequest>,
) -> Result<Json<PushAnswer>, ApiError> {
    audit(&about, &request.to);
    let name = caller.name(&name)?;
    Ok(Json(app.services().registries.push_template(&caller, &name, request, forwarded.is_some()).await?))
}

/// Pulls a template from a container registry
///
/// The template can be forked as soon as the response is sent. Its data is fetched on demand and in the background. Repeating
/// the request for the same image continues the download with the new credentials.
#[utoipa::path(
    post,
    path = "/v1/templates/{name}/pull",
    tag = "templates",
    params(("name" = String, Path, description = "Name for the pulled template")),
    request_body = PullRequest,
    responses(
        (status = 200, description = "The template can be forked", body = TemplateContent),
        (status = "4XX", description = "Refused; 422 NOT_SIGNED without a signature that the node accepts", body = ErrorAnswer),
        (status = "5XX", description = "Failed; 502 REGISTRY if the registry is unreachable or refuses", body = ErrorAnswer)
    )
)]
pub(crate) async fn pull(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(name): PathText,
    JsonBody(request): JsonBody<PullRequest>,
) -> Result<Json<TemplateContent>, ApiError> {
    audit(&about, &request.from);
    let name = caller.name(&name)?;
    Ok(Json(app.services().registries.pull_template(&name, request).await?))
}

/// Shows the digest of a template, and the state of its pull
#[utoipa::path(
    get,
    path = "/v1/templates/{name}/content",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the template")),
    responses((status = 200, description = "Content of the template", body = TemplateContent))
)]
pub(crate) async fn content(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<TemplateContent>, ApiError> {
    let name = caller.name(&name)?;
    Ok(Json(app.services().registries.template_content(&caller, &name, forwarded.is_some()).await?))
}

/// Names a registry reference in the audit entry. Invalid text is left out, since it may contain a password.
fn audit(about: &AuditSubject, reference: &str) {
    if let Ok(reference) = Reference::from_url(reference) {
        about.set(|| reference.to_string());
    }
}
