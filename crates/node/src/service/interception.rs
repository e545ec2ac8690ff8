//! Makes guests trust the CA with which the node adds secrets to their requests.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use agent::protocol::{FromAgent, PIECE, ToAgent};
use types::{MachineId, Tenant};

use super::old_agents;
use super::{Machines, in_parallel};
use crate::guest::blocking::{AgentError, BlockingClient, unexpected};
use crate::guest::identity::greet;
use network::Rules;

/// Timeout for all guests of a fork together, since a guest can hold up its own installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(20);
const INSTALL_TIMEOUT_PER_GUEST: Duration = Duration::from_millis(500);
/// The host's bundle, for images without one. Clients that brought their own would otherwise trust only the CA.
static ROOTS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let bundles = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];
    bundles.into_iter().find_map(|path| std::fs::read(path).ok()).unwrap_or_default()
});

impl Machines {
    /// Adds the interception of a tenant's requests to a guest's rules, if the tenant has secrets or the rules have headers.
    pub(super) fn with_interception(&self, rules: Rules, tenant: &Tenant) -> Rules {
        match self.engine.gateway() {
            Some(gateway) => gateway.with_interception(rules, tenant),
            None => rules,
        }
    }

    /// Installs the CA of these rules before a child gets its identity, so that its programs never run without it. Older agents
    /// and failures are left to [`Self::install_authority`].
    pub(super) fn install_authority_early(&self, id: MachineId, rules: &Rules) {
        let Some(certificate) = rules.interception().map(|of| of.certificate.as_str()) else { return };
        let install = |mut client: BlockingClient| {
            if client.capabilities()?.trust { install_by_agent(&mut client, id, certificate) } else { Ok(()) }
        };
        if let Err(error) = self.greet_agent(id, INSTALL_TIMEOUT).and_then(install) {
            tracing::debug!(machine = %id, %error, "cannot install the CA before the identity");
        }
    }

    /// Makes guests trust the CA of these rules, if they have one. After a failure, that guest's TLS clients reject the hosts
    /// that have secrets.
    pub(super) fn install_authority(&self, ids: &[MachineId], rules: &Rules) {
        let Some(certificate) = rules.interception().map(|of| of.certificate.as_str()) else { return };
        let until = Instant::now() + INSTALL_TIMEOUT + INSTALL_TIMEOUT_PER_GUEST.mul_f64(ids.len() as f64);
        in_parallel(ids, |id| {
            let install = |mut client: BlockingClient| {
                if client.capabilities()?.trust {
                    install_by_agent(&mut client, *id, certificate)
                } else {
                    old_agents::install_authority(&mut client, certificate, &ROOTS)
                }
            };
            if let Err(error) = self.greet_agent(*id, until.saturating_duration_since(Instant::now())).and_then(install) {
                tracing::warn!(machine = %id, %error, "the guest does not trust the CA of its tenant's secrets");
            }
        });
    }

    pub(super) fn greet_agent(&self, id: MachineId, timeout: Duration) -> Result<BlockingClient, AgentError> {
        greet(self.engine.connect(id).map_err(|_| AgentError::Gone)?, &|| self.engine.connect(id).ok(), timeout)
    }
}

fn install_by_agent(client: &mut BlockingClient, machine: MachineId, certificate: &str) -> Result<(), AgentError> {
    match client.exchange(&ToAgent::TrustAuthority { machine, certificate: certificate.to_owned() })? {
        FromAgent::Done => Ok(()),
        FromAgent::NeedsRoots => {
            client.send_all(&ROOTS.chunks(PIECE).map(|piece| ToAgent::Data(piece.to_vec())).collect::<Vec<_>>())?;
            client.request_done(&ToAgent::DataEnd)
        }
        other => Err(unexpected(&other)),
    }
}
