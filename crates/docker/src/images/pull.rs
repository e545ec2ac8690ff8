//! Pulls images, through the cluster's builder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::wire::{BuildSource, BuildStart, ClusterBuildRequest, RegistryCredentials};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bollard_stubs::models::AuthConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::record::{Image, check_platform, config_of, lookup, name_in, reference};
use crate::engine::{Engine, Size};
use crate::error::{Error, Result};
use crate::http::{self, Call, Response};

/// Time for which the response is held back, so that an early failure has its own status. Many clients ignore later ones.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// The credentials for a registry, in a client's header.
#[derive(Deserialize)]
pub(super) struct Login {
    #[serde(flatten)]
    config: AuthConfig,
    identitytoken: Option<String>,
}

impl Login {
    pub(super) fn credentials(self) -> Option<RegistryCredentials> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        match given(self.identitytoken) {
            Some(token) => Some(RegistryCredentials { user: None, secret: token.into() }),
            None => {
                Some(RegistryCredentials { user: Some(given(self.config.username)?), secret: self.config.password?.into() })
            }
        }
    }
}

/// Decodes a header that is JSON in either alphabet of base64.
pub(super) fn decode_header<T: DeserializeOwned>(call: &Call, name: &str) -> Result<Option<T>> {
    let Some(text) = call.header(name).filter(|text| !text.is_empty()) else { return Ok(None) };
    let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=').replace('+', "-").replace('/', "_")).ok();
    bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).ok_or_else(|| Error::invalid(format!("invalid header {name}")))
}

/// Returns the request for a template of the given size, in which nothing runs.
pub(super) fn request(from: BuildSource, size: Size) -> ClusterBuildRequest {
    let start = BuildStart { no_command: !matches!(from, BuildSource::Template(_)), ..BuildStart::default() };
    ClusterBuildRequest {
        memory_bytes: Some(size.memory_bytes),
        vcpus: Some(size.vcpus),
        start,
        ..ClusterBuildRequest::of(from)
    }
}

/// Returns the last line of a streamed response that has failed.
pub(super) fn failure(error: &Error) -> Value {
    json!({"error": error.message, "errorDetail": {"message": error.message}})
}

pub(crate) async fn pull(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
    check_platform(call)?;
    let name = name_in(call, "fromImage")?.ok_or_else(|| Error::unsupported("`docker import`; build FROM scratch with ADD"))?;
    let login = decode_header::<Login>(call, "x-registry-auth")?.and_then(Login::credentials);
    let credentials = login.map(|login| Ok::<_, Error>((reference(&name)?.registry().to_owned(), login))).transpose()?;
    let first = json!({"status": format!("Pulling {name}")});
    let engine = Arc::clone(engine);
    let mut pulling = Box::pin(async move {
        let (old, size) = (lookup(&engine, &name).await?, engine.settings.size);
        let image = fetch(&engine, &name, size, credentials.into_iter().collect(), true).await?;
        image.save(&engine, std::slice::from_ref(&name)).await?;
        image.report(&engine, "pull", &name);
        let status =
            if old.is_some_and(|(old, _)| old.id == image.id) { "Image is up to date" } else { "Downloaded newer image" };
        Ok::<_, Error>(json!({"status": format!("Status: {status} for {name}")}))
    });
    let mut last = tokio::time::timeout(STATUS_TIMEOUT, &mut pulling).await.ok().transpose()?;
    let (response, sink) = http::streamed(http::JSON);
    tokio::spawn(async move {
        sink.line(&first).await?;
        while last.is_none() {
            // A line now and then keeps a client's read from timing out, and shows that it has left.
            sink.line(&json!({"status": "The cluster is downloading and booting the image"})).await?;
            last = tokio::time::timeout(PROGRESS_INTERVAL, &mut pulling)
                .await
                .ok()
                .map(|end| end.unwrap_or_else(|error| failure(&error)));
        }
        sink.line(&last.unwrap_or_default()).await
    });
    Ok(response)
}

async fn fetch(
    engine: &Engine,
    name: &str,
    size: Size,
    credentials: BTreeMap<String, RegistryCredentials>,
    pull: bool,
) -> Result<Image> {
    let request = ClusterBuildRequest { credentials, pull, ..request(BuildSource::Image(format!("docker://{name}")), size) };
    let built = engine.client.build(&request, None, drop).await.map_err(Error::from).map_err(|error| {
        let is_missing = error.is(ErrorCode::Registry) && error.message.contains("not found");
        if is_missing { Error::not_found(format!("manifest for {name} not found: {error}")) } else { error }
    })?;
    let image = Image::new(engine, built.template.clone(), &built.digest, size, config_of(&built)?).await;
    Ok(Image { pulled_as: Some(name.to_owned()), ..image })
}

/// Pulls an image again whose template has left the build cache. It keeps its ID.
pub(crate) async fn again(engine: &Engine, image: Image) -> Result<Image> {
    let lost = |why: &str| Error::not_found(format!("No such image: the template of {:.12} has been removed{why}", image.id));
    let name = image.pulled_as.as_deref().ok_or_else(|| lost(""))?;
    let new = fetch(engine, name, image.size, BTreeMap::new(), false).await.map_err(|error| lost(&format!(": {error}")))?;
    let new = Image { id: image.id, ..new };
    let replace = |record: &mut Image| {
        record.clone_from(&new);
        true
    };
    engine.records.update(&new.id, replace).await?;
    Ok(new)
}

/// Returns the template of an image at a size. The cluster boots each size once.
pub(crate) async fn with_size(engine: &Engine, image: &Image, size: Size) -> Result<String> {
    if size == image.size {
        return Ok(image.template.clone());
    }
    Ok(engine.client.build(&request(BuildSource::Template(image.template.clone()), size), None, drop).await?.template)
}
