//! Events about machines that the registry does not report itself.

use api::wire::{ClusterEvent, Lifecycle};
use node::settings::Record;

/// Returns an event about a machine, whose state is `lifecycle` afterwards.
pub(crate) fn event(kind: &str, lifecycle: Lifecycle, record: &Record) -> ClusterEvent {
    let labels = node::registry::visible_labels(&record.terms);
    ClusterEvent {
        machine: Some(record.id),
        lifecycle: Some(lifecycle),
        parent: record.parent,
        name: record.name.as_ref().map(ToString::to_string),
        labels,
        ..ClusterEvent::new(kind, Some(&record.tenant))
    }
}
