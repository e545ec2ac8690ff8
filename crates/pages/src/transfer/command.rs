//! Inputs and outputs of a transfer: IDs, responses, commands and counters. A command's `Display` output is its log line.

use std::fmt;
use std::time::Duration;

pub use crate::wire::{ExtentId, Urgency};

/// ID of a holder to fetch from. The caller assigns the IDs and never reuses one for another holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("s{_0}")]
pub struct SourceId(pub u32);

/// ID of a request to a source, assigned in the order of sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("r{_0}")]
pub struct RequestId(pub u64);

/// ID of a child, or of a child's thread, that waits for an extent. The caller assigns the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("w{_0}")]
pub struct Waiter(pub u64);

/// The outcome for an extent that was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The extent passed verification and is in memory.
    Published {
        /// Bytes on the wire, after compression.
        wire_bytes: u32,
    },
    /// The extent failed verification.
    Wrong,
    /// The source does not have the extent.
    Absent,
}

/// Whether a response matched an outstanding request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum ResponseMatch {
    /// The response matched.
    Expected,
    /// The response was not expected: its request is finished or unknown, did not include the extent, or already had a response
    /// for it. It is counted in [`Stats::stale`]. If the caller published the extent, the transfer still marks it as present.
    Stale,
}

/// An action for the pager to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Request `extents` from `source`.
    Send {
        /// ID that the caller must pass when it reports the responses to this request.
        request: RequestId,
        /// The source to send the request to.
        source: SourceId,
        /// 1 to 16 extents of one region, in the order in which they are wanted.
        extents: Vec<ExtentId>,
        /// Priority of the request: demand, replay or stream.
        urgency: Urgency,
    },
    /// Stop the QUIC stream of `request`: its remaining responses are not needed.
    Cancel {
        /// The request to cancel.
        request: RequestId,
    },
    /// Wake the waiters that faulted on `extent`, which is in memory.
    Wake {
        /// The extent that is now present.
        extent: ExtentId,
        /// The extent's waiters, in order of arrival.
        waiters: Vec<Waiter>,
    },
    /// `extent` could not be fetched within the deadline. The `waiters` will not be woken, so the caller must kill their
    /// machines.
    GiveUp {
        /// The extent that could not be fetched.
        extent: ExtentId,
        /// The waiters that timed out, in order of arrival.
        waiters: Vec<Waiter>,
        /// How long the first waiter has waited.
        waited: Duration,
    },
    /// `source` sent data that failed verification. It gets no requests for this image until its quarantine ends.
    Quarantine {
        /// The source to quarantine.
        source: SourceId,
        /// The extent whose data did not verify.
        extent: ExtentId,
    },
    /// No extent is absent: the image is fully resident.
    Settled,
}

/// Counters since the start of a transfer, and gauges of its current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Number of waiters whose extent was not yet in memory.
    pub waited: u64,
    /// Number of waiters woken after their extent arrived. Excludes waiters whose extent was already in memory, as `waited`
    /// does.
    pub woken: u64,
    /// Waiters that timed out.
    pub given_up: u64,
    /// Number of extents that a child needed before they were in memory.
    pub demanded: u64,
    /// Demanded extents for which a replay or stream request was already in flight.
    pub promoted: u64,
    /// Demand requests sent while another request for the same extent was in flight.
    pub hedged: u64,
    /// Extents requested by the replay.
    pub replayed: u64,
    /// Extents requested by the stream.
    pub streamed: u64,
    /// Number of extents that were verified and placed in memory, from any source.
    pub published: u64,
    /// Number of extents that were evicted from memory.
    pub evicted: u64,
    /// Responses that matched no outstanding request.
    pub stale: u64,
    /// Responses saying that the source does not have the extent.
    pub absent_answers: u64,
    /// Requests that failed, stalled or ended incomplete.
    pub failures: u64,
    /// Times that a source was quarantined.
    pub quarantined: u64,
    /// Number of extents that are currently not in memory.
    pub absent: u64,
    /// Number of extents that a child is currently waiting for.
    pub demands_now: u64,
    /// Requests currently in flight.
    pub requests_now: u64,
    /// Current hedge delay: how long a demand waits for a response before it is also sent to another source.
    pub hedge_after: Duration,
}

/// Statistics of one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceStats {
    /// Number of extents from this source that were verified and placed in memory.
    pub extents: u64,
    /// Wire size in bytes of the extents counted in `extents`.
    pub wire_bytes: u64,
    /// This source's share of [`Stats::failures`].
    pub failures: u64,
    /// This source's share of [`Stats::absent_answers`].
    pub absent_answers: u64,
    /// Recent mean latency of demands; `None` before the first demand.
    pub latency: Option<Duration>,
    /// Estimated bandwidth of the link, in bytes per second; `None` until measured.
    pub link_bytes_per_second: Option<u64>,
    /// Bytes that replay and stream requests have asked this source for, and that have not arrived yet.
    pub outstanding_bytes: u64,
    /// Whether the source has failed so often recently that it is tried last.
    pub is_suspect: bool,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send { request, source, extents, urgency } => {
                write!(f, "send {request} to {source}: {urgency}")?;
                list(f, extents)
            }
            Self::Cancel { request } => write!(f, "cancel {request}"),
            Self::Wake { extent, waiters } => {
                write!(f, "wake at {extent}:")?;
                list(f, waiters)
            }
            Self::GiveUp { extent, waiters, waited } => {
                write!(f, "give up {extent} after {waited:?}:")?;
                list(f, waiters)
            }
            Self::Quarantine { source, extent } => write!(f, "quarantine {source}: {extent} did not verify"),
            Self::Settled => f.write_str("settled"),
        }
    }
}

fn list(f: &mut fmt::Formatter<'_>, items: &[impl fmt::Display]) -> fmt::Result {
    items.iter().try_for_each(|item| write!(f, " {item}"))
}
