//! Calls with which nodes exchange outputs and payloads. Their bodies are binary.

use api::wire::LogQuery;
use bytes::Bytes;
use control::state::JobId;
use hyper::Method;
use membership::peers::Call;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use types::Digest;

use crate::outputs::{Attempt, OutputsResponse, Printed};

/// Query of a request for outputs whose sender does not need what the tasks have printed and evaluated.
pub const MINIMAL_QUERY: &str = "minimal";

/// A request for outputs.
#[derive(Serialize, Deserialize)]
pub struct OutputsRequest {
    /// The attempts whose outputs are requested.
    pub tries: Vec<Attempt>,
    /// Whether to include their files.
    pub with_files: bool,
}

pub(crate) fn read_outputs(request: &OutputsRequest, is_minimal: bool) -> Call<OutputsResponse> {
    let body = postcard::to_vec(request).expect("serialization cannot fail");
    let query = if is_minimal { format!("?{MINIMAL_QUERY}") } else { String::new() };
    Call::new(Method::POST, format!("/v1/between/outputs/read{query}"), body.into(), decode)
}

/// `copies` is an encoded [`Copies`](super::keeper::Copies).
pub(crate) fn store_outputs(copies: Bytes) -> Call<()> {
    Call::new(Method::PUT, "/v1/between/outputs".to_owned(), copies, |_| Ok(()))
}

pub(crate) fn running_task_output(job: JobId, task: u32, from: LogQuery) -> Call<Printed> {
    let path = format!("/v1/between/jobs/{}/tasks/{task}?stdout={}&stderr={}", job.0, from.stdout, from.stderr);
    Call::new(Method::GET, path, Bytes::new(), decode)
}

pub(crate) fn read_payload(digest: Digest) -> Call<Bytes> {
    Call::new(Method::GET, format!("/v1/between/payloads/{digest}"), Bytes::new(), Ok)
}

pub(crate) fn store_payload(digest: Digest, payload: Bytes) -> Call<()> {
    Call::new(Method::PUT, format!("/v1/between/payloads/{digest}"), payload, |_| Ok(()))
}

fn decode<T: DeserializeOwned>(body: Bytes) -> Result<T, String> {
    postcard::from_bytes(&body).map_err(|error| error.to_string())
}
