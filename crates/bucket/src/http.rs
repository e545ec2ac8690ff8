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
    /// The region of the bucket, if the response names it.
    pub(crate) region: Option<String>,
}

impl Transport {
    /// Creates a pool that trusts the system's CA certificates.
    pub(crate) fn new() -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange; see `rustls` in Cargo.toml")]
        let provider = rustls::crypto::ring::default_provider();
        let tls = ClientConfig::builder_with_provider(Arc::new(provider))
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
            let region = parts.headers.get("x-amz-bucket-region").and_then(|value| region_name(value.as_bytes()));
            let rejection = Rejection { status: parts.status, code: error_code(&body), region };
            return Err(HttpError::new(HttpErrorKind::Unknown, rejection));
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

/// Returns the value of a header if it can be the name of a region.
pub(crate) fn region_name(value: &[u8]) -> Option<String> {
    let is_name = (1..=64).contains(&value.len()) && value.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'-');
    is_name.then(|| String::from_utf8_lossy(value).into_owned())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;
    use crate::{Bucket, BucketError, Settings};

    /// Writes an object to a local server that is in `eu-central-1` and has Object Lock.
    fn write_with(more: &[(&str, &str)]) -> Result<(), BucketError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let head: String = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            stream.read_exact(&mut [0]).unwrap();

            let (status, body) = match (head.contains("/eu-central-1/s3/"), head.contains("x-amz-checksum-sha256: ")) {
                (false, _) => ("301 Moved Permanently", "<Error><Code>PermanentRedirect</Code></Error>"),
                (true, false) => ("400 Bad Request", "<Error><Code>InvalidRequest</Code></Error>"),
                (true, true) => ("200 OK", ""),
            };
            let headers = format!("x-amz-bucket-region: eu-central-1\r\netag: \"1\"\r\ncontent-length: {}", body.len());
            stream.get_mut().write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
        });

        let variables = [("AWS_ENDPOINT_URL", endpoint.as_str()), ("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        let variables = variables.iter().chain(more).map(|&(name, value)| (name.to_owned(), value.to_owned().into())).collect();
        let settings = Settings { url: "s3://abc".parse().unwrap(), variables, timeout: Duration::from_mins(1) };
        Bucket::open(&settings)?.write_file("file", vec![1])
    }

    #[test]
    fn hints_lead_to_the_region_and_the_checksum_that_a_bucket_requires() {
        let error = write_with(&[]).unwrap_err();
        assert!(error.to_string().contains("eu-central-1") && error.remedy().contains("AWS_REGION"), "{error:?}");

        let region = ("AWS_REGION", "eu-central-1");
        let error = write_with(&[region]).unwrap_err();
        assert!(error.remedy().contains("AWS_CHECKSUM_ALGORITHM=sha256"), "{error:?}");

        write_with(&[region, ("AWS_CHECKSUM_ALGORITHM", "sha256")]).unwrap();
    }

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
