//! The HTTP client under `object_store`. It limits the size of responses, follows no redirects, and keeps only the code of an
//! S3 error, because the rest may repeat the request's session token.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::StatusCode;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use rustls::{ClientConfig, RootCertStore};
use thiserror::Error;

/// Size of the largest response body in bytes.
pub(crate) const BODY_LEN_MAX: usize = 8 << 20;
/// S3 closes connections that have been idle for about 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The storage classes whose objects must be restored before they can be read, as they appear in a listing.
const ARCHIVE_CLASSES: [&str; 2] = ["<StorageClass>GLACIER<", "<StorageClass>DEEP_ARCHIVE<"];

/// A pool of HTTP connections.
#[derive(Clone, Debug)]
pub(crate) struct Transport(Client<HttpsConnector<connect::HttpConnector>, HttpRequestBody>);

/// A response with a status other than 2xx.
#[derive(Debug, Error)]
#[error("HTTP status {}{}", status.as_u16(), code.as_ref().map(|code| format!(" ({code})")).unwrap_or_default())]
pub(crate) struct Rejection {
    pub(crate) status: StatusCode,
    pub(crate) code: Option<String>,
}

impl Transport {
    /// Creates a pool that trusts the system's CA certificates.
    pub(crate) fn new() -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut tcp = connect::HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(tcp);
        Self(
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .build(connector),
        )
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let (parts, body) = self.0.request(request).await.map_err(|error| broken(&error))?.into_parts();
        let body = Limited::new(body, BODY_LEN_MAX).collect().await.map_err(|error| broken(&*error))?.to_bytes();
        if !parts.status.is_success() {
            return Err(HttpError::new(HttpErrorKind::Unknown, Rejection { status: parts.status, code: error_code(&body) }));
        }
        let body = if is_listing { Bytes::from(zero_archived_sizes(&body)) } else { body };
        Ok(HttpResponse::from_parts(parts, body.into()))
    }
}

/// Sets the sizes of the archived objects in a listing to 0, without changing its length. Such objects cannot be read, and
/// `object_store` does not report storage classes.
pub(crate) fn zero_archived_sizes(listing: &[u8]) -> Vec<u8> {
    let Ok(text) = str::from_utf8(listing) else { return listing.to_vec() };
    let mut changed = Vec::with_capacity(listing.len());
    for object in text.split_inclusive("</Contents>") {
        let start = changed.len();
        changed.extend_from_slice(object.as_bytes());
        let is_archived = ARCHIVE_CLASSES.iter().any(|class| object.contains(class));
        if let Some(at) = object.find("<Size>").filter(|_| is_archived) {
            let size = changed[start + at + "<Size>".len()..].iter_mut();
            size.take_while(|byte| byte.is_ascii_digit()).for_each(|digit| *digit = b'0');
        }
    }
    changed
}

/// Returns an error and its sources, outermost first.
pub(crate) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| (*error).source())
}

fn broken(error: &(dyn Error + 'static)) -> HttpError {
    let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
    HttpError::new(HttpErrorKind::Request, std::io::Error::other(cause))
}

/// Extracts the code from the XML of an S3 error.
pub(crate) fn error_code(body: &[u8]) -> Option<String> {
    let (_, rest) = str::from_utf8(body).ok()?.split_once("<Code>")?;
    let (code, _) = rest.split_once("</Code>")?;
    (code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric())).then(|| code.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_archived_objects_are_listed_as_empty() {
        let listing = |sizes: [&str; 4]| {
            let objects = ["STANDARD", "GLACIER", "GLACIER_IR", "DEEP_ARCHIVE"].iter().zip(sizes).map(|(class, size)| {
                format!("<Contents><Key>7.pack</Key><Size>{size}</Size><StorageClass>{class}</StorageClass></Contents>")
            });
            format!("<ListBucketResult>{}</ListBucketResult>", objects.collect::<Vec<_>>().concat()).into_bytes()
        };
        assert_eq!(zero_archived_sizes(&listing(["123"; 4])), listing(["123", "000", "123", "000"]));
    }
}
