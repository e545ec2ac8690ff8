//! Connects machines to the guest network.

use network::{Link, NetworkError, Plug};
use vm::pool::Jailed;

use super::errors::pool_error;
use crate::engine::{EngineError, ErrorKind};

/// Maximum number of spare taps, for two cores.
pub(super) const SPARE_TAPS_MAX: usize = 8;

impl From<NetworkError> for EngineError {
    fn from(error: NetworkError) -> Self {
        let kind = if error.is_exhausted() { ErrorKind::Exhausted } else { ErrorKind::Host };
        Self { kind, message: format!("guest network: {error}"), remedy: error.remedy() }
    }
}

/// Hands a new link to a machine's worker.
pub(super) fn plug(jailed: &Jailed, plug: Plug) -> Result<Link, EngineError> {
    jailed.plug(plug.descriptor, plug.framing).map_err(pool_error)?;
    Ok(plug.link)
}
