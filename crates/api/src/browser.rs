//! Headers of requests from browsers.

use hyper::header::{self, HeaderMap, HeaderValue};

/// Prefix of the WebSocket subprotocol that carries a token.
const BEARER_PROTOCOL: &str = "farfork.bearer.";

/// Removes a token from the offered WebSocket subprotocols, so that it is not forwarded, and returns it.
pub fn take_token(headers: &mut HeaderMap) -> Option<String> {
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split(',').map(str::trim);
    let (tokens, others): (Vec<&str>, Vec<&str>) = offered.partition(|protocol| protocol.starts_with(BEARER_PROTOCOL));
    let (token, others) = (tokens.first()?[BEARER_PROTOCOL.len()..].to_owned(), HeaderValue::try_from(others.join(", ")).ok()?);
    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
    Some(token)
}

/// Returns whether a page of another origin has caused the request. Another port of the same host is another origin.
#[must_use]
pub fn is_from_other_origin(headers: &HeaderMap) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let is_own = |origin: &HeaderValue| {
        origin.to_str().ok().and_then(|url| url.split_once("://")).is_some_and(|url| Some(url.1) == host)
    };
    headers.get(header::ORIGIN).is_some_and(|origin| !is_own(origin))
        || headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

/// Returns whether a script or form of the page's own origin has sent the request.
#[must_use]
pub fn is_from_own_page(headers: &HeaderMap) -> bool {
    let is_marked =
        headers.contains_key(header::ORIGIN) || headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin");
    is_marked && !is_from_other_origin(headers)
}
