//! A minimal blocking HTTP/1.1 client for Unix sockets.
//!
//! `api::Client` is asynchronous and opens a connection per request, which would add to the times of C2 and R1. This client
//! keeps its connection open, and also drives the APIs of other VMMs.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, ensure};

/// Sends a request and returns the response, headers included. Fails unless the status is a success.
pub(crate) fn request(connection: &mut UnixStream, method: &str, path: &str, body: &str) -> Result<String> {
    send(connection, method, path, body)?;
    response(connection).with_context(|| format!("{method} {path}"))
}

/// Sends a request without waiting for the response.
pub(crate) fn send(connection: &mut UnixStream, method: &str, path: &str, body: &str) -> Result<()> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    );
    Ok(connection.write_all(format!("{head}{body}").as_bytes())?)
}

/// Reads the response to a request sent with [`send`]. Fails unless the status is a success.
pub(crate) fn response(connection: &mut UnixStream) -> Result<String> {
    let mut response = String::new();
    loop {
        let mut part = [0; 4096];
        let read = connection.read(&mut part).context("reading the response")?;
        ensure!(read > 0, "the connection was closed before the response was complete");
        response.push_str(&String::from_utf8_lossy(&part[..read]));
        if let Some((head, body)) = response.split_once("\r\n\r\n") {
            let due = head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length:")?.trim().parse().ok());
            if body.len() >= due.unwrap_or(0) {
                break;
            }
        }
    }
    ensure!(response.starts_with("HTTP/1.1 20"), "{response}");
    Ok(response)
}

/// Parses the body of a response as JSON.
pub(crate) fn json(response: &str) -> Result<serde_json::Value> {
    let (_, body) = response.split_once("\r\n\r\n").context("the response has no body")?;
    Ok(serde_json::from_str(body)?)
}
