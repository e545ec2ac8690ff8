//! Pagination of lists.

use axum::Json;
use axum::http::{HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::Value;

use crate::error::{Refusal, query};

/// Default number of rows per page.
const PAGE: usize = 100;
/// Maximum number of rows per page.
const PAGE_MAX: usize = 10_000;

/// Returns the requested page of rows. Pages start at a row key rather than an offset, so that removing the rows of one page,
/// for example by killing those sandboxes, does not make the next page skip rows.
pub(crate) fn page(uri: &Uri, mut rows: Vec<(String, Value)>) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Page {
        order: Option<String>,
        limit: Option<usize>,
        next_token: Option<String>,
    }
    let Page { order, limit, next_token } = query(uri)?;
    let compare = |one: &String, other: &String| if order.as_deref() == Some("asc") { one.cmp(other) } else { other.cmp(one) };
    rows.sort_by(|(one, _), (other, _)| compare(one, other));
    let first = next_token.filter(|token| !token.is_empty());
    let mut rest = rows.into_iter().skip_while(|(key, _)| first.as_ref().is_some_and(|first| compare(key, first).is_lt()));
    let rows: Vec<Value> = rest.by_ref().take(limit.unwrap_or(PAGE).clamp(1, PAGE_MAX)).map(|(_, row)| row).collect();
    let mut response = Json(rows).into_response();
    if let Some(Ok(next)) = rest.next().map(|(key, _)| HeaderValue::try_from(key)) {
        response.headers_mut().insert("x-next-token", next);
    }
    Ok(response)
}
