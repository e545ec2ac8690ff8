//! Describes an image in its registry. Unlike a pull, this connects from the socket's own host.

use hyper::StatusCode;
use rootfs::{CredentialSource, RegistryError, RegistryReference, Repository};
use serde_json::{Value, json};

use super::pull::{Login, decode_header};
use super::record::reference;
use crate::error::{Error, Result, blocking};
use crate::http::{self, Call, Response};

const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// The media types of an index and of a manifest that do not name their own.
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

pub(crate) async fn inspect(name: &str, call: &Call) -> Result<Response> {
    let image = reference(name)?;
    let login = decode_header::<Login>(call, "x-registry-auth")?.and_then(Login::credentials);
    let description = blocking(move || describe(&image, CredentialSource::Given(login.map(Into::into)))).await?;
    Ok(http::ok(&description))
}

fn describe(image: &RegistryReference, credentials: CredentialSource) -> Result<Value> {
    let repository = Repository::new(image.clone(), credentials).map_err(refusal)?;
    let text = repository.manifest(image).map_err(refusal)?;
    let invalid = || Error::failed(format!("the manifest or the config of {image} is invalid"));
    let manifest: Value = serde_json::from_slice(&text).map_err(|_| invalid())?;

    let (kind, platforms): (&str, Value) = if let Some(entries) = manifest["manifests"].as_array() {
        (OCI_INDEX, entries.iter().filter_map(|entry| entry.get("platform")).cloned().collect())
    } else {
        let digest = manifest["config"]["digest"].as_str().ok_or_else(invalid)?;
        let size = manifest["config"]["size"].as_u64().filter(|size| *size <= CONFIG_BYTES_MAX).ok_or_else(invalid)?;
        let config = repository.read_blob(digest, 0..size).map_err(refusal)?;
        let config: Value = serde_json::from_slice(&config).map_err(|_| invalid())?;
        (OCI_MANIFEST, json!([{"architecture": config["architecture"], "os": config["os"]}]))
    };

    let kind = manifest["mediaType"].as_str().unwrap_or(kind);
    let digest = format!("sha256:{}", rootfs::sha256(&text[..])?);
    Ok(json!({"Descriptor": {"mediaType": kind, "digest": digest, "size": text.len()}, "Platforms": platforms}))
}

fn refusal(error: RegistryError) -> Error {
    let status = match error {
        RegistryError::Unknown { .. } => StatusCode::NOT_FOUND,
        RegistryError::Anonymous { .. } | RegistryError::DeniedGiven { .. } => StatusCode::FORBIDDEN,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Error::new(status, format!("{error} (try: {})", error.remedy()))
}
