//! Pulls images, through the cluster's builder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ErrorCode;
use api::wire::{BuildSource, ClusterBuildRequest, RegistryCredentials};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bollard_stubs::models::AuthConfig;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::builder;
use super::log::failure;
use super::record::{
    Image, check_platform, config_of, has_version, lookup, name_in, new_pulled_name, reference, repository_of,
};
use crate::engine::Engine;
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

pub(crate) async fn pull(engine: &Arc<Engine>, call: &Call) -> Result<Response> {
    check_platform(call)?;
    let name = name_in(call, "fromImage")?.ok_or_else(|| Error::invalid("either fromImage or fromSrc is required"))?;
    let mut credentials = BTreeMap::new();
    if let Some(login) = decode_header::<Login>(call, "x-registry-auth")?.and_then(Login::credentials) {
        credentials.insert(reference(&name)?.registry().to_owned(), login);
    }

    let mut first = vec![status(&format!("Pulling {name}"))];
    if call.value("tag").is_none() && !call.value("fromImage").is_some_and(has_version) {
        first.push(status("Warning: farfork pulls only the tag latest, and not all tags of a repository"));
    }

    let engine = Arc::clone(engine);
    let mut pulling = Box::pin(async move { fetch(&engine, name, credentials).await });
    let mut last = tokio::time::timeout(STATUS_TIMEOUT, &mut pulling).await.ok().transpose()?;

    let (response, sink) = http::streamed(http::JSON);
    tokio::spawn(async move {
        for line in first {
            sink.line(&line).await?;
        }
        while last.is_none() {
            // A line now and then keeps a client's read from timing out, and shows that it has left.
            sink.line(&status("The cluster is downloading and booting the image")).await?;
            let end = tokio::time::timeout(PROGRESS_INTERVAL, &mut pulling).await.ok();
            last = end.map(|end| end.unwrap_or_else(|error| vec![failure(&error)]));
        }
        for line in last.unwrap_or_default() {
            sink.line(&line).await?;
        }
        Ok::<(), Error>(())
    });
    Ok(response)
}

/// Pulls and records an image, and returns the last lines of the response.
async fn fetch(engine: &Engine, name: String, credentials: BTreeMap<String, RegistryCredentials>) -> Result<Vec<Value>> {
    let old = lookup(engine, &name).await?;
    let request =
        builder::request(BuildSource::Image(format!("docker://{name}")), Some(new_pulled_name()), engine.settings.size);
    let request = ClusterBuildRequest { credentials, pull: true, ..request };
    let built = builder::run(engine, request, None, drop).await.map_err(|error| in_dockers_words(&name, error))?;

    let config = config_of(&built)?;
    let description = built.description.clone().unwrap_or_default();
    let Some((id, digest)) = description["id"].as_str().zip(description["digest"].as_str()) else {
        return Err(Error::failed(format!("the cluster has pulled {name}, but has not reported its digest")));
    };
    let mut lines = vec![status(&format!("Digest: {digest}"))];
    let image = Image::of_build(engine, id.to_owned(), &built, config).await.with_provenance(&description);
    let image = Image { sources: vec![format!("{}@{digest}", repository_of(&name))], ..image };

    image.register(engine, std::slice::from_ref(&name)).await?;
    image.report(engine, "pull", &name);
    let outcome = if old.is_some_and(|(old, _)| old.id == image.id) { "Image is up to date" } else { "Downloaded newer image" };
    lines.push(status(&format!("Status: {outcome} for {name}")));
    Ok(lines)
}

/// Gives the error for a missing image the status and the words that clients look for. All errors of a registry have one code.
fn in_dockers_words(name: &str, error: Error) -> Error {
    let says = |text: &str| error.is(ErrorCode::Registry) && error.message.contains(text);
    if says("not found") {
        return Error::not_found(format!("manifest for {name} not found: {error}"));
    }

    // Registries do not tell a missing repository from a private one.
    if says("requires authentication or does not exist") || says("denied access to") {
        let repository = repository_of(name);
        return Error::not_found(format!(
            "pull access denied for {repository}, repository does not exist or may require 'docker login': {error}"
        ));
    }
    error
}

fn status(text: &str) -> Value {
    json!({"status": text})
}

#[cfg(test)]
mod tests {
    use rootfs::RegistryError;

    use super::*;

    #[test]
    fn missing_and_private_images_are_not_found() {
        let [host, image, login] = ["example.test", "docker://example.test/a:1", "docker login"];
        let denied = "repository does not exist";
        for (cause, status, text) in [
            (RegistryError::Unknown { host: host.into(), image: image.into() }, 404, "manifest for a:1 not found"),
            (RegistryError::Anonymous { host: host.into(), image: image.into(), login: login.into() }, 404, denied),
            (RegistryError::DeniedGiven { host: host.into(), image: image.into(), login: login.into() }, 404, denied),
            (RegistryError::Status { host: host.into(), status: 502 }, 500, "502"),
        ] {
            let error = in_dockers_words("a:1", Error { code: Some(ErrorCode::Registry), ..Error::failed(cause.to_string()) });
            assert!(error.status.as_u16() == status && error.message.contains(text), "{error}");
        }
    }
}
