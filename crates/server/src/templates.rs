//! Handlers for templates, and for connections to the agents of Linux guests.

use std::time::Duration;

use ::node::NodeError;
use ::node::guest::template::{BuildSpec, Root, WarmUp};
use agent::protocol::{Exec, GateRules, ImageDefaults};
use api::Caller;
use api::client::AGENT_PROTOCOL;
use api::wire::{
    BuildRequest, ClusterBuildRequest, DeriveRequest, ErrorAnswer, GuestImage, GuestProgram, RemovedAnswer, Template,
    TemplatesAnswer,
};
use axum::Json;
use axum::extract::{Extension, Request, State as Shared};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use builds::{Derivation, PreparedBuild};
use hyper::upgrade::OnUpgrade;
use membership::forward::Forwarded;
use serde::Deserialize;
use tokio::net::UnixStream;
use types::{DiskSize, FullName, MemorySize};
use utoipa::IntoParams;

use super::app::App;
use super::audit_log::AuditSubject;
use super::error::ApiError;
use super::extract::{JsonBody, PathText, QueryOf};
use super::upgrade::relay;

/// Default timeout for each build stage in the guest.
const STAGE_TIMEOUT: Duration = Duration::from_secs(600);

/// Builds a template: boots a Linux guest, warms it up, seals, freezes and saves it
///
/// The response is sent when the template is built; meanwhile `GET /v1/templates/{name}` shows the current stage.
#[utoipa::path(
    post,
    path = "/v1/templates",
    tag = "templates",
    request_body = BuildRequest,
    responses(
        (status = 200, description = "The template is built and saved", body = Template),
        (status = "4XX", description = "Refused; 422 GUEST if the guest cannot be made into a template", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the template was not created", body = ErrorAnswer)
    )
)]
pub(crate) async fn build(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    JsonBody(request): JsonBody<BuildRequest>,
) -> Result<Json<Template>, ApiError> {
    about.set(|| request.name.clone());
    caller.check_owner()?;
    let tenant = caller.tenant_for(request.tenant.as_deref())?.unwrap_or_default();
    let name = FullName::parse_of(&request.name, &tenant).map_err(NodeError::from)?;
    run(&app, &caller, &name, PreparedBuild::of_files(name.clone(), spec_of(request)?)).await
}

/// Runs a build without a log, and returns its template.
async fn run(app: &App, caller: &Caller, name: &FullName, build: PreparedBuild<'static>) -> Result<Json<Template>, ApiError> {
    app.services().builds.build(caller, build, None, &drop).await?;
    Ok(Json(app.services().templates.show_template(name, true).await?))
}

/// Derives a template from another: forks it, runs commands in the child, then seals and saves the child
///
/// The store keeps only the difference, and the new template does not depend on its base afterwards. The build runs on the
/// responding node, in a machine with the label `farfork.build`. The response is sent when the template is saved.
#[utoipa::path(
    post,
    path = "/v1/templates/{name}/derive",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the base template")),
    request_body = DeriveRequest,
    responses(
        (status = 200, description = "The new template is saved", body = Template),
        (status = "4XX", description = "Refused; 422 GUEST if a command fails or the guest cannot be sealed", body = ErrorAnswer),
        (status = "5XX", description = "Failed; the template was not created", body = ErrorAnswer)
    )
)]
pub(crate) async fn derive(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    Extension(about): Extension<AuditSubject>,
    PathText(base): PathText,
    JsonBody(request): JsonBody<DeriveRequest>,
) -> Result<Json<Template>, ApiError> {
    let DeriveRequest { name, warm, ready, main, network, allow_secrets, allow_connections, deadline_ms } = request;
    let base = caller.name(&base)?;
    let name = FullName::parse_of(&name, &base.tenant).map_err(NodeError::from)?;
    about.set(|| name.to_string());
    if name.tenant != base.tenant {
        let message = format!("cannot derive {name} from {base}: they belong to different tenants");
        let remedy = "tenants share no images; copy the base with `farfork template export` and `import` first";
        return Err(membership::OperationError::new(api::ErrorCode::BadRequest, message, remedy).into());
    }
    builds::built_in::ensure(&app.services().builds, &caller, &base.to_string()).await?;
    let derivation = Derivation {
        base,
        warm: WarmUp { command: warm, ready, main, ..WarmUp::default() },
        network,
        rules: GateRules { allow_connections, allow_secrets },
        deadline: deadline_ms.map_or(STAGE_TIMEOUT, Duration::from_millis),
    };
    run(&app, &caller, &name, PreparedBuild::derived(name.clone(), derivation)).await
}

/// Parameters of a request for the list of templates.
#[derive(Clone, Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct TemplatesQuery {
    /// Whether to query all nodes of the cluster, and report which of them have each template; `false` by default.
    #[serde(default)]
    cluster: bool,
}

/// Lists templates, including those that are being built
#[utoipa::path(
    get,
    path = "/v1/templates",
    tag = "templates",
    params(TemplatesQuery),
    responses(
        (status = 200, description = "List of templates", body = TemplatesAnswer),
        (status = "5XX", description = "The store cannot be read", body = ErrorAnswer)
    )
)]
pub(crate) async fn list(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    QueryOf(query): QueryOf<TemplatesQuery>,
) -> Result<Json<TemplatesAnswer>, ApiError> {
    Ok(Json(if query.cluster {
        app.services().templates.list_cluster_templates(&caller, forwarded.is_some()).await?
    } else {
        app.services().templates.list_templates(&caller, forwarded.is_some()).await?
    }))
}

