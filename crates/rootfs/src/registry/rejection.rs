//! The reason that a registry gives for rejecting an upload.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;

/// Maximum size of an error response that is read, in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// Reads the reason from an error response. The text is untrusted.
pub(super) async fn read_reason(body: &mut Incoming) -> Option<String> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
        if bytes.len() > BODY_BYTES_MAX {
            return None;
        }
    }
    parse_reason(&bytes)
}

/// Describes the first error of a body in the format of the OCI distribution specification.
pub(super) fn parse_reason(body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let error = &body["errors"][0];
    let parts: Vec<&str> = ["code", "message", "detail"].into_iter().filter_map(|field| error[field].as_str()).collect();
    (!parts.is_empty()).then(|| parts.join(": "))
}
