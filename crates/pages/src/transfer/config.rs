//! The settings of a transfer.

use std::time::Duration;

use thiserror::Error;

/// Settings of a [`Transfer`](super::Transfer). The defaults assume machines that wait up to 30 s for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// How long a waiter waits before it is given up. 30 s. Its machine is then killed, so a deadline shorter than a holder's
    /// recovery from a brief failure costs children.
    pub deadline: Duration,
    /// Minimum time after which an unanswered demand is also sent to another source. 5 ms. With less, every hiccup costs a
    /// second request.
    pub hedge_min: Duration,
    /// The same, until enough demands have been answered to know the usual latency. 20 ms.
    pub hedge_first: Duration,
    /// The same, as a multiple of the 99th percentile of recent demands. 3.
    pub hedge_factor: u32,
    /// How long a source may send nothing at all while requests to it are outstanding. 2 s. They then go to other sources.
    pub stall: Duration,
    /// How long one request may get no answer while its source answers others. 10 s. A link of 1 Mbit/s takes 8 s for a batch
    /// of 16 extents: with less, transfers over slow links would never end.
    pub patience: Duration,
    /// How long to remember which extents a source lacked, counted from the first one. 250 ms. Then all are forgotten and may
    /// be requested again, since the source may have fetched them itself.
    pub absent_pause: Duration,
    /// How long streaming pauses after the last demand. 3 ms. A child that faults once faults again, and what is streamed in
    /// between delays its next page. With less, children wait behind the stream; with much more, images become fully resident
    /// late.
    pub quiet: Duration,
    /// Failures in a row that make a source suspect: it is asked last. 3.
    pub suspect_after: u32,
    /// How long it stays suspect without another failure or a good answer. 5 s.
    pub suspect_for: Duration,
    /// Most bytes of replay and stream that may be outstanding at one source. 8 MiB. More hides what a link can do, and demands
    /// wait behind it.
    pub window_max_bytes: u64,
    /// The window with which the stream begins; 128 KiB. Demands wait behind what the path cannot hold of it; less takes more round
    /// trips to fill a long path.
    pub stream_window_first_bytes: u64,
    /// One demand in this many goes to a source other than the fastest, to notice when another has become faster; 0 for none.
    /// 64.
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
            patience: Duration::from_secs(10),
            absent_pause: Duration::from_millis(250),
            quiet: Duration::from_millis(3),
            suspect_after: 3,
            suspect_for: Duration::from_secs(5),
            window_max_bytes: 8 << 20,
            stream_window_first_bytes: 128 << 10,
            explore_one_in: 64,
        }
    }
}

impl Config {
    /// The default with another deadline, and the other times shortened where needed to fit into it.
    #[must_use]
    pub fn with_deadline(deadline: Duration) -> Self {
        let usual = Self::default();
        Self {
            deadline,
            stall: usual.stall.min(deadline / 5),
            patience: usual.patience.min(deadline / 2),
            absent_pause: usual.absent_pause.min(deadline / 10),
            suspect_for: usual.suspect_for.min(deadline),
            ..usual
        }
    }

    /// Checks every setting.
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        let least_one = [
            ("deadline", self.deadline.is_zero()),
            ("hedge_min", self.hedge_min.is_zero()),
            ("hedge_first", self.hedge_first.is_zero()),
            ("hedge_factor", self.hedge_factor == 0),
            ("stall", self.stall.is_zero()),
            ("patience", self.patience.is_zero()),
            ("absent_pause", self.absent_pause.is_zero()),
            ("suspect_after", self.suspect_after == 0),
            ("window_max_bytes", self.window_max_bytes == 0),
            ("stream_window_first_bytes", self.stream_window_first_bytes == 0),
        ];
        if let Some((knob, _)) = least_one.into_iter().find(|(_, is_zero)| *is_zero) {
            return Err(ConfigError::Zero { knob });
        }
        Ok(())
    }
}

/// Why a [`Config`] was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// With 0 the transfer would never send a request, or never stop sending them.
    #[error("{knob} is 0")]
    Zero {
        /// The field of [`Config`].
        knob: &'static str,
    },
}

impl ConfigError {
    /// What to do about it, in one line.
    #[must_use]
    pub const fn remedy(&self) -> &'static str {
        match self {
            Self::Zero { .. } => "set it to more than 0, or leave it at its default",
        }
    }
}
