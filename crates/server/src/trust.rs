//! Handlers for the trust store, which lists the nodes outside the cluster that may use this node, and for which tenants.

use ::node::NodeError;
use api::wire::{Certificate, ErrorAnswer, TrustAnswer, TrustRequest, TrustedNode};
use axum::extract::State as Shared;
use axum::{Extension, Json};
use types::Tenant;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText};

/// Lists the nodes that this node trusts
#[utoipa::path(
    get,
    path = "/v1/trust",
    tag = "trust",
    responses((status = 200, description = "List of trusted nodes", body = TrustAnswer))
)]
pub(crate) async fn list(Shared(app): Shared<App>) -> Result<Json<TrustAnswer>, ApiError> {
    Ok(Json(TrustAnswer { nodes: app.services().nodes.trusted_nodes().await? }))
}

/// Shows this node's own certificate, to be given to other nodes
#[utoipa::path(
    get,
    path = "/v1/trust/own",
    tag = "trust",
    responses((status = 200, description = "Certificate of this node", body = Certificate))
)]
pub(crate) async fn own(Shared(app): Shared<App>) -> Result<Json<Certificate>, ApiError> {
    Ok(Json(app.services().nodes.own_certificate().await?))
}

/// Trusts another node, identified by its certificate
///
/// Takes effect immediately, without a restart. The tenants replace those previously given with the same certificate.
#[utoipa::path(
    post,
    path = "/v1/trust",
    tag = "trust",
    request_body = TrustRequest,
    responses(
        (status = 200, description = "The node is trusted", body = TrustedNode),
        (
            status = "4XX",
            description = "Refused; 409 OTHER_CERTIFICATE if the node is trusted with another certificate",
            body = ErrorAnswer
        ),
        (status = "5XX", description = "Failed; nothing was changed", body = ErrorAnswer)
    )
)]
pub(crate) async fn add(
    Shared(app): Shared<App>,
    Extension(about): Extension<AuditSubject>,
    JsonBody(request): JsonBody<TrustRequest>,
) -> Result<Json<TrustedNode>, ApiError> {
    let TrustRequest { certificate, tenants } = request;
    about.set(|| {
        let node = identity::Certificate::from_pem(certificate.as_bytes())
            .map_or_else(|_| "?".to_owned(), |of| of.peer().node.to_string());
        format!("node {node} for {}", tenants.join(", "))
    });
    let tenants = tenants.iter().map(|tenant| tenant.parse::<Tenant>().map_err(NodeError::from)).collect::<Result<_, _>>()?;
    Ok(Json(app.services().nodes.trust_node(certificate, tenants).await?))
}

/// Stops trusting a node, and closes its connections
#[utoipa::path(
    delete,
    path = "/v1/trust/{id}",
    tag = "trust",
    params(("id" = String, Path, description = "ID of the node, or its last 4 or more hex digits")),
    responses(
        (status = 200, description = "The node is no longer trusted", body = TrustedNode),
        (status = "5XX", description = "Failed; the node is still trusted", body = ErrorAnswer)
    )
)]
pub(crate) async fn remove(Shared(app): Shared<App>, PathText(id): PathText) -> Result<Json<TrustedNode>, ApiError> {
    Ok(Json(app.services().nodes.distrust_node(id).await?))
}
