//! Requests with large bodies.
//!
//! A node that refuses a request closes the connection without reading its body. A client that is still sending gets a write
//! error instead of the response, so the body is held back until the node requests it (`Expect: 100-continue`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::{Bytes, Frame, Incoming};
use hyper::http::request;
use hyper::{Response, StatusCode, header};
use serde::de::DeserializeOwned;
use tokio::sync::Notify;

use super::{Client, ClientError, Parsed, parse_response};

/// Maximum size of a body that is sent without waiting for `100 Continue`. Such a body fits into a socket's buffer.
pub(super) const SMALL_BODY_BYTES: usize = 64 << 10;
/// Timeout for `100 Continue`, after which the body is sent anyway. A proxy might not forward that response.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(3);

impl Client {
    pub(super) async fn send_large<T: DeserializeOwned>(
        &self,
        request: request::Builder,
        pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<Parsed<T>, ClientError> {
        parse_response(self.start_large(request, pieces).await?).await
    }

    /// Sends a request with a large body, and returns the response once its headers have arrived.
    pub(super) async fn start_large(
        &self,
        request: request::Builder,
        pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<Response<Incoming>, ClientError> {
        let wanted = Arc::new(Notify::new());
        let waiting = Arc::clone(&wanted);
        let pieces = stream::once(async move {
            tokio::time::timeout(CONTINUE_TIMEOUT, waiting.notified()).await.unwrap_or_default();
            pieces
        });
        let body = StreamBody::new(pieces.flatten().map(frame).boxed());
        let mut request = request.header(header::EXPECT, "100-continue").body(body).map_err(|_| ClientError::Request)?;
        hyper::ext::on_informational(&mut request, move |response| {
            if response.status() == StatusCode::CONTINUE {
                wanted.notify_one();
            }
        });
        let mut sender = self.connect().await?;
        Ok(sender.send_request(request).await?)
    }
}

fn frame(piece: io::Result<Bytes>) -> io::Result<Frame<Bytes>> {
    piece.map(Frame::data)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::client::{RawClient, Target};

    #[tokio::test]
    async fn the_refusal_of_a_large_body_is_reported() {
        let socket = std::env::temp_dir().join(format!("farfork-upload-{}.sock", std::process::id()));
        let listener = UnixListener::bind(&socket).unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let head: Vec<String> =
                BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let body = r#"{"error":{"code":"FORBIDDEN","message":"permission denied","remedy":"ask an admin"}}"#;
            write!(stream, "HTTP/1.1 403 Forbidden\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            head
        });
        let client = RawClient::new(Target::Socket(socket.clone()));
        let refused = client.post_bytes::<()>("/v1/jobs", vec![b' '; 20 << 20].into()).await.unwrap_err();
        std::fs::remove_file(socket).unwrap();
        assert!(matches!(refused, ClientError::Refused { status: StatusCode::FORBIDDEN, .. }), "{refused}");
        assert!(server.join().unwrap().iter().any(|line| line == "expect: 100-continue"));
    }
}
