//! Requests by literal path, for tests, benchmarks and fault injection. The command line uses only [`Client`].

use hyper::Method;
use hyper::body::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Client, ClientError, Parsed, Target};

/// A [`Client`] that can also send requests to any path. The caller encodes the path, with [`segment`](super::segment).
///
/// A `Client` cannot be converted into this type, so code that is given a `Client` is limited to the typed routes.
#[derive(Clone, Debug, derive_more::Deref)]
pub struct RawClient(Client);

impl RawClient {
    /// Creates a client for `target`.
    #[must_use]
    pub fn new(target: Target) -> Self {
        Self(Client::new(target))
    }

    /// Sends a GET request.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Parsed<T>, ClientError> {
        self.0.get(path).await
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<Parsed<T>, ClientError> {
        self.0.delete(path).await
    }

    /// Sends a POST request with `body` as JSON.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<Parsed<T>, ClientError> {
        self.0.post(path, body).await
    }

    /// Sends a POST request with a body that is already encoded as JSON.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn post_bytes<T: DeserializeOwned>(&self, path: &str, body: Bytes) -> Result<Parsed<T>, ClientError> {
        self.0.call(Method::POST, path, body).await
    }

    /// Sends a GET request and passes each chunk of the response body to `each`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the request.
    pub async fn download<E: From<ClientError>>(&self, path: &str, each: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        self.0.open(path).await?.try_for_each(each).await
    }
}
