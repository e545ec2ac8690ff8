//! The settings of a transfer.

use std::time::Duration;

use thiserror::Error;

/// Settings of a [`Transfer`](super::Transfer). The defaults assume machines that wait up to 30 s for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// How long a waiter waits before it times out and its machine is killed. Default: 30 s. Children are lost if this is
    /// shorter than a holder's recovery from a brief failure.
    pub deadline: Duration,
    /// Minimum hedge delay: the time after which an unanswered demand is also sent to another source. Default: 5 ms. With a
    /// lower value, every small delay causes a second request.
    pub hedge_min: Duration,
    /// Hedge delay until there are enough latency samples. Default: 20 ms.
    pub hedge_first: Duration,
    /// Hedge delay as a multiple of the 99th percentile of recent demand latencies. Default: 3.
    pub hedge_factor: u32,
    /// Time that a source may send nothing before its outstanding requests are moved to other sources. Default: 2 s.
    pub stall: Duration,
    /// Time that one request may make no progress while its source is answering other requests. Default: 10 s. A batch of 16
    /// extents takes 8 s at 1 Mbit/s, so with a lower value, transfers over slow links would never finish.
    pub progress_timeout: Duration,
    /// How long to remember which extents a source lacked, counted from its first "absent" response. Default: 250 ms.
    /// Afterwards they may be requested from it again, because it may have fetched them meanwhile.
    pub absent_pause: Duration,
    /// How long streaming pauses after the last demand. Default: 3 ms. A child that faults usually faults again, and data
    /// streamed in between delays its next page. With less, children wait behind the stream; with much more, images become
    /// fully resident late.
    pub quiet: Duration,
    /// Number of consecutive failures that make a source suspect, so that it is tried last. Default: 3.
    pub suspect_after: u32,
    /// How long a source stays suspect after its last failure, unless it sends a good response. Default: 5 s.
    pub suspect_for: Duration,
    /// Maximum outstanding bytes of replay and stream requests per source. Default: 8 MiB. A larger window hides the link's
    /// real capacity, and makes demands queue behind prefetched data.
    pub window_max_bytes: u64,
    /// Bytes that the stream may initially have in flight. Default: 128 KiB. A window above the network path's capacity delays
    /// demands. A smaller window takes more round trips to reach full speed on a high-latency path.
    pub stream_window_first_bytes: u64,
    /// Minimum window of the stream on a link faster than 1 Gbit/s, while no child has faulted for `burst_after`. Default: 2 MiB.
    /// The next demand may queue behind this much. It must fit into the socket's receive buffer. 0 disables bursts.
    pub burst_window_bytes: u64,
    /// Time from the end of `quiet` until the stream may use `burst_window_bytes`. Default: 50 ms.
    pub burst_after: Duration,
    /// One demand in this many goes to a source other than the fastest, to detect when another has become faster. 0 disables
    /// this. Default: 64.
    pub explore_one_in: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(30),
            hedge_min: Duration::from_millis(5),
            hedge_first: Duration::from_millis(20),
            hedge_factor: 3,
            stall: Duration::from_secs(2),
            progress_timeout: Duration::from_secs(10),
            absent_pause: Duration::from_millis(250),
            quiet: Duration::from_millis(3),
            suspect_after: 3,
            suspect_for: Duration::from_secs(5),
            window_max_bytes: 8 << 20,
            stream_window_first_bytes: 128 << 10,
            burst_window_bytes: 2 << 20,
            burst_after: Duration::from_millis(50),
            explore_one_in: 64,
        }
    }
}

impl Config {
    /// Returns the defaults with this deadline, and with the other timeouts shortened as needed to fit into it.
    #[must_use]
    pub fn with_deadline(deadline: Duration) -> Self {
        let usual = Self::default();
        Self {
            deadline,
            stall: usual.stall.min(deadline / 5),
            progress_timeout: usual.progress_timeout.min(deadline / 2),
            absent_pause: usual.absent_pause.min(deadline / 10),
            suspect_for: usual.suspect_for.min(deadline),
            ..usual
        }
    }

    /// Checks every setting.
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let must_be_positive = [
            ("deadline", self.deadline.is_zero()),
            ("hedge_min", self.hedge_min.is_zero()),
            ("hedge_first", self.hedge_first.is_zero()),
            ("hedge_factor", self.hedge_factor == 0),
            ("stall", self.stall.is_zero()),
            ("progress_timeout", self.progress_timeout.is_zero()),
            ("absent_pause", self.absent_pause.is_zero()),
            ("suspect_after", self.suspect_after == 0),
            ("window_max_bytes", self.window_max_bytes == 0),
            ("stream_window_first_bytes", self.stream_window_first_bytes == 0),
        ];
        if let Some((knob, _)) = must_be_positive.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(ConfigError::Zero { knob });
        }
        Ok(())
    }
}

/// Error for an invalid [`Config`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// A setting is 0, which would make the transfer either send no requests or never stop sending them.
    #[error("the image transfer setting {knob} must not be 0")]
    Zero {
        /// Name of the invalid [`Config`] field.
        knob: &'static str,
    },
}

impl ConfigError {
    /// Returns a one-line suggestion for fixing the error.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Zero { .. } => "set it to more than 0, or leave it at its default",
        }
    }
}
