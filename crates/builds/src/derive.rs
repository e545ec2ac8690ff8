//! Derives a template from another: a child of the base is warmed up and sealed like a freshly booted guest, and then saved.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use agent::protocol::GateRules;
use api::Caller;
use api::wire::{ForkRequest, ForkSource, KillRequest, Template, Terms};
use futures_util::future::BoxFuture;
use membership::OperationError;
use node::engine::{EngineError, ErrorKind};
use node::guest::template::{Parent, WarmUp, close_gate, warm_up};
use node::registry::{BUILD_LABEL, Exit, Machine};
use node::service::Machines;
use node::{NodeError, Service};
use tokio::sync::Semaphore;
use types::{FullName, MachineId, Name};

use crate::Builds;

/// Limits concurrent derivations. Each occupies a slot of the node's request queue, which forks and kills need too.
static TURNS: Semaphore = Semaphore::const_new(8);

/// Inputs of a derived template.
#[derive(Clone, Debug)]
pub struct Derivation {
    /// Template that is forked.
    pub base: FullName,
    /// Name of the new template, in the base's tenant.
    pub name: Name,
    /// Commands that run in the child.
    pub warm: WarmUp,
    /// Whether the child is connected to the guest network.
    pub network: bool,
    /// Rules for which secrets and open connections the guest may contain when it is sealed.
    pub rules: GateRules,
    /// Timeout for each command.
    pub deadline: Duration,
}

impl Builds {
    /// Derives a template on this node. The store keeps only the extents in which it differs from its base.
    ///
    /// # Errors
    /// [`OperationError`] if the name is taken, the base cannot be forked, a command fails, or the guest cannot be sealed.
    pub fn derive_template<'a>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
        derivation: Derivation,
    ) -> BoxFuture<'a, Result<Template, OperationError>> {
        Box::pin(async move {
            let name = FullName { tenant: derivation.base.tenant.clone(), name: derivation.name.clone() };
            let _turn = TURNS.acquire().await;
            // Saving checks the name again, but the commands may run for minutes before that.
            self.templates.check_unused(&name).await?;
            let request = ForkRequest {
                on: self.local.member().is_ok().then(|| self.local.id().to_string()),
                network: derivation.network,
                terms: Terms { labels: BTreeMap::from([(BUILD_LABEL.to_owned(), name.to_string())]), ..Terms::default() },
                ..ForkRequest::of(ForkSource::Template(derivation.base.to_string()))
            };
            let build = self.track_build(&name.tenant, name.to_string(), false).await?;
            let child = match self.forks.fork(caller, request).await {
                Ok(mut forked) => forked.children.pop(),
                Err(error) => {
                    build.finish(Some(error.body()));
                    return Err(error);
                }
            };
            let machine = child.expect("a fork that succeeds has started a child").id;

            let saved = self.seal_and_save(caller, machine, derivation).await;
            if let Err(error) =
                self.machines.kill(caller, true, KillRequest { ids: vec![machine.to_string()], all: false }).await
            {
                tracing::debug!(%machine, %error, "cannot kill the build machine; it has probably exited");
            }
            build.finish(saved.as_ref().err().map(OperationError::body));
            saved?;
            self.templates.show_template(&name, true).await
        })
    }

    async fn seal_and_save(&self, caller: &Caller, id: MachineId, derivation: Derivation) -> Result<(), OperationError> {
        let Derivation { name, warm, rules, deadline, .. } = derivation;
        let sealing = self.local.host().run_mutating(move |service: &Service| {
            let machine = BuildMachine { machines: service.machines(), id };
            warm_up(&machine, &warm, deadline)?;
            Ok(close_gate(&machine, rules, deadline)?)
        });
        sealing.await?;
        self.templates.snapshot(caller, &id.to_string(), name).await.map(drop)
    }
}

/// The child of the base template, which becomes the new template.
struct BuildMachine<'a> {
    machines: &'a Machines,
    id: MachineId,
}

impl Parent for BuildMachine<'_> {
    fn connect(&self) -> Result<UnixStream, EngineError> {
        self.machines.connect(&self.id.to_string()).map_err(|error| match error {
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
        self.machines.machine(&self.id.to_string()).map(|machine| machine.console).unwrap_or_default()
    }
}
