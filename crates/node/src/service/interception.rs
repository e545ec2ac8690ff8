//! Makes guests trust the CA with which the node adds secrets to their requests.

use std::time::Duration;

use agent::protocol::{Exec, Exit, FromAgent, ToAgent};
use types::{Digest, MachineId, Tenant};

use super::Machines;
use crate::guest::blocking::{AgentError, BlockingClient};
use crate::guest::guest_error;
use crate::nat::Rules;

const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
const SCRIPT: &str = include_str!("trust.sh");

impl Machines {
    /// Adds the interception of a tenant's requests to a guest's rules, if the tenant has secrets or the rules have headers.
    pub(super) fn with_interception(&self, rules: Rules, tenant: &Tenant) -> Rules {
        match self.engine.nat() {
            Some(nat) => nat.with_interception(rules, tenant),
            None => rules,
        }
    }

    /// Adds the CA of these rules, if they have one, to a guest's trust store. After a failure, such as in an image without a
    /// shell, the guest's TLS clients reject the hosts that have secrets.
    pub(super) fn install_authority(&self, id: MachineId, rules: &Rules) {
        let Some(certificate) = rules.interception().map(|of| of.certificate.as_str()) else { return };
        let name = format!("farfork-{:.12}", Digest::of(certificate.as_bytes()).to_string());
        let arguments =
            ["/bin/sh", "-c", SCRIPT, "sh", &name, certificate, agent::sandbox::VARIABLES].map(str::to_owned).into();
        let run = |stream| {
            let mut client = BlockingClient::handshake(stream, INSTALL_TIMEOUT)?;
            let mut message = client.exchange(&ToAgent::Exec(Exec { arguments, ..Exec::default() }))?;
            while matches!(message, FromAgent::Stdout(_) | FromAgent::Stderr(_)) {
                message = client.next_message()?;
            }
            Ok::<_, AgentError>(message == FromAgent::Exited(Exit::Status(0)))
        };
        match self.engine.connect(id).and_then(|stream| run(stream).map_err(|error| guest_error("adding a CA", &error, &[]))) {
            Ok(true) => {}
            outcome => tracing::warn!(machine = %id, ?outcome, "the guest does not trust the CA of its tenant's secrets"),
        }
    }
}
