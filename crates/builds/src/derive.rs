//! Derives a template from another: a child of the base is warmed up and sealed like a freshly booted guest, and then saved.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use agent::build::START_FILE;
use agent::protocol::GateRules;
use node::engine::{EngineError, ErrorKind};
use node::guest::start;
use node::guest::template::{Parent, WarmUp, close_gate, warm_up};
use node::registry::{Exit, Machine};
use node::service::Machines;
use node::{NodeError, Service};
use tokio::sync::Semaphore;
use types::{FullName, MachineId};

use crate::machine::Network;
use crate::{Build, BuildError};

/// Limits concurrent derivations. Each occupies a slot of the node's request queue, which forks and kills need too.
static TURNS: Semaphore = Semaphore::const_new(8);

/// Inputs of a derived template.
#[derive(Clone, Debug)]
pub struct Derivation {
    /// Template that is forked.
    pub base: FullName,
    /// Commands that run in the child.
    pub warm: WarmUp,
    /// Whether the child is connected to the guest network.
    pub network: bool,
    /// Rules for which secrets and open connections the guest may contain when it is sealed.
    pub rules: GateRules,
    /// Timeout for each command.
    pub deadline: Duration,
}

impl Build<'_> {
    /// Saves a derived template under a name. The store keeps only the extents in which it differs from its base.
    pub(crate) async fn derive(&self, name: &FullName, derivation: &Derivation) -> Result<(), BuildError> {
        let Derivation { base, warm, network, rules, deadline } = derivation.clone();
        let _turn = TURNS.acquire().await;
        // Saving checks the name again, but the commands may run for minutes before that.
        self.builds.templates.check_unused(name).await?;
        self.track().await?;
        let child = self.fork_template(&base, name, if network { Network::Required } else { Network::None }).await?;
        let id = child.id;

        // Otherwise `run` would try the base's command, and fail, although this template starts its own programs.
        if let Ok(bytes) = child.read_file(START_FILE).await
            && let Some(mut record) = start::decode(&bytes)
            && record.warm.unstarted.take().is_some()
            && let Err(error) = child.write_file(START_FILE, &start::encode(&record)).await
        {
            tracing::debug!(%error, "cannot update the record of a derived template's programs");
        }

        let sealing = self.builds.local.host().run_mutating(move |service: &Service| {
            let machine = BuildMachine { machines: service.machines(), id };
            warm_up(&machine, &warm, deadline)?;
            Ok(close_gate(&machine, rules, deadline)?)
        });
        let saved = match sealing.await {
            Ok(()) => {
                Box::pin(self.builds.templates.snapshot(self.caller, &id.to_string(), name.name.clone(), true)).await.map(drop)
            }
            Err(error) => Err(error.into()),
        };
        child.end().await;
        Ok(saved?)
    }
}

/// The child of the base template, which becomes the new template.
struct BuildMachine<'a> {
    machines: &'a Machines,
    id: MachineId,
}

impl Parent for BuildMachine<'_> {
    fn connect(&self) -> Result<UnixStream, EngineError> {
        self.machines.connect(self.id).map_err(|error| match error {
            NodeError::Engine(error) => error,
            other => EngineError { kind: ErrorKind::Guest, message: other.to_string(), remedy: other.remedy() },
        })
    }

    fn check(&self, step: &str) -> Result<(), EngineError> {
        let cause = match self.machines.known(self.id) {
            Some(machine) if machine.is_live() => return Ok(()),
            Some(Machine { exit: Some(Exit { ended, .. }), .. }) => format!(" ({}: {})", ended.reason, ended.detail),
            _ => String::new(),
        };
        Err(EngineError {
            kind: ErrorKind::Guest,
            message: format!("{step}: the machine exited{cause}"),
            remedy: format!("check its console output (farfork logs {})", self.id),
        })
    }

    fn console(&self) -> Vec<u8> {
        self.machines.machine(self.id).map(|machine| machine.console).unwrap_or_default()
    }

    fn lacks_avx(&self) -> bool {
        self.machines.lacks_avx(self.id)
    }
}
