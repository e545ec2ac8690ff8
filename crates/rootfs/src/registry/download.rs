//! Downloads a URL for a Dockerfile's `ADD`, over the same kind of connection as a pull.

use std::fs::File;
use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use super::error::RegistryError;
use super::network::{Network, Origin};
use super::pull::PullConfig;
use super::session::{USER_AGENT, broken, resolve};

const REDIRECTS_MAX: usize = 10;

/// Writes the content of a URL to a file. Returns the URL's host and path for messages, since its other parts may hold secrets.
pub(crate) fn download(
    url: &str,
    config: impl Fn(&str) -> PullConfig,
    to: &File,
    bytes_max: u64,
) -> Result<String, RegistryError> {
    let invalid = || RegistryError::Url { url: "the source".to_owned(), what: "is not a valid URL".to_owned() };
    let url: Uri = url.parse().map_err(|_| invalid())?;
    let host = Origin::of(&url).ok_or_else(invalid)?.to_string();
    let (name, config) = (format!("{host}{}", url.path()), config(&host));
    let network = Network::new(&host, &config.certificates, config.proxies, config.timeouts)?;
    let network = network.allowing_private(config.allows_private).allowing_plain();
    let disk = |source| RegistryError::Disk { host: host.clone(), source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(disk)?;
    runtime.block_on(async {
        let (mut body, mut to, mut received) = (follow(&network, url, &name).await?.into_body(), to, 0);
        let late = |_| RegistryError::Timeout { host: host.clone(), timeout: network.timeouts.read };
        while let Some(frame) = timeout(network.timeouts.read, body.frame()).await.map_err(late)? {
            let bytes = frame.map_err(|error| broken(&host, &error))?.into_data().unwrap_or_default();
            received += bytes.len() as u64;
            if received > bytes_max {
                return Err(RegistryError::Url { url: name, what: format!("is larger than {} GiB", bytes_max >> 30) });
            }
            to.write_all(&bytes).map_err(disk)?;
        }
        Ok(name)
    })
}

async fn follow(network: &Network, mut url: Uri, name: &str) -> Result<Response<Incoming>, RegistryError> {
    let failed = |what: &str| RegistryError::Url { url: name.to_owned(), what: what.to_owned() };
    let mut was_secure = false;
    for _ in 0..=REDIRECTS_MAX {
        let origin = Origin::of(&url).ok_or_else(|| failed("redirects to a URL that is neither https nor http"))?;
        if was_secure && origin.is_plain {
            return Err(failed("redirects from https to http"));
        }
        was_secure = !origin.is_plain;
        let (host, path) = (origin.to_string(), url.path_and_query().map_or("/", |path| path.as_str()));
        let mut request = Request::get(path).header(header::HOST, &host).header(header::USER_AGENT, USER_AGENT);
        if let Some((user, _)) = url.authority().and_then(|authority| authority.as_str().rsplit_once('@')) {
            let user: Vec<u8> = percent_decode_str(user).collect();
            request = request.header(header::AUTHORIZATION, format!("Basic {}", STANDARD.encode(user)));
        }
        let request = request.body(Full::default()).map_err(|_| failed("is not a valid URL"))?;
        let mut sender = network.connect(&origin, &host).await?;
        let response = timeout(network.timeouts.read, sender.send_request(request)).await;
        let response = response.map_err(|_| failed("timed out"))?.map_err(|error| broken(&host, &error))?;
        let location = response.headers().get(header::LOCATION).and_then(|to| resolve(&url, to.to_str().ok()?));
        match (response.status(), location) {
            (StatusCode::OK, _) => return Ok(response),
            (status, Some(next)) if status.is_redirection() => url = next,
            (status, _) => return Err(failed(&format!("responded with HTTP status {status}"))),
        }
    }
    Err(failed("redirects too often"))
}
