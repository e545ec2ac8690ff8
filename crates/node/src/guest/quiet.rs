//! Asks a guest for how long it has nothing to do.

use std::time::Duration;

use agent::protocol::{FromAgent, ToAgent};

use super::blocking::{AgentError, BlockingClient, unexpected};
use super::identity::Reconnect;

/// A guest that takes longer to respond is busy.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that is believed, so that it can be added to an `Instant`.
const QUIET_MAX: Duration = Duration::from_hours(24);

/// The time in which nothing happens in a guest, unless it gets input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quiet {
    pub(crate) time: Duration,
    /// Whether something happens then. Otherwise the time is only the longest that the guest's clocks can skip.
    pub(crate) has_timer: bool,
}

impl Quiet {
    pub(crate) const BUSY: Self = Self { time: Duration::ZERO, has_timer: true };
}

/// Asks a guest's agent. The connection has been closed when this returns. A guest that does not respond counts as busy.
pub(crate) fn quiet_time(connect: Reconnect<'_>) -> Quiet {
    ask(connect).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot ask a guest whether it is idle");
        Quiet::BUSY
    })
}

fn ask(connect: Reconnect<'_>) -> Result<Quiet, AgentError> {
    let mut client = BlockingClient::handshake(connect().ok_or(AgentError::Gone)?, TIMEOUT)?;
    if !client.capabilities()?.quiet_time {
        return Ok(Quiet::BUSY);
    }

    let quiet = match client.exchange(&ToAgent::QuietTime)? {
        FromAgent::QuietFor { milliseconds, has_timer } => {
            Quiet { time: Duration::from_millis(milliseconds).min(QUIET_MAX), has_timer }
        }
        other => return Err(unexpected(&other)),
    };

    // A machine with an open stream cannot be parked.
    match client.next_message() {
        Err(AgentError::Gone) => Ok(quiet),
        Err(error) => Err(error),
        Ok(other) => Err(unexpected(&other)),
    }
}
