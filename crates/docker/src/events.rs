//! Events of what this socket does and observes.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::broadcast;

use crate::error::Result;
use crate::filters::{Filters, Labels};
use crate::http::{self, Call, Response};
use crate::times::{self, SECOND};

/// Number of events that are kept for `since`, and that a client may fall behind.
const KEPT_MAX: usize = 1024;

#[derive(Clone)]
struct Event {
    kind: &'static str,
    action: String,
    id: String,
    attributes: Labels,
    unix_ns: u64,
}

pub(crate) struct Events {
    kept: Mutex<VecDeque<Event>>,
    sender: broadcast::Sender<Event>,
}

impl Default for Events {
    fn default() -> Self {
        Self { kept: Mutex::default(), sender: broadcast::Sender::new(KEPT_MAX) }
    }
}

impl Events {
    pub(crate) fn add(&self, kind: &'static str, action: &str, id: &str, attributes: Labels) {
        let event = Event { kind, action: action.to_owned(), id: id.to_owned(), attributes, unix_ns: times::now() };
        let mut kept = self.kept.lock();
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(event.clone());
        drop(self.sender.send(event));
    }

    pub(crate) fn follow(&self, call: &Call) -> Result<Response> {
        let filters = Filters::parse(call.value("filters"), &["type", "event", "container", "image", "network", "volume"])?;
        let (since, until) = (call.time("since")?, call.time("until")?);
        let kept = self.kept.lock();
        let is_wanted = |event: &&Event| (since.is_some() || until.is_some()) && Some(event.unix_ns) >= since;
        let (mut past, mut new) = (kept.iter().filter(is_wanted).cloned().collect::<VecDeque<_>>(), self.sender.subscribe());
        let (response, sink) = http::streamed(http::JSON);
        tokio::spawn(async move {
            loop {
                let left = until.map_or(Duration::MAX, |until| Duration::from_nanos(until.saturating_sub(times::now())));
                let event = match past.pop_front() {
                    Some(event) => event,
                    // A client that has fallen too far behind is disconnected, so that it notices.
                    None => match sink.while_open(tokio::time::timeout(left, new.recv())).await {
                        Some(Ok(Ok(event))) => event,
                        _ => return,
                    },
                };
                if until.is_some_and(|until| event.unix_ns > until)
                    || event.matches(&filters) && sink.line(&event.json()).await.is_err()
                {
                    return;
                }
            }
        });
        Ok(response)
    }
}

impl Event {
    fn matches(&self, filters: &Filters) -> bool {
        let attribute = |name: &str| self.attributes.get(name).map_or("", String::as_str);
        let is_about =
            |kind: &str, given: &str| self.kind == kind && (self.id.starts_with(given) || attribute("name") == given);
        filters.is("type", self.kind)
            && filters.any("event", |wanted| self.action == wanted || self.action.split(':').next() == Some(wanted))
            && ["container", "network", "volume"].iter().all(|kind| filters.any(kind, |given| is_about(kind, given)))
            && filters.any("image", |given| is_about("image", given) || attribute("image") == given)
            && filters.has_labels(&self.attributes)
    }

    fn json(&self) -> Value {
        json!({
            "Type": self.kind, "Action": self.action, "Actor": {"ID": self.id, "Attributes": self.attributes},
            "status": self.action, "id": self.id, "from": self.attributes.get("image").cloned().unwrap_or_default(),
            "scope": "local", "time": self.unix_ns / SECOND, "timeNano": self.unix_ns,
        })
    }
}
