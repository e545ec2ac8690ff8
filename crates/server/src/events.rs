//! Handler for the events of the cluster.

use api::Caller;
use api::wire::{ClusterEvent, EventsQuery};
use axum::Extension;
use axum::extract::State as Shared;
use axum::http::HeaderMap;
use axum::response::Sse;
use axum::response::sse::{Event, KeepAlive};
use futures_util::{Stream, StreamExt, stream};

use super::app::App;
use super::error::ApiError;
use super::extract::QueryOf;

/// Follows the events of machines, builds, templates, nodes and jobs
///
/// Server-sent events, each with an `id` and a `ClusterEvent` as its data. The first has only an `id`, from which a client can
/// resume. A caller gets the events of its tenant and of nodes. Gaps are reported with the type `events.missed`.
#[utoipa::path(
    get,
    path = "/v1/events",
    tag = "events",
    params(EventsQuery),
    responses((status = 200, description = "Server-sent events", content_type = "text/event-stream", body = String))
)]
pub(crate) async fn follow(
    Shared(app): Shared<App>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    QueryOf(mut query): QueryOf<EventsQuery>,
) -> Result<Sse<impl Stream<Item = Result<Event, !>>>, ApiError> {
    // A browser repeats the URL when it reconnects, so the header is the newer of the two.
    query.after = headers.get("last-event-id").and_then(|id| id.to_str().ok()).map(str::to_owned).or(query.after);
    let slot = app.stream_slot(&caller)?;
    let follows = query.follow != Some(false);
    let reader = app.services().events.read_events(&caller, query).await?;
    let first = Event::default().id(reader.position().to_string());
    let rounds = stream::unfold((reader, slot), |(mut reader, slot)| async move {
        Some((stream::iter(reader.next().await?), (reader, slot)))
    });

    // A follower resumes at any node. Any other client would take an early end for the end of the events.
    let rounds = rounds.take_until(async move { if follows { app.closed().await } else { std::future::pending().await } });
    let encode = |event: ClusterEvent| Event::default().id(&event.id).json_data(&event).expect("events are plain data");
    Ok(Sse::new(stream::iter([first]).chain(rounds.flatten().map(encode)).map(Ok)).keep_alive(KeepAlive::default()))
}
