//! Parts of the OpenAPI document that do not come from a single handler.

use api::wire::{ClusterEvent, ErrorAnswer};
use utoipa::OpenApi;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{self, Content, Ref, ResponseBuilder};

/// Default error responses, added to every operation that does not declare them itself.
const ERROR_RESPONSES: [(&str, &str); 2] =
    [("4XX", "Request refused; see the error's code and remedy"), ("5XX", "Request failed; see the error's code and remedy")];

/// Description of the failures of a request that changes the cluster's log.
pub(crate) const LOG_FAILURES: &str =
    "503 NO_QUORUM if a majority of the voters is unreachable, 504 OUTCOME_UNKNOWN if the change may have been applied";

#[derive(OpenApi)]
#[openapi(
    info(
        title = "farfork",
        description = "fork() for fleets of microVMs: the API of a node, over its Unix socket, or HTTPS for cluster users.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    components(schemas(ErrorAnswer, ClusterEvent))
)]
struct Description;

/// Returns the document without any routes.
pub(crate) fn base() -> openapi::OpenApi {
    Description::openapi()
}

/// Completes the document with unique operation IDs, error responses and the security scheme, and serializes it.
pub(crate) fn to_json(mut api: openapi::OpenApi) -> String {
    for item in api.paths.paths.values_mut() {
        for operation in [&mut item.get, &mut item.put, &mut item.post, &mut item.delete].into_iter().flatten() {
            // Prefix each operation ID with its tag to make it unique: handlers in different modules share names such as
            // `list`.
            let tag = operation.tags.iter().flatten().next().cloned().unwrap_or_default();
            operation.operation_id = operation.operation_id.take().map(|name| format!("{tag}_{name}"));
            for (status, description) in ERROR_RESPONSES {
                let body = Content::new(Some(Ref::from_schema_name("ErrorAnswer")));
                let response = ResponseBuilder::new().description(description).content("application/json", body);
                operation.responses.responses.entry(status.to_owned()).or_insert_with(|| response.into());
            }
        }
    }
    let token = SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build());
    api.components.get_or_insert_default().add_security_scheme("token", token);
    // The empty security requirement makes the token optional, because requests over the Unix socket need none.
    api.security = Some(vec![SecurityRequirement::default(), SecurityRequirement::new("token", [""; 0])]);
    api.to_pretty_json().expect("an OpenAPI document serializes to JSON") + "\n"
}
