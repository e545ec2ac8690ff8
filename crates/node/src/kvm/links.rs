//! Connects machines to the guest network.

use network::{GuestNetwork, Link, Membership, NetworkError, Plug, Rules};
use types::MachineId;
use vm::pool::Jailed;

use super::KvmEngine;
use super::errors::pool_error;
use crate::engine::{EngineError, ErrorKind, no_guest_network};

/// Maximum number of spare taps, for two cores.
pub(super) const SPARE_TAPS_MAX: usize = 8;

impl From<NetworkError> for EngineError {
    fn from(error: NetworkError) -> Self {
        let kind = if error.is_exhausted() { ErrorKind::Exhausted } else { ErrorKind::Host };
        Self { kind, message: format!("guest network: {error}"), remedy: error.remedy() }
    }
}

impl KvmEngine {
    pub(super) fn network(&self) -> Result<&GuestNetwork, EngineError> {
        self.network.as_deref().ok_or_else(no_guest_network)
    }

    pub(super) fn plug_in(
        &self,
        machine: MachineId,
        rules: Option<&Rules>,
        membership: Option<Membership>,
    ) -> Result<Link, EngineError> {
        let jailed = self.running(machine)?.jailed;
        plug(&jailed, self.network()?.connect(rules, membership)?)
    }
}

/// Hands a new link to a machine's worker.
pub(super) fn plug(jailed: &Jailed, plug: Plug) -> Result<Link, EngineError> {
    jailed.plug(plug.descriptor, plug.framing).map_err(pool_error)?;
    Ok(plug.link)
}