/// Shows a template
#[utoipa::path(
    get,
    path = "/v1/templates/{name}",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the template")),
    responses((status = 200, description = "The template", body = Template))
)]
pub(crate) async fn show(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<Template>, ApiError> {
    let name = caller.name(&name)?;
    Ok(Json(app.services().templates.show_template(&name, forwarded.is_some()).await?))
}

/// Removes a template
///
/// Machines that were forked from the template keep running. A name that does not begin with `docker.pulled.` needs the level
/// `admin`. For one that begins with `docker.image.`, the tenant's permission `submit_builds` suffices.
#[utoipa::path(
    delete,
    path = "/v1/templates/{name}",
    tag = "templates",
    params(("name" = String, Path, description = "Name of the template")),
    responses((status = 200, description = "The template was removed", body = RemovedAnswer))
)]
pub(crate) async fn remove(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    forwarded: Option<Extension<Forwarded>>,
    PathText(name): PathText,
) -> Result<Json<RemovedAnswer>, ApiError> {
    let name = caller.name(&name)?;

    // A node forwards a removal that it has allowed, or one of a cache entry that the caller's build replaces.
    if forwarded.is_none() && !name.name.as_str().starts_with(ClusterBuildRequest::PULLED_PREFIX) {
        let action = "remove templates other than pulled images";
        app.services().quotas.check_may_build(&caller, Some(name.name.as_str()), action)?;
    }

    app.services().templates.remove_template(&caller, &name, forwarded.is_some()).await?;
    Ok(Json(RemovedAnswer { removed: name.to_string() }))
}

/// Connects to the agent of a Linux guest
///
/// After the 101 response the connection carries the agent's own protocol, which `agent::protocol` in farfork's source
/// describes.
#[utoipa::path(
    post,
    path = "/v1/machines/{id}/agent",
    tag = "machines",
    params(
        ("id" = String, Path, description = "Name or ID of the machine, or the last 4 or more digits of its ID"),
        ("upgrade" = String, Header, description = "Always `farfork-agent/1`, together with `Connection: upgrade`")
    ),
    responses(
        (status = 101, description = "Connected to the agent"),
        (status = "4XX", description = "Refused; 409 NOT_READY before the guest has its own identity", body = ErrorAnswer)
    )
)]
pub(crate) async fn connect(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    PathText(id): PathText,
    mut request: Request,
) -> Result<Response, ApiError> {
    let is_requested = request.headers().get(header::UPGRADE).is_some_and(|value| value == AGENT_PROTOCOL);
    let upgrade = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_requested);
    let Some(upgrade) = upgrade else {
        return Err(ApiError::bad_request(format!("the request must be an HTTP upgrade to {AGENT_PROTOCOL}")));
    };
    let id = app.services().locator.machine_of(&caller, &id)?;
    let permit = app.stream_slot(&caller)?;
    let guest = app.services().machines.connect_to_agent(id).await?;
    let failed = |error: std::io::Error| {
        tracing::error!(%error, "cannot set up the stream to a guest");
        ApiError::internal()
    };
    guest.set_nonblocking(true).map_err(failed)?;
    let guest = app.services().protector.holding(id, Box::new(UnixStream::from_std(guest).map_err(failed)?));
    tokio::spawn(async move {
        match upgrade.await {
            Ok(client) => relay(client, guest).await,
            Err(error) => tracing::debug!(%error, "client disconnected before the upgrade"),
        }
        drop(permit);
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, AGENT_PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

fn program(program: GuestProgram) -> Exec {
    let GuestProgram { arguments, directory, user } = program;
    Exec { arguments, directory, user, ..Exec::default() }
}

fn spec_of(request: BuildRequest) -> Result<BuildSpec, NodeError> {
    let BuildRequest { kernel, initrd, rootfs, memory_bytes, vcpus, disk_bytes, kernel_arguments, warm, ready, main, .. } =
        request;
    let of_program =
        |program: &GuestProgram| ImageDefaults { directory: program.directory.clone(), user: program.user.clone() };
    let of_image = request.image.map(|GuestImage { directory, user }| ImageDefaults { directory, user });
    let of_image = of_image.or_else(|| request.program.as_ref().map(of_program));

    let mut started = request.program.map(program);
    let unstarted = if request.is_program_unstarted { started.take() } else { None };
    Ok(BuildSpec {
        kernel: kernel.into(),
        initrd: initrd.into(),
        root: Root::File(rootfs.into()),
        memory: MemorySize::from_bytes(memory_bytes)?,
        vcpus: u8::try_from(vcpus).map_err(|_| NodeError::Vcpus { asked: vcpus })?,
        cpu_model: request.cpu_model,
        disk: disk_bytes.map(DiskSize::from_bytes).transpose().map_err(NodeError::Disk)?,
        network: request.network,
        kernel_arguments,
        warm: WarmUp { of_image, command: warm, program: started, ready, health_check: None, main, unstarted },
        rules: GateRules { allow_connections: request.allow_connections, allow_secrets: request.allow_secrets },
        deadline: request.deadline_ms.map_or(STAGE_TIMEOUT, Duration::from_millis),
        is_cancelled: Default::default(),
    })
}
