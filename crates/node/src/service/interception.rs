//! Makes guests trust the CA with which the node adds secrets to their requests.

use std::time::{Duration, Instant};

use agent::protocol::{Exec, Exit, FromAgent, ToAgent};
use types::{Digest, MachineId, Tenant};

use super::{Machines, in_parallel};
use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::guest_error;
use crate::nat::Rules;

/// Timeout for all guests of a fork together, since a guest can hold up its own installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(20);
const INSTALL_TIMEOUT_PER_GUEST: Duration = Duration::from_millis(500);
const SCRIPT: &str = include_str!("trust.sh");

impl Machines {
    /// Adds the interception of a tenant's requests to a guest's rules, if the tenant has secrets or the rules have headers.
    pub(super) fn with_interception(&self, rules: Rules, tenant: &Tenant) -> Rules {
        match self.engine.nat() {
            Some(nat) => nat.with_interception(rules, tenant),
            None => rules,
        }
    }

    /// Adds the CA of these rules, if they have one, to the trust stores of guests. After a failure, such as in an image
    /// without a shell, that guest's TLS clients reject the hosts that have secrets.
    pub(super) fn install_authority(&self, ids: &[MachineId], rules: &Rules) {
        let Some(certificate) = rules.interception().map(|of| of.certificate.as_str()) else { return };
        let name = format!("farfork-{:.12}", Digest::of(certificate.as_bytes()).to_string());
        let until = Instant::now() + INSTALL_TIMEOUT + INSTALL_TIMEOUT_PER_GUEST.mul_f64(ids.len() as f64);
        let run = |stream| {
            let arguments =
                ["/bin/sh", "-c", SCRIPT, "sh", &name, certificate, agent::sandbox::VARIABLES].map(str::to_owned).into();
            let mut client = BlockingClient::handshake(stream, until.saturating_duration_since(Instant::now()))?;
            let mut message = client.exchange(&ToAgent::Exec(Exec { arguments, ..Exec::default() }))?;
            while matches!(message, FromAgent::Stdout(_) | FromAgent::Stderr(_)) {
                message = client.next_message()?;
            }
            Ok::<_, AgentError>(message == FromAgent::Exited(Exit::Status(0)))
        };
        in_parallel(ids, |id| {
            match self
                .engine
                .connect(*id)
                .and_then(|stream| run(stream).map_err(|error| guest_error("adding a CA", &error, &[])))
            {
                Ok(true) => {}
                outcome => tracing::warn!(machine = %id, ?outcome, "the guest does not trust the CA of its tenant's secrets"),
            }
        });
    }
}
