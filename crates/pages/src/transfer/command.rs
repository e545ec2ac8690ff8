//! The inputs and outputs of a transfer: ids, answers, commands, counters. The `Display` of a command is a line of its log.

use std::fmt;
use std::time::Duration;

pub use crate::wire::{ExtentId, Urgency};

/// A holder that can be asked. The caller assigns the numbers, and never reuses one for another holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceId(pub u32);

/// One request to one source. The transfer numbers them in the order in which it sends them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A child, or a thread of one, that waits for an extent; numbered by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Waiter(pub u64);

/// The outcome for an extent that was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// It verified and is in memory.
    Published {
        /// Bytes on the wire, after compression.
        wire_bytes: u32,
    },
    /// It did not verify.
    Wrong,
    /// That source does not have it.
    Absent,
}

/// Whether an answer matched an outstanding request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Taken {
    /// It did.
    Expected,
    /// The request is over or unknown, did not ask for that extent, or already had an answer for it. Counted in
    /// [`Stats::stale`]; an extent that was published counts as published nevertheless.
    Stale,
}

/// What the pager is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Ask `source` for `extents`.
    Send {
        /// Identifies the answers.
        request: RequestId,
        /// The source to ask.
        source: SourceId,
        /// 1 to 16 extents of one region, in the order in which they are wanted.
        extents: Vec<ExtentId>,
        /// Demand, replay or stream.
        urgency: Urgency,
    },
    /// Stop the QUIC stream of `request`: its remaining answers are not wanted.
    Cancel {
        /// The request to cancel.
        request: RequestId,
    },
    /// Wake whoever faulted on `extent`: it is in memory.
    Wake {
        /// The extent that is now present.
        extent: ExtentId,
        /// Those that waited for it, in order of arrival.
        waiters: Vec<Waiter>,
    },
    /// `extent` could not be fetched within the deadline. `waiters` are not woken: whoever owns them ends them.
    GiveUp {
        /// The extent that could not be fetched.
        extent: ExtentId,
        /// Those that waited for it, in order of arrival.
        waiters: Vec<Waiter>,
        /// How long the first of them has waited.
        waited: Duration,
    },
    /// `source` sent bytes that did not verify: it is not asked for this image until its quarantine is ended.
    Quarantine {
        /// The source to quarantine.
        source: SourceId,
        /// The extent whose data did not verify.
        extent: ExtentId,
    },
    /// No extent is absent: the image is fully resident.
    Settled,
}

/// Counters since the start, and what is outstanding now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Waiters that had to wait.
    pub waited: u64,
    /// Waiters woken; those that found their extent present are not counted in `waited`.
    pub woken: u64,
    /// Waiters given up.
    pub given_up: u64,
    /// Extents demanded while absent.
    pub demanded: u64,
    /// Of these, extents for which a replay or stream request was already under way.
    pub promoted: u64,
    /// Demand requests sent while another for the same extent was unanswered.
    pub hedged: u64,
    /// Extents asked for as replay.
    pub replayed: u64,
    /// Extents asked for as stream.
    pub streamed: u64,
    /// Extents published, from any source.
    pub published: u64,
    /// Extents that became absent again.
    pub evicted: u64,
    /// Answers that matched no outstanding request.
    pub stale: u64,
    /// Answers "do not have it".
    pub absent_answers: u64,
    /// Requests that failed, stalled, or ended without all answers.
    pub failures: u64,
    /// Times that a source was quarantined.
    pub quarantined: u64,
    /// Extents absent now.
    pub absent: u64,
    /// Extents with waiters now.
    pub demands_now: u64,
    /// Requests under way now.
    pub requests_now: u64,
    /// How long a demand may now stay unanswered before another source is asked too.
    pub hedge_after: Duration,
}

/// Statistics of one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceStats {
    /// Extents that it sent and that were published.
    pub extents: u64,
    /// Bytes that these took on the wire.
    pub wire_bytes: u64,
    /// Its share of [`Stats::failures`].
    pub failures: u64,
    /// Its share of [`Stats::absent_answers`].
    pub absent_answers: u64,
    /// Recent latency of its demands; `None` before the first.
    pub latency: Option<Duration>,
    /// Estimated bandwidth of its link, in bytes per second; `None` until measured.
    pub link_bytes_per_second: Option<u64>,
    /// Bytes of replay and stream that were requested and have not arrived.
    pub outstanding_bytes: u64,
    /// Whether it failed so often lately that it is asked last.
    pub is_suspect: bool,
}

impl fmt::Display for SourceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s{}", self.0)
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

impl fmt::Display for Waiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w{}", self.0)
    }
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
