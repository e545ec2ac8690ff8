//! The state of a source: a node that the pager reads an image from.

use std::fmt;

use api::wire::SourceState;
use pages::client::Link;
use pages::transfer::SourceStats;
use pages::wire::LeaseToken;

/// Link rate in bytes per second below which compression pays off. lz4 compresses about 400 MB/s per core.
const COMPRESS_BELOW: u64 = 40_000_000;
/// Link rate in bytes per second from which a stream uses several flows. Some clouds limit each flow to 5 Gbit/s.
const SPREAD_FROM: u64 = 400_000_000;

/// A node that an image is read from.
pub(super) struct Source {
    pub(super) link: Link,
    /// The read lease, while there is one.
    pub(super) lease: Option<LeaseToken>,
    pub(super) state: SourceState,
    pub(super) last_error: Option<String>,
}

/// Returns whether extents from a source are worth compressing. The first extents are compressed before the link's rate is
/// known: they are page tables and stacks, which are mostly zeros, and a child is waiting for them.
pub(super) fn may_compress(stats: &SourceStats) -> bool {
    stats.extents == 0 || stats.link_bytes_per_second.is_some_and(|rate| rate < COMPRESS_BELOW)
}

/// Returns whether the stream from a source is fast enough to be worth a further connection.
pub(super) fn should_spread(stats: &SourceStats) -> bool {
    stats.link_bytes_per_second.is_some_and(|rate| rate >= SPREAD_FROM)
}

impl Source {
    /// Suspends reads from this source because it sent corrupt data.
    pub(super) fn quarantine(&mut self) {
        self.state = SourceState::Quarantined;
        self.lease = None;
    }

    pub(super) fn facts(&self, stats: Option<&SourceStats>) -> api::wire::Source {
        let stats = stats.copied().unwrap_or_default();
        let is_suspect = self.state == SourceState::Good && stats.is_suspect;
        api::wire::Source {
            address: self.link.address().to_string(),
            node: self.link.peer().map(|peer| peer.node),
            extents: stats.extents,
            bytes: stats.wire_bytes,
            failures: stats.failures,
            state: if is_suspect { SourceState::Suspect } else { self.state },
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.link.address())?;
        match (self.state, &self.last_error) {
            (SourceState::Quarantined, _) => f.write_str(" (sent corrupt data)"),
            (_, Some(error)) => write!(f, " ({error})"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_extents_are_compressed_and_later_ones_on_slow_links() {
        let of = |extents, link_bytes_per_second| {
            may_compress(&SourceStats { extents, link_bytes_per_second, ..SourceStats::default() })
        };
        assert_eq!(
            [of(0, None), of(3, None), of(3, Some(COMPRESS_BELOW)), of(3, Some(COMPRESS_BELOW / 4))],
            [true, false, false, true]
        );
    }
}
