//! Creates templates from running machines.

use api::Caller;
use node::NodeError;
use node::service::TemplateView;
use types::{FullName, Name};

use super::whereabouts::run_to_completion;
use super::{OperationError, Operations};

impl Operations {
    /// Creates a template from a machine on this node, which keeps running. The template belongs to the machine's tenant.
    ///
    /// # Errors
    /// Fails if the machine is not found, and otherwise like `Operations::make_template`.
    pub async fn snapshot(&self, caller: &Caller, given: &str, name: Name) -> Result<TemplateView, OperationError> {
        let machines = self.host().service().machines();
        let id = machines.id_of(given, caller.tenant())?;
        let (tenant, image) = machines
            .known(id)
            .map(|machine| (machine.tenant, machine.image))
            .ok_or_else(|| NodeError::UnknownMachine { id: given.to_owned() })?;
        self.check_storage_quota(&tenant).await?;
        self.until_settled(image).await?;
        let (own, name) = (self.clone(), FullName { tenant, name });
        run_to_completion(async move {
            let named = name.clone();
            own.make_template(&name, move |service| {
                service.admit_snapshot(id)?;
                service.snapshot(id, &named).and_then(|_| service.images().template(&named))
            })
            .await
        })
        .await
    }
}
