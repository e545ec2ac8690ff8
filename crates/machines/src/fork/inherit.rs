//! The limits that a branch inherits. A request changes only those that it names. The allow and deny lists come with the image.

use api::wire::{ForkRequest, RateLimits};

/// Completes the request for a branch with the limits of its parent.
pub(crate) fn inherit(request: &mut ForkRequest, parent: &node::registry::Machine) {
    request.limit_bytes = request.limit_bytes.or(parent.limit_bytes);
    request.terms.survive = request.terms.survive.or(parent.terms.survive);
    request.terms.idle_ms = request.terms.idle_ms.or(parent.terms.idle_ms);
    if let Some(template) = parent.terms.template() {
        request.terms.labels.insert(api::rules::TEMPLATE_LABEL.to_owned(), template);
    }
    let (asked, inherited) = (request.terms.rate_limits, parent.terms.rate_limits);
    request.terms.rate_limits = RateLimits {
        cpu_millis: asked.cpu_millis.or(inherited.cpu_millis),
        disk_bytes_per_second: asked.disk_bytes_per_second.or(inherited.disk_bytes_per_second),
        network_bytes_per_second: asked.network_bytes_per_second.or(inherited.network_bytes_per_second),
    };
}
