//! Requests to a node's HTTP API, as its owner sends them. They pass all middleware, but no socket.

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, header};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::ServiceExt;

use crate::clients::{admin, text};
use crate::process::Process;

impl Process {
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        self.send(Method::GET, path, Body::empty()).await
    }

    pub(crate) async fn post<T: DeserializeOwned>(&self, path: &str, body: Value) -> Result<T, String> {
        self.send(Method::POST, path, Body::from(body.to_string())).await
    }

    pub(crate) async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        self.send(Method::DELETE, path, Body::empty()).await
    }

    /// The error has the status and the body of the response.
    async fn send<T: DeserializeOwned>(&self, method: Method, path: &str, body: Body) -> Result<T, String> {
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, "application/json");
        let request = request.header(header::HOST, "localhost").extension(admin()).body(body).map_err(text)?;
        let response = self.api.router().oneshot(request).await.map_err(text)?;

        let status = response.status();
        let bytes = to_bytes(response.into_body(), usize::MAX).await.map_err(text)?;
        if !status.is_success() {
            return Err(format!("{path}: {status}: {}", String::from_utf8_lossy(&bytes)));
        }
        serde_json::from_slice(&bytes).map_err(|error| format!("{path}: {error}"))
    }
}
